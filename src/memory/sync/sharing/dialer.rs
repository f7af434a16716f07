//! Connects the node of a shared memory to the contacts in the user's list: the nodes whose tickets
//! the user has joined with, and the user's other machines. The node itself redials the peers that
//! it already knows.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use consilience::{Ticket, Worker};

use super::memories::SharedMemories;
use super::shared_memory::SharedMemory;
use crate::error::Result;
use crate::support::store::{default_if_offline, is_connected};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The upper limit of the exponential backoff between attempts to reach the contacts.
const DIAL_INTERVAL_MAX: Duration = Duration::from_mins(1);

pub struct Dialer {
    memories: Weak<SharedMemories>,
    memory: Arc<SharedMemory>,
}

impl Dialer {
    /// Fails for a copy that is held, which joining with the ticket of a contact would release.
    pub fn new(memories: &Arc<SharedMemories>, memory: &Arc<SharedMemory>) -> Result<Self> {
        memory.store().cluster().check_released()?;
        Ok(Self {
            memories: Arc::downgrade(memories),
            memory: memory.clone(),
        })
    }

    /// Returns the contacts that the node has never reached, or all if it has no connection.
    pub fn unreached_contacts(&self) -> Result<Vec<Ticket>> {
        let Some(memories) = self.memories.upgrade() else {
            return Ok(Vec::new());
        };
        let cluster = self.memory.store().cluster();
        let peers = default_if_offline(cluster.peers())?;

        let mut skipped = self.memory.membership()?.former_peers();
        skipped.extend(default_if_offline(cluster.peer_id().map(Some))?.map(String::from));
        if peers.iter().any(|peer| is_connected(peer.state)) {
            let reached = peers.into_iter().filter(|peer| peer.last_contact.is_some());
            skipped.extend(reached.map(|peer| peer.id));
        }

        let mut contacts = memories.contacts(&self.memory)?;
        contacts.retain(|ticket| ticket.issuer().is_some_and(|peer| !skipped.contains(&peer)));
        Ok(contacts)
    }

    /// Dials the unreached contacts until one answers, from which the node learns of the others.
    /// Machines are often offline, and `status` shows the result.
    pub fn dial(&self) {
        for contact in self.unreached_contacts().unwrap_or_default() {
            if self.memory.store().cluster().join(&contact).is_ok() {
                return;
            }
        }
    }

    /// Dials with a backoff, which starts over when the contacts or the key change.
    pub fn repeat(self) -> Result<Worker> {
        let mut previous = None;
        let mut interval = POLL_INTERVAL;
        let mut due = Instant::now();
        // Nothing waits for a dial, which can take many seconds. Closing the store cancels it.
        let builder = Worker::builder("consilience-dial").waiting_at_most(Duration::ZERO);
        Ok(builder.start(move |_| {
            // The supervisor reports a memory that cannot be read.
            let current = Some((self.memory.key().ok(), self.unreached_contacts().ok()));
            if current != previous {
                previous = current;
                interval = POLL_INTERVAL;
                due = Instant::now();
            }

            if Instant::now() >= due && !self.memory.store().is_attached() {
                self.dial();
                interval = (interval * 2).min(DIAL_INTERVAL_MAX);
                due = Instant::now() + interval;
            }
            Some(POLL_INTERVAL)
        })?)
    }
}
