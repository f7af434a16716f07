//! Syncs one memory with one remote, and records the outcome.
//!
//! The directory of a link, `remotes/HASH` in the memory's store, holds a lock, the outcome in
//! `state.json`, and for git a bare repository and a checkout, which are only caches. The link
//! to an unsaved folder has no directory, and keeps its outcome in the [`Session`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, fs};

use consilience::exchange::{Exchanged, Exchanger};
use consilience::{ErrorReason, SpaceName, SpacePolicy, Store, list_spaces, platform};

use super::folder::{FolderId, UnsavedFolder};
use super::git::{
    GitRemote, has_askpass_failed, has_ssh_askpass, is_inaccessible, is_refused_login,
};
use super::list::{DIRECTORY, List, Remote};
use super::location::Place;
use super::stale::{Requests, StaleCopy, is_ahead, stale_copies, withheld_spaces};
use super::state::{LinkState, Obstacle, Occasion, Pace};
use crate::error::{Error, ErrorKind, Result, require};
use crate::support::state_files::{DirectoryLock, Parsed, StateFile, ensure_directory};
use crate::support::text::quoted;
use crate::sync::sharing::names::PERSONAL;
use crate::sync::sharing::registry::personal_directory_of;

/// How long to wait for the sync of another process, which may be suspended.
const LOCK_TIMEOUT: Duration = Duration::from_mins(2);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A memory that may have remotes. Its store need not be open.
#[derive(Clone, Debug)]
pub struct MemoryInfo {
    /// The id of a shared memory, or [`PERSONAL`].
    pub id: String,
    pub name: String,
    pub directory: PathBuf,
}

impl MemoryInfo {
    /// Returns a link for each place that carries this memory, starting with its own remotes.
    pub fn links(&self, list: &List) -> Vec<Link> {
        let mut remotes = list.remotes();
        remotes.retain(|remote| {
            remote.memory == self.id || remote.memory == PERSONAL && remote.carries_shared
        });
        remotes.sort_by_key(|remote| remote.memory != self.id);

        let mut links: Vec<Link> = Vec::new();
        for remote in remotes {
            if !links
                .iter()
                .any(|link| link.remote.location.is_same_place(&remote.location))
            {
                links.push(self.link(remote));
            }
        }
        links
    }

    pub fn link(&self, remote: &Remote) -> Link {
        Link {
            memory: self.clone(),
            remote: remote.clone(),
            unsaved: None,
        }
    }

    /// Deletes the directories of the links that are not among `links`.
    pub fn delete_other_links(&self, links: &[Link]) {
        let entries = fs::read_dir(self.directory.join(DIRECTORY));
        for path in entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
        {
            let is_unused = path.is_dir() && links.iter().all(|link| link.directory() != path);
            if is_unused && let Ok(Some(_lock)) = DirectoryLock::try_acquire(&path) {
                // If this fails, the next sync tries again.
                let _ = platform::remove_dir_all(&path);
            }
        }
    }
}

/// What one thread keeps from one sync to the next.
#[derive(Default)]
pub struct Session {
    /// Setting this kills the running git command.
    pub cancelled: Arc<AtomicBool>,
    /// See [`Remotes::sending_once`](super::Remotes::sending_once).
    pub requested: Option<SpaceName>,
    /// By the directory of the link. An exchanger remembers which files it has authenticated.
    pub exchangers: BTreeMap<PathBuf, Exchanger>,
    /// The last state that was read for each link, by its directory. It lists every space, so a
    /// poll does not parse it again unless it has changed.
    pub states: BTreeMap<PathBuf, Parsed<LinkState>>,
    /// The states of the links to an unsaved folder, by the id of the memory.
    pub unsaved: BTreeMap<String, LinkState>,
    /// By location id, the link that could not log in. While it backs off, the other links to that
    /// server share its error, so that the user is asked for approval once and not per memory.
    pub inaccessible: BTreeMap<String, Link>,
    /// The link whose askpass program has failed last.
    pub dismissed: Option<Link>,
    /// Whether this is a server. Its askpass program is a script that fetches a token.
    pub is_unattended: bool,
}

impl Session {
    /// Returns what decides the spaces that the remotes of `store` get.
    pub fn policy(&self, store: &Store) -> Result<SpacePolicy> {
        let policy = store.cluster().space_policy()?;
        Ok(policy.requesting(self.requested.clone()))
    }

    /// Returns the error of a server that must not be contacted yet.
    fn outage(&self, location: &str) -> Option<(Error, Option<Obstacle>)> {
        let state = self.inaccessible.get(location)?.state();
        if !state.is_waiting(true, &Pace::GIT, SystemTime::now()) {
            return None;
        }
        Some((
            Error::new(ErrorKind::Unreachable, state.last_error?),
            state.obstacle,
        ))
    }

    /// After the askpass program has failed, background syncs do not run it until a sync has
    /// succeeded. The user may have dismissed the prompt. A server only waits for the backoff.
    fn may_prompt(&self, occasion: Occasion, last: &LinkState) -> bool {
        match (occasion, &self.dismissed) {
            _ if self.is_unattended => true,
            (Occasion::Request, _) | (Occasion::Poll(_), None) => true,
            (Occasion::Exit, None) => !last.has_askpass_failed,
            (_, Some(dismissed)) => dismissed.state().last_error.is_none(),
        }
    }
}

/// A link, and how far its remote is behind this machine. It is displayed as a few words, such as
/// "ok" or "2 changes unsent".
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LinkStatus {
    /// The memory and the remote.
    pub link: Link,
    /// The outcome of the recent syncs.
    pub state: LinkState,
    /// The number of changes that the remote may get and does not have, by their version vectors.
    /// `None` if the memory cannot be read, or has changed since a sync that recorded no version
    /// vectors.
    pub unsent: Option<u64>,
    /// The paused or excluded spaces with changes that the remote lacks. `unsent` omits these.
    pub left_out: Vec<SpaceName>,
    /// The remote's copies that syncs do not bring up to date.
    pub stale: Vec<StaleCopy>,
}

impl LinkStatus {
    /// Returns whether the last sync succeeded, and no change is unsent.
    pub fn is_synced(&self) -> bool {
        self.last_attempt() == "ok" && self.unsent == Some(0)
    }

    /// Describes the last sync alone: "ok", "failing" or "not tried yet".
    pub fn last_attempt(&self) -> &'static str {
        match (&self.state.last_error, self.state.last_success) {
            (Some(_), _) => "failing",
            (None, Some(_)) => "ok",
            (None, None) => "not tried yet",
        }
    }
}

impl fmt::Display for LinkStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = if self.state.last_error.is_some() {
            "failing, "
        } else {
            ""
        };
        match self.unsent {
            None => write!(f, "{prefix}changes may be unsent"),
            Some(0) => f.write_str(self.last_attempt()),
            Some(1) => write!(f, "{prefix}1 change unsent"),
            Some(count) => write!(f, "{prefix}{count} changes unsent"),
        }?;

        if !self.left_out.is_empty() {
            write!(f, ", leaves out {}", list_spaces(&self.left_out))?;
        }
        Ok(())
    }
}

/// One memory, and one remote that carries it.
#[derive(Clone, Debug)]
pub struct Link {
    memory: MemoryInfo,
    remote: Remote,
    pub(super) unsaved: Option<UnsavedFolder>,
}

impl Link {
    /// Returns the name of the memory.
    pub fn memory(&self) -> &str {
        &self.memory.name
    }

    /// Returns the id of a shared memory, or [`PERSONAL`].
    pub fn memory_id(&self) -> &str {
        &self.memory.id
    }

    /// Returns the remote.
    pub fn remote(&self) -> &Remote {
        &self.remote
    }

    /// Returns whether the remote was added for this memory. Otherwise it belongs to the personal
    /// memory, and reaches only the user's own machines.
    pub fn is_own(&self) -> bool {
        self.remote.memory == self.memory.id
    }

    /// Reads the outcome of the recent syncs. A damaged record counts as empty.
    pub fn state(&self) -> LinkState {
        state_file(&self.directory()).read().unwrap_or_default()
    }

    /// Returns the directory in which a sync reads and writes the remote's files: the folder, or
    /// the one that holds the checkout of a repository.
    pub fn exchange_directory(&self) -> PathBuf {
        match self.remote.location.folder() {
            Some(folder) => folder.to_owned(),
            None => self.directory(),
        }
    }

    pub(super) fn directory(&self) -> PathBuf {
        self.memory
            .directory
            .join(DIRECTORY)
            .join(self.remote.location.id())
    }

    fn save(&self, state: &LinkState) -> Result<()> {
        state_file(&self.directory()).write(state)
    }

    /// Compares `store`, which holds the memory, with what the remote had after the last sync.
    pub(super) fn status(self, store: Option<&Store>) -> LinkStatus {
        let state = self.state();
        let count = |store| -> Result<_> {
            let mut exchanger = Exchanger::new(store, &self.directory(), None, None)?;
            let policy = Session::default().policy(store)?;
            let sent = match &state.versions {
                Some(sent) if state.key_id == exchanger.key_id() => sent,
                _ => &BTreeMap::new(),
            };
            let unsent = if state.versions.is_none() && state.last_success.is_some() {
                // A state without `versions` has only the digest.
                (exchanger.store_digest()?.to_string() == state.synced_digest).then_some(0)
            } else {
                Some(exchanger.unsent(sent)?)
            };
            let mut left_out: Vec<_> = withheld_spaces(store, &policy)?.into_keys().collect();
            left_out.retain(|space| is_ahead(store, space, sent));
            Ok((unsent, left_out, self.stale_copies(store, &policy)?))
        };
        let (unsent, left_out, stale_copies) = store
            .and_then(|store| count(store).ok())
            .unwrap_or_default();
        LinkStatus {
            link: self,
            state,
            unsent,
            left_out,
            stale: stale_copies,
        }
    }

    /// Lists the remote's stale copies, as of the last sync. Contacts no remote.
    pub(crate) fn stale_copies(
        &self,
        store: &Store,
        policy: &SpacePolicy,
    ) -> Result<Vec<StaleCopy>> {
        let state = self.state();
        if state.last_success.is_none() {
            return Ok(Vec::new());
        }
        stale_copies(store, policy, state.versions.as_ref(), &state.deliveries)
    }

    /// Returns whether the remote had nothing of `space` at the last sync, if there was one.
    pub fn lacks(&self, space: &SpaceName) -> bool {
        let state = self.state();
        match &state.versions {
            Some(held) => !held.contains_key(space),
            None => state.last_success.is_none(),
        }
    }

    /// Returns the warning about one of the remote's copies.
    pub fn describe(&self, copy: &StaleCopy) -> String {
        let MemoryInfo {
            id,
            name,
            directory,
        } = &self.memory;
        let personal = personal_directory_of(directory, id);
        let store = personal.unwrap_or(directory).to_string_lossy();
        let mut program = format!("consilience --store {}", quoted(&store));
        if personal.is_some() {
            program = format!("{program} --memory {}", quoted(name));
        }
        format!(
            "the remote {} {}",
            self.remote.location,
            copy.describe(&program, &self.remote.location.to_string())
        )
    }

    /// Lets the next sync use whichever folder is at the remote's path.
    pub(super) fn forget_folder(&self) -> Result<()> {
        if self.state().folder.is_none() {
            return Ok(());
        }
        let _lock = self.lock(Occasion::Request)?;
        let mut state = self.state();
        state.folder = None;
        self.save(&state)
    }

    /// Syncs `store`, which holds the memory. Returns `None` if no sync is due.
    pub(super) fn sync(
        &self,
        store: &Store,
        session: &mut Session,
        occasion: Occasion,
    ) -> Result<Option<Exchanged>> {
        // Not recorded as an attempt, so that no backoff delays the sync after the release.
        store.cluster().check_released()?;

        let directory = self.directory();
        let (_lock, mut parsed) = if self.unsaved.is_some() {
            let state = session.unsaved.remove(&self.memory.id);
            (None, Parsed::from(state.unwrap_or_default()))
        } else if let Some(lock) = self.lock(occasion)? {
            let parsed = state_file(&directory).read_again(session.states.remove(&directory));
            (Some(lock), parsed.unwrap_or_default())
        } else {
            return Ok(None);
        };
        let attempt = self.attempt(store, &mut parsed.value, session, occasion);
        let Some(result) = attempt.transpose() else {
            if self.unsaved.is_some() {
                session.unsaved.insert(self.memory.id.clone(), parsed.value);
            } else {
                session.states.insert(directory, parsed);
            }
            return Ok(None);
        };

        let mut state = parsed.value;
        if result.is_err() && self.key_file().is_none() {
            // Its store may have been closed. A key file, however, may have been deleted.
            session.exchangers.remove(&directory);
        }
        state.record(
            result.as_ref().map_err(Error::to_string),
            occasion,
            SystemTime::now(),
        );
        if self.unsaved.is_some() {
            session.unsaved.insert(self.memory.id.clone(), state);
            return result.map(Some);
        }
        let saved = self.save(&state);
        result.and_then(|outcome| saved.map(|()| Some(outcome)))
    }

    /// Changes `state` only if a sync is due.
    fn attempt(
        &self,
        store: &Store,
        state: &mut LinkState,
        session: &mut Session,
        occasion: Occasion,
    ) -> Result<Option<Exchanged>> {
        let directory = self.directory();
        let location = self.remote.location.id();
        let (git, folder, pace) = match &self.remote.location.0 {
            Place::Git(url) => {
                let git = GitRemote::new(
                    url,
                    &self.memory.id,
                    self.remote.uses_branch,
                    &directory,
                    &session.cancelled,
                );
                let checkout = git.checkout_directory();
                (Some(git), checkout, Pace::GIT)
            }
            Place::Folder(path) if self.unsaved.is_some() => (None, path.clone(), Pace::UNSAVED),
            Place::Folder(path) => (None, path.clone(), Pace::FOLDER),
        };
        let is_due = |has_changes| state.is_due(occasion, has_changes, &pace, SystemTime::now());
        if !is_due(true) {
            return Ok(None);
        }

        let outage = session.outage(&location);
        let may_prompt = session.may_prompt(occasion, state);
        let only = self
            .unsaved
            .as_ref()
            .and_then(|unsaved| unsaved.space.clone());
        let requested = match &only {
            Some(name) if occasion == Occasion::Request => SpaceName::new(name).ok(),
            _ => session.requested.clone(),
        };
        let exchanger = match session.exchangers.entry(directory.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(Exchanger::new(store, &folder, self.key_file(), only)?)
            }
        };
        exchanger.set_requested(requested.clone());
        let digest = if self.unsaved.is_some() {
            exchanger.digest()?.to_string()
        } else {
            exchanger.store_digest()?.to_string()
        };
        if !is_due(digest != state.synced_digest) {
            return Ok(None);
        }

        let mut requests = None;
        if self.unsaved.is_none() {
            let policy = store.cluster().space_policy()?.requesting(requested);
            requests = Some(Requests::read(store, &policy, &state.deliveries)?);
        }
        let key_id = exchanger.key_id();
        state.obstacle = None;
        let outcome = match (git, outage) {
            (Some(git), Some((error, obstacle))) => {
                state.obstacle = obstacle;
                return git.purge_offline(exchanger).and(Err(error));
            }
            (Some(mut git), None) => {
                git.may_prompt = may_prompt;
                let result = git.sync(exchanger);
                if result.as_ref().is_err_and(is_refused_login) {
                    state.obstacle = Some(Obstacle::Login);
                }
                if may_prompt {
                    state.has_askpass_failed = matches!(&result, Err(error) if has_askpass_failed(error, has_ssh_askpass()));
                    session.dismissed = state.has_askpass_failed.then(|| self.clone());
                }
                session.inaccessible.remove(&location);
                if result.as_ref().is_err_and(is_inaccessible) {
                    session.inaccessible.insert(location, self.clone());
                }
                self.check_key(result, &folder, state)?
            }
            (None, _) if self.unsaved.is_some() => exchanger.run_changed()?,
            (None, _) => {
                let id = FolderId::check(&folder, state.folder.or_else(|| self.personal_folder()))?;
                let outcome =
                    self.check_key(exchanger.run_changed().map_err(Into::into), &folder, state)?;
                state.folder = (outcome.files > 0).then_some(id);
                outcome
            }
        };
        state.synced_digest = digest;
        state.key_id = key_id;
        if let Some(requests) = requests {
            let deliveries = &mut state.deliveries;
            deliveries.record(requests, &outcome.versions, &outcome.skipped);
        }
        Ok(Some(outcome))
    }

    /// Fails unless the other machines at the remote use the same key as this one. Removes the path
    /// of `folder` from the problems, because a report names the remote.
    fn check_key(
        &self,
        result: Result<Exchanged>,
        folder: &Path,
        state: &mut LinkState,
    ) -> Result<Exchanged> {
        let mut outcome = match result {
            Err(error) if error.reason() == Some(ErrorReason::OtherKey) => {
                state.obstacle = Some(Obstacle::Key);
                return Err(Error::new(
                    ErrorKind::Store(consilience::ErrorKind::OtherCluster),
                    "the remote holds a personal memory with another key: if it is yours, join \
                     with a ticket from `consilience invite` on a machine that uses it. Otherwise \
                     use an empty remote",
                ));
            }
            result => result?,
        };
        for problem in &mut outcome.problems {
            *problem = problem.replacen(&format!("{}: ", folder.display()), "", 1);
        }
        if outcome.has_outdated_key {
            state.obstacle = Some(Obstacle::Key);
            // The library does not know the user's name for the memory.
            let option = format!("--memory {}", quoted(self.memory()));
            let message = outcome
                .problems
                .join(". ")
                .replace("--memory NAME", &option);
            return Err(Error::new(ErrorKind::Unreachable, message));
        }
        Ok(outcome)
    }

    fn key_file(&self) -> Option<&Path> {
        self.unsaved
            .as_ref()
            .filter(|_| self.is_own())?
            .cluster_key
            .as_deref()
    }

    /// The folder that the personal memory last used at this place. A new memory expects it too.
    fn personal_folder(&self) -> Option<FolderId> {
        let mut personal = self.clone();
        personal.memory.directory =
            personal_directory_of(&self.memory.directory, &self.memory.id)?.into();
        personal.state().folder
    }

    /// A poll does not wait for another process, and gets `None` instead.
    fn lock(&self, occasion: Occasion) -> Result<Option<DirectoryLock>> {
        ensure_directory(&self.memory.directory.join(DIRECTORY))?;
        let start = Instant::now();
        loop {
            let lock = DirectoryLock::try_acquire(&self.directory())?;
            if lock.is_some() || matches!(occasion, Occasion::Poll(_)) {
                return Ok(lock);
            }
            let why = "another process is still syncing with this remote";
            require(start.elapsed() < LOCK_TIMEOUT, ErrorKind::Io, why)?;
            sleep(LOCK_POLL_INTERVAL);
        }
    }
}

fn state_file(link_directory: &Path) -> StateFile<LinkState> {
    StateFile::new(
        link_directory.join("state.json"),
        "sync again, or delete the file",
    )
}

/// Checks the records of recent syncs of the store in `directory`. Returns each damaged file, with
/// an error that says what to do about it.
pub fn damaged_state_files(directory: &Path) -> Vec<(PathBuf, Error)> {
    let links = fs::read_dir(directory.join(DIRECTORY))
        .into_iter()
        .flatten();
    let damaged = links.filter_map(|link| state_file(&link.ok()?.path()).damage());
    damaged.collect()
}
