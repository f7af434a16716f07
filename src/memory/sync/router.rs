//! Keeps a port of the home router forwarded to a node. Not a stable API.
//!
//! A background thread requests the port mapping, renews it, and removes it on shutdown. While the
//! mapping exists, its public address is published in the store directory for `invite`.

mod address_file;
mod ticket;
mod upnp;

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use consilience::Store;

use self::address_file::AddressFile;
pub use self::address_file::public_address;
pub use self::ticket::{create_ticket, is_local};
pub use self::upnp::is_private;
use self::upnp::{LEASE, MapError, Mapping};
use crate::error::Result;

/// A third of the lease, so the mapping survives a missed renewal.
const RENEW: Duration = Duration::from_secs(LEASE as u64 / 3);
/// Delay before retrying a failed request. The router may have been booting.
const RETRY: Duration = Duration::from_mins(1);
/// Holds the external port if it differs from the listening port. Requesting it again after a
/// restart keeps tickets and the addresses that peers remember valid.
const PORT_FILE: &str = "router.port";

/// Keeps a port open until this is dropped.
#[derive(Debug)]
pub struct OpenPort(Option<(Sender<()>, JoinHandle<()>)>);

/// Asks the router to forward this node's listening port. `report` receives a message for the user
/// whenever the result changes.
pub fn open_port(
    store: &Store,
    folder: &Path,
    report: impl Fn(&str) + Send + 'static,
) -> Result<OpenPort> {
    let addresses = store.cluster().addresses()?;
    let port = addresses.iter().find_map(|address| {
        let (ip, rest) = address.strip_prefix("/ip4/")?.split_once("/tcp/")?;
        let is_reachable = !ip.parse::<Ipv4Addr>().ok()?.is_loopback();
        is_reachable.then(|| rest.split('/').next()?.parse::<u16>().ok())?
    });
    let Some(port) = port else {
        report("no port to forward: this node is not listening on a non-loopback IPv4 address");
        return Ok(OpenPort(None));
    };

    let (end, ended) = channel();
    let address_file = AddressFile::claim(folder)?;
    let port_file = folder.join(PORT_FILE);
    let run = move || keep_open(port, &address_file, &port_file, &ended, &report);
    let thread = thread::Builder::new().spawn(run)?;
    Ok(OpenPort(Some((end, thread))))
}

/// Requests and renews the mapping until the sender of `ended` is dropped.
fn keep_open(
    port: u16,
    address_file: &AddressFile,
    port_file: &Path,
    ended: &Receiver<()>,
    report: &dyn Fn(&str),
) {
    let saved_port = fs::read_to_string(port_file)
        .ok()
        .and_then(|text| text.trim().parse().ok());
    let mut external_port = saved_port.filter(|port| *port != 0).unwrap_or(port);
    let mut current = None;
    let mut last_message = String::new();

    loop {
        let (message, pause) = match Mapping::request(port, external_port) {
            Ok(mapping) => {
                external_port = mapping.external().port();
                // If this fails, the next start may get another external port.
                let _ = if external_port == port {
                    fs::remove_file(port_file)
                } else {
                    consilience::platform::write_store_file(port_file, &external_port.to_string())
                };
                (publish(current.insert(mapping), address_file), RENEW)
            }
            Err(error) => {
                address_file.clear();
                if matches!(error, MapError::PortInUse) {
                    // The port now belongs to another machine, whose mapping must not be removed.
                    current = None;
                }
                let advice = error.advice();
                (
                    format!("cannot open port {port} on the router: {error}. {advice}"),
                    RETRY,
                )
            }
        };
        if message != last_message {
            report(&message);
            last_message = message;
        }
        if ends_within(ended, pause) {
            break;
        }
    }

    address_file.clear();
    if let Some(mapping) = current
        && let Err(error) = mapping.remove()
    {
        report(&format!(
            "cannot close port {external_port} on the router: {error}"
        ));
    }
}

/// Publishes the address of a mapping, and returns the message for the user.
fn publish(mapping: &Mapping, address_file: &AddressFile) -> String {
    let external = mapping.external();
    let address = format!("/ip4/{}/tcp/{}", external.ip(), external.port());
    if let Err(error) = address_file.write(&address) {
        return format!(
            "cannot save the address {address}, so tickets will not include it: {error}"
        );
    }

    let message = format!("machines on other networks can reach this node at {address}");
    if mapping.is_permanent() {
        let caveat = "the port stays open if this process is killed";
        return format!("{message}. The router supports only permanent mappings, so {caveat}");
    }
    message
}

/// Waits for `pause`, and returns early with `true` on shutdown.
///
/// The pause is measured on the wall clock, because the lease also runs while this machine sleeps.
fn ends_within(ended: &Receiver<()>, pause: Duration) -> bool {
    let start = SystemTime::now();
    while start.elapsed().is_ok_and(|elapsed| elapsed < pause) {
        if ended.recv_timeout(RETRY) != Err(RecvTimeoutError::Timeout) {
            return true;
        }
    }
    false
}

impl Drop for OpenPort {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.0.take() {
            // Dropping the sender tells the thread to stop.
            drop(end);
            drop(thread.join());
        }
    }
}
