//! Starts the network of a store: at once, on demand, or when its key file becomes usable.

use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use super::error::cannot_start;
use super::handle::Handle;
use super::persist::Files;
use super::settings::Settings;
use crate::process::{Local, PreparedNetwork};
use crate::spaces::SavedSpaces;
use crate::writer::{Error, ErrorReason, Result, lock};

/// How often a node without a key looks at its key file, which costs a few small reads.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Everything that is needed to start a network. Does not keep the store open.
pub struct Launcher {
    store: Weak<Local>,
    files: Files,
    settings: Settings,
    /// Why the last start has failed, if it is being retried in the background.
    failure: Mutex<Option<Error>>,
}

impl Launcher {
    pub fn new(local: &Arc<Local>, files: Files, settings: Settings) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::downgrade(local),
            files,
            settings,
            failure: Mutex::default(),
        })
    }

    /// Starts the network now, or else in the background once the node has a key and the disk
    /// space to store it.
    pub fn start_with_key(self: &Arc<Self>, local: &Local) -> Result<()> {
        if let Err(error) = self.files.keyring.check_key_file(false) {
            tracing::warn!("{error}");
        }
        if !self.files.keyring.awaits_key() {
            match self.start(local) {
                Err(error) if error.reason() == Some(ErrorReason::DiskFull) => {
                    tracing::warn!(%error, "the network starts once there is disk space");
                    *lock(&self.failure) = Some(error);
                }
                result => return result,
            }
        }

        // The thread ends when the store drops the launcher.
        let launcher = Arc::downgrade(self);
        let retry = move || {
            while launcher
                .upgrade()
                .is_some_and(|launcher| !launcher.try_start())
            {
                thread::sleep(KEY_POLL_INTERVAL);
            }
        };
        let thread = thread::Builder::new().name("consilience-key".into());
        thread.spawn(retry).map(drop).map_err(cannot_start)
    }

    /// Returns whether the network is running.
    fn try_start(&self) -> bool {
        if self.files.keyring.awaits_key() {
            return false;
        }
        let Some(local) = self.store.upgrade() else {
            return false;
        };
        *lock(&self.failure) = self.start(&local).err();
        local.network().is_some()
    }
}

impl PreparedNetwork for Launcher {
    fn start(&self, local: &Local) -> Result<()> {
        local.connect(|| {
            Ok(Arc::new(Handle::start(
                self.store.clone(),
                local.writer.clone(),
                self.files.clone(),
                self.settings.clone(),
            )?))
        })
    }

    fn saved_spaces(&self) -> Result<SavedSpaces> {
        self.files.read_spaces()
    }

    fn has_peers(&self) -> bool {
        !self.settings.peers.is_empty() && !self.settings.is_offline
    }

    fn awaits_first_sync(&self) -> Result<bool> {
        Ok(self.has_peers() && self.files.saved()?.has_never_synced())
    }

    fn check(&self, local: &Local) -> Result<()> {
        if local.network().is_some() {
            return self.files.keyring.check_key_file(true);
        }
        self.files.keyring.check_key_file(false)?;
        lock(&self.failure).clone().map_or(Ok(()), Err)
    }
}
