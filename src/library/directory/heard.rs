//! Records which peers and folders a store has asked for its lost patterns.
//!
//! The file is advisory: it only tells the operator whether accepting a loss is safe yet. If it is
//! missing or damaged, or two processes overwrite each other, too few sources count as heard.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, path};

use consilience_crdt::model::codec::digest;
use consilience_crdt::model::{Digest, SpaceName};
use serde::{Deserialize, Serialize};

use super::private_file::PrivateFile;

const FILE: &str = "heard.json";

/// The id of the loss that a source was asked about, by the digest of the space's name. Both are in
/// hexadecimal.
type Losses = BTreeMap<String, String>;

/// Somewhere that lost patterns can come from.
pub enum Source {
    /// The peer with this id.
    Peer(String),
    /// A shared folder, or the checkout of a git remote.
    Folder(PathBuf),
}

/// The content of the file.
#[derive(Default, Serialize, Deserialize)]
pub struct Heard {
    peers: BTreeMap<String, Losses>,
    /// By absolute path.
    folders: BTreeMap<PathBuf, Losses>,
}

impl Heard {
    /// Reads the file of the store in `directory`.
    pub fn read(directory: &Path) -> Self {
        file(directory).read_json("").unwrap_or_default()
    }

    /// Records that `source` has answered about these spaces, each with the id of its loss.
    pub fn record(directory: &Path, source: Source, losses: &[(SpaceName, Digest)]) {
        if losses.is_empty() {
            return;
        }
        let mut heard = Self::read(directory);
        let recorded = match source {
            Source::Peer(id) => heard.peers.entry(id).or_default(),
            Source::Folder(path) => heard.folders.entry(absolute(&path)).or_default(),
        };

        let mut has_changed = false;
        for (space, loss) in losses {
            let loss = loss.to_string();
            has_changed |= recorded.insert(key(space), loss.clone()) != Some(loss);
        }
        if has_changed && let Err(error) = file(directory).write_json(&heard) {
            tracing::debug!(%error, "cannot record who was asked for lost patterns");
        }
    }

    /// Deletes the file, once nothing is lost any more.
    pub fn clear(directory: &Path) {
        // Its ids match no later loss, so a file that stays does no harm.
        let _ = fs::remove_file(directory.join(FILE));
    }

    /// Whether the peer with this id has answered about a loss.
    pub fn has_peer(&self, id: &str, space: &SpaceName, loss: Digest) -> bool {
        matches!(self.peers.get(id), Some(losses) if includes(losses, space, loss))
    }

    /// Whether a folder has answered about a loss: one in `parent`, or any if that is `None`.
    pub fn has_folder(&self, parent: Option<&Path>, space: &SpaceName, loss: Digest) -> bool {
        let parent = parent.map_or_default(absolute);
        let mut folders = self.folders.iter();
        folders.any(|(path, losses)| path.starts_with(&parent) && includes(losses, space, loss))
    }
}

fn file(directory: &Path) -> PrivateFile {
    PrivateFile::new(Some(directory.join(FILE)))
}

fn key(space: &SpaceName) -> String {
    digest(space.as_str().as_bytes()).to_string()
}

fn includes(losses: &Losses, space: &SpaceName, loss: Digest) -> bool {
    losses.get(&key(space)) == Some(&loss.to_string())
}

fn absolute(path: &Path) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
