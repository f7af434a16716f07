//! Keeps gossip messages that arrive ahead of a gap, until a pull has closed it.
//!
//! Otherwise the next pull would fetch their events again. The messages that arrive during that
//! pull would be early too, so a node on a slow link would keep receiving everything twice.

use std::collections::BTreeMap;

use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

/// Further messages are dropped. This is half a minute of a link with 1 Mbit/s.
const BYTES_MAX: usize = 4 * 1024 * 1024;

/// An encoded message, and the peer that has sent it.
type Message = (PeerId, Vec<u8>);

/// The early messages of each space, in the order of their arrival.
#[derive(Default)]
pub struct EarlyMessages {
    spaces: BTreeMap<SpaceName, Vec<Message>>,
    bytes: usize,
}

fn size((_, message): &Message) -> usize {
    size_of::<Message>() + message.capacity()
}

impl EarlyMessages {
    pub fn push(&mut self, space: SpaceName, peer: PeerId, message: Vec<u8>) {
        let message = (peer, message);
        if self.bytes + size(&message) <= BYTES_MAX {
            self.bytes += size(&message);
            self.spaces.entry(space).or_default().push(message);
        }
    }

    pub fn contains(&self, space: &SpaceName) -> bool {
        self.spaces.contains_key(space)
    }

    pub fn take(&mut self, space: &SpaceName) -> Vec<Message> {
        let messages = self.spaces.remove(space).unwrap_or_default();
        self.bytes -= messages.iter().map(size).sum::<usize>();
        messages
    }

    /// Drops the messages of the spaces that fail `is_kept`.
    pub fn retain(&mut self, is_kept: impl Fn(&SpaceName) -> bool) {
        self.spaces.retain(|space, _| is_kept(space));
        self.bytes = self.spaces.values().flatten().map(size).sum();
    }
}
