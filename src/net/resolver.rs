//! Turns the host names among the configured peers into addresses, for as long as a node runs.
//!
//! The system's resolver blocks and cannot be cancelled, so it gets a thread that nothing waits
//! for. The state machine sees only IP addresses, and dials every address of a name.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use std::{io, mem, thread};

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use tokio::sync::mpsc::WeakUnboundedSender;

use super::proto::Command;
use super::proto::links::address::{peer_of, tcp};
use super::request::{Reply, Request};

/// The pause between two lookups of a name. A container's name appears when the container starts,
/// and the system's resolver does not report a time to live.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// A configured peer with a host name.
pub struct Host {
    configured: Multiaddr,
    name: String,
    port: u16,
    /// The result of the last lookup that succeeded.
    addresses: Vec<Multiaddr>,
    is_failing: bool,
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
                addresses: Vec::new(),
                is_failing: false,
            }),
            _ => None,
        }
    }

    fn look_up(&mut self) {
        let result = (self.name.as_str(), self.port).to_socket_addrs();
        let was_failing = mem::replace(&mut self.is_failing, result.is_err());
        match result {
            Ok(found) => self.addresses = found.filter_map(|found| self.address(found)).collect(),
            Err(_) if was_failing => {}
            Err(error) => tracing::warn!(%error, "cannot resolve the peer {} yet", self.name),
        }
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

/// Keeps a driver supplied with the addresses of `peers` until it stops. Returns the peers that
/// need no lookup.
pub fn start(
    peers: &[Multiaddr],
    driver: WeakUnboundedSender<(Request, Reply)>,
) -> io::Result<Vec<Multiaddr>> {
    let mut hosts = Vec::new();
    let mut fixed = Vec::new();
    for peer in peers {
        match Host::new(peer) {
            Some(host) => hosts.push(host),
            None => fixed.push(peer.clone()),
        }
    }

    if !hosts.is_empty() {
        let fixed = fixed.clone();
        thread::Builder::new()
            .name("consilience-dns".into())
            .spawn(move || run(&mut hosts, &fixed, &driver))?;
    }
    Ok(fixed)
}

fn run(hosts: &mut [Host], fixed: &[Multiaddr], driver: &WeakUnboundedSender<(Request, Reply)>) {
    while driver.strong_count() > 0 {
        // Report after each name, because the next lookup may be slow.
        for index in 0..hosts.len() {
            hosts[index].look_up();
            let Some(driver) = driver.upgrade() else {
                return;
            };

            let resolved = hosts.iter().flat_map(|host| &host.addresses);
            let command = Command::SetEntryPoints(resolved.chain(fixed).cloned().collect());
            let (reply, _) = sync_channel(1);
            let _ = driver.send((Request::Command(command), reply));
        }
        thread::sleep(LOOKUP_INTERVAL);
    }
}
