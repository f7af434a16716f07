//! The validated form of a `Config`.

use libp2p::Multiaddr;

use super::error::invalid;
use crate::model::SpaceName;
use crate::writer::Result;

/// See the fields of [`Config`](crate::Config).
#[derive(Clone, Default)]
pub struct Settings {
    pub name: String,
    pub listen: Vec<Multiaddr>,
    pub peers: Vec<Multiaddr>,
    pub mdns: bool,
    pub spaces: Option<Vec<SpaceName>>,
    pub no_gossip: bool,
    /// Replaces the saved zone.
    pub zone: Option<String>,
}

pub fn parse_address(text: &str) -> Result<Multiaddr> {
    text.parse().map_err(|_| {
        invalid(format!(
            "\"{text}\" is not an address; use one like /ip4/192.0.2.1/tcp/4747"
        ))
    })
}

pub fn parse_addresses(texts: &[String]) -> Result<Vec<Multiaddr>> {
    texts.iter().map(|text| parse_address(text)).collect()
}
