//! Sync through a shared folder, such as a network drive or a directory kept in sync by another
//! tool. Nodes do not need to be online at the same time.
//!
//! Each node writes encrypted, immutable files and applies the files of other nodes. The protocol
//! in `exchange/protocol.rs` decides which files to read, write and delete for one space. This
//! module performs that I/O for every replicated space in a store, either once or from a background
//! thread. Local spaces are never exchanged. A space that was dropped or is being dropped is
//! skipped, and its files under the current key are left as they are.
//!
//! A process that has the store open learns from its journal which spaces have changed, and visits
//! only those and the ones whose files have changed: see `exchange/baseline.rs`.
//!
//! A shared store uses a subdirectory, so that one folder can serve a personal store and several
//! shared ones.

mod announcements;
mod baseline;
mod folder;
mod key;
mod outcome;
#[cfg(not(feature = "internals"))]
mod protocol;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod protocol;
#[cfg(not(feature = "internals"))]
mod sealed;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod sealed;
mod shared;
mod space;
mod states;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::mem;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use self::announcements::Standing;
use self::baseline::{Baseline, Scope};
#[doc(hidden)]
pub use self::folder::FILES_MAX;
use self::folder::{Folder, Name, Scan, SharedFile};
use self::key::KeyFile;
pub use self::key::{adopt_key, has_outdated_key, is_other_key, ordinary_key};
pub use self::outcome::Exchanged;
use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{Digest, SpaceName};

use self::protocol::{Erasures, provided};
use self::space::SharedSpace;
use self::states::{State, States};
use crate::concurrency::{Problems, Worker};
use crate::directory::{Heard, Source, with_denial};
use crate::erasure::{self, Erasure, Progress};
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::keys::{LAST_EXCHANGE, record_exchange};
use crate::process::Call;
use crate::spaces::SPACES_MAX;
use crate::store::{self, ChangedSpaces, Space, SpacePolicy, Store};
use crate::tombstone::is_blank;

/// How often the background thread polls the directory and the store for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// All spaces are exchanged this often, even without changes, so that obsolete files are deleted.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);
/// How often a running exchanger replaces the files of absent nodes that may hold erased data.
const REPLACE_INTERVAL: Duration = Duration::from_hours(24);
/// The upper limit of the exponential backoff after an error.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// How long shutdown waits for the final exchange. Bounded because a network drive can hang.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns when the store in `directory` last completed an exchange with a folder that is not
/// [atomic](Exchanger::set_atomic).
pub fn last_exchange(directory: &Path) -> Option<SystemTime> {
    fs::metadata(directory.join(LAST_EXCHANGE))
        .ok()?
        .modified()
        .ok()
}

/// Decides whether a space is exchanged: see [`Exchanger::set_filter`].
pub type SpaceFilter = Box<dyn Fn(&SpaceName) -> bool + Send + Sync + UnwindSafe + RefUnwindSafe>;

/// Syncs a store with a shared folder.
pub struct Exchanger {
    store: Store,
    folder: Folder,
    policy: SpacePolicy,
    /// When an exchange was last allowed to replace the files of other nodes.
    last_replacement: Option<Instant>,
    /// The result of the last exchange, and the changes since.
    baseline: Cached<Baseline>,
    /// The input of the last digest, and the changes since.
    states: Cached<States>,
}

/// A value that is derived from the store, and can be updated for the spaces that have changed.
struct Cached<T> {
    /// `None` at first, after an error, and after the settings have changed.
    value: Option<T>,
    changes: ChangedSpaces,
}

impl<T> Cached<T> {
    fn new() -> Self {
        Self {
            value: None,
            changes: ChangedSpaces::default(),
        }
    }

    /// Takes the value, and the spaces that have changed since the last call. Returns `None` if
    /// either is unknown.
    fn take(&mut self, store: &Store) -> Option<(T, BTreeSet<SpaceName>)> {
        self.value.take().zip(self.changes.read(store))
    }
}

impl fmt::Debug for Exchanger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchanger")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

impl Exchanger {
    /// Creates an exchanger for `store` and the shared folder at `folder`.
    ///
    /// `cluster_key` is the path of a key file. If it is `None`, the store's own key is used, and
    /// generated if necessary. The exchanger follows rotations of the key. `space` restricts the
    /// exchange to a single space, which is sent even if it is paused or excluded. Otherwise the
    /// exchange covers the spaces that the store replicates, and its settings unless the store is
    /// limited to a list of spaces. A [shared store](crate::SharedKey) uses the subdirectory
    /// `shared-ID` of `folder`, unless `folder` has that name itself.
    ///
    /// Fails if the key cannot be read or created, if an in-memory store is given no key file, or
    /// if the store was opened as read-only.
    pub fn new(
        store: &Store,
        folder: &Path,
        cluster_key: Option<&Path>,
        space: Option<String>,
    ) -> Result<Self> {
        store.check_mode()?;
        let status = store.status_without_roots()?;
        let key_file = KeyFile::find(status.folder.as_deref(), cluster_key)?;
        status.folder.as_deref().map_or(Ok(()), record_exchange)?;
        let shared_key = store.cluster().shared_key()?;
        let path = match &shared_key {
            Some(key) => shared::subdirectory(folder, key),
            None => folder.to_owned(),
        };
        Ok(Self {
            store: store.clone(),
            folder: Folder::new(path, key_file),
            policy: SpacePolicy::of(store)?.exchanging(space),
            last_replacement: None,
            baseline: Cached::new(),
            states: Cached::new(),
        })
    }

    /// Further limits the exchange to the spaces that `filter` accepts, or lifts that limit. The
    /// filter does not apply to the [settings](crate::Cluster::settings).
    pub fn set_filter(&mut self, filter: Option<SpaceFilter>) {
        self.policy.filter = filter.map(Arc::from);
        self.clear_caches();
    }

    /// Sets the one space that is sent even if it is paused or excluded. The user must have named it.
    #[doc(hidden)]
    pub fn set_requested(&mut self, space: Option<SpaceName>) {
        if mem::replace(&mut self.policy.requested, space) != self.policy.requested {
            self.clear_caches();
        }
    }

    /// Declares that the folder is a private checkout, whose changes the caller publishes
    /// atomically, and only if no other node has published since the checkout.
    ///
    /// No file is then ever in transit, so the exchange waits for nothing. It deletes superseded
    /// files at once, whoever wrote them, and likewise the files that may hold erased data.
    pub fn set_atomic(&mut self) {
        if !mem::replace(&mut self.folder.is_atomic, true) {
            self.baseline.value = None;
        }
    }

    /// Returns a digest of all that this store contributes to an exchange. While it is unchanged,
    /// the store has nothing new to write. Does not access the folder.
    pub fn store_digest(&mut self) -> Result<Digest> {
        self.reload_settings()?;

        let (mut states, scope) = match self.states.take(&self.store) {
            Some((states, changed)) if changed.is_empty() && states.dropping.is_empty() => {
                return Ok(self.states.value.insert(states).digest);
            }
            Some((mut states, mut changed)) => {
                changed.append(&mut states.dropping);
                states.by_space.retain(|space, _| !changed.contains(space));
                (states, Scope::Only(changed))
            }
            None => (States::default(), Scope::All),
        };
        for (name, space) in self.application_spaces(&scope)? {
            let parts = states.by_space.entry(name.space.clone()).or_default();
            match self.state_of(&space)? {
                Some(state) => parts.push((name, state)),
                None => _ = states.dropping.insert(name.space),
            }
        }

        let mut settings = None;
        if let Some((name, space)) = self.settings_space(states.by_space.keys().next())? {
            settings = self.state_of(&space)?.map(|state| (name, state));
        }
        let all: Vec<_> = states
            .by_space
            .values()
            .flatten()
            .chain(&settings)
            .collect();
        let erasures = match self.store.call(&Call::view(erasure::space())) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            result => Some(result?.0),
        };
        states.digest = digest(&encode(&(self.folder.key_id(), all, erasures)));
        Ok(self.states.value.insert(states).digest)
    }

    /// Returns `None` for a space that is being dropped.
    fn state_of(&self, space: &Space) -> Result<Option<State>> {
        let state = self.store.check_not_dropping(&space.name);
        unless_dropping(state.and_then(|()| space.call(Call::state_digest)))
    }

    /// Returns a digest of the store and of the folder's listing. While it is unchanged, there is
    /// nothing to exchange.
    pub fn digest(&mut self) -> Result<Digest> {
        self.prepare()?;
        let listing = self.folder.list().map_err(|error| self.with_path(error))?;
        // Unlike serde, `Debug` accepts file times before 1970.
        Ok(digest(&encode(&(
            format!("{listing:?}"),
            self.store_digest()?,
        ))))
    }

    /// Returns the public id of the key that was last read. [Versions](Exchanged::versions) hold
    /// only for the key under which they were exchanged.
    pub fn key_id(&self) -> [u8; 8] {
        self.folder.key_id()
    }

    /// Counts the changes that an exchange would send to a folder that has `sent`, which are the
    /// [versions](Exchanged::versions) of an earlier exchange. Does not access the folder.
    pub fn unsent(&mut self, sent: &BTreeMap<SpaceName, store::Versions>) -> Result<u64> {
        self.reload_settings()?;
        let nothing = store::Versions::default();
        let mut count = 0;
        for (_, space) in self.spaces(&Scope::All)? {
            let own = unless_dropping(space.replication().versions())?.unwrap_or_default();
            count += own.missing_in(sent.get(&space.name).unwrap_or(&nothing));
        }
        Ok(count)
    }

    /// Runs exchanges on a background thread until the returned handle is dropped. Each new problem
    /// is passed to `report`, and failed exchanges are retried with exponential backoff.
    pub fn start(mut self, report: impl Fn(&str) + Send + 'static) -> Result<Background> {
        // The last exchange flushes recent writes.
        let builder = Worker::builder("consilience-exchange")
            .with_last_run()
            .waiting_at_most(SHUTDOWN_TIMEOUT)
            .cancelling(self.folder.stopped.clone());
        let mut delay = Duration::ZERO;
        let mut last_success = None;
        let mut reported = Problems::default();
        let worker = builder.start(move |_| {
            let state = self.digest();
            let is_unchanged = |(old, at): &(Digest, Instant)| {
                state.as_ref().is_ok_and(|new| new == old) && at.elapsed() < IDLE_INTERVAL
            };
            if last_success.as_ref().is_some_and(is_unchanged) {
                return Some(delay);
            }

            let result = state.and_then(|state| Ok((state, self.run_changed()?)));
            if self.folder.stopped.load(Ordering::Relaxed) {
                return None;
            }
            let problems = match result {
                Ok((state, outcome)) => {
                    delay = POLL_INTERVAL;
                    last_success = Some((state, Instant::now()));
                    outcome.problems
                }
                Err(error) => {
                    delay = (delay * 2).clamp(POLL_INTERVAL, BACKOFF_MAX);
                    last_success = None;
                    vec![error.to_string()]
                }
            };
            reported.update(problems, &report);
            Some(delay)
        })?;
        Ok(Background { _worker: worker })
    }

    /// Runs one exchange: applies the files of other nodes, then writes the changes that are
    /// missing from the shared folder.
    ///
    /// Fails if the directory is unreadable or only holds files for another cluster key, or if the
    /// store is a copy that has not been [released](crate::Cluster::release). If one space fails,
    /// the other spaces are still exchanged and the first error is returned.
    pub fn run(&mut self) -> Result<Exchanged> {
        self.baseline.value = None;
        self.run_changed()
    }

    /// Like [`Exchanger::run`], but may skip the spaces that have changed neither in the store nor
    /// in the folder since this exchanger last ran. The outcome covers them all the same.
    #[doc(hidden)]
    pub fn run_changed(&mut self) -> Result<Exchanged> {
        let is_due = |last: Instant| last.elapsed() > REPLACE_INTERVAL;
        let may_replace_others = self.last_replacement.is_none_or(is_due);
        if may_replace_others {
            self.last_replacement = Some(Instant::now());
        }
        let is_too_old = |baseline: &mut Baseline| baseline.began.elapsed() >= IDLE_INTERVAL;
        self.baseline
            .value
            .take_if(|baseline| may_replace_others || is_too_old(baseline));

        let (mut outcome, progress) = self.run_once(may_replace_others)?;
        if let Some(directory) = self.store.access().folder()
            && !self.folder.is_atomic
            && !outcome.has_outdated_key
        {
            // The time is only for display, and the store may be read-only.
            let _ = crate::platform::write_store_file(&directory.join(LAST_EXCHANGE), "");
        }
        if progress.iter().all(|request| request.is_complete) {
            return Ok(outcome);
        }

        // The files may have brought the removals of an erasure. If so, this node's own files must
        // be replaced. Requests that remain pending are retried by the next exchange.
        self.store.erase_due()?;
        if self.erasure_progress(&self.erasures(Vec::new())?)? != progress {
            self.baseline.value = None;
            let (second, _) = self.run_once(may_replace_others)?;
            outcome.received += second.received;
            outcome.written += second.written;
            outcome.versions.extend(second.versions);
            outcome.files = second.files;
            outcome.bytes = second.bytes;
            outcome.has_purged |= second.has_purged;
        }
        Ok(outcome)
    }

    /// Records that the folder has nothing more for the losses of the `searched` spaces, and of
    /// those that it has no file of.
    fn record_heard(&self, searched: &[SpaceName], scan: &Scan) {
        if let Some(directory) = self.store.access().folder()
            && let Ok(losses) = self.store.call(&Call::losses())
            && !losses.is_empty()
        {
            let present: BTreeSet<_> = scan.by_space.keys().map(Name::local_name).collect();
            let is_whole = !scan.is_truncated && scan.damaged.is_empty();
            let searched = BTreeSet::from_iter(searched);
            let losses = losses.into_iter().map(|(space, loss)| (space, loss.id));
            let losses: Vec<_> = losses
                .filter(|(space, _)| {
                    searched.contains(space) || is_whole && !present.contains(space)
                })
                .collect();
            let source = Source::Folder(self.folder.path.clone());
            Heard::record(&directory, &source, &losses);
        }
    }

    /// Exchanges the spaces that may have changed. Also returns the progress of the erasure
    /// requests at the start, unless none of them concerns those spaces.
    fn run_once(&mut self, may_replace_others: bool) -> Result<(Exchanged, Vec<Progress>)> {
        self.prepare()?;
        let previous = self.baseline.take(&self.store);
        self.folder.set_identity(self.store.incarnations()?);
        let scan = self.folder.read().map_err(|error| self.with_path(error))?;

        let mut outcome = Exchanged::default();
        let standing = announcements::announce(&self.folder, &scan);
        let replaced = match standing.map_err(|error| self.with_path(error))? {
            Standing::Newest(replaced) => replaced,
            Standing::Outdated(advice) => {
                outcome.has_outdated_key = true;
                outcome.problems = vec![format!("{}: {advice}", self.folder.path.display())];
                return Ok((outcome, Vec::new()));
            }
            Standing::Foreign => return Err(self.with_path(other_cluster())),
        };

        let mut previous = previous.filter(|(baseline, _)| baseline.has_identity_of(&self.folder));
        let mut scope = match &mut previous {
            Some((baseline, changed)) => baseline.next_scope(mem::take(changed), &scan),
            None => Scope::All,
        };
        if let Some(cloned_at) = self.detect_clone(&scan, &scope)? {
            self.store.maintenance().separate_from(Some(cloned_at))?;
            self.folder.set_identity(self.store.incarnations()?);
            scope = Scope::All;
            let message =
                "a copy of this store is also in use, so this store has taken a new identity";
            outcome
                .problems
                .push(format!("{}: {message}", self.folder.path.display()));
        }

        let mut baseline = match (previous, &scope) {
            (Some((baseline, _)), Scope::Only(_)) => baseline,
            _ => Baseline::new(&self.folder, &scan),
        };
        baseline.add_to(&mut outcome);

        let spaces = self.spaces_including_remote(&scan, &scope, &mut outcome.problems)?;
        let requests = self.requests_for(&spaces, &scan, &scope)?;
        let progress = self.erasure_progress(&requests)?;
        let result = self.exchange_each(
            spaces,
            &scan,
            (&requests, &progress),
            may_replace_others,
            &mut baseline,
            &mut outcome,
        );
        outcome.skipped = skipped_versions(&scan, &outcome);

        // Deleting the files of former keys is safe only after all spaces have been published.
        let mut has_deleted_former = false;
        if result.is_ok() && matches!(scope, Scope::All) {
            let all_spaces = self.policy.sends_all();
            let has_erased = progress.iter().any(|request| request.is_complete);
            has_deleted_former = self
                .folder
                .delete_former(&scan, &replaced, all_spaces, has_erased);
            outcome.has_purged |= has_deleted_former;
        }
        outcome.problems.extend(self.problems_of(&scan));
        result.map_err(|error| self.with_path(error))?;
        let is_whole = matches!(scope, Scope::All) && self.policy.sends_all();
        if is_whole && !scan.by_space.is_empty() && outcome.problems.is_empty() {
            self.store.maintenance().note_whole_source()?;
        }

        // If the deleted files return, as after a failed push, they must be deleted again.
        self.baseline.value = (!has_deleted_former).then_some(baseline);
        Ok((outcome, progress))
    }

    /// Stores the erasure requests in the files that `scope` covers. Returns all known requests, or
    /// for a part of the store, only those that concern `spaces`.
    fn requests_for(&self, spaces: &Spaces, scan: &Scan, scope: &Scope) -> Result<Vec<Erasure>> {
        let headers = files_in(scan, scope).map(|shared| &shared.header);
        let carried = headers.flat_map(|header| &header.erasures.requests);
        let carried: BTreeMap<_, _> = carried.map(|request| (&request.id, request)).collect();
        let mut requests = self.erasures(carried.into_values().cloned().collect())?;

        if let Scope::Only(_) = scope {
            let names = spaces.iter().map(|(_, space)| &space.name);
            let names: Vec<_> = names.map(Erasure::space_digest).collect();
            requests.retain(|request| names.iter().any(|name| request.concerns(*name)));
        }
        Ok(requests)
    }

    /// Exchanges `spaces`, even after one has failed, and returns the first error.
    fn exchange_each(
        &self,
        spaces: Spaces,
        scan: &Scan,
        (requests, progress): (&[Erasure], &[Progress]),
        may_replace_others: bool,
        baseline: &mut Baseline,
        outcome: &mut Exchanged,
    ) -> Result<()> {
        let pending = progress.iter().filter(|request| !request.is_complete);
        let pending: BTreeSet<_> = pending.map(|request| &request.id).collect();

        // Every status includes the spaces that have lost patterns.
        let statuses = self
            .store
            .quick_status_of(&BTreeSet::new())?
            .status
            .spaces
            .into_iter();
        let lost: BTreeMap<_, _> = statuses.map(|space| (space.name, space.lost)).collect();

        let mut failure = None;
        let mut searched = Vec::new();
        for (name, space) in spaces {
            let erasures = Erasures::new(&space.name, requests, progress);
            // A node that is behind with an erasure would replace files that are already clean.
            let may_replace_others = if self.folder.is_atomic {
                !erasures
                    .requests
                    .iter()
                    .any(|own| pending.contains(&own.id))
            } else {
                may_replace_others
            };
            let result = self.store.generation(&space.name).and_then(|generation| {
                let shared_space = SharedSpace {
                    store: &self.store,
                    folder: &self.folder,
                    scan,
                    lost: lost.get(&space.name).copied().unwrap_or(0),
                    space,
                    generation,
                    name: name.clone(),
                    may_replace_others,
                    has_restored: false,
                    problems: Vec::new(),
                    compared: store::Versions::default(),
                };
                shared_space.run(&erasures, outcome, &mut searched)
            });
            match unless_dropping(result) {
                Ok(settled) => baseline.record(name, settled.flatten()),
                Err(error) => {
                    failure.get_or_insert(error.context(&format!("space \"{}\"", name.space)));
                }
            }
        }

        if lost.values().any(|count| *count > 0) {
            self.record_heard(&searched, scan);
        }
        failure.map_or(Ok(()), Err)
    }

    /// Describes the files that a scan could not read.
    fn problems_of(&self, scan: &Scan) -> Vec<String> {
        let mut problems = Vec::new();
        if scan.is_truncated {
            problems.push(self.with_path(folder::over_limit()).to_string());
        }
        if let Some(first) = scan.damaged.first() {
            let file = self.folder.path.join(first);
            let count = scan.damaged.len();
            let message =
                "files that are incomplete, damaged, or written by a newer version of consilience";
            problems.push(format!(
                "{message}: {count}, for example {}",
                file.display()
            ));
        }
        problems
    }

    /// Creates the subdirectory of a shared store, and reloads the settings.
    fn prepare(&mut self) -> Result<()> {
        self.store.cluster().check_released()?;

        // The shared folder itself is never created, because it may be a drive that is not mounted.
        if self.folder.key_file.is_shared()
            && let Err(error) = fs::create_dir(&self.folder.path)
            && !self.folder.path.is_dir()
        {
            return Err(self.with_path(error));
        }
        self.reload_settings()
    }

    /// Reads the key and the choice of spaces, which other processes can change at any time.
    fn reload_settings(&mut self) -> Result<()> {
        if self.policy.reload()? {
            self.clear_caches();
        }

        let key_id = self.folder.key_id();
        self.folder.reload_key()?;
        if self.folder.key_id() != key_id {
            self.clear_caches();
        }
        Ok(())
    }

    /// Makes the next digest and the next exchange visit all spaces.
    fn clear_caches(&mut self) {
        self.baseline.value = None;
        self.states.value = None;
    }

    /// Records erasure requests from other nodes, and returns all known requests.
    fn erasures(&self, new: Vec<Erasure>) -> Result<Vec<Erasure>> {
        let add = if new.is_empty() {
            Ok(())
        } else {
            self.store.add_erasures(new)
        };
        match add.and_then(|()| self.store.erasures()) {
            // A read-only store cannot erase anything.
            Err(error) if error.kind() == ErrorKind::ReadOnly => Ok(Vec::new()),
            result => result,
        }
    }

    /// Returns how far the store is with `requests`, which are all that it knows.
    fn erasure_progress(&self, requests: &[Erasure]) -> Result<Vec<Progress>> {
        if requests.is_empty() {
            return Ok(Vec::new());
        }
        self.store.call(&Call::erasure_progress())
    }

    /// Looks for files written by a clone of this store. If this store must take a new identity,
    /// returns the time since which both have been in use.
    fn detect_clone(&self, scan: &Scan, scope: &Scope) -> Result<Option<u64>> {
        let own = &self.folder.own.starts;
        let is_named = self.store.incarnations()?.replica.is_named();
        for shared in files_in(scan, scope).filter(|shared| self.folder.is_own(shared)) {
            let writer = &shared.file.writer;
            let diverged = if is_named && !writer.is_related(own) {
                // A predecessor is running only if it has written since this store's last exchange.
                let has_exchanged = scan
                    .files_of(&shared.file.space)
                    .iter()
                    .any(|other| self.folder.is_own(other) && other.file.writer.is_related(own));
                (has_exchanged && writer.precedes(own)).then_some(0)
            } else {
                writer.diverged_since(own)
            };

            // With a wrong clock, one of this store's own old files can look like a clone's. Only
            // events that the file's writer had and this store is missing prove a clone.
            if let Some(since) = diverged
                && self.is_missing_events_of(shared)?
            {
                return Ok(Some(since));
            }
        }
        Ok(None)
    }

    /// Returns whether a file's writer had events that are missing from this store. Only considers
    /// application spaces that exist on both sides.
    fn is_missing_events_of(&self, SharedFile { header, file, .. }: &SharedFile) -> Result<bool> {
        let Name {
            space,
            removed: None,
        } = &file.space
        else {
            return Ok(false);
        };
        let Ok(space) = self.store.existing_space(space) else {
            return Ok(false);
        };
        let Some(versions) = unless_dropping(space.replication().versions())? else {
            return Ok(false);
        };
        Ok(store::Versions(header.until.versions()).missing_in(&versions) > 0)
    }

    /// Returns the store's selected replicated spaces, their tombstone spaces, and the settings.
    fn spaces(&self, scope: &Scope) -> Result<Spaces> {
        let mut spaces = self.application_spaces(scope)?;
        if let Scope::All = scope {
            let first = spaces.first().map(|(name, _)| &name.space);
            spaces.extend(self.settings_space(first)?);
        }
        Ok(spaces)
    }

    /// Like `spaces`, without the settings.
    fn application_spaces(&self, scope: &Scope) -> Result<Spaces> {
        let mut spaces = Vec::new();
        for name in self.store.spaces()? {
            if !scope.contains(&name) || !self.is_selected(&name) {
                continue;
            }
            let Some(space) = unless_dropping(self.store.space(&name))? else {
                continue;
            };
            if let Some(removed) = unless_dropping(tombstones_to_exchange(&space))?.flatten() {
                let name = Name {
                    space: name.clone(),
                    removed: Some(removed.name.clone()),
                };
                spaces.push((name, removed));
            }
            spaces.push((
                Name {
                    space: name,
                    removed: None,
                },
                space,
            ));
        }
        Ok(spaces)
    }

    /// Returns the settings, if they exist and are exchanged. `first` is the first selected space.
    fn settings_space(&self, first: Option<&SpaceName>) -> Result<Option<(Name, Space)>> {
        if !self.policy.sends_settings() {
            return Ok(None);
        }
        let Some(settings) = self.store.cluster().existing_settings()? else {
            return Ok(None);
        };

        // Headers name a hidden space as the tombstones of another one. Folders hold the settings
        // under the first space, and any other name would add a second set of files.
        let name = Name {
            space: first
                .cloned()
                .map_or_else(|| SpaceName::new("default"), Ok)?,
            removed: Some(settings.name.clone()),
        };
        Ok(Some((name, settings)))
    }

    /// Like `spaces`, but also creates and returns the spaces that only exist in the shared folder.
    fn spaces_including_remote(
        &self,
        scan: &Scan,
        scope: &Scope,
        problems: &mut Vec<String>,
    ) -> Result<Spaces> {
        let mut spaces = self.spaces(scope)?;
        let known: BTreeSet<Name> = spaces.iter().map(|(name, _)| name.clone()).collect();
        let mut stored = BTreeSet::from_iter(self.store.spaces()?);
        stored.retain(|name| !name.is_internal());
        let mut is_over_limit = false;
        for name in scan.by_space.keys().filter(|name| scope.covers(name)) {
            // The settings are filed under the name of another space.
            let is_settings = name.is_settings();
            let is_selected = if is_settings {
                self.policy.sends_settings()
            } else {
                self.is_selected(&name.space)
            };
            if !is_selected || known.contains(name) {
                continue;
            }
            // Without its tombstones, a stored space would show what other nodes have removed.
            if stored.len() >= SPACES_MAX && !is_settings && !stored.contains(&name.space) {
                is_over_limit = true;
                continue;
            }
            let space = match &name.removed {
                Some(settings) if is_settings => self.store.space(settings),
                Some(removed) => self
                    .store
                    .space(&name.space)
                    .and_then(|_| self.store.space(removed)),
                None => self.store.space(&name.space),
            };
            if let Some(space) = unless_dropping(space)? {
                stored.extend((!is_settings).then(|| name.space.clone()));
                spaces.push((name.clone(), space));
            }
        }
        if is_over_limit {
            problems.push(format!(
                "some spaces are not exchanged: a store has at most {SPACES_MAX}"
            ));
        }
        Ok(spaces)
    }

    fn is_selected(&self, space: &SpaceName) -> bool {
        self.policy.excludes(space).is_none()
    }

    /// Adds the shared folder's path to an error.
    fn with_path(&self, error: impl Into<Error>) -> Error {
        let error = error
            .into()
            .context(&self.folder.path.display().to_string());
        match error.reason() {
            Some(ErrorReason::PermissionDenied) => with_denial(error, &self.folder.path),
            _ => error,
        }
    }
}

/// The readable files that `scope` covers.
fn files_in<'a>(scan: &'a Scan, scope: &'a Scope) -> impl Iterator<Item = &'a Arc<SharedFile>> {
    let covered = scan.by_space.iter().filter(|(name, _)| scope.covers(name));
    covered.flat_map(|(_, files)| files)
}

fn skipped_versions(scan: &Scan, outcome: &Exchanged) -> BTreeMap<SpaceName, store::Versions> {
    let mut skipped = BTreeMap::new();
    for (name, files) in &scan.by_space {
        let space = name.local_name();
        if !outcome.versions.contains_key(space) {
            skipped.insert(space.clone(), store::Versions(provided(files)));
        }
    }
    skipped
}

fn other_cluster() -> Error {
    let message = "the files were encrypted with another cluster key. If you share this folder \
        with other people, sync only a shared memory with it, using --memory NAME, and never \
        exchange keys: a store's key opens all of its owner's memories. If only your own machines \
        use the folder, pass the cluster.key of one of them with --cluster-key. To start a new \
        cluster, use an empty directory";
    Error::new(ErrorKind::Invalid, message).with_reason(ErrorReason::OtherKey)
}

/// Returns the tombstones of a space, unless a feed has merely opened the space. A file with them
/// would then create an empty space on other nodes.
fn tombstones_to_exchange(space: &Space) -> Result<Option<Space>> {
    let Some(tombstones) = space.replication().tombstones()? else {
        return Ok(None);
    };
    // Unlike the versions, the count is read without the writer thread.
    let is_unused = space.is_empty()?
        && space.replication().versions()?.0.is_empty()
        && is_blank(tombstones.len()?, |id| {
            matches!(tombstones.find(id), Ok(Some(_)))
        });
    Ok((!is_unused).then_some(tombstones))
}

/// Converts the error for a space that was dropped, or is being dropped, to `None`.
fn unless_dropping<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_about_a_drop() => Ok(None),
        result => result.map(Some),
    }
}

/// Open spaces, paired with the names that file headers use for them.
type Spaces = Vec<(Name, Space)>;

/// A handle to the thread started by [`Exchanger::start`]. Dropping it runs a final exchange and
/// waits up to about 5 seconds for it to finish.
pub struct Background {
    _worker: Worker,
}

impl fmt::Debug for Background {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Background").finish_non_exhaustive()
    }
}
