//! Sync through files that something else carries: a folder that machines share, or a USB stick.
//!
//! Each node writes what the files do not have yet, as changes since a version. Small files are replaced by larger ones, and
//! all of them by a snapshot of the space when they have grown to half of its size. A node reads the changes that come
//! next for it, and a snapshot only if some of them are gone.
//!
//! A header says what a file needs and brings, by the newest event of each actor and its hash. So a fork shows here like
//! in a pull: see `forks.rs`. A node that knows of one finds the events of older files under their new names.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Taken, VersionRow};
use crate::model::codec::unique_dot;
use crate::model::{Actor, Dot, Hash4, Versions};

/// A snapshot replaces all other files of a space if they have more bytes than this, and than half of the last snapshot.
const CHANGES_MAX: u64 = 256 * 1024;
/// It also does if there are more files.
const FILES_MAX: usize = 64;
/// If the node that should write a snapshot does not do that within this time, another one does.
const ABSENT: Duration = Duration::from_secs(24 * 3600);
/// A request is answered within this time, or another node may answer, and ask again.
const ANSWER: Duration = Duration::from_secs(600);
/// What a new file builds on may still be on its way.
const ON_ITS_WAY: Duration = Duration::from_secs(3600);
/// After this time, a file that is not needed any more is deleted, also that of another node, which may never come back.
const GONE: Duration = Duration::from_secs(7 * 24 * 3600);
/// Until then, a node keeps up to this many of its own that are not needed, as long as they take less space than those that are needed: the
/// program that carries them may have stopped for a while.
const KEPT: usize = 64;

/// The newest event of each actor, and its hash.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rows(BTreeMap<Actor, VersionRow>);

impl FromIterator<VersionRow> for Rows {
    fn from_iter<I: IntoIterator<Item = VersionRow>>(rows: I) -> Self {
        Self(rows.into_iter().map(|row| (row.actor, row)).collect())
    }
}

impl Rows {
    /// The rows of these versions. Without hashes, they show no fork.
    pub fn new(versions: &Versions, hashes: &[Hash4]) -> Self {
        let hashes = hashes.iter().copied().chain(repeat(Hash4::UNKNOWN));
        let rows = versions.dots.iter().zip(hashes);
        rows.map(|((&actor, &events), hash)| VersionRow { actor, events, hash }).collect()
    }

    pub fn versions(&self) -> Versions {
        Versions { dots: self.0.values().map(|row| (row.actor, row.events)).collect() }
    }

    /// The hashes, in the order of the versions.
    pub fn hashes(&self) -> impl Iterator<Item = Hash4> {
        self.0.values().map(|row| row.hash)
    }

    fn get(&self, actor: Actor) -> u64 {
        self.0.get(&actor).map_or(0, |row| row.events)
    }

    /// Whether these are all events of the other rows too. Different events with equal numbers are not.
    fn include(&self, other: &Self) -> bool {
        other.0.values().all(|row| {
            let is_same =
                |own: &VersionRow| own.events == row.events && !own.hash.differs(row.hash);
            self.0.get(&row.actor).is_some_and(|own| own.events > row.events || is_same(own))
        })
    }

    fn merge(&mut self, other: &Self) {
        for row in other.0.values() {
            let own = self.0.entry(row.actor).or_insert(*row);
            *own = *row.max(own);
        }
    }

    /// How many events the other one lacks.
    fn missing_in(&self, other: &Self) -> u64 {
        self.0.values().map(|row| row.events.saturating_sub(other.get(row.actor))).sum()
    }
}

/// What a file contains.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Kind {
    /// The changes between two versions.
    Changes,
    /// All patterns.
    Snapshot,
    /// Nothing. Its writer cannot use some file, and asks for a snapshot. The node with this name should answer first.
    Request(String),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    pub kind: Kind,
    /// Higher than those of all files that its writer has seen.
    pub number: u64,
    /// What a reader must have of the actors whose events are in the file.
    pub since: Rows,
    /// What a reader has of them afterwards.
    pub until: Rows,
    /// The forked actors that its writer knew.
    pub forks: BTreeSet<Actor>,
}

/// A file that can be read to its end.
#[derive(Clone, PartialEq, Debug)]
pub struct Shared<F> {
    pub header: Header,
    /// Its size in bytes.
    pub size: u64,
    /// The node that has written it; `None` for a copy under another name.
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

/// One space on this node, and a place for files about it.
pub trait Site {
    type File;
    /// Why the store or the place does not work.
    type Error;

    /// The name of this node in the files.
    fn node(&self) -> &str;
    /// See [`Replica::compare`](super::Replica::compare).
    fn compare(&mut self, theirs: Vec<VersionRow>) -> Result<Vec<VersionRow>, Self::Error>;
    /// Takes from a file what fits. `None` if it cannot be used.
    fn take(&mut self, file: &Shared<Self::File>) -> Result<Option<Taken>, Self::Error>;
    /// Writes a file, with the changes after `since` or a snapshot. `None` if the log no longer has all of these changes.
    fn write(
        &mut self,
        header: Header,
        since: &Versions,
    ) -> Result<Option<Shared<Self::File>>, Self::Error>;
    fn delete(&mut self, file: &Shared<Self::File>);
}

/// What an exchange has done for one space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Done {
    /// Changes that the store did not have.
    pub received: u64,
    /// Changes that the files did not have.
    pub written: u64,
    /// Files that cannot be used. This node has asked for others.
    pub failed: usize,
    /// Files that continue others, which have not arrived yet.
    pub waiting: usize,
}

/// Reads what others have written, writes what the files lack, and deletes those that are not needed any more. `must_write`
/// asks for a snapshot in any case.
pub fn exchange<S: Site>(
    site: &mut S,
    files: &mut Vec<Arc<Shared<S::File>>>,
    must_write: bool,
) -> Result<Done, S::Error> {
    let (own, mut done) = read(site, files)?;
    let span = |header: &Header| (own.named(&header.since), own.named(&header.until));
    let spans = files.iter().map(|file| span(&file.header)).collect();
    let mut files = Known { site, own, files, spans };
    let covered = files.covered();
    done.written = files.own.rows.missing_in(&covered);
    let mut is_written = done.written == 0;
    if !is_written && !must_write && covered != Rows::default() {
        is_written = files.write_changes(&covered)?;
    }
    if !is_written || must_write || files.needs_snapshot() {
        files.write(Kind::Snapshot, &Rows::default())?;
    }
    files.delete_unneeded();
    Ok(done)
}

/// What this node has, to compare it with files.
struct Own {
    rows: Rows,
    forks: BTreeSet<Actor>,
}

impl Own {
    fn new(rows: Vec<VersionRow>) -> Self {
        let (forks, rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row.events == 0);
        let forks = forks.into_iter().map(|row| row.actor).collect();
        Self { rows: rows.into_iter().collect(), forks }
    }

    /// A row of a file under the name that this node uses. After a fork, only the last event of an actor is there. Without a
    /// hash, that one has no new name.
    fn named_row(&self, row: &VersionRow) -> VersionRow {
        if !self.forks.contains(&row.actor) || row.hash == Hash4::UNKNOWN {
            return *row;
        }
        let Dot { actor, counter } = unique_dot(&row.dot(), row.hash);
        VersionRow { actor, events: counter, hash: row.hash }
    }

    fn named(&self, rows: &Rows) -> Rows {
        let named = rows.0.values().map(|row| self.named_row(row));
        named.filter(|row| !self.forks.contains(&row.actor)).collect()
    }

    fn has(&self, rows: &Rows) -> bool {
        let mut named = rows.0.values().map(|row| self.named_row(row));
        named.all(|row| self.rows.get(row.actor) >= row.events)
    }
}

/// Takes everything new from the files, and asks for others instead of those that cannot be used.
fn read<S: Site>(
    site: &mut S,
    files: &mut Vec<Arc<Shared<S::File>>>,
) -> Result<(Own, Done), S::Error> {
    let mut rows = Vec::new();
    for Header { since, until, forks, .. } in files.iter().map(|file| &file.header) {
        rows.extend(since.0.values().chain(until.0.values()));
        let fork = |actor: &Actor| VersionRow { actor: *actor, events: 0, hash: Hash4::UNKNOWN };
        rows.extend(forks.iter().map(fork));
    }
    // Also returns whether this node has more of the files than before.
    let mut compare = |site: &mut S, old: &Own| {
        let own = Own::new(site.compare(rows.clone())?);
        let is_new = |row: &VersionRow| own.rows.get(row.actor) > old.rows.get(row.actor);
        let has_more = own.forks != old.forks || rows.iter().any(is_new);
        // The others can only be compared when this node has their event too.
        rows.retain(|row| !own.forks.contains(&row.actor) && own.rows.get(row.actor) < row.events);
        Ok((own, has_more))
    };
    let (mut own, _) = compare(site, &Own::new(Vec::new()))?;
    let before = own.rows.clone();
    let (mut tried, mut failed, mut taken) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let is_new =
        |own: &Own, at: usize| !files[at].is_request() && !own.has(&files[at].header.until);
    loop {
        let rest = (0..files.len()).filter(|at| !tried.contains(at) && is_new(&own, *at));
        let (snapshots, changes): (Vec<usize>, Vec<usize>) =
            rest.partition(|at| files[*at].is_snapshot());
        let number = |at: &&usize| files[**at].header.number;
        let is_next = |at: &&usize| own.has(&files[**at].header.since);
        let brings = |at: &&usize| own.named(&files[**at].header.until).missing_in(&own.rows);
        let next = changes.iter().filter(is_next).min_by_key(number);
        let next = next.or_else(|| snapshots.iter().max_by_key(brings));
        let Some(at) = next.or_else(|| changes.iter().min_by_key(number)).copied() else { break };
        match site.take(&files[at])? {
            Some(Taken::All) => taken.insert(at),
            Some(Taken::NeedsOthers) => failed.remove(&at),
            Some(Taken::NeedsContent) | None => failed.insert(at),
        };
        tried.insert(at);
        let has_more;
        (own, has_more) = compare(site, &own)?;
        if has_more {
            // What did not fit may fit now: two files can need each other.
            tried = BTreeSet::from([at]);
        }
    }
    let is_missing = |at: &usize| is_new(&own, *at) && !taken.contains(at);
    failed.retain(is_missing);
    let waiting = (0..files.len()).filter(is_missing).count() - failed.len();
    let received = own.rows.missing_in(&before);
    // Another snapshot would not help.
    failed.retain(|at| !files[*at].is_snapshot());
    let done = Done { received, failed: failed.len(), waiting, ..Done::default() };
    let failed: Vec<_> = failed.into_iter().map(|at| files[at].clone()).collect();
    ask(site, &failed, files)?;
    Ok((own, done))
}

/// Asks for a snapshot if a file cannot be used: its content is not valid, or names an embedding that this node has removed,
/// and that its writer had removed too when it wrote the file.
fn ask<S: Site>(
    site: &mut S,
    failed: &[Arc<Shared<S::File>>],
    files: &mut Vec<Arc<Shared<S::File>>>,
) -> Result<(), S::Error> {
    let node = site.node().to_owned();
    let is_own = |file: &Arc<Shared<_>>| file.is_request() && file.node.as_ref() == Some(&node);
    let Some(first) = failed.first() else {
        files.extract_if(.., |file| is_own(file)).for_each(|file| site.delete(&file));
        return Ok(());
    };
    if !files.iter().any(is_own) {
        let mut until = Rows::default();
        failed.iter().for_each(|file| until.merge(&file.header.until));
        let kind = Kind::Request(first.node.clone().unwrap_or_default());
        let (number, since, forks) = (next_number(files), Rows::default(), BTreeSet::new());
        let header = Header { kind, number, since, until, forks };
        files.extend(site.write(header, &Versions::new())?.map(Arc::new));
    }
    Ok(())
}

fn next_number<F>(files: &[Arc<Shared<F>>]) -> u64 {
    files.iter().map(|file| file.header.number).max().unwrap_or(0).saturating_add(1)
}

/// The files after everything new in them was taken.
struct Known<'a, S: Site> {
    site: &'a mut S,
    own: Own,
    files: &'a mut Vec<Arc<Shared<S::File>>>,
    /// `since` and `until` of each file, under the names that this node uses.
    spans: Vec<(Rows, Rows)>,
}

impl<S: Site> Known<'_, S> {
    fn all(&self) -> impl Iterator<Item = (usize, &Shared<S::File>)> {
        self.files.iter().map(|file| &**file).enumerate()
    }

    fn is_own(&self, file: &Shared<S::File>) -> bool {
        file.node.as_deref() == Some(self.site.node())
    }

    /// Writes a file with all events after these rows. Returns `false` if the log no longer has all of them.
    fn write(&mut self, kind: Kind, after: &Rows) -> Result<bool, S::Error> {
        // The other actors have no events in the file.
        let (mut since, mut until) = (after.clone(), self.own.rows.clone());
        until.0.retain(|actor, row| row.events > after.get(*actor));
        since.0.retain(|actor, _| until.0.contains_key(actor));
        let forks = self.own.forks.clone();
        let header = Header { kind, number: next_number(self.files), since, until, forks };
        let Some(file) = self.site.write(header, &after.versions())? else { return Ok(false) };
        self.spans.push((file.header.since.clone(), file.header.until.clone()));
        self.files.push(Arc::new(file));
        Ok(true)
    }

    /// What all files together bring to a node that has nothing.
    fn covered(&self) -> Rows {
        let mut covered = Rows::default();
        let files = self.all().filter(|(_, file)| file.node.is_some() && !file.is_request());
        let mut rest: Vec<usize> = files.map(|(at, _)| at).collect();
        loop {
            let is_usable = |at: &usize| {
                covered.include(&self.spans[*at].0) || self.files[*at].age < ON_ITS_WAY
            };
            let (usable, later): (Vec<usize>, Vec<usize>) = rest.into_iter().partition(is_usable);
            if usable.is_empty() {
                return covered;
            }
            usable.iter().for_each(|at| covered.merge(&self.spans[*at].1));
            rest = later;
        }
    }

    /// Whether readers do not need a file because of the other one. Among files that replace each other, the last one stays,
    /// so all nodes together never delete too much.
    fn is_replaced(&self, at: usize, by: usize) -> bool {
        let (old, new) = (&self.files[at], &self.files[by]);
        let ((since, until), (new_since, new_until)) = (&self.spans[at], &self.spans[by]);
        if at == by || new.node.is_none() || new.is_request() || !new_until.include(until) {
            return false;
        }
        let is_later = (new.header.number, by) > (old.header.number, at);
        if old.is_request() {
            return new.is_snapshot() && new.header.number > old.header.number;
        }
        // Files of older versions have no hashes.
        let is_equal = new_since.include(since) && until.include(new_until);
        since.include(new_since) && (!is_equal || is_later)
    }

    /// Whether no other file replaces this one.
    fn is_live(&self, at: usize) -> bool {
        !(0..self.files.len()).any(|by| self.is_replaced(at, by))
    }

    /// Writes the changes that the files lack. Files that are not much larger become part of the new one, so their number
    /// stays small. Returns `false` if only a snapshot has all of these changes.
    fn write_changes(&mut self, covered: &Rows) -> Result<bool, S::Error> {
        let is_fork = |rows: &Rows| rows.0.keys().any(|actor| self.own.forks.contains(actor));
        let mut changes: Vec<_> = self
            .all()
            .filter(|(_, file)| file.node.is_some() && file.header.kind == Kind::Changes)
            .filter(|(at, file)| !is_fork(&file.header.until) && self.is_live(*at))
            .map(|(at, _)| (self.spans[at].1.missing_in(&self.spans[at].0), &self.spans[at]))
            .collect();
        changes.sort_by_key(|(events, _)| *events);
        let (mut larger, mut count) = (covered.clone(), self.own.rows.missing_in(covered));
        for (events, (since, until)) in changes {
            if events > 2 * count {
                break;
            }
            count += events;
            for actor in until.0.keys() {
                match since.0.get(actor) {
                    _ if since.get(*actor) >= larger.get(*actor) => None,
                    Some(row) => larger.0.insert(*actor, *row),
                    None => larger.0.remove(actor),
                };
            }
        }
        Ok(self.write(Kind::Changes, &larger)? || self.write(Kind::Changes, covered)?)
    }

    /// Whether this node should replace all files by a snapshot.
    fn needs_snapshot(&self) -> bool {
        let (requests, mut live): (Vec<_>, Vec<_>) =
            self.all().filter(|(at, _)| self.is_live(*at)).partition(|(_, file)| file.is_request());
        let is_asked = |(at, file): &(usize, &Shared<S::File>)| {
            let Kind::Request(first) = &file.header.kind else { return false };
            let is_first = first == self.site.node() || file.age > ANSWER;
            !self.is_own(file) && is_first && self.own.rows.include(&self.spans[*at].1)
        };
        if requests.iter().any(is_asked) {
            return true;
        }
        live.retain(|(_, file)| file.node.is_some());
        live.sort_by_key(|(_, file)| (file.is_snapshot(), file.size, file.header.number));
        let last = live.pop_if(|(_, file)| file.is_snapshot()).map_or(0, |(_, file)| file.size);
        let size: u64 = live.iter().map(|(_, file)| file.size).sum();
        if size <= CHANGES_MAX.max(last / 2) && live.len() <= FILES_MAX {
            return false;
        }
        // All nodes see this, but only one should act.
        let first = live.iter().max_by_key(|(_, file)| (file.size, file.header.number));
        first.is_some_and(|(_, file)| self.is_own(file) || file.age > ABSENT)
            && live.iter().all(|(at, _)| self.own.rows.include(&self.spans[*at].1))
    }

    /// Deletes the files that others replace. Those of this node stay for a while.
    fn delete_unneeded(&mut self) {
        let mut replaced: Vec<_> = self.all().filter(|(at, _)| !self.is_live(*at)).collect();
        replaced.sort_by_key(|(_, file)| Reverse(file.header.number));
        let needed: u64 = self.all().map(|(_, file)| file.size).sum::<u64>()
            - replaced.iter().map(|(_, file)| file.size).sum::<u64>();
        let (mut kept, mut bytes) = (0, 0);
        let is_unneeded = |(at, file): &(usize, &Shared<S::File>)| {
            if !self.is_own(file) || file.age > GONE {
                return file.node.is_some() && file.age > GONE;
            }
            if file.is_request() {
                // Otherwise this node could ask again at once.
                return file.age > ANSWER;
            }
            let has = |(by, other): (usize, &Shared<S::File>)| {
                other.node.is_some()
                    && !self.is_own(other)
                    && self.spans[by].1.include(&self.spans[*at].1)
            };
            let is_unneeded = self.all().any(has) || kept == KEPT || bytes >= needed;
            if !is_unneeded {
                (kept, bytes) = (kept + 1, bytes + file.size);
            }
            is_unneeded
        };
        let deleted: BTreeSet<usize> =
            replaced.into_iter().filter(is_unneeded).map(|(at, _)| at).collect();
        deleted.iter().for_each(|at| self.site.delete(&self.files[*at]));
        let mut at = 0..;
        self.files.retain(|_| at.next().is_none_or(|at| !deleted.contains(&at)));
    }
}
