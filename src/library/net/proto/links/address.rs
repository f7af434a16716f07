//! Classifying, ordering and remembering addresses.

use core::net::IpAddr;
use std::mem;

use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

/// The most addresses that are kept for a peer, or announced by a node.
pub const ADDRESSES_MAX: usize = 8;

/// Builds a TCP address.
pub fn tcp(ip: IpAddr, port: u16) -> Multiaddr {
    Multiaddr::from(ip).with(Protocol::Tcp(port))
}

/// Splits a TCP address. Returns `None` for any other kind, including host names.
pub fn ip_and_port(address: &Multiaddr) -> Option<(IpAddr, u16)> {
    let mut parts = address.iter();
    let ip = match parts.next()? {
        Protocol::Ip4(ip) => ip.into(),
        Protocol::Ip6(ip) => ip.into(),
        _ => return None,
    };

    match (parts.next()?, parts.next()) {
        (Protocol::Tcp(port), None | Some(Protocol::P2p(_))) => Some((ip, port)),
        _ => None,
    }
}

/// The TCP port of an address, or 0 if it has none.
pub fn port(address: &Multiaddr) -> u16 {
    ip_and_port(address).map_or(0, |(_, port)| port)
}

/// Whether the address names one host and port. IPv6 link-local addresses do not, because they
/// also need an interface name.
pub fn is_dialable(address: &Multiaddr) -> bool {
    ip_and_port(address).is_some_and(|(ip, port)| {
        let is_one_host = match ip {
            IpAddr::V4(ip) => !ip.is_broadcast(),
            IpAddr::V6(ip) => !ip.is_unicast_link_local(),
        };
        port != 0 && !ip.is_unspecified() && !ip.is_multicast() && is_one_host
    })
}

/// Whether the address is a loopback or link-local one.
pub fn is_local(address: &Multiaddr) -> bool {
    ip_and_port(address).is_some_and(|(ip, _)| match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local(),
    })
}

/// The peer id that the address contains, if any.
pub fn peer_of(address: &Multiaddr) -> Option<PeerId> {
    address.iter().find_map(|part| match part {
        Protocol::P2p(id) => Some(id),
        _ => None,
    })
}

/// Removes the peer id from an address.
pub fn without_peer(address: &Multiaddr) -> Multiaddr {
    address
        .iter()
        .filter(|part| !matches!(part, Protocol::P2p(_)))
        .collect()
}

/// The addresses at which a connected peer can be dialed later, best first.
///
/// `remote` is the other end of the connection, and `listens` is what the peer has reported.
pub fn of_peer(remote: &Multiaddr, is_outbound: bool, listens: &[Multiaddr]) -> Vec<Multiaddr> {
    let remote = without_peer(remote);
    let reported = alternate_families(
        listens
            .iter()
            .filter(|address| is_local(&remote) || !is_local(address)),
    );

    let observed = if is_outbound {
        Some(remote)
    } else {
        // The source port of an inbound connection is not the one on which the peer listens.
        let listen_port = listens.iter().map(port).find(|port| *port != 0);
        ip_and_port(&remote)
            .zip(listen_port)
            .map(|((ip, _), port)| tcp(ip, port))
    };
    observed.into_iter().chain(reported).collect()
}

/// Interleaves IPv4 and IPv6 addresses, so that truncating the list keeps some of each.
pub fn alternate_families<'a>(
    addresses: impl IntoIterator<Item = &'a Multiaddr>,
) -> Vec<Multiaddr> {
    let is_v4 = |address: &&Multiaddr| matches!(address.iter().next(), Some(Protocol::Ip4(_)));
    let (v4, v6): (Vec<_>, Vec<_>) = addresses.into_iter().partition(is_v4);

    let mut ranked: Vec<_> = v4.into_iter().enumerate().collect();
    ranked.extend(v6.into_iter().enumerate());
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked
        .into_iter()
        .map(|(_, address)| address.clone())
        .collect()
}

/// Moves the dialable addresses of `new` to the front of `list`, and keeps at most
/// [`ADDRESSES_MAX`]. Returns whether `list` has changed.
pub fn remember(list: &mut Vec<Multiaddr>, new: impl IntoIterator<Item = Multiaddr>) -> bool {
    let previous = mem::take(list);
    for address in new.into_iter().chain(previous.iter().cloned()) {
        let address = without_peer(&address);
        if list.len() < ADDRESSES_MAX && !list.contains(&address) && is_dialable(&address) {
            list.push(address);
        }
    }
    *list != previous
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses<const N: usize>(texts: [&str; N]) -> [Multiaddr; N] {
        texts.map(|text| text.parse().unwrap())
    }

    #[test]
    fn a_peer_behind_a_router_is_reached_at_the_router() {
        let listens = addresses(["/ip4/127.0.0.1/tcp/4750", "/ip4/10.0.0.5/tcp/4750"]);
        let [remote] = addresses(["/ip4/192.0.2.1/tcp/50000"]);
        let expected = addresses(["/ip4/192.0.2.1/tcp/4750", "/ip4/10.0.0.5/tcp/4750"]);
        assert_eq!(of_peer(&remote, false, &listens), expected);
    }

    #[test]
    fn many_addresses_of_one_family_do_not_displace_the_others() {
        let v6 = (1..=9).map(|n| format!("/ip6/2001:db8::{n}/tcp/1").parse().unwrap());
        let listens: Vec<Multiaddr> = v6.chain(addresses(["/ip4/10.0.0.1/tcp/1"])).collect();
        let mut list = Vec::new();
        remember(&mut list, alternate_families(&listens));
        assert_eq!(list[..2], [listens[9].clone(), listens[0].clone()]);
    }

    #[test]
    fn the_last_working_address_comes_first() {
        let [a, b] = addresses(["/ip4/10.0.0.1/tcp/1", "/ip4/10.0.0.2/tcp/1"]);
        let mut list = vec![a.clone(), b.clone()];
        assert!(remember(&mut list, [b.clone()]));
        assert_eq!(list, [b.clone(), a]);
        assert!(!remember(&mut list, [b]));
    }
}
