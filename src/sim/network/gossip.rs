//! Gossip: the author sends a message to all of its peers, and each node that forwards it to a few
//! random ones. Some messages are lost.

use libp2p::PeerId;

use super::Simulation;
use super::connections::Packet;
use super::machine::Machine;
use super::store::Delta;
use super::traffic::SHORT_GOSSIP_BYTES;
use super::writer::Task;
use crate::model::SpaceName;
use crate::net::proto::{ClusterKey, ConnectionId, Input};

/// The size of a gossipsub mesh.
const FANOUT: usize = 2;

/// Where the changes of a commit come from.
pub enum Source {
    Local(Delta),
    Gossip,
    Other,
}

#[derive(Clone)]
pub struct Gossip {
    id: u64,
    /// Together with the space, this stands for the topic.
    key: ClusterKey,
    pub space: SpaceName,
    pub delta: Delta,
}

impl Simulation {
    /// Publishes the events that were written here, and reports the commit.
    pub(super) fn on_committed(&mut self, node: usize, space: SpaceName, source: Source) {
        let local_events = match &source {
            Source::Local(delta) => delta.event_count(),
            Source::Gossip | Source::Other => 0,
        };
        let is_gossip = self.faults.has_gossip && !matches!(source, Source::Other);
        if let Source::Local(delta) = source
            && self.faults.has_gossip
            && self.process(node).state.shares(&space)
        {
            let gossip = Gossip {
                id: self.new_id(),
                key: self.process(node).state.cluster_key().clone(),
                space: space.clone(),
                delta,
            };
            self.process(node).seen_gossip.insert(gossip.id);
            self.forward(node, &gossip, usize::MAX);
        }

        self.handle(
            node,
            Input::Committed {
                space,
                local_events,
                is_gossip,
            },
        );
    }

    pub(super) fn on_gossip(&mut self, node: usize, from: PeerId, gossip: Gossip) {
        self.cost.wire_bytes += SHORT_GOSSIP_BYTES;
        let process = self.process(node);
        let is_subscribed =
            gossip.key == process.keys.current && process.topics.contains(&gossip.space);
        if is_subscribed && process.seen_gossip.insert(gossip.id) {
            if process.state.forwards_gossip() {
                self.forward(node, &gossip, FANOUT);
            }
            self.submit(node, Task::Gossip(from, gossip));
        } else {
            self.count_discarded(&gossip.delta);
        }
    }

    /// The connections of a node, except for those to peers whose space filter excludes `space`.
    fn subscribers(&self, node: usize, space: &SpaceName) -> Vec<ConnectionId> {
        let is_subscribed = |remote: &Machine| {
            let mut process = remote.process.iter();
            remote.files.spaces.is_none() || process.any(|process| process.topics.contains(space))
        };
        let connections = self.running(node).connections.iter();
        connections
            .filter(|(_, connection)| is_subscribed(&self.machines[connection.remote.node]))
            .map(|(id, _)| *id)
            .collect()
    }

    fn forward(&mut self, node: usize, gossip: &Gossip, fanout: usize) {
        let mut connections = self.subscribers(node, &gossip.space);
        for _ in 0..fanout.min(connections.len()) {
            let connection = connections.swap_remove(self.random.below(connections.len()));
            if !self.injects(self.faults.lost_gossip, "gossip lost") {
                self.send(node, connection, Packet::Gossip(gossip.clone()));
            }
        }
    }
}
