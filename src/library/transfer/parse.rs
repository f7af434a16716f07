//! Reads and validates dumps in the format described in `lines.rs`.
//!
//! Each dump is spooled and checked against the pattern count, Merkle root and hash in its last
//! line.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;
use std::mem;
use std::sync::Arc;

use consilience_crdt::model::codec::{entries_digest, key};
use consilience_crdt::model::merkle::Tree;
use consilience_crdt::model::{
    Actor, Digest, Dot, Hash4, Key, Pattern, PatternId, ReplicaId, Snapshot, SpaceName, Versions,
};
use consilience_crdt::replica::{Memory, Position, Replica, Stored};
use crdts::CmRDT;
use serde::de::IgnoredAny;

use super::Loaded;
use super::lines::{
    EVENTS_MAX, EventHasher, FORMATS, HashesLine, Header, PatternLine, Trailer, parse_hex_id,
};
use super::spool::Spool;
use super::values::Values;
use crate::error::{Error, ErrorKind, Result};
use crate::process::Incarnations;
use crate::tombstone::{has_engine_writes, space_of};

/// Reads at least one dump, and fails if the input ends early. `space` overrides the destination.
pub fn read_all(
    input: &mut dyn BufRead,
    space: Option<&str>,
    spool: &mut Spool,
) -> Result<Vec<Dump>> {
    let mut values = Values::new(input);
    let mut dumps = Vec::<Dump>::new();
    let mut complete_lines = 0;
    let mut read = || {
        let mut last_line = 0;
        while let Some(header) = next_line(&mut values)? {
            let mut dump = Dump::new(&header, &mut values, space)?;
            values.is_in_dump = true;
            if !matches!(dumps.last(), Some(previous) if previous.is_continued_by(&dump)) {
                complete_lines = last_line;
            }
            dump.read(&mut values, spool)?;
            last_line = values.line();
            dumps.push(dump);
        }
        match dumps.last() {
            None => Err(values.error("the file is empty")),
            Some(last) if last.has_more => Err(incomplete(&values, "further spaces are missing")),
            Some(_) => Ok(()),
        }
    };

    match read() {
        Ok(()) => Ok(dumps),
        Err(error) if values.has_ended && complete_lines > 0 => {
            let message = format!("{error}; the first {complete_lines} lines hold complete spaces");
            Err(Error::new(error.kind(), message))
        }
        Err(error) => Err(error),
    }
}

fn next_line(values: &mut Values<'_>) -> Result<Option<Vec<u8>>> {
    match values.next_value()? {
        Some(_) if values.has_ended => Err(incomplete(values, "it ends within this line")),
        line => Ok(line),
    }
}

fn incomplete(values: &Values<'_>, cause: &str) -> Error {
    values.error(format!("the dump is incomplete: {cause}"))
}

/// A dump that has been read and checked.
#[derive(Clone)]
pub struct Dump {
    /// The result to report. Its counts of changes are filled in by the load.
    pub loaded: Loaded,
    /// The space that was dumped.
    pub from: String,
    /// The spool position and digest of each pattern.
    pub patterns: BTreeMap<Key, (Position, Digest)>,
    pub versions: Versions,
    pub hashes: BTreeMap<Dot, Hash4>,
    pub forks: BTreeSet<Actor>,
    /// Whether its last line announces another dump. A trailer without `more` announces none.
    pub has_more: bool,
    /// Whether the store that wrote the backup did not replicate the space.
    pub is_withheld: bool,
    /// The store that has written the backup which ends with this dump.
    pub writer: Option<Incarnations>,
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
        let text =
            &next_line(values)?.ok_or_else(|| incomplete(values, "its last line is missing"))?;
        let error = match values.parse(text) {
            Ok(line) => return Ok(Self::Pattern(line)),
            Err(error) => error,
        };
        let Ok(fields) = serde_json::from_slice::<BTreeMap<String, Option<IgnoredAny>>>(text)
        else {
            return Err(error);
        };
        if fields.contains_key("pattern") {
            Err(error)
        } else if fields.contains_key("actor") {
            values.parse(text).map(Self::Hashes)
        } else if fields.contains_key("versions") {
            values.parse(text).map(Self::Trailer)
        } else {
            values.unknown_fields.extend(fields.into_keys());
            Ok(Self::Unknown)
        }
    }
}

impl Dump {
    /// Creates an empty dump from its header line. `space` overrides the destination space.
    fn new(header: &[u8], values: &mut Values<'_>, space: Option<&str>) -> Result<Self> {
        let Ok(Header {
            dump,
            space: from,
            withheld,
        }) = values.parse(header)
        else {
            return Err(values.error("expected the header of a dump, in UTF-8"));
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
            has_more: false,
            is_withheld: withheld,
            writer: None,
        };
        if space.is_none() && dump.is_private() {
            dump.loaded.space = SpaceName::settings();
        }
        Ok(dump)
    }

    /// Returns whether these are private settings, which only an opened dump stores.
    pub fn is_private(&self) -> bool {
        self.from == SpaceName::private_settings().as_str()
    }

    /// Whether this is the internal space of the member list, which some old dumps include.
    pub fn is_member_list(&self) -> bool {
        self.loaded.space.is_membership_space()
    }

    /// Whether this dump must not be loaded without `next`: the record of a feed needs its space,
    /// and a space its tombstones.
    fn is_continued_by(&self, next: &Self) -> bool {
        let is_of_feed =
            matches!(SpaceName::new(&self.from), Ok(name) if name.feed_target().is_some());
        is_of_feed || next.has_tombstones_of(self)
    }

    /// Reads the lines after the header and validates them against the last line.
    fn read(&mut self, values: &mut Values<'_>, spool: &mut Spool) -> Result<()> {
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
        self.has_more = trailer.more;
        if let Some(store) = trailer.store {
            self.writer = Some(store.read().ok_or_else(|| values.error("invalid store"))?);
        }
        Ok(())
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

    /// Changes the destination.
    pub fn redirect(&mut self, space: SpaceName, spool: &Spool) -> Result<()> {
        if self.loaded.space != space {
            for (at, digest) in mem::take(&mut self.patterns).into_values() {
                let stored: Stored = spool.get(at)?;
                let key = key(space.as_str(), &stored.pattern);
                self.patterns.insert(key, (at, digest));
            }
            self.loaded.space = space;
        }
        Ok(())
    }

    /// Whether the destination has another name than the space that was dumped.
    pub fn is_renamed(&self) -> bool {
        self.from != self.loaded.space.as_str()
    }

    /// Whether this is the dump of the tombstones of `other`.
    pub fn has_tombstones_of(&self, other: &Self) -> bool {
        matches!(SpaceName::new(&other.from), Ok(name) if space_of(&name).as_str() == self.from)
    }

    /// Whether an engine has ever written to the space.
    pub fn has_engine_writes(&self) -> bool {
        has_engine_writes(&self.versions)
    }

    /// Reads a pattern, if the dump has it.
    pub fn pattern(&self, id: &PatternId, spool: &Spool) -> Result<Option<Pattern>> {
        let found = self.patterns.get(&key(self.loaded.space.as_str(), id));
        Ok(found.map(|(at, _)| spool.read_pattern(*at)).transpose()?)
    }

    /// Reads all patterns into memory.
    pub fn snapshot(&self, spool: &Spool) -> Result<Snapshot> {
        let mut patterns = BTreeMap::new();
        for (at, _) in self.patterns.values() {
            let pattern = spool.read_pattern(*at)?;
            patterns.insert(pattern.id.clone(), Arc::new(pattern));
        }
        Ok(Arc::new(patterns))
    }

    /// Opens the dump as a replica. Also returns the keys of its patterns.
    pub fn open(self, spool: &Arc<Spool>) -> Result<(Loaded, Vec<Key>, Replica<Memory>)> {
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
