//! Where the writer thread finds the index of a store.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::storage::{BufferedIndex, Checkpoint, Index, MemoryIndex, SledIndex};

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

    pub(super) fn open(&self) -> Arc<dyn Index> {
        match self {
            Self::Open(index) => index.clone(),
            Self::Directory {
                is_read_only: true, ..
            } => Arc::new(MemoryIndex::default()),
            Self::Directory {
                path,
                on_long_running,
                ..
            } => {
                on_long_running();
                match SledIndex::open(path) {
                    Ok(index) => Arc::new(BufferedIndex::new(index)),
                    Err(error) => {
                        tracing::warn!(%error, "cannot write the index; keeping it in memory until it can be written");
                        Arc::new(MemoryIndex::default())
                    }
                }
            }
        }
    }
}
