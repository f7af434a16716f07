//! Chooses the spaces that the summary of the metrics names.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;

use super::reading::Reading;
use super::spaces::Spaces;

/// A failed report or read counts as a problem for this long.
const FAILURE_LIFETIME: Duration = Duration::from_secs(3600);

/// Returns the spaces that need attention, those with the most serious problems first.
pub fn spaces_with_problems<'a>(reading: &'a Reading, all: &'a Spaces) -> Vec<&'a SpaceName> {
    let lost = all.statuses.iter().filter(|(_, each)| each.status.lost > 0);
    let is_recent = |at: Instant| at.elapsed() < FAILURE_LIFETIME;
    let failing = all.feeds.iter();
    let failing = failing.filter(|(_, feed)| feed.failed_at.is_some_and(is_recent));
    let unreachable = all
        .placements
        .iter()
        .filter(|(name, placement)| placement.unreachable > 0 && all.statuses.contains_key(*name));
    let conflicting = all.feeds.iter();
    let conflicting = conflicting.filter(|(_, feed)| feed.overlaps.descriptions > 0);

    let mut seen = BTreeSet::new();
    lost.map(|(name, _)| name)
        .chain(&all.waiting)
        .chain(reading.stranded.keys())
        .chain(failing.map(|(name, _)| name))
        .chain(unreachable.map(|(name, _)| name))
        .chain(conflicting.map(|(name, _)| name))
        .filter(|name| seen.insert(*name))
        .collect()
}
