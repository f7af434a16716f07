//! [`Cluster`]: the peers of a store, and its membership in a cluster.
//!
//! Each method sends a `NetworkCall` to the process that has the store open, where the `net` module
//! handles it. The methods that start the network are in `net/api.rs`.

pub mod lists_file;
pub mod names;
pub mod peer_id;
pub mod policy;
pub mod policy_files;
pub mod ticket;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;

use self::peer_id::PeerId;
use self::ticket::Ticket;
use super::handle::Store;
use super::space::Space;
use crate::error::{ErrorKind, Result};
use crate::keys::{Keyring, Membership, SharedKey, check_released, has_run_node};
use crate::process::{
    Admission, Call, ConfiguredPeer, Decision, NetworkCall, PeerStatus, ReplacedPeer,
    SpacePlacement, Synced,
};

/// The longest that a single call waits for peers. Longer waits are split into several calls.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// A store's connection to other nodes, returned by [`Store::cluster`].
///
/// Call `connect` after each start, and `join` once with a ticket from another node. Both need the
/// `net` feature. Until the store is connected, the other methods fail with
/// [`ErrorKind::NotConnected`].
#[derive(Clone, Debug)]
pub struct Cluster<'a> {
    pub(crate) store: &'a Store,
}

impl Store {
    /// Returns a handle for connecting to other nodes and managing them.
    pub fn cluster(&self) -> Cluster<'_> {
        Cluster { store: self }
    }

    /// Replaces the set of blocked peers, which lasts until a restart. For tests.
    #[doc(hidden)]
    pub fn isolate(&self, peers: &[&str]) -> Result<()> {
        self.network(&NetworkCall::isolate(
            peers.iter().map(ToString::to_string).collect(),
        ))
    }
}

impl Cluster<'_> {
    /// Returns the peer id of this node. It changes when a clone separates; see
    /// [`Maintenance::separate`](crate::Maintenance::separate).
    pub fn peer_id(&self) -> Result<PeerId> {
        self.store.network(&NetworkCall::peer_id())?.parse()
    }

    /// Returns how the store is connected to other nodes. The store need not be connected.
    #[doc(hidden)]
    pub fn membership(&self) -> Membership {
        let directory = self.store.access().folder();
        directory.map_or(Membership::Private, |directory| Membership::of(&directory))
    }

    /// Returns whether a node has saved any state, such as a peer id or an admission policy.
    #[doc(hidden)]
    pub fn has_run_node(&self) -> bool {
        matches!(self.store.access().folder(), Some(directory) if has_run_node(&directory))
    }

    /// Fails with [`ErrorReason::StoreCopied`](crate::ErrorReason::StoreCopied) if the store is
    /// held until it is [released](Cluster::release). The store need not be connected.
    pub fn check_released(&self) -> Result<()> {
        let directory = self.store.access().folder();
        directory.as_deref().map_or(Ok(()), check_released)
    }

    /// Lets a store that was copied or restored sync again, with the key that it has. **Its writes
    /// and erasures then reach every node with that key,** including any that a later rotation has
    /// excluded. Has no effect on another store. The store need not be connected.
    ///
    /// Until then, a copy that has peers or remotes is held. It works locally, but neither listens
    /// nor dials, and the calls that need other nodes fail, as do exchanges and erasures. Joining
    /// with a ticket, leaving, and connecting with both a key file and peers also release it.
    pub fn release(&self) -> Result<()> {
        self.store.network(&NetworkCall::release())
    }

    /// Returns the names of all known nodes, keyed by replica id. See
    /// [`PastChange::replica`](crate::PastChange::replica).
    pub fn replicas(&self) -> Result<BTreeMap<String, String>> {
        self.store.network(&NetworkCall::replicas())
    }

    /// Leaves the cluster: generates a new cluster key and forgets all peers. No patterns are
    /// removed, here or on other nodes.
    ///
    /// The node closes its port until it invites or joins. After a restart, `connect_when_needed`
    /// and `connect_with` keep the port closed, and `connect` listens with the new key.
    pub fn leave(&self) -> Result<()> {
        self.store.network(&NetworkCall::leave())?;
        self.release()
    }

    /// Returns the addresses at which peers can reach this node.
    pub fn addresses(&self) -> Result<Vec<String>> {
        self.store.network(&NetworkCall::addresses())
    }

    /// The spaces that the node is limited to by `Config::spaces` or `choose_spaces`, and by later
    /// changes. `None` if it replicates every space that has not been paused or dropped.
    ///
    /// Fails with [`ErrorKind::NotConnected`] if neither `connect` nor `connect_when_needed` has
    /// been called.
    pub fn space_filter(&self) -> Result<Option<Vec<SpaceName>>> {
        self.store.network(&NetworkCall::space_filter())
    }

    /// Lists the spaces of this node with their number of replicas, sorted by name.
    pub fn placement(&self) -> Result<Vec<SpacePlacement>> {
        self.store.network(&NetworkCall::placement())
    }

    /// Starts replicating a space, and creates it if it is missing. Also resumes a paused space,
    /// and takes a dropped one again.
    ///
    /// Returns at once, and the patterns arrive in the background: see [`Cluster::wait`]. The
    /// setting is persistent, applies in addition to `Config::spaces`, and ends when the node
    /// leaves the cluster.
    ///
    /// Cancels a drop of the space that is still waiting for a peer.
    pub fn add_space(&self, space: &str) -> Result<()> {
        self.store
            .network(&NetworkCall::add_space(SpaceName::new(space)?))
    }

    /// Stops sending a space to peers and remotes, until [`Cluster::add_space`] is called. The
    /// space stays readable and writable. The setting is persistent, and overrides
    /// `Config::spaces`.
    ///
    /// Fails with [`ErrorKind::NotFound`] if the space does not exist. The store need not be
    /// connected.
    pub fn pause_space(&self, space: &str) -> Result<()> {
        let space = SpaceName::new(space)?;
        match self.store.network(&NetworkCall::pause_space(space.clone())) {
            Err(error) if error.kind() == ErrorKind::NotConnected && !space.is_local() => {
                self.store.existing_space(&space)?;
                self.change_spaces(|saved| {
                    saved.added.remove(&space);
                    saved.paused.insert(space);
                })
            }
            result => result,
        }
    }

    /// Deletes this node's replica of a space, once another node has all of its data. Nothing is
    /// deleted on other nodes.
    ///
    /// The drop first stops local writes, which then fail with [`ErrorKind::Busy`]. It continues
    /// when a peer confirms that it has the space and its tombstones on disk, is undamaged, and is
    /// not dropping the space too. From then on, the space cannot be opened, and neither peers nor
    /// shared folders bring it back, until [`Cluster::add_space`] is called. Dropping it again has
    /// no effect.
    ///
    /// Fails with [`ErrorKind::Timeout`] if no peer has confirmed within `timeout`. After that, or
    /// after a crash during the wait, the space is unchanged and accepts writes again.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # let old = consilience::Store::in_memory()?;
    /// # let new = consilience::Store::in_memory()?;
    /// // Move a tenant from one node to another.
    /// new.cluster().add_space("tenant-7")?;
    /// old.cluster().drop_space("tenant-7", Duration::from_secs(60))?;
    /// # Ok::<(), consilience::Error>(())
    /// ```
    pub fn drop_space(&self, space: &str, timeout: Duration) -> Result<()> {
        let space = SpaceName::new(space)?;
        self.store.network(&NetworkCall::drop_space(space, timeout))
    }

    /// Deletes this node's replica of a space at once, **even if it is the last one**. Other nodes,
    /// shared folders and remotes keep what they have.
    ///
    /// As after [`Cluster::drop_space`], the space cannot be opened until [`Cluster::add_space`] is
    /// called. It then starts empty, and its feeds do not wait for the earlier tombstones. Neither
    /// call needs a connected store.
    pub fn force_drop_space(&self, space: &str) -> Result<()> {
        self.store.call(&Call::force_drop(SpaceName::new(space)?))
    }

    /// Sets the zone of this node, such as a data centre or a home network. In a large cluster,
    /// most traffic stays within a zone. The setting is persistent, and empty by default.
    pub fn set_zone(&self, zone: impl Into<String>) -> Result<()> {
        self.store.network(&NetworkCall::set_zone(zone.into()))
    }

    /// Creates a ticket that lets other nodes join this cluster. Keep it secret, because it
    /// contains the cluster key.
    ///
    /// The ticket lists `addresses` of this machine, such as `/ip4/192.0.2.1/tcp/4747`. If the
    /// slice is empty, it lists every address that other nodes might reach.
    pub fn invite(&self, addresses: &[&str]) -> Result<Ticket> {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        self.store
            .network(&NetworkCall::invite(addresses))
            .map(Ticket)
    }

    /// Replaces the cluster key and disconnects all peers. They need a new ticket. A
    /// [shared store](SharedKey) need not be connected for this.
    pub fn rotate_key(&self) -> Result<()> {
        self.store.network(&NetworkCall::rotate_key())
    }

    /// Returns the key of this store if it is a shared one. The store need not be connected.
    pub fn shared_key(&self) -> Result<Option<SharedKey>> {
        let directory = self.store.access().folder();
        Keyring::of(directory.as_deref()).shared_key()
    }

    /// Makes a store that has no cluster key yet a shared one, or adds the rotations in `key` to
    /// the key of a shared store. The store need not be connected. Whatever is written after this
    /// returns reaches only nodes that have the merged key.
    ///
    /// Fails if the store is in memory, has an ordinary cluster key, or is another shared store.
    pub fn merge_shared_key(&self, key: &SharedKey) -> Result<()> {
        self.store
            .network(&NetworkCall::merge_shared_key(key.clone()))
    }

    /// Returns a hidden space for the application's own settings, and creates it if necessary. The
    /// store need not be connected.
    ///
    /// All nodes replicate this space, unless they are limited to a list of spaces. It is not
    /// listed by [`Store::spaces`] or [`Store::status`], and [`Store::dump`] leaves it out.
    pub fn settings(&self) -> Result<Space> {
        self.store.space(SpaceName::settings())
    }

    /// Like [`Cluster::settings`], but returns `None` if no node has created the space yet.
    pub fn existing_settings(&self) -> Result<Option<Space>> {
        let space = self.store.handle_of(SpaceName::settings());
        // Unlike `len`, this keeps a short-lived process on the fast open path.
        match space.find("any") {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(|_| Some(space)),
        }
    }

    /// Returns the status of every known peer.
    pub fn peers(&self) -> Result<Vec<PeerStatus>> {
        self.store.network(&NetworkCall::peers())
    }

    /// Returns the state of each entry in the `peers` of the node's configuration.
    pub fn configured_peers(&self) -> Result<Vec<ConfiguredPeer>> {
        self.store.network(&NetworkCall::configured_peers())
    }

    /// Returns the nodes that this node has forgotten in the last 90 days because another one has
    /// taken their place, oldest first and at most 256. **Erasures do not wait for these nodes.**
    ///
    /// A successor has the same [replica name](crate::OpenOptions::replica), or the same node name
    /// and address. A node leaves the list when it returns, or is passed to [`Cluster::forget`].
    pub fn replaced_peers(&self) -> Result<Vec<ReplacedPeer>> {
        self.store.network(&NetworkCall::replaced_peers())
    }

    /// Resolves a peer's name, or a prefix or suffix of its id (at least 4 characters), to its id.
    /// A complete id is returned unchanged, even if no known peer has it.
    ///
    /// Fails with [`ErrorKind::Invalid`] unless exactly one known peer matches.
    pub fn find_peer(&self, text: impl Into<String>) -> Result<PeerId> {
        self.store
            .network(&NetworkCall::find_peer(text.into()))?
            .parse()
    }

    /// Returns the peers that any node of the cluster has admitted or revoked by id.
    pub fn decisions(&self) -> Result<Vec<(PeerId, Decision)>> {
        let decisions: Vec<(String, Decision)> = self.store.network(&NetworkCall::decisions())?;
        decisions
            .into_iter()
            .map(|(peer, decision)| Ok((peer.parse()?, decision)))
            .collect()
    }

    /// Admits a peer by id. The decision applies to all nodes of the cluster.
    pub fn admit(&self, peer: &PeerId) -> Result<()> {
        self.store
            .network(&NetworkCall::decide(peer.to_string(), Decision::Admitted))
    }

    /// Disconnects a peer and refuses it until it is admitted again. Other nodes apply the
    /// revocation as soon as they are connected.
    ///
    /// A peer that has the cluster key can rejoin under a new id. Only [`Cluster::rotate_key`]
    /// excludes it reliably.
    ///
    /// If the log of this node is damaged, the revocation applies here, and the call fails with
    /// [`ErrorKind::Damaged`]: repeat it on a healthy node.
    pub fn revoke(&self, peer: &PeerId) -> Result<()> {
        self.store
            .network(&NetworkCall::decide(peer.to_string(), Decision::Revoked))
    }

    /// Forgets a peer that no longer exists, so that it is neither dialed nor reported. Returns
    /// `true` if the peer was known.
    ///
    /// A peer that still exists and is allowed to connect reappears automatically. A revocation
    /// stays in effect, but an admission by id is cancelled on all nodes. The current losses can be
    /// [accepted](crate::Maintenance::accept_loss) without the peer, **which then loses that data
    /// too.**
    pub fn forget(&self, peer: &PeerId) -> Result<bool> {
        let was_known = self.store.network(&NetworkCall::forget(peer.to_string()))?;
        self.store.maintenance().note_forgotten(peer.to_string())?;
        Ok(was_known)
    }

    /// Returns the admission policy, which decides whether peers need to be admitted to connect.
    pub fn admission(&self) -> Result<Admission> {
        self.store.network(&NetworkCall::admission())
    }

    /// Sets the admission policy, which decides whether peers need to be admitted to connect to
    /// this node.
    pub fn set_admission(&self, admission: Admission) -> Result<()> {
        self.store.network(&NetworkCall::set_admission(admission))
    }

    /// Connects to the peer at `address` and syncs in both directions.
    pub fn sync_with(&self, address: impl Into<String>, timeout: Duration) -> Result<Synced> {
        self.store
            .network(&NetworkCall::sync(address.into(), timeout))
    }

    /// Sync barrier: waits until this node and every reachable peer have all changes that existed
    /// when the call started. If no peer is connected, waits for one first.
    ///
    /// The barrier restarts every 30 seconds, and then also covers the changes made since. Fails
    /// with [`ErrorKind::Timeout`] after `timeout`, which is also the result if a peer has reached
    /// its limit on spaces, or if a damaged log keeps changes from leaving a node. If that log is
    /// this node's, the call fails as soon as it has pulled from every neighbor.
    pub fn wait(&self, timeout: Duration) -> Result<()> {
        let start = Instant::now();
        loop {
            // Wait in slices, so that the process that has the store open stops waiting soon after
            // this one exits.
            let remaining = timeout.saturating_sub(start.elapsed());
            let slice_start = Instant::now();
            let result = self
                .store
                .network(&NetworkCall::wait_in_sync(remaining.min(WAIT_MAX)));
            // A barrier that fails before its slice is over has found that waiting is of no use.
            let has_more_time = remaining > WAIT_MAX && slice_start.elapsed() >= WAIT_MAX;
            match result {
                Err(error) if error.kind() == ErrorKind::Timeout && has_more_time => {}
                result => return result,
            }
        }
    }
}
