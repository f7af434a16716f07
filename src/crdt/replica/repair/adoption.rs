//! Limits the effect of a peer's damaged log on a healthy replica.
//!
//! A replica that merges the version vector of a damaged peer may miss the effects of the events
//! that were new to it, so it **adopts** the damage flag `DAMAGED_LOG`. Its own data is intact: if
//! it is missing an entry of any other event, that entry was removed. [`Lost::intact`] is the
//! bound.
//!
//! A merge of a marked state keeps the entries that are missing from it, and a damaged peer can
//! regain entries from a stale one. Equal version vectors with different roots would later be
//! repaired by a union, which undoes the removal everywhere. So the removals that an adopter is
//! sure of are repeated as new events, which also reach any other replica that has missed them:
//!
//! - by a peer that catches up from the adopter, if the protocol can tell it the bound;
//! - by the adopter, when it catches up from a peer that has all its events.
//!
//! The first is skipped if the peer crashes during that merge, and the second if a third replica
//! clears the damage flag first.
//!
//! Earlier versions record no bound. If one adopts the damage flag, or compacts the store
//! afterwards, all events of the space are in doubt.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crdts::CmRDT;

use crate::model::{Actor, Dot, Entries, Parts, PatternId, Planned, Versions};
use crate::replica::error::Result;
use crate::replica::pull::message::DoubtfulEvents;
use crate::replica::state::{Batch, DAMAGED_LOG, Replica};
use crate::replica::storage::{CatchUp, Lost, Storage, Theirs};

/// The entries of each pattern that one of two replicas still has, and the other has removed.
pub(in crate::replica) type MissedRemovals = BTreeMap<PatternId, Vec<Dot>>;

fn contains(events: &Range<u64>, dot: &Dot) -> bool {
    events.start < dot.counter && dot.counter <= events.end
}

impl Lost {
    /// The events of an actor whose effects may be missing have the counters `start + 1..=end`.
    fn doubtful(&self, actor: Actor) -> Range<u64> {
        let intact = self.intact.as_ref().map_or(0, |intact| intact.get(&actor));
        intact..self.versions.get(&actor)
    }

    fn doubtful_ranges(&self) -> impl Iterator<Item = (&Actor, Range<u64>)> {
        let actors = self.versions.dots.keys();
        actors
            .map(|actor| (actor, self.doubtful(*actor)))
            .filter(|(_, events)| !events.is_empty())
    }

    /// Whether the entry of this event may be missing although it was never removed.
    pub(in crate::replica) fn may_lack(&self, dot: &Dot) -> bool {
        contains(&self.doubtful(dot.actor), dot)
    }

    /// The doubtful events of an adopted damage flag. Returns `None` for a loss of the replica's
    /// own.
    pub(in crate::replica) fn bounded_doubt(&self) -> Option<DoubtfulEvents> {
        self.intact.as_ref()?;
        let ranges = self.doubtful_ranges();
        Some(ranges.map(|(actor, events)| (*actor, events)).collect())
    }

    /// Whether `versions` has all events whose effects may be missing.
    pub(in crate::replica) fn is_covered_by(&self, versions: &Versions) -> bool {
        self.doubtful_ranges()
            .all(|(actor, events)| versions.get(actor) >= events.end)
    }

    /// Whether a peer at `versions` can have an entry that is lost here.
    pub(in crate::replica) fn concerns(&self, versions: &Versions) -> bool {
        let mut ranges = self.doubtful_ranges();
        self.intact.is_none() || ranges.any(|(actor, events)| versions.get(actor) > events.start)
    }
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Whether this replica has the damage flag because of damage to its own log. A damage flag
    /// that an earlier version has adopted counts too.
    pub(in crate::replica) fn has_own_damage(&self) -> bool {
        matches!(self.lost.get(&DAMAGED_LOG), Some(lost) if lost.intact.is_none())
    }

    /// Marks the events of a marked peer that are new to this replica.
    pub(in crate::replica) fn adopt_damage_flag(&mut self, theirs: &Versions, rows: &mut Batch) {
        debug_assert!(!self.has_own_damage(), "an own loss is never narrowed");
        let mut intact = self.versions.clone();
        let mut versions = self.versions.clone();
        if let Some(earlier) = self.lost.get(&DAMAGED_LOG) {
            for (actor, events) in earlier.doubtful_ranges() {
                intact.dots.insert(*actor, events.start);
                versions.dots.insert(*actor, events.end);
            }
        }
        for (actor, counter) in &theirs.dots {
            if *counter > self.versions.get(actor) {
                versions.apply(crdts::Dot::new(*actor, *counter));
            }
        }

        let lost = Lost {
            intact: Some(Arc::new(intact)),
            ..self.lost_with_random_digest(None, versions)
        };
        self.set_lost(DAMAGED_LOG, Some(lost), rows);
    }

    /// Writes events that remove entries which this replica has already removed.
    pub(in crate::replica) fn repeat_removals(&mut self, mut missed: MissedRemovals) -> Result<()> {
        for (pattern, dots) in &mut missed {
            // A damaged log can have a removal without the event that it refers to.
            let own = self.entries(pattern)?;
            dots.retain(|dot| self.has_applied(dot) && own.get(dot).is_none());
        }
        self.write_removals(missed)
    }

    /// Returns the entries that a marked peer has certainly removed, and that the merge of
    /// `catch_up` keeps.
    pub(in crate::replica) fn removals_of_peer(
        &self,
        catch_up: &CatchUp,
        doubtful: &DoubtfulEvents,
    ) -> Result<MissedRemovals> {
        let is_certain = |dot: &Dot| {
            catch_up.versions.get(&dot.actor) >= dot.counter
                && !matches!(doubtful.get(&dot.actor), Some(events) if contains(events, dot))
        };

        let mut missed = MissedRemovals::new();
        for (key, theirs) in &catch_up.patterns {
            let Some(own) = self.stored(key)? else {
                continue;
            };
            let theirs = match theirs {
                Theirs::Nothing => Entries::default(),
                Theirs::Fetched(position) => match self.state_at(*position)? {
                    Some(state) => state.entries,
                    None => continue,
                },
                Theirs::Lost => continue,
            };

            for (dot, _) in own.entries.iter() {
                if theirs.get(dot).is_none() && is_certain(dot) {
                    let dots = missed.entry(own.pattern.clone()).or_default();
                    dots.push(dot.clone());
                }
            }
        }
        Ok(missed)
    }

    pub(in crate::replica) fn write_removals(&mut self, missed: MissedRemovals) -> Result<()> {
        for (pattern, dots) in missed {
            if !dots.is_empty() {
                let removes = dots.into_iter().map(|dot| (dot, Parts::All)).collect();
                self.write_plan(&pattern, Planned::removing(removes), false)?;
            }
        }
        Ok(())
    }
}
