//! Reads, most of which bypass the writer thread.
//!
//! A read looks a pattern up in the index and fetches its embeddings and texts from the log. It is
//! retried if compaction moves that data concurrently, or after the writer thread has rebuilt a
//! damaged or failed index. No read fails because a write has failed.

mod contents;
pub(super) mod dumps;
pub(super) mod episodes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::mpsc::sync_channel;
use std::thread::sleep;
use std::time::Duration;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Digest, Dot, Hash4, Key, Pattern, PatternId, SpaceName};
use consilience_crdt::replica::{self, Excerpt, State, Storage};

use self::contents::{read_pattern, read_sampled};
use super::handle::Writer;
use super::shared::View;
use super::thread::job::{Job, OWN_COMMIT};
use super::thread::{Completion, WriterThread};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result, closed};
use crate::platform::environment::{self, Limit};
use crate::storage::{Detail, Reader, SpaceReplica};
use crate::tombstone::holds_digests;

/// Approximate size of a page of patterns or states, in bytes.
const PAGE_BYTES: usize = 1024 * 1024;
/// Estimated sizes in bytes of a pattern without its embeddings and texts, and of an id.
const ROW_BYTES: usize = 1000;
const ID_BYTES: usize = 100;
/// Attempts for a read that races with log truncation or a failure of the index. Both are rare.
const READ_TRIES: usize = 5;

/// A page of values in key order, and the key at which the next page starts.
pub type Page<T> = (Vec<T>, Option<Key>);

/// Whether a read may finish pending work, such as the removal of emptied patterns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadMode {
    MayWrite,
    /// The read writes nothing. It waits for the writer thread only to get past a damaged index, or
    /// a merge that hides a local write.
    Passive,
}

impl Writer {
    /// Like [`Writer::space`], but fails if the space does not exist.
    pub fn existing(&self, name: &SpaceName) -> Result<View> {
        let views = lock(&self.shared.spaces);
        if let Some(view) = views.get(name) {
            return Ok(view.clone());
        }

        self.check_not_dropped(name)?;
        Err(Error::no_space(name))
    }

    /// Fails if the space has been dropped since `view` was taken. Call it after a read, which may
    /// otherwise have missed the rows that the drop deleted.
    pub(super) fn check_same_replica(&self, name: &SpaceName, view: &View) -> Result<()> {
        if self.existing(name)?.number == view.number {
            Ok(())
        } else {
            Err(replica::Error::Replaced.into())
        }
    }

    /// Runs `read` on the writer thread with the committed state of a space. Unlike with
    /// [`Writer::run`], the result does not depend on the commit of other jobs. `read` is repeated
    /// if the index has to be rebuilt. What it changes, such as finishing a merge, is committed.
    pub fn inspect<T: Send + 'static>(
        &self,
        space: &SpaceName,
        read: impl Fn(&mut SpaceReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<T> {
        let space = space.clone();
        self.inspect_store(move |writer| Ok(read(writer.replica(&space)?)?))
    }

    /// Like [`Writer::inspect`], for many spaces in one job. Skips those that do not exist.
    pub fn inspect_each<T: Send + 'static>(
        &self,
        spaces: Vec<SpaceName>,
        read: impl Fn(&SpaceName, &SpaceReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<Vec<T>> {
        self.inspect_store(move |writer| {
            writer.check_open()?;
            let replicas = spaces
                .iter()
                .filter_map(|name| writer.replicas.get_key_value(name));
            replicas
                .map(|(name, replica)| Ok(read(name, replica)?))
                .collect()
        })
    }

    /// Like [`Writer::inspect`], for the whole store.
    pub(super) fn inspect_store<T: Send + 'static>(
        &self,
        read: impl Fn(&mut WriterThread) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = sync_channel(1);
        let run = move |writer: &mut WriterThread| -> Completion {
            let mut result = read(writer);
            for _ in 1..READ_TRIES {
                if result.is_ok() || !lock(&writer.disk).must_rebuild() {
                    break;
                }
                writer.recover();
                result = read(writer);
            }

            // The commit that follows this job also covers the merges of other spaces.
            let result = result.and_then(|value| writer.commit().map(|()| value));
            Box::new(move |_| drop(sender.send(result)))
        };

        self.send(Job {
            run: Box::new(run),
            kind: OWN_COMMIT,
        });
        receiver.recv().map_err(|_| closed())?
    }

    /// Runs `read` on the caller's thread. sled has to write before it can read some rows, so after
    /// an I/O error, this waits for the writer thread to replace a failed index, and tries again.
    pub(super) fn read_index<T>(&self, read: impl Fn() -> Result<T>) -> Result<T> {
        for _ in 1..READ_TRIES {
            match read() {
                Err(error) if error.kind() == ErrorKind::Storage => {
                    self.inspect_store(|_| Ok(()))?;
                }
                result => return result,
            }
        }
        read()
    }

    /// Returns the Merkle root and pattern count of a space. Blocks until its tree is built.
    pub fn totals(&self, space: &SpaceName) -> Result<(Digest, usize)> {
        self.commits()?;
        let view = self.existing(space)?;
        if let Some(root) = view.root {
            return Ok((root, view.patterns));
        }

        // With one job for each large pattern, a write waits for no more than one.
        for key in self.inspect(space, |replica| Ok(replica.stale_keys()))? {
            self.inspect(space, move |replica| replica.digest(&key))?;
        }
        self.inspect(space, |replica| Ok((replica.root()?, replica.len())))
    }

    /// Like [`Writer::totals`], without the root.
    pub fn pattern_count(&self, space: &SpaceName) -> Result<usize> {
        self.commits()?;
        // The damage flag is stored like a pattern.
        let count = self.existing(space)?.patterns;
        Ok(count.saturating_sub(usize::from(self.has_damaged_log(space))))
    }

    /// Returns the digest of each readable pattern.
    pub fn digests(&self, space: &SpaceName) -> Result<BTreeMap<Key, Digest>> {
        self.inspect(space, |replica| {
            let mut digests = replica.digests()?;
            digests.retain(|key, _| !replica.lost().contains_key(key));
            Ok(digests)
        })
    }

    pub fn hashes(&self, space: &SpaceName, dots: Vec<Dot>) -> Result<Vec<Hash4>> {
        self.inspect(space, move |replica| {
            let hashes = dots.iter().map(|dot| replica.storage().hash(dot));
            Ok(hashes.collect::<io::Result<_>>()?)
        })
    }

    /// Reads a pattern without the writer thread.
    pub fn get(&self, space: &SpaceName, id: &PatternId) -> Result<Option<Pattern>> {
        self.get_with(space, id, Detail::Episodes)
    }

    /// Like [`Writer::get`], but may leave out the episodes.
    pub fn get_with(
        &self,
        space: &SpaceName,
        id: &PatternId,
        detail: Detail,
    ) -> Result<Option<Pattern>> {
        if detail == Detail::Sample {
            return self.get_sampled(space, id);
        }
        self.read_one(space, id, |reader, number, key| {
            let excerpt = reader.pattern(number, key, detail)?;
            excerpt
                .map(|excerpt| read_pattern(reader, excerpt))
                .transpose()
        })
    }

    /// Returns the digests of a pattern's texts, without reading the log.
    pub fn text_digests(&self, space: &SpaceName, id: &PatternId) -> Result<BTreeSet<Digest>> {
        default_if_damaged(self.read_one(space, id, |reader, number, key| {
            let head = reader.pattern(number, key, Detail::Head)?;
            let descriptions = head.iter().flat_map(|head| head.entries.descriptions());
            Ok(descriptions
                .filter_map(|description| description.text)
                .collect())
        }))
    }

    /// Runs `read` with the number of the space and the key of the pattern, unless that is lost.
    fn read_one<T>(
        &self,
        space: &SpaceName,
        id: &PatternId,
        read: impl Fn(&Reader, u16, &Key) -> io::Result<T>,
    ) -> Result<T> {
        let view = self.existing(space)?;
        let key = key(space.as_str(), id);
        let read = || read(&self.reader(), view.number, &key);
        let check = move |replica: &mut SpaceReplica| Ok(replica.stored(&key).map(drop)?);
        self.unless_lost(space, &view, id, || self.read(space, &view, read, check))
    }

    /// Runs `read` for a pattern, unless its contents are missing. Reports any damage found.
    fn unless_lost<T>(
        &self,
        space: &SpaceName,
        view: &View,
        id: &PatternId,
        read: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let key = key(space.as_str(), id);
        let lost = || Err(replica::Error::Lost(id.clone()).into());
        let is_lost = view.lost.contains(&key);
        if is_lost {
            // A pattern that still has the places of all contents may be readable again.
            let head = self.reader().pattern(view.number, &key, Detail::Head);
            if !matches!(head, Ok(Some(head)) if head.check_all_contents().is_ok()) {
                return lost();
            }
        }

        match read() {
            Err(error) if error.kind() == ErrorKind::Damaged => {
                let is_marked =
                    || matches!(self.space(space), Some(now) if now.lost.contains(&key));
                if is_lost || self.report_damage(space, vec![key]).is_ok() && is_marked() {
                    return lost();
                }
                Err(error)
            }
            result => result,
        }
    }

    /// Like [`Writer::get`], but returns `None` for a damaged pattern.
    pub fn get_readable(&self, space: &SpaceName, id: &PatternId) -> Result<Option<Pattern>> {
        self.get_readable_with(space, id, Detail::Episodes)
    }

    /// Like [`Writer::get_readable`], but may leave out the episodes.
    pub fn get_readable_with(
        &self,
        space: &SpaceName,
        id: &PatternId,
        detail: Detail,
    ) -> Result<Option<Pattern>> {
        default_if_damaged(self.get_with(space, id, detail))
    }

    /// Runs `read` against the index. On damage, runs `check` on the writer thread so that it hits
    /// the same damage and rebuilds the index, then reads again.
    pub(super) fn read<T>(
        &self,
        space: &SpaceName,
        view: &View,
        read: impl Fn() -> io::Result<T>,
        check: impl FnOnce(&mut SpaceReplica) -> Result<(), replica::Error> + Send + 'static,
    ) -> Result<T> {
        let read = || self.read_index(|| retry(&read));
        let result = match read() {
            Err(error) if error.kind() == ErrorKind::Damaged => {
                drop(self.run(space, check));
                read()
            }
            result => result,
        };

        self.check_same_replica(space, view)?;
        result
    }

    /// Returns a page of patterns starting at `from`, skipping unreadable ones.
    pub fn page(&self, space: &SpaceName, from: Key) -> Result<Page<Pattern>> {
        self.page_with(space, from, Detail::Episodes)
    }

    /// Like [`Writer::page`], but may leave out the episodes.
    pub fn page_with(&self, space: &SpaceName, from: Key, detail: Detail) -> Result<Page<Pattern>> {
        let number = self.existing(space)?.number;
        let read = |reader: &Reader, excerpt| match detail {
            Detail::Sample => read_sampled(reader, number, space, excerpt),
            _ => read_pattern(reader, excerpt),
        };
        let (patterns, next_key) = self.read_page(space, from, detail, estimated_size, read)?;
        Ok((patterns.into_iter().flatten().collect(), next_key))
    }

    /// Like [`Writer::page`] for a tombstone space, but may leave out the many markers of the
    /// patterns that hold digests.
    pub fn tombstones(&self, space: &SpaceName, from: Key) -> Result<Page<Pattern>> {
        let (page, next) = self.page_with(space, from, Detail::FewEpisodes)?;
        let mut tombstones = Vec::new();
        for pattern in page {
            if pattern.is_whole() || holds_digests(&pattern.id) {
                tombstones.push(pattern);
            } else {
                tombstones.extend(self.get_readable(space, &pattern.id)?);
            }
        }
        Ok((tombstones, next))
    }

    /// Whether a pattern exists, is readable and has no episodes. Reads only its row.
    pub fn is_without_episodes(&self, space: &SpaceName, id: &PatternId) -> Result<bool> {
        default_if_damaged(self.read_one(space, id, |reader, number, key| {
            let head = reader.pattern(number, key, Detail::Head)?;
            Ok(matches!(head, Some(head) if head.episode_count() == 0))
        }))
    }

    pub fn ids(&self, space: &SpaceName, from: Key) -> Result<Page<PatternId>> {
        let (ids, next_key) = self.read_page(
            space,
            from,
            Detail::Head,
            |_| ID_BYTES,
            |_, excerpt| Ok(excerpt.pattern),
        )?;
        Ok((ids.into_iter().flatten().collect(), next_key))
    }

    /// Returns the ids of all patterns of a space.
    pub fn all_ids(&self, space: &SpaceName) -> Result<Vec<PatternId>> {
        let mut all = Vec::new();
        let mut next = Some(Key::default());
        while let Some(from) = next {
            let ids;
            (ids, next) = self.ids(space, from)?;
            all.extend(ids);
        }
        Ok(all)
    }

    pub fn states(&self, space: &SpaceName, from: Key) -> Result<Page<State>> {
        let (states, next_key) =
            self.read_page(space, from, Detail::Entries, estimated_size, Reader::state)?;

        Ok((states.into_iter().collect::<io::Result<_>>()?, next_key))
    }

    /// Reads a page of patterns starting at `from`. A pattern with damaged contents yields an error
    /// in its slot, and is marked as lost.
    pub(super) fn read_page<T>(
        &self,
        space: &SpaceName,
        from: Key,
        detail: Detail,
        size_of: fn(&Excerpt) -> usize,
        read: impl Fn(&Reader, Excerpt) -> io::Result<T>,
    ) -> Result<Page<io::Result<T>>> {
        let page_bytes = page_bytes();
        let suspects = RefCell::new(Vec::new());
        let read_all = |view: &View| {
            suspects.take();
            let reader = self.reader();
            let mut rows = Vec::new();
            let mut size = 0;
            let mut next_key = None;
            reader.patterns(view.number, &from, detail, |key, excerpt| {
                if size > page_bytes {
                    next_key = Some(key);
                    return Ok(false);
                }

                // Such a pattern keeps its entries only for a repair.
                if view.lost.contains(&key) && excerpt.check_all_contents().is_err() {
                    return Ok(true);
                }
                size += size_of(&excerpt);
                rows.push((key, excerpt));
                Ok(true)
            })?;

            let mut page = Vec::new();
            let mut missing_file = None;
            for (key, excerpt) in rows {
                let error = match read(&reader, excerpt) {
                    Ok(value) => {
                        page.push(Ok(value));
                        continue;
                    }
                    Err(error) => error,
                };
                let is_lost = view.lost.contains(&key);
                suspects.borrow_mut().extend((!is_lost).then_some(key));
                match error.kind() {
                    io::ErrorKind::InvalidData => page.push(Err(error)),
                    io::ErrorKind::NotFound if is_lost => page.push(Err(missing_log())),
                    // Compaction may have just moved the contents.
                    io::ErrorKind::NotFound => missing_file = Some(error),
                    _ => return Err(error),
                }
            }
            missing_file.map_or(Ok((page, next_key)), Err)
        };
        let attempt = || {
            let view = self.existing(space)?;
            self.scan(space, &view, || read_all(&view))
        };

        let result = attempt();
        let keys = suspects.take();
        if keys.is_empty() || matches!(&result, Err(error) if error.kind() != ErrorKind::Damaged) {
            return result;
        }
        self.report_damage(space, keys)?;
        result.or_else(|_| attempt())
    }

    /// Like [`Writer::read`], for a read that may meet damage in any row of the space.
    pub(super) fn scan<T>(
        &self,
        space: &SpaceName,
        view: &View,
        read: impl Fn() -> io::Result<T>,
    ) -> Result<T> {
        self.read(space, view, read, |replica| {
            for key in replica.keys() {
                replica.storage().pattern(&key)?;
            }
            Ok(replica.storage().check_derived_rows()?)
        })
    }
}

fn default_if_damaged<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::Damaged => Ok(T::default()),
        result => result,
    }
}

fn page_bytes() -> usize {
    environment::lowered(Limit::Page).unwrap_or(PAGE_BYTES)
}

pub(super) fn estimated_size(excerpt: &Excerpt) -> usize {
    ROW_BYTES.max(excerpt.entries.memory_size())
        + excerpt
            .contents
            .values()
            .map(|place| place.size as usize)
            .sum::<usize>()
}

/// Runs `read`, retrying if the log is truncated concurrently.
fn retry<T>(read: impl Fn() -> io::Result<T>) -> Result<T> {
    for _ in 1..READ_TRIES {
        match read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return Ok(result?),
        }

        sleep(Duration::from_millis(1));
    }

    Ok(read().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => missing_log(),
        _ => error,
    })?)
}

fn missing_log() -> io::Error {
    let message = "part of the log is missing: run `consilience repair`";
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Splits all keys into `count` ranges, but at least 1 and at most 256. Each has its first key and
/// that of the next range. Keys are hashes, so the ranges are about equally full.
pub fn key_ranges(count: usize) -> impl Iterator<Item = (Key, Option<Key>)> {
    let count = count.clamp(1, 256);
    let start = move |number: usize| {
        let mut key = Key::default();
        key.0[0] = u8::try_from(256 * number / count).ok()?;
        Some(key)
    };
    (0..count).filter_map(move |number| Some((start(number)?, start(number + 1))))
}
