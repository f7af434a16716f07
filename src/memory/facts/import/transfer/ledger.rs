//! The local record of which files this machine has imported.
//!
//! Episodes identify a file by a random tag, so that other nodes never learn its path. The ledger
//! maps tags to paths. It is the directory `imports` in the store, and is neither replicated nor
//! dumped. Each import that sees new files adds one JSON file. Only a move of those files, or an
//! erasure, rewrites it.
//!
//! An erasure replaces each path that nothing cites with a salted hash. The file thus keeps its
//! tag, under which its erased lines are retired.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use consilience::{Space, Store};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::{Context, Error, Result};
use crate::graph::import_episodes::{TAG_LEN, import_episodes};
use crate::support::state_files::{DirectoryLock, StateFile};

/// The files that this machine has imported, for
/// [`Memory::import_tracked`](crate::Memory::import_tracked).
#[derive(Debug)]
pub struct ImportLedger {
    directory: PathBuf,
    /// The id of this store's replica. A clone ignores the original's records once it has its own.
    pub(super) replica: String,
}

/// Some of the files that were imported into one space.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Records {
    replica: String,
    space: String,
    /// The paths of the files, by tag.
    pub files: BTreeMap<String, PathBuf>,
    /// The tags of files that an unrelated file has replaced. Their facts are never retracted.
    pub released: BTreeSet<String>,
    /// The mount point of each file that is not on the root file system, by tag.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mounts: BTreeMap<String, PathBuf>,
    /// The [digests](Records::digest) of the paths that an erasure has pruned, by tag.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pruned: BTreeMap<String, String>,
}

impl ImportLedger {
    /// Returns the ledger of `store`, which was opened from `directory`. Creates no files.
    ///
    /// Fails if the status of the store cannot be read.
    pub fn open(store: &Store, directory: &Path) -> Result<Self> {
        Ok(Self {
            directory: directory.join("imports"),
            replica: store.status_without_roots()?.replica,
        })
    }

    /// Returns each record that cannot be parsed, with an error that says what to do about it.
    pub fn damaged_files(&self) -> Vec<(PathBuf, Error)> {
        let files = self.state_files().unwrap_or_default();
        files.into_iter().filter_map(StateFile::damage).collect()
    }

    fn state_files(&self) -> io::Result<Vec<StateFile<Records>>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut files = Vec::new();
        for entry in entries {
            let path = entry?.path();
            if path.extension() == Some("json".as_ref()) {
                files.push(state_file(path));
            }
        }
        Ok(files)
    }

    /// Returns the paths of the files that were imported into `space`, by tag.
    pub(crate) fn files(&self, space: &Space) -> Result<BTreeMap<String, PathBuf>> {
        Ok(self.read(space)?.files)
    }

    /// Returns all records of imports into `space`, without the released files.
    pub(super) fn read(&self, space: &Space) -> Result<Records> {
        let mut all = self.empty(space);
        for (_, records) in self.stored(space.name())? {
            if records.replica == self.replica {
                all.files.extend(records.files);
                all.released.extend(records.released);
                all.mounts.extend(records.mounts);
                all.pruned.extend(records.pruned);
            }
        }
        let is_tracked = |tag: &String| tag.len() == TAG_LEN && !all.released.contains(tag);
        all.files.retain(|tag, _| is_tracked(tag));
        all.pruned.retain(|tag, _| is_tracked(tag));
        Ok(all)
    }

    /// Reads the JSON files that any replica has written about a space.
    fn stored(&self, space: &str) -> Result<Vec<(StateFile<Records>, Records)>> {
        let mut stored = Vec::new();
        for file in self.state_files().context(self.directory.display())? {
            let records = file.read()?;
            if records.space == space {
                stored.push((file, records));
            }
        }
        Ok(stored)
    }

    /// Forgets the paths of the files that nothing in `space` or its trash cites. Call it after an
    /// erasure. Reads all patterns if any file was imported into the space.
    pub fn prune(&self, space: &Space) -> Result<()> {
        if !self.directory.exists() {
            return Ok(());
        }
        let _lock = DirectoryLock::acquire(&self.directory)?;
        let stored = self.stored(space.name())?;
        if stored.iter().all(|(_, records)| records.files.is_empty()) {
            return Ok(());
        }

        let live = space.readable().snapshot()?;
        let trash = space.readable().trash().list()?;
        let deleted = trash.iter().map(|deletion| &deletion.pattern);
        let episodes = live
            .values()
            .map(AsRef::as_ref)
            .chain(deleted)
            .flat_map(import_episodes);
        let cited: BTreeSet<&str> = episodes.filter_map(|episode| episode.tag).collect();

        for (saved, before) in stored {
            let mut records = before.clone();
            for (tag, file) in &before.files {
                if !cited.contains(tag.as_str()) {
                    records.remove(tag);
                    records.pruned.insert(tag.clone(), before.digest(file));
                }
            }
            if records != before {
                saved.write(&records)?;
            }
        }
        Ok(())
    }

    /// Returns a message for each file on this machine that one of these facts was imported from.
    /// Call it before erasing them. Anything that cannot be read is left out.
    pub fn erasure_warnings(
        &self,
        space: &Space,
        ids: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Vec<String> {
        let files = self.files(space).unwrap_or_default();
        let tombstones = space.replication().tombstones().unwrap_or_default();
        let mut paths = BTreeSet::new();
        for id in ids {
            for pattern in tombstones
                .iter()
                .chain([space])
                .filter_map(|space| space.find(id.as_ref()).ok()?)
            {
                paths.extend(
                    import_episodes(&pattern).filter_map(|episode| files.get(episode.tag?)),
                );
            }
        }
        paths.retain(|path| path.exists());
        paths
            .iter()
            .map(|path| {
                format!(
                    "the text was imported from {}: delete it there too",
                    path.display()
                )
            })
            .collect()
    }

    /// Returns the records of no files, for an import into `space`.
    pub(super) fn empty(&self, space: &Space) -> Records {
        Records {
            replica: self.replica.clone(),
            space: space.name().into(),
            ..Records::default()
        }
    }

    /// Durably records the files of `current` whose tags are wanted. Writes only what has changed.
    pub(super) fn record(&self, current: &Records, is_wanted: impl Fn(&str) -> bool) -> Result<()> {
        let mut new = current.clone();
        new.files.retain(|tag, _| is_wanted(tag));
        new.mounts.retain(|tag, _| is_wanted(tag));
        if new.files.is_empty() {
            return Ok(());
        }

        consilience::platform::create_store_directories(&self.directory)
            .context(self.directory.display())?;
        let _lock = DirectoryLock::acquire(&self.directory)?;
        // Each tag stays in its JSON file, because those are read in no particular order.
        for (saved, before) in self.stored(&current.space)? {
            let mut records = before.clone();
            for tag in before.files.keys().chain(before.pruned.keys()) {
                if let Some(file) = new.files.remove_entry(tag) {
                    records.remove(tag);
                    records.files.extend([file]);
                    records.mounts.extend(new.mounts.remove_entry(tag));
                }
            }
            if records != before {
                saved.write(&records)?;
            }
        }

        match new.files.keys().next() {
            Some(tag) => state_file(self.directory.join(format!("{tag}.json"))).write(&new),
            None => Ok(()),
        }
    }
}

impl Records {
    /// Hashes a path, salted with the random id of the replica.
    pub fn digest(&self, path: &Path) -> String {
        let content = json!([self.replica, path.to_str()]).to_string();
        blake3::hash(content.as_bytes()).to_string()
    }

    fn remove(&mut self, tag: &str) {
        self.files.remove(tag);
        self.mounts.remove(tag);
        self.pruned.remove(tag);
    }
}

/// Returns the tag for a file that is imported for the first time.
pub fn new_tag() -> Result<String> {
    let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(format!("{random:0TAG_LEN$x}"))
}

fn state_file(path: PathBuf) -> StateFile<Records> {
    let remedy = "delete it, and later imports retract nothing that the recorded files added";
    StateFile::new(path, remedy)
}
