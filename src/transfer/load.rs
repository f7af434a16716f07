//! Reads, validates and loads dumps in the format described in `lines.rs`.
//!
//! Each dump is spooled and checked against the pattern count, Merkle root and hash in its last
//! line. It is then opened as a temporary replica from which the store pulls, so loading has the
//! same merge semantics as a sync.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead};
use std::sync::Arc;
use std::{env, mem};

use crdts::CmRDT;
use serde_json::{Map, Value};

use super::lines::{
    EVENTS_MAX, EventHasher, FORMATS, HashesLine, Header, PatternLine, Trailer, parse_hex_id,
};
use super::spool::Spool;
use super::values::Values;
use super::{Digests, Loaded, count_changed, plain};
use crate::model::codec::{encode, entries_digest, key};
use crate::model::merkle::Tree;
use crate::model::{
    Actor, Digest, Dot, EpisodeId, Hash4, Key, Pattern, PatternId, ReplicaId, SpaceName, Versions,
};
use crate::process::{Access, Call, Local};
use crate::replica::{Memory, Position, Replica, Stored};
use crate::storage::TemporaryFiles;
use crate::store::{self, Mode, Space, Store};
use crate::tombstone::{THRESHOLD_SETTING, Threshold, space_of};
use crate::writer::{Error, ErrorKind, Result};

/// States are restored in batches of about this many bytes.
const RESTORE_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// The number of patterns that [`Store::from_dump`] adds per batch.
const BATCH: usize = 256;

impl Store {
    /// Opens dumps as a temporary store for reading. The store is discarded when it is closed.
    ///
    /// Embeddings and texts are kept in temporary files that the operating system deletes.
    /// Everything else is in memory.
    pub fn from_dump(input: &mut dyn BufRead) -> Result<Self> {
        let local = Local::with_log(TemporaryFiles::on_disk())?;
        let writer = local.writer.clone();
        let store = Self::new(Access::private(local), Mode::ReadWrite);

        let Dumps {
            selected,
            skipped,
            spool,
            ..
        } = store.read_dumps(input, None)?;
        let private = skipped.into_iter().filter(Dump::is_private);
        for dump in selected.into_iter().chain(private) {
            if writer.space(&dump.loaded.space).is_some() {
                store.merge(dump, &spool)?;
                continue;
            }

            let Dump {
                loaded: Loaded { space, .. },
                patterns,
                versions,
                hashes,
                forks,
                ..
            } = dump;
            writer.create_space(&space)?;
            let positions: Vec<Position> = patterns.into_values().map(|(at, _)| at).collect();
            for batch in positions.chunks(BATCH) {
                let batch = batch
                    .iter()
                    .map(|at| spool.state(*at))
                    .collect::<io::Result<_>>()?;
                writer.run(&space, |replica| replica.bulk_load(batch))?;
            }
            writer.run(&space, |replica| {
                replica.finish_bulk_load(versions, hashes)?;
                replica.add_forks(forks)
            })?;
        }
        Ok(store)
    }

    /// Creates a temporary space for settings that must not reach other nodes through a backup.
    /// Loads skip its dump, but [`Dumps::settings`] and [`Store::from_dump`] read it.
    #[doc(hidden)]
    pub fn private_settings() -> Result<Space> {
        let name = SpaceName::private_settings();
        let local = Local::with_log(TemporaryFiles::on_disk())?;
        local.writer.create_space(&name)?;
        Ok(Space {
            store: Self::new(Access::private(local), Mode::ReadWrite),
            name,
            queued_error: Arc::default(),
        })
    }

    /// Merges dumps into their spaces.
    ///
    /// If `space` is given, only its dump is loaded. A dump of a single space can also be loaded
    /// into a space with a different name. Nothing is stored unless the entire input is valid.
    /// Loading is idempotent, and the order of dumps does not matter.
    ///
    /// Until the input has been validated, the patterns are spooled to a temporary file in the
    /// store's directory, or to memory if the disk is full. The file needs about as much disk space
    /// as the patterns will take in the store. The operating system deletes it, even after a crash.
    ///
    /// Anything removed after the dump was written stays removed; see [`Store::restore`].
    pub fn load(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space)?.load()
    }

    /// Restores the patterns, episodes and other values that were removed after the dumps were
    /// written, and the belief threshold of each space that has none.
    ///
    /// Existing data is never replaced, and opinions keep their author and time. Restored data
    /// replicates to other nodes as new writes. `space` works as in [`Store::load`].
    pub fn restore(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space)?.restore()
    }

    /// Creates a spool in the store's directory. The system's temporary directory may be a tmpfs,
    /// so it is only the fallback for a store without a directory.
    pub(super) fn spool(&self) -> Spool {
        Spool::new(self.access().folder().unwrap_or_else(env::temp_dir))
    }

    /// Performs the first step of [`Store::load`] and [`Store::restore`], which stores nothing.
    #[doc(hidden)]
    pub fn read_dumps(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Dumps<'_>> {
        let mut values = Values::new(input);
        let mut spool = self.spool();
        let mut dumps = Vec::new();
        while let Some(header) = values.next_value()? {
            dumps.push(Dump::new(&header, &mut values, space)?.read(&mut values, &mut spool)?);
        }
        if dumps.is_empty() {
            return Err(values.error("the file is empty"));
        }

        let (selected, skipped): (Vec<_>, _) = if let Some(name) = space {
            // Node-local spaces, such as the state of a feed, are not loaded under another name.
            let replicated = dumps
                .iter()
                .map(|dump| &dump.from)
                .filter(|from| !from.starts_with('.'));
            let replicated: BTreeSet<String> = replicated.cloned().collect();
            let from = match replicated.first() {
                _ if dumps.iter().any(|dump| dump.from == name) => name.to_owned(),
                Some(_) if replicated.len() > 1 => {
                    let available = replicated.into_iter().collect::<Vec<_>>().join(", ");
                    let message = format!("no space \"{name}\" in the dump (it has: {available})");
                    return Err(Error::new(ErrorKind::NotFound, message));
                }
                only => only.unwrap_or(&dumps[0].from).clone(),
            };
            dumps.into_iter().partition(|dump| dump.from == from)
        } else {
            // Skip the member list. Older releases do not know that its space is internal, and
            // include it in their dumps.
            dumps
                .into_iter()
                .partition(|dump| !dump.loaded.space.is_membership_space() && !dump.is_private())
        };

        // Refuse before the first space is merged, so that the input is not half loaded.
        for dump in &selected {
            self.check_not_dropping(&dump.loaded.space)?;
        }
        Ok(Dumps {
            store: self,
            selected,
            skipped,
            spool: Arc::new(spool),
        })
    }

    fn merge(&self, dump: Dump, spool: &Arc<Spool>) -> Result<Loaded> {
        let space = self.space(&dump.loaded.space)?;
        let (loaded, patterns, mut replica) = dump.open(spool)?;
        let before = space.digests()?;
        let after = pull_all(&space, &mut replica, &patterns, before.len())?;
        let changed = count_changed(&patterns, &before, &after);
        let removed = patterns
            .iter()
            .filter(|key| !after.contains_key(key))
            .count();
        Ok(Loaded {
            changed,
            removed,
            ..loaded
        })
    }

    fn restore_dump(&self, dump: Dump, spool: &Arc<Spool>) -> Result<Loaded> {
        let space = self.space(&dump.loaded.space)?;
        let (mut loaded, patterns, mut replica) = dump.open(spool)?;
        let readable = space.digests()?.len();
        if readable < space.len()? {
            // Recover lost patterns first. They are corrupted rather than removed, so a regular
            // merge repairs them without new writes.
            let after = pull_all(&space, &mut replica, &patterns, readable)?;
            loaded.changed = after.len().saturating_sub(readable);
        }

        let mut batch = Vec::new();
        let mut size = 0;
        let mut keys = patterns.iter().peekable();
        while let Some(key) = keys.next() {
            if let Some(state) = replica.state(key)? {
                size += encode(&state).len();
                batch.push(state);
            }
            if size > RESTORE_BATCH_BYTES || keys.peek().is_none() {
                size = 0;
                let states = Arc::new(mem::take(&mut batch));
                loaded.changed += space.call(|space| Call::restore(space, states))?;
            }
        }
        Ok(loaded)
    }
}

/// The validated dumps of one input, which an application can inspect before it stores them.
pub struct Dumps<'a> {
    store: &'a Store,
    selected: Vec<Dump>,
    skipped: Vec<Dump>,
    spool: Arc<Spool>,
}

impl Dumps<'_> {
    /// Returns the source space, the destination and the version vector of each dump that will be
    /// stored, except for internal spaces.
    pub fn spaces(&self) -> impl Iterator<Item = (&str, &SpaceName, store::Versions)> {
        let visible = self
            .selected
            .iter()
            .filter(|dump| !dump.loaded.space.is_hidden());
        visible.map(|dump| {
            (
                dump.from.as_str(),
                &dump.loaded.space,
                store::Versions(dump.versions.clone()),
            )
        })
    }

    /// Returns the [settings](crate::Cluster::settings) in the input, without texts or embeddings.
    pub fn settings(&self) -> Result<Vec<Pattern>> {
        let name = SpaceName::settings();
        let dumps = self.selected.iter().chain(&self.skipped);
        dumps
            .filter(|dump| dump.from == name.as_str() || dump.is_private())
            .flat_map(|dump| dump.patterns.values())
            .map(|(at, _)| self.pattern(*at))
            .collect()
    }

    /// Calls `visit` with the dumped and the stored state of each pattern that a replicated space
    /// has in both. The dumped state omits the quotes of episodes that have been deleted since.
    /// Returns the number of patterns that are missing from those spaces.
    pub fn compare(&self, visit: &mut dyn FnMut(&Space, Pattern, Pattern)) -> Result<usize> {
        let mut missing = 0;
        let existing = self.store.spaces()?;
        for Dump {
            loaded, patterns, ..
        } in &self.selected
        {
            if loaded.space.is_local() || !existing.contains(&loaded.space) {
                continue;
            }

            let space = self.store.existing_space(&loaded.space)?;
            let tombstones = space.tombstone_index()?;
            let is_kept = |id: &str| matches!(EpisodeId::new(id), Ok(id) if !tombstones.erased().contains(&id));
            missing += patterns.len();
            for stored in &space {
                let stored = stored?;
                let Some((at, _)) = patterns.get(&key(space.name(), &stored.id)) else {
                    continue;
                };
                let Stored {
                    pattern,
                    entries,
                    contents,
                    ..
                } = self.spool.get(*at)?;
                let mut dumped = Pattern::read(pattern, entries, |digest| {
                    contents
                        .get(digest)
                        .map(|place| self.spool.get(place.record))
                        .transpose()
                })?;
                dumped.retain_quotes(is_kept);
                visit(&space, dumped, stored);
                missing -= 1;
            }
        }
        Ok(missing)
    }

    /// Keeps [`Dumps::load`] from merging the settings.
    pub fn skip_settings(&mut self) {
        self.skip(|space| *space == SpaceName::settings());
    }

    /// Completes [`Store::load`].
    pub fn load(self) -> Result<Vec<Loaded>> {
        self.store_each(Store::merge)
    }

    /// Completes [`Store::restore`].
    pub fn restore(mut self) -> Result<Vec<Loaded>> {
        // Skip the tombstones, because the removed patterns are being restored.
        self.skip(SpaceName::is_hidden);
        self.store_each(Store::restore_dump)
    }

    fn skip(&mut self, is_skipped: impl Fn(&SpaceName) -> bool) {
        let skipped = self
            .selected
            .extract_if(.., |dump| is_skipped(&dump.loaded.space));
        self.skipped.extend(skipped);
    }

    fn store_each(
        mut self,
        store: fn(&Store, Dump, &Arc<Spool>) -> Result<Loaded>,
    ) -> Result<Vec<Loaded>> {
        let mut results = Vec::new();
        for dump in mem::take(&mut self.selected) {
            let threshold = self.skipped_threshold(&dump.from)?;
            let loaded = store(self.store, dump, &self.spool)?;
            if let Some(threshold) = threshold {
                self.store
                    .space(&loaded.space)?
                    .inspect()
                    .restore_belief_threshold(threshold)?;
            }
            if !loaded.space.is_hidden() {
                results.push(loaded);
            }
        }
        Ok(results)
    }

    /// Returns the belief threshold of the dumped space `from`, if it is in skipped tombstones.
    fn skipped_threshold(&self, from: &str) -> Result<Option<Threshold>> {
        let Ok(from) = SpaceName::new(from) else {
            return Ok(None);
        };
        let tombstones = space_of(&from);
        let id = PatternId::new(THRESHOLD_SETTING)?;
        for dump in self.skipped.iter().rev() {
            if dump.from == tombstones.as_str()
                && let Some((at, _)) = dump.patterns.get(&key(dump.loaded.space.as_str(), &id))
            {
                return Ok(Some(Threshold::read(Some(&self.pattern(*at)?))));
            }
        }
        Ok(None)
    }

    fn pattern(&self, at: Position) -> Result<Pattern> {
        let stored: Stored = self.spool.get(at)?;
        Pattern::read(stored.pattern, stored.entries, |_| Ok(None))
    }
}

/// Pulls from a dump until no more lost patterns are recovered, and returns the resulting digests.
/// `readable` is the number of readable patterns in the space beforehand.
fn pull_all(
    space: &Space,
    replica: &mut Replica<Memory>,
    patterns: &[Key],
    mut readable: usize,
) -> Result<Digests> {
    loop {
        space.pull_from(replica)?;
        let after = space.digests()?;
        // One pull restores only some of the lost patterns.
        if after.len() <= readable || patterns.iter().all(|key| after.contains_key(key)) {
            return Ok(after);
        }
        readable = after.len();
    }
}

/// A dump that has been read and checked.
struct Dump {
    /// The result to report. Its counts of changes are filled in by the load.
    loaded: Loaded,
    /// The space that was dumped.
    from: String,
    /// The spool position and digest of each pattern.
    patterns: BTreeMap<Key, (Position, Digest)>,
    versions: Versions,
    hashes: BTreeMap<Dot, Hash4>,
    forks: BTreeSet<Actor>,
}

/// A line after the header.
enum Line {
    Pattern(PatternLine),
    Hashes(HashesLine),
    Trailer(Trailer),
    /// A kind of line introduced by a later version.
    Unknown,
}

impl Line {
    fn read(values: &mut Values<'_>) -> Result<Self> {
        let truncated = "the dump is incomplete: its last line is missing";
        let text = &values
            .next_value()?
            .ok_or_else(|| values.error(truncated))?;
        let error = match values.parse(text) {
            Ok(line) => return Ok(Self::Pattern(line)),
            Err(error) => error,
        };
        let Ok(fields) = serde_json::from_slice::<Map<String, Value>>(text) else {
            return Err(error);
        };
        if fields.contains_key("pattern") {
            Err(error)
        } else if fields.contains_key("actor") {
            values.parse(text).map(Self::Hashes)
        } else if fields.contains_key("versions") {
            values.parse(text).map(Self::Trailer)
        } else {
            values
                .unknown_fields
                .extend(fields.into_iter().map(|(field, _)| field));
            Ok(Self::Unknown)
        }
    }
}

impl Dump {
    /// Creates an empty dump from its header line. `space` overrides the destination space.
    fn new(header: &[u8], values: &mut Values<'_>, space: Option<&str>) -> Result<Self> {
        let Ok(Header { dump, space: from }) = values.parse(header) else {
            return Err(values.error(if plain::is_observation(header) {
                "expected a dump header, found an observation (see --as-observations)"
            } else {
                "expected a dump header (other JSON needs --as-observations, and CSV is not read)"
            }));
        };
        if !FORMATS.contains(&dump) {
            let [first, last] = FORMATS;
            let what = format!("dump format {dump} is not supported (only {first} and {last})");
            return Err(Error::new(ErrorKind::Format, what));
        }
        let loaded = Loaded::new(SpaceName::new(space.unwrap_or(&from))?, 0);
        let mut dump = Self {
            loaded,
            from,
            patterns: BTreeMap::new(),
            versions: Versions::default(),
            hashes: BTreeMap::new(),
            forks: BTreeSet::new(),
        };
        if space.is_none() && dump.is_private() {
            dump.loaded.space = SpaceName::settings();
        }
        Ok(dump)
    }

    /// Returns whether these are private settings, which only [`Store::from_dump`] stores.
    fn is_private(&self) -> bool {
        self.from == SpaceName::private_settings().as_str()
    }

    /// Reads the lines after the header and validates them against the last line.
    fn read(mut self, values: &mut Values<'_>, spool: &mut Spool) -> Result<Self> {
        let mut tree = Tree::default();
        let mut event_hasher = EventHasher::default();
        let trailer = loop {
            match Line::read(values)? {
                Line::Pattern(line) => {
                    event_hasher.add_pattern(&line);
                    self.add(line, &mut tree, spool)
                        .map_err(|what| values.error(what))?;
                }
                Line::Hashes(line) => {
                    event_hasher.add_hashes(&line);
                    let read = line.read().ok_or_else(|| values.error("invalid hashes"))?;
                    self.forks.extend(
                        parse_hex_id(&line.actor)
                            .filter(|_| read.is_empty())
                            .map(Actor),
                    );
                    self.hashes.extend(read);
                }
                Line::Trailer(trailer) => break trailer,
                Line::Unknown => {}
            }
        };

        let count = self.patterns.len();
        if trailer.patterns != count as u64 {
            return Err(values.error(format!(
                "the dump has {count} patterns, but its last line declares {}",
                trailer.patterns
            )));
        }
        let damaged = |what: &str| values.error(format!("the dump was edited or damaged: {what}"));
        // Reject edited events. Sync relies on replicas with equal version vectors having equal
        // patterns.
        let root = tree.root().to_string();
        if root != trailer.root {
            return Err(damaged(&format!(
                "the hash of its patterns is {root}, not {}",
                trailer.root
            )));
        }
        if trailer
            .hash
            .as_ref()
            .is_some_and(|hash| *hash != event_hasher.finish(&trailer.versions))
        {
            return Err(damaged("its events do not match their hash"));
        }

        self.set_versions(&trailer, values, spool)?;
        self.loaded.patterns = count;
        self.loaded.unknown_fields = mem::take(&mut values.unknown_fields);
        Ok(self)
    }

    /// Adds a pattern, replacing any earlier line for it. `tree` is the Merkle tree of the source
    /// space.
    fn add(&mut self, line: PatternLine, tree: &mut Tree, spool: &mut Spool) -> Result<(), String> {
        let id = line.pattern.clone();
        let read = line.into_state(&mut self.hashes);
        let (state, is_edited) = read.map_err(|error| format!("pattern \"{id}\": {error}"))?;
        let digest = (!state.entries.is_empty()).then(|| entries_digest(&state.entries));
        tree.set(key(&self.from, &id), digest);
        let key = key(self.loaded.space.as_str(), &id);
        match digest {
            Some(digest) => self
                .patterns
                .insert(key, (spool.add_state(state, digest), digest)),
            None => self.patterns.remove(&key),
        };
        self.loaded.edited.extend(is_edited.then_some(id));
        Ok(())
    }

    /// Reads the version vector from the last line, and checks that it covers every pattern's
    /// events.
    fn set_versions(
        &mut self,
        trailer: &Trailer,
        values: &Values<'_>,
        spool: &Spool,
    ) -> Result<()> {
        for (actor, events) in &trailer.versions {
            let actor = parse_hex_id(actor)
                .map(Actor)
                .filter(|_| *events <= EVENTS_MAX);
            let actor = actor.ok_or_else(|| values.error("invalid version vector"))?;
            self.versions.apply(crdts::Dot::new(actor, *events));
        }

        let is_included = |dot: &Dot| (1..=self.versions.get(&dot.actor)).contains(&dot.counter);
        // An event outside the vector is only valid in a line that a later line has replaced.
        if !self.hashes.keys().all(is_included) {
            for (at, _) in self.patterns.values() {
                let stored: Stored = spool.get(*at)?;
                if let Some((dot, _)) = stored.entries.iter().find(|(dot, _)| !is_included(dot)) {
                    let event = format!("{}:{}", dot.actor, dot.counter);
                    return Err(
                        values.error(format!("the version vector does not include event {event}"))
                    );
                }
            }
        }
        self.hashes
            .retain(|dot, _| trailer.hash.is_some() && is_included(dot));
        Ok(())
    }

    /// Opens the dump as a replica. Also returns the keys of its patterns.
    fn open(self, spool: &Arc<Spool>) -> Result<(Loaded, Vec<Key>, Replica<Memory>)> {
        let keys = self.patterns.keys().copied().collect();
        let storage = Memory::of(spool.clone(), self.patterns);
        // This replica never writes, so it needs neither an id nor randomness.
        let name = self.loaded.space.as_str();
        let mut replica = Replica::open(name, ReplicaId(0), storage, Box::new(|| 0))?;
        replica.finish_bulk_load(self.versions, self.hashes)?;
        replica.add_forks(self.forks)?;
        Ok((self.loaded, keys, replica))
    }
}
