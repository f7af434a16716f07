//! Counts the bytes that each connection puts on the wire, and records its cluster key.
//!
//! A [`Counter`] is attached to the socket before libp2p assigns a connection id. The [`Meter`]
//! matches it to the established connection by its addresses.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};

use libp2p::Multiaddr;
use libp2p::core::ConnectedPoint;

use super::tap::{Direction, IoPoll, Tap};
use crate::concurrency::lock;
use crate::net::proto::ClusterKey;
use crate::net::proto::links::address::without_peer;
use crate::process::Traffic;

/// The traffic of one connection so far.
pub struct Counter {
    /// The cluster key that encrypts the connection.
    pub key: ClusterKey,
    sent: AtomicU64,
    received: AtomicU64,
}

impl Counter {
    pub fn new(key: ClusterKey) -> Self {
        Self {
            key,
            sent: AtomicU64::default(),
            received: AtomicU64::default(),
        }
    }

    pub fn traffic(&self) -> Traffic {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Traffic {
            sent: get(&self.sent),
            received: get(&self.received),
        }
    }
}

impl Tap for Arc<Counter> {
    fn intercept(&mut self, result: IoPoll, direction: Direction, _: &mut Context<'_>) -> IoPoll {
        if let Poll::Ready(Ok(bytes)) = result {
            let counter = match direction {
                Direction::Read => &self.received,
                Direction::Write => &self.sent,
            };
            counter.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        result
    }
}

/// The counters of encrypted connections that libp2p has not yet reported, oldest first.
///
/// Some are never reported, because a node dials all addresses of a peer in parallel and keeps only
/// the first connection.
#[derive(Clone, Default)]
pub struct Meter(Arc<Mutex<Vec<Unreported>>>);

type Unreported = (Addresses, Weak<Counter>);

/// The addresses that identify a connection.
#[derive(PartialEq)]
struct Addresses {
    remote: Multiaddr,
    /// Set for inbound connections, because a peer dials all local addresses from the same port.
    local: Option<Multiaddr>,
}

impl Addresses {
    fn of(point: &ConnectedPoint) -> Self {
        let local = match point {
            ConnectedPoint::Dialer { .. } => None,
            ConnectedPoint::Listener { local_addr, .. } => Some(local_addr.clone()),
        };
        Self {
            remote: without_peer(point.get_remote_address()),
            local,
        }
    }
}

impl Meter {
    /// Registers the counter of a connection that has just been encrypted.
    pub fn add(&self, point: &ConnectedPoint, counter: &Arc<Counter>) {
        let mut counters = lock(&self.0);
        counters.retain(|(_, counter)| counter.strong_count() > 0);
        counters.push((Addresses::of(point), Arc::downgrade(counter)));
    }

    /// Takes the counter of a connection that libp2p has reported.
    pub fn take(&self, point: &ConnectedPoint) -> Option<Arc<Counter>> {
        let mut counters = lock(&self.0);
        let addresses = Addresses::of(point);
        let index = counters
            .iter()
            .position(|(other, counter)| *other == addresses && counter.strong_count() > 0)?;
        let (_, counter) = counters.remove(index);
        counter.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use libp2p::core::Endpoint;
    use libp2p::core::transport::PortUse;

    use super::*;

    fn counter(key: u8) -> Arc<Counter> {
        Arc::new(Counter::new(ClusterKey([key; 32])))
    }

    #[test]
    fn a_peer_that_dials_several_addresses_has_a_counter_for_each() {
        let meter = Meter::default();
        let remote = "/ip4/192.0.2.9/tcp/4747";
        let ends = ["/ip4/192.0.2.1/tcp/4747", "/ip4/10.0.0.1/tcp/4747"].map(|local| {
            let local_addr = local.parse().unwrap();
            ConnectedPoint::Listener {
                local_addr,
                send_back_addr: remote.parse().unwrap(),
            }
        });
        let counters = [counter(1), counter(2)];
        for (end, counter) in ends.iter().zip(&counters) {
            meter.add(end, counter);
        }

        for (end, counter) in ends.iter().zip(&counters) {
            assert!(Arc::ptr_eq(&meter.take(end).unwrap(), counter));
        }
    }

    #[test]
    fn two_dials_of_one_address_have_a_counter_each() {
        let meter = Meter::default();
        let end = ConnectedPoint::Dialer {
            address: "/ip4/192.0.2.1/tcp/4747".parse().unwrap(),
            role_override: Endpoint::Dialer,
            port_use: PortUse::Reuse,
        };
        let [failed, first, second] = [1, 2, 3].map(counter);
        for counter in [&failed, &first, &second] {
            meter.add(&end, counter);
        }
        drop(failed);
        assert!(Arc::ptr_eq(&meter.take(&end).unwrap(), &first));
        assert!(Arc::ptr_eq(&meter.take(&end).unwrap(), &second));
        assert!(meter.take(&end).is_none());
    }
}
