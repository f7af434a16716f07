//! Opens a store in this process or attaches to its lock holder, and decides how long to wait for
//! that process.

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::claim::Claim;
use super::control::{ControlServer, Service, in_transition};
use super::local::{Local, Opener};
use super::lock_holder;
use super::remote::Remote;
use crate::directory::StoreDir;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::keys::{check_released, hold};

/// How long to wait for a lock holder that does not respond, or a server that has not taken the
/// lock yet.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server waits for a lock holder that responds to begin closing the store.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a process that is opening or closing the store. It may rebuild its index.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(3600);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Migrates the store in the given directory to the current format.
pub type Migrate = fn(&Path) -> Result<()>;

pub enum Backend {
    /// This process has the store open. The service must be dropped before the store.
    Local {
        service: Option<Service>,
        local: Arc<Local>,
    },
    /// Another process has the store open.
    Remote(Remote),
    Closed,
}

impl Backend {
    pub fn open(
        directory: &Path,
        must_exist: bool,
        migrate: Migrate,
        opener: Opener,
    ) -> Result<Self> {
        migrate(directory)?;
        let start = || ControlServer::start(directory);
        let mut control = None;
        let on_locked = || control = Some(start());
        let on_copy = || {
            hold(directory)?;
            if let Err(error) = check_released(directory) {
                tracing::warn!("{error}");
            }
            Ok(())
        };
        let store_dir = StoreDir::open_with(directory, must_exist, on_locked, on_copy)?;
        let control = control.unwrap_or_else(start);
        let mut local = Local::open(store_dir)?;
        local.opener = opener;
        let local = Arc::new(local);

        if let Err(error) = &control {
            tracing::warn!(%error, "other processes cannot use this store");
        }
        Ok(Self::Local {
            service: control.ok().map(|control| control.serve(&local)),
            local,
        })
    }

    /// Attaches to the lock holder, or opens the store if there is none and it is not claimed.
    pub fn open_or_attach(
        directory: &Path,
        must_exist: bool,
        migrate: Migrate,
        is_claimed: impl Fn() -> bool,
    ) -> Result<Self> {
        retry_while_locked(directory, |holder| match holder {
            Some(remote) => Ok(Self::Remote(remote)),
            None if is_claimed() => {
                let message = format!(
                    "a server is about to open the store in {}",
                    directory.display()
                );
                Err(Error::locked(ErrorReason::StoreInUse, message))
            }
            None => Self::open(directory, must_exist, migrate, Opener::Shared),
        })
    }

    /// Opens the store. While another process has it open, takes `claim` and tries again.
    pub fn open_claimed(
        directory: &Path,
        must_exist: bool,
        migrate: Migrate,
        claim: &Claim,
    ) -> Result<Self> {
        retry_while_locked(directory, |_| {
            Self::open(directory, must_exist, migrate, Opener::Server).inspect_err(|error| {
                // Any other error can mean that the directory is not a store.
                if error.kind() == ErrorKind::Locked {
                    claim.try_take();
                }
            })
        })
    }

    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Remote(remote) if remote.is_lost())
    }
}

/// Calls `attempt` until it no longer finds the store locked, or the lock holder seems to keep it.
/// `attempt` gets a connection to the lock holder, if one responds. Fails at once if the lock
/// holder is suspended or runs another version.
fn retry_while_locked(
    directory: &Path,
    attempt: impl Fn(Option<Remote>) -> Result<Backend>,
) -> Result<Backend> {
    let start = Instant::now();
    let mut last_transition = start;
    let mut has_warned = false;
    loop {
        let (holder, timeout) = match Remote::connect(directory) {
            Ok(remote) => (Some(remote), CLAIM_TIMEOUT),
            Err(error) if error.suspended_process().is_some() => return Err(error),
            Err(error) if error.reason() == Some(ErrorReason::ProcessTooOld) => return Err(error),
            Err(error) if error == in_transition() && start.elapsed() < TRANSITION_TIMEOUT => {
                last_transition = Instant::now();
                if start.elapsed() > TAKE_OVER_TIMEOUT && !has_warned {
                    tracing::warn!("waiting, because {error}");
                    has_warned = true;
                }
                (None, TAKE_OVER_TIMEOUT)
            }
            // A failed connection is inconclusive. Only the lock shows whether there is a holder.
            Err(_) => (None, TAKE_OVER_TIMEOUT),
        };

        match attempt(holder) {
            Err(error)
                if error.kind() == ErrorKind::Locked && last_transition.elapsed() < timeout =>
            {
                lock_holder::check(directory)?;
                thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}
