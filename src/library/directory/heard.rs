//! Records which peers and folders a store has asked for its lost patterns.
//!
//! A loss can be accepted once all of them have answered. If the file is missing or damaged, or two
//! processes overwrite each other, too few sources count as heard.
//!
//! A healthy replica can receive lost data after it has answered. The sender then has that data
//! too, unless it has been damaged or has dropped the space since. The first answer of such a peer
//! therefore cancels those of the healthy replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fs, io, path};

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::digest;
use consilience_crdt::replica::LossId;
use serde::{Deserialize, Serialize};

use super::private_file::PrivateFile;
use crate::concurrency::lock;

const FILE: &str = "heard.json";
/// Held while this process updates the file, which all links do at once.
static UPDATE: Mutex<()> = Mutex::new(());

/// For the digest of each space's name, the number up to which a source has answered for its
/// [`Heard::asked`] parts.
type Answers = BTreeMap<String, usize>;

/// Somewhere that lost patterns can come from.
pub enum Source {
    /// The peer with this id, which has a healthy replica.
    Replica(String),
    /// The peer with this id, whose replica is damaged or which has none.
    OtherPeer(String),
    /// A peer that the operator has given up.
    Forgotten(String),
    /// A shared folder, or the checkout of a git remote.
    Folder(PathBuf),
}

impl Source {
    /// The peer with this id, as the source of `answer`.
    #[cfg(any(feature = "net", feature = "internals"))]
    pub fn of(peer: String, answer: &consilience_crdt::replica::Answer) -> Self {
        if answer.is_peer_damaged {
            Self::OtherPeer(peer)
        } else {
            Self::Replica(peer)
        }
    }
}

/// The content of the file.
#[derive(Default, Serialize, Deserialize)]
pub struct Heard {
    /// For the digest of each space's name, the parts of its losses, numbered in the order in
    /// which they were first asked for.
    asked: BTreeMap<String, BTreeMap<u64, usize>>,
    /// The highest of those numbers so far.
    last_number: usize,
    replicas: BTreeMap<String, Answers>,
    other_peers: BTreeMap<String, Answers>,
    /// By absolute path.
    folders: BTreeMap<PathBuf, Answers>,
}

impl Heard {
    /// Reads the file of the store in `directory`.
    pub fn read(directory: &Path) -> Self {
        file(directory).read_json("").unwrap_or_default()
    }

    /// Records that `source` has answered about these spaces, each with the id of its loss. After a
    /// failure, the source is asked again.
    #[cfg(any(feature = "exchange", feature = "net", feature = "internals"))]
    pub fn record(directory: &Path, source: &Source, losses: &[(SpaceName, LossId)]) {
        if let Err(error) = Self::try_record(directory, source, losses) {
            tracing::debug!(%error, "cannot record who was asked for lost patterns");
        }
    }

    /// Like [`Heard::record`], but returns the error.
    pub fn try_record(
        directory: &Path,
        source: &Source,
        losses: &[(SpaceName, LossId)],
    ) -> io::Result<()> {
        if losses.is_empty() {
            return Ok(());
        }
        let _update = lock(&UPDATE);
        let mut heard = Self::read(directory);
        let mut has_changed = false;
        for (space, loss) in losses {
            has_changed |= heard.insert(source, &key(space), loss);
        }
        if has_changed {
            file(directory).write_json(&heard)?;
        }
        Ok(())
    }

    /// Returns whether anything has changed.
    fn insert(&mut self, source: &Source, space: &str, loss: &LossId) -> bool {
        let asked = self.asked.entry(space.into()).or_default();
        // A restored pattern can be lost again, and then needs new answers.
        let current = BTreeSet::from_iter(loss.iter());
        let count = asked.len();
        asked.retain(|part, _| current.contains(part));
        let has_shrunk = asked.len() < count;

        let mut needed = 0;
        for part in current {
            let number = asked.entry(*part).or_insert_with(|| {
                self.last_number += 1;
                self.last_number
            });
            needed = needed.max(*number);
        }

        let recorded = match source {
            Source::Replica(id) => self.replicas.entry(id.clone()).or_default(),
            Source::OtherPeer(id) | Source::Forgotten(id) => {
                self.other_peers.entry(id.clone()).or_default()
            }
            Source::Folder(path) => self.folders.entry(absolute(path)).or_default(),
        };
        if recorded.get(space) >= Some(&needed) {
            return has_shrunk;
        }
        recorded.insert(space.into(), needed);

        match source {
            Source::Replica(id) if let Some(outdated) = self.other_peers.get_mut(id) => {
                outdated.remove(space);
            }
            Source::OtherPeer(_) => {
                for outdated in self.replicas.values_mut() {
                    outdated.remove(space);
                }
            }
            _ => {}
        }
        true
    }

    /// Deletes the file, once nothing is lost any more.
    pub fn clear(directory: &Path) {
        let _ = fs::remove_file(directory.join(FILE));
    }

    /// The ids of the peers that have answered about any loss. Some can occur twice.
    #[cfg(feature = "net")]
    pub fn peers(&self) -> impl Iterator<Item = &str> {
        let ids = self.replicas.keys().chain(self.other_peers.keys());
        ids.map(String::as_str)
    }

    /// Whether the peer with this id has answered about a loss.
    pub fn has_peer(&self, id: &str, space: &SpaceName, loss: &LossId) -> bool {
        let answers = [self.replicas.get(id), self.other_peers.get(id)];
        answers
            .into_iter()
            .flatten()
            .any(|losses| self.includes(losses, space, loss))
    }

    /// Whether a folder has answered about a loss: one in `parent`, or any if that is `None`.
    pub fn has_folder(&self, parent: Option<&Path>, space: &SpaceName, loss: &LossId) -> bool {
        let parent = parent.map_or_default(absolute);
        let mut folders = self.folders.iter();
        folders
            .any(|(path, losses)| path.starts_with(&parent) && self.includes(losses, space, loss))
    }

    fn includes(&self, answers: &Answers, space: &SpaceName, loss: &LossId) -> bool {
        let space = key(space);
        let (Some(count), Some(asked)) = (answers.get(&space), self.asked.get(&space)) else {
            return false;
        };
        let is_answered = |part| matches!(asked.get(part), Some(number) if number <= count);
        loss.iter().all(is_answered)
    }
}

fn file(directory: &Path) -> PrivateFile {
    PrivateFile::new(Some(directory.join(FILE)))
}

fn key(space: &SpaceName) -> String {
    digest(space.as_str().as_bytes()).to_string()
}

fn absolute(path: &Path) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
