//! [`Store`]: a handle to a store that either this process or another one has open.

pub mod cached;
mod drops;
mod first_sync;
pub mod long_polls;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{fmt, thread};

use consilience_crdt::model::SpaceName;
use serde::de::DeserializeOwned;

use self::cached::{FeedCounters, FirstSync, Views};
use self::long_polls::LongPolls;
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result};
use crate::process::{
    Access, Call, Claim, Effect, Local, NetworkRequest, QuickStatus, Request, Status, no_network,
};
use crate::writer::Journal;

/// Whether a handle may change the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    ReadWrite,
    ReadOnly,
}

/// How often an attached process checks whether the process that has the store open has exited.
const OWNER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The stores of this process, for [`Store::hand_over_all`].
static STORES: Mutex<Vec<Weak<Inner>>> = Mutex::new(Vec::new());

/// A handle to a replicated store of patterns.
///
/// Clones are cheap and refer to the same store, which closes when the last one is dropped. A
/// [`Space`](crate::Space), [`Feed`](crate::Feed), [`Watch`](crate::Watch) or
/// [`Monitor`](crate::Monitor) also keeps the store open, unless
/// you call [`Store::close`]. Closing waits up to 1 s for calls from other processes.
///
/// Patterns are read and written through a [`Space`](crate::Space). [`Store::cluster`]
/// connects the store to other nodes, and [`Store::maintenance`] verifies, repairs and compacts it.
#[derive(Clone)]
pub struct Store(Arc<Inner>);

/// A handle that does not keep its store open.
#[derive(Debug)]
pub struct WeakStore(Weak<Inner>);

impl WeakStore {
    /// Fails if all other handles have been dropped.
    pub fn upgrade(&self) -> Result<Store> {
        let closed = || Error::new(ErrorKind::Closed, "the store is closed");
        self.0.upgrade().map(Store).ok_or_else(closed)
    }
}

struct Inner {
    access: Arc<Access>,
    mode: Mode,
    /// Callback to run when this process reopens the store. See [`Store::after_hand_over`].
    on_reopen: Mutex<Option<OpenCallback>>,
    views: Arc<Views>,
    feed_counters: Mutex<BTreeMap<SpaceName, FeedCounters>>,
    feed_totals: Mutex<FeedCounters>,
    /// The changes to `feed_counters`.
    counted: Mutex<Journal>,
    first_sync: Mutex<FirstSync>,
    long_polls: Arc<LongPolls>,
    /// The directory that the store was opened in, for `Debug`, which must take no lock.
    opened_in: Option<PathBuf>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.access.release();
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("directory", &self.0.opened_in)
            .field("mode", &self.0.mode)
            .finish_non_exhaustive()
    }
}

type OpenCallback = Arc<dyn Fn(&Store) -> Result<()> + Send + Sync>;

impl Store {
    /// Creates an empty in-memory store. Its contents are lost when it is closed.
    pub fn in_memory() -> Result<Self> {
        Ok(Self::new(
            Access::private(Local::in_memory()?),
            Mode::ReadWrite,
        ))
    }

    pub(super) fn downgrade(&self) -> WeakStore {
        WeakStore(Arc::downgrade(&self.0))
    }

    pub(crate) fn new(access: Access, mode: Mode) -> Self {
        let opened_in = access.folder();
        if let Some(directory) = &opened_in {
            crate::directory::warn_about_conflicted_copies(directory);
        }

        let views = Arc::<Views>::default();
        if let Some(local) = access.local() {
            let views = views.clone();
            local
                .writer
                .on_drop(move |space| drop(lock(&views).remove(space)));
        }

        let store = Arc::new(Inner {
            access: Arc::new(access),
            mode,
            on_reopen: Mutex::default(),
            views,
            feed_counters: Mutex::default(),
            feed_totals: Mutex::default(),
            counted: Mutex::default(),
            first_sync: Mutex::default(),
            long_polls: Arc::default(),
            opened_in,
        });

        let mut stores = lock(&STORES);
        stores.retain(|store| store.strong_count() > 0);
        stores.push(Arc::downgrade(&store));
        Self(store)
    }

    /// Releases all stores of this process while `suspended` runs, so that other processes can open
    /// them, for example while this one is suspended by Ctrl-Z.
    ///
    /// Other threads that use the stores block during that time. Afterwards the stores behave as if
    /// opened with [`OpenOptions::shared`](crate::OpenOptions::shared), and those that were
    /// connected to peers reconnect.
    ///
    /// A store stays open if a call in progress takes more than 2 s.
    pub fn hand_over_all(suspended: impl FnOnce()) {
        let stores: Vec<Self> = lock(&STORES)
            .iter()
            .filter_map(Weak::upgrade)
            .map(Self)
            .collect();
        let released: Vec<_> = stores
            .iter()
            .filter_map(|store| Some((store, store.0.access.hand_over()?)))
            .collect();

        suspended();

        for (store, guard) in released {
            drop(guard);
            store.reconnect_when_opened();
        }
    }

    /// From now on, leaves the store to any other process that claims it or holds one of `claims`,
    /// even if this one is connected. Only the first call has an effect. Fails if it cannot start a
    /// thread.
    #[doc(hidden)]
    pub fn respect_claims(&self, claims: Vec<Arc<Claim>>) -> Result<()> {
        self.0.access.respect(claims);
        if self.0.access.follow_claims() {
            self.reconnect_when_opened();
        }
        self.watch_claims()
    }

    pub(super) fn watch_claims(&self) -> Result<()> {
        let store = Arc::downgrade(&self.0);
        self.0.access.watch_claims(move || {
            if let Some(store) = store.upgrade() {
                Self(store).reconnect_when_opened();
            }
        })
    }

    fn reconnect_when_opened(&self) {
        if lock(&self.0.on_reopen).is_none() {
            return;
        }
        self.when_opened(|store| {
            if let Err(error) = store.reconnect() {
                tracing::warn!(%error, "cannot sync with other machines");
            }
        });
    }

    /// Connects with the settings that this handle had before it handed the store over, if any.
    pub(crate) fn reconnect(&self) -> Result<()> {
        let on_reopen = lock(&self.0.on_reopen).clone();
        on_reopen.map_or(Ok(()), |connect| connect(self))
    }

    /// Registers how to connect whenever this process reopens the store after handing it over.
    #[cfg(feature = "net")]
    pub(crate) fn after_hand_over(
        &self,
        connect: impl Fn(&Self) -> Result<()> + Send + Sync + 'static,
    ) {
        *lock(&self.0.on_reopen) = Some(Arc::new(connect));
    }

    /// Returns `true` if this handle forwards its calls to another process that has the store open.
    pub fn is_attached(&self) -> bool {
        self.0.access.is_attached()
    }

    /// Returns whether the process that has the store open has opened it as
    /// [shared](crate::OpenOptions::shared). If not, that program may fail to start again once
    /// another process has taken over.
    pub fn allows_takeover(&self) -> Result<bool> {
        self.call(&Call::allows_takeover())
    }

    /// Returns the directory of the store, or `None` if the store is in memory or closed.
    #[doc(hidden)]
    pub fn directory(&self) -> Option<PathBuf> {
        self.0.access.folder()
    }

    /// Returns the cached views of the spaces.
    pub(super) fn views(&self) -> &Views {
        &self.0.views
    }

    pub(super) fn long_polls(&self) -> &Arc<LongPolls> {
        &self.0.long_polls
    }

    /// Returns the counters of a space, if this process has created a
    /// [`CachedFeed`](crate::CachedFeed) for it.
    pub(crate) fn feed_counters(&self, space: &SpaceName) -> Option<FeedCounters> {
        lock(&self.0.feed_counters).get(space).copied()
    }

    /// Returns the sums of the counters of all spaces.
    pub(crate) fn feed_totals(&self) -> FeedCounters {
        *lock(&self.0.feed_totals)
    }

    /// Returns the spaces whose counters have changed at or after `cursor`, and advances that.
    pub(crate) fn counted_spaces(&self, cursor: &mut u64) -> Vec<SpaceName> {
        lock(&self.0.counted).read(cursor)
    }

    /// Increases the counters of a space, which start at zero.
    pub(crate) fn count(&self, space: &SpaceName, update: impl Fn(&mut FeedCounters)) {
        update(&mut lock(&self.0.feed_totals));
        update(
            lock(&self.0.feed_counters)
                .entry(space.clone())
                .or_default(),
        );
        lock(&self.0.counted).record(space);
    }

    /// Returns the local store if this process has it open.
    pub(crate) fn local(&self) -> Option<Arc<Local>> {
        self.0.access.local()
    }

    pub(crate) fn access(&self) -> &Access {
        &self.0.access
    }

    /// Runs `call` as soon as this process has the store open.
    ///
    /// If it already does, `call` runs immediately. For a shared store, `call` runs on a background
    /// thread after this process has taken over. It never runs if the store is closed first.
    pub fn when_opened(&self, call: impl FnOnce(&Self) + Send + 'static) {
        if self.local().is_some() {
            return call(self);
        }

        let store = Arc::downgrade(&self.0);
        let wait = move || {
            while let Some(store) = Weak::upgrade(&store).map(Self) {
                // Any call takes over the store if the other process has exited.
                let is_closed = store
                    .spaces()
                    .is_err_and(|error| error.kind() == ErrorKind::Closed);
                if store.local().is_some() {
                    return call(&store);
                }
                if is_closed {
                    return;
                }
                drop(store);
                thread::sleep(OWNER_POLL_INTERVAL);
            }
        };

        if let Err(error) = thread::Builder::new()
            .name("consilience-wait".into())
            .spawn(wait)
        {
            tracing::warn!(%error, "cannot wait for the process that has the store open");
        }
    }

    /// Closes the store, including all clones and every other handle that uses it.
    ///
    /// Calls in progress on other threads finish first, except that those waiting for changes fail
    /// with [`ErrorKind::Closed`]. All later calls fail too.
    pub fn close(&self) {
        self.0.access.close();
        self.0.long_polls.wake_all();
    }

    /// Returns the names of all spaces.
    pub fn spaces(&self) -> Result<Vec<SpaceName>> {
        self.call(&Call::spaces())
    }

    /// Returns a summary of the store's contents and health.
    pub fn status(&self) -> Result<Status> {
        // One call for all roots could exceed its timeout.
        self.quick_status()?.with_roots(|space| match self.local() {
            Some(local) => local.writer.totals(space),
            None => self.call(&Call::view(space.clone())),
        })
    }

    /// Like [`Store::status`], for a caller that ignores the roots, which may be wrong.
    #[doc(hidden)]
    pub fn status_without_roots(&self) -> Result<Status> {
        Ok(self.quick_status()?.status)
    }

    /// Like [`Store::status`], without the roots for which large patterns would have to be read.
    pub(crate) fn quick_status(&self) -> Result<QuickStatus> {
        Ok(self.with_mode(self.call(&Call::quick_status())?))
    }

    /// Like [`Store::quick_status`], but may leave out all other spaces than `names`.
    pub(crate) fn quick_status_of(&self, names: &BTreeSet<SpaceName>) -> Result<QuickStatus> {
        match self
            .local()
            .map(|local| local.quick_status_of(names.clone()))
        {
            Some(Err(error)) if error.is_store_closed() => self.quick_status(),
            Some(quick) => Ok(self.with_mode(quick?)),
            None => self.quick_status(),
        }
    }

    fn with_mode(&self, mut quick: QuickStatus) -> QuickStatus {
        quick.status.is_read_only |= self.0.mode == Mode::ReadOnly;
        quick
    }

    /// Runs a call in the process that has the store open, which may be this one.
    pub(crate) fn call<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<T> {
        if matches!(request.call.effect(), Effect::Write | Effect::Control) {
            self.check_mode()?;
        }
        self.0.access.call(request)
    }

    /// Like [`Store::call`], for a call that the network handles.
    pub(crate) fn network<T: DeserializeOwned>(&self, request: &NetworkRequest<T>) -> Result<T> {
        match self.call(&Call::network(request)) {
            Err(error) if self.is_attached() && error == no_network() => Err(Error::new(
                ErrorKind::NotConnected,
                "the program that has this store open is not connected to its peers: it must call \
                 `Cluster::connect`, or `connect_with` so that `invite` and `join` can connect it",
            )),
            result => result,
        }
    }

    /// Fails if this handle was opened as read-only.
    pub(crate) fn check_mode(&self) -> Result<()> {
        match self.0.mode {
            Mode::ReadWrite => Ok(()),
            Mode::ReadOnly => Err(Error::new(
                ErrorKind::ReadOnly,
                "the store was opened as read-only",
            )),
        }
    }
}
