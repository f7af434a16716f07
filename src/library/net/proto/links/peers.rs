//! The table of peers, together with the rules for which of them may connect.
//!
//! The table is bounded. Every peer with an admission decision has an entry, and no peer that the
//! rules refuse stays connected.

use std::collections::BTreeMap;
use std::time::Instant;

use libp2p::{Multiaddr, PeerId};

use super::address::remember;
use super::peer::Peer;
use crate::net::proto::context::Context;
use crate::net::proto::membership::admission::{Decisions, Rules};
use crate::net::proto::output::Action;
use crate::net::proto::saved::SavedPeer;
use crate::net::proto::wire::ControlMessage;

/// The most peers without an admission decision that are remembered. Beyond that, the one with the
/// oldest contact is evicted.
pub const PEERS_MAX: usize = 512;

pub struct Peers {
    own_id: PeerId,
    table: BTreeMap<PeerId, Peer>,
    rules: Rules,
}

impl Peers {
    pub fn new(own_id: PeerId, saved: Vec<SavedPeer>, rules: Rules, cx: &mut Context) -> Self {
        cx.network(Action::SetRules(rules.clone()));
        let table = saved
            .into_iter()
            .map(|saved| (saved.id, Peer::restore(saved)))
            .collect();
        Self {
            own_id,
            table,
            rules,
        }
    }

    pub fn count(&self) -> usize {
        self.table.len()
    }

    pub fn get(&self, id: &PeerId) -> Option<&Peer> {
        self.table.get(id)
    }

    pub fn get_mut(&mut self, id: &PeerId) -> Option<&mut Peer> {
        self.table.get_mut(id)
    }

    /// Returns a peer only while it is connected. Its messages can arrive after it has gone.
    pub fn connected_mut(&mut self, id: &PeerId) -> Option<&mut Peer> {
        self.get_mut(id).filter(|peer| peer.is_connected())
    }

    /// Returns a peer, and adds it first if necessary, even if the table is full.
    pub fn get_or_insert(&mut self, id: PeerId) -> &mut Peer {
        self.table.entry(id).or_default()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&PeerId, &Peer)> + Clone {
        self.table.iter()
    }

    /// The ids of the peers that match `predicate`.
    pub fn select(&self, predicate: impl Fn(&Peer) -> bool) -> Vec<PeerId> {
        self.iter()
            .filter(|(_, peer)| predicate(peer))
            .map(|(id, _)| *id)
            .collect()
    }

    pub fn is_connected(&self, id: &PeerId) -> bool {
        self.get(id).is_some_and(Peer::is_connected)
    }

    pub fn is_linked(&self, id: &PeerId) -> bool {
        self.get(id).is_some_and(Peer::is_linked)
    }

    /// Sends a control message, and returns whether the peer can receive one. Delivery is not
    /// guaranteed: senders repeat their messages.
    pub fn send(&self, to: PeerId, message: ControlMessage, cx: &mut Context) -> bool {
        let can_receive = self.get(&to).is_some_and(Peer::accepts_control);
        if can_receive {
            cx.network(Action::Send(to, message));
        }
        can_receive
    }

    /// Adds addresses that a third node has reported for a peer.
    pub fn add_addresses(&mut self, id: PeerId, addresses: Vec<Multiaddr>, cx: &mut Context) {
        if !self.table.contains_key(&id) && !self.make_room(cx.now.instant) {
            return;
        }

        // A neighbor reports its own addresses, which are more recent.
        let peer = self.get_or_insert(id);
        if peer.is_linked() {
            return;
        }

        let last_working = peer.addresses.first().cloned();
        if remember(
            &mut peer.addresses,
            last_working.into_iter().chain(addresses),
        ) {
            peer.redial.expedite();
            cx.save_soon();
        }
    }

    /// Removes an address from all peers except its `owner`. A linked owner would not get it back.
    pub fn remove_address(&mut self, address: &Multiaddr, owner: PeerId) {
        for (id, peer) in &mut self.table {
            if *id != owner {
                if peer.addresses.first() == Some(address) {
                    peer.reassigned_address.get_or_insert(address.clone());
                }
                peer.addresses.retain(|other| other != address);
            }
        }
    }

    /// Cancels the backoff of all peers.
    pub fn expedite_redials(&mut self) {
        for peer in self.table.values_mut() {
            peer.redial.expedite();
        }
    }

    /// Evicts a disconnected peer if the table is full. Returns whether there is room for another.
    pub fn make_room(&mut self, now: Instant) -> bool {
        // The member list has its own limit.
        if self.count().saturating_sub(self.rules.decisions.len()) < PEERS_MAX {
            return true;
        }

        let oldest = self
            .iter()
            .filter(|(id, peer)| !peer.is_connected() && !self.rules.singles_out(id, now))
            .min_by_key(|(_, peer)| peer.last_contact)
            .map(|(id, _)| *id);
        oldest.is_some_and(|id| self.table.remove(&id).is_some())
    }

    /// Forgets everything about a peer, except for its admission decision.
    pub fn forget(&mut self, id: PeerId) {
        self.table.remove(&id);
        if self.rules.decisions.contains_key(&id) {
            self.table.insert(id, Peer::default());
        }
    }

    /// Closes connections that have timed out, and all but one to each peer. Pings on a second
    /// connection would double the idle traffic.
    pub fn close_unneeded_connections(&mut self, cx: &mut Context) {
        for (id, peer) in &mut self.table {
            let silent = peer.silent_connections(cx.now);
            if !silent.is_empty() && silent == peer.connection_ids() {
                peer.failure = Some("the connection has gone silent".into());
            }
            let redundant = peer.redundant_connections(*id > self.own_id, cx.now);
            for connection in silent.into_iter().chain(redundant) {
                tracing::debug!(peer = %id, "closing a silent or redundant connection");
                cx.network(Action::Close(connection));
            }
        }
    }

    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Changes the admission rules, and disconnects the peers that they no longer allow.
    pub fn change_rules(&mut self, cx: &mut Context, change: impl FnOnce(&mut Rules)) {
        change(&mut self.rules);
        cx.network(Action::SetRules(self.rules.clone()));

        for id in self.select(Peer::is_connected) {
            if !self.rules.allows(&id, cx.now.instant) {
                cx.network(Action::Disconnect(id));
            }
        }
    }

    /// Replaces the admission decisions.
    pub fn set_decisions(&mut self, decisions: Decisions, cx: &mut Context) {
        if decisions == self.rules.decisions {
            return;
        }

        for id in decisions.keys().filter(|id| **id != self.own_id) {
            self.table.entry(*id).or_default();
        }
        // Drop entries that existed only because of a decision.
        self.table.retain(|id, peer| {
            let lost_decision =
                self.rules.decisions.contains_key(id) && !decisions.contains_key(id);
            !lost_decision || peer.is_known() || peer.is_connected()
        });

        self.change_rules(cx, |rules| rules.decisions = decisions);
        cx.save_soon();
    }

    /// Disconnects a peer that has violated the protocol, and blocks it for a while.
    pub fn reject(&mut self, id: PeerId, reason: &str, cx: &mut Context) {
        let now = cx.now.instant;
        if self.rules.is_cooling_down(&id, now) {
            // The peer sent this before its connection closed.
            return;
        }

        let cooldown = self.get_or_insert(id).record_offence(reason);
        tracing::warn!(peer = %id, ?cooldown, "rejected a peer: {reason}");
        self.change_rules(cx, |rules| {
            rules.cooldowns.retain(|_, end| *end > now);
            rules.cooldowns.insert(id, now + cooldown);
        });
    }
}
