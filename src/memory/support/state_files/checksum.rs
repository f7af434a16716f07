//! Detects that a state file was deleted, or replaced with another copy.
//!
//! A file under `checksums/` lists the hashes that the state file may have: one at rest, and both
//! the old and the new one during a write, so that a crash leaves no mismatch. It holds no content,
//! so removed credentials and erased data have no second copy.
//!
//! A state file that does not end with [`MARK`] was written without updating the checksum, so only
//! a file with that ending is compared.

use std::path::{Path, PathBuf};
use std::{fs, io};

use consilience::platform;

use super::plain::{ensure_directory, read_if_present, write_json};
use crate::error::{Context, Error, Result};
use crate::support::files::replace;

/// Apart from the directories of the state files, so that the loss of a whole one is noticed.
const DIRECTORY: &str = "checksums";
/// Ends each state file that was written with a checksum. JSON parsers skip it.
const MARK: &str = "\n";

/// The hash of a state file, or `None` for a missing file.
type Hash = Option<String>;

/// The checksum of one state file.
pub struct Checksum {
    store_directory: PathBuf,
    path: PathBuf,
}

/// A state file and its checksum, as they were read.
#[derive(PartialEq)]
pub struct Snapshot {
    pub content: Option<Vec<u8>>,
    /// Empty if the checksum is missing or unreadable. The state file then counts as it is.
    accepted: Vec<Hash>,
}

impl Snapshot {
    fn is_accepted(&self) -> bool {
        match self.content.as_deref() {
            Some(content) if !content.ends_with(MARK.as_bytes()) => true,
            content => self.accepted.is_empty() || self.accepted.contains(&hash(content)),
        }
    }

    /// Returns the content of the state file, unless the checksum accepts that content alone.
    pub fn unrecorded(&self) -> Option<&[u8]> {
        let content = self.content.as_deref();
        content.filter(|_| self.accepted != [hash(content)])
    }
}

impl Checksum {
    /// Refers to the checksum of the file `directory/name` of a store. Reads nothing.
    pub fn new(store_directory: &Path, directory: &str, name: &str) -> Self {
        Self {
            store_directory: store_directory.into(),
            path: store_directory
                .join(DIRECTORY)
                .join(format!("{directory}-{name}")),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads `file` without a lock. Fails if it does not match the checksum.
    pub fn read(&self, file: &Path) -> Result<Snapshot> {
        let mut previous = None;
        loop {
            let content = read_if_present(file)?;
            let accepted = fs::read(&self.path).unwrap_or_default();
            let accepted = serde_json::from_slice(&accepted).unwrap_or_default();
            let snapshot = Snapshot { content, accepted };
            if snapshot.is_accepted() {
                return Ok(snapshot);
            }

            // A write between the two reads causes a mismatch too, but not the same one twice.
            if previous.as_ref() == Some(&snapshot) {
                return Err(self.mismatch(file, &snapshot));
            }
            previous = Some(snapshot);
        }
    }

    fn mismatch(&self, file: &Path, snapshot: &Snapshot) -> Error {
        let (file, checksum) = (file.display(), self.path.display());
        let message = match snapshot.content {
            Some(_) => format!(
                "{file} does not match its checksum, and may be an older copy: restore the latest \
                 copy, or review the file and delete {checksum} to accept it"
            ),
            None => format!(
                "{file} is missing: restore the latest copy, or delete {checksum} to continue \
                 without its settings"
            ),
        };
        io::Error::new(io::ErrorKind::InvalidData, message).into()
    }

    /// Replaces `file` and its checksum. The caller must hold the lock of the file's directory.
    pub fn write(&self, file: &Path, json: &str) -> Result<()> {
        let directory = self.store_directory.join(DIRECTORY);
        ensure_directory(&directory)?;
        platform::remove_leftovers(&directory);
        // The file's directory may be new, and must survive each power cut that the checksum does.
        platform::if_supported(platform::sync_directory(&self.store_directory))
            .context(self.store_directory.display())?;

        let content = format!("{}{MARK}", json.trim_end());
        let old = hash(read_if_present(file)?.as_deref());
        let new = hash(Some(content.as_bytes()));
        if old != new {
            write_json(&self.path, &[&old, &new])?;
            replace(file, &content).context(file.display())?;
        }
        write_json(&self.path, &[new])
    }
}

fn hash(content: Option<&[u8]>) -> Hash {
    content.map(|content| blake3::hash(content).to_string())
}
