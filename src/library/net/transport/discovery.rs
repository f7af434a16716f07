//! Finds nodes on the local network with mDNS.

use std::future::poll_fn;
use std::io;
use std::time::Duration;

use libp2p::core::transport::ListenerId;
use libp2p::mdns::tokio::Behaviour as Mdns;
use libp2p::swarm::{FromSwarm, NetworkBehaviour, NewListenAddr, ToSwarm};
use libp2p::{Multiaddr, PeerId, Swarm, mdns};

use super::event::{Event, EventSender};
use super::swarm::Behaviour;
use super::tasks::Tasks;
use crate::net::proto::Input;

/// libp2p's default of 5 minutes would find new nodes late.
const QUERY_INTERVAL: Duration = Duration::from_secs(30);
/// The interval in a large cluster, where the answers of all nodes to each query would dominate the
/// traffic. A node that has just started still queries more often, and so finds the others.
const THROTTLED_QUERY_INTERVAL: Duration = Duration::from_secs(3600);
/// libp2p queries from every local address, and answers each of its own queries at all of them.
/// That takes 5% of a core with 100 addresses, and a whole core with 400.
const LISTENERS_MAX: usize = 100;

#[derive(Default)]
pub struct Discovery {
    is_throttled: bool,
    clone_finder: Option<Tasks>,
}

impl Discovery {
    /// Starts looking for other nodes, and for clones of this one.
    pub fn start(&mut self, swarm: &mut Swarm<Behaviour>, events: EventSender) -> io::Result<()> {
        let count = swarm.listeners().count();
        if count > LISTENERS_MAX {
            tracing::warn!(count, "too many local addresses for mDNS discovery");
            return Ok(());
        }

        // Rare queries are enough, because a clone that starts later finds this node.
        let config = config(THROTTLED_QUERY_INTERVAL);
        let observer = Mdns::new(config, PeerId::random())?;
        let task = find_clones(*swarm.local_peer_id(), observer, events);
        self.clone_finder = Some(Tasks::with(task));
        self.restart(swarm, false)
    }

    /// Changes the query interval, if discovery is running.
    pub fn throttle(&mut self, swarm: &mut Swarm<Behaviour>, is_throttled: bool) {
        if swarm.behaviour().mdns.is_enabled()
            && is_throttled != self.is_throttled
            && let Err(error) = self.restart(swarm, is_throttled)
        {
            tracing::warn!(%error, "cannot restart mDNS discovery");
        }
    }

    pub fn stop(&mut self, swarm: &mut Swarm<Behaviour>) {
        self.clone_finder = None;
        swarm.behaviour_mut().mdns = None.into();
        swarm.behaviour_mut().mdns_v6 = None.into();
    }

    fn restart(&mut self, swarm: &mut Swarm<Behaviour>, is_throttled: bool) -> io::Result<()> {
        let id = *swarm.local_peer_id();
        let listeners: Vec<_> = swarm.listeners().cloned().collect();
        let v4_config = config(if is_throttled {
            THROTTLED_QUERY_INTERVAL
        } else {
            QUERY_INTERVAL
        });
        let v6_config = mdns::Config {
            enable_ipv6: true,
            ..v4_config.clone()
        };

        let v4 = announcer(v4_config, id, &listeners)?;
        let v6 = announcer(v6_config, id, &listeners)?;
        swarm.behaviour_mut().mdns = Some(v4).into();
        swarm.behaviour_mut().mdns_v6 = Some(v6).into();
        self.is_throttled = is_throttled;
        Ok(())
    }
}

fn config(query_interval: Duration) -> mdns::Config {
    mdns::Config {
        query_interval,
        ..mdns::Config::default()
    }
}

/// Creates an mDNS behaviour that announces `listeners`.
fn announcer(config: mdns::Config, id: PeerId, listeners: &[Multiaddr]) -> io::Result<Mdns> {
    let mut mdns = Mdns::new(config, id)?;
    let listener_id = ListenerId::next();
    for addr in listeners {
        let event = NewListenAddr { listener_id, addr };
        mdns.on_swarm_event(FromSwarm::NewListenAddr(event));
    }
    Ok(mdns)
}

/// Reports the addresses at which `own_id` is announced.
///
/// libp2p ignores records with the local peer id, so `observer` has a random one. It announces no
/// addresses.
async fn find_clones(own_id: PeerId, mut observer: Mdns, events: EventSender) {
    loop {
        let event = poll_fn(|context| observer.poll(context)).await;
        if let ToSwarm::GenerateEvent(mdns::Event::Discovered(records)) = event {
            let own_records = records.into_iter().filter(|(peer, _)| *peer == own_id);
            let addresses = own_records.map(|(_, address)| address).collect();
            let _ = events.send(Event::Input(Input::OwnIdDiscovered(addresses)));
        }
    }
}
