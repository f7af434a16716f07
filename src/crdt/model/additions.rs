//! Helpers for changes that add episodes to a pattern on behalf of an engine or a restore.

use std::collections::BTreeSet;

use super::change::Change;
use super::description::NewDescription;
use super::ids::{EpisodeId, PatternId};
use super::invalid::EPISODES_MAX;
use super::observation::Observation;
use super::pattern::Pattern;

/// Drops the episodes that would take a pattern beyond the episode limit.
pub fn drop_excess_episodes(episodes: &mut BTreeSet<EpisodeId>, stored: Option<&Pattern>) {
    let count = stored.map_or(0, |stored| stored.episodes.len());
    let mut available = EPISODES_MAX.saturating_sub(count);
    if episodes.len() <= available {
        return;
    }

    episodes.retain(|episode| {
        let is_missing = stored.is_none_or(|stored| !stored.episodes.contains(episode));
        let is_kept = is_missing && available > 0;
        available -= usize::from(is_kept);
        is_kept
    });
}

/// Builds a change that adds episodes and an optional description, but no opinion.
pub fn without_opinion(
    pattern: PatternId,
    episodes: BTreeSet<EpisodeId>,
    description: Option<NewDescription>,
) -> Change {
    Change::Observe(Observation {
        pattern,
        episodes,
        description,
        opinion: None,
        weight: None,
        at: None,
    })
}
