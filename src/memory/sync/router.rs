//! Keeps a port of the home router forwarded to a node. Not a stable API.
//!
//! A background thread requests the port mapping, renews it, and removes it on shutdown. While the
//! mapping exists, its public address is published in the store directory for `invite`.

mod address_file;
mod ticket;
mod upnp;

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use consilience::{Problems, Run, Store, Worker};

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
pub struct OpenPort {
    _worker: Option<Worker>,
}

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
        return Ok(OpenPort { _worker: None });
    };

    let port_file = folder.join(PORT_FILE);
    let saved_port = fs::read_to_string(&port_file)
        .ok()
        .and_then(|text| text.trim().parse().ok());
    let mut forwarding = Forwarding {
        port,
        external_port: saved_port.filter(|port| *port != 0).unwrap_or(port),
        address_file: AddressFile::claim(folder)?,
        port_file,
        current: None,
    };

    let mut messages = Problems::default();
    // The pause is measured on the wall clock, because the lease also runs while this machine
    // sleeps.
    let (mut requested_at, mut pause) = (SystemTime::now(), Duration::ZERO);
    let worker = Worker::builder(None).with_last_run().start(move |run| {
        if run == Run::Last {
            messages.update(forwarding.close(), &report);
        } else if !requested_at.elapsed().is_ok_and(|elapsed| elapsed < pause) {
            let message;
            (message, pause) = forwarding.request();
            requested_at = SystemTime::now();
            messages.update([message], &report);
        }
        Some(RETRY)
    })?;
    Ok(OpenPort {
        _worker: Some(worker),
    })
}

/// The state of the thread.
struct Forwarding {
    port: u16,
    external_port: u16,
    address_file: AddressFile,
    port_file: PathBuf,
    current: Option<Mapping>,
}

impl Forwarding {
    /// Requests or renews the mapping. Returns the message for the user, and the pause before the
    /// next request.
    fn request(&mut self) -> (String, Duration) {
        let port = self.port;
        match Mapping::request(port, self.external_port) {
            Ok(mapping) => {
                self.external_port = mapping.external().port();
                // If this fails, the next start may get another external port.
                let _ = if self.external_port == port {
                    fs::remove_file(&self.port_file)
                } else {
                    let external = self.external_port.to_string();
                    consilience::platform::write_store_file(&self.port_file, &external)
                };
                (
                    publish(self.current.insert(mapping), &self.address_file),
                    RENEW,
                )
            }
            Err(error) => {
                self.address_file.clear();
                if matches!(error, MapError::PortInUse) {
                    // The port now belongs to another machine, whose mapping must not be removed.
                    self.current = None;
                }
                let advice = error.advice();
                let message = format!("cannot open port {port} on the router: {error}. {advice}");
                (message, RETRY)
            }
        }
    }

    /// Removes the mapping. Returns a message for the user if that fails.
    fn close(&mut self) -> Option<String> {
        self.address_file.clear();
        let error = self.current.take()?.remove().err()?;
        let port = self.external_port;
        Some(format!("cannot close port {port} on the router: {error}"))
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
