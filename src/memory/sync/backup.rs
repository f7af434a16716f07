//! Writes and loads the backups of a memory, for the command line and Python.
//!
//! [`Store::dump`] leaves out the settings space, which holds members and encrypted keys. A backup
//! adds copies of some settings: a shared memory's authors, and a personal memory's pins and the
//! names of the nodes that have written its patterns.
//! The copies are new events, so merging them would undo the removal of a pin. Only a restore
//! therefore adds pins. Authors and names are never removed, so any load adds the missing ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{BufRead, Write};

use consilience::platform::host_name;
use consilience::{
    BackupWriter, Dumps, LoadMode, Loaded, NodeNames, Observation, PatternId, Space, SpaceName,
    Store, Versions, list_spaces,
};
use itertools::Itertools;

pub use super::sharing::authors::missing_authors;
use super::sharing::authors::{add_authors, add_missing_authors, add_settings, is_author};
use super::sharing::registry::personal_directory_of;
use super::sharing::{Membership, SharedMemories};
use crate::error::{ErrorKind, Result};
use crate::facts::restore_pins;
use crate::graph::pins::Pins;
use crate::support::store::DEFAULT_SPACE;

/// Writes all spaces of `store`, and its authors or pins. Returns warnings about dropped spaces
/// and unreadable settings, which must not prevent a backup.
pub fn write(store: &Store, output: &mut dyn Write) -> Result<Vec<String>> {
    let mut backup = BackupWriter::new(output);
    let mut warnings = backup.add_store(store)?;

    // A personal store can hold authors from an old load.
    let authors = if is_personal(store) {
        Ok(())
    } else {
        add_authors(store, &mut backup)
    };
    match authors {
        Err(error) if error.kind() == ErrorKind::Store(consilience::ErrorKind::Damaged) => {
            warnings.push(format!(
                "the dump leaves out the names of the authors: {error}"
            ));
        }
        result => result?,
    }
    match private_settings(store, backup.authors()) {
        Ok(copies) if copies.is_empty() => {}
        Ok(copies) => {
            if backup.is_empty() {
                // A load into a named space can take the first dump, which must not be the pins.
                backup.add_space(&Store::in_memory()?.space(DEFAULT_SPACE)?)?;
            }
            add_settings(&Store::private_settings()?, copies, &mut backup)?;
        }
        Err(error) => warnings.push(format!("the dump leaves out the pins and names: {error}")),
    }
    if backup.is_empty() {
        backup.add_placeholder()?;
    }
    backup.finish()?;
    Ok(warnings)
}

/// Writes one space with its trash, the other records of its deletions, and its belief threshold.
/// Returns warnings like [`write()`].
pub fn write_space(space: &Space, output: &mut dyn Write) -> Result<Vec<String>> {
    let mut backup = BackupWriter::new(output);
    let warnings = backup.add_whole_space(space)?;
    backup.finish()?;
    Ok(warnings)
}

/// Copies the pins, and the names of `writers`. With the names of other nodes, stores that have the
/// same patterns would write different dumps.
fn private_settings(store: &Store, writers: &BTreeSet<String>) -> Result<Vec<Observation>> {
    let pins = Pins::read(store)?;
    let pins = pins.patterns().values();
    let copies = pins.map(|pin| Observation::new(&pin.id).episodes(&pin.episodes));

    let mut names = recorded_names(store)?;
    if is_personal(store) {
        // A store that has never synced has recorded no name.
        let own = names.0.entry(store.cluster().replica_id()?);
        own.or_insert_with(host_name);
    }
    names
        .0
        .retain(|replica, name| writers.contains(replica) && !name.is_empty());
    Ok(copies.chain(names.records()).collect())
}

/// Reads the names in a personal store. Those in a shared one could be from any member.
pub(crate) fn recorded_names(store: &Store) -> Result<NodeNames> {
    if shared_id(store).is_some() {
        return Ok(NodeNames::default());
    }
    Ok(store.cluster().recorded_names()?)
}

/// A validated dump that has not been stored yet.
pub struct Backup<'a> {
    store: &'a Store,
    dumps: Dumps<'a>,
    mode: LoadMode,
    /// The ids of the patterns and tombstones of each space, if the backup has pins.
    ids: Vec<(SpaceName, BTreeSet<PatternId>)>,
    is_one_space: bool,
    has_authors: bool,
    authors: Membership,
    names: NodeNames,
    pins: Pins,
}

impl fmt::Debug for Backup<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

/// The result of [`Backup::load`].
#[derive(Debug, Default)]
pub struct Report {
    /// The result for each space.
    pub spaces: Vec<Loaded>,
    /// The number of pins that were added.
    pub added_pins: usize,
    /// The number of pins that only a restore would add.
    pub skipped_pins: usize,
}

impl<'a> Backup<'a> {
    /// Reads a dump that is meant for `store`. `space` works as in [`Store::load`].
    pub fn read(
        store: &'a Store,
        input: &mut dyn BufRead,
        space: Option<&str>,
        mode: LoadMode,
    ) -> Result<Self> {
        let dumps = store.read_dumps(input, space, mode)?;
        let settings = dumps.settings()?;
        let has_authors = settings.iter().any(is_author);
        let names = NodeNames::among(&settings);
        let authors = Membership::among(settings.clone(), None);
        let pins = Pins::among(settings);
        let mut backup = Self {
            store,
            mode,
            ids: if pins.is_empty() {
                Vec::new()
            } else {
                dumps.ids()?
            },
            dumps,
            is_one_space: space.is_some(),
            has_authors,
            authors,
            names,
            pins,
        };

        if shared_id(store).is_none() {
            backup.dumps.skip_settings();
        } else if backup.may_be_own() {
            backup.dumps.share_tombstones();
        }
        Ok(backup)
    }

    /// Whether this can be a backup of the shared memory that it is meant for, or of one that this
    /// memory replaces.
    fn may_be_own(&self) -> bool {
        self.has_authors && self.names.0.is_empty() && self.origin_warning().is_none()
    }

    /// Whether the user has chosen the space to load, by its name or by a dump that has no other.
    pub fn is_of_one_space(&self) -> bool {
        let destinations = self.dumps.spaces().map(|(_, to, _)| to);
        destinations.filter(|to| !to.is_internal()).all_equal()
    }

    /// Leaves out a space, with its tombstones, the records of its feeds and its pins.
    pub fn skip_space(&mut self, name: &SpaceName) {
        self.dumps.skip_space(name);
    }

    /// Returns the dumps of the spaces.
    pub fn dumps(&self) -> &Dumps<'a> {
        &self.dumps
    }

    /// Returns a warning if the dump is of another memory than the one that it is loaded into.
    pub fn origin_warning(&self) -> Option<String> {
        let shared_id = shared_id(self.store);
        let origin = match (self.find_origin(shared_id.as_deref()), &shared_id) {
            (Some(origin), _) => origin,
            (None, None) if self.has_authors => "a shared memory".into(),
            (None, Some(_)) if !self.pins.is_empty() => "a personal memory".into(),
            (None, _) => return None,
        };
        let effect = match shared_id {
            Some(_) => "discloses it to all members of this shared memory",
            None => "copies it into your personal memory",
        };
        Some(format!(
            "the dump has data of {origin}, and loading {effect}"
        ))
    }

    /// Describes the memory on this machine that has more of the dump's events than any other,
    /// unless that is the destination. Skips memories that cannot be read.
    fn find_origin(&self, shared_id: Option<&str>) -> Option<String> {
        let open = |directory| Store::options().shared().create(false).open(directory).ok();
        let own_directory = self.store.status_without_roots().ok()?.folder?;
        let (directory, personal) = match shared_id {
            Some(id) => {
                let directory = personal_directory_of(&own_directory, id)?;
                (directory, open(directory.to_owned())?)
            }
            None => (own_directory.as_path(), self.store.clone()),
        };

        let listed = SharedMemories::new(&personal, directory)
            .list()
            .unwrap_or_default();
        let others = listed
            .into_iter()
            .filter(|memory| Some(memory.id.as_str()) != shared_id);
        let others = others.filter_map(|memory| {
            Some((
                format!("the shared memory \"{}\"", memory.name),
                open(memory.directory)?,
            ))
        });

        let mut origin = None;
        let mut most = self.known_events(self.store);
        for (name, store) in [("your personal memory".into(), personal)]
            .into_iter()
            .chain(others)
        {
            let known = self.known_events(&store);
            if known > most {
                (origin, most) = (Some(name), known);
            }
        }
        origin
    }

    /// Counts the events of the dump that `store` has, in their source or destination space.
    fn known_events(&self, store: &Store) -> u64 {
        let mut count = 0;
        for (from, to, mut versions) in self.dumps.spaces() {
            let mut known = Versions::default();
            for space in [from, to.as_str()]
                .into_iter()
                .flat_map(|name| store.existing_space(name))
            {
                known.merge(&space.replication().versions().unwrap_or_default());
            }
            versions.intersect(&known);
            count += versions.missing_in(&Versions::default());
        }
        count
    }

    /// Stores the dump like [`Store::load`], or like [`Store::restore`]. A restore into a
    /// personal memory also adds the missing pins.
    pub fn load(mut self) -> Result<Report> {
        let only = self.dumps.spaces().next().filter(|_| self.is_one_space);
        let only = only.map(|(from, to, _)| (from.to_owned(), to.clone()));

        let mut report = Report {
            spaces: self.dumps.store()?,
            ..Report::default()
        };
        add_missing_names(self.store, self.names)?;
        if self.has_authors && shared_id(self.store).is_some() {
            add_missing_authors(&self.authors, self.store)?;
        }
        if self.pins.is_empty() || self.store.cluster().shared_key()?.is_some() {
            return Ok(report);
        }

        if self.is_one_space && only.is_none() {
            return Ok(report);
        }
        // A pin consists of hashes of its fact, so it stays out with an erased one.
        for (name, mut absent) in self.ids {
            for id in stored_ids(self.store, &name)? {
                absent.remove(&id);
            }
            self.pins
                .remove(&Store::in_memory()?.space(name)?, &absent)?;
        }
        let pins = pins_to_add(&self.pins, self.store, only)?;
        if !self.mode.is_restore() {
            report.skipped_pins = pins.len();
        } else if !pins.is_empty() {
            report.added_pins = pins.len();
            restore_pins(self.store, pins)?;
        }
        Ok(report)
    }
}

impl Report {
    /// Returns a sentence that names the spaces that the load has paused, if there are any.
    pub fn pause_notice(&self) -> Option<String> {
        let paused = self.spaces.iter().filter(|loaded| loaded.has_paused);
        let paused: BTreeSet<_> = paused.map(|loaded| &loaded.space).collect();
        if paused.is_empty() {
            return None;
        }
        let names = list_spaces(paused);
        Some(format!(
            "paused the spaces that the backup's store did not replicate: {names}"
        ))
    }

    /// Returns a sentence for each space of which erased data was left out. `option` is what the
    /// user would pass to restore that too.
    pub fn erasure_notices(&self, option: &str) -> Vec<String> {
        let mut notices = Vec::new();
        for Loaded {
            space,
            erased,
            is_erased_space,
            ..
        } in &self.spaces
        {
            if *is_erased_space {
                notices.push(format!(
                    "skipped the space \"{space}\", which was erased after this dump. To bring it \
                     back, use {option}"
                ));
            } else if *erased > 0 {
                notices.push(format!(
                    "skipped the patterns that were erased or removed forever from \"{space}\" \
                     after this dump: {erased}. To bring them back, use {option}"
                ));
            }
        }
        notices
    }
}

/// Returns the ids of the patterns and tombstones of a space, which need not exist.
fn stored_ids(store: &Store, name: &SpaceName) -> Result<Vec<PatternId>> {
    if !store.spaces()?.contains(name) {
        return Ok(Vec::new());
    }
    let space = store.existing_space(name)?;
    let mut ids = space.readable().inspect().ids()?;
    if let Some(tombstones) = space.replication().tombstones()? {
        ids.extend(tombstones.readable().inspect().ids()?);
    }
    Ok(ids)
}

fn add_missing_names(store: &Store, mut names: NodeNames) -> Result<()> {
    if names.0.is_empty() || !matches!(store.cluster().shared_key(), Ok(None)) {
        return Ok(());
    }
    let known = recorded_names(store)?;
    names.0.retain(|replica, _| !known.0.contains_key(replica));
    store.cluster().settings()?.observe_all(names.records())?;
    Ok(())
}

/// Returns false for an opened dump, and if the store's key cannot be read.
fn is_personal(store: &Store) -> bool {
    matches!(store.cluster().shared_key(), Ok(None))
        && store
            .status_without_roots()
            .is_ok_and(|status| status.folder.is_some())
}

/// Returns the id of the shared memory that `store` holds. An unreadable key gives `None`, because
/// a personal store can be used without access to its key file.
pub fn shared_id(store: &Store) -> Option<String> {
    Some(store.cluster().shared_key().ok()??.id())
}

/// Returns the `pins` that are missing from `store`. `only` selects one space, by its names in the
/// dump and in the store.
fn pins_to_add(
    pins: &Pins,
    store: &Store,
    only: Option<(String, SpaceName)>,
) -> Result<Vec<Observation>> {
    let mut selected = Vec::new();
    if let Some((from, to)) = only {
        // The id of a pin depends on the name of its fact's space.
        let space = store.existing_space(to)?;
        let (old, new) = (
            pins.of(&Store::in_memory()?.space(from)?)?,
            pins.of(&space)?,
        );
        // A fact keeps its pin in the trash.
        let mut facts = BTreeSet::from_iter(space.readable().inspect().ids()?);
        let trash = space.readable().trash().list()?;
        facts.extend(trash.into_iter().map(|removed| removed.pattern.id));
        for fact in facts {
            if let Some(pin) = pins.patterns().get(old.id(fact.as_str()).as_str()) {
                selected.push((new.id(fact.as_str()), pin));
            }
        }
    } else {
        selected.extend(
            pins.patterns()
                .iter()
                .map(|(id, pin)| (id.to_string(), pin)),
        );
    }

    let present = Pins::read(store)?;
    selected.retain(|(id, _)| !present.patterns().contains_key(id.as_str()));
    let copies = selected
        .into_iter()
        .map(|(id, pin)| Observation::new(id).episodes(&pin.episodes));
    Ok(copies.collect())
}

/// Returns the ids of the pins in `dump` but not in `store`. Each comes with the space and id
/// of its fact, unless that is deleted or in a shared memory. `renamed` is the destination of a
/// restore under another name.
pub fn missing_pins(
    dump: &Store,
    store: &Store,
    renamed: Option<&Space>,
) -> Result<BTreeMap<PatternId, Option<(SpaceName, PatternId)>>> {
    let pins = Pins::read(dump)?;
    if pins.is_empty() {
        return Ok(BTreeMap::new());
    }

    let present = Pins::read(store)?;
    let ids = pins
        .patterns()
        .keys()
        .filter(|id| !present.patterns().contains_key(*id));
    let mut missing: BTreeMap<_, _> = ids.map(|id| (id.clone(), None)).collect();
    let renamed = renamed.map(|space| present.of(space)).transpose()?;
    for name in dump.spaces()? {
        let space = dump.existing_space(&name)?;
        let pins = pins.of(&space)?;
        for fact in space.readable().inspect().ids()? {
            let id = pins.id(fact.as_str());
            if renamed
                .as_ref()
                .is_some_and(|pins| pins.has_id(fact.as_str()))
            {
                missing.remove(id.as_str());
            } else if let Some(target) = missing.get_mut(id.as_str()) {
                *target = Some((name.clone(), fact));
            }
        }
    }
    Ok(missing)
}
