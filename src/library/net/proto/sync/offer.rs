//! Tells a neighbor which spaces this node replicates: the whole list once, and then its changes.
//!
//! The transport keeps one [`Offered`] for all streams. Each outbound stream reads it through an
//! [`OfferSender`], which sends the current state of the spaces that have changed since its last
//! message, so nothing queues. Each inbound stream has an [`OfferReceiver`]. A stream is ordered
//! and loses nothing, and a new one starts over.

use std::collections::BTreeMap;

use consilience_crdt::model::SpaceName;

use crate::net::proto::wire::{Availability, Hello, OFFER_PAGE, OFFERED_MAX, Offer, StreamMessage};
use crate::writer::Journal;

/// The spaces that a node offers. None of them is [withdrawn](Availability::Withdrawn).
pub type SpaceList = BTreeMap<SpaceName, Availability>;

/// Applies one change to a list.
pub fn set_availability(list: &mut SpaceList, space: &SpaceName, availability: Availability) {
    match availability {
        Availability::Withdrawn => list.remove(space),
        _ => list.insert(space.clone(), availability),
    };
}

/// Looks a space up in a list.
pub fn availability_in(list: &SpaceList, space: &SpaceName) -> Availability {
    list.get(space).copied().unwrap_or(Availability::Withdrawn)
}

/// A change to what this node tells its neighbors.
#[derive(Debug)]
pub enum OfferUpdate {
    /// Replaces the node's description.
    Hello(Hello),
    /// Changes the availability of these spaces.
    Spaces(Vec<(SpaceName, Availability)>),
}

/// This node's hello and list of spaces, as its neighbors receive them.
#[derive(Default)]
pub struct Offered {
    hello: Hello,
    spaces: SpaceList,
    journal: Journal,
    /// The number of updates.
    revision: u64,
}

impl Offered {
    /// Applies an update, which each sender then has to pass on.
    pub fn update(&mut self, update: OfferUpdate) {
        self.revision += 1;
        match update {
            OfferUpdate::Hello(hello) => self.hello = hello,
            OfferUpdate::Spaces(changes) => {
                for (space, availability) in changes {
                    set_availability(&mut self.spaces, &space, availability);
                    self.journal.record(&space);
                }
            }
        }
    }

    /// The spaces that peers may pull.
    pub fn spaces(&self) -> &SpaceList {
        &self.spaces
    }
}

/// The part of [`Offered`] that one stream has carried.
pub struct OfferSender {
    /// The most changes in one message.
    page_size: usize,
    /// The [`Offered::revision`] that has been sent in full.
    revision: Option<u64>,
    last_hello: Option<Hello>,
    /// The end of the journal when the first page was sent.
    started_at: Option<u64>,
    /// The first change in the journal that has not been sent.
    cursor: u64,
}

impl OfferSender {
    /// Creates the sender of a new stream.
    pub fn new(page_size: usize) -> Self {
        Self {
            page_size,
            revision: None,
            last_hello: None,
            started_at: None,
            cursor: 0,
        }
    }

    /// Returns the next message to send, or `None` if the peer is up to date. Any other message
    /// must wait for that, so that the peer knows the spaces to which it refers.
    pub fn next(&mut self, offered: &Offered) -> Option<StreamMessage> {
        if self.revision == Some(offered.revision) {
            return None;
        }
        if self.last_hello.as_ref() != Some(&offered.hello) {
            self.last_hello = Some(offered.hello.clone());
            return Some(StreamMessage::Hello(offered.hello.clone()));
        }

        let page = self.next_page(offered);
        if page.is_none() {
            self.revision = Some(offered.revision);
        }
        page.map(StreamMessage::Offer)
    }

    fn next_page(&mut self, offered: &Offered) -> Option<Offer> {
        let is_first = self.started_at.is_none();
        let started_at = *self.started_at.get_or_insert(offered.journal.end());

        let mut page = Offer {
            changes: Vec::new(),
            is_complete: true,
        };
        for (number, space) in offered.journal.since(self.cursor) {
            let availability = availability_in(&offered.spaces, space);
            // The peer must not learn the names of spaces that were withdrawn before it connected.
            if availability != Availability::Withdrawn || number >= started_at {
                if page.changes.len() == self.page_size {
                    page.is_complete = false;
                    break;
                }
                page.changes.push((space.clone(), availability));
            }
            self.cursor = number + 1;
        }
        (is_first || !page.changes.is_empty()).then_some(page)
    }
}

/// An [`Offer`] from a neighbor.
#[derive(Clone, Debug)]
pub struct ReceivedOffer {
    /// Identifies the inbound stream. A later stream has a higher number.
    pub stream: u64,
    /// Whether this begins a new list, which replaces the neighbor's old one once it is complete.
    pub is_first: bool,
    /// The changes.
    pub offer: Offer,
}

/// The spaces that a peer has offered on one stream.
pub struct OfferReceiver {
    stream: u64,
    spaces: SpaceList,
    is_first: bool,
}

impl OfferReceiver {
    /// Creates the receiver of the stream with this number.
    pub fn new(stream: u64) -> Self {
        Self {
            stream,
            spaces: SpaceList::new(),
            is_first: true,
        }
    }

    /// Whether the peer offers `space`.
    pub fn contains(&self, space: &SpaceName) -> bool {
        self.spaces.contains_key(space)
    }

    /// Returns the input for the state machine, or why the peer must be rejected.
    pub fn receive(&mut self, offer: Offer) -> Result<ReceivedOffer, &'static str> {
        if offer.changes.len() > OFFER_PAGE {
            return Err("it has sent too many spaces in one message");
        }
        for (space, availability) in &offer.changes {
            set_availability(&mut self.spaces, space, *availability);
            if self.spaces.len() > OFFERED_MAX {
                return Err("it has too many spaces");
            }
        }
        Ok(ReceivedOffer {
            stream: self.stream,
            is_first: std::mem::take(&mut self.is_first),
            offer,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    fn change(offered: &mut Offered, names: &str, availability: Availability) {
        let change = |name| (SpaceName::new(name).unwrap(), availability);
        offered.update(OfferUpdate::Spaces(names.split(' ').map(change).collect()));
    }

    /// The names in each page, with a `+` if more pages follow.
    fn pages(sender: &mut OfferSender, offered: &Offered) -> Vec<String> {
        let describe = |message| {
            let StreamMessage::Offer(offer) = message else {
                return None;
            };
            let names = offer.changes.iter().map(|(space, _)| space.as_str());
            Some(names.chain((!offer.is_complete).then_some("+")).collect())
        };
        let messages = iter::from_fn(|| sender.next(offered));
        messages.filter_map(describe).collect()
    }

    #[test]
    fn a_stream_carries_the_list_once_and_never_a_name_that_was_withdrawn_before() {
        let mut offered = Offered::default();
        change(&mut offered, "a b c d", Availability::Used);
        change(&mut offered, "b", Availability::Withdrawn);
        let mut sender = OfferSender::new(2);
        assert_eq!(pages(&mut sender, &offered), ["ac+", "d"]);
        assert_eq!(pages(&mut sender, &offered), [] as [String; 0]);

        change(&mut offered, "e", Availability::Unused);
        change(&mut offered, "a e", Availability::Withdrawn);
        assert_eq!(pages(&mut sender, &offered), ["ae"]);
    }

    #[test]
    fn a_peer_cannot_offer_more_spaces_than_a_store_has() {
        let name = |number: usize| SpaceName::new(&number.to_string()).unwrap();
        let offer = |numbers: std::ops::Range<usize>| Offer {
            changes: numbers.map(|n| (name(n), Availability::Used)).collect(),
            is_complete: false,
        };
        let mut receiver = OfferReceiver::new(0);
        receiver.receive(offer(0..OFFER_PAGE + 1)).unwrap_err();
        for start in (0..OFFERED_MAX).step_by(OFFER_PAGE) {
            let end = OFFERED_MAX.min(start + OFFER_PAGE);
            receiver.receive(offer(start..end)).unwrap();
        }
        receiver.receive(offer(0..1)).unwrap();
        let excess = offer(OFFERED_MAX..OFFERED_MAX + 1);
        receiver.receive(excess).unwrap_err();
    }
}
