//! The libp2p protocols that a member needs for the victim to pull from it.

#![expect(
    unreachable_code,
    reason = "libp2p's macro converts values of a type that has none"
)]

use libp2p::swarm::NetworkBehaviour;
use libp2p::{identify, ping};

#[derive(NetworkBehaviour)]
pub struct Protocols {
    pub identify: identify::Behaviour,
    pub ping: ping::Behaviour,
    pub streams: libp2p_stream::Behaviour,
}
