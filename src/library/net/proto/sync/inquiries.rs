//! Asks a neighbor why it does not create the spaces that a barrier is waiting for.
//!
//! Only the neighbor knows that its store is full. It says so when it replies to a barrier request,
//! so an **inquiry** is such a request with no time to wait. The reply only explains a timeout, and
//! never counts for the barrier.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use libp2p::PeerId;

use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::Context;
use crate::net::proto::wire::ControlMessage;
use crate::spaces::SPACES_MAX;

/// Describes a node that has no room for the spaces of a neighbor. Other nodes recognize this text
/// in the reply to a barrier, so it must not change.
pub fn full_store_problem() -> String {
    format!("some spaces do not sync: a node stores at most {SPACES_MAX}")
}

/// How long a neighbor may take to create a space before a barrier asks it why.
const DELAY: Duration = Duration::from_secs(1);

/// The last inquiry of one barrier to each neighbor.
#[derive(Default)]
pub struct Inquiries(BTreeMap<PeerId, Inquiry>);

struct Inquiry {
    id: u64,
    sent: Instant,
    is_full: bool,
}

impl Inquiries {
    /// Asks a neighbor whenever the age of the barrier, which began at `started`, has doubled. Its
    /// store may fill up meanwhile, and a message can be lost.
    pub fn ask(&mut self, peer: PeerId, started: Instant, cluster: &Cluster, cx: &mut Context) {
        let due = match self.0.get(&peer) {
            Some(last) if last.is_full => return,
            Some(last) => last.sent + (last.sent - started),
            None => started + DELAY,
        };
        let sent = cx.now.instant;
        if sent < due {
            return;
        }

        let id = cx.unique_id();
        let request = ControlMessage::BarrierRequest {
            id,
            timeout_ms: 0,
            same_spaces_only: true,
        };
        if cluster.peers.send(peer, request, cx) {
            let is_full = false;
            self.0.insert(peer, Inquiry { id, sent, is_full });
        }
    }

    /// Ignores the replies to other requests.
    pub fn on_reply(&mut self, from: &PeerId, id: u64, lagging: &[String]) {
        if let Some(inquiry) = self.0.get_mut(from).filter(|inquiry| inquiry.id == id) {
            let problem = full_store_problem();
            inquiry.is_full = lagging.iter().any(|name| name.contains(&problem));
        }
    }

    /// What a neighbor has said that keeps it from creating spaces.
    pub fn problem(&self, peer: &PeerId) -> Option<String> {
        self.0.get(peer)?.is_full.then(full_store_problem)
    }
}
