//! Syncs one memory with one remote, and records the outcome.
//!
//! The directory of a link, `remotes/HASH` in the memory's store, holds a lock, the outcome in
//! `state.json`, and for git a bare repository and a checkout, which are only caches.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use consilience::exchange::{Exchanged, Exchanger, SpaceFilter};
use consilience::{ErrorReason, Store, platform};

use super::git::GitRemote;
use super::list::{DIRECTORY, List, Remote};
use super::location::Place;
use super::state::{LinkState, Occasion};
use crate::error::{Error, ErrorKind, Result, require};
use crate::sharing::PERSONAL;
use crate::support::state_files::{DirectoryLock, ensure_directory, read_json, write_json};
use crate::support::store::default_if;

const STATE_FILE: &str = "state.json";
/// How often an idle link looks for the changes of others. Git hosts limit the rate of requests.
const GIT_INTERVAL: Duration = Duration::from_mins(3);
const FOLDER_INTERVAL: Duration = Duration::from_secs(15);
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

/// An exchanger for the directory of each link. It remembers which files it has authenticated.
pub type Exchangers = BTreeMap<PathBuf, Exchanger>;

/// One memory, and one remote that carries it.
#[derive(Clone, Debug)]
pub struct Link {
    memory: MemoryInfo,
    remote: Remote,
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
        read_json(&self.directory().join(STATE_FILE)).unwrap_or_default()
    }

    pub(super) fn directory(&self) -> PathBuf {
        self.memory
            .directory
            .join(DIRECTORY)
            .join(self.remote.location.id())
    }

    /// Syncs `store`, which holds the memory. Returns `None` if no sync is due.
    pub(super) fn sync(
        &self,
        store: &Store,
        exchangers: &mut Exchangers,
        occasion: Occasion,
        cancelled: &AtomicBool,
    ) -> Result<Option<Exchanged>> {
        let Some(_lock) = self.lock(occasion)? else {
            return Ok(None);
        };
        let directory = self.directory();
        let (git, folder, interval) = match &self.remote.location.0 {
            Place::Git(url) => {
                let git = GitRemote::new(
                    url,
                    &self.memory.id,
                    self.remote.uses_branch,
                    &directory,
                    cancelled,
                );
                let checkout = git.checkout_directory();
                (Some(git), checkout, GIT_INTERVAL)
            }
            Place::Folder(path) => (None, path.clone(), FOLDER_INTERVAL),
        };

        let mut state = self.state();
        let mut attempt = || -> Result<_> {
            let exchanger = match exchangers.entry(directory.clone()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Exchanger::new(store, &folder, None, None)?),
            };
            exchanger.set_filter(space_filter(store)?);
            let digest = exchanger.store_digest()?.to_string();
            if !state.is_due(occasion, &digest, interval, SystemTime::now()) {
                return Ok(None);
            }

            let outcome = match &git {
                Some(git) => git.sync(exchanger),
                None => exchanger.run().map_err(Into::into),
            };
            let mut outcome = check_key(outcome)?;
            for problem in &mut outcome.problems {
                *problem = problem.replacen(&format!("{}: ", folder.display()), "", 1);
            }
            Ok(Some((digest, outcome)))
        };
        let Some(result) = attempt().transpose() else {
            return Ok(None);
        };

        let digest = result.as_ref().map(|(digest, _)| digest.clone());
        state.record(digest.map_err(Error::to_string), SystemTime::now());
        let saved = write_json(&directory.join(STATE_FILE), &state);
        if result.is_err() {
            // Its store may have been closed.
            exchangers.remove(&directory);
        }
        result.and_then(|(_, outcome)| saved.map(|()| Some(outcome)))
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

/// A remote carries only the spaces that both the saved settings and the running node allow.
fn space_filter(store: &Store) -> Result<Option<SpaceFilter>> {
    let saved = store.cluster().saved_spaces()?;
    let running = default_if(
        consilience::ErrorKind::NotConnected,
        store.cluster().space_filter(),
    )?;
    if saved.chosen.is_none() && saved.paused.is_empty() && running.is_none() {
        return Ok(None);
    }
    Ok(Some(Box::new(move |space| {
        saved.includes(space)
            && running
                .as_ref()
                .is_none_or(|running| running.contains(space))
    })))
}

/// Fails unless the other machines at the remote use the same key as this one.
fn check_key(result: Result<Exchanged>) -> Result<Exchanged> {
    match result {
        Err(error) if error.reason() == Some(ErrorReason::OtherKey) => Err(Error::new(
            ErrorKind::Store(consilience::ErrorKind::OtherCluster),
            "the remote holds a personal memory with another key: if it is yours, join with a \
             ticket from `consilience invite` on a machine that uses it. If the key was replaced, \
             add the remote on the machine that replaced it, or use an empty remote",
        )),
        Ok(outcome) if outcome.has_outdated_key => Err(Error::new(
            ErrorKind::Unreachable,
            "another machine has replaced the key, so nothing was sent or received: join with a \
             new ticket",
        )),
        result => result,
    }
}
