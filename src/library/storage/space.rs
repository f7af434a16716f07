//! Implements the replica's [`Storage`] trait for one space, on top of the shared [`Disk`].
//!
//! Records are tagged with the number of the space, and index changes are staged as rows under that
//! number. Neither is durable until the next commit.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind::InvalidData, ErrorKind::NotFound};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use consilience_crdt::model::codec::{encode, read, with_encoding};
use consilience_crdt::model::{
    Actor, Content, Digest, Dot, EpisodeId, Event, Hash4, Key, PatternId, Size, SpaceName, Text,
    Versions,
};
use consilience_crdt::replica::{
    EventHashes, Excerpt, InPlace, IndexChange, Leaf, Loaded, Place, Places, Position, Record,
    Replica, Storage, Stored,
};
use crdts::{CmRDT, CvRDT};
use serde::de::DeserializeOwned;

use super::blocks::{
    Detail, LOOKUPS_PER_BATCH, Question, Row, answered, corrections, find_cited, lookups,
};
use super::contents::content;
use super::disk::unchecked::Added;
use super::disk::{Disk, Space, replay_cost};
use super::index::rows::{self, Kind, actor_of, damaged, digest_of, events_key};
use super::log::ReadAhead;
use super::lost::{encode_with_bound, read_bound};
use super::reader::record;
use crate::concurrency::lock;
use crate::tombstone::EpisodeDigest;

/// The replica of one space of a store.
pub type SpaceReplica = Replica<SpaceStorage>;

/// The records and rows of one space.
pub struct SpaceStorage {
    disk: Arc<Mutex<Disk>>,
    number: u16,
}

impl SpaceStorage {
    /// Opens a space of a store, and creates it if it is missing.
    pub fn open(disk: Arc<Mutex<Disk>>, name: &SpaceName) -> io::Result<Self> {
        let number = lock(&disk).space_number(name)?;
        Ok(Self { disk, number })
    }

    /// Opens a space by a number from [`Disk::spaces`].
    pub fn existing(disk: Arc<Mutex<Disk>>, number: u16) -> Self {
        Self { disk, number }
    }

    /// The number of the space in the log and in the index.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Earlier log positions belong to a dropped replica of this space.
    pub fn valid_from(&self) -> Position {
        self.space(&mut lock(&self.disk), |space| space.valid_from)
            .unwrap_or(0)
    }

    /// Makes the next commit fail with `error`, so that none of its changes is stored.
    pub fn fail_commit(&self, error: &io::Error) {
        lock(&self.disk).fail_commit(error);
    }

    /// Whether the space has changed since the last call of [`SpaceStorage::take_changed`].
    pub fn is_changed(&self) -> bool {
        self.space(&mut lock(&self.disk), |space| space.is_changed)
            .unwrap_or(false)
    }

    /// Whether the space has changed since the last call.
    pub fn take_changed(&self) -> bool {
        let take = |space: &mut Space| std::mem::take(&mut space.is_changed);
        self.space(&mut lock(&self.disk), take).unwrap_or(false)
    }

    /// Makes the space count as changed, so that older watch cursors need the log again.
    pub fn mark_changed(&self) {
        self.space(&mut lock(&self.disk), |space| space.is_changed = true);
    }

    /// Sets the version vector, after staged events have been discarded.
    pub fn reset_versions(&self, versions: &Versions) {
        self.space(&mut lock(&self.disk), |space| {
            space.versions = versions.clone();
            space.newest_hashes.truncate(versions);
        });
    }

    /// Reads the hash of an event from the index. Its sequence number must not be 0.
    pub fn indexed_hash(&self, dot: &Dot) -> io::Result<Hash4> {
        debug_assert!(dot.counter > 0);
        let key = events_key(self.number, dot.actor, dot.counter);
        lock(&self.disk).read_events(&key, |events| events.hash(dot.counter))
    }

    /// Fails, and marks the index for a rebuild, unless the table, the shared counts and the
    /// samples follow from the patterns. Takes time in proportion to the episodes of the space.
    pub fn check_derived_rows(&self) -> io::Result<()> {
        lock(&self.disk).with_pattern(self.number, &Key::default(), |rows, context, _| {
            if !corrections(rows.space, context.name)?.is_empty() {
                return Err(damaged("the table of episodes does not match the patterns"));
            }
            Ok(())
        })
    }

    /// Returns those `episodes` that the table of this tombstone space has as deleted.
    pub fn deleted_among<'a>(
        &self,
        episodes: impl IntoIterator<Item = &'a str>,
    ) -> io::Result<BTreeSet<&'a str>> {
        lock(&self.disk).with_pattern(self.number, &Key::default(), |rows, context, _| {
            let mut deleted = BTreeSet::new();
            let lookups = lookups(context.name, Question::IsDeleted, episodes);
            for batch in lookups.chunks(LOOKUPS_PER_BATCH) {
                deleted.extend(answered(rows.space, context.name, batch, true)?);
            }
            Ok(deleted)
        })
    }

    /// Returns the large patterns that cite an episode with one of `digests`, with those episodes.
    pub fn cited_by_digest(
        &self,
        digests: &BTreeSet<EpisodeDigest>,
    ) -> io::Result<BTreeMap<Key, Vec<EpisodeId>>> {
        lock(&self.disk).with_pattern(self.number, &Key::default(), |rows, context, _| {
            if !context.has_table {
                return Ok(BTreeMap::new());
            }
            find_cited(rows.space, context.name, digests)
        })
    }

    /// Returns the keys of all patterns, as of the last commit. Needs no Merkle tree.
    pub fn committed_keys(&self) -> io::Result<Vec<Key>> {
        let mut keys = Vec::new();
        lock(&self.disk).scan(&self.key(Kind::Pattern, &[]), &mut |key, _| {
            keys.push(digest_of(key)?);
            Ok(true)
        })?;
        Ok(keys)
    }

    /// Reads a pattern as of the last commit.
    pub fn committed(&self, key: &Key, detail: Detail) -> io::Result<Option<Excerpt>> {
        lock(&self.disk).read_index(|disk| disk.reader.pattern(self.number, key, detail))
    }

    /// Reads the texts of a pattern, apart from those that are damaged.
    pub fn readable_texts(&self, excerpt: &Excerpt) -> io::Result<Vec<Text>> {
        let mut texts = Vec::new();
        let digests = excerpt.entries.descriptions().filter_map(|each| each.text);
        for digest in BTreeSet::from_iter(digests) {
            let Some(&place) = excerpt.contents.get(&digest) else {
                continue;
            };
            let located = lock(&self.disk)
                .reader
                .located(&excerpt.pattern, &digest, place);
            match located.map_or_else(|| self.content(place), |content| Ok(Some(content))) {
                Ok(Some(Content::Text(text))) => texts.push(text),
                Err(error) if !matches!(error.kind(), InvalidData | NotFound) => return Err(error),
                _ => {}
            }
        }
        Ok(texts)
    }

    fn key(&self, kind: Kind, rest: &[u8]) -> Vec<u8> {
        rows::key(kind, self.number, rest)
    }

    /// Reads all rows of `kind`, keyed by `parse_key`. Only call it while no changes are staged.
    fn rows<K: Ord, T: DeserializeOwned>(
        &self,
        disk: &mut Disk,
        kind: Kind,
        parse_key: fn(&[u8]) -> io::Result<K>,
    ) -> io::Result<BTreeMap<K, T>> {
        let mut rows = BTreeMap::new();
        disk.scan(&self.key(kind, &[]), &mut |key, row| {
            rows.insert(parse_key(key)?, read(row).map_err(damaged)?);
            Ok(true)
        })?;

        Ok(rows)
    }

    fn change(&self, disk: &mut Disk, change: IndexChange) -> io::Result<()> {
        let stage = |disk: &mut Disk, kind, rest: &[u8], row| disk.stage(self.key(kind, rest), row);
        match change {
            IndexChange::Pattern(key, stored) | IndexChange::SmallPattern(key, stored) => {
                let added = disk.with_pattern(self.number, &key, |rows, context, updates| {
                    rows.replace(stored.as_ref(), context, updates)
                })?;
                disk.note_change(self.number, key, Added::Only(added));
            }
            IndexChange::Event(dot, hash, position) => {
                disk.change_events(self.number, &dot, |events| {
                    events.set_hash(dot.counter, hash);
                    events.set_applied(dot.counter);
                    events.position.get_or_insert(position);
                })?;

                self.space(disk, |space| space.versions.apply(dot.into()));
            }

            IndexChange::Hashes(EventHashes {
                actor,
                after,
                hashes,
            }) => {
                for (counter, hash) in (after + 1..).zip(hashes) {
                    let dot = Dot { actor, counter };
                    disk.change_events(self.number, &dot, |events| events.set_hash(counter, hash))?;
                }
            }
            IndexChange::Versions(versions) => self.add_versions(disk, versions)?,
            IndexChange::Lost(key, lost) => {
                let row = lost.map(|lost| encode_with_bound(&lost, &lost));
                stage(disk, Kind::Lost, &key.0, row);
                disk.note_change(self.number, key, Added::Unknown);
            }
            IndexChange::Merge(merge) => {
                disk.mark_unchecked_if_replayed(self.number);
                self.space(disk, |space| space.is_merging = merge.is_some());
                stage(disk, Kind::Merge, &[], merge.as_ref().map(encode));
            }
            IndexChange::Fetched(key, fetched) => {
                stage(disk, Kind::Fetched, &key.0, Some(encode(&fetched)));
            }
            IndexChange::ForgetFetched(keys) => {
                for key in &keys {
                    stage(disk, Kind::Fetched, &key.0, None);
                }
            }
            IndexChange::Fork(actor, position) => {
                self.space(disk, |space| space.versions.dots.remove(&actor));
                stage(
                    disk,
                    Kind::Fork,
                    &actor.0.to_be_bytes(),
                    Some(encode(&position)),
                );
            }
            IndexChange::Foreign(actor, own) => {
                stage(
                    disk,
                    Kind::Foreign,
                    &actor.0.to_be_bytes(),
                    Some(encode(&own)),
                );
            }
            IndexChange::Position(position) => disk.stage_position(position),
        }
        Ok(())
    }

    /// Updates the in-memory state of the space. Returns `None` if its creation was rolled back.
    fn space<T>(&self, disk: &mut Disk, change: impl FnOnce(&mut Space) -> T) -> Option<T> {
        disk.spaces.get_mut(&self.number).map(change)
    }

    /// Records the events received in a catch-up as applied, though they are not in the log.
    fn add_versions(&self, disk: &mut Disk, new: Versions) -> io::Result<()> {
        for (&actor, &counter) in &new.dots {
            let dot = Dot { actor, counter };
            disk.change_events(self.number, &dot, |events| events.set_applied(counter))?;
        }

        self.space(disk, |space| {
            space.versions.merge(new.clone());
            space.complete_from.merge(new);
        });

        disk.save_space(self.number);
        Ok(())
    }
}

impl Storage for SpaceStorage {
    fn append(&mut self, record: &Arc<Record>) -> io::Result<Position> {
        let mut disk = lock(&self.disk);
        disk.note_staged(record);
        if let Record::Snapshot {
            lost: Some(lost), ..
        } = &**record
        {
            return disk.append(self.number, &encode_with_bound(record, lost));
        }
        with_encoding(&**record, |bytes| disk.append(self.number, bytes))
    }

    fn generation(&self) -> u32 {
        self.number.into()
    }

    fn log_start(&self) -> Position {
        lock(&self.disk).log.start()
    }

    fn log_end(&self) -> Position {
        lock(&self.disk).log.end()
    }

    fn read(&self, at: Position) -> io::Result<(Arc<Record>, Position)> {
        let raw = lock(&self.disk).log.read(at)?;
        let Some(record) = record(&raw, self.number)? else {
            let disk = lock(&self.disk);
            let next = disk
                .reader
                .skip_others(self.number, raw.next, disk.log.durable_end());
            return Ok((Arc::new(Record::Unrelated), next));
        };
        if let Some(rebuild) = &mut lock(&self.disk).rebuild {
            rebuild.advance(replay_cost(raw.next - at));
        }
        Ok((Arc::new(record), raw.next))
    }

    fn visit_events(
        &self,
        range: &mut Range<Position>,
        visit: &mut dyn FnMut(&Dot, &[u8]) -> bool,
    ) -> io::Result<()> {
        let disk = lock(&self.disk);
        let durable_end = disk.log.durable_end();
        let mut durable = ReadAhead::default();
        while !range.is_empty() {
            let raw = if range.start < durable_end
                && let Ok(raw) = durable.scan(disk.log.files(), range.start)
            {
                raw
            } else {
                // This also tells a missing file from other errors.
                disk.log.read(range.start)?
            };

            if !raw.changes(self.number) {
                range.start = disk.reader.skip_others(self.number, raw.next, durable_end);
                continue;
            }
            if let Some(event) = raw.event()?
                && !visit(&event.dot, event.bytes)
            {
                break;
            }
            range.start = raw.next;
        }
        Ok(())
    }

    fn after_damage(&self, at: Position) -> io::Result<Position> {
        let disk = &mut *lock(&self.disk);
        self.space(disk, |space| space.is_damaged = true);
        disk.note_damage(at);
        disk.mark_unchecked_if_replayed(self.number);
        disk.log.after_damage(at)
    }

    fn is_missing_tail(&self, at: Position) -> bool {
        lock(&self.disk).is_missing_tail(at)
    }

    fn versions_after(&self, at: Position) -> io::Result<Option<Versions>> {
        lock(&self.disk).versions_after(self.number, at)
    }

    fn first_missing(&self, versions: &Versions) -> Position {
        let mut disk = lock(&self.disk);
        let own = disk
            .spaces
            .get(&self.number)
            .map(|space| space.versions.iter());
        let missing = own
            .into_iter()
            .flatten()
            .filter(|dot| versions.get(dot.actor) < dot.counter);
        let next = missing
            .map(|dot| (*dot.actor, versions.get(dot.actor) + 1))
            .collect::<Vec<_>>();
        let mut first = disk.log.end();
        for (actor, event) in next {
            let key = events_key(self.number, actor, event);
            let position = disk.read_events(&key, |events| events.position);

            // Without a position, the event may be anywhere.
            first = first.min(position.ok().flatten().unwrap_or(0));
        }

        first.max(disk.log.start())
    }

    fn is_complete_for(&self, has: &dyn Fn(&Actor, u64) -> bool) -> bool {
        let disk = lock(&self.disk);
        let space = disk.spaces.get(&self.number);
        space.is_none_or(|space| {
            let required = if space.is_damaged {
                &space.versions
            } else {
                &space.complete_from
            };

            required.iter().all(|dot| has(dot.actor, dot.counter))
        })
    }

    fn content(&self, place: Place) -> io::Result<Option<Content>> {
        let disk = lock(&self.disk);
        if place.record < disk.log.start() {
            return Ok(None);
        }

        content(&disk.log.read(place.record)?, place).map(Some)
    }

    /// Also drops the records of all other spaces.
    #[cfg(feature = "internals")]
    fn truncate(&mut self, until: Position) -> io::Result<()> {
        lock(&self.disk).truncate(until)
    }

    #[cfg(feature = "internals")]
    fn start_file(&mut self) -> io::Result<()> {
        lock(&self.disk).seal_files().map(drop)
    }

    fn load(&self) -> io::Result<Loaded> {
        let disk = &mut *lock(&self.disk);
        let created_at = self.space(disk, |space| space.created_at).unwrap_or(0);
        let position = disk.replay_position()?.max(created_at);
        let mut digests = Vec::new();
        if !disk.is_fast_path() {
            let index = disk.checkpoint.as_deref().unwrap_or(&*disk.reader.index);
            index.scan(&self.key(Kind::Pattern, &[]), &[], &mut |key, row| {
                digests.push((digest_of(key)?, Row::decode_leaf(row)?));
                Ok(true)
            })?;
        }

        let mut lost = BTreeMap::new();
        disk.scan(&self.key(Kind::Lost, &[]), &mut |key, row| {
            let mut loss_record = read(row).map_err(damaged)?;
            read_bound(row, &mut loss_record)?;
            lost.insert(digest_of(key)?, loss_record);
            Ok(true)
        })?;

        let versions = disk
            .spaces
            .get(&self.number)
            .map(|space| space.versions.clone());
        Ok(Loaded {
            versions: versions.unwrap_or_default(),
            digests,
            is_fast_path: disk.is_fast_path(),
            lost,
            merge: self.rows(disk, Kind::Merge, |_| Ok(()))?.remove(&()),
            fetched: self.rows(disk, Kind::Fetched, digest_of)?,
            forks: self
                .rows::<_, Position>(disk, Kind::Fork, actor_of)?
                .into_keys()
                .collect(),
            foreign: self.rows(disk, Kind::Foreign, actor_of)?,
            position,
        })
    }

    fn hash(&self, dot: &Dot) -> io::Result<Hash4> {
        if dot.counter == 0 {
            return Ok(Hash4::UNKNOWN);
        }

        let newest = self.space(&mut lock(&self.disk), |space| space.newest_hashes.get(dot));
        match newest.flatten() {
            Some(hash) => Ok(hash),
            None => self.indexed_hash(dot),
        }
    }

    fn pattern(&self, key: &Key) -> io::Result<Option<Stored>> {
        lock(&self.disk).with_pattern(self.number, key, |rows, _, _| rows.stored())
    }

    fn excerpt(&self, key: &Key, sought: &BTreeSet<EpisodeId>) -> io::Result<Option<Excerpt>> {
        lock(&self.disk).with_pattern(self.number, key, |rows, context, _| {
            rows.excerpt(context.name, sought)
        })
    }

    fn leaf(&self, key: &Key) -> io::Result<Option<Leaf>> {
        lock(&self.disk).with_pattern(self.number, key, |rows, _, _| rows.leaf())
    }

    fn digest(&self, key: &Key) -> io::Result<(Digest, Size)> {
        lock(&self.disk).with_pattern(self.number, key, |rows, _, updates| rows.digest(updates))
    }

    fn apply_in_place(
        &mut self,
        key: &Key,
        event: &Event,
        contents: &Places,
    ) -> io::Result<InPlace> {
        let mut disk = lock(&self.disk);
        let outcome = disk.with_pattern(self.number, key, |rows, context, updates| {
            rows.apply_in_place(event, contents, context, updates)
        })?;
        if let InPlace::Applied(_) = outcome {
            let added = event.writes.episodes.iter().cloned().collect();
            disk.note_change(self.number, *key, Added::Only(added));
        }
        Ok(outcome)
    }

    fn note_retraction(&mut self, pattern: &PatternId, actor: Actor) {
        lock(&self.disk).note_retraction(self.number, pattern, actor);
    }

    fn apply(&mut self, changes: Vec<IndexChange>) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        for change in changes {
            self.change(disk, change)?;
        }
        self.space(disk, |space| space.is_changed = true);
        disk.limit_replay()
    }

    fn sync_index(&mut self) -> io::Result<()> {
        let mut disk = lock(&self.disk);
        disk.mark_changes_unchecked();
        disk.commit()?;
        disk.reader.index.sync()
    }
}
