//! Decides what to read, write and delete when syncing through a shared folder or removable drive.
//! All I/O goes through [`ExchangeIo`].
//!
//! Each node writes the events that the folder is missing as an immutable delta file. Small deltas
//! are merged into larger ones, and a snapshot of the space replaces all deltas once they reach
//! half its size. A node reads the deltas that are causally ready, and falls back to a snapshot
//! only if some are gone.
//!
//! A file header gives the version vectors before and after the file, with the hash of each actor's
//! newest event. Forks are therefore detected as in a pull: see `forks.rs`. A node that knows of a
//! fork translates the events of older files to their unique dots.
//!
//! Snapshots carry the erasure requests that concern their space, and deltas carry none, so that
//! they stay small. Every header has a digest of the requests that its writer had completed. A node
//! replaces its files when that digest changes, because they may hold erased data.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::sync::Arc;
use std::time::Duration;

use consilience_crdt::model::codec::{digest, encode, unique_dot};
use consilience_crdt::model::{Actor, Digest, Dot, Hash4, PatternId, SpaceName, Versions};
use consilience_crdt::replica::{BatchOutcome, VersionRow};
use serde::{Deserialize, Serialize};

use crate::erasure::{Erasure, Progress};

/// A snapshot replaces a space's other files once their total size exceeds both this many bytes and
/// half of the last snapshot.
const CHANGES_MAX: u64 = 256 * 1024;
/// A snapshot is also written when there are more files than this.
const FILES_MAX: usize = 64;
/// If the node responsible for a snapshot has not written it within this time, another node does.
const SNAPSHOT_TAKEOVER_AGE: Duration = Duration::from_hours(24);
/// After this time, any node may answer a snapshot request, and the request may be repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// For this long, the files that a new file depends on are assumed to be still in transit.
const DELIVERY_GRACE: Duration = Duration::from_secs(3600);
/// Superseded files are deleted at this age, including those of other nodes, which may never
/// return.
const RETENTION: Duration = Duration::from_hours(7 * 24);
/// Until `RETENTION` expires, a node keeps up to this many of its own superseded files, as long as
/// they take less space than the live files. The file sync tool may have been paused.
const RETAINED_FILES_MAX: usize = 64;

/// A version vector with the hash of each actor's newest event.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rows(BTreeMap<Actor, VersionRow>);

impl FromIterator<VersionRow> for Rows {
    fn from_iter<I: IntoIterator<Item = VersionRow>>(rows: I) -> Self {
        Self(rows.into_iter().map(|row| (row.actor, row)).collect())
    }
}

impl Rows {
    /// Pairs a version vector with its hashes, in actor order. Rows without a hash cannot reveal a
    /// fork.
    pub fn new(versions: &Versions, hashes: &[Hash4]) -> Self {
        let hashes = hashes.iter().copied().chain(repeat(Hash4::UNKNOWN));
        let rows = versions.dots.iter().zip(hashes);
        rows.map(|((&actor, &events), hash)| VersionRow {
            actor,
            events,
            hash,
        })
        .collect()
    }

    pub fn versions(&self) -> Versions {
        Versions {
            dots: self.0.values().map(|row| (row.actor, row.events)).collect(),
        }
    }

    /// The hashes, in the order of the versions.
    pub fn hashes(&self) -> impl Iterator<Item = Hash4> {
        self.0.values().map(|row| row.hash)
    }

    fn get(&self, actor: Actor) -> u64 {
        self.0.get(&actor).map_or(0, |row| row.events)
    }

    /// Whether `self` includes every event of `other`. Rows with equal counters but different
    /// hashes do not match.
    fn includes(&self, other: &Self) -> bool {
        other.0.values().all(|row| {
            let is_same =
                |own: &VersionRow| own.events == row.events && !own.hash.differs(row.hash);
            self.0
                .get(&row.actor)
                .is_some_and(|own| own.events > row.events || is_same(own))
        })
    }

    fn merge(&mut self, other: &Self) {
        for row in other.0.values() {
            let own = self.0.entry(row.actor).or_insert(*row);
            *own = *row.max(own);
        }
    }

    /// The number of events in `self` that are missing from `other`.
    fn missing_in(&self, other: &Self) -> u64 {
        self.0
            .values()
            .map(|row| row.events.saturating_sub(other.get(row.actor)))
            .sum()
    }
}

/// The type of a file in the shared folder.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Kind {
    /// A delta: the events between two version vectors.
    Changes,
    /// All patterns.
    Snapshot,
    /// A request for a snapshot, written by a node that cannot use some file. It has no body, and
    /// names the node that should answer first. Any node may answer if the name is empty.
    Request(String),
}

/// The metadata at the start of each file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    pub kind: Kind,
    /// A Lamport-style sequence number, higher than that of every file its writer has seen.
    pub number: u64,
    /// The events that a reader must already have, for the actors that appear in the file.
    pub since: Rows,
    /// The reader's rows for those actors after applying the file.
    pub until: Rows,
    /// The forked actors that its writer knew.
    pub forks: BTreeSet<Actor>,
    pub erasures: Erasures,
}

/// The erasure requests that concern one space.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Erasures {
    /// The requests that a node knows. In a header, only those that the file carries.
    pub requests: Vec<Erasure>,
    /// A digest of the requests that the node has completed, if there are any.
    pub completed: Option<Digest>,
}

impl Erasures {
    /// Selects the requests that concern `space` from all those of a store. `progress` must be
    /// sorted by id.
    pub fn new(space: &SpaceName, requests: &[Erasure], progress: &[Progress]) -> Self {
        let name = Erasure::space_digest(space);
        let requests = requests.iter().filter(|request| request.concerns(name));
        let requests: Vec<Erasure> = requests.cloned().collect();

        debug_assert!(progress.is_sorted_by_key(|request| &request.id));
        let is_complete = |id: &&PatternId| {
            let found = progress.binary_search_by_key(id, |request| &request.id);
            found.is_ok_and(|at| progress[at].is_complete)
        };
        let ids = requests.iter().map(|request| &request.id);
        let completed: BTreeSet<&PatternId> = ids.filter(is_complete).collect();
        Self {
            completed: (!completed.is_empty()).then(|| digest(&encode(&completed))),
            requests,
        }
    }
}

/// A complete, readable file in the shared folder.
#[derive(Clone, PartialEq, Debug)]
pub struct Shared<F> {
    pub header: Header,
    /// Its size in bytes.
    pub size: u64,
    /// The node that wrote the file, or `None` for a copy under another file name.
    pub node: Option<String>,
    pub age: Duration,
    pub file: F,
}

impl<F> Shared<F> {
    fn is_request(&self) -> bool {
        matches!(self.header.kind, Kind::Request(_))
    }

    fn is_snapshot(&self) -> bool {
        self.header.kind == Kind::Snapshot
    }
}

/// The I/O that an exchange needs: one local space and the folder that holds its files.
pub trait ExchangeIo {
    type File;
    /// A failure of the store or the folder.
    type Error;

    /// The name of this node in the files.
    fn node(&self) -> &str;
    /// See [`Replica::compare`](super::Replica::compare).
    fn compare(&mut self, theirs: Vec<VersionRow>) -> Result<Vec<VersionRow>, Self::Error>;
    /// Applies as much of a file as possible. Returns `None` if the file is unusable.
    fn apply_file(
        &mut self,
        file: &Shared<Self::File>,
    ) -> Result<Option<BatchOutcome>, Self::Error>;
    /// Writes a snapshot, or a delta with the events after `since`. Returns `None` if the log no
    /// longer has all of those events.
    fn write(
        &mut self,
        header: Header,
        since: &Versions,
    ) -> Result<Option<Shared<Self::File>>, Self::Error>;
    fn delete(&mut self, file: &Shared<Self::File>);
    /// Whether this exchange may replace old files of other nodes because they may hold erased
    /// data. That must not happen at every poll: a node whose clock is far ahead takes all files to
    /// be old, and their writers would keep writing them again.
    fn may_replace_others(&self) -> bool {
        true
    }
    /// Whether the replica has lost patterns, which only a snapshot can restore.
    fn has_losses(&self) -> bool {
        false
    }
    /// Restores lost patterns from a snapshot that has all events that this node has exchanged.
    fn restore(&mut self, snapshot: &Shared<Self::File>) -> Result<(), Self::Error> {
        self.apply_file(snapshot).map(drop)
    }
    /// Whether the folder has no room for superseded files, given the files of all its spaces.
    fn is_crowded(&self) -> bool {
        false
    }
}

/// Statistics of one exchange for one space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExchangeStats {
    /// The number of events that were new to the store.
    pub received: u64,
    /// The number of events that were new to the folder.
    pub written: u64,
    /// The number of unusable files, for which this node has requested a snapshot.
    pub failed: usize,
    /// The number of files whose dependencies have not arrived yet.
    pub waiting: usize,
}

/// Applies other nodes' files, writes the events that the folder is missing, and deletes superseded
/// files, and those that may hold erased data.
pub fn exchange<S: ExchangeIo>(
    io: &mut S,
    files: &mut Vec<Arc<Shared<S::File>>>,
    erasures: &Erasures,
) -> Result<ExchangeStats, S::Error> {
    let (own, stats) = read(io, files)?;
    let listed = files.iter().cloned().enumerate().map(|(index, file)| {
        let since = own.translate(&file.header.since);
        let until = own.translate(&file.header.until);
        Listed {
            file,
            index,
            since,
            until,
        }
    });
    let mut folder = Folder {
        io,
        files: listed.collect(),
        own,
        erasures,
    };

    let written = folder.update();
    // A damaged node must be able to ask again, although it cannot write a snapshot.
    folder.withdraw_answered_request();
    *files = folder.files.into_iter().map(|listed| listed.file).collect();
    Ok(ExchangeStats {
        written: written?,
        ..stats
    })
}

/// Whether a node deletes a file under a key that it has replaced, once it has published under the
/// new key. As with superseded files, those of other nodes stay until they are `RETENTION` old.
pub fn is_obsolete_after_rotation(is_own: bool, age: Duration) -> bool {
    is_own || age > RETENTION
}

/// The version vector that the files of a space provide, judging by their headers alone.
pub fn provided<F>(files: &[Arc<Shared<F>>]) -> Versions {
    let files = files.iter();
    reachable(files.map(|file| (&**file, &file.header.since, &file.header.until))).versions()
}

/// The rows that an empty node would reach, given each file with its rows before and after.
fn reachable<'a, F: 'a>(files: impl Iterator<Item = (&'a Shared<F>, &'a Rows, &'a Rows)>) -> Rows {
    let mut covered = Rows::default();
    let mut rest: Vec<_> = files.collect();
    rest.retain(|(file, ..)| file.node.is_some() && !file.is_request());
    loop {
        let (usable, later): (Vec<_>, Vec<_>) = rest
            .into_iter()
            .partition(|(file, since, _)| covered.includes(since) || file.age < DELIVERY_GRACE);
        if usable.is_empty() {
            return covered;
        }
        for (_, _, until) in usable {
            covered.merge(until);
        }
        rest = later;
    }
}

/// The local version vector and forked actors, for comparison with file headers.
struct LocalState {
    rows: Rows,
    forks: BTreeSet<Actor>,
}

impl LocalState {
    fn new(rows: Vec<VersionRow>) -> Self {
        let (forks, rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row.events == 0);
        let forks = forks.into_iter().map(|row| row.actor).collect();
        Self {
            rows: rows.into_iter().collect(),
            forks,
        }
    }

    /// Translates a header row of a forked actor to the unique dot of its last event. The earlier
    /// events are not represented. A row without a hash has no unique dot and is returned
    /// unchanged.
    fn translate_row(&self, row: &VersionRow) -> VersionRow {
        if !self.forks.contains(&row.actor) || row.hash == Hash4::UNKNOWN {
            return *row;
        }
        let Dot { actor, counter } = unique_dot(&row.dot(), row.hash);
        VersionRow {
            actor,
            events: counter,
            hash: row.hash,
        }
    }

    fn translate(&self, rows: &Rows) -> Rows {
        rows.0
            .values()
            .map(|row| self.translate_row(row))
            .filter(|row| !self.forks.contains(&row.actor))
            .collect()
    }

    fn has(&self, rows: &Rows) -> bool {
        let mut translated = rows.0.values().map(|row| self.translate_row(row));
        translated.all(|row| self.rows.get(row.actor) >= row.events)
    }

    fn needs<F>(&self, file: &Shared<F>) -> bool {
        !file.is_request() && !self.has(&file.header.until)
    }
}

/// Applies everything new in the files, and requests a snapshot if some are unusable.
fn read<S: ExchangeIo>(
    io: &mut S,
    files: &mut Vec<Arc<Shared<S::File>>>,
) -> Result<(LocalState, ExchangeStats), S::Error> {
    let mut rows = Vec::new();
    for Header {
        since,
        until,
        forks,
        ..
    } in files.iter().map(|file| &file.header)
    {
        rows.extend(since.0.values().chain(until.0.values()));
        let fork = |actor: &Actor| VersionRow {
            actor: *actor,
            events: 0,
            hash: Hash4::UNKNOWN,
        };
        rows.extend(forks.iter().map(fork));
    }

    // Refreshes the local state, and returns whether it advanced relative to the files.
    let mut compare = |io: &mut S, old: &LocalState| {
        let own = LocalState::new(io.compare(rows.clone())?);
        let is_new = |row: &VersionRow| own.rows.get(row.actor) > old.rows.get(row.actor);
        let has_advanced = own.forks != old.forks || rows.iter().any(is_new);
        // Keep only the rows that cannot be checked for forks until their event has arrived.
        rows.retain(|row| !own.forks.contains(&row.actor) && own.rows.get(row.actor) < row.events);
        Ok((own, has_advanced))
    };
    let (mut own, _) = compare(io, &LocalState::new(Vec::new()))?;
    let before = own.rows.clone();

    let mut request = None;
    if io.has_losses() {
        request = restore(io, files, &own)?.map(|until| (String::new(), until));
        (own, _) = compare(io, &own)?;
    }

    let mut tried = BTreeSet::new();
    let mut failed = BTreeSet::new();
    let mut applied = BTreeSet::new();
    while let Some(at) = next_to_read(files, &own, &tried) {
        match io.apply_file(&files[at])? {
            Some(BatchOutcome::All) => applied.insert(at),
            Some(BatchOutcome::NeedsOthers) => failed.remove(&at),
            Some(BatchOutcome::NeedsContent) | None => failed.insert(at),
        };
        tried.insert(at);
        let has_advanced;
        (own, has_advanced) = compare(io, &own)?;
        if has_advanced {
            // Retry the other files, because two files can depend on each other.
            tried = BTreeSet::from([at]);
        }
    }

    let is_missing = |at: &usize| own.needs(&files[*at]) && !applied.contains(at);
    failed.retain(is_missing);
    let waiting = (0..files.len()).filter(is_missing).count() - failed.len();
    let received = own.rows.missing_in(&before);
    // Do not request a snapshot to replace an unusable snapshot.
    failed.retain(|at| !files[*at].is_snapshot());

    let stats = ExchangeStats {
        received,
        failed: failed.len(),
        waiting,
        ..ExchangeStats::default()
    };
    // A file is unusable if it is invalid, or if it references an embedding or text that is neither
    // in the file nor in the local log.
    for file in failed.into_iter().map(|at| &files[at]) {
        let writer = file.node.clone().unwrap_or_default();
        let (_, until) = request.get_or_insert((writer, Rows::default()));
        until.merge(&file.header.until);
    }
    request_snapshot(io, request, files)?;
    Ok((own, stats))
}

/// Restores lost patterns from a snapshot. If none is recent enough, returns the rows that one must
/// have: an older snapshot would bring back what has been removed since.
fn restore<S: ExchangeIo>(
    io: &mut S,
    files: &[Arc<Shared<S::File>>],
    own: &LocalState,
) -> Result<Option<Rows>, S::Error> {
    let mut needed = Rows::default();
    for file in files.iter().filter(|file| !file.is_request()) {
        needed.merge(&own.translate(&file.header.until));
    }
    let in_both = |row: &VersionRow| Some(*own.rows.0.get(&row.actor)?.min(row));
    let needed: Rows = needed.0.values().filter_map(in_both).collect();

    let recent = files
        .iter()
        .filter(|file| file.is_snapshot() && own.translate(&file.header.until).includes(&needed));
    match recent.max_by_key(|file| file.header.number) {
        Some(snapshot) => io.restore(snapshot).map(|()| None),
        None => Ok(Some(needed)),
    }
}

/// The index of the next file to read. Prefers the oldest causally ready delta, then the snapshot
/// with the most new events, then the oldest other delta, which may apply in part.
fn next_to_read<F>(
    files: &[Arc<Shared<F>>],
    own: &LocalState,
    tried: &BTreeSet<usize>,
) -> Option<usize> {
    let rest = files
        .iter()
        .enumerate()
        .filter(|(at, file)| !tried.contains(at) && own.needs(file));
    let (snapshots, mut changes): (Vec<_>, Vec<_>) = rest.partition(|(_, file)| file.is_snapshot());
    changes.sort_by_key(|(_, file)| file.header.number);
    let new_events = |file: &Shared<F>| own.translate(&file.header.until).missing_in(&own.rows);
    let next = changes.iter().find(|(_, file)| own.has(&file.header.since));
    let next = next.or_else(|| snapshots.iter().max_by_key(|(_, file)| new_events(file)));
    next.or(changes.first()).map(|(at, _)| *at)
}

/// Asks the node in `request` for a snapshot with the rows in it. Without a request, withdraws the
/// earlier ones of this node.
fn request_snapshot<S: ExchangeIo>(
    io: &mut S,
    request: Option<(String, Rows)>,
    files: &mut Vec<Arc<Shared<S::File>>>,
) -> Result<(), S::Error> {
    let node = io.node().to_owned();
    let is_own = |file: &Arc<Shared<_>>| file.is_request() && file.node.as_ref() == Some(&node);
    let Some((first, until)) = request else {
        for file in files.extract_if(.., |file| is_own(file)) {
            io.delete(&file);
        }
        return Ok(());
    };
    if !files.iter().any(is_own) {
        let header = Header {
            kind: Kind::Request(first),
            number: next_number(files.iter()),
            since: Rows::default(),
            until,
            forks: BTreeSet::new(),
            erasures: Erasures::default(),
        };
        files.extend(io.write(header, &Versions::new())?.map(Arc::new));
    }
    Ok(())
}

fn next_number<'a, F: 'a>(files: impl Iterator<Item = &'a Arc<Shared<F>>>) -> u64 {
    files
        .map(|file| file.header.number)
        .max()
        .unwrap_or(0)
        .saturating_add(1)
}

/// A file with its header rows translated for the forks that this node knows.
struct Listed<F> {
    file: Arc<Shared<F>>,
    /// The position in the file list, which breaks ties between equal sequence numbers.
    index: usize,
    since: Rows,
    until: Rows,
}

impl<F> Listed<F> {
    /// Whether `other` supersedes this file. Of several equivalent files the latest survives, so
    /// nodes that delete concurrently never remove them all.
    fn is_replaced_by(&self, other: &Self) -> bool {
        let old = &self.file;
        let new = &other.file;
        let can_replace = self.index != other.index && new.node.is_some() && !new.is_request();
        if !can_replace || !other.until.includes(&self.until) {
            return false;
        }
        if old.is_request() {
            return new.is_snapshot() && new.header.number > old.header.number;
        }

        let is_later = (new.header.number, other.index) > (old.header.number, self.index);
        // Files can be equal without having the same rows, because some headers have no hashes.
        let is_equal = other.since.includes(&self.since) && self.until.includes(&other.until);
        self.since.includes(&other.since) && (!is_equal || is_later)
    }
}

/// The files of a space, after everything new in them has been applied.
struct Folder<'a, S: ExchangeIo> {
    io: &'a mut S,
    own: LocalState,
    erasures: &'a Erasures,
    files: Vec<Listed<S::File>>,
}

impl<S: ExchangeIo> Folder<'_, S> {
    /// Writes the events that the folder is missing and deletes superseded files. Returns the
    /// number of events that were missing.
    fn update(&mut self) -> Result<u64, S::Error> {
        let is_live_and_outdated = |listed| self.is_outdated(listed) && self.is_live(listed);
        let must_write = self.files.iter().any(is_live_and_outdated) || !self.has_all_requests();

        let covered = self.covered();
        let missing_events = self.own.rows.missing_in(&covered);
        let mut is_written = missing_events == 0;
        if !is_written && !must_write && covered != Rows::default() {
            is_written = self.write_changes(&covered)?;
        }
        if !is_written || must_write || self.needs_snapshot() {
            self.write(Kind::Snapshot, &Rows::default())?;
        }
        self.delete_unneeded();
        Ok(missing_events)
    }

    fn is_own(&self, file: &Shared<S::File>) -> bool {
        file.node.as_deref() == Some(self.io.node())
    }

    /// Whether this node must delete a file because it may hold erased data. The files of other
    /// nodes are left to their writers until `RETENTION` has passed.
    fn is_outdated(&self, Listed { file, until, .. }: &Listed<S::File>) -> bool {
        let completed = self.erasures.completed;
        let is_abandoned = file.node.is_some() && file.age > RETENTION;
        let may_delete = self.is_own(file) || is_abandoned && self.io.may_replace_others();
        completed.is_some()
            && file.header.erasures.completed != completed
            && may_delete
            && !file.is_request()
            && self.own.rows.includes(until)
    }

    /// Whether the live files carry every erasure request that this node knows.
    fn has_all_requests(&self) -> bool {
        let mut missing: BTreeSet<_> = self.erasures.requests.iter().map(|new| &new.id).collect();
        for listed in &self.files {
            let carried = &listed.file.header.erasures.requests;
            if !carried.is_empty() && listed.file.node.is_some() && self.is_live(listed) {
                for request in carried {
                    missing.remove(&request.id);
                }
            }
        }
        missing.is_empty()
    }

    /// Writes a file with all events newer than `after`. Returns `false` if the log no longer has
    /// all of them.
    fn write(&mut self, kind: Kind, after: &Rows) -> Result<bool, S::Error> {
        // The header lists only the actors that have events in the file.
        let mut since = after.clone();
        let mut until = self.own.rows.clone();
        until.0.retain(|actor, row| row.events > after.get(*actor));
        since.0.retain(|actor, _| until.0.contains_key(actor));

        let forks = self.own.forks.clone();
        let number = next_number(self.files.iter().map(|listed| &listed.file));
        let mut erasures = Erasures {
            requests: Vec::new(),
            completed: self.erasures.completed,
        };
        if kind == Kind::Snapshot {
            erasures.requests.clone_from(&self.erasures.requests);
        }

        let header = Header {
            kind,
            number,
            since,
            until,
            forks,
            erasures,
        };
        let Some(file) = self.io.write(header, &after.versions())? else {
            return Ok(false);
        };

        let since = file.header.since.clone();
        let until = file.header.until.clone();
        self.files.push(Listed {
            file: Arc::new(file),
            index: self.files.len(),
            since,
            until,
        });
        Ok(true)
    }

    /// The version vector that an empty node would reach by reading all files.
    fn covered(&self) -> Rows {
        let files = self.files.iter();
        reachable(files.map(|listed| (&*listed.file, &listed.since, &listed.until)))
    }

    /// Whether no other file supersedes this one.
    fn is_live(&self, listed: &Listed<S::File>) -> bool {
        !self.files.iter().any(|other| listed.is_replaced_by(other))
    }

    /// Writes a delta with the events that the folder is missing. Existing deltas of up to twice
    /// its size are folded into it, which keeps the number of files small. Returns `false` if only
    /// a snapshot can supply the events.
    fn write_changes(&mut self, covered: &Rows) -> Result<bool, S::Error> {
        let is_fork = |rows: &Rows| rows.0.keys().any(|actor| self.own.forks.contains(actor));
        let mut changes: Vec<_> = self.files.iter().collect();
        changes.retain(|listed| {
            listed.file.node.is_some() && listed.file.header.kind == Kind::Changes
        });
        changes.retain(|listed| !is_fork(&listed.file.header.until) && self.is_live(listed));
        changes.sort_by_cached_key(|listed| listed.until.missing_in(&listed.since));

        let mut merged_since = covered.clone();
        let mut count = self.own.rows.missing_in(covered);
        for Listed { since, until, .. } in changes {
            let events = until.missing_in(since);
            if events > 2 * count {
                break;
            }
            count += events;
            for actor in until.0.keys() {
                match since.0.get(actor) {
                    _ if since.get(*actor) >= merged_since.get(*actor) => None,
                    Some(row) => merged_since.0.insert(*actor, *row),
                    None => merged_since.0.remove(actor),
                };
            }
        }
        Ok(self.write(Kind::Changes, &merged_since)? || self.write(Kind::Changes, covered)?)
    }

    /// Whether this node should replace all files by a snapshot.
    fn needs_snapshot(&self) -> bool {
        let (requests, mut live): (Vec<_>, Vec<_>) = self
            .files
            .iter()
            .filter(|listed| self.is_live(listed))
            .partition(|listed| listed.file.is_request());
        let must_answer = |Listed { file, until, .. }: &Listed<S::File>| {
            let Kind::Request(first) = &file.header.kind else {
                return false;
            };
            let is_first =
                first.is_empty() || first == self.io.node() || file.age > REQUEST_TIMEOUT;
            !self.is_own(file) && is_first && self.own.rows.includes(until)
        };
        if requests.into_iter().any(must_answer) {
            return true;
        }

        live.retain(|listed| listed.file.node.is_some());
        live.sort_by_key(|listed| {
            (
                listed.file.is_snapshot(),
                listed.file.size,
                listed.file.header.number,
            )
        });
        let snapshot_size = live
            .pop_if(|listed| listed.file.is_snapshot())
            .map_or(0, |listed| listed.file.size);
        let size: u64 = live.iter().map(|listed| listed.file.size).sum();
        if size <= CHANGES_MAX.max(snapshot_size / 2) && live.len() <= FILES_MAX {
            return false;
        }

        // All nodes see that a snapshot is due. To avoid duplicates, only the node that wrote the
        // largest file writes it, until `SNAPSHOT_TAKEOVER_AGE` has passed.
        let largest = live
            .iter()
            .max_by_key(|listed| (listed.file.size, listed.file.header.number));
        largest.is_some_and(|listed| {
            self.is_own(&listed.file) || listed.file.age > SNAPSHOT_TAKEOVER_AGE
        }) && live
            .iter()
            .all(|listed| self.own.rows.includes(&listed.until))
    }

    /// Deletes this node's request once it is answered and `REQUEST_TIMEOUT` has passed, which lets
    /// the node ask again.
    fn withdraw_answered_request(&mut self) {
        let is_answered = |listed: &Listed<S::File>| {
            let file = &listed.file;
            file.is_request()
                && self.is_own(file)
                && file.age > REQUEST_TIMEOUT
                && !self.is_live(listed)
        };
        if let Some(at) = self.files.iter().position(is_answered) {
            let request = self.files.remove(at);
            self.io.delete(&request.file);
        }
    }

    /// Deletes superseded files, subject to `RETENTION` and `RETAINED_FILES_MAX`.
    fn delete_unneeded(&mut self) {
        let (live, mut replaced): (Vec<_>, Vec<_>) =
            self.files.iter().partition(|listed| self.is_live(listed));
        replaced.sort_by_key(|listed| Reverse(listed.file.header.number));
        let needed: u64 = live.iter().map(|listed| listed.file.size).sum();

        let mut kept = 0;
        let mut bytes = 0;
        let is_unneeded = |listed: &&Listed<S::File>| {
            let Listed { file, until, .. } = listed;
            if self.is_outdated(listed) {
                return true;
            }
            if !self.is_own(file) || file.age > RETENTION {
                return file.node.is_some() && file.age > RETENTION;
            }
            if file.is_request() {
                return false;
            }
            let mut others = self
                .files
                .iter()
                .filter(|listed| listed.file.node.is_some());
            let has_arrived =
                others.any(|listed| !self.is_own(&listed.file) && listed.until.includes(until));
            let has_room = kept < RETAINED_FILES_MAX && bytes < needed && !self.io.is_crowded();
            let is_unneeded = has_arrived || !has_room;
            if !is_unneeded {
                kept += 1;
                bytes += file.size;
            }
            is_unneeded
        };

        let unneeded: BTreeSet<usize> = replaced
            .into_iter()
            .filter(is_unneeded)
            .map(|listed| listed.index)
            .collect();
        for listed in self
            .files
            .extract_if(.., |listed| unneeded.contains(&listed.index))
        {
            self.io.delete(&listed.file);
        }
    }
}
