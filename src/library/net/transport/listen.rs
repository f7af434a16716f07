//! Chooses where this node listens, and which of its addresses it announces.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex, Weak};
use std::{io, mem};

use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, Swarm, TransportError};

use super::swarm::Behaviour;
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result};
use crate::net::error::{invalid, root_cause};
use crate::net::proto::Input;
use crate::net::proto::links::address::{alternate_families, ip_and_port, is_local, remember, tcp};
use crate::platform::interface_ips;

/// The port that an ordinary store tries first.
pub const DEFAULT_PORT: u16 = 4747;
/// How many ports are tried, starting with the default one.
const PORT_ATTEMPTS: u16 = 100;
/// The most observed addresses that are kept: enough for one of IPv4 and one of IPv6.
const OBSERVED_MAX: usize = 2;
const WILDCARDS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    IpAddr::V6(Ipv6Addr::UNSPECIFIED),
];

/// The listeners of each node in this process.
static LISTENERS: Mutex<Vec<Weak<[SocketAddr]>>> = Mutex::new(Vec::new());

/// Returns the addresses on which the nodes of this process listen. A wildcard is replaced by the
/// addresses of the interfaces. The child of a fork must close those sockets.
pub fn listening_addresses() -> Vec<SocketAddr> {
    let nodes: Vec<_> = lock(&LISTENERS).iter().filter_map(Weak::upgrade).collect();
    nodes.concat()
}

/// The ports that a node prefers where its configuration leaves the choice open.
#[derive(Clone, Copy)]
pub struct Ports {
    /// The port of the previous run, or 0.
    pub saved: u16,
    /// The start of the range to try next.
    pub first: u16,
}

/// The addresses of this node that the swarm's listeners do not provide.
#[derive(Default)]
pub struct LocalAddresses {
    /// The addresses at which peers have seen this node, such as that of a NAT router.
    observed: Vec<Multiaddr>,
    announced: Vec<Multiaddr>,
    /// Keeps this node's entry in [`LISTENERS`] alive.
    registered: Arc<[SocketAddr]>,
}

impl LocalAddresses {
    /// The listen addresses, followed by the observed ones.
    pub fn all(&self, swarm: &Swarm<Behaviour>) -> Vec<Multiaddr> {
        let mut addresses: Vec<_> = swarm.listeners().cloned().collect();
        for address in &self.observed {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// The addresses at which other nodes are most likely to reach this one.
    pub fn best(&self, swarm: &Swarm<Behaviour>) -> Vec<Multiaddr> {
        let listeners: Vec<_> = swarm.listeners().cloned().collect();
        choose_best(&self.observed, &listeners)
    }

    pub fn on_observed(
        &mut self,
        swarm: &mut Swarm<Behaviour>,
        address: Multiaddr,
    ) -> Option<Input> {
        if swarm.listeners().any(|listener| *listener == address) {
            return None;
        }

        remember(&mut self.observed, [address]);
        // Older addresses may have been reassigned.
        self.observed.truncate(OBSERVED_MAX);
        Some(self.announce(swarm))
    }

    /// Updates the addresses that the identify protocol sends to peers.
    ///
    /// By default it would send all listen addresses, but it refuses messages over 4 KiB.
    /// An observed address ends in the peer id, so that peers can tell it from a listener.
    pub fn announce(&mut self, swarm: &mut Swarm<Behaviour>) -> Input {
        let announced = self.best(swarm);
        let listeners: Vec<_> = swarm.listeners().cloned().collect();
        self.register(&listeners);
        let mut marked = announced.clone();
        for address in marked
            .iter_mut()
            .filter(|address| !listeners.contains(address))
        {
            address.push(Protocol::P2p(*swarm.local_peer_id()));
        }

        for address in mem::replace(&mut self.announced, marked) {
            if !self.announced.contains(&address) {
                swarm.remove_external_address(&address);
            }
        }
        for address in &self.announced {
            swarm.add_external_address(address.clone());
        }

        Input::LocalAddresses {
            listeners,
            all: self.all(swarm),
            announced,
        }
    }

    fn register(&mut self, listeners: &[Multiaddr]) {
        let mut nodes = lock(&LISTENERS);
        self.registered = listeners
            .iter()
            .filter_map(ip_and_port)
            .map(SocketAddr::from)
            .collect();
        nodes.retain(|node| node.strong_count() > 0);
        nodes.push(Arc::downgrade(&self.registered));
    }
}

/// Listens on the configured addresses, or on all interfaces if there are none.
pub fn start(swarm: &mut Swarm<Behaviour>, configured: &[Multiaddr], ports: Ports) -> Result<()> {
    for address in listen_addresses(configured, ports)? {
        match swarm.listen_on(address.clone()) {
            Ok(_) => {}
            Err(TransportError::MultiaddrNotSupported(_)) => {
                return Err(unsupported_address(&address));
            }
            Err(TransportError::Other(error)) => {
                let Some(listening) = listen_on_each_interface(swarm, &address) else {
                    return Err(cannot_listen(&address, error));
                };
                tracing::warn!(
                    error = root_cause(&error),
                    "cannot watch the network interfaces, so {address} covers only {listening:?}: \
                     allow AF_NETLINK to use addresses that appear later"
                );
            }
        }
    }
    Ok(())
}

/// Replaces a wildcard address, for which libp2p must watch the interfaces, with the addresses that
/// the machine has now. Returns those, or `None` if `address` has failed for another reason.
fn listen_on_each_interface(
    swarm: &mut Swarm<Behaviour>,
    address: &Multiaddr,
) -> Option<BTreeSet<IpAddr>> {
    let (wildcard, port) = ip_and_port(address).filter(|(ip, _)| ip.is_unspecified())?;
    let port = match port {
        0 => TcpListener::bind((wildcard, 0))
            .ok()?
            .local_addr()
            .ok()?
            .port(),
        port => port,
    };

    // A sandbox may also hide the list of interfaces.
    let mut ips = BTreeSet::from([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    ips.extend(interface_ips());
    ips.extend(default_route_ips());
    ips.retain(|ip| ip.is_ipv4() == wildcard.is_ipv4() && swarm.listen_on(tcp(*ip, port)).is_ok());

    // Many containers have no IPv6 address at all.
    (wildcard.is_ipv6() || !ips.is_empty()).then_some(ips)
}

fn listen_addresses(configured: &[Multiaddr], ports: Ports) -> Result<Vec<Multiaddr>> {
    if !configured.is_empty() {
        let resolve = |address| resolve_port(address, ports.saved);
        return configured.iter().map(resolve).collect();
    }

    let port = [ports.saved]
        .into_iter()
        .chain(ports.first..ports.first + PORT_ATTEMPTS)
        .find(|port| *port != 0 && is_free(WILDCARDS[0], *port))
        .unwrap_or(0);
    let is_usable = |ip: &IpAddr| ip.is_ipv4() || (port != 0 && is_free(*ip, port));
    let ips = WILDCARDS.into_iter().filter(is_usable);
    Ok(ips.map(|ip| tcp(ip, port)).collect())
}

/// Returns where a node can listen within the addresses of a server that is not running. A port may
/// have been taken since, and an interface may be down. The node can still dial its peers.
pub fn available(inherited: &[Multiaddr]) -> Vec<Multiaddr> {
    let mut addresses = Vec::new();
    for (ip, port) in inherited.iter().filter_map(ip_and_port) {
        let port = [port, 0].into_iter().find(|port| is_free(ip, *port));
        addresses.extend(port.map(|port| tcp(ip, port)));
    }
    if addresses.is_empty() && !inherited.is_empty() {
        tracing::warn!(
            "cannot listen on {inherited:?} like the last server, so only loopback is used"
        );
        addresses.push(tcp(Ipv4Addr::LOCALHOST.into(), 0));
    }
    addresses
}

/// Checks a configured address, and replaces port 0 with `saved_port` if that is free.
fn resolve_port(address: &Multiaddr, saved_port: u16) -> Result<Multiaddr> {
    match ip_and_port(address) {
        None => Err(unsupported_address(address)),
        Some((ip, 0)) if saved_port != 0 && is_free(ip, saved_port) => Ok(tcp(ip, saved_port)),
        Some((_, 0)) => Ok(address.clone()),
        Some((ip, port)) => match TcpListener::bind((ip, port)) {
            Ok(_) => Ok(address.clone()),
            Err(error) => Err(cannot_listen(address, error)),
        },
    }
}

/// libp2p sets `SO_REUSEPORT`, and would silently share a port with another node.
fn is_free(ip: IpAddr, port: u16) -> bool {
    TcpListener::bind((ip, port)).is_ok()
}

fn cannot_listen(address: &Multiaddr, error: io::Error) -> Error {
    let reason = match error.kind() {
        io::ErrorKind::AddrInUse => "the port is in use".into(),
        io::ErrorKind::AddrNotAvailable => "the address does not belong to this machine".into(),
        _ => root_cause(&error),
    };
    let message = format!("cannot listen on {address}: {reason}");
    Error::from_io(ErrorKind::Storage, message, error)
}

pub fn unsupported_address(address: &Multiaddr) -> Error {
    invalid(format!(
        "address {address} is not supported: use an IP address like /ip4/192.0.2.1/tcp/4747"
    ))
}

/// Selects a few addresses to announce. A machine can have hundreds, for example for containers.
///
/// Observed addresses come first, then those with a default route, then the rest. Loopback
/// addresses are used only if there is nothing else.
fn choose_best(observed: &[Multiaddr], listeners: &[Multiaddr]) -> Vec<Multiaddr> {
    let listeners = alternate_families(listeners);
    let ip = |address: &Multiaddr| ip_and_port(address).map(|(ip, _)| ip);
    let routed_ips = default_route_ips();
    let routed = listeners
        .iter()
        .filter(|address| ip(address).is_some_and(|ip| routed_ips.contains(&ip)));

    let mut best = Vec::new();
    let ranked = observed.iter().chain(routed).chain(&listeners);
    remember(
        &mut best,
        ranked.filter(|address| !is_local(address)).cloned(),
    );

    if best.is_empty() {
        let is_loopback = |address: &Multiaddr| ip(address).is_some_and(|ip| ip.is_loopback());
        remember(&mut best, listeners.into_iter().filter(is_loopback));
    }
    best
}

/// The source addresses of this machine's default routes.
fn default_route_ips() -> Vec<IpAddr> {
    // These destinations are reserved for documentation. Connecting a UDP socket only looks up the
    // route, and sends nothing.
    WILDCARDS
        .into_iter()
        .zip(["192.0.2.1", "2001:db8::1"])
        .filter_map(|(wildcard, destination)| {
            let socket = UdpSocket::bind((wildcard, 0)).ok()?;
            socket.connect((destination, DEFAULT_PORT)).ok()?;
            Some(socket.local_addr().ok()?.ip())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(configured: &[Multiaddr], saved: u16) -> Result<Vec<Multiaddr>> {
        let first = DEFAULT_PORT;
        listen_addresses(configured, Ports { saved, first })
    }
    use crate::ErrorReason;
    use crate::net::proto::links::address::{ADDRESSES_MAX, port};

    fn addresses<const N: usize>(texts: [&str; N]) -> Vec<Multiaddr> {
        texts.map(|text| text.parse().unwrap()).to_vec()
    }

    #[test]
    fn a_taken_port_is_an_error_and_port_0_is_the_last_one() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let fixed = addresses([&format!("/ip4/127.0.0.1/tcp/{port}")]);
        assert!(
            choose(&fixed, 0)
                .unwrap_err()
                .to_string()
                .contains("the port is in use")
        );
        let any = addresses(["/ip4/127.0.0.1/tcp/0"]);
        assert_eq!(choose(&any, port).unwrap(), any);
        drop(taken);
        assert_eq!(choose(&any, port).unwrap(), fixed);
    }

    #[test]
    fn a_taken_port_and_a_foreign_address_have_different_reasons() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = |ip| choose(&addresses([&format!("/ip4/{ip}/tcp/{port}")]), 0).unwrap_err();

        assert_eq!(error("127.0.0.1").reason(), Some(ErrorReason::AddressInUse));
        assert_eq!(
            error("192.0.2.1").reason(),
            Some(ErrorReason::AddressNotLocal)
        );
        assert_eq!(error("127.0.0.1").kind(), ErrorKind::Storage);
    }

    #[test]
    fn the_default_is_one_port_on_all_interfaces() {
        let first = choose(&[], 0).unwrap();
        let _taken = TcpListener::bind(("0.0.0.0", port(&first[0]))).unwrap();
        let second = choose(&[], port(&first[0])).unwrap();
        assert_ne!(port(&first[0]), port(&second[0]));
        assert!(port(&second[0]) >= DEFAULT_PORT && first[0].to_string().contains("0.0.0.0"));
    }

    #[test]
    fn a_machine_with_many_addresses_announces_a_few() {
        let [port, local] = &addresses(["/ip4/192.0.2.9/tcp/1", "/ip4/127.0.0.1/tcp/1"])[..] else {
            unreachable!()
        };
        let bridges = (0..=255).map(|n| format!("/ip4/172.17.{n}.1/tcp/1").parse().unwrap());
        let listeners: Vec<Multiaddr> = bridges.chain([local.clone()]).collect();
        let chosen = choose_best(std::slice::from_ref(port), &listeners);
        assert_eq!((chosen.len(), &chosen[0]), (ADDRESSES_MAX, port));
        assert!(!chosen.contains(local));
        let local = std::slice::from_ref(local);
        assert_eq!(choose_best(&[], local), local);
    }
}
