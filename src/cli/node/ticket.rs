//! Chooses the addresses in a ticket, and warns if other machines cannot reach them.

use std::path::Path;

use consilience::{Store, Ticket};
use consilience_memory::router::{is_private, public_address};

use crate::failure::Result;
use crate::ui::terminal::say;

/// Creates a ticket for the connected store in `directory`. Without `addresses`, it lists the
/// forwarded port of the router, if there is one, and the addresses of the node.
pub fn create(store: &Store, directory: &Path, addresses: &[String]) -> Result<Ticket> {
    let mut advertised = addresses.to_vec();
    if addresses.is_empty()
        && let Some(router) = public_address(store, directory)
    {
        advertised.push(router);
        let own = store.cluster().addresses()?.into_iter();
        advertised.extend(own.filter(|address| !is_local(address)));
    }

    let advertised: Vec<&str> = advertised.iter().map(String::as_str).collect();
    Ok(store.cluster().invite(&advertised)?)
}

/// Warns if a ticket with the node's own addresses works only on this machine or its network.
pub fn warn_about_reach(store: &Store, directory: &Path) -> Result<()> {
    let addresses = store.cluster().addresses()?;
    let is_on_local_network = |address: &String| {
        let ip = address.split('/').nth(2).and_then(|ip| ip.parse().ok());
        is_local(address) || address.starts_with("/ip6/f") || ip.is_some_and(is_private)
    };

    if addresses.iter().all(|address| is_local(address)) {
        let why = "this node listens only on local addresses";
        let hint = "connect the machine to a network, check `serve --listen`, or pass --address";
        say!("other machines cannot use this ticket, because {why}: {hint}");
    } else if public_address(store, directory).is_none()
        && addresses.iter().all(is_on_local_network)
    {
        let hint = "To invite others, run `serve --router` first";
        say!("only machines on the same network can use this ticket. {hint}");
    }
    Ok(())
}

/// Returns whether only this machine can reach the address. The last prefix is Docker's bridge
/// address, which is the same on every machine.
fn is_local(address: &str) -> bool {
    let prefixes = ["/ip4/127.", "/ip6/::1/", "/ip6/fe80:", "/ip4/172.17.0.1/"];
    prefixes.iter().any(|prefix| address.starts_with(prefix))
}
