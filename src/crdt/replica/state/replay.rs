//! Replays the log into the index, and works out what damaged records may have held.
//!
//! After damage, the version vector can cover events whose effects are missing. The damage flag
//! lists those events. A peer that lacks any of them cannot sync from this replica until the repair
//! has ended, so the flag should list no more than necessary.

use std::io;

use crdts::{CmRDT, CvRDT};

use super::{Batch, DAMAGED_LOG, Replica};
use crate::model::{Event, SpaceName, Versions};
use crate::replica::error::Result;
use crate::replica::rules::Rule;
use crate::replica::storage::{IndexChange, Position, Record, State, Storage};

/// The events that the damaged records so far may have held.
enum Affected {
    None,
    UpTo(Versions),
    Any,
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Replays the log from `position` into the index, for crash recovery.
    pub(super) fn replay(&mut self, position: Position) -> Result<()> {
        let mut position = position.max(self.storage.log_start());
        let mut affected = Affected::None;
        let mut has_whole_history = self.versions.is_empty() && self.lost.is_empty();
        let mut rows = Vec::new();

        while position < self.storage.log_end() {
            if Rule::MergeFirst.holds() {
                self.merge_all()?;
            }
            let (record, next) = self.read_record(position)?;
            if self.is_fast_path && record.as_deref().is_none_or(Record::needs_tree) {
                return Err(io::Error::other(
                    "replaying the log requires the Merkle tree, which the fast open path skips",
                )
                .into());
            }

            if let Some(record) = record {
                has_whole_history &= match &*record {
                    Record::Event { event, .. } => self.is_next(event),
                    other => matches!(other, Record::Unrelated),
                };
                // These build on earlier records, or rename the events in them.
                if let (Record::CatchUp(_) | Record::Fork(_), Affected::UpTo(_)) =
                    (&*record, &affected)
                {
                    affected = Affected::Any;
                }
                if let Record::Snapshot {
                    state: Some(state), ..
                } = &*record
                    && !matches!(affected, Affected::None)
                {
                    self.include_events_of(state)?;
                }
                self.apply_record(&record, position..next)?;
            } else if !self.storage.is_missing_tail(position) {
                affected = match self.storage.versions_after(position)? {
                    Some(versions) => Affected::UpTo(versions),
                    None => Affected::Any,
                };
                self.mark_affected(&affected, &mut rows);
            }
            position = next;
        }

        if !matches!(affected, Affected::None) {
            self.merge_all()?;
            // Later events may have advanced the version vector past the lost ones, so mark the
            // loss again. This may report a loss that a later record had already resolved, which is
            // harmless because the damage flag deletes no data.
            self.mark_affected(&affected, &mut rows);

            // A replica with its whole history can only lack its newest events, which no peer takes
            // for removals. The damage flag then merely asks for a backup, and those omit the
            // settings.
            if has_whole_history && self.space == SpaceName::settings().as_str() {
                self.set_pattern(DAMAGED_LOG, None, &mut rows);
                self.set_lost(DAMAGED_LOG, None, &mut rows);
            }
        }
        self.change_index(rows)
    }

    /// Whether exactly the events that precede `event`, and those that it removes, are applied.
    fn is_next(&self, event: &Event) -> bool {
        event.dot.counter == self.versions.get(&event.dot.actor) + 1
            && event.removes.keys().all(|dot| self.has_applied(dot))
    }

    /// Advances the version vector to the entries of a snapshot, whose events may have been lost.
    /// A removal only applies to entries that the vector includes.
    fn include_events_of(&mut self, state: &State) -> Result<()> {
        let mut new = Versions::new();
        for (dot, _) in state.entries.iter() {
            if !self.has_applied(dot) {
                new.apply(dot.clone().into());
            }
        }
        if new.is_empty() {
            return Ok(());
        }

        self.versions.merge(new.clone());
        self.change_index(vec![IndexChange::Versions(new)])
    }

    fn mark_affected(&mut self, affected: &Affected, rows: &mut Batch) {
        let mut versions = self.versions.clone();
        match affected {
            Affected::None => return,
            // The space had no events yet.
            Affected::UpTo(last) if last.is_empty() => return,
            Affected::UpTo(last) => versions.glb(last),
            Affected::Any => {}
        }
        self.mark_log_damaged(versions, rows);
    }
}
