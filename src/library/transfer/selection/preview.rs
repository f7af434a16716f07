//! Compares an input with the store, so that an application can check or show a load beforehand.

use std::collections::BTreeSet;
use std::io;

use consilience_crdt::model::{EpisodeId, Pattern, PatternId};
use serde_json::Value;

use super::{Dumps, Unit};
use crate::erasure::ErasedSpaces;
use crate::store::Space;
use crate::transfer::clones::count_hidden_confidences;
use crate::transfer::lines::PatternLine;
use crate::transfer::restore::Restorable;
use crate::writer::{Error, ErrorKind, Result};

impl Dumps<'_> {
    /// Calls `visit` with the line of each pattern and tombstone that has an event which its
    /// destination has never had. With `is_restore`, also visits those that it may have erased.
    /// Stops at the first error.
    pub fn visit_new<E: From<Error>>(
        &self,
        is_restore: bool,
        mut visit: impl FnMut(&Value) -> Result<(), E>,
    ) -> Result<(), E> {
        let erased = ErasedSpaces::of(self.requests()?);
        let others = self.others.iter().filter(|dump| self.is_loaded(dump));
        for dump in self.units.iter().flat_map(Unit::dumps).chain(others) {
            let space = self.store.handle_of(dump.loaded.space.clone());
            let known = self.store.versions_of(&space.name)?;
            let may_revive = is_restore
                && !space.name.is_hidden()
                && (erased.contains(&space.name) || !space.tombstone_index()?.erased().is_empty());

            for (at, _) in dump.patterns.values() {
                let state = self.spool.state(*at).map_err(Error::from)?;
                let mut dots = state.entries.iter().map(|(dot, _)| dot);
                let is_new = dots.any(|dot| known.get(&dot.actor) < dot.counter);
                if is_new || may_revive && !has_trace(&space, &state.pattern) {
                    let line = serde_json::to_value(PatternLine::new(&state, &dump.hashes));
                    visit(&line.map_err(io::Error::from).map_err(Error::from)?)?;
                }
            }
        }
        Ok(())
    }

    /// Counts the patterns in which a load hides a confidence, because the input is from a copy of
    /// the store that has not been separated.
    pub fn hidden_confidences(&self) -> Result<usize> {
        let mut count = 0;
        for Unit { dump, .. } in &self.units {
            if !dump.loaded.space.is_internal() {
                let space = self.store.handle_of(dump.loaded.space.clone());
                let versions = self.store.versions_of(&space.name)?;
                count += count_hidden_confidences(&space, &versions, dump, &self.spool)?;
            }
        }
        Ok(count)
    }

    /// Calls `visit` with the dumped and the stored state of each pattern that is in both, except
    /// in internal spaces. The dumped state omits what a restore skips, and the quotes of episodes
    /// that were erased since. Returns the number of patterns that a restore would create.
    pub fn compare(&self, visit: &mut dyn FnMut(&Space, Pattern, Pattern)) -> Result<usize> {
        let mut missing = 0;
        let existing = BTreeSet::from_iter(self.store.spaces()?);
        for Unit { dump, tombstones } in &self.units {
            let name = &dump.loaded.space;
            if name.is_internal() || !existing.contains(name) {
                continue;
            }

            let space = self.store.existing_space(name)?;
            let erased = space.tombstone_index()?.erased().clone();
            let is_kept = |id: &str| matches!(EpisodeId::new(id), Ok(id) if !erased.contains(&id));
            let restorable = Restorable::new(&space, dump, tombstones.as_ref(), &self.spool)?;
            for (at, _) in dump.patterns.values() {
                let Some(mut dumped) = restorable.pattern(*at)? else {
                    continue;
                };
                dumped.retain_quotes(is_kept);
                match space.get(&dumped.id) {
                    Ok(Some(stored)) => visit(&space, dumped, stored),
                    Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
                    _ => missing += 1,
                }
            }
        }
        Ok(missing)
    }
}

/// Whether a space has a readable pattern or tombstone with this id. An erasure leaves neither.
fn has_trace(space: &Space, id: &PatternId) -> bool {
    matches!(space.get(id), Ok(Some(_))) || matches!(space.tombstone(id.as_str()), Ok(Some(_)))
}
