//! Finds out what is left of the episodes that this node's engines have cited: see
//! `feed/weights.rs`.

use std::collections::BTreeSet;

use consilience_crdt::model::{PatternId, SpaceName};

use super::Retractor;
use super::space_erasure::own_actors;
use crate::error::Result;
use crate::tombstone::space_of;

impl Retractor {
    /// Whether any engine's citations were retracted from the space, and
    /// [`take_overweight`](Self::take_overweight) has not yet taken them. Reads only memory.
    pub fn has_noted_retractions(&self, space: &SpaceName) -> bool {
        let Some(view) = self.writer.space(space) else {
            return false;
        };
        self.writer.reader().retractions.has_any(view.number)
    }

    /// Returns the patterns in which deletions have retracted such episodes since the last call.
    pub fn take_overweight(&self, space: &SpaceName) -> Result<BTreeSet<PatternId>> {
        let number = self.writer.existing(space)?.number;
        let retractions = self.writer.reader().retractions.clone();
        if !retractions.has_any(number) {
            return Ok(BTreeSet::new());
        }

        let own = own_actors(&self.writer, space)?;
        // Without an engine, this node may not have the tombstones.
        let erased = (!own.is_empty()).then(|| self.erased(&space_of(space)));
        let erased = erased.transpose()?.unwrap_or_default();
        // A peer sends its retractions before the record that a deletion has caused them.
        let taken = retractions.take(number, |pattern, actor| {
            !own.contains(actor) || erased.had_episodes_deleted(pattern)
        });
        let of_own = taken.into_iter().filter(|(_, actor)| own.contains(actor));
        Ok(of_own.map(|(pattern, _)| pattern).collect())
    }

    /// Counts such episodes in `patterns`, and stops at the first pattern that makes it `enough`.
    /// Reads each pattern up to there whole.
    pub fn count_own_citations(
        &self,
        space: &SpaceName,
        patterns: Vec<PatternId>,
        enough: usize,
    ) -> Result<usize> {
        let own = own_actors(&self.writer, space)?;
        let mut count = 0;
        for id in patterns {
            if count >= enough {
                break;
            }
            // One job for each pattern, so that writes need not wait for all.
            let entries = self
                .writer
                .inspect(space, move |replica| replica.entries(&id))?;
            let cited = entries.iter().filter(|(dot, _)| own.contains(&dot.actor));
            let cited: BTreeSet<_> = cited.flat_map(|(_, entry)| &entry.episodes).collect();
            count += cited.len();
        }
        Ok(count)
    }
}
