//! Chooses the spaces that the summary of the metrics names.

use std::collections::BTreeSet;

use consilience_crdt::model::SpaceName;

use super::reading::Reading;
use super::spaces::Spaces;

/// Returns the spaces that need attention, those with the most serious problems first.
pub fn spaces_with_problems<'a>(reading: &'a Reading, all: &'a Spaces) -> Vec<&'a SpaceName> {
    let lost = all.statuses.iter().filter(|(_, each)| each.status.lost > 0);
    let failing = all.feeds.iter().filter(|(_, feed)| {
        let counters = feed.counters;
        counters.failures + counters.read_failures > 0
    });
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
