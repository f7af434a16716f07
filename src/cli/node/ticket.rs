//! Warns if other machines cannot reach the addresses in a ticket.

use std::path::Path;

use consilience::Store;
use consilience_memory::router::{is_local, is_private, public_address};

use super::scope::serve_again;
use crate::failure::Result;
use crate::ui::terminal::say;

/// Warns if a ticket with the node's own addresses works only on this machine or its network.
pub fn warn_about_reach(store: &Store, directory: &Path) -> Result<()> {
    let addresses = store.cluster().addresses()?;
    let is_on_local_network = |address: &String| {
        let ip = address.split('/').nth(2).and_then(|ip| ip.parse().ok());
        is_local(address) || address.starts_with("/ip6/f") || ip.is_some_and(is_private)
    };

    if addresses.iter().all(|address| is_local(address)) {
        let why = "this node listens only on local addresses";
        let hint = "connect the machine to a network, check where it listens, or pass --address";
        say!("other machines cannot use this ticket, because {why}: {hint}");
    } else if public_address(store, directory).is_none()
        && addresses.iter().all(is_on_local_network)
    {
        let hint = if store.is_attached() {
            "To invite others, forward the node's port and pass its public address with --address"
                .into()
        } else {
            format!(
                "To invite others, run `{} --router` first",
                serve_again(store)
            )
        };
        say!("only machines on the same network can use this ticket. {hint}");
    }
    Ok(())
}
