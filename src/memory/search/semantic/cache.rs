//! The embeddings of one space and one model, in a file that processes share.
//!
//! ```text
//! header   magic (8 bytes), generation (16)
//! record   length of the value (4), key (8), value, CRC-32 of all three (4)
//! ```
//!
//! Only the keys are kept in memory. A query streams the file through a small buffer.
//!
//! Writers hold an exclusive lock and append records. To drop stale records, a writer truncates the
//! file and starts a new random generation, which makes readers start over. Readers take no lock.
//! They stop at the first invalid record, which the next writer replaces. The file is never synced,
//! and any I/O error only means that vectors are computed again.
//!
//! The store deletes the file when it erases a pattern. A process that still has it open writes the
//! other vectors back. [`Cache::save`] follows the protocol of
//! [`consilience::Inspector::cache_directory`], so an erased vector is never among them.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use consilience::platform::{self, Lock, LockFile, Visibility};
use foldhash::{HashMap, HashSet};

use crate::search::catalog::ContentKey as Key;
use crate::support::files::ensure_private_directory;

const MAGIC: [u8; 8] = *b"csembed2";
const HEADER_LEN: usize = MAGIC.len() + size_of::<Generation>();
/// The bytes of a record besides its value.
const RECORD_OVERHEAD: usize = 16;
/// Stale records are dropped when they outnumber the live ones by more than this.
const STALE_MAX: usize = 1000;
/// Small enough to stay in the CPU's cache.
const READ_BUFFER_LEN: usize = 128 * 1024;
/// A writer waits up to 100 ms for the lock, whose holder may be suspended.
const LOCK_TRIES: u32 = 20;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);

type Generation = [u8; 16];

pub struct Cache {
    /// `None` if the store has no directory.
    path: Option<PathBuf>,
    /// `None` if the file is missing or has no valid header.
    saved: Option<Saved>,
    /// The values that the file is missing.
    unsaved: HashMap<Key, Vec<u8>>,
}

/// The records read from one generation of the file.
struct Saved {
    file: File,
    generation: Generation,
    records: HashMap<Key, Range<u64>>,
    /// The position after the valid records.
    end: u64,
}

impl Cache {
    pub fn new(path: Option<PathBuf>) -> Self {
        Self {
            path,
            saved: None,
            unsaved: HashMap::default(),
        }
    }

    pub fn len(&self) -> usize {
        self.saved.as_ref().map_or(0, |saved| saved.records.len()) + self.unsaved.len()
    }

    pub fn contains(&self, key: Key) -> bool {
        self.saved
            .as_ref()
            .is_some_and(|saved| saved.records.contains_key(&key))
            || self.unsaved.contains_key(&key)
    }

    pub fn get(&self, key: Key) -> Option<Vec<u8>> {
        let mut found = self.unsaved.get(&key).cloned();
        if let Some(saved) = &self.saved
            && let Some(range) = saved.records.get(&key)
        {
            read_records(&saved.file, range.clone(), |other, value, _| {
                // The file may have been rewritten.
                found = (other == key).then(|| value.to_vec());
            });
        }
        found
    }

    /// Visits all keys and values, in any order.
    pub fn scan(&self, mut visit: impl FnMut(Key, &[u8])) {
        if let Some(saved) = &self.saved {
            read_records(
                &saved.file,
                HEADER_LEN as u64..saved.end,
                |key, value, _| visit(key, value),
            );
        }
        for (key, value) in &self.unsaved {
            visit(*key, value);
        }
    }

    pub fn insert(&mut self, key: Key, value: Vec<u8>) {
        if !self.contains(key) {
            self.unsaved.insert(key, value);
        }
    }

    /// Reads the keys that other processes have added.
    pub fn refresh(&mut self) {
        let Some(path) = &self.path else {
            return;
        };
        match File::open(path).and_then(|file| self.read(&file)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.detach(),
            Err(error) => tracing::debug!(%error, "cannot read the embedding cache"),
        }
    }

    /// Drops the unsaved values that are no longer live, and writes the others.
    ///
    /// `live_keys` is called once the file is open, and must read the current state of the store.
    pub fn save(&mut self, live_keys: impl FnOnce() -> io::Result<HashSet<Key>>) {
        if self.unsaved.is_empty() {
            return;
        }

        let file = self.path.as_deref().map(open_private);
        let saved = live_keys().and_then(|live| {
            self.unsaved.retain(|key, _| live.contains(key));
            let Some(file) = file.transpose()? else {
                return Ok(());
            };
            wait_for_lock(&file)?;
            self.write(&file, &live)
        });
        if let Err(error) = saved {
            tracing::debug!(%error, "cannot write the embedding cache");
        }
    }

    /// Elects one background embedder among the processes that share the cache, until the result is
    /// dropped. Returns `None` if there already is one, or if the cache cannot be written.
    pub fn try_claim(&self) -> Option<LockFile> {
        let file = open_private(&self.path.as_ref()?.with_extension("lock")).ok()?;
        let is_locked = file.try_lock(Lock::Exclusive).ok()?;
        is_locked.then_some(file)
    }

    /// Moves the values of a file that is deleted or obsolete into memory, and closes it.
    pub fn detach(&mut self) {
        if let Some(saved) = self.saved.take() {
            read_records(
                &saved.file,
                HEADER_LEN as u64..saved.end,
                |key, value, _| {
                    self.unsaved.insert(key, value.to_vec());
                },
            );
        }
    }

    fn read(&mut self, file: &File) -> io::Result<()> {
        let generation = read_header(file)?;
        let len = file.metadata()?.len();
        if self
            .saved
            .as_ref()
            .is_some_and(|saved| Some(saved.generation) != generation || len < saved.end)
        {
            self.detach();
        }
        let saved = match (&mut self.saved, generation) {
            (_, None) => return Ok(()),
            (Some(saved), _) => saved,
            (empty, Some(generation)) => empty.insert(Saved {
                file: file.try_clone()?,
                generation,
                records: HashMap::default(),
                end: HEADER_LEN as u64,
            }),
        };

        read_records(file, saved.end..len, |key, _, range| {
            saved.end = range.end;
            saved.records.insert(key, range);
            self.unsaved.remove(&key);
        });
        Ok(())
    }

    /// Requires the lock.
    fn write(&mut self, file: &File, live: &HashSet<Key>) -> io::Result<()> {
        self.read(file)?;
        if self.len() > 2 * live.len() + STALE_MAX {
            self.detach();
        }
        self.unsaved.retain(|key, _| live.contains(key));

        let mut bytes = Vec::new();
        if self.saved.is_none() {
            let mut generation = Generation::default();
            getrandom::fill(&mut generation)
                .map_err(|error| io::Error::other(error.to_string()))?;
            bytes = [&MAGIC[..], &generation].concat();
        }
        for (key, value) in &self.unsaved {
            let start = bytes.len();
            bytes.extend(
                u32::try_from(value.len())
                    .map_err(io::Error::other)?
                    .to_le_bytes(),
            );
            bytes.extend(key.to_le_bytes());
            bytes.extend(value);
            bytes.extend(crc32fast::hash(&bytes[start..]).to_le_bytes());
        }

        let end = self.saved.as_ref().map_or(0, |saved| saved.end);
        file.set_len(end)?;
        platform::write_all_at(file, &bytes, end)?;
        self.read(file)
    }
}

/// Opens a file for writing. Creates it and its directory, for the owner only, if they are missing.
fn open_private(path: &Path) -> io::Result<LockFile> {
    path.parent().map_or(Ok(()), ensure_private_directory)?;
    let file = match platform::create_file(path, Visibility::Private) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            platform::open(OpenOptions::new().read(true).write(true), path)?
        }
        result => result?,
    };
    Ok(LockFile::new(file))
}

fn wait_for_lock(file: &LockFile) -> io::Result<()> {
    for _ in 0..LOCK_TRIES {
        if file.try_lock(Lock::Exclusive)? {
            return Ok(());
        }
        sleep(LOCK_RETRY_DELAY);
    }
    Err(io::ErrorKind::WouldBlock.into())
}

/// Returns the generation of the file, or `None` if its header is invalid.
fn read_header(file: &File) -> io::Result<Option<Generation>> {
    let mut header = [0; HEADER_LEN];
    match platform::read_exact_at(file, &mut header, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    }
    let generation = header.strip_prefix(&MAGIC);
    Ok(generation.and_then(|generation| generation.try_into().ok()))
}

/// Visits the key, value and position of each record in `range`, up to the first invalid one.
fn read_records(file: &File, mut range: Range<u64>, mut visit: impl FnMut(Key, &[u8], Range<u64>)) {
    let mut buffer = Vec::new();
    // The least that the next record takes.
    let mut needed = RECORD_OVERHEAD;
    loop {
        let remaining =
            usize::try_from(range.end.saturating_sub(range.start)).unwrap_or(usize::MAX);
        if remaining < needed {
            return;
        }
        buffer.resize(READ_BUFFER_LEN.clamp(needed, remaining), 0);
        if platform::read_exact_at(file, &mut buffer, range.start).is_err() {
            return;
        }

        let mut rest = buffer.as_slice();
        while let Some(length) = rest.first_chunk() {
            needed = RECORD_OVERHEAD.saturating_add(u32::from_le_bytes(*length) as usize);
            let Some(record) = rest.split_off(..needed) else {
                break;
            };
            let Some((key, value)) = decode_record(record) else {
                return;
            };
            let end = range.start + needed as u64;
            visit(key, value, range.start..end);
            range.start = end;
            needed = RECORD_OVERHEAD;
        }
    }
}

fn decode_record(record: &[u8]) -> Option<(Key, &[u8])> {
    let (content, checksum) = record.split_last_chunk()?;
    let (key, value) = content[size_of::<u32>()..].split_first_chunk()?;
    (crc32fast::hash(content).to_le_bytes() == *checksum)
        .then_some((Key::from_le_bytes(*key), value))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    fn key(number: u16) -> Key {
        number.into()
    }

    fn vector(number: u16) -> Vec<u8> {
        let repeats = if number == 1499 {
            READ_BUFFER_LEN
        } else {
            number.into()
        };
        number.to_le_bytes().repeat(repeats)
    }

    fn path(directory: &TempDir) -> PathBuf {
        directory.path().join("cache").join("embeddings")
    }

    fn open(directory: &TempDir) -> Cache {
        let mut cache = Cache::new(Some(path(directory)));
        cache.refresh();
        cache
    }

    fn add(cache: &mut Cache, numbers: Range<u16>, live: Range<u16>) {
        for number in numbers {
            cache.insert(key(number), vector(number));
        }
        cache.save(|| Ok(live.map(key).collect()));
    }

    /// Returns the numbers that a new process finds, and checks their vectors.
    fn saved(directory: &TempDir) -> Vec<u16> {
        let cache = open(directory);
        let is_saved = |number: &u16| {
            let saved = cache.get(key(*number));
            assert!(saved.as_ref().is_none_or(|saved| *saved == vector(*number)));
            saved.is_some()
        };
        (0..2000).filter(is_saved).collect()
    }

    #[test]
    fn writers_keep_the_records_of_each_other() {
        let directory = tempfile::tempdir().unwrap();
        let mut first = open(&directory);
        let mut second = open(&directory);
        add(&mut first, 0..2, 0..4);
        add(&mut second, 1..3, 0..4);
        add(&mut first, 3..4, 0..4);
        assert_eq!(saved(&directory), [0, 1, 2, 3]);
        assert_eq!(open(&directory).len(), 4);
        assert!(platform::is_private(&path(&directory)).unwrap());
    }

    #[test]
    fn every_truncation_and_flipped_byte_is_repaired() {
        let directory = tempfile::tempdir().unwrap();
        add(&mut open(&directory), 0..3, 0..3);
        let intact = fs::read(path(&directory)).unwrap();

        for position in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[position] ^= 0x10;
            for damaged in [&flipped, &intact[..position]] {
                fs::write(path(&directory), damaged).unwrap();
                saved(&directory);
                add(&mut open(&directory), 0..3, 0..3);
                assert_eq!(saved(&directory), [0, 1, 2]);
                assert_eq!(open(&directory).len(), 3);
            }
        }
    }

    #[test]
    fn a_deleted_file_is_restored_without_the_erased_vectors() {
        let directory = tempfile::tempdir().unwrap();
        let mut cache = open(&directory);
        add(&mut cache, 0..3, 0..3);
        fs::remove_dir_all(directory.path().join("cache")).unwrap();
        cache.refresh();
        add(&mut cache, 0..0, 1..3);
        assert_eq!(saved(&directory), [1, 2]);
    }

    #[test]
    fn an_erasure_right_after_the_liveness_check_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let mut cache = open(&directory);
        cache.insert(key(0), vector(0));
        cache.save(|| {
            fs::remove_dir_all(directory.path().join("cache")).unwrap();
            Ok(HashSet::from_iter([key(0)]))
        });
        assert!(!path(&directory).exists());
    }

    #[test]
    fn stale_records_are_dropped_and_readers_start_over() {
        let directory = tempfile::tempdir().unwrap();
        add(&mut open(&directory), 0..1500, 0..1500);
        let mut reader = open(&directory);
        add(&mut open(&directory), 1500..1501, 1499..1501);
        assert_eq!(saved(&directory), [1499, 1500]);
        reader.refresh();
        assert!(reader.get(key(1500)).is_some());
    }

    #[test]
    fn an_inherited_file_does_not_prolong_a_claim() {
        let directory = tempfile::tempdir().unwrap();
        let cache = open(&directory);
        let claim = cache.try_claim().unwrap();
        let _inherited = claim.try_clone().unwrap();
        assert!(cache.try_claim().is_none());

        drop(claim);
        assert!(cache.try_claim().is_some());
    }

    #[test]
    fn a_held_lock_postpones_the_save() {
        let directory = tempfile::tempdir().unwrap();
        let holder = open_private(&path(&directory)).unwrap();
        wait_for_lock(&holder).unwrap();
        let mut cache = open(&directory);
        add(&mut cache, 0..1, 0..1);
        assert_eq!(saved(&directory), [] as [u16; 0]);
        drop(holder);
        add(&mut cache, 0..0, 0..1);
        assert_eq!(saved(&directory), [0]);
    }
}
