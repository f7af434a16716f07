//! Temporary storage for input that has not been fully validated.
//!
//! No part of a damaged file may be stored, but damage may only show at the end, and the input may
//! be a pipe that cannot be read twice. Parsed values are therefore spooled to a temporary file.
//! They use the binary encoding of the log, which is a third of the size of JSON and faster to
//! read.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use consilience_crdt::model::codec::{content_digest, encode, read};
use consilience_crdt::model::{Content, Digest, Pattern};
use consilience_crdt::replica::{Archive, Place, Position, State, Stored};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::platform;

/// The buffer size in bytes. Smaller inputs never reach the disk.
const BUFFER_BYTES: usize = 1024 * 1024;
/// The size in bytes of the length prefix of each value.
const PREFIX_BYTES: usize = 4;

/// An append-only temporary file of length-prefixed values. The operating system deletes it when
/// the process exits, even after a crash.
#[derive(Debug)]
pub struct Spool {
    /// The directory in which to create the file.
    folder: PathBuf,
    file: Option<File>,
    /// The length of the file.
    written: Position,
    /// Values that have not been written to the file.
    buffer: Vec<u8>,
    /// Set if the file could not be created or written, for example because the disk is full.
    has_failed: bool,
}

impl Spool {
    /// Creates an empty spool. Its file is created in `folder` when the buffer first overflows.
    pub fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            file: None,
            written: 0,
            buffer: Vec::new(),
            has_failed: false,
        }
    }

    /// Appends a value and returns its position.
    pub fn add(&mut self, value: &impl Serialize) -> Position {
        let position = self.written + self.buffer.len() as u64;
        let bytes = encode(value);
        let length = u32::try_from(bytes.len()).expect("input values are limited to 1 GiB");
        self.buffer.extend(length.to_le_bytes());
        self.buffer.extend(bytes);
        if self.buffer.len() > BUFFER_BYTES && !self.has_failed {
            // After a failed write, all further values stay in memory.
            self.has_failed = self.write().is_err();
        }
        position
    }

    fn write(&mut self) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => tempfile::tempfile_in(&self.folder)?,
        };
        let file = self.file.insert(file);
        platform::write_all_at(file, &self.buffer, self.written)?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Reads the value at a position that [`Spool::add`] has returned.
    pub fn get<T: DeserializeOwned>(&self, at: Position) -> io::Result<T> {
        let mut length = [0; PREFIX_BYTES];
        self.read_at(at, &mut length)?;
        let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
        self.read_at(at + PREFIX_BYTES as u64, &mut bytes)?;
        read(&bytes).map_err(io::Error::other)
    }

    /// Reads the values at ascending positions. Holds all bytes between the first and the last in
    /// memory, which saves two system calls per value.
    pub(super) fn get_all<T: DeserializeOwned>(
        &self,
        positions: &[Position],
    ) -> io::Result<Vec<T>> {
        let (Some(&first), Some(&last)) = (positions.first(), positions.last()) else {
            return Ok(Vec::new());
        };
        let offset = |at: Position| usize::try_from(at - first).map_err(io::Error::other);
        let mut bytes = vec![0; offset(last)?];
        let buffer_start = self.written.clamp(first, last);
        let (in_file, in_buffer) = bytes.split_at_mut(offset(buffer_start)?);
        self.read_at(first, in_file)?;
        self.read_at(buffer_start, in_buffer)?;

        let value = |at: &Position| match bytes.get(offset(*at)? + PREFIX_BYTES..) {
            Some(rest) => read(rest).map_err(io::Error::other),
            // Only the last value is outside `bytes`.
            None => self.get(*at),
        };
        positions.iter().map(value).collect()
    }

    fn read_at(&self, at: Position, bytes: &mut [u8]) -> io::Result<()> {
        match &self.file {
            Some(file) if at < self.written => platform::read_exact_at(file, bytes, at),
            _ => {
                let from = usize::try_from(at - self.written).unwrap_or(usize::MAX);
                self.buffer
                    .get(from..)
                    .unwrap_or_default()
                    .read_exact(bytes)
            }
        }
    }

    /// Appends a pattern with its digest. Embeddings and texts are stored as separate values,
    /// because not every reader needs them.
    pub(super) fn add_state(&mut self, state: State, digest: Digest) -> Position {
        let State {
            pattern,
            entries,
            contents,
        } = state;
        let place = |content: &Content| {
            let size = u32::try_from(content.size()).unwrap_or(u32::MAX);
            let place = Place {
                record: self.add(content),
                number: 0,
                size,
                offset: None,
            };
            (content_digest(&pattern, content), place)
        };
        let contents = contents.iter().map(place).collect();
        self.add(&Stored {
            pattern,
            entries,
            contents,
            digest,
        })
    }

    /// Reads a pattern that was added with [`Spool::add_state`].
    pub(super) fn state(&self, at: Position) -> io::Result<State> {
        let Stored {
            pattern,
            entries,
            contents,
            ..
        } = self.get(at)?;
        let contents = contents.values().map(|place| self.get(place.record));
        Ok(State {
            pattern,
            entries,
            contents: contents.collect::<io::Result<_>>()?,
        })
    }

    /// Like [`Spool::state`], in the form that readers see.
    pub(super) fn read_pattern(&self, at: Position) -> io::Result<Pattern> {
        let stored: Stored = self.get(at)?;
        Pattern::read(stored.pattern, stored.entries, |digest| {
            let place = stored.contents.get(digest);
            place.map(|place| self.get(place.record)).transpose()
        })
    }
}

impl Archive for Spool {
    fn pattern(&self, at: Position) -> io::Result<Stored> {
        self.get(at)
    }

    fn content(&self, at: Position) -> io::Result<Content> {
        self.get(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn get_all_reads_from_the_file_and_the_buffer_and_skips_gaps() {
        let directory = tempfile::tempdir().unwrap();
        let mut spool = Spool::new(directory.path().into());
        let values: Vec<_> = (0..30).map(|n| format!("{n:02}").repeat(25_000)).collect();
        let positions: Vec<_> = values.iter().map(|value| spool.add(value)).collect();
        assert!(spool.written > 0 && !spool.buffer.is_empty());

        for (range, step) in [
            (0..30, 1),
            (0..30, 4),
            (2..9, 1),
            (25..30, 2),
            (7..8, 1),
            (0..0, 1),
        ] {
            let selected: Vec<_> = positions[range.clone()]
                .iter()
                .copied()
                .step_by(step)
                .collect();
            let actual: Vec<String> = spool.get_all(&selected).unwrap();
            assert!(actual.iter().eq(values[range].iter().step_by(step)));
        }
    }
}
