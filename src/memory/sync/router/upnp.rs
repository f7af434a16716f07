//! Requests a TCP port mapping from a router with UPnP IGD, and explains why a request failed.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::{env, fmt, iter};

use igd_next::PortMappingProtocol::TCP;
use igd_next::{
    AddPortError, Gateway, GetExternalIpError, RemovePortError, RequestError, SearchError,
    SearchOptions, search_gateway,
};
use itertools::Itertools;

/// Seconds after which the router drops a mapping that was not renewed.
pub const LEASE: u32 = 3600;
/// The lease of a mapping that never expires.
const PERMANENT: u32 = 0;
/// Random external ports to try after a conflict. More than one conflict is already unlikely.
const FALLBACK_PORTS: usize = 4;
/// The start of the dynamic port range. Nodes do not listen there by default, so a fallback port
/// cannot collide with the mapping of another store on this machine.
const DYNAMIC_PORTS: u16 = 0xc000;
/// Bounds the scan of the router's mapping table, which takes one request per entry.
const TABLE_MAX: u32 = 256;
/// The HTTP client of igd-next obeys these variables, and has no option to bypass the proxy.
const PROXY_VARIABLES: [&str; 4] = ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"];

/// A port that the router forwards to this machine.
pub struct Mapping {
    gateway: Gateway,
    external: SocketAddrV4,
    lease: u32,
}

impl Mapping {
    /// Finds the router and creates or renews a mapping to the local `port`.
    ///
    /// The external port is `preferred` if possible, then `port`, then a random one. Without a
    /// router, this blocks for 10 seconds.
    pub fn request(port: u16, preferred: u16) -> Result<Self, MapError> {
        let gateway = search_gateway(SearchOptions::default()).map_err(|error| match error {
            SearchError::NoResponseWithinTimeout => MapError::NoRouter {
                proxy: proxy_variable(),
            },
            error => MapError::other(error),
        })?;
        let external_ip = public_ip(&gateway)?;
        let local_ip = local_ip(&gateway).map_err(MapError::other)?;
        let local = SocketAddr::new(local_ip, port);

        let fallbacks = iter::from_fn(random_port).take(FALLBACK_PORTS);
        let mut lease = LEASE;
        for candidate in [preferred, port].into_iter().dedup().chain(fallbacks) {
            let add = |lease| gateway.add_port(TCP, candidate, local, lease, "consilience");
            let mut result = add(lease);
            if matches!(result, Err(AddPortError::OnlyPermanentLeasesSupported)) {
                lease = PERMANENT;
                result = add(lease);
            }

            match result {
                Ok(()) => {}
                // If a router reports our own mapping as a conflict, moving on to another port
                // would leak one mapping per renewal.
                Err(AddPortError::PortInUse) if forwards(&gateway, candidate, local) => {}
                Err(AddPortError::PortInUse | AddPortError::SamePortValuesRequired) => continue,
                Err(error) => return Err(MapError::other(error)),
            }
            let external = SocketAddrV4::new(external_ip, candidate);
            return Ok(Self {
                gateway,
                external,
                lease,
            });
        }
        Err(MapError::PortInUse)
    }

    /// The address at which machines in other networks reach this one.
    pub fn external(&self) -> SocketAddrV4 {
        self.external
    }

    /// Whether the router keeps the mapping until it is removed.
    pub fn is_permanent(&self) -> bool {
        self.lease == PERMANENT
    }

    /// Closes the port. A mapping that has already expired is not an error.
    pub fn remove(self) -> Result<(), RemovePortError> {
        match self.gateway.remove_port(TCP, self.external.port()) {
            Err(RemovePortError::NoSuchPortMapping) => Ok(()),
            result => result,
        }
    }
}

/// The reason a port mapping request failed.
#[derive(Debug)]
pub enum MapError {
    /// Discovery timed out. `proxy` names an environment variable that may be the cause.
    NoRouter { proxy: Option<&'static str> },
    /// The router reports no external IPv4 address.
    NoAddress,
    /// The external address of the router belongs to the provider's carrier-grade NAT.
    CarrierNat(Ipv4Addr),
    /// The router is behind another one, which may be the user's or the provider's.
    DoubleNat(Ipv4Addr),
    /// The router refused every external port that was tried.
    PortInUse,
    /// Any other network or protocol error.
    Other(Box<dyn std::error::Error>),
}

impl MapError {
    fn other(error: impl std::error::Error + 'static) -> Self {
        Self::Other(Box::new(error))
    }

    /// Returns advice for the user, as full sentences.
    pub fn advice(&self) -> String {
        let remedy = match self {
            Self::NoRouter { proxy: Some(_) } => {
                "Set no_proxy='*' for the server to bypass the proxy"
            }
            Self::NoRouter { proxy: None } | Self::Other(_) => {
                "Enable UPnP on the router, or forward this TCP port to this machine manually"
            }
            Self::NoAddress => "Check the router's internet connection",
            Self::CarrierNat(_) => "Port forwarding cannot help",
            Self::DoubleNat(_) => "If both routers are yours, forward this TCP port on both",
            Self::PortInUse => "Choose another port with --listen",
        };
        format!(
            "{remedy}. Without an open port, this machine can still join a reachable one, \
             sync through a third machine that both can reach, or use a shared folder: see \
             `help exchange`"
        )
    }
}

impl fmt::Display for MapError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoRouter { proxy: None } => write!(f, "no router answered the UPnP search"),
            Self::NoRouter {
                proxy: Some(variable),
            } => write!(
                f,
                "no UPnP router was found, possibly because {variable} sends the requests to a proxy"
            ),
            Self::NoAddress => write!(f, "the router reports no public IPv4 address"),
            Self::CarrierNat(ip) => {
                write!(
                    f,
                    "the router's address {ip} is behind the provider's NAT (CGNAT or DS-Lite)"
                )
            }
            Self::DoubleNat(ip) => write!(f, "the router's address {ip} is behind another router"),
            Self::PortInUse => write!(
                f,
                "the port is in use, and the router refused the alternatives"
            ),
            Self::Other(error) => write!(f, "{}", error.to_string().trim_end_matches('.')),
        }
    }
}

/// Whether an address is unreachable from the internet. The ranges for documentation count as
/// public, because examples and tests use them that way.
pub fn is_private(address: Ipv4Addr) -> bool {
    // "This network", benchmarking (RFC 2544), and multicast and reserved addresses.
    let is_reserved = matches!(address.octets(), [0 | 224..=255, ..] | [198, 18 | 19, ..]);
    is_reserved
        || is_carrier_nat(address)
        || address.is_private()
        || address.is_loopback()
        || address.is_link_local()
}

/// Whether an address is in the shared address space (RFC 6598), or in 192.0.0.0/24, which
/// contains the tunnel addresses of DS-Lite (RFC 6333).
fn is_carrier_nat(address: Ipv4Addr) -> bool {
    matches!(address.octets(), [100, 64..=127, ..] | [192, 0, 0, _])
}

/// Asks the router for its external address, and checks that the internet can reach it.
fn public_ip(gateway: &Gateway) -> Result<Ipv4Addr, MapError> {
    let address = match gateway.get_external_ip() {
        Ok(IpAddr::V4(address)) => address,
        // igd-next reports an empty address as an invalid response.
        Ok(IpAddr::V6(_))
        | Err(GetExternalIpError::RequestError(RequestError::InvalidResponse(_))) => {
            return Err(MapError::NoAddress);
        }
        Err(error) => return Err(MapError::other(error)),
    };

    if is_carrier_nat(address) {
        Err(MapError::CarrierNat(address))
    } else if address.is_private() {
        Err(MapError::DoubleNat(address))
    } else if is_private(address) {
        Err(MapError::NoAddress)
    } else {
        Ok(address)
    }
}

/// The address of this machine in the router's network. Connecting a UDP socket sends nothing.
fn local_ip(gateway: &Gateway) -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(gateway.addr)?;
    Ok(socket.local_addr()?.ip())
}

/// Whether the router already forwards `external_port` to `local`.
fn forwards(gateway: &Gateway, external_port: u16, local: SocketAddr) -> bool {
    (0..TABLE_MAX)
        .map_while(|index| gateway.get_generic_port_mapping_entry(index).ok())
        .find(|entry| entry.protocol == TCP && entry.external_port == external_port)
        .is_some_and(|entry| {
            entry.enabled
                && entry.internal_port == local.port()
                && entry.internal_client.parse() == Ok(local.ip())
        })
}

fn random_port() -> Option<u16> {
    let mut bytes = [0; 2];
    getrandom::fill(&mut bytes).ok()?;
    Some(DYNAMIC_PORTS | u16::from_le_bytes(bytes))
}

/// The environment variable that routes HTTP requests through a proxy, if any.
fn proxy_variable() -> Option<&'static str> {
    let no_proxy = env::var("no_proxy").or_else(|_| env::var("NO_PROXY"));
    if no_proxy.is_ok_and(|hosts| hosts == "*") {
        return None;
    }
    PROXY_VARIABLES
        .into_iter()
        .find(|name| env::var_os(name).is_some_and(|url| !url.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routable_addresses_are_public() {
        let private = "0.0.0.0 0.1.2.3 10.0.0.1 100.64.0.0 100.127.255.255 127.0.0.1 169.254.1.1 \
                       172.16.0.1 192.0.0.2 192.168.1.1 198.19.0.1 224.0.0.1 255.255.255.255";
        for address in private.split(' ') {
            assert!(is_private(address.parse().unwrap()), "{address}");
        }
        let public = "1.0.0.1 100.63.255.255 100.128.0.0 192.0.1.1 198.20.0.1 223.255.255.1";
        for address in public.split(' ') {
            assert!(!is_private(address.parse().unwrap()), "{address}");
        }
    }
}
