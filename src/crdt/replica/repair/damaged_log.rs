//! Repairs a replica whose index was built from a damaged log, without harming any other.
//!
//! The version vector of such a replica covers events whose effects may be missing, and a merge
//! would take those effects for removed. The replica therefore carries the **damage flag**, a
//! [`Lost`] under the key [`DAMAGED_LOG`], which lists the **doubtful** events. Three rules apply:
//!
//! 1. **Quarantine.** A replica without the flag commits no catch-up from one that has it. A
//!    flagged replica does, but no entry counts as removed because a flagged peer lacks it. Damaged
//!    replicas thus pool what they have. No replica merges a peer that withholds entries.
//! 2. **Healthy peers narrow the doubt.** After a merge with a peer that has lost nothing, an entry
//!    of that peer's events is missing only if it was removed. Its version vector is added to
//!    [`Lost::intact`], so that an older backup cannot bring the entry back.
//! 3. **Nothing that is known to be erased is restored**, unless the source is healthy and has
//!    applied the erasure. What such a source still has was written concurrently or later.
//!
//! A catch-up applies rules 2 and 3 to each state before it logs the state, so erased data reaches
//! no file, and a replay of the log needs neither the requests nor the peer.
//!
//! The flag ends when a healthy peer has every doubtful event and erasure, or with
//! [`Replica::accept_loss`]. Only the log keeps a stale peer from restoring a doubtful entry that
//! was removed after the damage, so a rewrite that drops such a removal widens the doubt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crdts::CvRDT;

use crate::model::{Digest, Dot, Entry, Event, Key, PatternId, Versions};
use crate::replica::erased::Erased;
use crate::replica::error::Result;
use crate::replica::state::{Batch, DAMAGED_LOG, Replica, includes};
use crate::replica::storage::{CatchUp, Lost, Position, Record, State, Storage, Theirs};

impl Lost {
    /// Whether the loss may include the effects of this event, or did before a peer narrowed it.
    pub(in crate::replica) fn spans(&self, dot: &Dot) -> bool {
        dot.counter <= self.versions.get(&dot.actor)
    }

    /// Whether the entry of this event may be missing although it was never removed.
    fn doubts(&self, dot: &Dot) -> bool {
        let is_intact =
            matches!(&self.intact, Some(intact) if dot.counter <= intact.get(&dot.actor));
        self.spans(dot) && !is_intact
    }
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Whether any pattern may be incomplete, because the index was built from a damaged log.
    pub fn has_damaged_log(&self) -> bool {
        self.lost.contains_key(&DAMAGED_LOG)
    }

    /// Tells a replica with a damaged log which erasures its store knows.
    pub fn set_erased(&mut self, erased: Vec<Erased>) {
        self.erased = Some(erased);
    }

    /// Whether [`Replica::set_erased`] has been called since the replica was opened.
    pub fn knows_erased(&self) -> bool {
        self.erased.is_some()
    }

    /// Whether a pattern may lack the entry with this dot although it was never removed.
    pub(in crate::replica) fn is_doubtful(&self, key: &Key, id: &PatternId, dot: &Dot) -> bool {
        match self.lost.get(&DAMAGED_LOG) {
            None => false,
            Some(flag) if flag.doubts(dot) => true,
            // Rule 3 may have dropped the entry from the merge that has narrowed the doubt.
            Some(flag) => {
                flag.spans(dot) && self.erasures_of(key, id).any(|each| each.may_cover(dot))
            }
        }
    }

    fn erasures_of<'a>(
        &'a self,
        key: &'a Key,
        id: &'a PatternId,
    ) -> impl Iterator<Item = &'a Erased> {
        let erasures = self.erased.iter().flatten();
        erasures.filter(|erased| erased.names(key, id))
    }

    /// Sets the damage flag, so that data missing locally is not mistaken for a removal. `versions`
    /// has the events whose effects may be missing. No earlier merge narrows new damage.
    pub(in crate::replica) fn mark_log_damaged(
        &mut self,
        mut versions: Versions,
        rows: &mut Batch,
    ) {
        if let Some(earlier) = self.lost.get(&DAMAGED_LOG) {
            versions.merge(Versions::clone(&earlier.versions));
        }
        let lost = self.lost_with_random_digest(None, versions);
        self.set_lost(DAMAGED_LOG, Some(lost), rows);
    }

    /// Sets the damage flag for a loss that its store has found.
    pub fn flag_damaged_log(&mut self) -> Result<()> {
        let flag = self.lost_with_random_digest(None, self.versions.clone());
        self.record(snapshot_of(flag)).map(drop)
    }

    /// The patterns that are marked as having lost entries.
    pub(in crate::replica) fn patterns_with_lost_entries(
        &self,
    ) -> impl Iterator<Item = (&Key, &Lost)> {
        let patterns = self.lost.range(..DAMAGED_LOG);
        patterns.filter(|(_, lost)| !lost.lacks_only_contents())
    }

    /// Replaces the marks of `patterns_with_lost_entries` with the damage flag, and
    /// returns whether there were any. A marked pattern neither takes nor shares entries, so
    /// accepting its loss would delete them on all peers.
    pub fn flag_lost_entries(&mut self) -> Result<bool> {
        let marked: Vec<(Key, Lost)> = self
            .patterns_with_lost_entries()
            .map(|(key, lost)| (*key, lost.clone()))
            .collect();
        if marked.is_empty() {
            return Ok(false);
        }

        // The doubt applies to all patterns, and the log may no longer have their removals. Only a
        // peer that has those removals too may end it.
        let mut doubtful = self.versions.clone();
        for lost in self.lost.values() {
            doubtful.merge(Versions::clone(&lost.versions));
        }
        // The flag comes first, in case of a crash.
        let flag = self.lost_with_random_digest(None, doubtful);
        self.record(snapshot_of(flag))?;

        for (key, lost) in marked {
            self.write_snapshot_with(key, None)?;
            if let Some(pattern) = lost.pattern {
                self.record(Record::Restored(pattern))?;
            }
        }
        Ok(true)
    }

    /// Extends the doubt to `versions`, after a merge with a flagged peer.
    pub(in crate::replica) fn widen_doubt(&mut self, versions: Versions, rows: &mut Batch) {
        let flag = match self.lost.get(&DAMAGED_LOG) {
            Some(flag) => Lost {
                versions: Arc::new(versions),
                ..flag.clone()
            },
            // Before format 5, a log can have a healthy replica's merge with a flagged peer.
            None => Lost {
                intact: Some(Arc::new(self.versions.clone())),
                ..self.lost_with_random_digest(None, versions)
            },
        };
        self.set_lost(DAMAGED_LOG, Some(flag), rows);
    }

    /// Appends the flag, if it is set, for a rewrite that drops the earlier records.
    pub(in crate::replica) fn copy_damage_flag(&mut self) -> Result<()> {
        let Some(mut flag) = self.lost.get(&DAMAGED_LOG).cloned() else {
            return Ok(());
        };

        let mut drops_needed_removal = false;
        self.visit_removals(0, |event| {
            drops_needed_removal |=
                !flag.spans(&event.dot) && event.removes.keys().any(|dot| flag.doubts(dot));
        })?;
        if drops_needed_removal {
            Arc::make_mut(&mut flag.versions).merge(self.versions.clone());
        }
        self.record(snapshot_of(flag)).map(drop)
    }

    /// Visits the events in the log from `start` on that remove something.
    fn visit_removals(&self, start: Position, mut visit: impl FnMut(Event)) -> Result<()> {
        let start = start.max(self.storage.log_start());
        for record in self.records(start, self.storage.log_end()) {
            if let Some(Record::Event { event, .. }) = record?.map(Arc::unwrap_or_clone)
                && !event.removes.is_empty()
            {
                visit(event);
            }
        }
        Ok(())
    }
}

/// The record that replaces the damage flag.
fn snapshot_of(flag: Lost) -> Record {
    Record::Snapshot {
        key: DAMAGED_LOG,
        state: None,
        lost: Some(flag),
    }
}

/// The part of a catch-up that only a flagged replica needs.
#[derive(Default)]
pub(in crate::replica) struct Repair {
    /// The removals in the log before `scanned_until`. They tell some removed entries from lost
    /// ones.
    removals: BTreeMap<Key, Vec<Event>>,
    scanned_until: Position,
    /// The digest of this replica's flag, which new damage changes.
    flag: Digest,
    /// Whether the peer has the flag too.
    is_peer_damaged: bool,
    /// A version vector that the peer has reached. It decides about the erased patterns.
    peer_versions: Option<Versions>,
    /// The erased patterns that the peer has sent before its version vector.
    deferred: BTreeSet<Key>,
    /// Whether rule 3 has dropped an entry. A concurrent write may be among those, so the flag
    /// stays, and a peer that has applied the erasure can still restore the write.
    has_dropped_erased: bool,
}

impl Repair {
    /// Returns `None` unless `replica` has the flag.
    pub fn new<S: Storage + ?Sized>(replica: &Replica<S>, is_peer_damaged: bool) -> Option<Self> {
        Some(Self {
            flag: replica.lost.get(&DAMAGED_LOG)?.digest,
            is_peer_damaged,
            ..Self::default()
        })
    }

    /// Whether the states so far were filtered on the right assumptions: this replica's flag is the
    /// same, and the peer has not gained one.
    pub fn is_current<S: Storage + ?Sized>(
        &self,
        replica: &Replica<S>,
        is_peer_damaged: bool,
    ) -> bool {
        matches!(replica.lost.get(&DAMAGED_LOG), Some(flag) if flag.digest == self.flag)
            && (self.is_peer_damaged || !is_peer_damaged)
    }

    /// Returns a peer's state without what the log or an erasure has removed. Returns `None` if
    /// the state must be fetched again after [`Repair::on_peer_versions`].
    pub fn filter<S: Storage + ?Sized>(
        &mut self,
        replica: &Replica<S>,
        mut state: State,
    ) -> Result<Option<State>> {
        let key = replica.key(&state.pattern);
        self.scan_log(replica)?;
        for event in self.removals.get(&key).into_iter().flatten() {
            state.entries.apply_removals(event);
        }

        for erased in replica.erasures_of(&key, &state.pattern) {
            let Some(theirs) = &self.peer_versions else {
                self.deferred.insert(key);
                return Ok(None);
            };
            // After a fork, version vectors no longer show the events of an actor.
            let has = |dot: &Dot| {
                dot.counter <= theirs.get(&dot.actor) || replica.forks.contains(&dot.actor)
            };
            if !self.is_peer_damaged && erased.events.iter().all(has) {
                continue;
            }

            let own = replica.entries_at(&key)?;
            let count = state.entries.len();
            let is_erased = |dot: &Dot| replica.has_applied(dot) && erased.may_cover(dot);
            state.entries.drop_removed(&own, is_erased);
            self.has_dropped_erased |= state.entries.len() < count;
        }

        state.drop_unreferenced_contents();
        Ok(Some(state))
    }

    /// Reads the removals that the log has gained since the last call.
    fn scan_log<S: Storage + ?Sized>(&mut self, replica: &Replica<S>) -> Result<()> {
        replica.visit_removals(self.scanned_until, |mut event| {
            event.writes = Entry::default();
            event.contents = Vec::new();
            let key = replica.key(&event.pattern);
            self.removals.entry(key).or_default().push(event);
        })?;
        self.scanned_until = replica.storage.log_end();
        Ok(())
    }

    /// Records the peer's version vector, and returns the patterns that have waited for it.
    pub fn on_peer_versions(&mut self, versions: &Versions) -> BTreeSet<Key> {
        self.peer_versions = Some(versions.clone());
        std::mem::take(&mut self.deferred)
    }

    /// Records in `catch_up` whether its merge ends the flag or widens the doubt. If the merge
    /// narrows the doubt instead, returns the record that has to follow it in the log.
    pub fn conclude<S: Storage + ?Sized>(
        &self,
        replica: &Replica<S>,
        catch_up: &mut CatchUp,
    ) -> Option<Record> {
        catch_up.patterns.remove(&DAMAGED_LOG);
        let flag = replica.lost.get(&DAMAGED_LOG)?;

        catch_up.has_lost_records |= self.is_peer_damaged;
        if self.is_peer_damaged {
            if !includes(&replica.versions, &catch_up.versions) {
                catch_up.patterns.insert(DAMAGED_LOG, Theirs::Lost);
            }
            return None;
        }

        // `intact` says nothing about erased patterns, so one peer must answer for everything.
        if includes(&catch_up.versions, &flag.versions) && !self.has_dropped_erased {
            catch_up.patterns.insert(DAMAGED_LOG, Theirs::Nothing);
            return None;
        }

        let before = flag.intact.as_deref().cloned().unwrap_or_default();
        let mut intact = before.clone();
        intact.merge(catch_up.versions.clone());
        (intact != before).then(|| {
            snapshot_of(Lost {
                intact: Some(Arc::new(intact)),
                ..flag.clone()
            })
        })
    }
}
