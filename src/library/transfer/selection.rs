//! Decides which dumps of an input are stored, and how.
//!
//! A space and its tombstones are one unit: without them, the trash is lost, and engines and
//! imports add deleted data again. But the tombstones of another space could delete the data of
//! the destination. A restore, and a load of one space, therefore merge them only if the
//! destination is empty or is a replica of the dumped space. A load of everything is a sync.

pub mod deleted;
mod preview;

use std::collections::BTreeSet;
use std::fmt;
use std::io::BufRead;
use std::mem;
use std::sync::{Arc, OnceLock};

use consilience_crdt::model::{Pattern, PatternId, SpaceName, Versions};
use consilience_crdt::replica::Stored;

use super::Loaded;
use super::parse::{Dump, read_all};
use super::restore::Restorable;
use super::spool::Spool;
use crate::erasure::Erasure;
use crate::process::Call;
use crate::spaces::list_spaces;
use crate::store::{self, Store};
use crate::tombstone::{BY_MEANING, Threshold, space_of};
use crate::writer::{Error, ErrorKind, Result};

impl Store {
    /// Merges dumps into their spaces.
    ///
    /// If `space` is given, only its dump is loaded. A dump of a single space can also be loaded
    /// into a space with a different name. Nothing is stored unless the entire input is valid.
    /// Loading is idempotent, and the order of dumps does not matter.
    ///
    /// With `space`, the tombstones in the input are merged only if the destination has no events,
    /// or is a replica of the dumped space, and never into a [shared](crate::SharedKey) store: see
    /// [`Loaded::has_skipped_tombstones`].
    ///
    /// A space that the backup marks as withheld, and in which this store has no events, is
    /// [paused](crate::Cluster::pause_space) before anything is stored: see [`Loaded::has_paused`].
    /// That needs the `net` feature, and an in-memory store must be connected. Otherwise the load
    /// fails with [`ErrorKind::NotConnected`].
    ///
    /// Until the input has been validated, the patterns are spooled to a temporary file in the
    /// store's directory, or to memory if the disk is full. The file needs about as much disk space
    /// as the patterns will take in the store. The operating system deletes it, even after a crash.
    ///
    /// Anything removed after the dump was written stays removed; see [`Store::restore`].
    pub fn load(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space)?.load()
    }

    /// Restores the patterns, episodes and other values that were removed or erased after the dumps
    /// were written, and the belief threshold of each space that has none. Deleted episodes do not
    /// return, and neither does anything that the tombstones in the input hide. [`Loaded::revived`]
    /// names the erased patterns that are back.
    ///
    /// Existing data is never replaced, and opinions keep their author and time. An engine can
    /// update its restored opinion. Restored data replicates to other nodes as new writes.
    /// `space` works as in [`Store::load`], and so do the tombstones, even without `space`.
    /// Withheld spaces are paused in the same way.
    ///
    /// To find what the tombstones hide, this reads the patterns of one space at a time into
    /// memory, if an engine has written to that space.
    pub fn restore(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space)?.restore()
    }

    /// Performs the first step of [`Store::load`] and [`Store::restore`], which stores nothing.
    #[doc(hidden)]
    pub fn read_dumps(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Dumps<'_>> {
        let mut spool = self.spool();
        let dumps = read_all(input, space, &mut spool)?;
        let from = space.map(|name| source_of(name, &dumps)).transpose()?;
        let is_one_backup = is_one_backup(&dumps);

        let mut units = Vec::new();
        let mut others = Vec::new();
        let mut dumps = dumps.into_iter().peekable();
        while let Some(dump) = dumps.next() {
            let is_selected = match &from {
                Some(from) => dump.from == *from,
                None => !dump.loaded.space.is_hidden(),
            };
            if !is_selected {
                others.push(dump);
                continue;
            }

            // Tombstones further on belong to another backup.
            let mut tombstones = dumps.next_if(|next| next.has_tombstones_of(&dump));
            if let Some(tombstones) = &mut tombstones {
                tombstones.redirect(space_of(&dump.loaded.space), &spool)?;
            }
            units.push(Unit { dump, tombstones });
        }

        Ok(Dumps {
            store: self,
            units,
            others,
            spool: Arc::new(spool),
            requests: OnceLock::new(),
            is_one_space: space.is_some(),
            is_one_backup,
            skips_settings: false,
            // The trash may be that of a personal store, with texts that its user has deleted.
            withholds_tombstones: matches!(self.cluster().shared_key(), Ok(Some(_))),
        })
    }

    /// The version vector of a space, which is empty if the space is missing.
    fn versions_of(&self, name: &SpaceName) -> Result<Versions> {
        match self.call(&Call::versions(name.clone())) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Versions::default()),
            versions => versions,
        }
    }
}

/// Returns the name of the dumped space that a load into `name` takes.
fn source_of(name: &str, dumps: &[Dump]) -> Result<String> {
    // Node-local spaces, such as the state of a feed, are not loaded under another name.
    let sources = dumps.iter().map(|dump| dump.from.as_str());
    let replicated: BTreeSet<&str> = sources.filter(|from| !from.starts_with('.')).collect();
    match replicated.first() {
        _ if dumps.iter().any(|dump| dump.from == name) => Ok(name.into()),
        Some(_) if replicated.len() > 1 => {
            let available = list_spaces(replicated);
            let message = format!("no space \"{name}\" in the dump (it has: {available})");
            Err(Error::new(ErrorKind::NotFound, message))
        }
        Some(only) => Ok((*only).into()),
        None if dumps[0].is_private() => {
            let message = format!("no space \"{name}\" in the dump (it has none)");
            Err(Error::new(ErrorKind::NotFound, message))
        }
        None => Ok(dumps[0].from.clone()),
    }
}

/// Whether nothing shows that the input joins several backups.
fn is_one_backup(dumps: &[Dump]) -> bool {
    let sources: BTreeSet<_> = dumps.iter().map(|dump| &dump.from).collect();
    let continued = dumps.iter().filter(|dump| dump.has_more).count();
    sources.len() == dumps.len() && (continued == 0 || continued == dumps.len() - 1)
}

/// The validated dumps of one input, which an application can inspect before it stores them.
#[allow(clippy::struct_excessive_bools)] // They are independent.
pub struct Dumps<'a> {
    store: &'a Store,
    /// The spaces to store.
    units: Vec<Unit>,
    /// The settings, and the spaces that were not selected.
    others: Vec<Dump>,
    spool: Arc<Spool>,
    /// The erasure requests of the store, once they have been read.
    requests: OnceLock<Vec<Erasure>>,
    is_one_space: bool,
    is_one_backup: bool,
    skips_settings: bool,
    withholds_tombstones: bool,
}

impl fmt::Debug for Dumps<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dumps")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

/// The dump of a space, and that of its tombstones if the input has one.
struct Unit {
    dump: Dump,
    tombstones: Option<Dump>,
}

impl Unit {
    fn dumps(&self) -> impl Iterator<Item = &Dump> {
        [&self.dump].into_iter().chain(&self.tombstones)
    }

    /// Whether this is the space `name`, or the record of one of its feeds.
    fn belongs_to(&self, name: &SpaceName) -> bool {
        let space = &self.dump.loaded.space;
        space == name || space.feed_target() == Some(name.as_str())
    }
}

/// Methods for inspecting the input.
impl Dumps<'_> {
    /// Returns the source space, the destination and the version vector of each dump that will be
    /// stored, except for internal spaces.
    pub fn spaces(&self) -> impl Iterator<Item = (&str, &SpaceName, store::Versions)> {
        let dumps = self.units.iter().map(|unit| &unit.dump);
        let visible = dumps.filter(|dump| !dump.loaded.space.is_hidden());
        visible.map(|dump| {
            let versions = store::Versions(dump.versions.clone());
            (dump.from.as_str(), &dump.loaded.space, versions)
        })
    }

    /// Returns the destinations that storing the input pauses: see [`Loaded::has_paused`].
    pub fn spaces_to_pause(&self) -> Result<BTreeSet<SpaceName>> {
        let mut spaces = BTreeSet::new();
        for Unit { dump, .. } in &self.units {
            let space = &dump.loaded.space;
            // An empty space counts as new: an assistant or an interrupted load may have created it.
            if dump.is_withheld
                && !space.is_local()
                && !space.is_hidden()
                && self.store.versions_of(space)?.is_empty()
            {
                spaces.insert(space.clone());
            }
        }
        Ok(spaces)
    }

    /// Returns the [settings](crate::Cluster::settings) in the input.
    pub fn settings(&self) -> Result<Vec<Pattern>> {
        let name = SpaceName::settings();
        let dumps = self.units.iter().flat_map(Unit::dumps).chain(&self.others);
        dumps
            .filter(|dump| dump.from == name.as_str() || dump.is_private())
            .flat_map(|dump| dump.patterns.values())
            .map(|(at, _)| Ok(self.spool.read_pattern(*at)?))
            .collect()
    }

    /// Returns the ids of the patterns and the tombstones that are meant for the space `name`.
    pub fn ids(&self, name: &SpaceName) -> Result<BTreeSet<PatternId>> {
        let units = self.units.iter();
        let units = units.filter(|unit| unit.dump.loaded.space == *name);
        units
            .flat_map(Unit::dumps)
            .flat_map(|dump| dump.patterns.values())
            .map(|(at, _)| Ok(self.spool.get::<Stored>(*at)?.pattern))
            .collect()
    }
}

/// Methods for storing the input.
impl Dumps<'_> {
    /// Leaves out a space, with its tombstones and the records of its feeds.
    pub fn skip_space(&mut self, name: &SpaceName) {
        self.units.retain(|unit| !unit.belongs_to(name));
    }

    /// Keeps [`Dumps::load`] from merging the settings.
    pub fn skip_settings(&mut self) {
        self.skips_settings = true;
    }

    /// Lets a restore, and a load of one space, merge tombstones into a shared store. The caller
    /// has found that the input is from one, which says nothing about a file that joins several
    /// backups.
    pub fn share_tombstones(&mut self) {
        self.withholds_tombstones &= !self.is_one_backup;
    }

    /// Whether [`Dumps::load`] merges one of the dumps that belong to no unit.
    fn is_loaded(&self, other: &Dump) -> bool {
        let is_skipped = self.skips_settings && other.loaded.space == SpaceName::settings();
        !self.is_one_space && !is_skipped && !other.is_member_list() && !other.is_private()
    }

    /// Completes [`Store::load`].
    pub fn load(mut self) -> Result<Vec<Loaded>> {
        let results = self.store_each(|dumps, unit| {
            // Only a repair takes back what a replica has removed.
            let space = unit.dump.loaded.space.clone();
            let is_repair = dumps.store.call(&Call::has_damaged_log(space))?;
            let may_revive = is_repair && dumps.erased_since(&unit.dump)?.has_unnamed;

            let mut has_skipped_tombstones = false;
            if dumps.is_one_space {
                has_skipped_tombstones = !dumps.take_tombstones(&unit)?;
            }
            let loaded = dumps.store.merge(unit.dump, &dumps.spool)?;
            if let Some(tombstones) = unit.tombstones.filter(|_| !dumps.is_one_space) {
                dumps.store.merge(tombstones, &dumps.spool)?;
            }
            Ok(Loaded {
                has_skipped_tombstones,
                may_have_revived_others: may_revive && loaded.changed > 0,
                ..loaded
            })
        })?;

        for other in mem::take(&mut self.others) {
            if self.is_loaded(&other) {
                self.store.merge(other, &self.spool)?;
            }
        }
        Ok(results)
    }

    /// Completes [`Store::restore`].
    pub fn restore(mut self) -> Result<Vec<Loaded>> {
        self.units
            .retain(|unit| !unit.dump.loaded.space.is_hidden());
        self.store_each(|dumps, unit| {
            let has_skipped_tombstones = !dumps.take_tombstones(&unit)?;
            let Unit { dump, tombstones } = &unit;
            let space = dumps.store.space(&dump.loaded.space)?;
            let restorable = Restorable::new(&space, dump, tombstones.as_ref(), &dumps.spool)?;

            // The writes of engines can only stay theirs together with the tombstones.
            let is_complete = match tombstones {
                Some(_) => !has_skipped_tombstones,
                None => !dump.has_engine_writes(),
            };
            let erased = dumps.erased_since(dump)?;
            let loaded = if is_complete && restorable.can_recover()? {
                restorable.recover()?
            } else {
                restorable.restore(is_complete)?
            };

            let has_changed = loaded.changed > 0;
            let mut revived = erased.patterns;
            revived.retain(|id| has_changed && !matches!(space.get(id), Ok(None)));
            Ok(Loaded {
                has_skipped_tombstones,
                revived,
                may_have_revived_others: has_changed && erased.has_unnamed,
                ..loaded
            })
        })
    }

    fn store_each(&mut self, store: fn(&Self, Unit) -> Result<Loaded>) -> Result<Vec<Loaded>> {
        // Refuse before the first space is merged, so that the input is not half loaded.
        for dump in self.units.iter().flat_map(Unit::dumps) {
            self.store.check_not_dropping(&dump.loaded.space)?;
        }

        let paused = self.spaces_to_pause()?;
        for space in &paused {
            self.store.pause_new_space(space)?;
        }

        let mut results = Vec::new();
        for unit in mem::take(&mut self.units) {
            let mut loaded = store(self, unit)?;
            loaded.has_paused = paused.contains(&loaded.space);
            if !loaded.space.is_hidden() {
                results.push(loaded);
            }
        }
        Ok(results)
    }

    /// Merges the tombstones of a unit unless they are foreign, and takes the belief thresholds
    /// that the destination is missing in any case. Returns `false` if any is still missing.
    fn take_tombstones(&self, unit: &Unit) -> Result<bool> {
        let Some(tombstones) = &unit.tombstones else {
            return Ok(true);
        };
        let space = self.store.space(&unit.dump.loaded.space)?;
        let versions = self.store.versions_of(&space.name)?;
        let tombstone_versions = self.store.versions_of(&tombstones.loaded.space)?;
        let are_related = share_actors(&tombstone_versions, &tombstones.versions);
        let is_replica = unit.dump.from == space.name()
            && (are_related || share_actors(&versions, &unit.dump.versions));
        let may_merge = !self.withholds_tombstones && (versions.is_empty() || is_replica);

        let dumped = |id| tombstones.pattern(&PatternId::new(id)?, &self.spool);
        let mut setting_count = usize::from(dumped(BY_MEANING)?.is_some());
        let mut thresholds = Vec::new();
        for setting in Threshold::SETTINGS {
            let dumped = dumped(setting)?;
            setting_count += usize::from(dumped.is_some());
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

        let has_only_settings = tombstones.patterns.len() == setting_count;
        Ok(may_merge || has_only_settings || tombstone_versions >= tombstones.versions)
    }
}

/// Whether two replicas have a history in common. Actors are random.
fn share_actors(first: &Versions, second: &Versions) -> bool {
    first.dots.keys().any(|actor| second.get(actor) > 0)
}
