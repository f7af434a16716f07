//! [`Run`]: the processing of one report, and the writes that all its steps share.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{Actor, Change, PatternId};

use super::erasures::ErasureFilter;
use super::founders::Founders;
use super::matches::Matches;
use crate::deletion::EngineWrites;
use crate::error::{Error, Result};
use crate::process::Call;
use crate::store::{Space, timestamped};
use crate::tombstone::TombstoneIndex;
use crate::writer::{Cursor, Reported};

/// The number of patterns per write batch. Other writers wait for at most one batch.
pub const BATCH_SIZE: usize = 256;

/// The spaces that a feed uses.
#[derive(Clone)]
pub struct Spaces {
    /// The space that the engine reports to.
    pub patterns: Space,
    /// The engine's earlier reports by id. For each pattern it holds the reported episodes, and a
    /// label made of the digests of the description and the opinion. Not replicated.
    pub reported: Space,
    /// The replicated space that holds the tombstones.
    pub tombstones: Space,
}

/// What a feed keeps in memory between reports.
#[derive(Default)]
pub struct State {
    pub tombstones: TombstoneIndex,
    /// The cursors up to which the space and its tombstones have been reconciled, in that order.
    pub reconciled: [Option<Cursor>; 2],
    /// The most episodes that each large pattern had when a report by id read it.
    pub sizes: BTreeMap<PatternId, usize>,
    /// The generation of the space that this state belongs to. It changes when the space is dropped
    /// and added again.
    pub generation: Option<u32>,
    pub matches: Matches,
    pub founders: Founders,
    /// The patterns on which this node has yet to cap its weight. Kept after an error.
    pub overweight: BTreeSet<PatternId>,
    /// The writes of this feed, as last reported to the store.
    pub recorded: Option<EngineWrites>,
}

/// A report in progress.
pub struct Run<'a> {
    pub spaces: &'a Spaces,
    pub state: &'a mut State,
    pub is_by_meaning: bool,
    pub report: Report,
    /// `None` until the observations are read.
    pub filter: Option<&'a ErasureFilter>,
}

/// The outcome of [`Feed::report`](crate::Feed::report).
///
/// It serializes as an object with its public fields. Each refusal has the keys `pattern` and
/// `error`, which is the message.
#[derive(Clone, PartialEq, Debug, Default)]
#[non_exhaustive]
#[must_use = "some patterns may have been refused"]
pub struct Report {
    /// The number of patterns to which the report added something new.
    pub changed: usize,
    /// The ids of the patterns that could not be stored, each with its error.
    pub refused: Vec<(String, Error)>,
    /// The number of episodes that were dropped because they are dated before the
    /// [erasure of the space](crate::Maintenance::erase_space).
    pub before_erasure: usize,
    /// The ids of the patterns counted in `changed`.
    ids: BTreeSet<PatternId>,
}

impl Run<'_> {
    /// Writes the pending tombstone updates, and returns whether there were any. If one is
    /// rejected, retries them individually.
    pub fn flush_tombstone_updates(&mut self) -> Result<bool> {
        let updates = self.state.tombstones.take_updates();
        if updates.is_empty() {
            return Ok(false);
        }

        let space = &self.spaces.tombstones;
        match space.change_all(timestamped(updates.iter().cloned())) {
            Err(error) if error.is_about_one_pattern() => {}
            result => return result.map(|_| true),
        }
        for update in updates {
            if let Err(error) = space.change(update) {
                tracing::warn!(
                    %error,
                    "cannot update a tombstone; other nodes may miss some suppressed evidence"
                );
            }
        }
        Ok(true)
    }

    /// Tells the store about writes of this report, unless that would add nothing.
    fn record_writes(&mut self, actor: Option<Actor>) -> Result<()> {
        let Some(filter) = self.filter else {
            return Ok(());
        };
        let writes = EngineWrites {
            actor,
            oldest: filter.oldest.get(),
            known_erasure: filter.erasure.map_or(0, |erasure| erasure.time),
        };
        let is_recorded = self.state.recorded.is_some_and(|old| {
            (actor.is_none() || old.actor == actor)
                && old.known_erasure == writes.known_erasure
                && old.oldest <= writes.oldest
        });

        // An erasure that has arrived during the report has used up the record.
        let patterns = &self.spaces.patterns;
        if !is_recorded || patterns.call(Call::space_erasure)? != filter.erasure {
            patterns.call(|space| Call::record_writes(space, writes))?;
            self.state.recorded = Some(writes);
        }
        Ok(())
    }

    /// Applies the engine's changes and adds them to the report. Returns whether each was accepted.
    pub fn apply_changes(&mut self, changes: Vec<Change>) -> Result<Vec<bool>> {
        // The record comes first in case of a crash, and again in case the actor has changed.
        if !changes.is_empty() {
            self.record_writes(None)?;
        }
        let changes = timestamped(changes);
        let results = self.spaces.patterns.report_all(changes.clone())?;
        let dots = results.iter().flatten().flatten();
        for actor in dots.map(|dot| dot.actor).collect::<BTreeSet<_>>() {
            self.record_writes(Some(actor))?;
        }

        let record =
            |((change, _), result): (&(Change, u64), _)| self.report.record_result(change, result);
        Ok(changes.iter().zip(results).map(record).collect())
    }
}

impl Report {
    /// Records a pattern as refused, or returns the error if it is not specific to that pattern.
    pub(super) fn refuse(&mut self, id: String, error: Error) -> Result<()> {
        if !error.is_about_one_pattern() {
            return Err(error);
        }
        self.refused.push((id, error));
        Ok(())
    }

    /// Records the result of a change. Returns `true` if the change was accepted.
    fn record_result(&mut self, change: &Change, result: Reported) -> bool {
        let is_accepted = result.is_ok();
        match (change, result) {
            (_, Err(error)) => self.refused.push((change.pattern().to_string(), error)),
            (
                Change::Observe(_) | Change::CiteMissing(..) | Change::ReplaceEmbedding(_),
                Ok(Some(_)),
            ) => {
                self.ids.insert(change.pattern().clone());
                self.changed = self.ids.len();
            }
            _ => {}
        }
        is_accepted
    }
}
