//! Stores the units of an input: by a merge, or as new writes.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::mem;

use consilience_crdt::model::PatternId;
use consilience_crdt::replica::Stored;

use super::{Dumps, LoadMode, Unit, share_actors};
use crate::error::{Error, ErrorKind, Result};
use crate::process::Call;
use crate::store::Store;
use crate::tombstone::{BY_MEANING, ErasedHeader, Threshold, Tombstones};
use crate::transfer::Loaded;
use crate::transfer::clones::separate_from;
use crate::transfer::erased::{has_trace, readable};

/// How one unit is stored.
#[derive(Clone, Copy)]
struct Plan {
    /// Whether the patterns are merged like those of a peer, and so keep their events.
    merges_patterns: bool,
    tombstones: TombstonePlan,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TombstonePlan {
    /// They are merged after the patterns, thresholds and all.
    Sync,
    /// They are merged first, and the destination keeps its own thresholds.
    Merge,
    /// The destination only takes the thresholds that it is missing.
    Skip,
}

impl Store {
    /// Like [`Store::load`] for the space `name`, but fails unless its tombstones are merged too.
    pub(crate) fn load_whole_space(&self, input: &mut dyn BufRead, name: &str) -> Result<Loaded> {
        let refuse = |why: &str| {
            let message = format!("cannot import \"{name}\": {why}");
            Err(Error::new(ErrorKind::Invalid, message))
        };
        let is_missing = "the input has no space of that name";
        let dumps = match self.read_dumps(input, Some(name), LoadMode::Load) {
            Err(error) if error.kind() == ErrorKind::NotFound => return refuse(is_missing),
            // The cause can quote another space, so only the operator sees it.
            Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Damaged) => {
                tracing::warn!(space = name, %error, "cannot import an invalid input");
                return refuse("the input is damaged or is not an export: the log has the cause");
            }
            dumps => dumps?,
        };

        if dumps
            .units
            .iter()
            .chain(&dumps.erased)
            .any(|unit| unit.dump.is_renamed())
        {
            return refuse(is_missing);
        }
        let unit = match &dumps.units[..] {
            [] => return refuse("it was erased after the input was written"),
            [unit] if dumps.erased.is_empty() => unit,
            _ => return refuse("the input joins several backups, so import them one by one"),
        };
        if unit.tombstones.is_none() {
            return refuse("the input is a plain dump, without the removals: use an export");
        }
        if !dumps.may_merge_tombstones(unit)? {
            return refuse("this node has other data under that name, so drop that first");
        }
        let loaded = dumps.store()?.pop();
        Ok(loaded.expect("each unit has a result"))
    }
}

impl Dumps<'_> {
    /// Stores the input, and returns the result for each space.
    pub fn store(mut self) -> Result<Vec<Loaded>> {
        // Refuse before the first space is merged, so that the input is not half loaded.
        let mut plans = Vec::new();
        for unit in &self.units {
            for dump in unit.dumps() {
                self.store.check_not_dropping(&dump.loaded.space)?;
            }
            plans.push(self.plan(unit)?);
        }

        let is_whole_source =
            self.store.maintenance().may_lack_spaces()? && self.is_whole_backup()?;
        if let (true, Some(writer)) = (self.mode.is_restore(), self.writer.take()) {
            self.store.call(&Call::succeed(writer))?;
        }
        let paused = self.spaces_to_pause()?;
        for space in &paused {
            self.store.pause_new_space(space)?;
        }

        let mut results = Vec::new();
        for (unit, plan) in mem::take(&mut self.units).into_iter().zip(plans) {
            let mut loaded = self.store_unit(unit, plan)?;
            loaded.has_paused = paused.contains(&loaded.space);
            if !loaded.space.is_hidden() {
                results.push(loaded);
            }
        }
        for other in mem::take(&mut self.others) {
            if self.is_loaded(&other) {
                self.store.merge(other, &self.spool)?;
            }
        }

        if is_whole_source {
            self.store.maintenance().note_whole_source()?;
        }

        results.extend(self.erased.into_iter().map(|Unit { dump, .. }| Loaded {
            erased: dump.loaded.patterns,
            is_erased_space: true,
            ..dump.loaded
        }));
        Ok(results)
    }

    /// Whether the input is a backup that can stand in for a lost log: no plain dump, and with
    /// every stored space that has tombstones.
    fn is_whole_backup(&self) -> Result<bool> {
        let is_backup = self.writer.is_some() || self.units.iter().any(|unit| unit.dump.has_more);
        if !is_backup || !self.is_one_backup || self.is_one_space {
            return Ok(false);
        }
        let included: BTreeSet<_> = self
            .units
            .iter()
            .map(|unit| &unit.dump.loaded.space)
            .collect();
        for name in self.store.spaces()? {
            let space = self.store.handle_of(name);
            if !space.name.is_local()
                && !included.contains(&space.name)
                && space.tombstone_space().exists()?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn plan(&self, unit: &Unit) -> Result<Plan> {
        let Unit { dump, .. } = unit;
        let space = &dump.loaded.space;
        let moves_erased_trash = self.mode.leaves_out_erased() && self.moves_erased_trash(unit)?;
        if !self.mode.is_restore() {
            // A merge cannot leave anything out, because peers would take that for a removal.
            if self.mode == LoadMode::Load
                && dump.is_renamed()
                && (moves_erased_trash || self.has_erased_patterns(unit)?)
            {
                let message = format!(
                    "the dump has patterns that were erased from \"{}\" since: restore it instead, \
                     which leaves them out",
                    dump.from
                );
                return Err(Error::new(ErrorKind::Invalid, message));
            }
            let tombstones = match self.is_one_space {
                false => TombstonePlan::Sync,
                true if self.may_merge_tombstones(unit)? => TombstonePlan::Merge,
                true => TombstonePlan::Skip,
            };
            return Ok(Plan {
                merges_patterns: true,
                tombstones,
            });
        }

        let is_new = self.is_new(unit)?;
        let is_whole_load = is_new
            && self.is_one_backup
            && !self.is_one_space
            && !self.withholds_tombstones
            && !self.would_delete(unit)?;
        if !moves_erased_trash && (is_whole_load || self.may_merge_tombstones(unit)?) {
            return Ok(Plan {
                merges_patterns: is_new,
                tombstones: TombstonePlan::Merge,
            });
        }

        let lacks_tombstones = self.lacks_tombstones(unit)?;
        if lacks_tombstones && !self.is_one_space && !self.withholds_tombstones {
            let message = format!(
                "the space \"{space}\" has data but none of the backup's history, so a \
                 restore would skip the trash and the other records of deletions: load the backup \
                 first if it is of this space, or name the space to skip them"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(Plan {
            // Without the tombstones, only a restore can leave out what they hide.
            merges_patterns: is_new && !(lacks_tombstones && dump.has_engine_writes()),
            tombstones: TombstonePlan::Skip,
        })
    }

    /// Whether the tombstones of a unit would take anything from the destination for good.
    fn would_delete(&self, unit: &Unit) -> Result<bool> {
        let space = self.store.handle_of(unit.dump.loaded.space.clone());
        let Some(dump) = &unit.tombstones else {
            return Ok(false);
        };
        if readable(space.len())? == 0 {
            return Ok(false);
        }

        let header = dump.pattern(&PatternId::new(ErasedHeader::ID)?, &self.spool)?;
        let erased = Tombstones::from(dump.snapshot(&self.spool)?).erased;
        for pattern in &space.readable() {
            let episodes = readable(pattern.map(|pattern| pattern.episodes))?;
            if episodes.iter().any(|episode| erased.contains(episode)) {
                return Ok(true);
            }
        }
        Ok(ErasedHeader::read(header.as_ref()).erased_at().is_some())
    }

    fn has_erased_patterns(&self, Unit { dump, .. }: &Unit) -> Result<bool> {
        Ok(!self.erased_ids(dump, &self.erased_since(dump)?)?.is_empty())
    }

    /// Whether the destination shares no event and no id with a dump, so that there is no removal
    /// to undo. Peers may know of removals and erasures that only apply to the dumped events.
    fn is_new(&self, unit: &Unit) -> Result<bool> {
        let space = self.store.handle_of(unit.dump.loaded.space.clone());
        let versions = self.store.versions_of(&space.name)?;
        if share_actors(&versions, &unit.dump.versions) || self.has_erased_patterns(unit)? {
            return Ok(false);
        }
        let tombstones = self.store.versions_of(&space.tombstone_space().name)?;
        if !versions.is_empty() || !tombstones.is_empty() {
            for (at, _) in unit.dump.patterns.values() {
                if has_trace(&space, &self.spool.get::<Stored>(*at)?.pattern)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn store_unit(&self, unit: Unit, plan: Plan) -> Result<Loaded> {
        if plan.tombstones != TombstonePlan::Sync {
            self.take_tombstones(&unit, plan.tombstones == TombstonePlan::Merge)?;
        }
        let has_skipped_tombstones =
            plan.tombstones == TombstonePlan::Skip && self.lacks_tombstones(&unit)?;

        let mut loaded;
        if plan.merges_patterns {
            let space = self.store.handle_of(unit.dump.loaded.space.clone());
            let mut copy = None;
            if self.mode == LoadMode::Load && !space.name.is_internal() {
                let versions = self.store.versions_of(&space.name)?;
                copy = readable(separate_from(&space, &versions, &unit.dump, &self.spool))?;
            }
            loaded = self.store.merge(unit.dump, &self.spool)?;
            loaded.copy = copy;
            if let (TombstonePlan::Sync, Some(tombstones)) = (plan.tombstones, unit.tombstones) {
                self.store.merge(tombstones, &self.spool)?;
            }
        } else {
            let space = self.store.space(&unit.dump.loaded.space)?;
            loaded = self
                .restorable(&space, &unit)?
                .restore(!has_skipped_tombstones)?;
        }
        loaded.has_skipped_tombstones = has_skipped_tombstones;
        Ok(loaded)
    }

    /// Whether the destination has no events, or is a replica of the dumped space.
    fn may_merge_tombstones(&self, unit: &Unit) -> Result<bool> {
        let versions = self.store.versions_of(&unit.dump.loaded.space)?;
        let is_replica = !unit.dump.is_renamed()
            && (self.has_related_tombstones(unit)? || share_actors(&versions, &unit.dump.versions));
        Ok(!self.withholds_tombstones && (versions.is_empty() || is_replica))
    }

    fn has_related_tombstones(&self, unit: &Unit) -> Result<bool> {
        let Some(dump) = &unit.tombstones else {
            return Ok(false);
        };
        let versions = self.store.versions_of(&dump.loaded.space)?;
        Ok(share_actors(&versions, &dump.versions))
    }

    /// Whether the tombstones of a unit have more than settings, and the store lacks any of that.
    fn lacks_tombstones(&self, unit: &Unit) -> Result<bool> {
        let Some(dump) = &unit.tombstones else {
            return Ok(false);
        };
        let mut settings = 0;
        for id in Threshold::SETTINGS.into_iter().chain([BY_MEANING]) {
            settings += usize::from(dump.pattern(&PatternId::new(id)?, &self.spool)?.is_some());
        }
        let has_all = self.store.versions_of(&dump.loaded.space)? >= dump.versions;
        Ok(dump.patterns.len() > settings && !has_all)
    }

    /// Merges the tombstones of a unit if it `may_merge` them, and takes the belief thresholds that
    /// the destination is missing in any case.
    fn take_tombstones(&self, unit: &Unit, may_merge: bool) -> Result<()> {
        let Some(tombstones) = &unit.tombstones else {
            return Ok(());
        };
        let space = self.store.space(&unit.dump.loaded.space)?;
        let are_related = self.has_related_tombstones(unit)?;
        let mut thresholds = Vec::new();
        for setting in Threshold::SETTINGS {
            let dumped = tombstones.pattern(&PatternId::new(setting)?, &self.spool)?;
            if let Some(dumped) = Threshold::stored_in(dumped.as_ref()) {
                let stored = space.inspect().stored_threshold(setting)?;
                thresholds.push((setting, dumped, stored));
            }
        }

        if may_merge {
            self.store.merge(tombstones.clone(), &self.spool)?;
        }
        for (setting, dumped, stored) in thresholds {
            match stored {
                // Of two unrelated values, the merge keeps the higher one.
                Some(stored) if may_merge && !are_related && stored != dumped => {
                    space.inspect().write_threshold(setting, stored)?;
                }
                _ => space.inspect().init_threshold(setting, dumped)?,
            }
        }
        Ok(())
    }
}
