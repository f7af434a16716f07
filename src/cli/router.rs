//! Opens a port of the router, so that machines in other networks can reach this one.

use std::error::Error;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use consilience::Store;
use igd_next::{Gateway, PortMappingProtocol, SearchOptions, search_gateway};

/// The router closes the port after this time, in seconds, unless it is asked again.
const LEASE: u32 = 3600;
const AGAIN: Duration = Duration::from_secs(1200);
/// After a failure, the router may have been starting.
const RETRY: Duration = Duration::from_secs(60);

/// Keeps a port open until this is dropped.
pub struct OpenPort(Option<(Sender<()>, JoinHandle<()>)>);

/// The file in a store with the address at which the router can be reached.
pub fn address_file(store: &Path) -> PathBuf {
    store.join("router.address")
}

/// Asks the router to pass on connections to the port at which this store listens.
pub fn open_port(store: &Store, folder: &Path) -> Result<OpenPort, consilience::Error> {
    let addresses = store.addresses()?;
    let port = addresses.iter().find_map(|address| {
        let (ip, rest) = address.strip_prefix("/ip4/")?.split_once("/tcp/")?;
        let is_reached = !ip.parse::<Ipv4Addr>().ok()?.is_loopback();
        is_reached.then(|| rest.split('/').next()?.parse::<u16>().ok())?
    });
    let Some(port) = port else {
        say!("no port to open: this store has no IPv4 address in a network");
        return Ok(OpenPort(None));
    };
    let (end, ended) = channel();
    let file = address_file(folder);
    Ok(OpenPort(Some((end, thread::spawn(move || keep_open(port, &file, &ended))))))
}

fn keep_open(port: u16, file: &Path, ended: &Receiver<()>) {
    let (mut opened, mut said) = (None, String::new());
    loop {
        let (message, pause) = match open(port) {
            Ok((gateway, address)) => {
                opened = Some(gateway);
                let address = format!("/ip4/{address}/tcp/{port}");
                let written = fs::write(file, &address);
                let message = format!("machines in other networks reach this one at {address}");
                (written.map_or_else(|error| error.to_string(), |()| message), AGAIN)
            }
            Err(why) => {
                drop(fs::remove_file(file));
                let otherwise = "Let it pass on TCP connections to this port of this machine, or sync through a \
                     shared folder: see `help exchange`";
                (format!("the router does not open port {port}: {why}. {otherwise}"), RETRY)
            }
        };
        if message != said {
            say!("{message}");
            said = message;
        }
        if ended.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    drop(fs::remove_file(file));
    // If this fails, the port is closed later.
    drop(opened.map(|gateway| gateway.remove_port(PortMappingProtocol::TCP, port)));
}

/// Opens a port, and returns the address of the router.
fn open(port: u16) -> Result<(Gateway, Ipv4Addr), Box<dyn Error>> {
    let gateway = search_gateway(SearchOptions::default())?;
    // This sends nothing, and shows the address of this machine in the network of the router.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(gateway.addr)?;
    let own = SocketAddr::new(socket.local_addr()?.ip(), port);
    let external = match gateway.get_external_ip()? {
        IpAddr::V4(address) if !is_private(address) => address,
        other => return Err(format!("it is behind another one, with the address {other}").into()),
    };
    gateway.add_port(PortMappingProtocol::TCP, port, own, LEASE, "consilience")?;
    Ok((gateway, external))
}

/// Whether only machines in the same network can reach an address. Providers share some between their customers.
pub fn is_private(address: Ipv4Addr) -> bool {
    let [first, second, ..] = address.octets();
    let is_shared = first == 100 && second & 0xc0 == 64;
    address.is_private() || address.is_loopback() || address.is_link_local() || is_shared
}

impl Drop for OpenPort {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.0.take() {
            // The thread waits for that.
            drop(end);
            drop(thread.join());
        }
    }
}
