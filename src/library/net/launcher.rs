//! Starts the network of a store: at once, on demand, or when its key file becomes usable.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use super::error::cannot_start;
use super::handle::Handle;
use super::persist::Files;
use super::settings::Settings;
use crate::concurrency::{Worker, lock};
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::process::{Local, NetworkCall, NetworkReply, PreparedNetwork, no_network};
use crate::spaces::SavedSpaces;

/// How often a node without a key looks at its key file, which costs a few small reads.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Everything that is needed to start a network. Does not keep the store open.
pub struct Launcher {
    store: Weak<Local>,
    files: Files,
    settings: Settings,
    /// Why the last start has failed, if it is being retried in the background.
    failure: Mutex<Option<Error>>,
    retries: Mutex<Option<Worker>>,
}

impl Launcher {
    pub fn new(local: &Arc<Local>, files: Files, settings: Settings) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::downgrade(local),
            files,
            settings,
            failure: Mutex::default(),
            retries: Mutex::default(),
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

        let launcher = Arc::downgrade(self);
        let retry = move |_| (!launcher.upgrade()?.try_start()).then_some(KEY_POLL_INTERVAL);
        // A store that closes does not wait for an attempt, which fails.
        let builder = Worker::builder("consilience-key").waiting_at_most(Duration::ZERO);
        *lock(&self.retries) = Some(builder.start(retry).map_err(cannot_start)?);
        Ok(())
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

    /// Starts the network unless it is already running.
    pub fn start(&self, local: &Local) -> Result<()> {
        local.connect(|| {
            Ok(Arc::new(Handle::start(
                self.store.clone(),
                local.writer.clone(),
                self.files.clone(),
                self.settings.clone(),
            )?))
        })
    }

    /// Fails if the settings cannot take effect without the operator's help.
    fn check(&self, local: &Local) -> Result<()> {
        if local.network().is_some() {
            return self.files.keyring.check_key_file(true);
        }
        self.files.keyring.check_key_file(false)?;
        lock(&self.failure).clone().map_or(Ok(()), Err)
    }
}

impl PreparedNetwork for Launcher {
    fn saved_spaces(&self) -> Result<SavedSpaces> {
        self.files.read_spaces()
    }

    fn has_peers(&self) -> bool {
        !self.settings.peers.is_empty() && !self.settings.is_offline
    }

    fn call(&self, local: &Local, call: NetworkCall) -> Result<NetworkReply> {
        let problem = || Some(self.check(local).err()?.to_string());
        match &call {
            NetworkCall::SettingsProblem => return Ok(NetworkReply::SettingsProblem(problem())),
            // Reads of beliefs ask this, so it must wait for no lock.
            NetworkCall::AwaitsFirstSync if !local.has_started_network() => {
                let is_awaited = self.has_peers() && self.files.saved()?.has_never_synced();
                return Ok(NetworkReply::AwaitsFirstSync(is_awaited));
            }
            _ if local.network().is_some() => {}
            // The settings stay in place, so that a retry after a failure uses them too.
            _ if call.enters_cluster() => self.start(local)?,
            NetworkCall::KeepsLocal(space) => {
                let is_local = self.has_peers() && !self.saved_spaces()?.includes(space);
                return Ok(NetworkReply::KeepsLocal(is_local));
            }
            NetworkCall::SpaceFilter => {
                let list = self.saved_spaces()?.list().map(Vec::from);
                return Ok(NetworkReply::SpaceFilter(list));
            }
            _ => {}
        }

        let not_connected = || match problem() {
            Some(problem) => Error::new(ErrorKind::NotConnected, problem),
            None => no_network(),
        };
        local.network().ok_or_else(not_connected)?.call(call)
    }
}
