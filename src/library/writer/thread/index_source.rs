//! Where the writer thread finds the index of a store.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::storage::{Checkpoint, Index, MemoryIndex, Memtable, SledIndex};

/// Where the index of a store comes from: an open index, or a directory to open it in.
pub enum IndexSource {
    Open(Arc<dyn Index>),
    Directory {
        path: PathBuf,
        is_read_only: bool,
        /// Called when the process becomes long-running.
        on_long_running: Box<dyn Fn() + Send>,
    },
}

impl IndexSource {
    /// The directory of the store, unless it is in memory or read-only.
    pub(in crate::writer) fn writable_store(&self) -> Option<&Path> {
        match self {
            Self::Directory {
                path,
                is_read_only: false,
                ..
            } => path.parent(),
            _ => None,
        }
    }

    /// Deletes an unusable checkpoint, so that the next long-running process writes a new one on
    /// exit.
    pub(in crate::writer) fn delete_checkpoint(&self) {
        if let Self::Directory {
            path,
            is_read_only: false,
            ..
        } = self
            && let Err(error) = Checkpoint::delete(path)
        {
            tracing::debug!(%error, "cannot delete the unusable index checkpoint");
        }
    }

    /// Opens the full index. If its files can be replaced, also returns the layer that does so.
    pub(super) fn open(&self) -> (Arc<dyn Index>, Option<Arc<SledIndex>>) {
        match self {
            Self::Open(index) => (index.clone(), None),
            Self::Directory {
                is_read_only: true, ..
            } => (Arc::new(MemoryIndex::default()), None),
            Self::Directory {
                path,
                on_long_running,
                ..
            } => {
                on_long_running();
                let sled = Arc::new(SledIndex::open(path).unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot write the index; keeping it in memory until it can be written");
                    SledIndex::in_memory(path)
                }));
                (Arc::new(Memtable::new(sled.clone())), Some(sled))
            }
        }
    }
}

/// Returns an empty index in memory, to use in place of one that has failed and buffers no rows.
pub(super) fn fall_back_to_memory(sled: Option<&Arc<SledIndex>>) -> Arc<dyn Index> {
    let Some(sled) = sled else {
        return Arc::new(MemoryIndex::default());
    };
    sled.fall_back_to_memory();
    Arc::new(Memtable::new(sled.clone()))
}
