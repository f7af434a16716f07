//! The status of a store and of its spaces.

use std::collections::BTreeSet;
use std::path::PathBuf;

use consilience_crdt::model::{Digest, ReplicaId, SpaceName};
use serde::{Deserialize, Serialize};

use crate::directory::Incarnation;
use crate::error::Result;
use crate::writer::unless_dropped;

/// A summary of a store's contents and health.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The id of this replica: the author of its opinions.
    pub replica: String,
    /// The store's directory, or `None` if the store is in memory.
    pub folder: Option<PathBuf>,
    /// Whether the store's directory is read-only.
    pub is_read_only: bool,
    /// The error of the last disk write, or `None` if it succeeded.
    pub write_failure: Option<String>,
    /// The size of the log, in bytes. It contains all patterns.
    pub log_bytes: u64,
    /// The status of each space. Hidden internal spaces are listed only while they have losses.
    pub spaces: Vec<SpaceStatus>,
}

/// A [`Status`] for which no pattern had to be read.
#[derive(Serialize, Deserialize)]
pub struct QuickStatus {
    pub status: Status,
    /// The spaces whose root is all zeros, because a large pattern would have to be hashed first.
    pub unknown_roots: BTreeSet<SpaceName>,
}

impl QuickStatus {
    /// Fills in the unknown roots with `totals`, and leaves out the spaces that were just dropped.
    pub fn with_roots(
        self,
        totals: impl Fn(&SpaceName) -> Result<(Digest, usize)>,
    ) -> Result<Status> {
        let mut status = self.status;
        for mut space in std::mem::take(&mut status.spaces) {
            if self.unknown_roots.contains(&space.name) {
                let Some((root, _)) = unless_dropped(totals(&space.name))? else {
                    continue;
                };
                space.root = root;
            }
            status.spaces.push(space);
        }
        Ok(status)
    }
}

/// A summary of a space's contents and health.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SpaceStatus {
    /// The name of the space.
    pub name: SpaceName,
    /// The number of patterns.
    pub patterns: usize,
    /// See [`Replication::root`](crate::Replication::root).
    pub root: Digest,
    /// The number of events that this replica has applied, both local and remote.
    pub events: u64,
    /// The number of unreadable patterns that no peer has restored yet.
    pub lost: usize,
    /// The number of forks. A fork occurs when a writing process or virtual machine is cloned, or
    /// resumed from a memory snapshot. No data is lost.
    pub forks: usize,
}

/// The replica id of a store and its recent incarnations.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Incarnations {
    /// The replica id, which is the author of the store's opinions.
    pub replica: ReplicaId,
    /// The beginning of each incarnation (first use after a move, copy or reboot), oldest first.
    pub starts: Vec<Incarnation>,
}
