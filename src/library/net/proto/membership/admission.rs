//! The rules that decide which peers may connect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use libp2p::PeerId;

use crate::process::{Admission, Decision};

/// The admission decisions in force, by peer.
pub type Decisions = BTreeMap<PeerId, Decision>;

/// A snapshot of the admission rules. The transport applies it to every new connection.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// The policy for peers without a decision.
    pub admission: Admission,
    /// The peers that have been admitted or revoked.
    pub decisions: Decisions,
    /// The peer through which this node is moving to another cluster. A revocation in the old
    /// cluster does not apply to it.
    pub joining: Option<PeerId>,
    /// Peers that are refused in order to test a partition.
    pub isolated: BTreeSet<PeerId>,
    /// Peers that have sent malformed data, and when they may connect again.
    pub cooldowns: BTreeMap<PeerId, Instant>,
}

/// Why a peer may not connect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The peer has been revoked.
    #[error("the peer is revoked")]
    Revoked,
    /// Only listed peers may connect, and this one is not listed.
    #[error("the peer is not admitted")]
    NotAdmitted,
    /// The operator has isolated the peer.
    #[error("the peer is isolated")]
    Isolated,
    /// The peer has recently sent malformed data.
    #[error("the peer sent malformed data and is temporarily blocked")]
    CoolingDown,
}

impl Rules {
    /// Checks whether `peer` may connect.
    pub fn check(&self, peer: &PeerId, now: Instant) -> Result<(), Refusal> {
        let decision = self.decisions.get(peer);
        if decision == Some(&Decision::Revoked) && self.joining != Some(*peer) {
            return Err(Refusal::Revoked);
        }
        if self.admission == Admission::Listed && decision.is_none() {
            return Err(Refusal::NotAdmitted);
        }
        if self.isolated.contains(peer) {
            return Err(Refusal::Isolated);
        }
        if self.is_cooling_down(peer, now) {
            return Err(Refusal::CoolingDown);
        }
        Ok(())
    }

    /// Whether `peer` may connect.
    pub fn allows(&self, peer: &PeerId, now: Instant) -> bool {
        self.check(peer, now).is_ok()
    }

    /// Whether `peer` is blocked for having sent malformed data.
    pub fn is_cooling_down(&self, peer: &PeerId, now: Instant) -> bool {
        self.cooldowns.get(peer).is_some_and(|end| *end > now)
    }

    /// Whether `peer` is refused or has a decision. Such a peer stays in the peer table, so that
    /// operators can see it.
    pub fn singles_out(&self, peer: &PeerId, now: Instant) -> bool {
        !self.allows(peer, now) || self.decisions.contains_key(peer)
    }
}
