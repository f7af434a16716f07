//! Decides whether a store withholds its beliefs until its first sync.
//!
//! A store that has configured peers and has never synced may be the replacement for a lost one,
//! and then does not know which beliefs were removed. The exception is a **standalone** store: one
//! that has served a feed while its settings named no peers. An empty file records that, so a dump
//! does not pass it on.

use std::path::PathBuf;

use super::Store;
use crate::concurrency::lock;
use crate::directory::PrivateFile;
use crate::error::{ErrorKind, Result};
use crate::process::NetworkCall;

const STANDALONE: &str = "standalone";

impl Store {
    /// Whether this store has configured peers, has not synced with any yet, and is not standalone.
    pub(crate) fn awaits_first_sync(&self) -> Result<bool> {
        if lock(&self.0.first_sync).is_awaited == Some(false) {
            return Ok(false);
        }
        let is_awaited = match self.network(&NetworkCall::awaits_first_sync()) {
            Err(error) if error.kind() == ErrorKind::NotConnected => return Ok(false),
            is_new => is_new? && !matches!(self.standalone_file(), Some(file) if file.exists()),
        };
        lock(&self.0.first_sync).is_awaited = Some(is_awaited);
        Ok(is_awaited)
    }

    /// Whether a reader in this process has asked for beliefs, and must wait for the first sync.
    pub(crate) fn withholds_beliefs(&self) -> Result<bool> {
        let was_asked = lock(&self.0.first_sync).is_awaited.is_some();
        Ok(was_asked && self.awaits_first_sync()?)
    }

    /// Notes that a server has applied its connection settings.
    pub(crate) fn note_settings(&self, has_peers: bool) {
        lock(&self.0.first_sync).is_standalone_unrecorded = !has_peers;
    }

    /// Notes that a feed is in use. The first call under settings without peers waits for the disk.
    pub(crate) fn note_feed(&self) {
        if !lock(&self.0.first_sync).is_standalone_unrecorded {
            return;
        }
        // Peers from earlier settings can still be in force.
        if self.awaits_first_sync() != Ok(false) {
            return;
        }

        let missing = self.standalone_file().filter(|file| !file.exists());
        match PrivateFile::new(missing).write(&[]) {
            Ok(()) => lock(&self.0.first_sync).is_standalone_unrecorded = false,
            Err(error) => tracing::warn!(%error, "cannot record that the store has no peers"),
        }
    }

    fn standalone_file(&self) -> Option<PathBuf> {
        Some(self.directory()?.join(STANDALONE))
    }
}
