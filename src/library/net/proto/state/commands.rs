//! Executes the commands of the application.
//!
//! A command that has to wait for a dial, a save or a store job is recorded as a [`Pending`] step,
//! and resumes when the result arrives. Waiting for a sync is handed over to the barrier.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consilience_crdt::model::SpaceName;
use libp2p::{Multiaddr, PeerId};

use crate::error::{Error, ErrorKind, Result};
use crate::net::error::{invalid, own_peer};
use crate::net::proto::context::Context;
use crate::net::proto::ids::CallId;
use crate::net::proto::input::{Attempt, Command};
use crate::net::proto::links::address::{peer_of, without_peer};
use crate::net::proto::links::dialing::{DialResult, Purpose};
use crate::net::proto::links::peer::Peer;
use crate::net::proto::membership::erasure;
use crate::net::proto::membership::key::ClusterKey;
use crate::net::proto::membership::members::MemberListState;
use crate::net::proto::membership::roster::Roster;
use crate::net::proto::membership::ticket::Ticket;
use crate::net::proto::node::Node;
use crate::net::proto::output::{Action, DialTarget, Job, Output, Response};
use crate::net::proto::placement::directory::Directory;
use crate::net::proto::wire::{check_zone, node_key};
use crate::process::{Decision, Joined};
use crate::spaces::SavedSpaces;

#[derive(Default)]
pub struct Commands {
    pending: BTreeMap<CallId, Pending>,
}

/// The step that a command is waiting for, with the data that it needs in order to continue.
enum Pending {
    /// Dialing the node that issued a ticket. `None` if the ticket is for the current cluster.
    DialInviter(Option<Move>),
    /// Dialing the addresses of a ticket with this node's own peer id, in search of a clone.
    DialClone { remaining: usize },
    /// Dialing a peer, to sync with it for up to this long.
    DialToSync(Duration),
    /// Saving the new cluster's admission decisions. Holds the previous membership for a rollback.
    SaveDecisions(Move, MemberListState),
    /// Saving the new cluster's key, which commits the move.
    SaveMovedKey(Move, MemberListState),
    /// Saving a key that replaces the current one.
    SaveRotatedKey(ClusterKey),
    /// Saving the state, as the last step before this response.
    SaveState(Response),
    /// Reading the erasure request with this id.
    ReadErasure(String),
    /// Creating a space that is being added.
    CreateSpace(SpaceName),
    /// Saving a change to the replicated spaces. Holds the previous overrides for a rollback.
    SaveOverrides(SavedSpaces),
}

/// A move to the cluster with another key.
struct Move {
    key: ClusterKey,
    /// The member that invited this node. `None` if the move needs no connection.
    inviter: Option<PeerId>,
    old_cluster: OldCluster,
    /// The overrides from before the move, for a rollback.
    overrides: SavedSpaces,
}

/// How a join treats the node's current cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OldCluster {
    /// The node has never reached a peer. Its admission decisions are assumed to be meant for the
    /// new cluster, and carry over.
    Unused,
    /// The node leaves its peers and its decisions behind.
    Abandoned,
}

impl Commands {
    pub fn execute(&mut self, call: CallId, command: Command, node: &mut Node, cx: &mut Context) {
        let peers = &mut node.cluster.peers;
        match command {
            Command::Join(ticket) => self.join(call, ticket, OldCluster::Unused, node, cx),
            Command::LeaveAndJoin(ticket) => {
                self.join(call, ticket, OldCluster::Abandoned, node, cx);
            }
            Command::Leave(key) | Command::JoinOffline { key, replace: true } => {
                self.move_offline(call, key, OldCluster::Abandoned, node, cx);
            }
            Command::JoinOffline { key, .. } => {
                self.move_offline(call, key, OldCluster::Unused, node, cx);
            }
            Command::RotateKey(key) => {
                cx.emit(Output::SaveKey(call, key.clone()));
                self.pending.insert(call, Pending::SaveRotatedKey(key));
            }
            Command::Decide(peer, _) if peer == node.cluster.own.contact.id => {
                cx.reply(call, Err(own_peer()));
            }
            Command::Decide(peer, decision) => {
                node.membership.decide(peer, Some(decision), peers, cx);
                self.save_and_reply(call, Response::Done, node, cx);
            }
            Command::Forget(peer) => {
                let was_known = forget_peer(peer, node, cx);
                self.save_and_reply(call, Response::Forgot(was_known), node, cx);
            }
            Command::SetAdmission(admission) => {
                peers.change_rules(cx, |rules| rules.admission = admission);
                self.save_and_reply(call, Response::Done, node, cx);
            }
            Command::SetAddresses(name, result) => {
                node.dialer.on_resolved(&name, result);
                node.update_configured(cx);
                cx.reply(call, Ok(Response::Done));
            }
            Command::SetZone(zone) => {
                let result = set_zone(zone, node, cx);
                cx.reply(call, result);
            }
            Command::Isolate(isolated) => {
                peers.change_rules(cx, |rules| rules.isolated = isolated);
                peers.expedite_redials();
                cx.reply(call, Ok(Response::Done));
            }
            Command::SyncWith(address, timeout) => self.sync_with(call, address, timeout, node, cx),
            Command::WaitInSync(timeout) => {
                node.update_partners(cx);
                node.barriers.wait_for_cluster(call, timeout, cx);
                node.advance_sync_and_request_pulls(cx);
            }
            Command::ErasureStatus(request) => self.read_erasure(call, request, node, cx),
            Command::SetLists(lists) => {
                let mut overrides = node.spaces.selection().overrides().clone();
                overrides.set_lists(lists);
                self.save_overrides(call, overrides, node, cx);
            }
            Command::AddSpace(space) => {
                node.handoffs.cancel(&space, cx);
                match check_may_change(&space, node) {
                    Ok(()) => {
                        cx.store(Job::AddSpace(call, space.clone()));
                        self.pending.insert(call, Pending::CreateSpace(space));
                    }
                    Err(error) => cx.reply(call, Err(error)),
                }
            }
            Command::PauseSpace(space) => match check_may_pause(&space, node) {
                Ok(()) => {
                    let overrides = node.spaces.selection().with_paused(&space);
                    self.save_overrides(call, overrides, node, cx);
                }
                Err(error) => cx.reply(call, Err(error)),
            },
            Command::DropSpace(space, _) if node.spaces.selection().dropped().contains(&space) => {
                cx.reply(call, Ok(Response::Done));
            }
            Command::DropSpace(space, timeout) => match check_may_drop(&space, node) {
                Ok(()) => node.handoffs.start(call, space, timeout, cx),
                Err(error) => cx.reply(call, Err(error)),
            },
        }
    }

    /// Continues [`Command::AddSpace`] with the result of its job.
    pub fn on_space_created(
        &mut self,
        call: CallId,
        result: Result<()>,
        node: &mut Node,
        cx: &mut Context,
    ) {
        match (self.pending.remove(&call), result) {
            (Some(Pending::CreateSpace(space)), Ok(())) => {
                let overrides = node.spaces.selection().with_added(&space);
                self.save_overrides(call, overrides, node, cx);
            }
            (_, result) => cx.reply(call, result.map(|()| Response::Done)),
        }
    }

    /// Saves new overrides. They take effect only if that succeeds.
    fn save_overrides(
        &mut self,
        call: CallId,
        overrides: SavedSpaces,
        node: &mut Node,
        cx: &mut Context,
    ) {
        let previous = node.spaces.selection().overrides().clone();
        node.spaces.set_overrides(overrides);
        self.pending.insert(call, Pending::SaveOverrides(previous));
        node.save(Some(call), cx);
    }

    /// Continues a command after one of its dials has ended.
    pub fn on_dialed(
        &mut self,
        call: CallId,
        result: DialResult,
        node: &mut Node,
        cx: &mut Context,
    ) {
        match (self.pending.remove(&call), result) {
            (Some(Pending::DialInviter(target)), result) => {
                node.set_invitation(None, cx);
                match (result, target) {
                    (Ok(_), Some(target)) => self.begin_move(call, target, node, cx),
                    (Ok(inviter), None) => {
                        end_join(node, cx);
                        cx.reply(call, Ok(joined(inviter, node)));
                    }
                    (Err(attempts), target) => {
                        // Another dial may have reached the inviter with the ticket's key.
                        if let Some(inviter) = target.and_then(|target| target.inviter) {
                            cx.network(Action::Disconnect(inviter));
                        }
                        end_join(node, cx);
                        cx.reply(call, Err(unreachable(&attempts)));
                    }
                }
            }
            // The clone at this address has already taken a new id.
            (Some(Pending::DialClone { .. }), Ok(peer)) => cx.reply(call, Ok(joined(peer, node))),
            (Some(Pending::DialClone { remaining }), Err(_)) => {
                self.await_clone_dials(call, remaining - 1, cx);
            }
            (Some(Pending::DialToSync(timeout)), Ok(peer)) => {
                wait_for_peer(call, peer, timeout, node, cx);
            }
            (Some(Pending::DialToSync(_)), Err(attempts)) => {
                cx.reply(call, Err(unreachable(&attempts)));
            }
            // An earlier dial has already completed the command.
            _ => {}
        }
    }

    /// Continues a command after it has saved the state or the key.
    pub fn on_saved(
        &mut self,
        call: CallId,
        result: Result<()>,
        node: &mut Node,
        cx: &mut Context,
    ) {
        let Some(pending) = self.pending.remove(&call) else {
            return;
        };

        match (pending, result) {
            (Pending::SaveDecisions(target, previous), Ok(())) => {
                cx.emit(Output::SaveKey(call, target.key.clone()));
                self.pending
                    .insert(call, Pending::SaveMovedKey(target, previous));
            }
            (Pending::SaveMovedKey(target, _), Ok(())) => self.finish_move(call, target, node, cx),
            (
                Pending::SaveDecisions(target, previous) | Pending::SaveMovedKey(target, previous),
                Err(error),
            ) => {
                node.set_membership(previous, cx);
                node.spaces.set_overrides(target.overrides);
                cx.save_soon();
                // The other cluster must not receive any more data from this node.
                if let Some(inviter) = target.inviter {
                    node.forget_peer(inviter, cx);
                    end_join(node, cx);
                }
                node.apply_selection(cx);
                cx.reply(call, Err(error));
            }
            (Pending::SaveRotatedKey(key), Ok(())) => {
                node.replace_membership(&key, node.membership.decisions(), cx);
                node.leave_old_key(cx);
                node.use_key(key, cx);
                cx.reply(call, Ok(Response::Done));
            }
            (Pending::SaveOverrides(previous), result) => {
                if result.is_err() {
                    node.spaces.set_overrides(previous);
                }
                node.apply_selection(cx);
                cx.reply(call, result.map(|()| Response::Done));
            }
            (Pending::SaveState(response), Ok(())) => cx.reply(call, Ok(response)),
            (_, result) => cx.reply(call, result.map(|()| Response::Done)),
        }
    }

    /// Continues [`Command::ErasureStatus`] with the acknowledgements that were read from `list`.
    pub fn on_erasure_read(
        &mut self,
        call: CallId,
        list: &SpaceName,
        done: Result<BTreeSet<String>>,
        node: &Node,
        cx: &mut Context,
    ) {
        let Some(Pending::ReadErasure(id)) = self.pending.remove(&call) else {
            return;
        };
        if list != node.membership.list() {
            // The cluster key changed during the read.
            return self.read_erasure(call, id, node, cx);
        }

        let configured = node.dialer.configured.others(&node.cluster);
        let result = done.map(|done| {
            Response::Erased(erasure::progress(&done, &configured, &node.cluster, cx.now))
        });
        cx.reply(call, result);
    }

    fn read_erasure(&mut self, call: CallId, id: String, node: &Node, cx: &mut Context) {
        self.pending.insert(call, Pending::ReadErasure(id.clone()));
        cx.store(Job::ReadErasure {
            list: node.membership.list().clone(),
            request: id,
            call,
        });
    }

    fn save_and_reply(&mut self, call: CallId, response: Response, node: &Node, cx: &mut Context) {
        self.pending.insert(call, Pending::SaveState(response));
        node.save(Some(call), cx);
    }

    fn join(
        &mut self,
        call: CallId,
        ticket: Ticket,
        old_cluster: OldCluster,
        node: &mut Node,
        cx: &mut Context,
    ) {
        let is_same_cluster = ticket.key == *node.key();
        if ticket.peer == node.cluster.own_id() {
            // If a clone issued the ticket, dialing it starts a clone handshake. If this node is
            // the one that must take new ids, its network restarts, and the caller repeats the
            // command under the new id.
            let addresses = if is_same_cluster {
                ticket.addresses
            } else {
                Vec::new()
            };
            self.await_clone_dials(call, addresses.len(), cx);
            for address in addresses {
                let target = DialTarget::Address(address);
                node.dialer.dial(target, Purpose::Command(call), cx);
            }
            return;
        }

        let is_join = |pending: &Pending| matches!(pending, Pending::DialInviter(_));
        if self.pending.values().any(is_join) {
            let message = "this node is already joining a cluster";
            return cx.reply(call, Err(Error::new(ErrorKind::Busy, message)));
        }
        if let Err(error) = check_may_join(&ticket.key, old_cluster, node) {
            return cx.reply(call, Err(error));
        }
        if is_same_cluster && node.cluster.peers.is_linked(&ticket.peer) {
            return cx.reply(call, Ok(joined(ticket.peer, node)));
        }

        node.set_invitation(Some((ticket.key.clone(), ticket.peer)), cx);
        let is_leaving = old_cluster == OldCluster::Abandoned && !is_same_cluster;
        let exempt = is_leaving.then_some(ticket.peer);
        node.cluster
            .peers
            .change_rules(cx, |rules| rules.joining = exempt);

        let target = (!is_same_cluster).then_some(Move {
            key: ticket.key,
            inviter: Some(ticket.peer),
            old_cluster,
            overrides: SavedSpaces::default(),
        });
        self.pending.insert(call, Pending::DialInviter(target));
        let inviter = DialTarget::Inviter(ticket.peer, ticket.addresses);
        node.dialer.dial(inviter, Purpose::Command(call), cx);
    }

    fn move_offline(
        &mut self,
        call: CallId,
        key: ClusterKey,
        old_cluster: OldCluster,
        node: &mut Node,
        cx: &mut Context,
    ) {
        if key == *node.key() {
            return cx.reply(call, Ok(Response::Done));
        }
        if let Err(error) = check_may_join(&key, old_cluster, node) {
            return cx.reply(call, Err(error));
        }

        let target = Move {
            key,
            inviter: None,
            old_cluster,
            overrides: SavedSpaces::default(),
        };
        self.begin_move(call, target, node, cx);
    }

    fn await_clone_dials(&mut self, call: CallId, remaining: usize, cx: &mut Context) {
        if remaining > 0 {
            self.pending.insert(call, Pending::DialClone { remaining });
        } else {
            let message = "this node issued the ticket itself; use it on another node";
            cx.reply(call, Err(invalid(message)));
        }
    }

    /// Saves the state before the key. Otherwise a crash in between would bring the decisions and
    /// the added spaces of the old cluster into the new one.
    fn begin_move(&mut self, call: CallId, mut target: Move, node: &mut Node, cx: &mut Context) {
        let mut decisions = node.membership.decisions();
        target.overrides = node.spaces.selection().overrides().clone();
        if target.old_cluster == OldCluster::Abandoned {
            // A rotated key continues the cluster on which the spaces were placed.
            if !target.key.family_key().succeeds(&node.key().family_key()) {
                let mut overrides = target.overrides.clone();
                overrides.added.clear();
                node.spaces.set_overrides(overrides);
            }

            // The inviter may have been admitted just for this join.
            decisions.retain(|peer, decision| {
                Some(*peer) == target.inviter && *decision == Decision::Admitted
            });
        }

        let previous = node.replace_membership(&target.key, decisions, cx);
        self.pending
            .insert(call, Pending::SaveDecisions(target, previous));
        node.save(Some(call), cx);
    }

    fn finish_move(&mut self, call: CallId, target: Move, node: &mut Node, cx: &mut Context) {
        node.dialer.on_moved();
        node.cluster.roster = Roster::default();
        node.cluster.directory = Directory::default();
        for peer in node.cluster.peers.select(|_| true) {
            if Some(peer) != target.inviter {
                node.forget_peer(peer, cx);
            }
        }
        node.use_key(target.key, cx);

        let mut response = Response::Done;
        if let Some(inviter) = target.inviter {
            end_join(node, cx);
            response = joined(inviter, node);
        }
        self.save_and_reply(call, response, node, cx);
    }

    fn sync_with(
        &mut self,
        call: CallId,
        address: Multiaddr,
        timeout: Duration,
        node: &mut Node,
        cx: &mut Context,
    ) {
        let bare_address = without_peer(&address);
        let is_target = |id: &PeerId, peer: &Peer| match peer_of(&address) {
            Some(target) => target == *id,
            None => peer.addresses.contains(&bare_address),
        };
        let neighbor = node
            .cluster
            .peers
            .iter()
            .find(|(id, peer)| peer.is_linked() && is_target(id, peer))
            .map(|(id, _)| *id);

        if let Some(peer) = neighbor {
            wait_for_peer(call, peer, timeout, node, cx);
        } else {
            self.pending.insert(call, Pending::DialToSync(timeout));
            let target = DialTarget::Address(address);
            node.dialer.dial(target, Purpose::Command(call), cx);
        }
    }
}

fn check_may_join(key: &ClusterKey, old_cluster: OldCluster, node: &Node) -> Result<()> {
    node.key()
        .family_key()
        .check_replacement(&key.family_key())?;

    let peers = &node.cluster.peers;
    let count = peers.select(|peer| peer.last_contact.is_some()).len();
    if key != node.key() && count > 0 && old_cluster == OldCluster::Unused {
        let message = format!(
            "this store is already in another cluster (other nodes there: {count}): leave that \
             one first (join --replace)"
        );
        return Err(Error::new(ErrorKind::OtherCluster, message));
    }
    Ok(())
}

fn check_may_change(space: &SpaceName, node: &Node) -> Result<()> {
    if space.is_local() {
        return Err(invalid(format!(
            "space \"{space}\" is never replicated, because its name starts with a dot"
        )));
    }
    if node.handoffs.is_dropping(space) {
        let message = format!("space \"{space}\" is being dropped");
        return Err(Error::new(ErrorKind::Busy, message));
    }
    Ok(())
}

fn check_may_pause(space: &SpaceName, node: &Node) -> Result<()> {
    check_may_change(space, node)?;

    let is_listed = node.spaces.selection().is_limited() && node.spaces.replicates(space);
    if !is_listed {
        check_is_stored(space, node)?;
    }
    Ok(())
}

fn check_may_drop(space: &SpaceName, node: &Node) -> Result<()> {
    check_may_change(space, node)?;
    check_is_stored(space, node)?;
    if !node.spaces.is_offered(space) {
        return Err(invalid(format!(
            "cannot drop space \"{space}\": it is not replicated, so no other node can take it over; \
             add it first"
        )));
    }
    Ok(())
}

fn check_is_stored(space: &SpaceName, node: &Node) -> Result<()> {
    if node.spaces.is_stored(space) {
        Ok(())
    } else {
        Err(Error::no_space(space))
    }
}

/// Ends the inviter's exemption from the revocations of the old cluster.
fn end_join(node: &mut Node, cx: &mut Context) {
    let peers = &mut node.cluster.peers;
    peers.change_rules(cx, |rules| rules.joining = None);
}

fn joined(id: PeerId, node: &Node) -> Response {
    let address = node.cluster.peers.get(&id).and_then(Peer::linked_address);
    Response::Joined(Joined {
        peer: id.to_string(),
        address: address.map_or_default(ToString::to_string),
    })
}

fn wait_for_peer(call: CallId, peer: PeerId, timeout: Duration, node: &mut Node, cx: &mut Context) {
    node.barriers
        .wait_for_peer(call, peer, timeout, &node.cluster, cx);
    node.advance_sync_and_request_pulls(cx);
}

/// Forgets a node that no longer exists. Returns whether it was known.
fn forget_peer(id: PeerId, node: &mut Node, cx: &mut Context) -> bool {
    let cluster = &mut node.cluster;
    let key = node_key(&id);
    let was_known = node.replacements.dismiss(id)
        || cluster.peers.get(&id).is_some()
        || cluster.roster.get(key).is_some();

    if node.membership.decisions().get(&id) == Some(&Decision::Admitted) {
        node.membership.decide(id, None, &mut cluster.peers, cx);
    }
    node.forget_until_heard_from(id, cx);
    was_known
}

fn set_zone(zone: String, node: &mut Node, cx: &mut Context) -> Result<Response> {
    check_zone(&zone)?;
    node.cluster.own.zone = zone;
    node.save(None, cx);
    Ok(Response::Done)
}

fn unreachable(attempts: &[Attempt]) -> Error {
    let lines: Vec<_> = attempts
        .iter()
        .map(|attempt| format!("{}: {}", attempt.address, attempt.reason))
        .collect();
    let message = match &lines[..] {
        [line] => format!("could not connect to {line}"),
        _ => format!(
            "could not connect to any address:\n  {}",
            lines.join("\n  ")
        ),
    };
    Error::new(ErrorKind::Unreachable, message)
}
