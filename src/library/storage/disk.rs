//! The log and index shared by all spaces of a store: commit, rollback and recovery on open.
//!
//! A change is first staged: its record goes to the log buffer and its index rows to an in-memory
//! batch. A commit syncs the log and then applies the batch, so the index is never ahead of the
//! durable log. `disk/rotation.rs` starts and deletes log files, and `drops.rs` describes how a
//! space leaves the log.
//!
//! The index can hold what a damaged log has lost, so recovery does not blame it for a temporary
//! error in reading the log: see [`Disk::check_log_reads`].

mod changes;
mod damage;
mod rotation;
pub(super) mod unchecked;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::model::{Dot, Key, SpaceName, Versions};
use consilience_crdt::replica::{Position, Record};
use crdts::CmRDT;

use self::unchecked::Unchecked;
use super::binding::{Binder, Binding};
use super::blocks::{Context, Interrupted, PatternRows, Rows, has_table, repair_torn_rows};
use super::continuity::check_continuity;
use super::drops::{self, CompactedDrops, DroppedSpace, Drops};
use super::index::checkpoint::Checkpoint;
use super::index::rows::{self, DROPS, Events, Kind, POSITION, actor_of, damaged, events_key};
use super::index::{Batch, Index, Update, Visit, scan_kind, split_off_restorations};
use super::log::files::Files;
use super::log::overlap::mixed_files;
use super::log::{END, Log};
use super::newest::NewestHashes;
use super::reader::Reader;
use super::rebuild::Rebuild;
use super::sharing::copy_error;
use super::starts::{StartRecord, StartRecords};
use super::strays::remove_earlier_files;
use super::upgrade::{deltas, log_start, sorted_blocks};
use crate::platform::environment::{self, Limit};
use crate::spaces::{STORED_SPACES_MAX, STORED_SPACES_WARNING};

/// The most bytes of memory that a replay stages. With less, the blocks of growing patterns are
/// written to the index and read back many times.
const REPLAY_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The estimated memory of a staged row besides its content: two allocations, and its share of the
/// map. A commit then copies the map.
const ROW_OVERHEAD: usize = 192;
/// The estimated memory of a staged row of events.
const EVENTS_ROW_BYTES: usize = 1024;
/// The [`replay_cost`] of a drop. It exceeds the budget of the fast open path, which would
/// otherwise delete the rows of the space again in every process.
const DROP_REPLAY_COST: usize = 1 << 30;

/// The log and the index of a store.
pub struct Disk {
    pub(super) log: Log,
    pub(super) reader: Reader,
    pub(super) spaces: BTreeMap<u16, Space>,
    /// The number of each of `spaces`.
    numbers: BTreeMap<SpaceName, u16>,
    /// The highest space number seen in the records scanned on open.
    highest_space: Option<u16>,
    drops: Drops,
    compacted_drops: CompactedDrops,
    /// How many space numbers were taken after this process last created a space.
    numbers_after_creation: usize,
    /// Numbers that are known to be free. Only filled once the highest number has been used.
    free_numbers: BTreeSet<u16>,
    /// The position of the last record that was found to be damaged.
    last_damage: Option<Position>,
    /// The start records of the files that follow damage, which each space needs during a replay.
    starts_after_damage: BTreeMap<Position, StartRecords>,
    /// The gaps that a replay can skip: see `continuity.rs`.
    missing_tails: Vec<Range<Position>>,
    /// Whether the replay skips a gap for which it cannot tell which spaces have lost writes.
    pub has_unattributed_gap: bool,
    /// The replay cost of the records that were missing from the index on open: see
    /// `replay_cost`.
    pub unindexed: usize,
    /// Set if opening has cleared the index, until the replay ends.
    pub rebuild: Option<Rebuild>,
    /// A checkpoint to build the Merkle trees from: see [`Disk::replace_checkpoint`].
    pub(super) checkpoint: Option<Arc<dyn Index>>,
    /// Whether nothing was appended since the last extent record: see [`Disk::mark_end`].
    is_end_marked: bool,
    /// The size in bytes of the start records at the beginning of a log file.
    start_records_size: u64,
    /// Index updates whose log records are not durable yet.
    staged: Batch,
    /// The estimated memory of `staged`.
    staged_bytes: usize,
    /// Staged rows of events by key. Consecutive events share a row, so it stays decoded until the
    /// commit.
    staged_events: BTreeMap<Vec<u8>, Events>,
    /// The staged position of the index, which every record advances.
    staged_position: Option<Position>,
    binder: Binder,
    /// Why the index must be rebuilt, if it must.
    index_failure: Option<io::Error>,
    /// The error of a write that has left the replicas ahead of the disk.
    write_failure: Option<io::Error>,
    /// The position at which the replay starts. Only set while the replicas are being opened.
    replayed_from: Option<Position>,
    /// Whether a replay could not complete the next commit if a crash interrupted it. The commit
    /// then removes the position of the index first, so that such a crash causes a rebuild.
    must_remove_position: bool,
    /// The number of snapshots of patterns in the next commit.
    staged_snapshots: usize,
    unchecked: Unchecked,
}

/// The in-memory state of a space.
pub(super) struct Space {
    pub name: SpaceName,
    pub versions: Versions,
    pub newest_hashes: NewestHashes,
    /// The version vector of the events that are not in the log, because they were compacted away
    /// or arrived in a catch-up. The log can serve a pull from any peer that already has them.
    pub complete_from: Versions,
    /// A lower bound for the positions of the space's records.
    pub created_at: Position,
    /// Earlier positions belong to a dropped replica of the space.
    pub valid_from: Position,
    pub is_merging: bool,
    /// Whether anything has changed since [`SpaceStorage::take_changed`] was called.
    ///
    /// [`SpaceStorage::take_changed`]: super::SpaceStorage::take_changed
    pub is_changed: bool,
    /// Whether a log record is unreadable, in which case the log cannot serve events.
    pub is_damaged: bool,
    /// Whether the space may have a table of episodes, once a write has needed to know.
    has_table: Option<bool>,
}

impl Space {
    fn new(name: SpaceName) -> Self {
        Self {
            name,
            versions: Versions::new(),
            newest_hashes: NewestHashes::default(),
            complete_from: Versions::new(),
            created_at: 0,
            valid_from: 0,
            is_merging: false,
            is_changed: false,
            is_damaged: false,
            has_table: None,
        }
    }

    /// Appends the start record of the space, twice in case one copy is damaged.
    fn append_start(&self, number: u16, log: &mut Log) -> io::Result<()> {
        let start = encode(&(&self.name, &self.versions));
        log.append(number, true, &start)?;
        log.append(number, true, &start)
    }
}

/// The cost of replaying a record of `length` bytes, relative to a short record.
pub(super) fn replay_cost(length: u64) -> usize {
    1 + usize::try_from(length / 4096).unwrap_or(usize::MAX)
}

/// The log position up to which `index` is current.
fn position(index: &dyn Index) -> io::Result<Option<Position>> {
    rows::position(index.get(POSITION)?)
}

impl Disk {
    /// Opens the log in `files`. An index that does not match the log is cleared, and the replicas
    /// rebuild it. Fails without changing either if the files do not belong to one log.
    pub fn open(files: Arc<dyn Files>, index: Arc<dyn Index>) -> io::Result<Self> {
        let log = Log::inspect(files.clone())?;
        log.check_no_overlap()?;
        if !log.earlier_files()?.is_empty() {
            check_continuity(&log, log.start())?;
            remove_earlier_files(&log, &*index)?;
        }

        let binding = Binding::check(&*index, &*files)?;
        let unverified = match &binding {
            Binding::Matches(active) => active.start,
            Binding::Differs(_) | Binding::Unknown => log.start(),
        };
        check_continuity(&log, unverified)?;
        Self::open_checked(log, files, index, &binding)
    }

    /// Like [`Disk::open`], but fails instead of clearing an index that was not built from this
    /// log, or converting one.
    pub fn open_matching(files: Arc<dyn Files>, index: Arc<dyn Index>) -> io::Result<Self> {
        let log = Log::inspect(files.clone())?;
        log.check_no_overlap()?;
        let binding = Binding::check(&*index, &*files)?;
        if !binding.matches() || !log.earlier_files()?.is_empty() {
            return Err(damaged("built from a different log"));
        }
        if !rows::has_current_layout(index.get(POSITION)?) {
            return Err(damaged("it has to be converted"));
        }

        Self::open_checked(log, files, index, &binding)
    }

    fn open_checked(
        mut log: Log,
        files: Arc<dyn Files>,
        index: Arc<dyn Index>,
        binding: &Binding,
    ) -> io::Result<Self> {
        log.restore_end()?;
        let mut disk = Self {
            log,
            reader: Reader {
                index,
                applying: Arc::default(),
                files,
                runs: Arc::default(),
                retractions: Arc::default(),
                is_index_incomplete: false,
            },
            spaces: BTreeMap::new(),
            numbers: BTreeMap::new(),
            highest_space: None,
            drops: Drops::default(),
            compacted_drops: CompactedDrops::default(),
            numbers_after_creation: 0,
            free_numbers: BTreeSet::new(),
            last_damage: None,
            starts_after_damage: BTreeMap::new(),
            missing_tails: Vec::new(),
            has_unattributed_gap: false,
            unindexed: 0,
            rebuild: None,
            checkpoint: None,
            is_end_marked: true,
            start_records_size: 0,
            staged: Batch::new(),
            staged_bytes: 0,
            staged_events: BTreeMap::new(),
            staged_position: None,
            binder: Binder::new(binding),
            index_failure: None,
            write_failure: None,
            replayed_from: None,
            must_remove_position: false,
            staged_snapshots: 0,
            unchecked: Unchecked::default(),
        };

        // A damaged row, whether found now or later, invalidates the whole index.
        let index = &disk.reader.index;
        let mut position = position(&**index).unwrap_or(None);
        let cause = match position {
            Some(_) => "the index is damaged, outdated or built from another log",
            None => "the index is missing or unreadable, or a recovery was interrupted",
        };
        if position.is_some()
            && let Err(error) = deltas::migrate(&**index)
        {
            tracing::warn!(%error, "cannot migrate the index; it will be rebuilt");
            position = None;
        }
        if let Some(indexed) = position
            && (!log_start::agree_with_index(
                &mut disk.log,
                &disk.reader,
                &mut disk.binder,
                indexed,
            )? || binding.requires_rebuild(&*disk.reader.index, indexed, &disk.log)?)
        {
            position = None;
        }

        disk.check_log_reads()?;
        disk.log.truncate_torn_tail(position.unwrap_or(0))?;
        if let Some(position) = position.filter(|at| disk.is_in_log(*at)) {
            let loaded = disk.load(Some(position));
            let Err(error) = loaded.and_then(|()| disk.recover_episodes(position, binding)) else {
                return Ok(disk);
            };
            disk.check_log_reads()?;
            tracing::warn!(%error, "cannot load the index; it will be rebuilt");
        }

        disk.reader.index.clear()?;
        disk.binder = Binder::default();
        disk.load(None)?;
        disk.mark_all_unchecked()?;
        disk.rebuild = (disk.unindexed > 0).then(|| Rebuild::new(cause, disk.unindexed));
        Ok(disk)
    }

    /// Whether `index` records a position in a log. One that was cleared does not.
    pub fn has_position(index: &dyn Index) -> bool {
        matches!(position(index), Ok(Some(_)))
    }

    /// Fails if a read of the log has met a temporary error since the previous call or
    /// [`Disk::undo`]. Commits then fail until the next undo.
    ///
    /// Call this before blaming the index for a step of recovery that reads both.
    pub fn check_log_reads(&mut self) -> io::Result<()> {
        let Some(error) = self.log.take_read_failure() else {
            return Ok(());
        };
        self.fail_commit(&error);
        Err(error)
    }

    /// Converts the rows of episodes if they have an earlier layout, and repairs those that a crash
    /// has torn.
    fn recover_episodes(&mut self, position: Position, binding: &Binding) -> io::Result<()> {
        // A checkpoint is written atomically.
        if self.is_fast_path() {
            return Ok(());
        }

        let is_current = rows::has_current_layout(self.reader.index.get(POSITION)?);
        if !is_current {
            self.mark_all_unchecked()?;
        }

        let index = &*self.reader.index;
        let end = match binding {
            Binding::Matches(active) => active.end,
            Binding::Differs(_) | Binding::Unknown => self.log.end(),
        };
        let spaces = self.spaces().collect();
        let interrupted = Interrupted::find(index, &self.log, position..end, &spaces)?;
        if is_current {
            repair_torn_rows(index, &self.log, &interrupted, &spaces)
        } else {
            sorted_blocks::convert(index, &self.log, position, &interrupted, &spaces)
        }
    }

    fn is_in_log(&self, position: Position) -> bool {
        (self.log.start()..=self.log.end()).contains(&position)
    }

    /// Loads the state of each space from the index, which covers the log up to `position` or is
    /// empty, and from the rest of the log.
    fn load(&mut self, position: Option<Position>) -> io::Result<()> {
        self.spaces.clear();
        self.numbers.clear();
        self.unindexed = 0;
        self.load_unchecked()?;

        let index = &self.reader.index;
        let spaces = &mut self.spaces;
        scan_kind(&**index, Kind::Space, &mut |key, row| {
            let (name, complete_from) = read(row).map_err(damaged)?;
            spaces.insert(
                rows::space_of(key)?,
                Space {
                    complete_from,
                    ..Space::new(name)
                },
            );
            Ok(true)
        })?;

        self.visit(Kind::Events, |space, key, row| {
            let events: Events = read(row).map_err(damaged)?;
            if let Some(last) = events.last_applied(key)? {
                let actor = actor_of(key)?;
                space.versions.apply(crdts::Dot::new(actor, last));
                space.newest_hashes.update(actor, last, events.hash(last));
            }

            Ok(())
        })?;

        self.visit(Kind::Fork, |space, key, row| {
            // A forked actor leaves the version vector, but only once the index has passed the fork
            // record. Until then, the actor's events still have their old dots.
            let fork: Position = read(row).map_err(damaged)?;
            if position.is_some_and(|position| position > fork) {
                space.versions.dots.remove(&actor_of(key)?);
            }

            Ok(())
        })?;

        self.visit(Kind::Merge, |space, _, _| {
            space.is_merging = true;
            Ok(())
        })?;

        // Verify these rows now: they are read right after opening, when a damaged index can no
        // longer be replaced.
        self.visit(Kind::Lost, |_, _, _| Ok(()))?;
        let indexed_drops = Drops::from_index(&*self.reader.index)?;
        self.drops = indexed_drops.clone();
        self.compacted_drops = CompactedDrops::from_index(&*self.reader.index)?;
        let from = position.unwrap_or(self.log.start());
        self.find_missing_tails(from)?;
        self.scan_unindexed(from)?;
        self.apply_drops(&indexed_drops)?;
        self.index_names();
        self.update_complete_from(self.log.start())
    }

    /// Removes the retired spaces from memory and from the index, which so far reflects `indexed`.
    fn apply_drops(&mut self, indexed: &Drops) -> io::Result<()> {
        if self.drops.is_empty() {
            return Ok(());
        }

        let index = &self.reader.index;
        self.drops.forget_before(self.log.start());
        if self.drops != *indexed {
            let row = encode(&self.drops).into();
            index.apply(&Batch::from([(DROPS.into(), Some(row))]))?;
        }

        let mut valid_from = BTreeMap::new();
        for (number, retired) in &self.drops.retired {
            let latest = valid_from.entry(&retired.name).or_insert(0);
            *latest = Position::max(*latest, retired.position + 1);
            if self.spaces.remove(number).is_some() {
                drops::delete_rows(&**index, *number)?;
                self.unindexed = self.unindexed.max(DROP_REPLAY_COST);
            }
        }

        for space in self.spaces.values_mut() {
            space.valid_from = valid_from.get(&space.name).copied().unwrap_or(0);
            // The space was added again.
            self.drops.dropped.remove(&space.name);
        }
        Ok(())
    }

    /// Calls `visit` for each row of `kind`, with the space it belongs to.
    fn visit(
        &mut self,
        kind: Kind,
        visit: impl Fn(&mut Space, &[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        scan_kind(&*self.reader.index, kind, &mut |key, row| {
            let space = self.spaces.get_mut(&rows::space_of(key)?);
            if let Some(space) = space {
                visit(space, key, row)?;
            }
            Ok(true)
        })
    }

    /// Scans the log after `from` for spaces and drops that are missing from the index, and adds up
    /// the replay cost of the other records.
    fn scan_unindexed(&mut self, from: Position) -> io::Result<()> {
        let names = self.spaces.iter();
        let mut numbers: BTreeMap<SpaceName, u16> = names
            .map(|(number, space)| (space.name.clone(), *number))
            .collect();

        for scanned in self.log.records(from) {
            let (at, Some(raw)) = scanned? else {
                continue;
            };
            if raw.space == END {
                self.drops
                    .merge(Drops::from_record(&raw).unwrap_or_default());
                continue;
            }

            self.unindexed += if raw.is_start {
                0
            } else {
                replay_cost(raw.next - at)
            };

            self.highest_space = self.highest_space.max(Some(raw.space));
            let is_retired = self.drops.is_retired(raw.space, self.log.start());
            if !raw.is_start || is_retired {
                continue;
            }

            let (name, versions): StartRecord = read(raw.body()).map_err(damaged)?;
            if let Some(space) = self.spaces.get(&raw.space) {
                // Damage earlier in a file hides this from `check_continuity`.
                if space.name != name {
                    let problem = format!("disagree about the space \"{name}\"");
                    return Err(mixed_files(
                        self.log.start(),
                        self.log.file_start(at),
                        &problem,
                    ));
                }
            } else {
                if let Some(old) = numbers.insert(name.clone(), raw.space)
                    && !self.drops.is_retired(old, self.log.start())
                {
                    // The space was dropped and added again, and the drop record is damaged.
                    self.drops.retire(old, name.clone(), at);
                }

                let key = rows::key(Kind::Space, raw.space, &[]);
                let row = encode(&(&name, Versions::new()));
                let mut rows = Batch::from([(key.into(), Some(row.into()))]);
                for dot in versions.iter() {
                    // The event hashes are filled in from later log records.
                    let mut events = Events::default();
                    events.set_applied(dot.counter);
                    let key = events_key(raw.space, *dot.actor, dot.counter);
                    rows.insert(key.into(), Some(encode(&events).into()));
                }

                self.reader.index.apply(&rows)?;
                self.spaces.insert(
                    raw.space,
                    Space {
                        versions,
                        ..Space::new(name)
                    },
                );
            }
        }
        Ok(())
    }

    /// The number of the space with this name. Creates the space if it is missing.
    pub(super) fn space_number(&mut self, name: &SpaceName) -> io::Result<u16> {
        if let Some(number) = self.numbers.get(name) {
            return Ok(*number);
        }

        let number = self.unused_number()?;
        let space = Space {
            created_at: self.log.end(),
            valid_from: self.drops.end_of_last_drop(name),
            ..Space::new(name.clone())
        };
        self.append_start_records()?;
        self.is_end_marked = false;
        space.append_start(number, &mut self.log)?;
        self.spaces.insert(number, space);
        self.numbers.insert(name.clone(), number);
        self.drops.dropped.remove(name);
        self.save_space(number);
        self.warn_near_limit();
        Ok(number)
    }

    /// Logs a warning the first time that few space numbers are left.
    fn warn_near_limit(&mut self) {
        let used = self.space_numbers();
        let before = std::mem::replace(&mut self.numbers_after_creation, used);
        if before < STORED_SPACES_WARNING && used >= STORED_SPACES_WARNING {
            tracing::warn!(
                used,
                limit = STORED_SPACES_MAX,
                "this node is running out of space numbers, and will then accept no new spaces \
                 from its peers: move or drop some spaces, and run `consilience compact`"
            );
        }
    }

    /// Call this after the spaces were loaded.
    fn index_names(&mut self) {
        let spaces = self.spaces.iter().rev();
        self.numbers = spaces
            .map(|(number, space)| (space.name.clone(), *number))
            .collect();
    }

    /// How many space numbers are taken, including those of dropped spaces that may have records.
    pub fn space_numbers(&self) -> usize {
        self.spaces.len() + self.drops.retired.len()
    }

    /// Picks the number for a new space. It never occurs in the log, because the records of a
    /// dropped space, or of one whose start records are damaged, must not be attributed to another.
    fn unused_number(&mut self) -> io::Result<u16> {
        let highest_live = self.spaces.last_key_value().map(|(number, _)| *number);
        let highest = highest_live.max(self.highest_space).max(self.drops.highest);
        let next = highest.map_or(0, |highest| highest + 1);
        if next < END {
            return Ok(next);
        }

        // Reuse the numbers whose records have been compacted away.
        if self.free_numbers.is_empty() {
            self.free_numbers = drops::numbers_missing_from(&self.log)?;
            self.free_numbers.retain(|number| {
                !self.spaces.contains_key(number) && !self.drops.retired.contains_key(number)
            });
        }
        self.free_numbers.pop_first().ok_or_else(|| {
            io::Error::other(
                "a store can have at most 65,535 spaces, counting those dropped since the log was \
                 last compacted",
            )
        })
    }

    /// Stages the drop of a space and its companions, and returns their retired numbers. After the
    /// commit, pass these to [`Disk::delete_rows`].
    pub fn drop_space(&mut self, name: &SpaceName, dropped: DroppedSpace) -> io::Result<Vec<u16>> {
        self.ensure_writable()?;
        self.append_start_records()?;
        self.is_end_marked = false;

        let mut record = Drops::default();
        for name in dropped.companions.iter().chain([name]) {
            if let Some(number) = self.numbers.remove(name) {
                self.spaces.remove(&number);
                record.retire(number, name.clone(), self.log.end());
            }
        }
        let numbers = record.retired.keys().copied().collect();
        record.dropped.insert(name.clone(), dropped);
        record.append_to(&mut self.log)?;

        self.drops.merge(record);
        self.stage(DROPS.into(), Some(encode(&self.drops)));
        self.stage_position(self.log.end());
        Ok(numbers)
    }

    /// Deletes the index rows of retired spaces. If that fails, marks the index for a rebuild.
    pub fn delete_rows(&mut self, numbers: &[u16]) {
        for number in numbers {
            if let Err(error) = drops::delete_rows(&*self.reader.index, *number) {
                return self.fail_index(error);
            }
        }
    }

    /// Marks the index for a rebuild after a failed update.
    fn fail_index(&mut self, error: io::Error) {
        tracing::error!(%error, "cannot update the index; it will be rebuilt");
        self.index_failure.get_or_insert(error);
    }

    /// The spaces that were dropped and have not been added again.
    pub fn dropped_spaces(&self) -> &BTreeMap<SpaceName, DroppedSpace> {
        &self.drops.dropped
    }

    /// The dropped replicas that may still have records in the log, each with its space number, its
    /// name and the position of the drop.
    pub fn retired_spaces(&self) -> impl Iterator<Item = (u16, &SpaceName, Position)> {
        let retired = self.drops.retired.iter();
        retired.map(|(number, retired)| (*number, &retired.name, retired.position))
    }

    /// The dropped replicas that may still have data in the log or in the files of the index, in
    /// the form of [`Disk::retired_spaces`]. A replica can appear twice.
    pub fn dropped_replicas(&self) -> impl Iterator<Item = (u16, &SpaceName, Position)> {
        self.compacted_drops.iter().chain(self.retired_spaces())
    }

    /// Stages the row with the name of a space and its `complete_from` version vector.
    pub(super) fn save_space(&mut self, number: u16) {
        if let Some(space) = self.spaces.get(&number) {
            let row = encode(&(&space.name, &space.complete_from));
            self.stage(rows::key(Kind::Space, number, &[]), Some(row));
        }
    }

    /// Appends an extent record, which proves that all earlier records are durable. Call it before
    /// closing the store. Without the extent record, if the index is lost, damage in the last write
    /// is indistinguishable from a torn write.
    pub fn mark_end(&mut self) -> io::Result<()> {
        if self.is_end_marked {
            self.record_start();
            return Ok(());
        }
        self.commit_extent_record()
    }

    fn commit_extent_record(&mut self) -> io::Result<()> {
        // Unless the index covers the extent record, its loss looks like that of unknown writes.
        let is_indexed = self.is_index_complete().unwrap_or(false);
        self.append_start_records()?;
        self.log.append_extent_record()?;
        if is_indexed {
            self.stage_position(self.log.end());
        }
        self.is_end_marked = true;
        self.commit()
    }

    /// Commits the extent record that an upgrade asks for, if any. Nothing may be staged.
    fn record_start(&mut self) {
        if self.write_failure.is_none()
            && log_start::needs_extent_record(&self.log)
            && let Err(error) = self.commit_extent_record()
        {
            tracing::debug!(%error, "cannot record the start of the log");
            self.write_failure = None;
        }
    }

    /// Whether nothing was appended since the log was opened, or since [`Disk::mark_end`].
    pub fn is_end_marked(&self) -> bool {
        self.is_end_marked
    }

    /// Forces the next [`Disk::mark_end`] to write an extent record, even if nothing was appended
    /// since the log was opened.
    pub fn unmark_end(&mut self) {
        self.is_end_marked = false;
    }

    /// Adds a record to the log, and returns its position.
    pub(super) fn append(&mut self, space: u16, record: &[u8]) -> io::Result<Position> {
        self.ensure_writable()?;
        self.append_start_records()?;
        self.is_end_marked = false;
        let position = self.log.end();
        self.log.append(space, false, record)?;
        Ok(position)
    }

    /// Makes the next commit fail with `error`, so that none of its changes is stored.
    pub fn fail_commit(&mut self, error: &io::Error) {
        self.write_failure = Some(copy_error(error));
    }

    /// Fails after a failed write, because later records would depend on the ones that were lost.
    pub fn ensure_writable(&self) -> io::Result<()> {
        self.write_failure
            .as_ref()
            .map(copy_error)
            .map_or(Ok(()), Err)
    }

    /// Makes all staged changes durable with one `fdatasync`, then applies them to the index. On
    /// error, none of them is stored and the replicas must be reopened.
    pub fn commit(&mut self) -> io::Result<()> {
        self.ensure_writable()?;
        for (key, events) in std::mem::take(&mut self.staged_events) {
            self.stage(key, Some(encode(&events)));
        }
        if std::mem::take(&mut self.unchecked.is_unsaved) {
            self.stage(rows::UNCHECKED.into(), self.unchecked.row());
        }
        if let Some(position) = self.staged_position.take() {
            self.stage(POSITION.into(), Some(rows::encode_position(position)));
        }

        let mut staged = std::mem::take(&mut self.staged);
        self.staged_bytes = 0;
        self.staged_snapshots = 0;
        self.log.end_write();
        if let Err(error) = self.log.sync() {
            self.write_failure = Some(copy_error(&error));
            return Err(error);
        }

        self.binder.update(&self.log, &mut staged);
        if self.index_failure.is_none()
            && let Err(error) = self.apply_to_index(staged)
        {
            // The commit still succeeds, because the log has all the data.
            self.fail_index(error);
        }

        if self.should_rotate()
            && let Err(error) = self.start_file()
        {
            tracing::warn!(%error, "cannot start a new log file; writing to the old one");
        }
        Ok(())
    }

    /// Notes that `record` is part of the next commit.
    pub(super) fn note_staged(&mut self, record: &Record) {
        match record {
            Record::Snapshot { .. } => self.staged_snapshots += 1,
            // A replay of the snapshot takes the merged entries out of its pattern again. If the
            // index already has the merged version vector, the merge would take them for removed.
            Record::CatchUp(_) => self.must_remove_position |= self.staged_snapshots > 0,
            _ => {}
        }
    }

    fn apply_to_index(&mut self, mut batch: Batch) -> io::Result<()> {
        debug_assert_eq!(
            self.log.unsynced(),
            0,
            "the index would be ahead of the log"
        );
        if std::mem::take(&mut self.must_remove_position) {
            self.set_position(None)?;
        }

        let rest = split_off_restorations(&mut batch);
        if batch.keys().any(|key| rows::is_of_episodes(key)) {
            self.reader.change_episodes(batch)?;
        } else {
            self.reader.index.apply(&batch)?;
        }
        rest.map_or(Ok(()), |rest| self.reader.index.apply(&rest))
    }

    /// Applies the changes since `checkpoint` was written, which this disk was opened with, to
    /// `index`. Returns whether both now have the same patterns.
    pub fn apply_changes_to(&self, checkpoint: &Checkpoint, index: &dyn Index) -> io::Result<bool> {
        self.check_index()?;
        checkpoint.flush_to(index, self.log.files())
    }

    /// Writes a checkpoint of the index.
    pub fn write_checkpoint(&self, directory: &Path) -> io::Result<()> {
        Checkpoint::write(directory, &*self.reader.index)
    }

    /// Whether the disk works, and has staged no rows but those that events change.
    pub fn has_only_events_staged(&self) -> bool {
        let is_pattern = |key: &Arc<[u8]>| rows::is_of_pattern(key);
        self.write_failure.is_none() && !self.must_rebuild() && self.staged.keys().all(is_pattern)
    }

    /// Drops the records and rows since the last commit, but not their effect on the spaces.
    pub fn discard_staged(&mut self) {
        self.staged.clear();
        self.staged_bytes = 0;
        self.staged_events.clear();
        self.staged_position = None;
        self.unchecked.changes.clear();
        self.log.undo();
    }

    /// Rolls back all changes since the last commit. The replicas must be reopened. Readers may be
    /// using the index, so an unusable one is only marked for a rebuild.
    ///
    /// Fails if the log cannot be read. Nothing can be committed until a later undo succeeds.
    pub fn undo(&mut self) -> io::Result<()> {
        self.discard_staged();
        self.write_failure = None;
        self.log.take_read_failure();

        // Reload the spaces, because their in-memory state still reflects the discarded changes.
        let reloaded = position(&*self.reader.index).and_then(|position| match position {
            Some(at) if self.is_in_log(at) => self.load(position),
            _ => Err(damaged("it has no position in the log")),
        });
        if let Err(error) = reloaded {
            self.check_log_reads()?;
            self.index_failure.get_or_insert(error);
        }
        Ok(())
    }

    /// Begins a replay. Call this before opening the replicas, and [`Disk::end_replay`] afterwards.
    /// If the replay is interrupted after its first commit, the index is rebuilt, because only some
    /// spaces may have replayed the log.
    pub fn start_replay(&mut self) -> io::Result<()> {
        self.replayed_from = Some(position(&*self.reader.index)?.unwrap_or(self.log.start()));
        self.must_remove_position = !self.is_index_complete()?;
        Ok(())
    }

    /// Ends a replay, and records durably that the index covers the whole log.
    pub fn end_replay(&mut self) -> io::Result<()> {
        debug_assert!(self.replayed_from.is_some(), "no replay has begun");
        self.replayed_from = None;
        self.starts_after_damage.clear();
        self.commit()?;
        self.check_index()?;

        let had_position = position(&*self.reader.index)?.is_some();
        self.set_position(Some(self.log.durable_end()))?;
        self.record_start();
        // Otherwise the position could stay in a buffer, and a kill would cause a rebuild.
        if !had_position && !self.is_fast_path() && !self.spaces.is_empty() {
            self.reader.index.sync()?;
        }
        if let Some(rebuild) = self.rebuild.take() {
            rebuild.finish();
        }
        Ok(())
    }

    fn set_position(&self, position: Option<Position>) -> io::Result<()> {
        let row = position.map(|position| rows::encode_position(position).into());
        self.reader
            .index
            .apply(&Batch::from([(POSITION.into(), row)]))
    }

    pub(super) fn replay_position(&self) -> io::Result<Position> {
        match self.replayed_from {
            Some(position) => Ok(position),
            None => Ok(position(&*self.reader.index)?.unwrap_or(self.log.start())),
        }
    }

    /// Marks the index for a rebuild.
    pub fn invalidate_index(&mut self) {
        self.index_failure
            .get_or_insert_with(|| damaged("marked for a rebuild"));
    }

    /// Fails with the cause if the index has failed. Open the store again to rebuild it.
    pub fn check_index(&self) -> io::Result<()> {
        match &self.index_failure {
            Some(error) => Err(copy_error(error)),
            None => self.reader.index.check(),
        }
    }

    /// Whether [`Disk::check_index`] fails.
    pub fn must_rebuild(&self) -> bool {
        self.check_index().is_err()
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Whether the index covers the whole log, apart from the records that opening applies: start
    /// records, drop records and extent records.
    pub fn is_index_complete(&self) -> io::Result<bool> {
        let Some(mut position) = position(&*self.reader.index)? else {
            return Ok(self.spaces.is_empty());
        };

        while position < self.log.end() {
            match self.log.read_intact(position)? {
                Some(raw) if raw.is_start || raw.space == END => position = raw.next,
                _ => return Ok(false),
            }
        }

        Ok(true)
    }

    /// Whether any space has an unfinished merge.
    pub fn is_merging(&self) -> bool {
        self.spaces.values().any(|space| space.is_merging)
    }

    /// Whether the store is on the fast open path, where replicas have no Merkle trees.
    pub fn is_fast_path(&self) -> bool {
        self.reader.index.is_fast_path()
    }

    /// Sets a checkpoint from which replicas build their Merkle trees, and returns the previous
    /// one. It must hold the same patterns as the index, and is faster to scan. It does not receive
    /// updates, so remove it once the replicas are open.
    pub fn replace_checkpoint(
        &mut self,
        checkpoint: Option<Arc<dyn Index>>,
    ) -> Option<Arc<dyn Index>> {
        std::mem::replace(&mut self.checkpoint, checkpoint)
    }

    /// Whether `index` was built from this log, and the records it is missing have a total
    /// [`replay_cost`] of at most `count`.
    pub fn is_behind_by_at_most(&self, index: &dyn Index, count: usize) -> bool {
        let Ok(Some(mut position)) = position(index) else {
            return false;
        };

        let mut unindexed = 0;
        while unindexed <= count
            && let Ok(raw) = self.log.read(position)
        {
            unindexed += replay_cost(raw.next - position);
            position = raw.next;
        }

        position == self.log.end()
            && Binding::check(index, self.log.files()).is_ok_and(|binding| binding.matches())
    }

    /// Whether a space with this name exists.
    pub fn has_space(&self, name: &SpaceName) -> bool {
        self.numbers.contains_key(name)
    }

    /// The numbers and names of all spaces.
    pub fn spaces(&self) -> impl Iterator<Item = (u16, &SpaceName)> {
        self.spaces
            .iter()
            .map(|(number, space)| (*number, &space.name))
    }

    /// The first log position that belongs to the current replica of a space.
    pub fn valid_from(&self, space: u16) -> Position {
        self.spaces.get(&space).map_or(0, |space| space.valid_from)
    }

    pub fn lost(&self, space: u16) -> io::Result<BTreeSet<Key>> {
        let mut lost = BTreeSet::new();
        self.reader
            .index
            .scan(&rows::key(Kind::Lost, space, &[]), &[], &mut |key, _| {
                lost.insert(rows::digest_of(key)?);
                Ok(true)
            })?;
        Ok(lost)
    }

    /// Returns a reader for durable data that can be used on any thread.
    pub fn reader(&self) -> Reader {
        self.reader.clone()
    }

    /// Stages the position up to which the index covers the log after the next commit.
    pub(super) fn stage_position(&mut self, position: Position) {
        // While spaces replay the log one after the other, there is no common position.
        if self.replayed_from.is_none() {
            self.staged_position = Some(position);
        }
    }

    /// Stages a row for the next commit. `None` deletes the row.
    pub(super) fn stage(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.stage_update((key.into(), value.map(Into::into)));
    }

    fn stage_update(&mut self, (key, value): Update) {
        let row_bytes = ROW_OVERHEAD + key.len();
        let size = |value: &Option<Arc<[u8]>>| row_bytes + value.as_deref().map_or(0, <[u8]>::len);
        self.staged_bytes += size(&value);
        self.staged_bytes -= self.staged.insert(key, value).as_ref().map_or(0, size);
    }

    /// Bounds the memory of a replay by committing early. This is safe because replayed records are
    /// already durable.
    pub(super) fn limit_replay(&mut self) -> io::Result<()> {
        let bytes = self.staged_bytes + EVENTS_ROW_BYTES * self.staged_events.len();
        let bytes_max = environment::lowered(Limit::Replay).unwrap_or(REPLAY_BYTES_MAX);
        let is_long = bytes > bytes_max && self.replayed_from.is_some();
        if is_long { self.commit() } else { Ok(()) }
    }

    /// Calls `inspect` with a row of events, including staged changes.
    pub(super) fn read_events<T>(
        &mut self,
        key: &[u8],
        inspect: impl FnOnce(&Events) -> T,
    ) -> io::Result<T> {
        match self.staged_events.get(key) {
            Some(events) => Ok(inspect(events)),
            None => Ok(inspect(&Events::decode(self.get(key)?)?)),
        }
    }

    /// Stages a change to the row that contains an event.
    pub(super) fn change_events(
        &mut self,
        space: u16,
        dot: &Dot,
        change: impl FnOnce(&mut Events),
    ) -> io::Result<()> {
        let key = events_key(space, dot.actor, dot.counter);
        let events = if let Some(events) = self.staged_events.get_mut(&key) {
            events
        } else {
            let events = Events::decode(self.get(&key)?)?;
            self.staged_events.entry(key).or_insert(events)
        };
        change(events);

        if let Some(last) = events.last_applied_in(rows::row_of(dot.counter))
            && let Some(space) = self.spaces.get_mut(&space)
        {
            let hash = events.hash(last);
            space.newest_hashes.update(dot.actor, last, hash);
        }
        Ok(())
    }

    /// Calls `access` with the rows of a pattern, including staged changes. If it succeeds, stages
    /// the updates that it has added to the list.
    pub(super) fn with_pattern<T>(
        &mut self,
        space: u16,
        key: &Key,
        access: impl FnOnce(&PatternRows<'_>, Context<'_>, &mut Vec<Update>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut updates = Vec::new();
        let Some(known) = self.spaces.get(&space).map(|space| space.has_table) else {
            return Err(io::Error::other("the space has been dropped"));
        };
        let (result, is_indexed) = self.read_index(|disk| {
            let rows = Rows::new(&*disk.reader.index, space).with_staged(&disk.staged);
            let context = Context {
                name: &disk.spaces[&space].name,
                log: &disk.log,
                has_table: known.map_or_else(|| has_table(rows), Ok)?,
            };
            let result = access(&rows.pattern(*key), context, &mut updates)?;
            Ok((result, context.has_table))
        })?;

        let has_table = is_indexed || updates.iter().any(|(key, _)| rows::is_of_episodes(key));
        if Some(has_table) != known {
            let state = self.spaces.entry(space);
            state.and_modify(|space| space.has_table = Some(has_table));
        }
        for update in updates {
            self.stage_update(update);
        }
        Ok(result)
    }

    /// Reads a row that is neither a pattern nor staged.
    pub(super) fn get(&mut self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.read_index(|disk| disk.reader.index.get(key))
    }

    pub(super) fn read_index<T>(
        &mut self,
        read: impl FnOnce(&Self) -> io::Result<T>,
    ) -> io::Result<T> {
        if let Some(error) = &self.index_failure {
            return Err(copy_error(error));
        }

        let result = read(self);
        self.invalidate_on_error(result)
    }

    /// Visits the rows with this prefix, ignoring staged changes.
    pub(super) fn scan(&mut self, prefix: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let result = self.reader.index.scan(prefix, &[], visit);
        self.invalidate_on_error(result)
    }

    /// Invalidates the index if `result` is an error. Removing its position forces a rebuild on the
    /// next open.
    fn invalidate_on_error<T>(&mut self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && self.index_failure.is_none()
        {
            self.index_failure = Some(copy_error(error));
            self.set_position(None)?;
        }

        result
    }
}
