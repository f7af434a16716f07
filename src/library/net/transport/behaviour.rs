//! The libp2p protocols of a node. `swarm.rs` configures them.

#![expect(
    unreachable_code,
    reason = "libp2p's macro converts values of a type that has none"
)]

use libp2p::swarm::NetworkBehaviour;
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::{connection_limits, identify, mdns, ping};

use super::gate::Gate;
use super::swarm::Gossipsub;

/// All protocols. The first two can refuse a connection before the others see it.
#[derive(NetworkBehaviour)]
pub struct Behaviour {
    pub limits: connection_limits::Behaviour,
    pub gate: Gate,
    pub identify: identify::Behaviour,
    pub ping: ping::Behaviour,
    pub gossip: Toggle<Gossipsub>,
    /// Enabled later by `discovery.rs`.
    pub mdns: Toggle<mdns::tokio::Behaviour>,
    /// A second instance, because each handles only one IP version.
    pub mdns_v6: Toggle<mdns::tokio::Behaviour>,
    pub streams: libp2p_stream::Behaviour,
}
