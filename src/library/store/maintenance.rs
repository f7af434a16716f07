//! [`Maintenance`]: verifying, repairing and compacting a store, erasing a space, and separating a
//! store from a clone.
//!
//! `replica/clones.rs` divides the existing opinions between the original and the clone.

pub mod losses;
mod opinions;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, SystemTime};

use consilience_crdt::model::{SpaceName, system_time};

use super::cluster::peer_id::PeerId;
use super::format0;
use super::handle::Store;
use super::space::parse_ids;
use crate::error::{Error, ErrorKind, Result};
use crate::process::{Call, ErasedNode, Incarnations};
use crate::writer::{Damage, milliseconds};

/// The operations that keep a store healthy, returned by [`Store::maintenance`].
#[derive(Clone, Debug)]
pub struct Maintenance<'a> {
    store: &'a Store,
}

impl Store {
    /// Returns a handle for verifying, repairing and compacting the store, and for separating it
    /// from a clone.
    pub fn maintenance(&self) -> Maintenance<'_> {
        Maintenance { store: self }
    }

    pub(crate) fn incarnations(&self) -> Result<Incarnations> {
        self.call(&Call::incarnations())
    }
}

impl Maintenance<'_> {
    /// Reads the whole log, compares the index with it, and returns what is damaged or lost.
    ///
    /// Blocks writes while it runs. The comparison builds a second index of each space in memory.
    pub fn verify(&self) -> Result<Damage> {
        let (damage, index_mismatches) = self.store.call(&Call::verify())?;
        Ok(Damage {
            index_mismatches,
            ..damage
        })
    }

    /// Describes the damage to the log and to internal spaces that shows without reading them.
    #[doc(hidden)]
    pub fn known_damage(&self) -> Result<Vec<String>> {
        self.store.call(&Call::known_damage())
    }

    /// Returns the paths of the log files that a restore has left behind, and that the store does
    /// not use. They may hold erased data, so no erasure is finished until they are deleted.
    #[doc(hidden)]
    pub fn stray_files(&self) -> Result<Vec<String>> {
        self.store.call(&Call::stray_files())
    }

    /// Rewrites the store without its damaged records, and reports the data that remains lost until
    /// a peer restores it. Blocks writes while it compares the index with the log.
    pub fn repair(&self) -> Result<Damage> {
        let damage = self.store.call(&Call::repair())?;
        self.forget_heard();
        Ok(damage)
    }

    /// Repairs a store that cannot be opened because its `FORMAT` file is damaged or missing. Has
    /// no effect on other stores.
    ///
    /// The patterns are kept, but the store gets new ids, so its earlier writes are attributed to
    /// another node.
    pub fn repair_directory(directory: impl AsRef<Path>) -> Result<()> {
        // Migrate first. Otherwise, the `FORMAT` file of a format 0 store would look damaged, and
        // be replaced with the `FORMAT` file of an empty store.
        format0::migrate(directory.as_ref())?;
        crate::directory::repair(directory.as_ref())
    }

    /// Rewrites the store without obsolete data. Reads and writes continue while it runs, but an
    /// unfinished catch-up with a peer starts over.
    ///
    /// Afterwards the files on this node hold no data of patterns removed before the call, except
    /// for tombstones, the state of each [`Feed`](crate::Feed), and the [`Trash`](crate::Trash).
    /// Frees space but fails if [deleted episodes](Self::retract_episodes) cannot be removed yet.
    pub fn compact(&self) -> Result<()> {
        self.store.call(&Call::compact())
    }

    /// Erases everything that a space has held from the disks of all nodes: its patterns, their
    /// history, the trash, the tombstones and the records of its feeds. Use it to delete a user or
    /// a tenant. Otherwise it works like [`Space::erase`](crate::Space::erase), at any size.
    ///
    /// The space stays usable. It keeps its name, its belief threshold, and the salted hashes that
    /// stop feeds from storing the erased episodes again. Writes during the call may be erased too.
    /// If the space has had a feed, **feeds learn nothing from episodes that are dated before the
    /// erasure,** and a node that has missed the erasure undoes what its own feeds have written.
    ///
    /// A node [is done](ErasedNode::is_done) once it has confirmed that it holds nothing else. A
    /// node that is away or has paused the space cannot confirm, and may keep what this node has
    /// never received. Repeat the call until all nodes are done. Machines that only share a folder
    /// are not listed: they erase the space when they sync.
    ///
    /// Fails with [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the space has never held
    /// anything on this node, which suggests a wrong name.
    pub fn erase_space(
        &self,
        space: impl AsRef<str>,
        timeout: Duration,
    ) -> Result<Vec<ErasedNode>> {
        self.store.existing_space(space)?.erase_all(timeout)
    }

    /// Retracts episodes from a whole space, on all nodes and **for good.** Call it when the
    /// application deletes them.
    ///
    /// No read shows the episodes or their [quotes](crate::Observation::quote) again, whatever
    /// cites them now or later: an engine, a manual write, a restored pattern, or a node that was
    /// away. A pattern that only engines have written disappears with its last episode. The bytes
    /// leave a node's files when it is [compacted](Self::compact), or the pattern, the space or
    /// [the episode](Self::erase_episodes) is erased.
    ///
    /// Creates the space if it is missing, and returns `true`. If the space was dropped from this
    /// node, the call fails with [`SpaceDropped`](crate::ErrorReason::SpaceDropped) and changes
    /// nothing: repeat it on a node that has the space. If the log of its tombstones is damaged,
    /// the deletion applies here, and the call fails with
    /// [`DeletedOnlyHere`](crate::ErrorReason::DeletedOnlyHere).
    pub fn retract_episodes<E: AsRef<str>>(
        &self,
        space: impl AsRef<str>,
        episodes: impl IntoIterator<Item = E>,
    ) -> Result<bool> {
        let episodes: BTreeSet<_> = parse_ids(episodes)?;
        let space = self.store.space(space)?;
        if !episodes.is_empty() {
            space.call(|space| Call::retract_episodes(space, episodes))?;
        }
        space.check_removals_leave()?;
        Ok(true)
    }

    /// [Retracts](Self::retract_episodes) episodes, and erases their ids and quotes from the disks
    /// of all nodes. Use it to delete a person.
    ///
    /// Every node that has the space rewrites its log, which drops the history of all patterns.
    /// The call waits for the nodes and reports them as [`Space::erase`](crate::Space::erase) does.
    /// It erases no text that is not a [quote](crate::Observation::quote), no label and no
    /// embedding of a pattern that has other episodes left.
    ///
    /// If the space neither cites any of the episodes nor has deleted one before, the call does all
    /// of this and then fails with [`NotFound`](crate::ErrorKind::NotFound).
    pub fn erase_episodes<E: AsRef<str>>(
        &self,
        space: impl AsRef<str>,
        episodes: impl IntoIterator<Item = E>,
        timeout: Duration,
    ) -> Result<Vec<ErasedNode>> {
        let space = self.store.handle_of(SpaceName::new(space.as_ref())?);
        let (nodes, has_found) = space.erase_episodes(parse_ids(episodes)?, timeout)?;
        if has_found {
            return Ok(nodes);
        }
        let message = format!(
            "space \"{}\" cites none of these episodes on this node, so check the spelling and the \
             space: the erasure was still carried out, and reaches any other nodes",
            space.name
        );
        Err(Error::new(ErrorKind::NotFound, message))
    }

    /// Keeps the search indexes up to date on a background thread, so that the first search of a
    /// large space does not have to build one. Returns immediately.
    ///
    /// Covers the replicated spaces with at least 2,000 patterns, including those that grow or
    /// arrive later. A build uses up to 8 cores and does not block writes. A search waits for it:
    /// see [`Inspector::indexing_progress`](crate::Inspector::indexing_progress).
    ///
    /// The thread runs in the process that has the store open, and in this one after it takes over.
    /// Closing the store cancels it.
    ///
    /// ```
    /// # let store = consilience::Store::in_memory()?;
    /// store.maintenance().index_in_background()?;
    /// # Ok::<(), consilience::Error>(())
    /// ```
    pub fn index_in_background(&self) -> Result<()> {
        self.store.access().index_in_background()
    }

    /// Accepts the loss of a space's damaged data. Whatever can still be read is kept, such as the
    /// episodes of a pattern that has lost its text. If an engine's pattern has lost its embedding,
    /// removals and retractions find it by its episodes instead, even those of another topic.
    ///
    /// Afterwards the lost data counts as removed on all nodes. The call therefore fails with
    /// [`Unreachable`](crate::ErrorKind::Unreachable), and names the peers, until each known peer
    /// has sent what it has or was [forgotten](crate::Cluster::forget). It does not check shared
    /// folders and backups, so exchange with those and load them first.
    pub fn accept_loss(&self, space: impl AsRef<str>) -> Result<()> {
        self.accept_losses(&[SpaceName::new(space.as_ref())?])
    }

    /// Returns, for each replica id, the number of patterns that have a confidence or a strength
    /// from that replica. Reads all patterns of all spaces.
    pub fn opinion_counts(&self) -> Result<BTreeMap<String, usize>> {
        opinions::count(self.store)
    }

    /// Removes the confidences and strengths of replicas that no longer exist from all spaces of
    /// this store, and so from all nodes. Returns the number of patterns that have changed.
    ///
    /// A pattern keeps its last opinion, and the opinions that this node has not received yet.
    /// After an error, some patterns may have changed: repeat the call.
    pub fn remove_opinions(&self, replicas: &[&str]) -> Result<usize> {
        opinions::remove(self.store, replicas)
    }

    /// Turns a cloned store into a separate node, with a new replica id and a new peer id.
    ///
    /// Writes since the start of the latest [incarnation](Self::incarnations) are attributed to the
    /// new node, and earlier ones to the original. Returns the new peer id, or `None` if the store
    /// has never been connected.
    ///
    /// Clones that connect to each other separate automatically. The node stays in its cluster, so
    /// its writes and erasures reach the original until it [leaves](crate::Cluster::leave).
    pub fn separate(&self) -> Result<Option<PeerId>> {
        self.separate_from(None)
    }

    /// Like [`separate`](Self::separate), but with an explicit time at which the store was copied.
    /// [`incarnations`](Self::incarnations) can help to determine that time.
    pub fn separate_since(&self, copied: SystemTime) -> Result<Option<PeerId>> {
        self.separate_from(Some(milliseconds(copied)))
    }

    /// Returns the start times of the store's most recent incarnations, oldest first.
    ///
    /// An incarnation starts when the store is first opened on a different disk or after a reboot.
    pub fn incarnations(&self) -> Result<Vec<SystemTime>> {
        let starts = self.store.incarnations()?.starts.into_iter();
        let starts = starts.filter(|start| start.at > 0);
        Ok(starts.map(|start| system_time(start.at)).collect())
    }

    pub(crate) fn separate_from(&self, copied: Option<u64>) -> Result<Option<PeerId>> {
        let id: String = self.store.call(&Call::separate(copied))?;
        (!id.is_empty()).then(|| id.parse()).transpose()
    }
}
