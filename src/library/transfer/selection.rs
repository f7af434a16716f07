//! Decides which dumps of an input are stored, and how.
//!
//! A space and its tombstones are one unit: without them, the trash is lost, and engines and
//! imports add deleted data again. But the tombstones of another space could delete the data of
//! the destination. A restore, and a load of one space, therefore merge them only if the
//! destination is empty or is a replica of the dumped space. A load of everything is a sync.
//!
//! A restore into a space that shares no event and no id with its dump is a load. New events would
//! escape the removals and erasures of the peers that the store has yet to meet. Like a load of
//! everything, it merges the tombstones, but it fails if they would delete anything for good.

mod deleted;
mod preview;
mod storing;

use std::collections::BTreeSet;
use std::fmt;
use std::io::BufRead;
use std::sync::{Arc, OnceLock};

use consilience_crdt::model::{Pattern, PatternId, SpaceName, Versions};
use consilience_crdt::replica::Stored;

use super::Loaded;
use super::parse::{Dump, read_all};
use super::restore::{LeftOut, Restorable};
use super::spool::Spool;
use crate::erasure::Erasure;
use crate::error::{Error, ErrorKind, Result};
use crate::process::{Call, Incarnations};
use crate::spaces::list_spaces;
use crate::store::{self, Space, Store};
use crate::tombstone::space_of;

/// The way in which dumps are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadMode {
    /// As a step of a sync that looks after erasures and copies of the store by itself.
    Sync,
    /// See [`Store::load`].
    Load,
    /// See [`Store::restore`].
    Restore,
    /// See [`Store::restore_including_erased`].
    RestoreIncludingErased,
}

impl LoadMode {
    /// Whether removals since the dump are undone.
    pub fn is_restore(self) -> bool {
        matches!(self, Self::Restore | Self::RestoreIncludingErased)
    }

    fn leaves_out_erased(self) -> bool {
        matches!(self, Self::Load | Self::Restore)
    }
}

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
    /// Anything removed after the dump was written stays removed; see [`Store::restore`]. A
    /// backup's space that was erased since is left out: see [`Loaded::is_erased_space`]. A load
    /// under another name fails if the dump has patterns that were erased since.
    ///
    /// If the dump is from a copy of this store that is in use too, the store may
    /// [separate](crate::Maintenance::separate) from it, so that the confidences of both count.
    pub fn load(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space, LoadMode::Load)?.store()
    }

    /// Restores the patterns, episodes and other values that were removed after the dumps were
    /// written, and the belief threshold of each space that has none. What was erased, deleted or
    /// removed forever does not return: see [`Loaded::erased`]. Neither does anything that the
    /// tombstones in the input hide.
    ///
    /// Existing data is never replaced, and opinions keep their author and time. An engine can
    /// update its restored opinion. Restored data replicates to other nodes as new writes.
    /// `space` works as in [`Store::load`], and withheld spaces are paused in the same way.
    ///
    /// A space that shares no event and no id with its dump is loaded instead, so the removals of
    /// its peers still apply. To undo those, sync and restore again. If it shares only ids, and the
    /// dump has tombstones, the restore fails unless `space` is given. So it does if those would
    /// delete episodes of the space. A store without events,
    /// replica name or cluster key also continues as the node that wrote the backup.
    ///
    /// To find what the tombstones hide, this reads the patterns of one space at a time into
    /// memory, if an engine has written to that space.
    pub fn restore(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space, LoadMode::Restore)?.store()
    }

    /// Like [`Store::restore`], but also brings back the patterns and spaces that were erased or
    /// removed forever after the dumps were written, on all nodes. Deleted episodes do not return.
    pub fn restore_including_erased(
        &self,
        input: &mut dyn BufRead,
        space: Option<&str>,
    ) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space, LoadMode::RestoreIncludingErased)?
            .store()
    }

    /// Performs the first step of [`Store::load`] and [`Store::restore`], which stores nothing.
    #[doc(hidden)]
    pub fn read_dumps(
        &self,
        input: &mut dyn BufRead,
        space: Option<&str>,
        mode: LoadMode,
    ) -> Result<Dumps<'_>> {
        let mut spool = self.spool();
        let dumps = read_all(input, space, &mut spool)?;
        let from = space.map(|name| source_of(name, &dumps)).transpose()?;
        let is_one_backup = is_one_backup(&dumps);
        let writer = dumps.last().and_then(|last| last.writer.clone());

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

        if mode.is_restore() {
            units.retain(|unit| !unit.dump.loaded.space.is_hidden());
        }
        let mut dumps = Dumps {
            store: self,
            mode,
            writer: writer.filter(|_| is_one_backup && space.is_none()),
            erased: Vec::new(),
            units,
            others,
            spool: Arc::new(spool),
            requests: OnceLock::new(),
            is_one_space: space.is_some(),
            is_one_backup,
            skips_settings: false,
            // The trash may be that of a personal store, with texts that its user has deleted.
            withholds_tombstones: matches!(self.cluster().shared_key(), Ok(Some(_))),
        };
        if mode.leaves_out_erased() {
            dumps.leave_out_erased()?;
        }
        Ok(dumps)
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
    /// The spaces that were erased after they were dumped.
    erased: Vec<Unit>,
    mode: LoadMode,
    /// The store that has written the input, if all of it is selected.
    writer: Option<Incarnations>,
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

    /// Returns the ids of the patterns and the tombstones that are meant for each of the
    /// application's spaces, including the erased ones.
    pub fn ids(&self) -> Result<Vec<(SpaceName, BTreeSet<PatternId>)>> {
        let mut all = Vec::new();
        for unit in self.units.iter().chain(&self.erased) {
            let space = &unit.dump.loaded.space;
            if !space.is_internal() {
                let positions = unit.dumps().flat_map(|dump| dump.patterns.values());
                let ids = positions.map(|(at, _)| Ok(self.spool.get::<Stored>(*at)?.pattern));
                all.push((space.clone(), ids.collect::<Result<_>>()?));
            }
        }
        Ok(all)
    }

    fn restorable<'a>(&'a self, space: &'a Space, unit: &'a Unit) -> Result<Restorable<'a>> {
        let Unit { dump, tombstones } = unit;
        let since = self.erased_since(dump)?;
        let erased = LeftOut {
            ids: self.erased_ids(dump, &since)?,
            since,
            is_included: !self.mode.leaves_out_erased(),
        };
        Restorable::new(space, dump, tombstones.as_ref(), &self.spool, erased)
    }
}

/// Methods for choosing what is stored.
impl Dumps<'_> {
    /// Leaves out a space, with its tombstones and the records of its feeds.
    pub fn skip_space(&mut self, name: &SpaceName) {
        self.units.retain(|unit| !unit.belongs_to(name));
    }

    /// Keeps [`Dumps::store`] from merging the settings.
    pub fn skip_settings(&mut self) {
        self.skips_settings = true;
    }

    /// Lets a restore, and a load of one space, merge tombstones into a shared store. The caller
    /// has found that the input is from one, which says nothing about a file that joins several
    /// backups.
    pub fn share_tombstones(&mut self) {
        self.withholds_tombstones &= !self.is_one_backup;
    }

    /// Whether [`Dumps::store`] merges one of the dumps that belong to no unit.
    fn is_loaded(&self, other: &Dump) -> bool {
        let is_skipped = self.skips_settings && other.loaded.space == SpaceName::settings();
        !self.mode.is_restore()
            && !self.is_one_space
            && !is_skipped
            && !other.is_member_list()
            && !other.is_private()
    }
}

/// Whether two replicas have a history in common. Actors are random.
fn share_actors(first: &Versions, second: &Versions) -> bool {
    first.dots.keys().any(|actor| second.get(actor) > 0)
}
