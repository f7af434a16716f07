//! What a file contains, until all of it has been read and checked.
//!
//! Nothing of a damaged file may be stored, and that shows only at its end. The input may be a pipe, so it cannot be read
//! twice. Its values wait in a temporary file instead, in the encoding of the log, which takes a third of the space and is
//! faster to read.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::model::codec::{content_digest, encode, read};
use crate::model::{Actor, Content, Digest, Dot, Hash4, Key, Versions};
use crate::replica::{
    IndexChange, Loaded, Memory, Place, Position, Record, State, Storage, Stored,
};

/// The values of small files stay in memory, up to this many bytes.
const BUFFER: usize = 1024 * 1024;
/// Before each value stands its length.
const LENGTH: usize = 4;

/// Values in a temporary file. The system deletes the file when the process ends, also after a crash.
pub struct Spool {
    /// Where the file is created.
    folder: PathBuf,
    file: Option<File>,
    /// The length of the file.
    written: Position,
    /// The values after that.
    buffer: Vec<u8>,
    /// The file cannot be created, or the disk is full.
    has_failed: bool,
}

impl Spool {
    /// Creates the file in this folder once there is more than fits in memory.
    pub fn new(folder: PathBuf) -> Self {
        Self { folder, file: None, written: 0, buffer: Vec::new(), has_failed: false }
    }

    /// Adds a value, and returns its place.
    pub fn add(&mut self, value: &impl Serialize) -> Position {
        let (place, bytes) = (self.written + self.buffer.len() as u64, encode(value));
        let length = u32::try_from(bytes.len()).expect("a line of a file has at most 128 MiB");
        self.buffer.extend(length.to_le_bytes());
        self.buffer.extend(bytes);
        if self.buffer.len() > BUFFER && !self.has_failed {
            // Without a disk, everything stays in memory.
            self.has_failed = self.write().is_err();
        }
        place
    }

    fn write(&mut self) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => tempfile::tempfile_in(&self.folder)?,
        };
        let file = self.file.insert(file);
        file.write_all_at(&self.buffer, self.written)?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Reads the value at this place.
    pub fn get<T: DeserializeOwned>(&self, at: Position) -> io::Result<T> {
        let mut length = [0; LENGTH];
        self.fill(at, &mut length)?;
        let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
        self.fill(at + LENGTH as u64, &mut bytes)?;
        read(&bytes).map_err(io::Error::other)
    }

    fn fill(&self, at: Position, bytes: &mut [u8]) -> io::Result<()> {
        match &self.file {
            Some(file) if at < self.written => file.read_exact_at(bytes, at),
            _ => {
                let from = usize::try_from(at - self.written).unwrap_or(usize::MAX);
                self.buffer.get(from..).unwrap_or_default().read_exact(bytes)
            }
        }
    }

    /// Adds a pattern whose digest is this one. Its embeddings and texts stand alone, because not every reader needs them.
    pub fn add_state(&mut self, state: State, digest: Digest) -> Position {
        let State { pattern, entries, contents } = state;
        let place = |content: &Content| {
            let size = u32::try_from(content.size()).unwrap_or(u32::MAX);
            let place = Place { record: self.add(content), number: 0, size };
            (content_digest(&pattern, content), place)
        };
        let contents = contents.iter().map(place).collect();
        self.add(&Stored { pattern, entries, contents, digest })
    }

    /// Reads a pattern that was added with [`Spool::add_state`].
    pub fn state(&self, at: Position) -> io::Result<State> {
        let Stored { pattern, entries, contents, .. } = self.get(at)?;
        let contents = contents.values().map(|place| self.get(place.record));
        Ok(State { pattern, entries, contents: contents.collect::<io::Result<_>>()? })
    }
}

/// The patterns of a dump in a [`Spool`], as the storage of a replica that others pull from.
pub struct Spooled<'a> {
    spool: &'a Spool,
    /// Where each pattern is, and its digest.
    patterns: BTreeMap<Key, (Position, Digest)>,
    /// All else. The replica writes only if the other one knows of a fork: then it renames events.
    rest: Memory,
}

impl<'a> Spooled<'a> {
    pub fn new(spool: &'a Spool, patterns: BTreeMap<Key, (Position, Digest)>) -> Self {
        Self { spool, patterns, rest: Memory::default() }
    }
}

impl Storage for Spooled<'_> {
    fn append(&mut self, record: &Arc<Record>) -> io::Result<Position> {
        self.rest.append(record)
    }

    fn log_start(&self) -> Position {
        self.rest.log_start()
    }

    fn log_end(&self) -> Position {
        self.rest.log_end()
    }

    fn read(&self, at: Position) -> io::Result<(Arc<Record>, Position)> {
        self.rest.read(at)
    }

    fn first_missing(&self, versions: &Versions) -> Position {
        self.rest.first_missing(versions)
    }

    fn is_complete_for(&self, has: &dyn Fn(&Actor, u64) -> bool) -> bool {
        self.rest.is_complete_for(has)
    }

    fn content(&self, place: Place) -> io::Result<Option<Content>> {
        self.spool.get(place.record).map(Some)
    }

    fn truncate(&mut self, until: Position) -> io::Result<()> {
        self.rest.truncate(until)
    }

    fn load(&self) -> io::Result<Loaded> {
        let digests = self.patterns.iter().map(|(key, (_, digest))| (*key, *digest)).collect();
        Ok(Loaded { digests, ..self.rest.load()? })
    }

    fn hash(&self, dot: &Dot) -> io::Result<Hash4> {
        self.rest.hash(dot)
    }

    fn pattern(&self, key: &Key) -> io::Result<Option<Stored>> {
        let Some((at, digest)) = self.patterns.get(key) else { return self.rest.pattern(key) };
        Ok(Some(Stored { digest: *digest, ..self.spool.get(*at)? }))
    }

    fn apply(&mut self, rows: Vec<IndexChange>) -> io::Result<()> {
        for row in &rows {
            if let IndexChange::Pattern(key, _) = row {
                self.patterns.remove(key);
            }
        }
        self.rest.apply(rows)
    }

    fn sync_index(&mut self) -> io::Result<()> {
        Ok(())
    }
}
