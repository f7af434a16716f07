//! The state that the writer thread publishes to other threads.

mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Condvar, Mutex, RwLock, Weak};

pub use self::watchers::Watchers;
use consilience_crdt::model::{Actor, Digest, Event, Key, ReplicaId, SpaceName, Versions};
use consilience_crdt::replica::{LossId, Position};

use super::changes::journal::Journal;
use super::restrictions::Restrictions;
use super::system::random;
use super::thread::latencies::Latencies;
use crate::concurrency::lock;
use crate::error::Result;
use crate::storage::Reader;
use crate::tombstone::Erased;

/// The identity of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The replica id under which the store writes opinions.
    pub replica: ReplicaId,
    /// The log id. Watch cursors are valid for one log only: a log restored from a backup is
    /// missing changes that watchers have seen, and reuses their positions.
    pub log: u64,
    /// Whether the directory was moved, copied or restored since the store got this replica id.
    /// When clones meet, the original keeps the id.
    pub is_moved: bool,
}

impl Identity {
    /// Generates the identity of a new store.
    pub fn new() -> Result<Self> {
        Ok(Self {
            replica: ReplicaId::new(random()?),
            log: random()?,
            is_moved: false,
        })
    }
}

/// A notification that a job's changes to a space are durable.
#[derive(Clone, Debug)]
pub struct Commit {
    pub space: SpaceName,
    /// The locally written events. Empty if the changes came from a peer or the space is new.
    pub events: Vec<Event>,
}

/// A summary of a space as of the last commit.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The number of the space in the storage.
    pub number: u16,
    /// The Merkle root, unless it has yet to be computed.
    pub root: Option<Digest>,
    pub patterns: usize,
    /// Whether the space is known to have no events, or to be a blank tombstone space.
    pub is_unused: bool,
    /// Whether the space has deleted episodes whose retraction could not be written.
    pub is_unchecked: bool,
    /// The patterns that cannot be read.
    pub lost: Arc<BTreeSet<Key>>,
    /// See [`Replica::loss_id`](consilience_crdt::replica::Replica::loss_id). Unknown on the fast
    /// open path.
    pub loss_id: Option<LossId>,
    /// Whether the index has steps of a merge that `end` does not cover.
    pub is_merging: bool,
    /// The position up to which watchers may read the log.
    pub end: Position,
    /// The end of the log after the last local write during a merge. Until `end` reaches it, the
    /// merge hides that write from watchers.
    pub written_until: Position,
    /// No pattern of the space has changed between this position and the end.
    pub unchanged_since: Position,
    /// Earlier positions belong to a dropped replica of the space.
    pub valid_from: Position,
    /// Only for a tombstone space, and only while any may be awaited: see `drops/awaited.rs`.
    pub applied: Option<Arc<AppliedEvents>>,
}

/// The events that a replica has applied.
#[derive(Debug)]
pub struct AppliedEvents {
    pub versions: Versions,
    pub forks: BTreeSet<Actor>,
}

/// State shared between the writer thread and its handles.
pub struct Shared {
    /// The current identity, which determines the author of new opinions.
    pub identity: Mutex<Identity>,
    pub reader: RwLock<Reader>,
    pub spaces: Mutex<BTreeMap<SpaceName, View>>,
    /// If both are needed, lock `spaces` first.
    pub restrictions: Mutex<Restrictions>,
    /// See [`Writer::journal`](super::Writer::journal).
    pub journal: Mutex<Journal>,
    /// The spaces whose views have lost patterns.
    pub spaces_with_losses: Mutex<BTreeSet<SpaceName>>,
    /// Whether the flag of [`unknown_spaces`](super::unknown_spaces) has yet to be written.
    pub has_unflagged_gap: AtomicBool,
    /// By tombstone space, the sentinels that a reader has decoded, and up to which position.
    pub erased: Mutex<BTreeMap<SpaceName, (Position, Weak<Erased>)>>,
    /// The last confirmed reading of the clock, or 0: see `clock.rs`.
    pub confirmed_time: AtomicU64,
    /// The number of commits: 0 while the replicas are being opened, and `None` once the thread has
    /// exited or is about to.
    pub commits: Mutex<Option<u64>>,
    pub committed: Condvar,
    pub watchers: Watchers,
    pub is_fast_path: AtomicBool,
    /// While this has clones, an idle writer thread stays on the fast open path.
    pub fast_path_guard: Arc<()>,
    /// Held during a rewrite of the log or a renewal of the index, which take many jobs.
    pub maintenance: Mutex<()>,
    pub write_failure: Mutex<Option<String>>,
    pub commit_latencies: Mutex<Latencies>,
    pub listeners: Mutex<Vec<Listener>>,
    pub drop_listeners: Mutex<Vec<DropListener>>,
    /// Counts queued [`Writer::try_write`](super::Writer::try_write) calls: each holds a clone.
    pub queued_writes: Arc<()>,
}

type Listener = Box<dyn Fn(&Commit) + Send>;
type DropListener = Box<dyn Fn(&SpaceName) + Send>;

impl Shared {
    /// Records that a space has changed. `view` has just been published, or is `None` after a drop.
    pub fn note_change(&self, space: &SpaceName, view: Option<&View>) {
        let mut damaged = lock(&self.spaces_with_losses);
        match view {
            Some(view) if !view.lost.is_empty() => damaged.insert(space.clone()),
            _ => damaged.remove(space),
        };
        lock(&self.journal).record(space);
    }

    /// Wakes all callers waiting for a commit, and keeps later ones from blocking.
    pub fn close(&self) {
        *lock(&self.commits) = None;
        self.committed.notify_all();
        self.watchers.wake_all();
    }
}
