//! A configured peer that is given by a host name, and its addresses.

use std::net::{SocketAddr, ToSocketAddrs};

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use super::proto::links::address::{peer_of, tcp};

/// A configured peer with a host name.
pub struct Host {
    pub configured: Multiaddr,
    pub name: String,
    port: u16,
}

impl Host {
    /// Returns `None` unless `address` is a TCP address with a host name.
    pub fn new(address: &Multiaddr) -> Option<Self> {
        match &address.iter().collect::<Vec<_>>()[..] {
            [
                Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name),
                Protocol::Tcp(port @ 1..),
                rest @ ..,
            ] if is_host_name(name) && matches!(rest, [] | [Protocol::P2p(_)]) => Some(Self {
                configured: address.clone(),
                name: name.to_string(),
                port: *port,
            }),
            _ => None,
        }
    }

    /// Asks the system's resolver, which blocks.
    pub fn look_up(&self) -> Result<Vec<Multiaddr>, String> {
        let found = (self.name.as_str(), self.port).to_socket_addrs();
        let found = found.map_err(|error| format!("cannot resolve {}: {error}", self.name))?;
        let addresses: Vec<_> = found.filter_map(|found| self.address(found)).collect();
        if addresses.is_empty() {
            return Err(format!("{} has no address of that IP version", self.name));
        }
        Ok(addresses)
    }

    /// Returns the address to dial, or `None` if the configuration asks for the other IP version.
    fn address(&self, found: SocketAddr) -> Option<Multiaddr> {
        let address = tcp(found.ip(), self.port);
        match (self.configured.iter().next()?, peer_of(&self.configured)) {
            (Protocol::Dns4(_), _) if found.is_ipv6() => None,
            (Protocol::Dns6(_), _) if found.is_ipv4() => None,
            (_, Some(peer)) => Some(address.with(Protocol::P2p(peer))),
            (_, None) => Some(address),
        }
    }
}

/// Allows underscores, which container names have. A text with only digits and dots is a mistyped
/// IP address or a port.
fn is_host_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let mut labels = name.split_terminator('.');
    labels.all(|label| !label.is_empty() && label.chars().all(is_allowed))
        && name.contains(|c: char| !c.is_ascii_digit() && c != '.')
}
