//! A store that is open in this process.
//!
//! [`Local`] owns the writer, the search indexes, the optional network and the directory lock, and
//! implements the operations that span several of them. Its fields are declared in the order in
//! which they must be dropped.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use consilience_crdt::model::{Change, PatternId, ReplicaId, SpaceName};

use super::network::{Network, NetworkCall, NetworkReply, no_network};
use super::request::Effect;
use super::status::{Incarnations, QuickStatus, SpaceStatus, Status};
use crate::concurrency::lock;
use crate::deletion::{Eraser, RecentTombstones, Retractor, record_survivors};
use crate::directory::{StoreDir, read_only, replace_file};
use crate::error::{Error, ErrorKind, Result};
use crate::keys::{
    FamilyKey, Keyring, Membership, NETWORK_KEY, SharedKey, check_released, release,
};
use crate::search::Search;
use crate::spaces::SavedSpaces;
use crate::storage::{Files, LogDirectory, MemoryIndex, TemporaryFiles};
use crate::tombstone::{Erased, UNTRACKED, space_of};
use crate::writer::{
    Erasure, Identity, IndexSource, Keep, Own, Removed, SpaceReplica, Writer, Writes,
};

/// The settings of a network that starts with the first invitation or join, if not before.
pub trait PreparedNetwork: Send + Sync {
    /// Reads the spaces that the network will replicate.
    fn saved_spaces(&self) -> Result<SavedSpaces>;
    /// Whether the settings name any peers.
    fn has_peers(&self) -> bool;
    /// Answers a call that needs no running network, and passes any other one on to that.
    fn call(&self, local: &Local, call: NetworkCall) -> Result<NetworkReply>;
}

/// How a process has opened its store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Opener {
    Exclusive,
    /// Another process may take over.
    Shared,
    /// With a claim. The process connects the store next.
    Server,
}

/// A store that is open in this process.
pub struct Local {
    /// Dropped first, because it uses the writer.
    network: RwLock<Option<Arc<dyn Network>>>,
    /// Starts the network when another process needs it.
    prepared_network: Mutex<Option<Arc<dyn PreparedNetwork>>>,
    /// The saved spaces of an in-memory store, which can be set before it is connected.
    pub spaces_in_memory: crate::directory::PrivateFile,
    /// Held while the key of a shared store is being changed.
    key_update: Mutex<()>,
    /// The id of the replica name with which the store was opened.
    named_replica: OnceLock<ReplicaId>,
    pub opener: Opener,
    pub eraser: Eraser,
    pub retractor: Arc<Retractor>,
    recent_tombstones: Mutex<Option<RecentTombstones>>,
    pub search: Arc<Search>,
    pub writer: Writer,
    log: Arc<dyn Files>,
    /// Holds the control server, which tells other processes that the store is still closing.
    pub(super) control: OnceLock<Box<dyn Send + Sync>>,
    /// Holds the directory lock. `None` for an in-memory store.
    store_dir: Option<Arc<StoreDir>>,
    /// Dropped last, which signals [`Store::close`](crate::Store::close) that the store is closed.
    closing: Mutex<Option<Sender<()>>>,
}

impl Local {
    pub fn open(store_dir: StoreDir) -> Result<Self> {
        let store_dir = Arc::new(store_dir);
        let context = |error: io::Error| {
            Error::from(error).context(&format!("cannot open {}", store_dir.folder().display()))
        };
        if !store_dir.is_read_only() {
            crate::storage::restrict_permissions(store_dir.folder());
        }

        let log = store_dir.folder().join("log");
        let index = store_dir.folder().join("index");
        let open = if store_dir.is_read_only() {
            LogDirectory::open_read_only
        } else {
            LogDirectory::open
        };

        let mut files = open(&log)
            .and_then(LogDirectory::expect_files)
            .map_err(context)?;
        if !store_dir.has_current_format() {
            // Readers can outlive the store, and must not keep it locked.
            let weak = Arc::downgrade(&store_dir);
            files = files.before_writes(move || match weak.upgrade() {
                Some(store_dir) => store_dir.upgrade_format(),
                None => Err(io::Error::other("the store is closed")),
            });
        }
        let files: Arc<dyn Files> = Arc::new(files);

        let is_read_only = store_dir.is_read_only();
        let weak = Arc::downgrade(&store_dir);
        let search = (!is_read_only).then(|| index.clone());
        let on_long_running = Box::new(move || {
            if let Some(store_dir) = weak.upgrade() {
                store_dir.record_pid();
            }
        });
        let index = IndexSource::Directory {
            path: index,
            is_read_only,
            on_long_running,
        };

        let since = store_dir.incarnations().last().map_or(0, |start| start.at);
        let writer = Writer::open(files.clone(), index, store_dir.identity(), since)?;
        Self::new(writer, files, Some(store_dir), search)
    }

    fn new(
        writer: Writer,
        log: Arc<dyn Files>,
        store_dir: Option<Arc<StoreDir>>,
        search: Option<PathBuf>,
    ) -> Result<Self> {
        let search = Arc::new(Search::new(writer.clone(), search));
        let is_read_only = store_dir.as_deref().is_some_and(StoreDir::is_read_only);
        let retractor = Arc::new(Retractor::new(writer.clone(), is_read_only));
        Ok(Self {
            network: RwLock::default(),
            prepared_network: Mutex::default(),
            spaces_in_memory: crate::directory::PrivateFile::new(None),
            key_update: Mutex::default(),
            named_replica: OnceLock::new(),
            opener: Opener::Exclusive,
            eraser: Eraser::start(
                writer.clone(),
                search.clone(),
                retractor.clone(),
                is_read_only,
            )?,
            retractor,
            recent_tombstones: Mutex::default(),
            search,
            writer,
            log,
            control: OnceLock::new(),
            store_dir,
            closing: Mutex::default(),
        })
    }

    pub fn in_memory() -> Result<Self> {
        Self::with_log(TemporaryFiles::default())
    }

    /// Creates a store that uses `files` for its log and keeps everything else in memory.
    pub fn with_log(files: TemporaryFiles) -> Result<Self> {
        let index = IndexSource::Open(Arc::new(MemoryIndex::default()));
        let files = Arc::new(files);
        let writer = Writer::open(files.clone(), index, Identity::new()?, 0)?;
        Self::new(writer, files, None, None)
    }

    /// The store's directory, or `None` if the store is in memory.
    pub fn folder(&self) -> Option<&Path> {
        self.store_dir.as_deref().map(StoreDir::folder)
    }

    /// The store's directory, which stays locked while the returned value is alive.
    pub fn store_dir(&self) -> Option<Arc<StoreDir>> {
        self.store_dir.clone()
    }

    pub fn incarnations(&self) -> Incarnations {
        let starts = self
            .store_dir
            .as_ref()
            .map_or_default(|store_dir| store_dir.incarnations());
        Incarnations {
            replica: self.writer.id(),
            starts,
        }
    }

    /// Takes a replica id different from `other`, a clone of this store.
    ///
    /// Opinions that only this clone has written move to the new id. If `own` is `None`, these are
    /// the opinions written in the current incarnation. If the process exits midway, the separation
    /// is retried when the clones next connect, provided that they still share a peer id. If they
    /// do not, the opinions that were not moved remain under the id `other`.
    pub fn separate(&self, other: ReplicaId, own: Option<Own>) -> Result<()> {
        let last = self.incarnation_start();
        let mut identity = self.writer.identity();
        if identity.replica == other {
            identity = Identity::new()?;
            identity.replica = other.separated(identity.replica);
            if let Some(store_dir) = &self.store_dir {
                store_dir.set_identity(identity)?;
            }
        }
        self.writer
            .separate(other, identity, own.unwrap_or(Own::Since(last)))
    }

    fn incarnation_start(&self) -> u64 {
        let starts = self.incarnations().starts;
        starts.last().map_or(0, |start| start.at)
    }

    /// Switches to the id of a replica name, and moves the store's opinions to it. The network must
    /// not be running.
    pub fn take_name(&self, replica: ReplicaId) -> Result<()> {
        self.named_replica.get_or_init(|| replica);
        let old = self.writer.identity();
        if old.replica == replica {
            return Ok(());
        }

        // The earlier opinions of a copy belong to the original, which may still be running.
        let may_be_copy = old.is_moved || old.replica.is_named();
        let since = if may_be_copy {
            tracing::warn!(
                "this store was copied or renamed, so its earlier confidences count separately; if \
                 no node has the replica id {0}, remove them with `consilience forget --opinions {0}`",
                old.replica
            );
            self.incarnation_start()
        } else {
            0
        };
        let new = Identity {
            replica,
            is_moved: false,
            ..old
        };
        self.check_writable()?;
        self.writer.separate(old.replica, new, Own::Since(since))?;

        // Saved last, so that the next start repeats the move after a crash.
        if let Some(store_dir) = &self.store_dir {
            store_dir.set_identity(new)?;
        }
        Ok(())
    }

    /// Takes over the replica id and the incarnations of the store that has written a backup, and
    /// begins a new incarnation, as a copy of its directory would. Does nothing if this store has
    /// an identity of its own: events, a replica name or a cluster key.
    pub fn succeed(&self, predecessor: Incarnations) -> Result<()> {
        let Some(store_dir) = &self.store_dir else {
            return Ok(());
        };
        let old = self.writer.identity();
        let is_empty = |_: &SpaceName, replica: &SpaceReplica| Ok(replica.versions().is_empty());
        if old.replica.is_named()
            || self.network().is_some()
            || Keyring::of(self.folder()).stored_key()?.is_some()
            || self
                .writer
                .inspect_each(self.spaces(), is_empty)?
                .contains(&false)
        {
            return Ok(());
        }

        store_dir.succeed(predecessor.replica, predecessor.starts)?;
        self.writer
            .set_identity(store_dir.identity(), self.incarnation_start())
    }

    /// The id that was passed to [`Local::take_name`]. The store may have yielded it since.
    #[cfg(feature = "net")]
    pub fn named_replica(&self) -> Option<ReplicaId> {
        self.named_replica.get().copied()
    }

    /// See [`Maintenance::separate_since`](crate::Maintenance::separate_since).
    pub fn separate_since(&self, cloned_at: Option<u64>) -> Result<String> {
        if let Some(network) = self.network() {
            // The network restarts with the new id.
            let peer_id = || match network.call(NetworkCall::PeerId)? {
                NetworkReply::PeerId(id) => Ok::<_, Error>(id),
                _ => unreachable!("a reply is named after its call"),
            };
            let old = peer_id()?;
            network.call(NetworkCall::Separate(cloned_at))?;
            let new = peer_id()?;
            if new == old {
                let message = "cannot assign a new peer id: see the log messages";
                return Err(Error::new(ErrorKind::Storage, message));
            }
            return Ok(new);
        }

        self.separate(self.writer.id(), cloned_at.map(Own::Since))?;
        #[cfg(feature = "net")]
        if let Some(folder) = self.folder() {
            let path = folder.join(NETWORK_KEY);
            let renewed = renew_identity(&path).map_err(Error::from);
            return renewed.map_err(|error| error.context(&path.display().to_string()));
        }
        Ok(String::new())
    }

    /// Compacts the log, and deletes the search indexes, which may contain removed terms.
    pub fn compact(&self) -> Result<()> {
        let retracted = self.retractor.before_rewrite();
        self.writer.compact()?;
        self.search.clear(|_| true);

        // The log still has deleted data. The freed disk space may allow its removal.
        if retracted.is_err() {
            self.retractor.before_rewrite()?;
            self.writer.compact()?;
            self.search.clear(|_| true);
        }
        Ok(())
    }

    /// Erases removed patterns locally, and records the request for other nodes. Even a store that
    /// has never synced does so, because a copy of it may join later. Returns whether the store may
    /// have peers.
    pub fn erase(&self, erasure: Erasure) -> Result<bool> {
        let share = || match self.network() {
            Some(network) => network.call(NetworkCall::Share).map(drop),
            None => Ok(()),
        };
        self.eraser.erase(erasure, share)?;

        let is_member = |folder: &Path| Membership::of(folder).has_used_network();
        let prepared = lock(&self.prepared_network).clone();
        let has_peers = prepared.is_some_and(|network| network.has_peers());
        Ok(self.network().is_some() || has_peers || self.folder().is_some_and(is_member))
    }

    /// Removes patterns, and leaves in their tombstones what `keep` says.
    pub fn remove(&self, space: SpaceName, removals: Writes, keep: Keep) -> Result<Removed> {
        self.record_survivors(&space, &removals)?;
        self.writer.remove(space, removals, keep)
    }

    /// Makes later removals from a space leave tombstones. Writes nothing if they do already.
    pub fn track_removals(&self, space: SpaceName) -> Result<()> {
        let tombstones = space_of(&space);
        self.create_space(&tombstones)?;
        let flag = self
            .writer
            .get_readable(&tombstones, &PatternId::new(UNTRACKED)?)?;
        if flag.is_none() || self.check_writable().is_err() {
            return Ok(());
        }
        self.writer.track_removals(space)
    }

    /// The sentinels of a space, which need not have tombstones.
    pub fn erased(&self, space: &SpaceName) -> Result<Arc<Erased>> {
        let tombstones = space_of(space);
        match self.writer.space(&tombstones) {
            Some(_) => self.retractor.erased(&tombstones),
            None => Ok(Arc::default()),
        }
    }

    /// Records the patterns that survive these `changes`, which are about to be written.
    pub fn record_survivors(&self, space: &SpaceName, changes: &[(Change, u64)]) -> Result<()> {
        let Self {
            writer,
            search,
            retractor,
            recent_tombstones,
            ..
        } = self;
        record_survivors(writer, search, retractor, recent_tombstones, space, changes)
    }

    /// The application's spaces, excluding hidden ones.
    pub fn spaces(&self) -> Vec<SpaceName> {
        let mut spaces = self.writer.spaces();
        spaces.retain(|name| !name.is_hidden());
        spaces
    }

    /// Fails if the store is read-only, or was deleted or replaced. Commits check the latter too,
    /// but a repeated write commits nothing, and maintenance changes other files first.
    pub fn check_writable(&self) -> Result<()> {
        match &self.store_dir {
            Some(store_dir) if store_dir.is_read_only() => Err(read_only(store_dir.folder())),
            _ => Ok(self.log.check_not_replaced()?),
        }
    }

    pub fn quick_status(&self) -> Result<QuickStatus> {
        self.quick_status_of(BTreeSet::from_iter(self.spaces()))
    }

    /// Like [`Local::quick_status`], for only these spaces and those that have lost patterns. Reads
    /// them in one job, because each job can wait for a commit.
    pub fn quick_status_of(&self, mut names: BTreeSet<SpaceName>) -> Result<QuickStatus> {
        self.writer.commits()?;
        names.retain(|name| !name.is_hidden());
        names.extend(self.writer.spaces_with_losses());
        let all = self
            .writer
            .inspect_each(Vec::from_iter(names), |name, replica| {
                let counters = replica.versions().iter().map(|dot| dot.counter);
                let root = replica.known_root();
                let status = SpaceStatus {
                    name: name.clone(),
                    patterns: replica.len() - usize::from(replica.has_damaged_log()),
                    root: root.unwrap_or_default(),
                    events: counters.fold(0, u64::saturating_add),
                    lost: replica.lost().len(),
                    forks: replica.forks().len(),
                };
                Ok((status, root))
            })?;
        let without_root = all.iter().filter(|(_, root)| root.is_none());
        let unknown_roots = without_root.map(|(space, _)| space.name.clone()).collect();
        let spaces = all.into_iter().map(|(space, _)| space).collect();

        let status = Status {
            replica: self.writer.id().to_string(),
            folder: self.folder().map(Into::into),
            is_read_only: self
                .store_dir
                .as_deref()
                .is_some_and(StoreDir::is_read_only),
            write_failure: match self.log.check_not_replaced() {
                Ok(()) => self.writer.write_failure(),
                Err(error) => Some(error.to_string()),
            },
            log_bytes: self.writer.log_size()?,
            spaces,
        };
        Ok(QuickStatus {
            status,
            unknown_roots,
        })
    }

    pub fn create_space(&self, name: &SpaceName) -> Result<()> {
        let space = self.writer.space(name);
        // The membership space is allowed if it has lost patterns, so that `repair --accept-loss`
        // can open it.
        let has_lost = space.as_ref().is_some_and(|space| !space.lost.is_empty());
        if name.is_membership_space() && !has_lost {
            let message = format!("space name \"{name}\" is reserved for the member list");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        if space.is_none() {
            self.writer.check_not_dropped(name)?;
            self.check_writable()?;
            self.writer.create_space(name)?;
        }
        Ok(())
    }

    /// Starts the network unless it is already running.
    #[cfg(feature = "net")]
    pub fn connect(&self, start: impl FnOnce() -> Result<Arc<dyn Network>>) -> Result<()> {
        self.check_writable()?;
        let mut network = self.network.write().unwrap_or_else(PoisonError::into_inner);
        if network.is_none() {
            *network = Some(start()?);
        }
        Ok(())
    }

    /// Defers starting the network until another process invites or joins.
    #[cfg(feature = "net")]
    pub fn connect_later(&self, prepared: Arc<dyn PreparedNetwork>) {
        *lock(&self.prepared_network) = Some(prepared);
    }

    /// Whether the network is running, or has settings with which it can start later.
    pub fn is_connected(&self) -> bool {
        self.network().is_some() || self.is_prepared()
    }

    /// Whether the network has settings with which it can start later.
    pub fn is_prepared(&self) -> bool {
        lock(&self.prepared_network).is_some()
    }

    /// The saved spaces of the network, if it is running or prepared.
    #[cfg(feature = "net")]
    pub fn saved_spaces(&self) -> Option<Result<SavedSpaces>> {
        let prepared = lock(&self.prepared_network).clone();
        match self.network() {
            Some(network) => Some(network.saved_spaces()),
            None => Some(prepared?.saved_spaces()),
        }
    }

    /// Cancels all waits for changes or peers. The returned receiver disconnects once the store is
    /// closed.
    pub fn stop(&self) -> Receiver<()> {
        let (sender, closed) = channel();
        *lock(&self.closing) = Some(sender);
        self.eraser.before_close();
        self.writer.cancel_watchers();
        if let Some(network) = self.network() {
            network.end();
        }
        closed
    }

    /// The network, once the store is connected.
    pub fn network(&self) -> Option<Arc<dyn Network>> {
        self.network
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Whether the network is running. Does not wait while a starting one saves its keys.
    #[cfg(feature = "net")]
    pub fn has_started_network(&self) -> bool {
        matches!(self.network.try_read(), Ok(network) if network.is_some())
    }

    /// Executes a call that the store can answer itself, and forwards any other to the network.
    pub fn call_network(&self, call: NetworkCall) -> Result<NetworkReply> {
        // Fail if the writer thread has exited, so that `serve` exits too. The check leaves the
        // fast open path, which a short command must not pay for to learn that it is offline.
        if call.effect() != Effect::Read || !self.writer.is_fast_path() {
            self.writer.commits()?;
        }

        match &call {
            NetworkCall::MergeSharedKey(key) => {
                return self.merge_shared_key(key).map(NetworkReply::MergeSharedKey);
            }
            NetworkCall::Release => return self.release().map(NetworkReply::Release),
            // A forced drop needs no network, so undoing it needs none either.
            NetworkCall::AddSpace(space)
                if self.network().is_none() && self.writer.is_dropped(space) =>
            {
                self.check_writable()?;
                self.writer.add_space_and_wait(space.clone())?;
                return Ok(NetworkReply::AddSpace(()));
            }
            NetworkCall::AcceptKey(key) => {
                // The guard keeps the network from starting, which also writes the records.
                let network = self.network.read().unwrap_or_else(PoisonError::into_inner);
                if network.is_none() {
                    self.check_writable()?;
                    Keyring::of(self.folder()).accept(&FamilyKey::ordinary(*key))?;
                    return Ok(NetworkReply::AcceptKey(false));
                }
            }
            NetworkCall::RotateKey => {
                if let (Some(key), Some(directory)) = (self.shared_key()?, self.folder()) {
                    let rotated = key.rotated_for_store(directory, "")?;
                    return self.merge_shared_key(&rotated).map(NetworkReply::RotateKey);
                }
            }
            _ => {}
        }

        let prepared = lock(&self.prepared_network).clone();
        match (prepared, call) {
            (Some(prepared), call) => prepared.call(self, call),
            (None, NetworkCall::SettingsProblem) => Ok(NetworkReply::SettingsProblem(None)),
            (None, call) => self.network().ok_or_else(no_network)?.call(call),
        }
    }

    /// Ends the hold on a copy, and returns once a running network is online.
    fn release(&self) -> Result<()> {
        if let Some(folder) = self.folder()
            && check_released(folder).is_err()
        {
            self.check_writable()?;
            release(folder)?;
        }
        match self.network() {
            Some(network) => network.call(NetworkCall::Release).map(drop),
            None => Ok(()),
        }
    }

    /// The key of this store, if it is a shared one.
    pub fn shared_key(&self) -> Result<Option<SharedKey>> {
        Keyring::of(self.folder()).shared_key()
    }

    /// Saves the merged key, and returns once a running network has switched to it.
    fn merge_shared_key(&self, key: &SharedKey) -> Result<()> {
        let store_dir = self
            .store_dir()
            .ok_or_else(|| Error::new(ErrorKind::Invalid, "an in-memory store cannot be shared"))?;

        let _guard = lock(&self.key_update);
        Keyring::of_open(Some(&store_dir)).merge(key)?;
        match self.network() {
            Some(network) => network
                .call(NetworkCall::MergeSharedKey(key.clone()))
                .map(drop),
            None => Ok(()),
        }
    }
}

/// Replaces the node's private key and returns the new peer id. Returns an empty string if there is
/// no key, which means that the store has never been connected.
#[cfg(feature = "net")]
fn renew_identity(path: &Path) -> io::Result<String> {
    if !path.exists() {
        return Ok(String::new());
    }
    let identity = libp2p::identity::Keypair::generate_ed25519();
    let key = identity.to_protobuf_encoding().map_err(io::Error::other)?;
    replace_file(path, false, crate::platform::Visibility::Private, |_| key)?;
    Ok(identity.public().to_peer_id().to_string())
}
