//! Takes the weight of deleted episodes out of this node's opinions.
//!
//! When deletions retract episodes that this node's engine has cited, the node caps its weight at
//! the citations that remain, and withdraws its opinion if none does. An engine cites only what no
//! other node has, so a node whose own citations are untouched changes nothing, even if it has
//! none. No node changes the opinion of another.

use std::collections::BTreeSet;

use consilience_crdt::model::{Change, Observation, Opinion, Part, PatternId, ReplicaId, Snapshot};

use super::run::Run;
use super::series::Series;
use crate::error::Result;
use crate::process::Call;

/// This node's opinion on a pattern and its continuations.
struct Held {
    /// The patterns, the last one first.
    parts: Vec<PatternId>,
    /// The pattern that has the newest opinion.
    holder: PatternId,
    opinion: Opinion,
}

impl Run<'_> {
    /// Caps the opinions on the patterns that have lost citations of this node.
    pub fn cap_weights(&mut self) -> Result<()> {
        let space = &self.spaces.patterns;
        if self.state.tombstones.has_deletions() {
            self.state
                .overweight
                .extend(space.call(Call::take_overweight)?);
        }
        if self.state.overweight.is_empty() {
            return Ok(());
        }

        let own = space.store.incarnations()?.replica;
        let overweight = &self.state.overweight;
        let mut changes = Vec::new();
        for held in space.with_beliefs(|patterns, _| held_opinions(patterns, overweight, own))? {
            let weight = held.opinion.weight.max(1) as usize;
            let count = |space| Call::count_own_citations(space, held.parts.clone(), weight);
            match space.call(count)? {
                // An older opinion on another part would count instead.
                0 => changes.extend(held.parts.into_iter().map(Change::Withdraw)),
                remaining if remaining < weight => changes.push(held.capped(remaining)),
                _ => {}
            }
        }
        // The engine has not reported these changes.
        let report = self.report.clone();
        self.apply_changes(changes)?;
        self.report = report;
        self.state.overweight.clear();
        Ok(())
    }
}

impl Held {
    /// Returns the change that repeats the opinion with less weight.
    fn capped(self, weight: usize) -> Change {
        Change::Observe(Observation {
            pattern: self.holder,
            episodes: BTreeSet::new(),
            description: None,
            opinion: Some((self.opinion.confidence, self.opinion.strength)),
            weight: u32::try_from(weight).ok(),
            // At the same time, the lower weight would count as the older opinion.
            at: Some(self.opinion.next_time()),
        })
    }
}

/// Returns the opinion of `own` on each series that has one of the `overweight` patterns.
fn held_opinions(
    patterns: &Snapshot,
    overweight: &BTreeSet<PatternId>,
    own: ReplicaId,
) -> Vec<Held> {
    let parts: BTreeSet<_> = overweight.iter().map(Part::of).collect();
    let series: BTreeSet<_> = parts.iter().map(|part| part.series).collect();
    // The id of a continuation does not reveal that of its first pattern.
    let firsts: Vec<_> = if parts.iter().all(|part| part.number == 0) {
        overweight.iter().collect()
    } else {
        let is_first = |part: Part| part.number == 0 && series.contains(&part.series);
        patterns
            .keys()
            .filter(|id| is_first(Part::of(id)))
            .collect()
    };

    let held = |first: &PatternId| {
        let series = Series::find(patterns, first);
        let opinion = *series.opinion_of(own)?;
        let mut parts = series.parts();
        let holder = parts.rfind(|part| part.sources.opinions.contains(&opinion))?;
        Some(Held {
            parts: series.parts().rev().map(|part| part.id.clone()).collect(),
            holder: holder.id.clone(),
            opinion,
        })
    };
    firsts.into_iter().filter_map(held).collect()
}
