//! What a store asks its network for: see the methods of [`Store`](crate::Store) with these names.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::{Multiaddr, PeerId};

use super::addresses::{is_specific, not_supported, peer_of, remember, without_peer};
use super::cluster::{Known, key};
use super::files::ClusterKey;
use super::gate::Refusal;
use super::invalid;
use super::peer::Peer;
use super::protocol::roster::{GONE, Roster};
use super::swarm::Keys;
use super::task::{Reply, Task};
use super::ticket::Ticket;
use crate::engine::{Error, ErrorKind};
use crate::process::{Decision, Joined, PeerState, PeerStatus, Synced};

impl Task {
    pub fn invite(&self, given: Vec<Multiaddr>) -> Result<String, Error> {
        if let Some(address) = given.iter().find(|address| !is_specific(address)) {
            return Err(not_supported(address));
        }
        let mut addresses = self.announced();
        if !given.is_empty() {
            addresses.clear();
            remember(&mut addresses, given);
        }
        let key = self.keys.borrow().current.clone();
        Ok(Ticket { key, peer: self.id(), addresses }.to_string())
    }

    pub fn join(&mut self, ticket: Ticket, replace: bool, reply: Reply<Joined>) {
        let Ticket { key, peer, addresses } = ticket;
        let is_same = key == self.keys.borrow().current;
        let known = self.peers.values().filter(|peer| peer.last_contact.is_some()).count();
        let refuse = |error| drop(reply.send(Err(error)));
        if peer == self.id() {
            return if is_same { self.join_copy(addresses, reply) } else { refuse(own_ticket()) };
        }
        if self.keys.borrow().joining.is_some() {
            return refuse(Error::new(ErrorKind::Busy, "this node is already joining a cluster"));
        }
        if !is_same && known > 0 && !replace {
            let why = format!(
                "this store is already in another cluster (other nodes there: {known}): leave that one first (join \
                 --replace)"
            );
            return refuse(Error::new(ErrorKind::OtherCluster, why));
        }
        if is_same && let Some(address) = self.connected_at(&peer) {
            return drop(reply.send(Ok(joined(peer, &address))));
        }
        self.keys.send_modify(|keys| keys.joining = Some(key.clone()));
        let joining = Some(peer).filter(|_| replace && !is_same);
        self.change_rules(|rules| rules.joining = joining);
        let first = addresses.first().cloned().unwrap_or_else(Multiaddr::empty);
        let options = DialOpts::peer_id(peer).condition(PeerCondition::Always);
        self.dial(options.addresses(addresses).build(), first, move |task, dialed| {
            task.keys.send_modify(|keys| keys.joining = None);
            let result = match dialed {
                Err(attempts) => Err(not_connected(&attempts)),
                Ok(_) if is_same => Ok(()),
                Ok(_) => task.move_to(key, Some(peer), replace),
            };
            task.change_rules(|rules| rules.joining = None);
            let address = task.connected_at(&peer).unwrap_or_else(Multiaddr::empty);
            let _ = reply.send(result.map(|()| joined(peer, &address)));
        });
    }

    fn connected_at(&self, peer: &PeerId) -> Option<Multiaddr> {
        let peer = self.peers.get(peer).filter(|peer| peer.link.is_some())?;
        peer.connections.values().next().map(|connection| connection.remote.clone())
    }

    /// Leaves the cluster for one that has no other node.
    pub fn leave(&mut self) -> Result<(), Error> {
        self.move_to(ClusterKey::generate()?, None, true)
    }

    fn move_to(
        &mut self,
        key: ClusterKey,
        peer: Option<PeerId>,
        replace: bool,
    ) -> Result<(), Error> {
        // What was decided in a cluster stays there. But a peer may have been admitted for this call.
        let is_kept = |id: &PeerId, decision| {
            !replace || (Some(*id) == peer && decision == Decision::Admitted)
        };
        let old = self.replace_members(&key, is_kept);
        // Saved first: after a crash in between, the new cluster must not get the old decisions.
        if let Err(error) = self.save().and_then(|()| self.files.set_cluster_key(&key)) {
            self.members = old;
            self.enforce_members();
            // The other cluster must not see more of this node.
            peer.into_iter().for_each(|peer| self.forget(peer));
            return Err(error);
        }
        self.dialing.addresses.clear();
        self.cluster.roster = Roster::default();
        let others = self.peers_with(|id, _| Some(*id) != peer);
        others.into_iter().for_each(|id| self.forget(id));
        self.use_key(key);
        self.save()
    }

    /// Takes part in the cluster with this key. The list of members has been replaced already.
    fn use_key(&mut self, key: ClusterKey) {
        self.keys.send_replace(Keys { current: key, joining: None });
        self.open_members();
        self.refresh_spaces();
        self.cluster.changed.clone_from(&self.spaces);
    }

    /// Disconnects a peer, and forgets all but the decision of the operator.
    fn forget(&mut self, id: PeerId) {
        self.disconnect(id);
        self.cluster.waits.lost_answers(&id);
        self.schedule.set(id, &BTreeSet::new(), Instant::now());
        self.peers.remove(&id);
        if self.rules().decisions.contains_key(&id) {
            self.peers.insert(id, Peer::default());
        }
    }

    /// Forgets a peer that does not exist any more. Returns whether it was known.
    pub fn forget_peer(&mut self, id: PeerId) -> Result<bool, Error> {
        let node = key(&id);
        let is_known = self.peers.contains_key(&id) || self.cluster.roster.get(node).is_some();
        self.cluster.roster.forget(node, self.cluster.now());
        if self.members.decisions().get(&id) == Some(&Decision::Admitted) {
            self.change_member(id, None);
        }
        self.forget(id);
        self.save()?;
        Ok(is_known)
    }

    pub fn rotate_key(&mut self) -> Result<(), Error> {
        let key = ClusterKey::generate()?;
        self.files.set_cluster_key(&key)?;
        self.replace_members(&key, |_, _| true);
        self.peers_with(|_, _| true).into_iter().for_each(|id| self.disconnect(id));
        self.use_key(key);
        Ok(())
    }

    pub fn decide(&mut self, peer: PeerId, decision: Decision) -> Result<(), Error> {
        if peer == self.id() {
            return Err(own_peer());
        }
        self.change_member(peer, Some(decision));
        self.save()
    }

    /// All nodes that are known, except those that are gone.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.nodes().filter(|node| !self.is_gone(node)).map(|node| self.status(&node)).collect()
    }

    fn status(&self, node: &Known<'_>) -> PeerStatus {
        let Known { id, peer, .. } = node;
        // Others may reach a node to which this one has no connection.
        let may_connect = self.refusal(id).is_none();
        let asks_others = peer.link.is_none() && (may_connect || !self.peers.contains_key(id));
        let reported = if asks_others { self.reported(node) } else { None };
        let (state, through_others) = match reported {
            Some((state, _)) if may_connect => {
                (state, !matches!(state, PeerState::Unreachable { .. }))
            }
            _ => (self.state(id, peer), false),
        };
        let address = self.connected_at(id).or_else(|| node.addresses().first().cloned());
        PeerStatus {
            id: id.to_string(),
            name: node.name().into(),
            address: address.map(|address| address.to_string()),
            state,
            traffic: peer.traffic(),
            last_contact: reported.map(|(_, seen)| seen).or(peer.last_contact),
            failure: if through_others { None } else { peer.problem() },
            pulls: peer.pulls,
            comparing: peer.comparing,
            through_others,
            zone: node.card().map(|card| card.zone.clone()).unwrap_or_default(),
        }
    }

    /// Whether a peer has been away for so long that it is no longer listed. Its addresses are kept.
    fn is_gone(&self, node: &Known<'_>) -> bool {
        let is_old = |at: SystemTime| at.elapsed().is_ok_and(|age| age.as_secs() > GONE);
        let is_unknown = || !self.is_small() && node.row.is_none();
        let last_contact = node.peer.last_contact;
        self.rules().is_usual(&node.id)
            && node.peer.link.is_none()
            && last_contact.map_or_else(is_unknown, is_old)
    }

    fn refusal(&self, id: &PeerId) -> Option<PeerState> {
        Some(match self.rules().check(id).err()? {
            Refusal::Revoked => PeerState::Revoked,
            Refusal::NotAdmitted => PeerState::NotAdmitted,
            Refusal::Isolated | Refusal::CoolingDown => {
                PeerState::Unreachable { since: self.peers.get(id).and_then(|p| p.last_contact) }
            }
        })
    }

    pub fn state(&self, id: &PeerId, peer: &Peer) -> PeerState {
        if let Some(refusal) = self.refusal(id) {
            return refusal;
        }
        if peer.needs_upgrade {
            return PeerState::NeedsUpgrade;
        }
        if peer.link.is_none() {
            let may_answer = peer.failure.is_none() && !peer.addresses.is_empty();
            let unreachable = PeerState::Unreachable { since: peer.last_contact };
            return if may_answer { PeerState::Connecting } else { unreachable };
        }
        let Some(hello) = &peer.hello else { return PeerState::Connecting };
        let (now, mut events, mut is_in_sync) = (Instant::now(), 0, true);
        for space in self.common_spaces(hello) {
            let Some(progress) = peer.spaces.get(&space).filter(|p| p.is_known()) else {
                return PeerState::Connecting;
            };
            is_in_sync &= progress.is_in_sync(now);
            events = progress.behind().saturating_add(events);
        }
        if is_in_sync { PeerState::InSync } else { PeerState::Behind { events: events.max(1) } }
    }

    /// The names of nodes, or their ids, by the author of their opinions.
    pub fn replicas(&self) -> BTreeMap<String, String> {
        let own = (self.shared.writer.id(), self.id(), self.settings.name.as_str());
        let others = self.nodes().filter_map(|node| {
            let replica = node.peer.replica.or(node.card().map(|card| card.replica));
            Some((replica?, node.id, node.name()))
        });
        let mut names = BTreeMap::new();
        for (replica, id, name) in [own].into_iter().chain(others) {
            let name = if name.is_empty() { id.to_string() } else { name.into() };
            names.entry(format!("{:016x}", replica.0)).or_insert(name);
        }
        names
    }

    pub fn sync_with(&mut self, address: Multiaddr, limit: Duration, reply: Reply<Synced>) {
        let bare = without_peer(&address);
        let connected = self.peers.iter().find(|(id, peer)| {
            let is_it = peer_of(&address).map_or(peer.addresses.contains(&bare), |p| p == **id);
            is_it && peer.link.is_some()
        });
        if let Some(id) = connected.map(|(id, _)| *id) {
            return self.sync_with_peer(id, limit, reply);
        }
        self.dial(address.into(), bare, move |task, dialed| match dialed {
            Ok(id) => task.sync_with_peer(id, limit, reply),
            Err(attempts) => drop(reply.send(Err(not_connected(&attempts)))),
        });
    }

    fn sync_with_peer(&mut self, peer: PeerId, limit: Duration, reply: Reply<Synced>) {
        let traffic =
            move |task: &Self| task.peers.get(&peer).map(Peer::traffic).unwrap_or_default();
        let before = traffic(self);
        self.wait(Some(peer), limit, move |task, behind| {
            let traffic = traffic(task) - before;
            let (peer, is_up_to_date) =
                (peer.to_string(), behind.is_some_and(|all| all.is_empty()));
            let _ = reply.send(Ok(Synced { peer, traffic, is_up_to_date }));
        });
    }

    pub fn log_progress(&mut self) {
        for id in self.peers_with(|_, _| true) {
            let is_in_sync = match self.state(&id, &self.peers[&id]) {
                PeerState::InSync => true,
                PeerState::Behind { .. } => false,
                _ => continue,
            };
            let peer = self.peers.entry(id).or_default();
            if is_in_sync != std::mem::replace(&mut peer.was_in_sync, is_in_sync) {
                tracing::info!(peer = %id, "{}", if is_in_sync { "in sync" } else { "behind" });
            }
        }
    }
}

pub fn joined(peer: PeerId, address: &Multiaddr) -> Joined {
    Joined { peer: peer.to_string(), address: address.to_string() }
}

pub fn own_ticket() -> Error {
    invalid("this node has issued the ticket itself; use it on another node")
}

pub fn own_peer() -> Error {
    invalid("this is the name or id of this node; name another peer")
}

/// No address could be reached. Nothing has changed.
fn not_connected(attempts: &[(Multiaddr, String)]) -> Error {
    let attempts = attempts.iter().map(|(address, why)| format!("{address}: {why}"));
    let all = match &attempts.collect::<Vec<_>>()[..] {
        [one] => one.clone(),
        all => format!("any address:\n  {}", all.join("\n  ")),
    };
    Error::new(ErrorKind::Unreachable, format!("could not connect to {all}"))
}
