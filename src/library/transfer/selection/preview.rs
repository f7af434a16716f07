//! Compares an input with the store, so that an application can check or show a load beforehand.

use std::collections::BTreeSet;
use std::io;

use consilience_crdt::model::{EpisodeId, Pattern};
use serde_json::Value;

use super::{Dumps, LoadMode, Unit};
use crate::error::{Error, ErrorKind, Result};
use crate::store::Space;
use crate::transfer::erased::has_trace;
use crate::transfer::lines::{Form, PatternLine};

impl Dumps<'_> {
    /// Calls `visit` with the line of each pattern and tombstone that has an event which its
    /// destination has never had. Also visits the erased ones that are to be restored.
    /// Stops at the first error.
    pub fn visit_new<E: From<Error>>(
        &self,
        mut visit: impl FnMut(&Value) -> Result<(), E>,
    ) -> Result<(), E> {
        let others = self.others.iter().filter(|dump| self.is_loaded(dump));
        for dump in self.units.iter().flat_map(Unit::dumps).chain(others) {
            let space = self.store.handle_of(dump.loaded.space.clone());
            let known = self.store.versions_of(&space.name)?;
            let may_revive =
                self.mode == LoadMode::RestoreIncludingErased && !space.name.is_hidden();

            for (at, _) in dump.patterns.values() {
                let state = self.spool.state(*at).map_err(Error::from)?;
                let mut dots = state.entries.iter().map(|(dot, _)| dot);
                let is_new = dots.any(|dot| known.get(&dot.actor) < dot.counter);
                if is_new || may_revive && !has_trace(&space, &state.pattern)? {
                    let line =
                        serde_json::to_value(PatternLine::new(&state, &dump.hashes, Form::Compact));
                    visit(&line.map_err(io::Error::from).map_err(Error::from)?)?;
                }
            }
        }
        Ok(())
    }

    /// Calls `visit` with the dumped and the stored state of each pattern that is in both, except
    /// in internal spaces. The dumped state omits what a restore skips, and the quotes of episodes
    /// that were erased since. Returns the number of patterns that a restore would create.
    pub fn compare(&self, visit: &mut dyn FnMut(&Space, Pattern, Pattern)) -> Result<usize> {
        let mut missing = 0;
        let existing = BTreeSet::from_iter(self.store.spaces()?);
        for unit in &self.units {
            let dump = &unit.dump;
            let name = &dump.loaded.space;
            if name.is_internal() || !existing.contains(name) {
                continue;
            }

            let space = self.store.existing_space(name)?;
            let erased = space.tombstone_index()?.erased().clone();
            let is_kept = |id: &str| matches!(EpisodeId::new(id), Ok(id) if !erased.contains(&id));
            let restorable = self.restorable(&space, unit)?;
            for (at, _) in dump.patterns.values() {
                let Some(mut dumped) = restorable.pattern(*at)? else {
                    continue;
                };
                dumped.retain_quotes(is_kept);
                match space.find(&dumped.id) {
                    Ok(Some(stored)) => visit(&space, dumped, stored),
                    Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
                    _ => missing += 1,
                }
            }
        }
        Ok(missing)
    }
}
