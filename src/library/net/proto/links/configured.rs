//! The state of each peer in the configuration: who has answered there, when, and the last error.
//!
//! An entry is an address or a host name. It can lead to another node, to this node itself, or to a
//! load balancer in front of any of them. Answers are saved, so an entry is *never reached* only if
//! no run of this node has found another node there.

use core::net::Ipv4Addr;
use std::collections::BTreeMap;

use libp2p::{Multiaddr, PeerId};

use super::address::{is_dialable, is_local, peer_of, port, tcp, without_peer};
use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::context::Context;
use crate::net::proto::membership::status::is_reachable;
use crate::net::proto::saved::{Answer, SavedEntries};
use crate::net::proto::time::Now;
use crate::process::{ConfiguredPeer, ConfiguredState};

/// A foreign address leads only to this node if this many dials in a row have. A load balancer can
/// choose this node by chance.
const LOOPBACKS_MIN: u32 = 5;
/// The address to which Debian resolves the machine's own name.
const OWN_HOST_NAME: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

pub struct Configured {
    entries: BTreeMap<Multiaddr, Entry>,
    /// The entries of an earlier run, if this one has none. They are not dialed, but a command that
    /// erases data while the server is stopped must still count them.
    inherited: SavedEntries,
    /// How many dials in a row have led from each address back to this node.
    loopbacks: BTreeMap<Multiaddr, Loopbacks>,
}

#[derive(Default)]
struct Entry {
    /// The entry itself, or the result of the last lookup that succeeded.
    addresses: Vec<Multiaddr>,
    answer: Option<Answer>,
    failure: Option<String>,
}

#[derive(Default)]
struct Loopbacks {
    count: u32,
    includes_running_dial: bool,
}

impl Configured {
    pub fn new(configured: Vec<Multiaddr>, mut saved: SavedEntries) -> Self {
        let mut entries = BTreeMap::new();
        for name in configured {
            let mut entry = Entry {
                answer: saved.get(&name).copied().flatten(),
                ..Entry::default()
            };
            if is_dialable(&name) {
                entry.addresses.push(name.clone());
            }
            entries.insert(name, entry);
        }
        if !entries.is_empty() {
            saved.clear();
        }
        Self {
            entries,
            inherited: saved,
            loopbacks: BTreeMap::new(),
        }
    }

    /// The addresses to dial.
    pub fn addresses(&self) -> impl Iterator<Item = &Multiaddr> {
        self.entries.values().flat_map(|entry| &entry.addresses)
    }

    pub fn contains(&self, address: &Multiaddr) -> bool {
        self.addresses().any(|configured| configured == address)
    }

    pub fn on_resolved(&mut self, name: &Multiaddr, result: Result<Vec<Multiaddr>, String>) {
        let Some(entry) = self.entries.get_mut(name) else {
            return;
        };
        match result {
            Ok(addresses) => {
                for old in entry
                    .addresses
                    .iter()
                    .filter(|old| !addresses.contains(old))
                {
                    self.loopbacks.remove(old);
                }
                entry.addresses = addresses;
            }
            Err(failure) => entry.failure = Some(failure),
        }
    }

    /// Records that the running dial of `address` has reached this node itself.
    pub fn on_loopback(&mut self, address: &Multiaddr) {
        if self.contains(address) {
            let loopbacks = self.loopbacks.entry(address.clone()).or_default();
            loopbacks.count = loopbacks.count.saturating_add(1);
            loopbacks.includes_running_dial = true;
        }
    }

    /// Records a failed dial. Returns whether it is an error that the operator should know about.
    pub fn on_failed(&mut self, address: &Multiaddr, reason: &str, cluster: &Cluster) -> bool {
        if let Some(loopbacks) = self.loopbacks.get_mut(address)
            && loopbacks.includes_running_dial
        {
            loopbacks.includes_running_dial = false;
            return false;
        }
        self.loopbacks.remove(address);

        let mut is_error = false;
        for (name, entry) in &mut self.entries {
            if entry.addresses.contains(address) && !is_own(name, address, cluster) {
                entry.failure = Some(reason.into());
                is_error = true;
            }
        }
        is_error
    }

    pub fn on_answered(
        &mut self,
        address: &Multiaddr,
        peer: PeerId,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) {
        self.loopbacks.remove(address);
        for entry in self.entries.values_mut() {
            if entry.addresses.contains(address) {
                entry.set_answer(peer, cluster, cx);
            }
        }
    }

    /// Finds the nodes that need no dial, because they have connected first or are reachable
    /// through others. Call this once a second, and after a peer was linked.
    pub fn update(&mut self, cluster: &mut Cluster, cx: &mut Context) {
        let now = cx.now;
        for (name, entry) in &mut self.entries {
            let mut foreign = entry.addresses.clone();
            foreign.retain(|address| !is_own(name, address, cluster));
            if foreign.is_empty() {
                continue;
            }

            let found = entry.reachable_peer(cluster, now).or_else(|| {
                let mut nodes = cluster.nodes();
                let is_there = |node: &KnownNode<'_>| {
                    foreign.iter().any(|address| is_at(node, address))
                        && is_reachable(node, cluster, now)
                };
                nodes.find(is_there).map(|node| node.id)
            });
            if let Some(peer) = found {
                entry.set_answer(peer, cluster, cx);
            }
        }
    }

    /// Forgets all answers, because they came from a cluster that this node has left.
    pub fn reset(&mut self) {
        self.inherited.clear();
        for entry in self.entries.values_mut() {
            entry.answer = None;
        }
    }

    pub fn list(&self, cluster: &Cluster, now: Now) -> Vec<ConfiguredPeer> {
        let describe = |(name, entry): (&Multiaddr, &Entry)| {
            let (state, failure) = if self.is_itself(name, entry, cluster) {
                (ConfiguredState::Itself, None)
            } else if entry.reachable_peer(cluster, now).is_some() {
                (ConfiguredState::Reached, None)
            } else if entry.answer.is_some() {
                (ConfiguredState::Unreachable, entry.failure.clone())
            } else {
                let mut failure = entry.failure.clone();
                if entry
                    .addresses
                    .iter()
                    .any(|address| self.loopbacks.contains_key(address))
                {
                    failure.get_or_insert_with(|| "only this node itself has answered".into());
                }
                (ConfiguredState::NeverReached, failure)
            };
            ConfiguredPeer {
                address: name.to_string(),
                state,
                peer: entry.answer.map(|answer| answer.peer.to_string()),
                last_answer: entry.answer.map(|answer| answer.at),
                failure,
            }
        };
        self.entries.iter().map(describe).collect()
    }

    /// Whether the entry `name` leads to a node, and none of the nodes there has fallen silent.
    pub fn is_answering(&self, name: &Multiaddr, cluster: &Cluster, now: Now) -> bool {
        let Some(entry) = self.entries.get(name) else {
            return false;
        };
        let answers =
            |node: KnownNode<'_>| is_reachable(&node, cluster, now) && !node.peer.is_quiet(now);
        if self.is_itself(name, entry, cluster) {
            // The name of a service gains addresses as the other nodes start.
            return cluster.nodes().any(answers);
        }

        let is_there =
            |node: &KnownNode<'_>| entry.addresses.iter().any(|address| is_at(node, address));
        match entry.answer {
            Some(answer) if answers(cluster.node(answer.peer)) => {
                entry.addresses.len() == 1 || cluster.nodes().filter(is_there).all(answers)
            }
            _ => false,
        }
    }

    /// The entries that may lead to other nodes, each with its last answer.
    pub fn others(&self, cluster: &Cluster) -> SavedEntries {
        debug_assert!(self.inherited.is_empty() || self.entries.is_empty());
        let mut others = self.inherited.clone();
        for (name, entry) in &self.entries {
            if !self.is_itself(name, entry, cluster) {
                others.insert(name.clone(), entry.answer);
            }
        }
        others
    }

    fn is_itself(&self, name: &Multiaddr, entry: &Entry, cluster: &Cluster) -> bool {
        // A load balancer also leads here while the other nodes are down or cut off. An answer
        // from it would only prove that this node has met one other node, so that is required
        // here too. The address is still dialed, and any answer corrects the guess.
        let has_joined = cluster
            .peers
            .iter()
            .any(|(_, peer)| peer.last_contact.is_some());
        let may_loop = has_joined && entry.answer.is_none();
        let leads_here = |address: &Multiaddr| {
            let loopbacks = self.loopbacks.get(address).map_or(0, |known| known.count);
            is_own(name, address, cluster) || (may_loop && loopbacks >= LOOPBACKS_MIN)
        };
        // A name like `localhost` also has addresses on which this node does not listen.
        let mut addresses = entry.addresses.iter();
        addresses.clone().any(leads_here)
            && addresses.all(|address| leads_here(address) || is_other_family(address, cluster))
    }
}

impl Entry {
    fn reachable_peer(&self, cluster: &Cluster, now: Now) -> Option<PeerId> {
        let peer = self.answer?.peer;
        is_reachable(&cluster.node(peer), cluster, now).then_some(peer)
    }

    fn set_answer(&mut self, peer: PeerId, cluster: &mut Cluster, cx: &mut Context) {
        let at = cx.now.wall;
        let previous = self.answer.replace(Answer { peer, at });
        let previous = previous.map(|answer| answer.peer);
        self.failure = None;
        if previous == Some(peer) {
            return;
        }

        cx.save_soon();
        // A container keeps its host name when it is replaced, but not its IP address.
        if let [address] = &self.addresses[..]
            && let Some(previous) = previous.and_then(|id| cluster.peers.get_mut(&id))
        {
            previous.reassigned_address = Some(without_peer(address));
        }
    }
}

/// Whether `address`, to which the entry `name` has resolved, is certainly that of this node.
fn is_own(name: &Multiaddr, address: &Multiaddr, cluster: &Cluster) -> bool {
    if let Some(peer) = peer_of(address) {
        return peer == cluster.own_id();
    }
    cluster.listeners.iter().any(|own| {
        own == address || (name != address && *address == tcp(OWN_HOST_NAME.into(), port(own)))
    })
}

/// Whether this node has no listener for the IP version of `address`.
fn is_other_family(address: &Multiaddr, cluster: &Cluster) -> bool {
    let family = |address: &Multiaddr| address.protocol_stack().next();
    let mut listeners = cluster.listeners.iter();
    listeners.all(|own| family(own) != family(address))
}

fn is_at(node: &KnownNode<'_>, address: &Multiaddr) -> bool {
    match peer_of(address) {
        Some(id) => id == node.id,
        None if node.peer.is_linked() => node.peer.addresses.contains(address),
        None => !is_local(address) && node.own_addresses().contains(address),
    }
}
