//! The handoff protocol, which makes it safe to drop the local replica of a space.
//!
//! The dropping node first *fences* the space, which stops local writes and yields its version
//! vectors. It sends those to the neighbors that replicate the space, and deletes its replica once
//! one of them confirms that it has all of these events on disk. In the meantime it receives no
//! events. If some were already on their way, it starts over.
//!
//! A node confirms only while it has not fenced the space itself. Its own later drop therefore
//! covers every event that it has confirmed, and two concurrent drops cannot confirm each other.
//! Each drop has a new id, so an earlier confirmation cannot complete it. A drop that times out or
//! is interrupted lifts the fence, and changes nothing.
//!
//! An earlier pull would not do as a confirmation, because the neighbor may since have dropped the
//! space and added it again, empty.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::net::error::invalid;
use crate::net::proto::backoff::back_off;
use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::Context;
use crate::net::proto::ids::CallId;
use crate::net::proto::membership::status::name_or_id;
use crate::net::proto::output::{Job, Response};
use crate::net::proto::sync::spaces::Spaces;
use crate::net::proto::wire::ControlMessage;
use crate::writer::{ReplicaCheck, SpaceVersions};

/// The most incoming requests that are checked concurrently. Excess requests are ignored, and their
/// senders retry.
const CHECKS_MAX: usize = 16;
/// Caps the exponential backoff between retries of a request. Step 3 is a delay of up to 2 s.
const BACKOFF_STEPS_MAX: u32 = 3;
/// The most version vector rows in a request. They take up to 3 MB of the 4 MiB message size limit.
const ROWS_MAX: usize = 128 * 1024;

#[derive(Default)]
pub struct Handoffs {
    drops: BTreeMap<SpaceName, PendingDrop>,
    /// The requests of other nodes that the store is checking, by sender and id.
    checks: BTreeSet<(PeerId, u64)>,
}

struct PendingDrop {
    call: CallId,
    id: u64,
    deadline: Option<Instant>,
    phase: Phase,
}

enum Phase {
    Fencing,
    Asking(Asking),
    Deleting,
}

struct Asking {
    versions: Arc<SpaceVersions>,
    rounds: u32,
    next_round_at: Instant,
    /// The latest refusal of each neighbor.
    refusals: BTreeMap<PeerId, ReplicaCheck>,
}

impl Handoffs {
    pub fn is_dropping(&self, space: &SpaceName) -> bool {
        self.drops.contains_key(space)
    }

    /// The spaces that are being dropped.
    pub fn spaces(&self) -> impl Iterator<Item = &SpaceName> {
        self.drops.keys()
    }

    /// Starts to drop a space that is not being dropped already.
    pub fn start(&mut self, call: CallId, space: SpaceName, timeout: Duration, cx: &mut Context) {
        let pending = PendingDrop {
            call,
            id: cx.unique_id(),
            deadline: cx.now.instant.checked_add(timeout),
            phase: Phase::Fencing,
        };
        self.drops.insert(space.clone(), pending);
        cx.store(Job::BeginDrop(space));
    }

    /// Takes the result of [`Job::BeginDrop`].
    pub fn on_fenced(&mut self, space: SpaceName, result: Result<SpaceVersions>, cx: &mut Context) {
        let versions = match result.and_then(|versions| check_size(&space, versions)) {
            Ok(versions) => Arc::new(versions),
            Err(error) => return self.fail(space, error, cx),
        };
        let Some(pending) = self.drops.get_mut(&space) else {
            return;
        };
        if *versions == SpaceVersions::default() {
            // There is nothing to hand over, and no other node need have the space.
            pending.phase = Phase::Deleting;
            cx.store(Job::FinishDrop(space));
        } else {
            pending.phase = Phase::Asking(Asking {
                versions,
                rounds: 0,
                next_round_at: cx.now.instant,
                refusals: BTreeMap::new(),
            });
        }
    }

    /// Sends the requests that are due, and ends the drops that have timed out.
    pub fn on_tick(&mut self, cluster: &Cluster, spaces: &Spaces, cx: &mut Context) {
        let now = cx.now.instant;
        let mut timed_out = Vec::new();
        for (space, pending) in &mut self.drops {
            let Phase::Asking(asking) = &mut pending.phase else {
                continue;
            };

            if pending.deadline.is_some_and(|end| end <= now) {
                timed_out.push((space.clone(), asking.timeout(space, cluster, spaces)));
            } else if asking.next_round_at <= now {
                asking.send_round(pending.id, space, cluster, spaces, cx);
            }
        }

        for (space, error) in timed_out {
            self.fail(space, error, cx);
        }
    }

    /// Handles a neighbor's answer to a request of this node.
    pub fn on_reply(&mut self, from: PeerId, id: u64, check: ReplicaCheck, cx: &mut Context) {
        let Some((space, pending)) = self.drops.iter_mut().find(|(_, other)| other.id == id) else {
            return;
        };
        let Phase::Asking(asking) = &mut pending.phase else {
            return;
        };

        if check == ReplicaCheck::Confirmed {
            tracing::info!(%space, peer = %from, "another node has the space; dropping it here");
            pending.phase = Phase::Deleting;
            cx.store(Job::FinishDrop(space.clone()));
        } else {
            asking.refusals.insert(from, check);
        }
    }

    /// Takes the result of [`Job::FinishDrop`], and answers the command.
    pub fn on_deleted(&mut self, space: &SpaceName, result: Result<()>, cx: &mut Context) {
        if let Err(error) = result {
            match self.drops.get_mut(space) {
                Some(pending) if error.reason() == Some(ErrorReason::SpaceDropping) => {
                    // The store has lifted the fence, so earlier confirmations are void.
                    pending.id = cx.unique_id();
                    pending.phase = Phase::Fencing;
                    cx.store(Job::BeginDrop(space.clone()));
                }
                _ => self.fail(space.clone(), error, cx),
            }
        } else if let Some(pending) = self.drops.remove(space) {
            cx.reply(pending.call, Ok(Response::Done));
        }
    }

    /// Ends the drop of a space, if it is waiting for a confirmation.
    pub fn cancel(&mut self, space: &SpaceName, cx: &mut Context) {
        let phase = self.drops.get(space).map(|pending| &pending.phase);
        if let Some(Phase::Asking(_)) = phase {
            let message = format!("the drop of space \"{space}\" was cancelled by adding it again");
            self.fail(space.clone(), Error::new(ErrorKind::Busy, message), cx);
        }
    }

    /// Lifts all fences, because the network is stopping.
    pub fn cancel_all(&mut self, cx: &mut Context) {
        while let Some((space, _)) = self.drops.pop_first() {
            cx.store(Job::CancelDrop(space));
        }
    }

    /// Handles a neighbor's handoff request: starts a job that checks whether all events in
    /// `versions` are durable on this node.
    pub fn on_request(
        &mut self,
        peer: PeerId,
        id: u64,
        space: SpaceName,
        versions: Arc<SpaceVersions>,
        cx: &mut Context,
    ) {
        if self.checks.len() < CHECKS_MAX && self.checks.insert((peer, id)) {
            cx.store(Job::CheckReplica {
                peer,
                id,
                space,
                versions,
            });
        }
    }

    /// Sends the result of [`Job::CheckReplica`] to the neighbor that asked.
    pub fn on_checked(
        &mut self,
        peer: PeerId,
        id: u64,
        check: ReplicaCheck,
        cluster: &Cluster,
        cx: &mut Context,
    ) {
        self.checks.remove(&(peer, id));
        let reply = ControlMessage::HandoffReply { id, check };
        cluster.peers.send(peer, reply, cx);
    }

    fn fail(&mut self, space: SpaceName, error: Error, cx: &mut Context) {
        if let Some(pending) = self.drops.remove(&space) {
            // The store runs jobs in order, so writes that follow the reply are accepted.
            cx.store(Job::CancelDrop(space));
            cx.reply(pending.call, Err(error));
        }
    }
}

impl Asking {
    fn send_round(
        &mut self,
        id: u64,
        space: &SpaceName,
        cluster: &Cluster,
        spaces: &Spaces,
        cx: &mut Context,
    ) {
        let now = cx.now.instant;
        self.rounds = BACKOFF_STEPS_MAX.min(self.rounds + 1);
        self.next_round_at = now + back_off(self.rounds, cx.jitter());

        for peer in spaces.neighbors_with(space) {
            let request = ControlMessage::HandoffRequest {
                id,
                space: space.clone(),
                versions: self.versions.clone(),
            };
            cluster.peers.send(peer, request, cx);
        }
    }

    /// Explains why no neighbor has confirmed.
    fn timeout(&self, space: &SpaceName, cluster: &Cluster, spaces: &Spaces) -> Error {
        let mut reasons = Vec::new();
        for id in spaces.neighbors_with(space) {
            let Some(peer) = cluster.peers.get(&id) else {
                continue;
            };
            let reason = match self.refusals.get(&id) {
                None | Some(ReplicaCheck::Confirmed) => "has not answered",
                Some(ReplicaCheck::Behind) => "does not have all changes yet",
                Some(ReplicaCheck::Dropping) => "is dropping it too",
                Some(ReplicaCheck::Damaged) => "is damaged",
                Some(ReplicaCheck::NotDurable) => "keeps its store in memory",
                Some(ReplicaCheck::NotReplicated) => "has stopped replicating it",
            };
            reasons.push(format!("{} {reason}", name_or_id(&peer.name, &id)));
        }
        if reasons.is_empty() {
            reasons.push("no connected node replicates it".into());
        }

        let reasons = reasons.join(", ");
        let message = format!("timed out dropping space \"{space}\", which was kept: {reasons}");
        Error::new(ErrorKind::Timeout, message)
    }
}

fn check_size(space: &SpaceName, versions: SpaceVersions) -> Result<SpaceVersions> {
    let rows = versions.patterns.len() + versions.tombstones.len();
    if rows > ROWS_MAX {
        return Err(invalid(format!(
            "cannot drop space \"{space}\": it has {rows} actors, but the limit is {ROWS_MAX}"
        )));
    }
    Ok(versions)
}
