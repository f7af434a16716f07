//! Turns the host names among the configured peers into addresses, for as long as a node runs.
//!
//! The system's resolver blocks and cannot be cancelled, so each name gets a thread that nothing
//! waits for. The state machine dials every address of a name.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};
use std::{io, thread};

use consilience_crdt::model::codec::decode;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use tokio::sync::mpsc::WeakUnboundedSender;

use super::proto::Command;
use super::proto::links::address::{peer_of, tcp};
use super::request::{Query, Reply, Request};

/// The pause between two lookups of a name. A container's name appears when the container starts,
/// and the system's resolver does not report a time to live.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The longest pause while the nodes behind a name are answering. The name can gain more nodes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// How often the driver is asked whether they still are.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A configured peer with a host name.
pub struct Host {
    configured: Multiaddr,
    name: String,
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

    fn look_up(&self) -> Result<Vec<Multiaddr>, String> {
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

/// Keeps a driver supplied with the addresses of the host names in `peers` until it stops.
pub fn start(
    peers: &[Multiaddr],
    driver: &WeakUnboundedSender<(Request, Reply)>,
) -> io::Result<()> {
    for host in peers.iter().filter_map(Host::new) {
        let driver = driver.clone();
        thread::Builder::new()
            .name("consilience-dns".into())
            .spawn(move || run(&host, &driver))?;
    }
    Ok(())
}

fn run(host: &Host, driver: &WeakUnboundedSender<(Request, Reply)>) {
    let mut was_failing = false;
    while driver.strong_count() > 0 {
        let result = host.look_up();
        if !was_failing && let Err(error) = &result {
            tracing::warn!(%error, "cannot resolve the peer {} yet", host.name);
        }
        was_failing = result.is_err();

        if let Some(driver) = driver.upgrade() {
            let command = Command::SetAddresses(host.configured.clone(), result);
            let (reply, _) = sync_channel(1);
            let _ = driver.send((Request::Command(command), reply));
        }

        let looked_up = Instant::now();
        thread::sleep(LOOKUP_INTERVAL);
        while looked_up.elapsed() < REFRESH_INTERVAL && is_answering(host, driver) == Some(true) {
            thread::sleep(CHECK_INTERVAL);
        }
    }
}

/// Returns `None` if the driver has stopped.
fn is_answering(host: &Host, driver: &WeakUnboundedSender<(Request, Reply)>) -> Option<bool> {
    let (reply, response) = sync_channel(1);
    let query = Query::IsAnswering(host.configured.clone());
    driver
        .upgrade()?
        .send((Request::Query(query), reply))
        .ok()?;
    decode(&response.recv().ok()?.ok()?).ok()
}
