//! An immutable, sorted file of rows (a sorted string table). It is read one block at a time, and
//! can be deleted at any time.
//!
//! ```text
//! blocks     rows in key order: key length (1 byte), value length (4 bytes), key, value
//! directory  the first key and the offset of each block, in MessagePack
//! footer     the offset of the directory, as 8 bytes
//! ```
//!
//! A CRC-32 follows each block, the directory and the footer. All numbers are little-endian.

mod block;
mod cache;
mod source;

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde_bytes::ByteBuf;
use tempfile::NamedTempFile;

pub use self::block::key_prefix;
use consilience_crdt::model::codec::{encode, read};

use self::block::{HashedBlock, rows_of};
use self::cache::BlockCache;
use self::source::Source;
use super::rows::damaged;
use super::{Batch, Index, Visit};
use crate::platform::{self, Visibility};

/// By default, a block is flushed once it reaches this many bytes.
const BLOCK: u16 = 16 * 1024;
const CHECKSUM: usize = 4;
const FOOTER: usize = 8 + CHECKSUM;

/// An open sorted file. Without a cache, only the block directory is kept in memory.
pub struct SortedFile {
    source: Source,
    directory: Directory,
    /// The [`key_prefix`] of each block's first key, to search without following pointers.
    prefixes: Vec<u64>,
    /// The end of the last block.
    end: u64,
    cache: Option<BlockCache>,
}

/// The first key of each block, and where the block starts.
type Directory = Vec<(ByteBuf, u64)>;

impl SortedFile {
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let footer_start = length
            .checked_sub(FOOTER as u64)
            .ok_or_else(|| damaged("the file is truncated"))?;
        let footer = read_part(&file, footer_start, length)?;
        let end = u64::from_le_bytes(
            *footer
                .first_chunk()
                .ok_or_else(|| damaged("the file is truncated"))?,
        );
        let directory: Directory = read(&read_part(&file, end, footer_start)?).map_err(damaged)?;
        Ok(Self {
            source: Source::new(file),
            prefixes: directory.iter().map(|(key, _)| key_prefix(key)).collect(),
            directory,
            end,
            cache: None,
        })
    }

    /// Opens one of any number of files. It caches the blocks that [`Self::get`] reads, and may not
    /// stay open. Reads can therefore report damage once the file has been deleted or replaced.
    pub fn open_cached(path: &Path) -> io::Result<Self> {
        let file = Self::open(path)?;
        Ok(Self {
            source: file.source.bounded(path)?,
            cache: Some(BlockCache::default()),
            ..file
        })
    }

    /// The number of blocks. A block of the default size holds about 100 rows.
    pub fn blocks(&self) -> usize {
        self.directory.len()
    }

    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let number = self.find(key);
        let read = || self.block(number).map(Option::unwrap_or_default);
        let Some(cache) = &self.cache else {
            let block = read()?;
            let row = rows_of(&block).find(|(row_key, _)| *row_key == key);
            return Ok(row.map(|(_, value)| value.to_vec()));
        };

        let block = cache.get_or_read(number, || {
            HashedBlock::new(read()?).ok_or_else(|| damaged("a block is too long"))
        })?;
        Ok(block.get(key).map(<[u8]>::to_vec))
    }

    /// Visits the rows from this key on, in order, as long as `visit` returns `true`.
    pub fn scan(&self, from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        for number in self.find(from).. {
            let Some(block) = self.block(number)? else {
                break;
            };

            for (key, value) in rows_of(&block).filter(|(key, _)| *key >= from) {
                if !visit(key, value)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// The index of the only block that can contain `key`.
    fn find(&self, key: &[u8]) -> usize {
        let prefix = key_prefix(key);
        let start = self.prefixes.partition_point(|first| *first < prefix);
        let end = self.prefixes.partition_point(|first| *first <= prefix);
        let tied = self.directory[start..end].partition_point(|(first, _)| first.as_slice() <= key);
        (start + tied).saturating_sub(1)
    }

    fn block(&self, number: usize) -> io::Result<Option<Vec<u8>>> {
        let Some((_, start)) = self.directory.get(number) else {
            return Ok(None);
        };

        let end = self
            .directory
            .get(number + 1)
            .map_or(self.end, |(_, end)| *end);
        let read = |file: &File| read_part(file, *start, end.min(self.end));
        self.source.read(read).map(Some)
    }
}

/// A sorted file is an index that cannot be changed.
impl Index for SortedFile {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Self::get(self, key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        Self::scan(self, from.max(prefix), &mut |key, value| {
            Ok(key.starts_with(prefix) && visit(key, value)?)
        })
    }

    fn apply(&self, _: &Batch) -> io::Result<()> {
        Err(damaged("a sorted file cannot be changed"))
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        Err(damaged("the checkpoint does not match the log"))
    }

    fn is_fast_path(&self) -> bool {
        true
    }
}

/// Reads the range `start..end`, and verifies and strips its trailing checksum. `end` must be
/// within the size that the file had when it was opened.
fn read_part(file: &File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let length = end
        .checked_sub(start)
        .and_then(|length| usize::try_from(length).ok());
    let length = length.ok_or_else(|| damaged("a block offset is out of bounds"))?;
    let mut bytes = vec![0; length];
    platform::read_exact_at(file, &mut bytes, start).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged("the file is truncated"),
        _ => error,
    })?;
    let checksum = bytes
        .len()
        .checked_sub(CHECKSUM)
        .map(|end| bytes.split_off(end));
    let is_intact =
        checksum.is_some_and(|checksum| checksum == crc32fast::hash(&bytes).to_le_bytes());
    if is_intact {
        Ok(bytes)
    } else {
        Err(damaged("a block has an invalid checksum"))
    }
}

/// Builds a sorted file. Rows must be added in key order.
pub struct SortedWriter {
    file: BufWriter<NamedTempFile>,
    directory: Directory,
    end: u64,
    block: Vec<u8>,
    block_bytes: u16,
}

impl SortedWriter {
    /// Starts a temporary file in this directory.
    pub fn new(directory: &Path) -> io::Result<Self> {
        let file =
            platform::temporary_file(&tempfile::Builder::new(), directory, Visibility::Private)?;
        Ok(Self {
            file: BufWriter::new(file),
            directory: Vec::new(),
            end: 0,
            block: Vec::new(),
            block_bytes: BLOCK,
        })
    }

    /// Finishes the file and renames it to `path`. It is not synced, so a power loss can damage it,
    /// which readers detect by the checksums.
    pub fn finish(self, path: &Path) -> io::Result<()> {
        platform::persist_derived(self.into_file()?, path)
    }

    /// Sets the size of further blocks. Smaller ones make lookups faster, and the directory larger.
    pub fn set_block_bytes(&mut self, bytes: u16) {
        self.block_bytes = bytes;
    }

    /// Adds a row. Fails if the key is longer than 255 bytes.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let lengths = u8::try_from(key.len())
            .ok()
            .zip(u32::try_from(value.len()).ok());
        let (key_length, value_length) = lengths.ok_or_else(|| damaged("a row is too long"))?;
        if self.block.is_empty() {
            self.directory.push((ByteBuf::from(key), self.end));
        }

        self.block.push(key_length);
        self.block.extend(value_length.to_le_bytes());
        self.block.extend(key);
        self.block.extend(value);
        if self.block.len() >= usize::from(self.block_bytes) {
            self.finish_block()
        } else {
            Ok(())
        }
    }

    fn finish_block(&mut self) -> io::Result<()> {
        let block = std::mem::take(&mut self.block);
        self.write(&block)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.file.write_all(&crc32fast::hash(bytes).to_le_bytes())?;
        self.end += (bytes.len() + CHECKSUM) as u64;
        Ok(())
    }

    /// Writes the directory and the footer.
    fn into_file(mut self) -> io::Result<NamedTempFile> {
        if !self.block.is_empty() {
            self.finish_block()?;
        }

        let end = self.end;
        self.write(&encode(&self.directory))?;
        self.write(&end.to_le_bytes())?;
        self.file
            .into_inner()
            .map_err(io::IntoInnerError::into_error)
    }
}
