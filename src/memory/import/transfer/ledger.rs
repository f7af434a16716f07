//! The local record of which files this machine has imported.
//!
//! Episodes identify a file by a random tag, so that other nodes never learn its path. The ledger
//! maps tags to paths. It is the directory `imports` in the store, and is neither replicated nor
//! dumped. Each import that sees new files adds one JSON file, so concurrent imports need no lock.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use consilience::{Space, Store};
use serde::{Deserialize, Serialize};

use crate::error::{Context, Error, Result};
use crate::graph::import_episodes::{TAG_LEN, import_episodes};
use crate::support::files::replace;

/// The files that this machine has imported, for
/// [`Memory::import_tracked`](crate::Memory::import_tracked).
pub struct ImportLedger {
    directory: PathBuf,
    /// The id of this store's replica. A clone ignores the original's records once it has its own.
    pub(super) replica: String,
}

/// The changes that one import makes to the ledger.
#[derive(Default, Serialize, Deserialize)]
pub struct Update {
    replica: String,
    space: String,
    /// The paths of new files, by tag.
    pub files: BTreeMap<String, PathBuf>,
    /// The tags of files that an unrelated file has replaced. Their facts are never retracted.
    pub released: BTreeSet<String>,
}

impl ImportLedger {
    /// Returns the ledger of `store`, which was opened from `directory`. Creates no files.
    ///
    /// Fails if the status of the store cannot be read.
    pub fn open(store: &Store, directory: &Path) -> Result<Self> {
        Ok(Self {
            directory: directory.join("imports"),
            replica: store.status()?.replica,
        })
    }

    /// Returns each record that cannot be parsed, with an error that says what to do about it.
    pub fn damaged_files(&self) -> Vec<(PathBuf, Error)> {
        let hint = "delete it, and later imports retract nothing that the recorded files added";
        let entries = fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten();
        let damaged = entries.map(|entry| entry.path()).filter_map(|path| {
            path.extension().filter(|extension| *extension == "json")?;
            let error = match read_update(&path) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return None,
                result => result
                    .context(format_args!("{} is damaged", path.display()))
                    .err()?,
            };
            Some((path, error.with_hint(hint)))
        });
        damaged.collect()
    }

    /// Returns the paths of the files that were imported into `space`, by tag.
    pub(crate) fn files(&self, space: &Space) -> Result<BTreeMap<String, PathBuf>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
            entries => entries.context(self.directory.display())?,
        };

        let mut files = BTreeMap::new();
        let mut released = BTreeSet::new();
        for entry in entries {
            let path = entry.context(self.directory.display())?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let update = read_update(&path).context(format_args!(
                "cannot read the record of earlier imports in {}",
                path.display()
            ))?;
            if update.replica == self.replica && update.space == space.name() {
                files.extend(update.files);
                released.extend(update.released);
            }
        }
        files.retain(|tag, _| tag.len() == TAG_LEN && !released.contains(tag));
        Ok(files)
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
                .filter_map(|space| space.get(id.as_ref()).ok()?)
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

    /// Returns an empty update for an import into `space`.
    pub(super) fn new_update(&self, space: &Space) -> Update {
        Update {
            replica: self.replica.clone(),
            space: space.name().into(),
            ..Update::default()
        }
    }

    /// Writes an update durably, unless it has no new files.
    pub(super) fn record(&self, update: &Update) -> Result<()> {
        let Some(unique_name) = update.files.keys().next() else {
            return Ok(());
        };
        let path = self.directory.join(format!("{unique_name}.json"));
        let content = serde_json::to_string(update).map_err(io::Error::from)?;
        replace(&path, &content).context(path.display())
    }
}

impl Update {
    /// Adds a file, and returns its new tag.
    pub fn add(&mut self, path: &Path) -> Result<String> {
        let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let tag = format!("{random:0TAG_LEN$x}");
        self.files.insert(tag.clone(), path.into());
        Ok(tag)
    }
}

fn read_update(path: &Path) -> io::Result<Update> {
    let file = io::BufReader::new(fs::File::open(path)?);
    Ok(serde_json::from_reader(file)?)
}
