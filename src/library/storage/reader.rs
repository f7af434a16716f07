//! Reads durable data without involving the writer thread.
//!
//! A pattern's row in the index holds the log locations of its embeddings and texts. These are read
//! from the log and verified against their digests.

mod retractions;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use consilience_crdt::model::codec::{read, split_value};
use consilience_crdt::model::{
    Content, Digest, Dot, EpisodeId, Key, PatternId, SpaceName, large_episodes,
};
use consilience_crdt::replica::{self, Excerpt, Place, Places, Position, Record, check_content};

use self::retractions::Retractions;
use super::blocks::{
    Detail, Head, LOOKUPS_PER_BATCH, PatternRows, Question, Row, Rows, Table, answered,
    corrections, count_episodes, lookups, owner_of,
};
use super::contents::{all_contents, content, take};
use super::index::rows;
use super::index::rows::{Kind, damaged, digest_of};
use super::index::{Batch, Index};
use super::log::files::Files;
use super::log::fingerprint::Fingerprint;
use super::log::runs::Runs;
use super::log::{self, RawRecord};
use super::lost::read_bound;
use crate::concurrency::lock;
use crate::tombstone::EpisodeDigest;

/// Typical size of a record without its embeddings and texts, in bytes.
const RECORD_OVERHEAD: usize = 512;
/// The most bytes by which the encoding of an embedding or a text exceeds its size.
const CONTENT_OVERHEAD: usize = 64;
/// The encoding of a [`Record::Event`] up to its two fields.
const EVENT_PREFIX: &[u8] = b"\x81\xa5Event\x92";

/// A read handle to the durable state of a store. No read waits for a commit.
#[derive(Clone)]
pub struct Reader {
    pub(super) index: Arc<dyn Index>,
    /// The batch with rows of episodes that is being applied. A reader that holds this lock, and
    /// lays the batch over the index, sees such rows in the same state as their patterns.
    pub(super) applying: Arc<RwLock<Arc<Batch>>>,
    pub(super) files: Arc<dyn Files>,
    pub(super) runs: Arc<Mutex<Runs>>,
    pub retractions: Arc<Retractions>,
    pub(super) is_index_incomplete: bool,
}

impl Reader {
    /// Returns the index, so that a test can force a write-back.
    #[cfg(feature = "internals")]
    pub fn index(&self) -> Arc<dyn Index> {
        self.index.clone()
    }

    /// Makes this handle fail to read patterns, because its index is about to be cleared.
    pub fn invalidate(&mut self) {
        self.is_index_incomplete = true;
    }

    fn complete_index(&self) -> io::Result<&dyn Index> {
        if self.is_index_incomplete {
            return Err(io::Error::other("the index could not be rebuilt"));
        }
        Ok(&*self.index)
    }

    /// See [`Files::stray_files`].
    pub fn stray_files(&self) -> Vec<PathBuf> {
        self.files.stray_files()
    }

    /// The fingerprint of the log up to `end`, to store in a derived file such as a search index.
    pub fn fingerprint(&self, end: Position) -> io::Result<Fingerprint> {
        Fingerprint::of(&*self.files, end)
    }

    /// Whether a file with this fingerprint was derived from this log.
    pub fn has_fingerprint(&self, fingerprint: &Fingerprint) -> bool {
        fingerprint.matches(&*self.files)
    }

    /// Applies a batch that has rows of episodes. That can wait for the disk, so it holds no lock.
    pub(super) fn change_episodes(&self, batch: Batch) -> io::Result<()> {
        let publish = |batch| {
            *self
                .applying
                .write()
                .unwrap_or_else(PoisonError::into_inner) = batch;
        };
        let batch = Arc::new(batch);
        publish(batch.clone());
        let result = self.index.apply(&batch);
        publish(Arc::default());
        result
    }

    /// Reads a pattern, in as much `detail` as the caller needs.
    pub fn pattern(&self, space: u16, key: &Key, detail: Detail) -> io::Result<Option<Excerpt>> {
        let rows = Rows::new(self.complete_index()?, space).pattern(*key);
        match rows.row()? {
            Some(row) => self.add_detail(row, rows, detail),
            None => Ok(None),
        }
    }

    /// Reads the head of a pattern. Returns `None` unless the pattern is large.
    pub fn head(&self, space: u16, key: &Key) -> io::Result<Option<Head>> {
        match Rows::new(self.complete_index()?, space)
            .pattern(*key)
            .row()?
        {
            Some(Row::Head(head)) => Ok(Some(head)),
            Some(Row::Small(_)) | None => Ok(None),
        }
    }

    /// Runs `read` on the rows of a space, whose episodes no commit changes during that time.
    fn consistently<T>(
        &self,
        space: u16,
        read: impl FnOnce(Rows<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let applying = self.applying.read().unwrap_or_else(PoisonError::into_inner);
        read(Rows::new(self.complete_index()?, space).with_staged(&applying))
    }

    /// For each query, returns those of its episodes that any of its patterns cites.
    pub fn cited(
        &self,
        space: u16,
        name: &SpaceName,
        queries: &[(Vec<Key>, &BTreeSet<EpisodeId>)],
    ) -> io::Result<Vec<BTreeSet<EpisodeId>>> {
        let rows = Rows::new(self.complete_index()?, space);
        let digests = Table::new(rows, name);
        let mut cited = vec![Vec::new(); queries.len()];
        let mut owners = vec![Vec::new(); queries.len()];
        let mut lookups = Vec::new();
        for (index, (patterns, episodes)) in queries.iter().enumerate() {
            for key in patterns {
                match rows.pattern(*key).row()? {
                    Some(Row::Head(_)) => owners[index].push(owner_of(key)),
                    Some(Row::Small(small)) => {
                        cited[index].extend(&small.entries.into_episodes() & episodes);
                    }
                    None => {}
                }
            }
            if !owners[index].is_empty() {
                owners[index].sort_unstable();
                lookups.extend(episodes.iter().map(|id| (digests.digest(id), index, id)));
            }
        }

        // In this order, each row of the table is read once.
        lookups.sort_unstable_by_key(|(digest, ..)| *digest);
        for lookups in lookups.chunks(LOOKUPS_PER_BATCH) {
            self.consistently(space, |rows| {
                let digests = lookups.iter().map(|(digest, ..)| digest);
                let mut table = Table::with_rows_of(rows, name, digests)?;
                for &(digest, index, episode) in lookups {
                    if table.is_cited_by(&digest, &owners[index])? {
                        cited[index].push(episode.clone());
                    }
                }
                Ok(())
            })?;
        }
        Ok(cited.into_iter().map(BTreeSet::from_iter).collect())
    }

    /// Returns those `episodes` that the table of a space does not have as cited.
    pub fn unlisted_among<'a>(
        &self,
        space: u16,
        name: &SpaceName,
        episodes: impl IntoIterator<Item = &'a str>,
    ) -> io::Result<Vec<&'a str>> {
        let lookups = lookups(name, Question::IsCited, episodes);
        self.answered(space, name, &lookups, false)
    }

    /// Returns those `episodes` that the table of a tombstone space has as deleted.
    pub fn deleted_among<'a>(
        &self,
        space: u16,
        name: &SpaceName,
        episodes: impl IntoIterator<Item = &'a str>,
    ) -> io::Result<Vec<&'a str>> {
        let lookups = lookups(name, Question::IsDeleted, episodes);
        self.answered(space, name, &lookups, true)
    }

    fn answered<'a>(
        &self,
        space: u16,
        name: &SpaceName,
        lookups: &[(EpisodeDigest, &'a str)],
        wanted: bool,
    ) -> io::Result<Vec<&'a str>> {
        let mut episodes = Vec::new();
        for batch in lookups.chunks(LOOKUPS_PER_BATCH) {
            episodes.extend(self.consistently(space, |rows| answered(rows, name, batch, wanted))?);
        }
        Ok(episodes)
    }

    /// Returns the number of distinct episodes in each group of patterns.
    pub fn count_episodes(
        &self,
        space: u16,
        name: &SpaceName,
        groups: &[Vec<Key>],
    ) -> io::Result<Vec<usize>> {
        self.consistently(space, |rows| count_episodes(rows, name, groups))
    }

    /// Whether the table, the shared counts and the samples of a space follow from its patterns.
    /// Reads all of them without a lock, so the answer only counts if the space has not changed.
    pub fn has_derived_rows(&self, space: u16, name: &SpaceName) -> io::Result<bool> {
        match corrections(Rows::new(self.complete_index()?, space), name) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(false),
            corrections => Ok(corrections?.is_empty()),
        }
    }

    /// Visits all patterns from this key on, as long as `visit` returns `true`.
    pub fn patterns(
        &self,
        space: u16,
        from: &Key,
        detail: Detail,
        mut visit: impl FnMut(Key, Excerpt) -> io::Result<bool>,
    ) -> io::Result<()> {
        let index = self.complete_index()?;
        let prefix = rows::key(Kind::Pattern, space, &[]);
        let from = rows::key(Kind::Pattern, space, &from.0);
        index.scan(&prefix, &from, &mut |key, row| {
            let key = digest_of(key)?;
            let rows = Rows::new(index, space).pattern(key);
            match self.add_detail(Row::decode(row)?, rows, detail)? {
                Some(pattern) => visit(key, pattern),
                None => Ok(true),
            }
        })
    }

    /// Adds the episodes to a head, if `detail` asks for them. Returns `None` if the pattern has
    /// been removed since its row was read.
    fn add_detail(
        &self,
        row: Row,
        rows: PatternRows<'_>,
        detail: Detail,
    ) -> io::Result<Option<Excerpt>> {
        let needs_blocks = match (&row, detail) {
            (Row::Small(_), _) | (_, Detail::Head) => false,
            (Row::Head(head), Detail::FewEpisodes) => head.episode_count <= large_episodes(),
            (_, Detail::Episodes | Detail::Sample | Detail::Entries) => true,
        };
        if !needs_blocks {
            return Ok(Some(row.into_excerpt()));
        }

        // A commit waits for this lock, so decode the blocks only afterwards.
        let applying = self.applying.read().unwrap_or_else(PoisonError::into_inner);
        let rows = rows.space.with_staged(&applying).pattern(rows.key);
        let head = match rows.row()? {
            Some(Row::Head(head)) => head,
            row => return Ok(row.map(Row::into_excerpt)),
        };
        if detail == Detail::Sample
            && head.can_be_sampled()
            && let Some(sampled) = rows.sampled(&head)?
        {
            return Ok(Some(sampled));
        }
        let copy = rows.with_blocks(head)?;
        drop(applying);
        copy.decode(detail).map(Some)
    }

    /// Returns the record at `at` and the position after it. The record is `None` if it is not a
    /// change to `space`.
    pub fn record(&self, space: u16, at: Position) -> io::Result<(Option<Record>, Position)> {
        let raw = log::read(&*self.files, at, log::FIRST_READ)?;
        Ok((record(&raw, space)?, raw.next))
    }

    /// Returns a function like [`Reader::record`] that reads ahead and does not decode. Call it
    /// only for records that are already durable.
    pub fn scan(
        &self,
        space: u16,
    ) -> impl FnMut(Position) -> io::Result<(Option<RawRecord>, Position)> {
        let mut log = log::ReadAhead::default();
        move |at| {
            let raw = log.scan(&*self.files, at)?;
            let next = raw.next;
            Ok((raw.changes(space).then_some(raw), next))
        }
    }

    /// Skips further records that do not change `space`, given the position after one of them.
    /// Returns the position at which to read on, which does not pass the durable position `end`.
    pub fn skip_others(&self, space: u16, at: Position, end: Position) -> Position {
        lock(&self.runs).skip_others(&*self.files, space, at, end)
    }

    /// Reads all embeddings and texts of a pattern. Fails if the log was truncated after `places`
    /// was read, or if a value does not match its digest.
    pub fn contents(
        &self,
        pattern: &PatternId,
        places: &Places,
    ) -> io::Result<BTreeMap<Digest, Content>> {
        let mut contents = BTreeMap::new();
        let mut places: Vec<_> = places.iter().collect();
        places.sort_unstable_by_key(|(_, place)| place.record);
        for in_record in places.chunk_by(|(_, a), (_, b)| a.record == b.record) {
            let size: usize = in_record.iter().map(|(_, place)| place.size as usize).sum();
            let raw = log::read(&*self.files, in_record[0].1.record, size + RECORD_OVERHEAD)?;
            let mut record = all_contents(&raw)?;
            for &(digest, place) in in_record {
                let content = take(&mut record, *place)?;
                contents.insert(*digest, check_content(pattern, digest, content)?);
            }
        }

        Ok(contents)
    }

    /// Like [`Reader::contents`], but reads nothing else of a record if the places have offsets. A
    /// record can have all episodes of a pattern.
    pub fn located_contents(
        &self,
        pattern: &PatternId,
        places: &Places,
    ) -> io::Result<BTreeMap<Digest, Content>> {
        let read_located = |(digest, place): (&Digest, &Place)| {
            Some((*digest, self.located(pattern, digest, *place)?))
        };
        match places.iter().map(read_located).collect() {
            Some(contents) => Ok(contents),
            // This also finds the cause of a failure.
            None => self.contents(pattern, places),
        }
    }

    /// Reads an embedding or a text at its offset. Returns `None` if that fails for any reason.
    pub(super) fn located(
        &self,
        pattern: &PatternId,
        digest: &Digest,
        place: Place,
    ) -> Option<Content> {
        let at = place.record + u64::from(place.offset?);
        let mut bytes = vec![0; place.size as usize + CONTENT_OVERHEAD];
        let length = self.files.read(at, &mut bytes).ok()?;
        check_content(pattern, digest, read(&bytes[..length]).ok()?).ok()
    }

    /// Completes a pattern with its contents. Fails like [`Reader::contents`], or if any is
    /// missing.
    pub fn state(&self, excerpt: Excerpt) -> io::Result<replica::State> {
        let contents = self.contents(&excerpt.pattern, &excerpt.contents)?;
        let state = replica::State {
            pattern: excerpt.pattern,
            entries: excerpt.entries,
            contents: contents.into_values().collect(),
        };
        state.check_all_contents()?;
        Ok(state)
    }

    /// Reads and verifies many embeddings or texts, which should be in log order. Each fails like
    /// [`Reader::contents`].
    pub fn contents_in_order<'a>(
        &self,
        wanted: impl Iterator<Item = (&'a PatternId, Digest, Place)>,
    ) -> impl Iterator<Item = io::Result<Content>> {
        let mut wanted = wanted.peekable();
        let mut log = log::ReadAhead::default();
        std::iter::from_fn(move || {
            let (pattern, digest, place) = wanted.next()?;
            let next = wanted.peek().map(|(_, _, next)| next.record);
            let record = log.read(&*self.files, place.record, next);
            Some(
                record.and_then(|record| check_content(pattern, &digest, content(&record, place)?)),
            )
        })
    }

    /// Reads an embedding or text. Returns `None` if the log was truncated after `place` was read.
    ///
    /// Fails if the value doesn't match `digest`.
    pub fn content(
        &self,
        pattern: &PatternId,
        digest: &Digest,
        place: Place,
    ) -> io::Result<Option<Content>> {
        match log::read(
            &*self.files,
            place.record,
            place.size as usize + RECORD_OVERHEAD,
        ) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            raw => check_content(pattern, digest, content(&raw?, place)?).map(Some),
        }
    }
}

/// Decodes a record, if it changes this space.
pub fn record(raw: &RawRecord, space: u16) -> io::Result<Option<Record>> {
    raw.changes(space).then(|| raw.decode()).transpose()
}

impl RawRecord {
    pub(super) fn changes(&self, space: u16) -> bool {
        self.space == space && !self.is_start
    }

    pub fn decode(&self) -> io::Result<Record> {
        let mut record = read(self.body()).map_err(damaged)?;
        if let Record::Snapshot {
            lost: Some(lost), ..
        } = &mut record
        {
            read_bound(self.body(), lost)?;
        }
        Ok(record)
    }

    /// Decodes only the first fields of a [`Record::Event`]. Returns `None` for other records.
    pub fn event(&self) -> io::Result<Option<EncodedEvent<'_>>> {
        let Some(fields) = self.body().strip_prefix(EVENT_PREFIX) else {
            return Ok(None);
        };
        let split = |bytes| split_value(bytes).ok_or_else(|| damaged("an event is truncated"));
        let (bytes, _hash) = split(fields)?;
        // The first byte is the version of the event.
        let (dot, rest) = split(&bytes[1..])?;
        let (_previous, rest) = split(rest)?;
        Ok(Some(EncodedEvent {
            dot: read(dot).map_err(damaged)?,
            pattern: read(rest).map_err(damaged)?,
            bytes,
        }))
    }
}

/// An event in the log, which has the same encoding there as on the wire.
pub struct EncodedEvent<'a> {
    pub dot: Dot,
    pub pattern: PatternId,
    pub bytes: &'a [u8],
}
