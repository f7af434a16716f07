//! Reconciles tombstones with concurrent automatic writes.
//!
//! An engine can write to a pattern before its node learns of a removal. Readers of beliefs do not
//! see such writes. Before each report, a feed adds them to the old evidence of the tombstone and
//! undoes them. It also restores suppressed evidence once a tombstone no longer applies, so it
//! reconciles again after a report that may have let a pattern return.
//!
//! A space and its tombstones sync separately, so an undo can arrive before the matching tombstone
//! update. Until the update arrives, the author can count its own old episodes as new, and what a
//! concurrent write has kept alive of the undone pattern is visible.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{Change, Pattern, PatternId};

use super::run::Run;
use crate::error::{ErrorKind, Result};
use crate::platform::environment;
use crate::tombstone::{CoveredPattern, Related, Verdict};
use crate::writer::{milliseconds, random};

/// Updating a tombstone can change the verdict on other patterns, so a feed reconciles again. The
/// limit keeps a stream of changes from other nodes from delaying the report.
const ROUNDS_MAX: usize = 3;

impl Run<'_> {
    /// Refreshes the index, undoes automatic writes that recreate removed patterns or re-add
    /// retracted episodes, and restores evidence that no longer needs to be suppressed.
    ///
    /// The index must not be refreshed in any other way. A tombstone that has not been reconciled
    /// would record this node's earlier writes as new evidence.
    pub fn reconcile(&mut self) -> Result<()> {
        for _ in 0..ROUNDS_MAX {
            let related = self.refresh()?;
            let tombstones = &mut self.state.tombstones;
            for index in related.keys() {
                tombstones.start_reconciling(*index);
            }

            let now = milliseconds(environment::now());
            let covered_patterns = tombstones.covered_patterns(&related);
            let mut changes = tombstones.retractions(&related);
            changes.extend(tombstones.restore_rewritten(
                &related,
                &covered_patterns,
                now,
                random()?,
            ));
            changes.extend(tombstones.restore_returned(
                &related,
                &covered_patterns,
                self.is_by_meaning,
                now,
            ));
            changes.extend(self.undo_covered_patterns(&covered_patterns)?);

            // Tombstones come first, because an undo destroys the evidence that they record.
            let had_updates = self.flush_tombstone_updates()?;
            self.apply_changes(changes)?;
            if !had_updates {
                break;
            }
        }
        Ok(())
    }

    /// Refreshes the index, and returns the tombstones that need reconciling, with their patterns.
    /// There are none if neither the space nor its tombstones have changed since the last call.
    fn refresh(&mut self) -> Result<Related> {
        let space = &self.spaces.patterns;
        let tombstone_space = &self.spaces.tombstones;
        let [pattern_cursor, tombstone_cursor] = &mut self.state.reconciled;
        let changed = space
            .changed_since(pattern_cursor)?
            .zip(tombstone_space.changed_since(tombstone_cursor)?)
            .map(|(patterns, tombstones)| &patterns | &tombstones);
        if changed.as_ref().is_some_and(BTreeSet::is_empty) {
            return Ok(Related::new());
        }

        let tombstones = &mut self.state.tombstones;
        tombstones.rebuild(Some(tombstone_space.as_tombstones()?));
        // The index may now be ahead of the cursor, so those changes are reconciled too. The cursor
        // does not advance, because the index may not have all of them.
        let mut cursor = *tombstone_cursor;
        let changed = changed
            .zip(tombstone_space.changed_since(&mut cursor)?)
            .map(|(changed, later)| &changed | &later);

        match changed {
            _ if self.is_by_meaning => space.related(tombstones),
            Some(changed) => {
                let indices = changed.iter().filter_map(|id| tombstones.position(id));
                space.related_by_id(tombstones, indices)
            }
            None => space.related_by_id(tombstones, 0..tombstones.all().len()),
        }
    }

    /// Returns the changes that undo the covered patterns that were written without knowledge of
    /// the removal, and adds their episodes to the old evidence.
    ///
    /// An unconfirmed pattern is left to the nodes that wrote it. To other nodes it looks the same
    /// as a pattern that has returned and whose tombstone update has not arrived yet. An overruled
    /// pattern is left alone too.
    fn undo_covered_patterns(
        &mut self,
        covered_patterns: &BTreeMap<PatternId, CoveredPattern>,
    ) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        for covered in covered_patterns
            .values()
            .filter(|covered| covered.verdict.hides())
        {
            if covered.verdict == Verdict::Overruled
                || covered.verdict == Verdict::Unconfirmed && !self.has_written(&covered.pattern)?
            {
                self.state.tombstones.defer(covered);
            } else {
                changes.push(self.state.tombstones.undo(covered));
            }
        }
        Ok(changes)
    }

    /// Returns `true` if this node is known to have written to a pattern: the pattern has its
    /// opinion, or this feed has reported one of its episodes by id. The record of a report
    /// outlasts a removal, so its mere existence proves nothing.
    fn has_written(&self, pattern: &Pattern) -> Result<bool> {
        let own = self.spaces.patterns.store.incarnations()?.replica;
        let mut opinions = pattern.sources.opinions.iter();
        if opinions.any(|opinion| opinion.replica == own) {
            return Ok(true);
        }
        match self.spaces.reported.find(&pattern.id) {
            Err(error) if error.kind() == ErrorKind::Damaged => Ok(true),
            previous => {
                Ok(previous?
                    .is_some_and(|previous| !previous.episodes.is_disjoint(&pattern.episodes)))
            }
        }
    }
}
