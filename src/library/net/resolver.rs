//! Turns the host names among the configured peers into addresses, for as long as a node runs.
//!
//! The system's resolver blocks and cannot be cancelled, so each name gets a thread that nothing
//! waits for. The state machine dials every address of a name.

use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};
use std::{io, thread};

use libp2p::Multiaddr;
use tokio::sync::mpsc::WeakUnboundedSender;

use super::driver::{Request, now};
use super::peer_name::Host;
use super::proto::Command;

/// The pause between two lookups of a name. A container's name appears when the container starts,
/// and the system's resolver does not report a time to live.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The longest pause while the nodes behind a name are answering. The name can gain more nodes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// How often the driver is asked whether they still are.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a driver supplied with the addresses of the host names in `peers` until it stops.
pub fn start(peers: &[Multiaddr], driver: &WeakUnboundedSender<Request>) -> io::Result<()> {
    for host in peers.iter().filter_map(Host::new) {
        let driver = driver.clone();
        thread::Builder::new()
            .name("consilience-dns".into())
            .spawn(move || run(&host, &driver))?;
    }
    Ok(())
}

fn run(host: &Host, driver: &WeakUnboundedSender<Request>) {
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
            let _ = driver.send(Box::new(|driver| driver.execute(command, reply)));
        }

        let looked_up = Instant::now();
        thread::sleep(LOOKUP_INTERVAL);
        while looked_up.elapsed() < REFRESH_INTERVAL && is_answering(host, driver) == Some(true) {
            thread::sleep(CHECK_INTERVAL);
        }
    }
}

/// Returns `None` if the driver has stopped.
fn is_answering(host: &Host, driver: &WeakUnboundedSender<Request>) -> Option<bool> {
    let (reply, response) = sync_channel(1);
    let name = host.configured.clone();
    let request: Request = Box::new(move |driver| {
        let _ = reply.send(driver.state().is_answering(&name, now()));
    });
    driver.upgrade()?.send(request).ok()?;
    response.recv().ok()
}
