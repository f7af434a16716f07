//! Chooses the addresses in a ticket.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use consilience::{Error, Store, Ticket};

use super::address_file::public_address;

/// The address of Docker's bridge, which is the same on every machine.
const DOCKER_BRIDGE: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);

/// Creates a ticket for the connected store in `directory`. Without `addresses`, it lists the
/// forwarded port of the router, if there is one, and the addresses of the node.
pub fn create_ticket(
    store: &Store,
    directory: &Path,
    addresses: &[String],
) -> Result<Ticket, Error> {
    let mut advertised = addresses.to_vec();
    if addresses.is_empty()
        && let Some(router) = public_address(store, directory)
    {
        advertised.push(router);
        let own = store.cluster().addresses()?.into_iter();
        advertised.extend(own.filter(|address| !is_local(address)));
    }

    let advertised: Vec<&str> = advertised.iter().map(String::as_str).collect();
    store.cluster().invite(&advertised)
}

/// Returns whether a multiaddress is of no use in a ticket for another machine.
pub fn is_local(address: &str) -> bool {
    match address.split('/').nth(2).and_then(|ip| ip.parse().ok()) {
        Some(IpAddr::V4(ip)) => ip.is_loopback() || ip.is_link_local() || ip == DOCKER_BRIDGE,
        Some(IpAddr::V6(ip)) => ip.is_loopback() || ip.is_unicast_link_local(),
        None => false,
    }
}
