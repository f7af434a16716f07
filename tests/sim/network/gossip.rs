//! Gossip: the author sends a message to all of its peers, and each node that forwards it to a few
//! random ones. Some messages are lost.

use consilience::net::proto::{ClusterKey, ConnectionId, Input, Topic};
use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use super::Simulation;
use super::connections::Packet;
use super::machine::Machine;
use super::store::Delta;
use super::traffic::SHORT_GOSSIP_BYTES;
use super::writer::Task;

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
    /// Together with the space, these stand for the topic.
    key: ClusterKey,
    topic: Topic,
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
            let id = self.new_id();
            self.process(node).seen_gossip.insert(id);
            for topic in Topic::all_for(&space) {
                let gossip = Gossip {
                    id,
                    key: self.process(node).state.cluster_key().clone(),
                    topic: *topic,
                    space: space.clone(),
                    delta: delta.clone(),
                };
                self.forward(node, &gossip, usize::MAX);
            }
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
        let is_subscribed = gossip.key == process.keys.current
            && process.state.offers(&gossip.space)
            && process.subscription.topic(&gossip.space) == Some(gossip.topic);
        if is_subscribed && process.seen_gossip.insert(gossip.id) {
            if process.state.forwards_gossip() {
                self.forward(node, &gossip, FANOUT);
            }
            self.submit(node, Task::Gossip(from, gossip));
        } else {
            self.count_discarded(&gossip.delta);
        }
    }

    /// The connections of a node on which it sends a message. A subscription to the own topic of a
    /// space counts as known before it is made, unless the peer has a space filter.
    fn subscribers(&self, node: usize, gossip: &Gossip) -> Vec<ConnectionId> {
        let is_subscribed = |remote: &Machine| {
            let process = remote.process.as_ref();
            match process.and_then(|process| process.subscription.topic(&gossip.space)) {
                Some(topic) => topic == gossip.topic,
                None => gossip.topic == Topic::Own && remote.files.spaces.is_none(),
            }
        };
        let connections = self.running(node).connections.iter();
        connections
            .filter(|(_, connection)| is_subscribed(&self.machines[connection.remote.node]))
            .map(|(id, _)| *id)
            .collect()
    }

    fn forward(&mut self, node: usize, gossip: &Gossip, fanout: usize) {
        let mut connections = self.subscribers(node, gossip);
        for _ in 0..fanout.min(connections.len()) {
            let connection = connections.swap_remove(self.random.below(connections.len()));
            if !self.injects(self.faults.lost_gossip, "gossip lost") {
                self.send(node, connection, Packet::Gossip(gossip.clone()));
            }
        }
    }
}
