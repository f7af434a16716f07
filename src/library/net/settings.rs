//! The validated form of a `Config`.

use std::net::{IpAddr, SocketAddr};

use consilience_crdt::model::SpaceName;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use super::error::invalid;
use super::peer_name::Host;
use super::proto::links::address::{is_dialable, tcp};
use crate::error::Result;
use crate::spaces::{ServerLimits, SpaceLists};

/// See the fields of [`Config`](crate::Config).
#[derive(Clone, Default)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "the settings are independent"
)]
pub struct Settings {
    pub name: String,
    pub listen: Vec<Multiaddr>,
    pub peers: Vec<Multiaddr>,
    /// Whether an empty `peers` leaves the configured peers of the last run on record, because this
    /// node only stands in for a server that is stopped.
    pub keeps_saved_peers: bool,
    pub mdns: bool,
    /// Replaces the saved list for this node alone.
    pub spaces: Option<Vec<SpaceName>>,
    /// The saved lists, and those that a full disk has kept from replacing them. The node saves the
    /// latter when it can.
    pub unsaved_lists: Option<(SpaceLists, SpaceLists)>,
    pub no_gossip: bool,
    /// Replaces the saved zone.
    pub zone: Option<String>,
    /// Whether the node neither listens nor dials `peers`, because it has left its cluster.
    pub is_offline: bool,
    /// Whether the node neither listens nor dials at all, because its store is a copy that is held.
    pub is_held: bool,
    /// The addresses and the choice of mDNS that a server saves for other programs. `None` inherits the saved ones.
    pub limits: Option<ServerLimits>,
    /// Whether a server keeps each saved limit that `limits` leaves open.
    pub keeps_limits: bool,
    /// Whether the node runs only for a call, so that its start does not end a store's privacy.
    pub is_temporary: bool,
}

impl Settings {
    /// Returns the limits that apply to this node, given the `saved` ones.
    pub fn limits_after(&self, saved: &ServerLimits) -> ServerLimits {
        match &self.limits {
            Some(own) if self.keeps_limits => own.or(saved),
            Some(own) => ServerLimits {
                spaces: saved.spaces.clone(),
                ..own.clone()
            },
            None => saved.clone(),
        }
    }
}

/// Parses an entry of [`ConnectionSettings::peers`](crate::ConnectionSettings::peers).
pub fn parse_peer_address(text: &str, default_port: u16) -> Result<Multiaddr> {
    let named =
        |name: &str, port| Multiaddr::from(Protocol::Dns(name.into())).with(Protocol::Tcp(port));
    let address = if text.starts_with('/') {
        text.parse().ok()
    } else if let Ok(ip) = text.parse::<IpAddr>() {
        Some(tcp(ip, default_port))
    } else if let Ok(socket) = text.parse::<SocketAddr>() {
        Some(tcp(socket.ip(), socket.port()))
    } else if let Some((name, port)) = text.split_once(':') {
        port.parse().ok().map(|port| named(name, port))
    } else {
        Some(named(text, default_port))
    };

    match address {
        Some(address) if is_dialable(&address) || Host::new(&address).is_some() => Ok(address),
        _ => Err(invalid(format!(
            "\"{text}\" in `peers` is not the address of a node; use one like node-1, \
             node-1:4747, 192.0.2.1:4747 or /ip4/192.0.2.1/tcp/4747"
        ))),
    }
}

/// Parses an entry of [`Config::peers`](crate::Config::peers): a multiaddress, or `host:port`.
pub fn parse_peer_with_port(text: &str) -> Result<Multiaddr> {
    parse_peer_address(text, 0).or_else(|_| parse_address(text))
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
