//! The sync barrier: waits until other nodes have all events.
//!
//! Pulls and polls show when a neighbor is in sync. If it has links that this node does not have,
//! it is then asked to wait for its own neighbors, and so on. This is an echo algorithm: each node
//! takes part in a round once, and replies to its parent, the neighbor that asked it first, when
//! all of its children have replied. If a reply is lost or negative, the initiator starts a new
//! round.
//!
//! A node can pass on only the spaces that it replicates. So a node that receives a request from a
//! neighbor with a different set of spaces relays it only to nodes that have the same set as
//! itself. That reaches all groups to which the initiator has a link. If other groups share a space
//! too, a second round follows that space from replica to replica. A node remembers only so
//! many spaces of one round, so further spaces get further rounds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};
use std::{iter, mem};

use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use super::inquiries::Inquiries;
use super::session::Session;
use super::spaces::Spaces;
use crate::error::{Error, ErrorKind};
use crate::net::proto::backoff::back_off;
use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::{Context, Safeguard};
use crate::net::proto::ids::CallId;
use crate::net::proto::links::overlay::Side;
use crate::net::proto::links::peer::Peer;
use crate::net::proto::membership::status::{direct_state, name_or_id};
use crate::net::proto::output::Response;
use crate::net::proto::recent::Recent;
use crate::net::proto::time::Now;
use crate::net::proto::wire::{CONTACTS_MAX, ControlMessage, NAME_MAX, SET_KEYS_MAX, SpaceKey};
use crate::process::{PeerState, Synced, Traffic};

/// The most requests that a node relays at once, in total and for one peer.
const RELAYS_MAX: usize = 64;
const RELAYS_PER_PEER_MAX: usize = 16;
/// Caps the timeout of a relayed request. The initiator starts a new round if it has more time.
const RELAY_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long a barrier in a large cluster waits for the overlay to open a missing link.
const OVERLAY_SETTLE: Duration = Duration::from_secs(5);
/// The most lagging nodes that a round collects by name.
const NAMES_MAX: usize = 16;
/// The number of recent waves whose spaces are remembered.
const WAVES_MAX: usize = 2 * RELAYS_MAX;

#[derive(Default)]
pub struct Barriers {
    active: Vec<Barrier>,
    /// Ids of recent rounds, used to drop duplicate requests.
    seen_rounds: Recent,
    /// The spaces that this node has already followed in recent waves, newest first.
    seen_waves: VecDeque<(u64, BTreeSet<SpaceKey>)>,
    /// Replies that did not fit in the queue to their parent.
    unsent_replies: Vec<(PeerId, ControlMessage)>,
}

struct Barrier {
    scope: Scope,
    reach: Reach,
    /// The spaces that later rounds follow. `None` until the first round has succeeded.
    unfollowed: Option<BTreeSet<SpaceKey>>,
    /// A neighbor is in sync once both nodes have every event that either had at this time.
    started: Instant,
    deadline: Option<Instant>,
    /// The neighbors that were not in sync at the last check.
    unsynced: BTreeSet<PeerId>,
    inquiries: Inquiries,
    round: Round,
    failed_rounds: u32,
    /// The lagging nodes of the last round that failed.
    last_lagging: Vec<String>,
    /// No requests are sent before this time.
    next_round_at: Instant,
}

/// Which peers a barrier waits for, and who receives its result.
#[derive(Clone, Copy)]
enum Scope {
    /// A command waits for all reachable nodes.
    Cluster(CallId),
    /// A command waits for one neighbor.
    Peer {
        call: CallId,
        peer: PeerId,
        traffic_before: Traffic,
    },
    /// This node waits for its other neighbors on behalf of `parent`, which sent this request id.
    Relay { parent: PeerId, request: u64 },
}

/// The neighbors and spaces that a round covers.
pub enum Reach {
    /// All neighbors.
    Neighbors,
    /// The neighbors that replicate the same set of spaces as this node.
    OwnGroup,
    /// Only these spaces, on the neighbors that replicate any of them. `wave` identifies the round
    /// on all nodes.
    Spaces {
        wave: u64,
        spaces: BTreeSet<SpaceKey>,
    },
}

/// One wave of requests, and their replies.
#[derive(Default)]
struct Round {
    id: u64,
    /// The neighbors that were sent a request, and whether each has replied.
    requests: BTreeMap<PeerId, bool>,
    /// Whether a reply was negative or lost.
    has_failed: bool,
    /// The names of the lagging nodes that neighbors have reported.
    lagging: Vec<String>,
}

/// What a barrier needs in order to learn that a neighbor is in sync.
pub enum Need {
    /// A pull that starts at this time or later.
    Pull(SpaceName, Instant),
    /// The end of a pull that is recent enough. Requesting another would keep its space pending.
    RunningPull,
    Poll,
}

/// How far a barrier has come.
enum Status {
    NoPeer,
    /// Still waiting. If `lagging` is empty, the barrier is waiting for a reply, or for the overlay
    /// to open a link.
    Pending {
        lagging: Vec<String>,
        needs: Vec<(PeerId, Need)>,
    },
    /// All neighbors are in sync, but a reply about more distant nodes was negative or lost.
    RoundFailed,
    /// This node has all that its neighbors have, but they refuse its changes until it is repaired.
    Refused(Vec<String>),
    InSync,
}

/// How a barrier has ended.
enum Verdict {
    InSync,
    /// The barrier timed out waiting for the nodes with these names.
    Lagging(Vec<String>),
    /// The nodes with these names refuse the changes of this node, so waiting is of no use.
    Refused(Vec<String>),
    /// No peer is connected, or a relayed round has failed.
    Unknown,
}

impl Barriers {
    /// Starts a barrier for all reachable nodes.
    pub fn wait_for_cluster(&mut self, call: CallId, timeout: Duration, cx: &mut Context) {
        let id = self.new_round_id(cx);
        self.start(Scope::Cluster(call), Reach::Neighbors, id, timeout, cx.now);
    }

    /// Starts a barrier for one neighbor.
    pub fn wait_for_peer(
        &mut self,
        call: CallId,
        peer: PeerId,
        timeout: Duration,
        cluster: &Cluster,
        cx: &mut Context,
    ) {
        let scope = Scope::Peer {
            call,
            peer,
            traffic_before: traffic(&peer, cluster),
        };
        let id = self.new_round_id(cx);
        self.start(scope, Reach::Neighbors, id, timeout, cx.now);
    }

    /// Relays a round for `parent`, whose events this node already has.
    pub fn on_request(
        &mut self,
        parent: PeerId,
        id: u64,
        timeout: Duration,
        mut reach: Reach,
        cluster: &Cluster,
        cx: &mut Context,
    ) {
        let parents: Vec<_> = self.active.iter().filter_map(Barrier::parent).collect();
        let from_this_peer = parents.iter().filter(|peer| **peer == parent).count();

        if parents.len() >= RELAYS_MAX || from_this_peer >= RELAYS_PER_PEER_MAX {
            reply_to_parent(parent, id, Verdict::Unknown, cluster, cx);
        } else if !self.claim(id, &mut reach) {
            // A duplicate: this node's real result reaches the initiator by another path.
            reply_to_parent(parent, id, Verdict::InSync, cluster, cx);
        } else {
            // Several relays of one wave can ask the same neighbor, so each needs its own id.
            let round_id = match reach {
                Reach::Spaces { .. } => cx.unique_id(),
                Reach::Neighbors | Reach::OwnGroup => id,
            };
            let scope = Scope::Relay {
                parent,
                request: id,
            };
            self.start(
                scope,
                reach,
                round_id,
                timeout.min(RELAY_TIMEOUT_MAX),
                cx.now,
            );
        }
    }

    /// Records that this node takes part in a round, and removes the spaces from `reach` that it
    /// already follows in that round. Returns whether anything is left to do.
    fn claim(&mut self, id: u64, reach: &mut Reach) -> bool {
        let Reach::Spaces { wave, spaces } = reach else {
            let is_new = !self.seen_rounds.contains(id);
            if is_new {
                self.seen_rounds.insert(id);
            }
            return is_new;
        };

        let position = self.seen_waves.iter().position(|(other, _)| other == wave);
        let entry = position.and_then(|position| self.seen_waves.remove(position));
        let mut seen = entry.map_or_default(|(_, seen)| seen);
        spaces.retain(|space| !seen.contains(space));
        seen.extend(spaces.iter().take(SET_KEYS_MAX.saturating_sub(seen.len())));

        self.seen_waves.truncate(WAVES_MAX - 1);
        self.seen_waves.push_front((*wave, seen));
        !spaces.is_empty()
    }

    pub fn on_reply(&mut self, from: &PeerId, id: u64, lagging: Option<Vec<String>>) {
        for barrier in &mut self.active {
            let names = lagging.as_deref().unwrap_or_default();
            barrier.inquiries.on_reply(from, id, names);
        }
        if let Some(round) = self.round_mut(id) {
            round.record_reply(from, lagging);
        }
    }

    /// Arranges for a dropped request or reply to be sent again. Ignores other messages.
    pub fn on_not_sent(&mut self, to: PeerId, message: ControlMessage) {
        match message {
            ControlMessage::BarrierRequest { id, .. }
            | ControlMessage::SpaceBarrierRequest { id, .. } => {
                if let Some(round) = self.round_mut(id) {
                    round.requests.remove(&to);
                }
            }
            ControlMessage::BarrierReply { .. } if self.unsent_replies.len() < RELAYS_MAX => {
                self.unsent_replies.push((to, message));
            }
            _ => {}
        }
    }

    pub fn resend_replies(&mut self, cluster: &Cluster, cx: &mut Context) {
        for (parent, reply) in mem::take(&mut self.unsent_replies) {
            cluster.peers.send(parent, reply, cx);
        }
    }

    /// Fails all open requests to a peer, because a stream that carried them or their replies has
    /// been closed or replaced.
    pub fn on_stream_reset(&mut self, peer: &PeerId, cx: &Context) {
        let reply = (!cx.is_enabled(Safeguard::FailLostReplies)).then(Vec::new);
        for barrier in &mut self.active {
            barrier.round.record_reply(peer, reply.clone());
        }
    }

    /// Whether a command is waiting for all reachable nodes.
    pub fn has_cluster_barrier(&self) -> bool {
        let mut scopes = self.active.iter().map(|barrier| barrier.scope);
        scopes.any(|scope| matches!(scope, Scope::Cluster(_)))
    }

    /// Whether a barrier was waiting for a neighbor that is now in sync.
    pub fn is_unblocked_by(&self, peer: &PeerId, cluster: &Cluster, spaces: &Spaces) -> bool {
        self.active.iter().any(|barrier| {
            barrier.unsynced.contains(peer) && barrier.is_in_sync(peer, cluster, spaces)
        })
    }

    /// Sends the requests that are due, and ends the barriers that are complete or have timed out.
    ///
    /// Returns the pulls and polls that the remaining barriers are waiting for.
    pub fn advance(
        &mut self,
        cluster: &Cluster,
        spaces: &Spaces,
        cx: &mut Context,
    ) -> Vec<(PeerId, Need)> {
        let mut all_needs = Vec::new();
        for mut barrier in mem::take(&mut self.active) {
            let is_orphan = barrier
                .parent()
                .is_some_and(|parent| !cluster.peers.is_linked(&parent));
            if is_orphan {
                continue;
            }

            let mut status = barrier.check(cluster, spaces, cx);
            while matches!(status, Status::InSync)
                && let Some(indirect) = barrier.next_indirect_spaces(cluster, spaces, cx)
            {
                barrier.reach = Reach::Spaces {
                    wave: 0,
                    spaces: indirect,
                };
                self.start_round(&mut barrier, cx);
                status = barrier.check(cluster, spaces, cx);
            }
            if let Some(verdict) = barrier.verdict(&status, cx.now) {
                barrier.report(verdict, cluster, cx);
                continue;
            }

            match status {
                Status::Pending { needs, .. } => all_needs.extend(needs),
                Status::RoundFailed => {
                    barrier.last_lagging = mem::take(&mut barrier.round.lagging);
                    self.start_round(&mut barrier, cx);
                    barrier.failed_rounds += 1;
                    let delay = back_off(barrier.failed_rounds, cx.jitter());
                    barrier.next_round_at = cx.now.instant + delay;
                }
                Status::NoPeer | Status::Refused(_) | Status::InSync => {}
            }
            self.active.push(barrier);
        }
        all_needs
    }

    /// Starts another round of a barrier that this node has initiated.
    fn start_round(&mut self, barrier: &mut Barrier, cx: &mut Context) {
        let id = self.new_round_id(cx);
        barrier.round = Round::new(id);
        if let Reach::Spaces { wave, .. } = &mut barrier.reach {
            *wave = id;
            self.claim(id, &mut barrier.reach);
        }
    }

    fn start(&mut self, scope: Scope, reach: Reach, round_id: u64, timeout: Duration, now: Now) {
        self.active.push(Barrier {
            scope,
            reach,
            unfollowed: None,
            started: now.instant,
            deadline: now.instant.checked_add(timeout),
            unsynced: BTreeSet::new(),
            inquiries: Inquiries::default(),
            round: Round::new(round_id),
            failed_rounds: 0,
            last_lagging: Vec::new(),
            next_round_at: now.instant,
        });
    }

    fn new_round_id(&mut self, cx: &mut Context) -> u64 {
        let id = cx.unique_id();
        self.seen_rounds.insert(id);
        id
    }

    fn round_mut(&mut self, id: u64) -> Option<&mut Round> {
        self.active
            .iter_mut()
            .map(|barrier| &mut barrier.round)
            .find(|round| round.id == id)
    }
}

impl Barrier {
    fn parent(&self) -> Option<PeerId> {
        match self.scope {
            Scope::Relay { parent, .. } => Some(parent),
            Scope::Cluster(_) | Scope::Peer { .. } => None,
        }
    }

    /// The next spaces that need a round of their own, because the first one reaches only linked
    /// groups.
    fn next_indirect_spaces(
        &mut self,
        cluster: &Cluster,
        spaces: &Spaces,
        cx: &Context,
    ) -> Option<BTreeSet<SpaceKey>> {
        if !matches!(self.scope, Scope::Cluster(_)) || !cx.is_enabled(Safeguard::FollowSpaces) {
            return None;
        }

        let unfollowed = self.unfollowed.get_or_insert_with(|| {
            let linked = cluster.linked_groups();
            let keys = spaces.offered_keys();
            keys.filter(|key| cluster.partners.is_indirect(*key, &linked))
                .collect()
        });
        let next: BTreeSet<_> = iter::from_fn(|| unfollowed.pop_first())
            .take(SET_KEYS_MAX)
            .collect();
        (!next.is_empty()).then_some(next)
    }

    /// Determines the status, and relays the barrier to neighbors that have come into sync.
    fn check(&mut self, cluster: &Cluster, spaces: &Spaces, cx: &mut Context) -> Status {
        let now = cx.now;
        let awaited: Vec<_> = cluster
            .peers
            .iter()
            .filter(|(id, peer)| self.awaits(id, peer, cluster, spaces, now))
            .collect();
        if awaited.is_empty() && self.parent().is_none() && !self.follows_spaces() {
            return Status::NoPeer;
        }

        // Any neighbor that has not answered yet may still complete the repair.
        let is_refused = self.parent().is_none()
            && !awaited.is_empty()
            && awaited.iter().all(|(id, _)| match spaces.session(id) {
                Some(session) => session.is_refused_since(self.started),
                None => false,
            });

        let is_transitive = !matches!(self.scope, Scope::Peer { .. });
        let relays = is_transitive && cx.is_enabled(Safeguard::RelayBarrier);
        let mut lagging = Vec::new();
        let mut needs = Vec::new();
        // An open request counts even if it is no longer needed. Its receiver may have asked other
        // neighbors first, which then answer this node without waiting.
        let mut awaits_reply = self.round.requests.values().any(|has_replied| !has_replied);
        self.unsynced.clear();
        for (id, peer) in awaited {
            if !self.is_in_sync(id, cluster, spaces) {
                self.unsynced.insert(*id);
                let name = name_or_id(&peer.name, id);
                lagging.push(match self.problem(id, cluster, spaces, cx) {
                    Some(problem) => format!("{name} ({problem})"),
                    None => name,
                });
                needs.extend(self.needs(id, spaces).map(|need| (*id, need)));
            } else if peer.accepts_control()
                && (relays && has_other_neighbors(peer, cluster)
                    || spaces.may_have_more(&cluster.node(*id)))
            {
                self.send_request(*id, cluster, spaces, cx);
                awaits_reply |= self.round.requests.get(id) != Some(&true);
            }
        }

        if is_refused && !lagging.is_empty() {
            Status::Refused(lagging)
        } else if !lagging.is_empty() || awaits_reply || self.awaits_overlay(cluster, now) {
            Status::Pending { lagging, needs }
        } else if self.round.has_failed {
            Status::RoundFailed
        } else {
            Status::InSync
        }
    }

    /// Explains why a neighbor is not in sync, if that is known. Asks it if spaces are missing.
    fn problem(
        &mut self,
        id: &PeerId,
        cluster: &Cluster,
        spaces: &Spaces,
        cx: &mut Context,
    ) -> Option<String> {
        let node = cluster.node(*id);
        if let Some(problem) = spaces.problem(&node) {
            return Some(problem);
        }

        spaces.absent(&node).next()?;
        if node.peer.accepts_control() {
            self.inquiries.ask(*id, self.started, cluster, cx);
        }
        self.inquiries.problem(id)
    }

    /// Whether this node is about to learn of replicas, or to open a link, that the barrier needs.
    fn awaits_overlay(&self, cluster: &Cluster, now: Now) -> bool {
        let is_initiator = match self.scope {
            Scope::Peer { .. } => return false,
            Scope::Cluster(_) => true,
            Scope::Relay { .. } => false,
        };
        let is_recent = now.since(self.started) < OVERLAY_SETTLE;

        let mut peers = cluster.peers.iter();
        if is_initiator && is_recent && peers.any(|(_, peer)| peer.is_sending_directory(now)) {
            return true;
        }

        // A partner may be the only other replica of a space. It is awaited until a dial fails.
        let is_awaited = |side| is_recent || (is_initiator && matches!(side, Side::Other(_)));
        !cluster.is_small() && cluster.expects_new_link(is_awaited, now)
    }

    fn awaits(
        &self,
        id: &PeerId,
        peer: &Peer,
        cluster: &Cluster,
        spaces: &Spaces,
        now: Now,
    ) -> bool {
        if self.follows_spaces() {
            return peer.is_linked()
                && Some(*id) != self.parent()
                && (spaces.session(id).is_none()
                    || self.covered_spaces(id, cluster, spaces).next().is_some());
        }

        match self.scope {
            // Peers that are still being dialed count, but not those that have failed to answer.
            Scope::Cluster(_) => {
                peer.is_linked()
                    || (cluster.is_small()
                        && direct_state(id, peer, cluster, spaces, now) == PeerState::Connecting)
            }
            Scope::Peer { peer: target, .. } => *id == target && peer.is_linked(),
            Scope::Relay { parent, .. } if *id == parent => spaces.has_unseen_spaces(&parent),
            Scope::Relay { .. } => {
                let is_excluded =
                    matches!(self.reach, Reach::OwnGroup) && has_other_spaces(id, cluster);
                peer.is_linked() && !is_excluded
            }
        }
    }

    fn follows_spaces(&self) -> bool {
        matches!(self.reach, Reach::Spaces { .. })
    }

    /// Whether the current round waits for a space.
    fn covers(&self, space: &SpaceName, spaces: &Spaces) -> bool {
        match &self.reach {
            Reach::Spaces { spaces: keys, .. } if !keys.contains(&spaces.key(space)) => false,
            _ => spaces.replicates(space),
        }
    }

    /// The spaces of the current round that this node and a neighbor should both have eventually.
    fn covered_spaces<'a>(
        &self,
        id: &PeerId,
        cluster: &'a Cluster,
        spaces: &'a Spaces,
    ) -> impl Iterator<Item = &'a SpaceName> {
        let common = spaces.session(id).into_iter().flat_map(Session::spaces);
        common
            .chain(spaces.absent(&cluster.node(*id)))
            .filter(|space| self.covers(space, spaces))
    }

    fn needs(&self, id: &PeerId, spaces: &Spaces) -> impl Iterator<Item = Need> {
        let is_covered = |space: &&SpaceName| self.covers(space, spaces);
        spaces.session(id).into_iter().flat_map(move |session| {
            let pulls = session.unpulled_since(self.started).filter(is_covered);
            let unconfirmed = session.unpolled_since(self.started).filter(is_covered);
            let poll = unconfirmed.take(1).map(|_| Need::Poll);
            let need = |space: &SpaceName| {
                if session.is_pulling_since(space, self.started) {
                    Need::RunningPull
                } else {
                    Need::Pull(space.clone(), self.started)
                }
            };
            pulls.map(need).chain(poll)
        })
    }

    fn is_in_sync(&self, id: &PeerId, cluster: &Cluster, spaces: &Spaces) -> bool {
        let is_covered = |space| self.covers(space, spaces);
        spaces.session(id).is_some()
            && self.needs(id, spaces).next().is_none()
            && !spaces.absent(&cluster.node(*id)).any(is_covered)
    }

    /// Asks a neighbor to relay the current round, unless it has already been asked.
    fn send_request(&mut self, to: PeerId, cluster: &Cluster, spaces: &Spaces, cx: &mut Context) {
        let now = cx.now.instant;
        if self.round.requests.contains_key(&to) || now < self.next_round_at {
            return;
        }

        let remaining = self
            .deadline
            .map_or(Duration::MAX, |end| end.saturating_duration_since(now));
        // The neighbor gets less time, so that its reply arrives before the deadline.
        let timeout_ms = u64::try_from(remaining.as_millis() * 9 / 10).unwrap_or(u64::MAX);
        let id = self.round.id;

        let request = match self.reach {
            Reach::Spaces { wave, .. } => {
                let covered = self.covered_spaces(&to, cluster, spaces);
                ControlMessage::SpaceBarrierRequest {
                    id,
                    wave,
                    timeout_ms,
                    spaces: covered.map(|space| spaces.key(space)).collect(),
                }
            }
            Reach::Neighbors | Reach::OwnGroup => ControlMessage::BarrierRequest {
                id,
                timeout_ms,
                same_spaces_only: matches!(self.reach, Reach::OwnGroup)
                    || has_other_spaces(&to, cluster),
            },
        };
        if cluster.peers.send(to, request, cx) {
            self.round.requests.insert(to, false);
        }
    }

    /// Decides whether the barrier ends with this status.
    fn verdict(&self, status: &Status, now: Now) -> Option<Verdict> {
        let has_timed_out = self.deadline.is_some_and(|end| end <= now.instant);
        let timeout = |neighbors: &[String]| {
            let mut names = [neighbors, &self.round.lagging].concat();
            if names.is_empty() {
                names.clone_from(&self.last_lagging);
            }
            if names.is_empty() {
                names.push("indirectly connected nodes".into());
            }
            Verdict::Lagging(names)
        };

        match status {
            Status::InSync => Some(Verdict::InSync),
            Status::Refused(names) => Some(Verdict::Refused(names.clone())),
            Status::NoPeer if has_timed_out && !self.round.lagging.is_empty() => Some(timeout(&[])),
            Status::NoPeer if has_timed_out || matches!(self.scope, Scope::Peer { .. }) => {
                Some(Verdict::Unknown)
            }
            Status::Pending { lagging, .. } if has_timed_out => Some(timeout(lagging)),
            Status::RoundFailed if has_timed_out => Some(timeout(&[])),
            // Only the initiator starts a new round.
            Status::RoundFailed if self.parent().is_some() => Some(Verdict::Unknown),
            _ => None,
        }
    }

    fn report(&self, verdict: Verdict, cluster: &Cluster, cx: &mut Context) {
        match self.scope {
            Scope::Cluster(call) => {
                let timeout = |message| Err(Error::new(ErrorKind::Timeout, message));
                let result = match verdict {
                    Verdict::InSync => Ok(Response::Done),
                    Verdict::Lagging(names) => timeout(format!(
                        "timed out waiting for {} to sync",
                        names.join(", ")
                    )),
                    Verdict::Refused(names) => {
                        timeout(format!("cannot sync with {}", names.join(", ")))
                    }
                    Verdict::Unknown => {
                        timeout("timed out waiting to sync: no peer is connected".into())
                    }
                };
                cx.reply(call, result);
            }
            Scope::Peer {
                call,
                peer,
                traffic_before,
            } => {
                let synced = Synced {
                    peer: peer.to_string(),
                    traffic: traffic(&peer, cluster) - traffic_before,
                    is_up_to_date: matches!(verdict, Verdict::InSync),
                };
                cx.reply(call, Ok(Response::Synced(synced)));
            }
            Scope::Relay { parent, request } => {
                reply_to_parent(parent, request, verdict, cluster, cx);
            }
        }
    }
}

impl Round {
    fn new(id: u64) -> Self {
        Self {
            id,
            ..Self::default()
        }
    }

    /// Records the first reply of a neighbor that was sent a request.
    fn record_reply(&mut self, from: &PeerId, lagging: Option<Vec<String>>) {
        let Some(has_replied @ false) = self.requests.get_mut(from) else {
            return;
        };

        *has_replied = true;
        self.has_failed |= lagging.as_ref().is_none_or(|names| !names.is_empty());

        let names = lagging.into_iter().flatten();
        self.lagging
            .extend(names.filter(|name| name.len() <= NAME_MAX));
        self.lagging.truncate(NAMES_MAX);
    }
}

fn reply_to_parent(parent: PeerId, id: u64, verdict: Verdict, cluster: &Cluster, cx: &mut Context) {
    let lagging = match verdict {
        Verdict::InSync => Some(Vec::new()),
        Verdict::Lagging(names) | Verdict::Refused(names) => Some(names),
        Verdict::Unknown => None,
    };
    let reply = ControlMessage::BarrierReply { id, lagging };
    cluster.peers.send(parent, reply, cx);
}

fn traffic(id: &PeerId, cluster: &Cluster) -> Traffic {
    cluster.peers.get(id).map_or_default(Peer::traffic)
}

fn has_other_spaces(id: &PeerId, cluster: &Cluster) -> bool {
    let side = cluster.side(&cluster.node(*id));
    matches!(side, Side::Other(_) | Side::Unrelated)
}

/// Whether `peer` can relay a barrier to nodes that are not neighbors of this one.
fn has_other_neighbors(peer: &Peer, cluster: &Cluster) -> bool {
    let is_truncated = peer.neighbors().count() == CONTACTS_MAX;
    let is_other = |id| id != cluster.own_id() && !cluster.peers.is_linked(&id);
    is_truncated || peer.neighbors().any(is_other)
}
