//! Routes calls to the store, whether this process or another one has it open.
//!
//! In shared mode, a call that is interrupted because the lock holder exits is retried, after
//! attaching to the new lock holder or opening the store in this process. The file lock alone
//! decides which process is the lock holder, and every call must be safe to retry.
//!
//! A server asks for the store with a [`Claim`]. A lock holder in shared mode then closes the
//! store, and attaches to the server.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};
use std::thread;
use std::time::Duration;

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Client, Outcome, Replica, Storage, pull_with};
use event_listener::EventListener;
use serde::de::DeserializeOwned;

use super::backend::{Backend, Migrate};
use super::calls::{Call, Reply, Request, dispatch};
use super::claim::Claim;
use super::local::{Local, Opener};
use super::lock_holder;
use super::remote::Remote;
use super::removal::Removal;
use crate::concurrency::lock;
use crate::directory::no_store;
use crate::error::{Error, ErrorKind, Result};
use crate::platform::Stream;
use crate::storage::SledIndex;
use crate::writer::{Erasure, ReadMode};

/// How often the process that has the store open checks whether a server is waiting for it.
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a process that is about to be suspended waits for running calls.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The most attempts per call. A call that is interrupted this often is probably the cause, for
/// example because its response is too large.
const ATTEMPTS_MAX: usize = 10;

/// A handle to a store that is open in this process or in another one.
pub struct Access {
    backend: RwLock<Arc<Backend>>,
    /// The store's directory, set if this process may take over when the lock holder exits.
    shared: OnceLock<PathBuf>,
    /// Whether to start background indexing after taking over.
    indexes_in_background: AtomicBool,
    role: Mutex<Role>,
    /// Whether the thread of [`Access::watch_claims`] has been started.
    is_watched: AtomicBool,
}

/// How a process treats the claims of servers.
#[derive(Clone)]
enum Role {
    /// Never gives the store up.
    Exclusive,
    /// Holds this claim, or keeps trying to take it.
    Server(Arc<Claim>),
    /// Steps aside for the holder of this claim, unless the program has connected the store with
    /// settings of its own.
    Shared(Arc<Claim>),
    /// Steps aside for the holder of any of these claims.
    Guest(Vec<Arc<Claim>>),
}

impl Access {
    /// Opens the store in this process. Fails if another process holds the lock.
    pub fn open(directory: &Path, must_exist: bool, migrate: Migrate) -> Result<Self> {
        let opened = Backend::open(directory, must_exist, migrate, Opener::Exclusive);
        if opened
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::Locked)
        {
            lock_holder::check(directory)?;
        }
        opened.map(Self::new)
    }

    /// Opens the store, or attaches to its lock holder. When the lock holder exits, another process
    /// takes over.
    pub fn share(directory: &Path, must_exist: bool, migrate: Migrate) -> Result<Self> {
        // The working directory may change later.
        let directory = std::path::absolute(directory)?;
        let backend = Backend::open_or_attach(&directory, must_exist, migrate, || false)?;
        Ok(Self {
            role: Role::Shared(Claim::of_store(&directory).into()).into(),
            shared: directory.into(),
            ..Self::new(backend)
        })
    }

    /// Claims the store, and opens it once the lock holder has stepped aside. Fails if it does not.
    pub fn claim(directory: &Path, must_exist: bool, migrate: Migrate) -> Result<Self> {
        let claim = Claim::of_store(directory);
        let backend = Backend::open_claimed(directory, must_exist, migrate, &claim)?;
        Ok(Self::new(backend).with_claim(claim))
    }

    /// Makes this handle that of a server.
    #[must_use]
    pub fn with_claim(self, claim: Claim) -> Self {
        claim.try_take();
        Self {
            role: Role::Server(claim.into()).into(),
            ..self
        }
    }

    /// Attaches to the process that has the store open. Fails if there is none.
    pub fn attach(directory: &Path) -> Result<Self> {
        if !directory.is_dir() {
            return Err(no_store(directory));
        }
        Ok(Self::new(Backend::Remote(Remote::connect(directory)?)))
    }

    /// Wraps a store that other processes cannot attach to.
    pub fn private(local: Local) -> Self {
        Self::new(Backend::Local {
            service: None,
            local: Arc::new(local),
        })
    }

    fn new(backend: Backend) -> Self {
        Self {
            backend: RwLock::new(Arc::new(backend)),
            shared: OnceLock::new(),
            indexes_in_background: AtomicBool::new(false),
            role: Mutex::new(Role::Exclusive),
            is_watched: AtomicBool::new(false),
        }
    }

    fn backend(&self) -> Arc<Backend> {
        self.backend
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Makes this process step aside for the claim on the store and for `others`, even if it is
    /// connected. Has no effect on a server, or on a second call.
    pub fn respect(&self, mut others: Vec<Arc<Claim>>) {
        let Some(directory) = self.folder() else {
            return;
        };
        let mut role = lock(&self.role);
        if let Role::Exclusive | Role::Shared(_) = *role {
            others.push(Claim::of_store(&directory).into());
            *role = Role::Guest(others);
        }
    }

    /// Starts a thread that repeats [`Access::follow_claims`] until the store is closed, unless
    /// that is unnecessary. The thread calls `on_hand_over` whenever it has stepped aside.
    pub fn watch_claims(self: &Arc<Self>, on_hand_over: impl Fn() + Send + 'static) -> Result<()> {
        if matches!(self.role(), Role::Exclusive) || self.is_watched.swap(true, Ordering::Relaxed) {
            return Ok(());
        }

        let access = Arc::downgrade(self);
        let watch = move || loop {
            thread::sleep(CLAIM_POLL_INTERVAL);
            match access.upgrade() {
                Some(access) if access.follow_claims() => on_hand_over(),
                Some(access) if !matches!(access.role(), Role::Exclusive) => {}
                _ => return,
            }
        };
        thread::Builder::new()
            .name("consilience-claim".into())
            .spawn(watch)?;
        Ok(())
    }

    /// Takes the claim of a server, or hands the store over to one. Returns `true` for the latter.
    pub fn follow_claims(&self) -> bool {
        // With a clone of the backend, this thread could be left to close the store.
        let backend = self.backend.read().unwrap_or_else(PoisonError::into_inner);
        let may_yield = match (self.role(), &**backend) {
            (Role::Server(claim), _) => {
                claim.try_take();
                false
            }
            (Role::Shared(_), Backend::Local { local, .. }) => !local.is_connected(),
            (Role::Guest(_), Backend::Local { .. }) => true,
            _ => false,
        };
        drop(backend);
        may_yield && self.is_claimed() && self.hand_over().is_some()
    }

    fn role(&self) -> Role {
        lock(&self.role).clone()
    }

    /// Whether another process holds a claim that this one respects.
    fn is_claimed(&self) -> bool {
        match self.role() {
            Role::Exclusive | Role::Server(_) => false,
            Role::Shared(claim) => claim.is_held_by_other(),
            Role::Guest(claims) => claims.iter().any(|claim| claim.is_held_by_other()),
        }
    }

    pub fn is_attached(&self) -> bool {
        matches!(&*self.backend(), Backend::Remote(_))
    }

    /// Returns the open store if this process is the lock holder.
    pub fn local(&self) -> Option<Arc<Local>> {
        match &*self.backend() {
            Backend::Local { local, .. } => Some(local.clone()),
            Backend::Remote(_) | Backend::Closed => None,
        }
    }

    /// The store's directory, or `None` if the store is in memory or closed.
    pub fn folder(&self) -> Option<PathBuf> {
        match &*self.backend() {
            Backend::Local { local, .. } => local.folder().map(Into::into),
            Backend::Remote(remote) => Some(remote.folder().into()),
            Backend::Closed => None,
        }
    }

    /// Performs a call.
    pub fn call<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<T> {
        request.result(self.answer(&request.call)?)
    }

    /// Performs a removal, and returns the number of its changes that had an effect.
    pub fn remove(&self, mut removal: Removal<'_>) -> Result<usize> {
        self.with_retry(|session| {
            let is_remote = matches!(session.backend, Backend::Remote(_));
            removal.attempt(is_remote, &mut |call| session.call(call))
        })
    }

    /// Returns a listener for the next change to `space`, if this process is the lock holder.
    pub fn subscribe(&self, space: &SpaceName) -> Result<Option<EventListener>> {
        self.with_retry(|session| match session.backend {
            Backend::Local { local, .. } => local.writer.subscribe(space).map(Some),
            Backend::Remote(_) | Backend::Closed => Ok(None),
        })
    }

    /// Returns a handle to the current lock holder, which keeps nothing open.
    pub fn current_holder(&self) -> WeakHolder {
        WeakHolder(Arc::downgrade(&self.backend()))
    }

    /// The part of [`Access::call`] that is compiled only once, for all result types.
    fn answer(&self, call: &Call) -> Result<Reply> {
        self.with_retry(|session| session.call(call))
    }

    /// Records the requests in `others`, and carries out `erasure`. Returns the ids under which
    /// other nodes receive them, which is none if the store has never been connected.
    pub fn erase(&self, erasure: Erasure, others: Vec<Erasure>) -> Result<Vec<String>> {
        let requests = others.iter().chain([&erasure]);
        let ids = requests.map(|request| request.id.to_string()).collect();

        if !others.is_empty() {
            self.call(&Call::add_erasures(others))?;
        }
        let may_have_peers = self.call(&Call::erase_now(erasure))?;
        Ok(if may_have_peers { ids } else { Vec::new() })
    }

    /// See [`Maintenance::index_in_background`](crate::Maintenance::index_in_background).
    pub fn index_in_background(&self) -> Result<()> {
        self.indexes_in_background.store(true, Ordering::Relaxed);
        self.call(&Call::index_in_background())
    }

    /// Pulls the contents of `peer`, a replica in this process, into `space`.
    pub fn load<S: Storage>(&self, space: &SpaceName, peer: &mut Replica<S>) -> Result<Outcome> {
        self.with_retry(|session| {
            let outcome = pull_with(peer, |last| {
                let request = Call::pull(space.clone(), last);
                request.result(session.call(&request.call)?)
            });
            // Disconnect, or the lock holder would keep the failed pull and refuse to catch up with
            // peers.
            outcome.inspect_err(|_| session.stream = None)
        })
    }

    /// Runs `calls` in one session, and retries if the lock holder exits before they complete.
    /// A repeated write counts as a later one, so a removal needs [`Access::remove`].
    fn with_retry<T>(&self, mut calls: impl FnMut(&mut Session) -> Result<T>) -> Result<T> {
        let mut attempts = 1;
        loop {
            let backend = self.find_backend()?;
            let mut session = Session {
                backend: &backend,
                pull: Client::default(),
                stream: None,
            };
            let result = calls(&mut session);
            if let (Backend::Remote(remote), Some(stream)) = (&*backend, session.stream) {
                remote.release(stream);
            }

            let error = match result {
                Err(error) if attempts < ATTEMPTS_MAX && error.suspended_process().is_none() => {
                    error
                }
                result => return result,
            };
            let is_interrupted = match &*backend {
                // This process has handed over the store.
                Backend::Local { .. } => error.is_store_closed(),
                Backend::Remote(remote) => remote.is_lost() && self.shared.get().is_some(),
                Backend::Closed => false,
            };
            if !is_interrupted {
                return Err(error);
            }
            attempts += 1;
        }
    }

    /// Like [`Access::backend`], but if a shared store has lost its lock holder, first attaches to
    /// the new one or opens the store.
    fn find_backend(&self) -> Result<Arc<Backend>> {
        let backend = self.backend();
        let Some(directory) = self.shared.get().filter(|_| backend.is_lost()) else {
            return Ok(backend);
        };

        let mut backend = self.backend.write().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have reconnected while this one waited for the lock.
        if backend.is_lost() {
            // The store existed when it was shared. If it has been moved or deleted since, an
            // empty replacement would hide that and receive the writes meant for the original.
            let must_exist = true;
            let is_claimed = || self.is_claimed();
            *backend =
                Backend::open_or_attach(directory, must_exist, |_| Ok(()), is_claimed)?.into();

            if let Backend::Local { local, .. } = &**backend
                && self.indexes_in_background.load(Ordering::Relaxed)
                && let Err(error) = local.search.index_in_background()
            {
                tracing::warn!(%error, "cannot build search indexes in the background");
            }
        }
        Ok(backend.clone())
    }

    /// Closes the store if this process is the lock holder, so that another process can open it.
    /// This process does not reopen it until the returned guard is dropped.
    pub fn hand_over(&self) -> Option<impl Sized> {
        let mut backend = self.backend.write().unwrap_or_else(PoisonError::into_inner);
        let Backend::Local { local, service } = &**backend else {
            return None;
        };
        // Holding `store_dir` keeps the store locked until this function returns.
        let store_dir = local.store_dir()?;
        if let Some(service) = service {
            service.stop();
        }
        let weak_local = Arc::downgrade(local);
        let closed = local.stop();
        *backend = Arc::new(Backend::Remote(Remote::lost(store_dir.folder())));
        self.shared.get_or_init(|| store_dir.folder().into());

        while closed.recv_timeout(HAND_OVER_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            if weak_local.strong_count() > 0 {
                // A slow call keeps the store open. Others wait for it, or detect a suspension.
                return Some(backend);
            }
        }
        SledIndex::wait_until_unlocked(&store_dir.folder().join("index"));
        Some(backend)
    }

    /// Gives up the claim and the backend, after a handover that is in progress.
    fn take_backend(&self) -> Arc<Backend> {
        let mut backend = self.backend.write().unwrap_or_else(PoisonError::into_inner);
        *lock(&self.role) = Role::Exclusive;
        if let Backend::Local {
            service: Some(service),
            ..
        } = &**backend
        {
            service.stop();
        }
        std::mem::replace(&mut *backend, Arc::new(Backend::Closed))
    }

    /// Has the effect of dropping this handle, even while the thread that watches claims holds it.
    pub fn release(&self) {
        drop(self.take_backend());
    }

    /// See [`Store::close`](crate::Store::close).
    pub fn close(&self) {
        let old = self.take_backend();
        let closed = match &*old {
            Backend::Local { local, .. } => local.stop(),
            _ => return,
        };
        drop(old);
        // The store is closed by the thread that finishes the last running call.
        let _ = closed.recv();
    }
}

/// One lock holder of a store. A call through it never takes the store over.
pub struct WeakHolder(Weak<Backend>);

impl WeakHolder {
    /// Fails unless the lock holder is another process, to which the store is still attached.
    pub fn call<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<T> {
        let backend = self.0.upgrade();
        let Some(Backend::Remote(remote)) = backend.as_deref() else {
            return Err(Error::new(ErrorKind::Closed, "the store is not attached"));
        };

        let mut stream = None;
        let reply = remote.call(&mut stream, &request.call);
        if let Some(stream) = stream {
            remote.release(stream);
        }
        request.result(Reply::Encoded(reply?))
    }
}

/// A sequence of calls that share state, such as the steps of a pull.
struct Session<'a> {
    backend: &'a Backend,
    pull: Client,
    /// The connection to the lock holder, which keeps the pull state per connection.
    stream: Option<Stream>,
}

impl Session<'_> {
    fn call(&mut self, call: &Call) -> Result<Reply> {
        match self.backend {
            Backend::Local { local, .. } => {
                dispatch(local, &mut self.pull, ReadMode::MayWrite, call.clone())
            }
            Backend::Remote(remote) => remote.call(&mut self.stream, call).map(Reply::Encoded),
            Backend::Closed => Err(Error::new(ErrorKind::Closed, "the store is closed")),
        }
    }
}
