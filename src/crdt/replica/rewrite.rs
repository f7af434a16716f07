//! Compacts the log of a replica in small steps, while the replica stays in use.
//!
//! A rewrite makes the records before a position, the **cut**, unnecessary. It appends the data
//! that may exist only in them: event hashes, the records of forks and foreign events, fetched
//! states, and a snapshot of each pattern. All of that comes from the index, so a rewrite also
//! works if the old records are damaged.
//!
//! Every pattern that existed at the beginning gets one snapshot of its state at some later time. A
//! replay from the cut may compute a wrong state before that snapshot, which the snapshot then
//! replaces. For any other pattern, a replay computes a subset of its entries, and so nothing for
//! one that has been removed. The work is therefore fixed at the beginning, and later writes cannot
//! prolong it. A snapshot changes no pattern, so a rewrite can be abandoned at any step.
//!
//! A rewrite has two phases. The **preparation** copies everything but ordinary patterns. After it,
//! a key is enough to resume the rewrite.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use super::clones::foreign;
use super::error::{Result, unless_damaged};
use super::rules::Rule;
use super::state::{DAMAGED_LOG, Replica};
use super::storage::{EventHashes, Fetched, Lost, Position, Record, State, Storage, pattern_size};
use crate::model::{Actor, Key, TotalSize};

/// The number of event hashes that one step copies, which take about as long as a few patterns.
const HASHES_PER_STEP: u64 = 64;
/// The bytes that a rewrite copies for each event, which are its hash.
const EVENT_BYTES: u64 = 5;
/// The bytes that a rewrite copies for each actor or record of a fork or of foreign events, and
/// that an actor takes in start records.
const ACTOR_BYTES: u64 = 64;
/// The bytes of one row of a version vector.
const VERSION_BYTES: u64 = 12;

/// What remains to be copied. It is only valid until its replica is reopened.
#[derive(Clone, Debug)]
pub struct Rewrite {
    cut: Position,
    /// For each actor, the events with counters in `start + 1..=end`.
    hashes: Vec<(Actor, Range<u64>)>,
    /// The patterns to copy next. Key order makes the updates of the index sequential.
    selected: BTreeSet<Key>,
    /// The patterns to copy once they are selected.
    unselected: BTreeSet<Key>,
}

impl Rewrite {
    /// The position before which the rewrite makes all records unnecessary.
    #[cfg(feature = "internals")]
    pub fn cut(&self) -> Position {
        self.cut
    }

    /// The lowest key that has yet to be copied. Once the preparation is complete, this is where
    /// [`Replica::resume_rewrite`] can continue.
    pub fn next_key(&self) -> Option<Key> {
        let firsts = [self.selected.first(), self.unselected.first()];
        firsts.into_iter().flatten().min().copied()
    }
}

impl<S: Storage + ?Sized> Replica<S> {
    /// About how many bytes a rewrite would append, apart from fetched states. Takes time in
    /// proportion to the actors and the lost patterns.
    pub fn live_size(&self) -> TotalSize {
        self.digests.total_size() + self.history_size()
    }

    /// About how many bytes the id and the entries of each pattern take.
    pub fn entry_sizes(&self) -> impl Iterator<Item = u64> {
        self.digests
            .keys()
            .map(|key| self.digests.size(&key).entries.into())
    }

    /// The part of [`Replica::live_size`] that is taken by hashes and by the records of forks and
    /// foreign events.
    pub fn history_size(&self) -> TotalSize {
        let actors = self.versions.dots.len() + self.forks.len() + self.foreign.len();
        let events: u64 = self.versions.dots.values().sum();
        let lost = self.lost.values();
        let lost = lost.map(|lost| ACTOR_BYTES + VERSION_BYTES * lost.versions.dots.len() as u64);

        TotalSize {
            entries: ACTOR_BYTES * actors as u64 + EVENT_BYTES * events + lost.sum::<u64>(),
            contents: 0,
        }
    }

    /// A lower bound for the bytes that a rewrite would append for the fetched states.
    pub fn fetched_size(&self) -> TotalSize {
        let size = |fetched: &Fetched| {
            let places = fetched.contents.iter().map(|(_, place)| place);
            pattern_size(fetched.length, places).into()
        };
        self.fetched.values().map(size).sum()
    }

    /// About how many bytes the patterns take that a rewrite has selected.
    pub fn selected_size(&self, rewrite: &Rewrite) -> TotalSize {
        let sizes = rewrite
            .selected
            .iter()
            .map(|key| self.digests.size(key).into());
        sizes.sum()
    }

    /// Begins a rewrite, and selects the work of its preparation. No merge may be in progress.
    ///
    /// A catch-up that began before the cut has to compare the trees again, but keeps its states.
    pub fn begin_rewrite(&mut self, cut: Position) -> Result<Rewrite> {
        debug_assert!(!self.is_merging());
        let mut rewrite = self.resume_rewrite(cut, Some(Key::default()));

        // The damage flag changes how every pattern is merged, so a replay needs it before any
        // snapshot.
        rewrite.unselected.remove(&DAMAGED_LOG);
        self.copy_damage_flag()?;
        self.copy_fork_and_foreign_records()?;

        // An empty list of hashes would mark its actor as foreign.
        let dots = self.versions.iter().filter(|dot| dot.counter > 0);
        rewrite.hashes = dots.map(|dot| (*dot.actor, 0..dot.counter)).collect();

        let fetched = self.fetched.iter();
        let fetched = fetched.filter(|(_, fetched)| fetched.position < cut);
        rewrite.selected.extend(fetched.map(|(key, _)| key));

        for key in &rewrite.selected {
            rewrite.unselected.remove(key);
        }
        Ok(rewrite)
    }

    /// Continues a rewrite whose preparation was complete, and which had this
    /// [`Rewrite::next_key`]. Selects nothing.
    pub fn resume_rewrite(&mut self, cut: Position, next_key: Option<Key>) -> Rewrite {
        self.set_cut(cut);
        // A fetched state can share contents with a pattern that has been removed since.
        let keys = self.keys().chain(self.fetched.keys().copied());
        let unselected = match next_key {
            Some(next_key) => keys.filter(|key| *key >= next_key).collect(),
            None => BTreeSet::new(),
        };
        Rewrite {
            cut,
            hashes: Vec::new(),
            selected: BTreeSet::new(),
            unselected,
        }
    }

    /// Tells a reopened replica the cut of the last rewrite.
    pub fn set_cut(&mut self, cut: Position) {
        self.cut = self.cut.max(cut);
    }

    /// The first log position that new records may refer to.
    pub(super) fn retained_from(&self) -> Position {
        self.storage.log_start().max(self.cut)
    }

    /// Selects the patterns that need the records before `until`. Unless that is the cut, this
    /// reads those records.
    pub fn select_until(&self, rewrite: &mut Rewrite, until: Position) -> Result<()> {
        if until >= rewrite.cut {
            rewrite.selected.append(&mut rewrite.unselected);
            return Ok(());
        }

        for record in self.records(self.storage.log_start(), until) {
            let Some(record) = record? else {
                // A damaged record may refer to any pattern.
                return self.select_until(rewrite, rewrite.cut);
            };
            for key in record.referenced_keys(&self.space) {
                if rewrite.unselected.remove(&key) {
                    rewrite.selected.insert(key);
                }
            }
        }
        Ok(())
    }

    /// Copies one list of hashes or one selected pattern. Returns `false` if there was none.
    ///
    /// Data that exists only in damaged records is lost until a peer restores it.
    pub fn rewrite_next(&mut self, rewrite: &mut Rewrite) -> Result<bool> {
        // A replay completes a merge before the next record, so a snapshot would undo it.
        if self.merge_next(1)? {
            return Ok(true);
        }

        if let Some((actor, events)) = rewrite.hashes.pop() {
            let last = events.end.min(events.start + HASHES_PER_STEP);
            let hashes = self.hashes(actor, events.start, last)?;
            self.record(Record::OldHashes(vec![hashes]))?;
            if last < events.end {
                rewrite.hashes.push((actor, last..events.end));
            }
            return Ok(true);
        }

        let Some(key) = rewrite.selected.pop_first() else {
            return Ok(false);
        };
        if Rule::Snapshot.holds() {
            self.write_snapshot(key)?;
        }
        self.copy_fetched(key, rewrite.cut)?;
        Ok(true)
    }

    /// Appends a snapshot of a pattern. If any content is unreadable, such as the embedding, the
    /// pattern is marked as lost until a peer restores it.
    fn write_snapshot(&mut self, key: Key) -> Result<()> {
        self.write_snapshot_with(key, self.lost.get(&key).cloned())
    }

    /// Appends a snapshot of a pattern, in which `lost` replaces its loss record.
    pub(super) fn write_snapshot_with(&mut self, key: Key, mut lost: Option<Lost>) -> Result<()> {
        debug_assert!(
            !self.is_merging(),
            "in a replay, the snapshot would undo the merge"
        );
        let mut state = None;
        // An error here means that the index is damaged. The log is intact, so nothing is marked as
        // lost.
        if let Some(mut stored) = self.stored(&key)? {
            let contents = self.readable_contents(&stored.pattern, &stored.contents)?;
            stored
                .contents
                .retain(|digest, _| contents.contains_key(digest));
            lost.take_if(|lost| lost.lacks_only_contents());
            lost = lost.or_else(|| stored.missing_contents());
            state = Some(State {
                pattern: stored.pattern,
                entries: stored.entries,
                contents: contents.into_values().collect(),
            });
        } else if !self.lost.contains_key(&key) && self.digest(&key)?.is_some() {
            // A snapshot would remove the pattern. This read fails on the missing row, which makes
            // the storage rebuild its index.
            self.storage.digest(&key)?;
            return Err(io::Error::other("the index has lost the row of a pattern").into());
        }
        self.record(Record::Snapshot { key, state, lost }).map(drop)
    }

    /// Appends what the fetched state of a pattern, if it has one, may need from before the cut.
    fn copy_fetched(&mut self, key: Key, cut: Position) -> Result<()> {
        let Some(fetched) = self.fetched.get(&key) else {
            return Ok(());
        };
        let is_before_cut = fetched.position < cut;
        let places = fetched.contents.iter().copied().collect();

        let Some(state) = self.fetched_state(&key)? else {
            return self.drop_fetched_state(key);
        };
        let Some(contents) = unless_damaged(self.contents(&state.pattern, &places))? else {
            return self.drop_fetched_state(key);
        };
        let contents = contents.into_values().collect();

        if !is_before_cut {
            // The state may share these with older records of the pattern.
            self.record(Record::Contents(state.pattern, contents))?;
        } else if self.without_removed(state.clone())?.entries == state.entries {
            self.record(Record::Fetched(State { contents, ..state }))?;
        } else {
            // The copy would keep data that has been removed since.
            self.drop_fetched_state(key)?;
        }
        Ok(())
    }

    /// Appends the records of forks and foreign events again.
    fn copy_fork_and_foreign_records(&mut self) -> Result<()> {
        for actor in self.forks.clone() {
            // The events have their new dots already.
            self.record(Record::Fork(EventHashes {
                actor,
                after: 0,
                hashes: Vec::new(),
            }))?;
        }
        for (actor, counter) in self.foreign.clone() {
            self.record(foreign(actor, counter))?;
        }
        Ok(())
    }
}
