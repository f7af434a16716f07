//! Replication over a custom transport: an application's own connection, a dump or a shared folder.
//!
//! The receiver provides its version vector, the sender returns the events that the vector does not
//! cover, and the receiver applies them. Applying an event twice has no effect.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience_crdt::model::codec::{Sequence, digest, encode};
use consilience_crdt::model::{self, Digest, Event, Key, ReplicaId, SpaceName};
use consilience_crdt::replica::{BatchOutcome, Memory, Outcome, Replica, Storage, VersionRow};
use crdts::{CmRDT, CvRDT};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::observation::Observation;
use super::space::Space;
use crate::erasure::Erasure;
use crate::error::{Error, ErrorKind, Result};
use crate::process::Call;
use crate::tombstone::has_engine_writes;

/// How long loading a dump waits for the store to finish a catch-up with a peer.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Replication of a space over your own transport, returned by [`Space::replication`].
///
/// ```
/// # use consilience::Store;
/// # let here = Store::in_memory()?.space("default")?;
/// # let there = Store::in_memory()?.space("default")?;
/// there.cite("tea", ["ep-1"])?;
/// loop {
///     let versions = here.replication().versions()?;
///     let events = there.replication().events_since(&versions)?;
///     if events.is_empty() {
///         break;
///     }
///     here.replication().apply(&events)?;
/// }
/// assert_eq!(here.replication().root()?, there.replication().root()?);
/// # Ok::<(), consilience::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Replication<'a> {
    space: &'a Space,
}

/// A version vector: the set of changes that a replica has applied, its own and those of other
/// replicas. Can be stored or sent with serde.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Versions(pub(crate) model::Versions);

impl Versions {
    /// Returns the number of changes in `self` that are missing from `other`.
    pub fn missing_in(&self, other: &Self) -> u64 {
        self.0
            .iter()
            .map(|dot| dot.counter.saturating_sub(other.0.get(dot.actor)))
            .sum()
    }

    /// Whether a replica of `space` at these versions is missing a removal that `request` erases.
    #[doc(hidden)]
    pub fn precedes_erasure(&self, request: &Erasure, space: &SpaceName) -> bool {
        request.has_events_after(space, &self.0)
    }

    /// Whether an engine has made any of the changes.
    #[doc(hidden)]
    pub fn has_engine_writes(&self) -> bool {
        has_engine_writes(&self.0)
    }

    /// Adds all changes in `other` (the union of the two vectors).
    pub fn merge(&mut self, other: &Self) {
        self.0.merge(other.0.clone());
    }

    /// Keeps only the changes that are also in `other`.
    pub fn intersect(&mut self, other: &Self) {
        self.0.glb(&other.0);
    }

    /// Advances the vector past a batch returned by [`Replication::events_since`], so that you can
    /// request the next batch without applying this one to a replica.
    ///
    /// Fails with [`ErrorKind::Invalid`] if `events` cannot be decoded.
    pub fn add(&mut self, events: &[u8]) -> Result<()> {
        for event in Sequence::<Event>::new(events) {
            let event = event.map_err(|error| Error::wrap(ErrorKind::Invalid, error))?;
            self.0.apply(event.dot.into());
        }
        Ok(())
    }
}

impl Space {
    /// Returns a handle for comparing replicas, and for replicating over your own transport.
    pub fn replication(&self) -> Replication<'_> {
        Replication { space: self }
    }

    /// Merges the contents of another replica in this process into the space.
    pub(crate) fn pull_from<S: Storage>(&self, peer: &mut Replica<S>) -> Result<()> {
        self.store.check_mode()?;

        // A pull reveals a fork only if `peer` has at least as many events of the actor.
        self.compare(&peer.compare(&[])?)?;

        let deadline = Instant::now() + LOAD_TIMEOUT;
        loop {
            match self.store.access().load(&self.name, peer)? {
                Outcome::UpToDate { .. } | Outcome::Merging { .. } | Outcome::Quarantined => {
                    return Ok(());
                }
                Outcome::PeerQuarantined => {
                    let message = "cannot merge a replica whose log is damaged";
                    return Err(Error::new(ErrorKind::Damaged, message));
                }
                // The store is catching up with a peer.
                Outcome::Busy if Instant::now() < deadline => sleep(Duration::from_millis(50)),
                Outcome::Busy => {
                    let message = "the store is busy catching up with a peer; try again later";
                    return Err(Error::new(ErrorKind::Busy, message));
                }
            }
        }
    }

    /// Returns the digest of each readable pattern.
    pub(crate) fn digests(&self) -> Result<BTreeMap<Key, Digest>> {
        self.call(Call::digests)
    }

    /// See [`Replica::compare`].
    pub(crate) fn compare(&self, theirs: &[VersionRow]) -> Result<Vec<VersionRow>> {
        self.call(|space| Call::compare(space, theirs.to_vec()))
    }

    /// Like [`Replication::apply`], but reports which events are missing.
    pub(crate) fn apply_available(&self, events: &[u8]) -> Result<BatchOutcome> {
        self.call(|space| Call::apply(space, events.to_vec().into()))
    }
}

impl Replication<'_> {
    /// Returns the version vector of this replica.
    pub fn versions(&self) -> Result<Versions> {
        self.space.call(Call::versions).map(Versions)
    }

    /// Returns the encoded changes that a replica at `versions` is missing, for applications that
    /// replicate over their own transport. Pass them to [`Replication::apply`] on that replica.
    ///
    /// Each call returns about 256 KiB. Repeat with the updated versions until the result is empty.
    /// The tombstones used by a [`Feed`](crate::Feed) are in a separate space; see
    /// [`Replication::tombstones`].
    ///
    /// Fails with [`ErrorKind::NotFound`] if log compaction has dropped some of the changes. In
    /// that case, exchange a dump instead; see [`Space::dump`].
    pub fn events_since(&self, versions: &Versions) -> Result<Vec<u8>> {
        let events: Option<_> = self
            .space
            .call(|space| Call::events_since(space, versions.0.clone()))?;
        events.map(ByteBuf::into_vec).ok_or_else(|| {
            let message =
                "log compaction has dropped some of the requested changes; exchange a dump instead";
            Error::new(ErrorKind::NotFound, message)
        })
    }

    /// Applies changes returned by [`Replication::events_since`] on another replica. Changes that
    /// were already applied have no effect.
    ///
    /// Fails with [`ErrorKind::NotFound`] if earlier changes are missing.
    pub fn apply(&self, events: &[u8]) -> Result<()> {
        if self.space.apply_available(events)? == BatchOutcome::All {
            return Ok(());
        }
        let message = "earlier changes are missing; request the changes since this replica's \
                       current versions, or exchange a dump";
        Err(Error::new(ErrorKind::NotFound, message))
    }

    /// Writes observations to an empty space, with events that depend on nothing else: their actor
    /// is a hash of the observations, and their time is 0. Equal input gives byte-identical dumps.
    #[doc(hidden)]
    pub fn observe_reproducibly(
        &self,
        observations: impl IntoIterator<Item = Observation>,
    ) -> Result<()> {
        let writes = self.space.changes_for(&mut observations.into_iter())?;
        let changes: Vec<&model::Change> = writes.iter().map(|(change, _)| change).collect();
        let [seed @ .., _, _, _, _, _, _, _, _] = digest(&encode(&changes)).0;
        let seed = u64::from_le_bytes(seed);

        let storage = Memory::default();
        let name = self.space.name();
        let mut replica = Replica::open(name, ReplicaId(seed), storage, Box::new(move || seed))?;
        let mut events = Vec::new();
        for change in changes {
            events.extend(replica.write(change, 0)?.iter().flat_map(encode));
        }
        self.apply(&events)
    }

    /// Returns the Merkle root of the space. Replicas with equal roots have the same patterns.
    pub fn root(&self) -> Result<Digest> {
        Ok(self.space.root_and_len()?.0)
    }

    /// Returns the companion space that holds this space's tombstones, which stop engines from
    /// recreating removed patterns. Returns `None` before the first [`Feed`](crate::Feed),
    /// [`Trash::put`](crate::Trash::put) or write of the
    /// [belief threshold](crate::Inspector::set_belief_threshold), which is stored there too.
    ///
    /// An application that replicates over its own transport must replicate that space too.
    pub fn tombstones(&self) -> Result<Option<Space>> {
        let space = self.space.tombstone_space();
        match space.root_and_len() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(|_| Some(space)),
        }
    }
}
