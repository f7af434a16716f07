//! The remotes that the user has accepted, as a map of last-writer-wins registers.
//!
//! The map is saved in `remotes/list.json` in the personal store. The entries that make sense on
//! another machine also replicate through the personal store, encrypted and without credentials.
//! Colleagues can write to neither copy.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::location::Location;
use crate::error::Error;
use crate::support::state_files::StateFile;
use crate::support::time::now_after;
use crate::sync::sharing::mirrored::Mirrored;
use crate::sync::sharing::names::PERSONAL;

/// The directory in a store for the list and the links.
pub const DIRECTORY: &str = "remotes";

/// A place through which a memory syncs.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Remote {
    /// The id of a shared memory, or [`PERSONAL`].
    pub memory: String,
    /// Where the files are.
    pub location: Location,
    /// Whether a remote of the personal memory also carries the shared ones, for the user's other
    /// machines.
    pub carries_shared: bool,
    /// Whether to use a git branch, for hosts that refuse other refs.
    pub uses_branch: bool,
}

impl Remote {
    /// Describes a remote that carries only the memory with this id.
    pub fn new(memory: &str, location: Location) -> Self {
        Self {
            memory: memory.into(),
            location,
            carries_shared: false,
            uses_branch: false,
        }
    }

    fn id(&self) -> String {
        format!("{}/{}", self.memory, self.location.id())
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    remote: Remote,
    is_removed: bool,
    /// In Unix milliseconds.
    written_at: i64,
}

impl Entry {
    /// The entry with the higher rank wins a merge.
    fn rank(&self) -> (i64, bool, bool, bool) {
        let remote = &self.remote;
        (
            self.written_at,
            self.is_removed,
            remote.carries_shared,
            remote.uses_branch,
        )
    }

    fn for_others(&self) -> Option<Self> {
        let mut entry = self.clone();
        entry.remote.location = self.remote.location.for_others()?;
        Some(entry)
    }
}

/// The remotes of all memories, including removed ones that other machines may still have.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct List(BTreeMap<String, Entry>);

impl List {
    /// Returns the remotes in use, in the order in which they were added.
    pub fn remotes(&self) -> Vec<&Remote> {
        let mut entries: Vec<_> = self.0.values().filter(|entry| !entry.is_removed).collect();
        entries.sort_by_key(|entry| entry.written_at);
        entries.into_iter().map(|entry| &entry.remote).collect()
    }

    /// Returns the list as it applies to a limited store, whose remotes carry no shared memories.
    pub fn without_carried_memories(mut self) -> Self {
        for entry in self.0.values_mut() {
            entry.remote.carries_shared = false;
        }
        self
    }

    /// Returns `remote` as the user has added it, even if they have removed it since.
    pub fn get(&self, remote: &Remote) -> Option<&Remote> {
        self.0.get(&remote.id()).map(|entry| &entry.remote)
    }

    /// Adds a remote, or replaces its options and credentials.
    pub fn add(&mut self, remote: Remote) {
        let previous = self.0.get(&remote.id()).map_or(0, |entry| entry.written_at);
        self.insert(remote, now_after(previous));
    }

    /// Adds a remote that another of the user's machines has added. That machine's entry replaces
    /// this one when it arrives.
    pub fn add_provisionally(&mut self, remote: Remote) {
        self.insert(remote, 0);
    }

    fn insert(&mut self, remote: Remote, written_at: i64) {
        let entry = Entry {
            remote,
            is_removed: false,
            written_at,
        };
        self.0.insert(entry.remote.id(), entry);
    }

    /// Removes a remote from all of the user's machines, and forgets its credentials.
    pub fn remove(&mut self, remote: &Remote) {
        let entry = self.0.remove(&remote.id());
        if let Some(mut entry) = entry.and_then(|entry| entry.for_others()) {
            entry.is_removed = true;
            entry.written_at = now_after(entry.written_at);
            self.0.insert(remote.id(), entry);
        }
    }

    /// Returns whether the user has never added a remote.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Drops the entries of the personal memory on this machine only, apart from `kept` if it is
    /// in use.
    pub fn forget_personal(&mut self, kept: Option<&Location>) {
        self.0.retain(
            |_,
             Entry {
                 remote, is_removed, ..
             }| {
                remote.memory != PERSONAL
                    || !*is_removed && kept.is_some_and(|kept| kept.is_same_place(&remote.location))
            },
        );
    }
}

impl Mirrored for List {
    type Entry = Entry;
    // Local paths and credentials stay on this machine.
    const IS_FULLY_REPLICATED: bool = false;

    fn file(directory: &Path) -> StateFile<Self> {
        let remedy = "delete the file and add each remote again";
        StateFile::with_checksum(directory, DIRECTORY, "list.json", remedy)
    }

    fn merged(&self, versions: Vec<(&str, &Entry)>) -> Self {
        let mut list = self.clone();
        for mut other in versions.iter().filter_map(|(_, entry)| entry.for_others()) {
            let id = other.remote.id();
            match list.0.get(&id) {
                Some(own) if own.rank() >= other.rank() => continue,
                // Keep this machine's credentials.
                Some(own) if !other.is_removed => {
                    other.remote.location = own.remote.location.clone();
                }
                _ => {}
            }
            list.0.insert(id, other);
        }
        list
    }

    fn for_others(&self) -> BTreeMap<String, Entry> {
        let entries = self.0.values().filter_map(Entry::for_others);
        entries.map(|entry| (entry.remote.id(), entry)).collect()
    }
}

/// Checks the list of remotes of the personal store in `directory`. If the file is damaged, returns
/// it with an error that says what to do about it.
pub fn damaged_file(directory: &Path) -> Option<(PathBuf, Error)> {
    List::file(directory).damage()
}
