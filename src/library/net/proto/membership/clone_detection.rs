//! Detects clones of this store, which appear when a directory, disk or machine is copied.
//!
//! Clones share a replica id, and usually a peer id, so other nodes mistake them for one node.
//! Neighbors therefore exchange a [`Greeting`] when they connect, and a node also dials any foreign
//! address that is reported for its own peer id. When two clones meet, the one that was moved or
//! started later takes new ids and restarts its network. `transport/clone_handshake.rs` runs the
//! handshake.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use consilience_crdt::model::ReplicaId;
use libp2p::{Multiaddr, PeerId};
use serde::{Deserialize, Serialize};

use super::members::MemberListState;
use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::{Context, Safeguard};
use crate::net::proto::input::{Counterpart, Encounter};
use crate::net::proto::links::address::remember;
use crate::net::proto::links::dialing::{Dialer, Purpose};
use crate::net::proto::output::{DialTarget, Job};
use crate::net::proto::recent::Recent;
use crate::process::{Admission, Decision};

/// Each address is probed at most this often.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The most addresses that are probed within one interval.
const PROBES_MAX: usize = 64;

/// The first message of a handshake, in both directions. Of two clones, the one with the smaller
/// greeting keeps its ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Greeting {
    /// Whether the store was moved, copied or restored. The original keeps its ids.
    pub is_moved: bool,
    /// When the network started, in milliseconds since the Unix epoch.
    pub started: u64,
    /// Breaks the tie between clones of a running process, and reveals a loopback connection.
    pub nonce: u64,
    /// The sender's replica id.
    pub replica: ReplicaId,
}

impl Greeting {
    /// Makes the node with the shorter uptime yield a replica name, whatever the clocks say. In a
    /// rollout that is the successor, which stays and can take the name back.
    #[must_use]
    pub fn with_uptime(self, uptime: Duration) -> Self {
        if !self.replica.is_named() {
            return self;
        }
        Self {
            is_moved: false,
            started: u64::MAX - u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
            ..self
        }
    }
}

/// A node's role in a handshake, determined by the two greetings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The other end is a different store.
    Distinct,
    /// The other end is this very node.
    Loopback,
    /// This clone keeps its ids.
    Keep,
    /// This clone takes new ids.
    Yield,
}

/// Creates and judges the greetings of one node. Shared by all of its handshakes.
pub struct Greeter {
    template: Greeting,
    /// The nonces that were sent to this node's own peer id. Only those can come back.
    sent_nonces: Recent,
}

impl Greeter {
    /// Creates the greeter for a network that starts now. The nonce of `template` is ignored.
    pub fn new(template: Greeting) -> Self {
        Self {
            template,
            sent_nonces: Recent::default(),
        }
    }

    /// Creates the greeting for one handshake. `nonce` must come from the system's random source:
    /// clones of a running virtual machine share the state of any other generator.
    pub fn greet(&mut self, counterpart: &Counterpart, nonce: u64) -> Greeting {
        if matches!(counterpart, Counterpart::SamePeerId(_)) {
            self.sent_nonces.insert(nonce);
        }
        Greeting {
            nonce,
            ..self.template
        }
    }

    /// Determines this node's role from the two greetings.
    pub fn role(&self, counterpart: &Counterpart, sent: Greeting, received: Greeting) -> Role {
        if self.sent_nonces.contains(received.nonce) {
            Role::Loopback
        } else if matches!(counterpart, Counterpart::Peer(_)) && sent.replica != received.replica {
            Role::Distinct
        } else if sent < received {
            Role::Keep
        } else {
            Role::Yield
        }
    }
}

/// Searches for clones with this node's peer id.
#[derive(Default)]
pub(in crate::net::proto) struct Clones {
    /// The addresses at which this node itself listens or has been observed.
    local_addresses: Vec<Multiaddr>,
    /// When each address was last probed.
    probed: BTreeMap<Multiaddr, Instant>,
}

impl Clones {
    pub fn set_local_addresses(&mut self, addresses: Vec<Multiaddr>) {
        self.local_addresses = addresses;
    }

    /// Dials the foreign addresses among those that were reported for this node's peer id.
    pub fn probe(&mut self, reported: Vec<Multiaddr>, dialer: &mut Dialer, cx: &mut Context) {
        if !cx.is_enabled(Safeguard::ProbeClones) {
            return;
        }

        let now = cx.now;
        self.probed
            .retain(|_, time| now.since(*time) < PROBE_INTERVAL);

        let mut addresses = Vec::new();
        remember(&mut addresses, reported);
        for address in addresses {
            let is_new =
                !self.local_addresses.contains(&address) && !self.probed.contains_key(&address);
            if is_new && self.probed.len() < PROBES_MAX {
                self.probed.insert(address.clone(), now.instant);
                dialer.dial(DialTarget::Address(address), Purpose::CloneProbe, cx);
            }
        }
    }
}

/// Applies the result of a handshake.
pub(in crate::net::proto) fn on_encounter(
    counterpart: Counterpart,
    encounter: Encounter,
    cluster: &mut Cluster,
    membership: &mut MemberListState,
    cx: &mut Context,
) {
    if matches!(encounter, Encounter::Kept(_)) {
        cx.store(Job::RestoreOpinions);
    }

    let own_id = cluster.own_id();
    match (counterpart, encounter) {
        (Counterpart::Peer(id), Encounter::Distinct(replica)) => {
            if let Some(peer) = cluster.peers.get_mut(&id)
                && peer.replica.replace(replica) != Some(replica)
            {
                cx.save_soon();
            }
        }
        // The clone inherits the decision about the id that both had.
        (Counterpart::SamePeerId(address), Encounter::Kept(Some(new_id))) => {
            let inherited = membership.decisions().get(&own_id).copied();
            add_clone(new_id, address, inherited, cluster, membership, cx);
        }
        // After the restart, this node's current id is that of the other clone.
        (Counterpart::SamePeerId(address), Encounter::Yielded) => {
            add_clone(own_id, address, None, cluster, membership, cx);
            cluster.peers.get_or_insert(own_id).replica = Some(cluster.own.replica);
        }
        (Counterpart::Peer(id), Encounter::Yielded) => {
            if let Some(peer) = cluster.peers.get_mut(&id) {
                peer.replica = Some(cluster.own.replica);
            }
        }
        _ => {}
    }
}

/// Remembers the other clone as a peer, and makes sure that it may connect.
fn add_clone(
    id: PeerId,
    address: Option<Multiaddr>,
    inherited: Option<Decision>,
    cluster: &mut Cluster,
    membership: &mut MemberListState,
    cx: &mut Context,
) {
    remember(&mut cluster.peers.get_or_insert(id).addresses, address);

    let needs_admission = cluster.peers.rules().admission == Admission::Listed;
    let decision = inherited.or(needs_admission.then_some(Decision::Admitted));
    if decision.is_some() && !membership.decisions().contains_key(&id) {
        membership.decide(id, decision, &mut cluster.peers, cx);
    }
    cx.save_soon();
}
