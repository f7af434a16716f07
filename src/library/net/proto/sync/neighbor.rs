//! The spaces that one neighbor offers, and how they compare with those of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use super::offer::{ReceivedOffer, SpaceList, availability_in, set_availability};
use super::topics::Subscription;
use crate::net::proto::cluster::KnownNode;
use crate::net::proto::context::{Context, Safeguard};
use crate::net::proto::output::Action;
use crate::net::proto::wire::{Availability, SpaceKey};

#[derive(Default)]
pub struct Neighbor {
    /// The inbound stream that has carried the list last.
    stream: Option<u64>,
    pub offered: SpaceList,
    /// Those of `offered` that are known only from an earlier stream.
    unconfirmed: BTreeSet<SpaceName>,
    /// Whether `offered` is the whole list. Otherwise the absence of a space proves nothing.
    pub is_complete: bool,
    /// The spaces with events that only this node offers, whether or not the neighbor wants them.
    only_here: BTreeMap<SpaceName, SpaceKey>,
    /// The selected spaces with events that only the neighbor offers.
    only_there: BTreeSet<SpaceName>,
    /// The gossip that the neighbor receives.
    pub subscription: Subscription,
}

/// How this node stands to a space.
#[derive(Clone, Copy)]
pub struct Own {
    pub availability: Availability,
    /// `None` unless the space is selected.
    pub key: Option<SpaceKey>,
}

/// How the lists of two nodes compare for one space.
pub struct Standing {
    pub is_common: bool,
    pub is_only_here: bool,
    pub is_only_there: bool,
}

impl Neighbor {
    /// Whether an offer belongs to the newest list, or begins a newer one.
    pub fn expects(&self, received: &ReceivedOffer) -> bool {
        if received.is_first {
            self.stream < Some(received.stream)
        } else {
            self.stream == Some(received.stream)
        }
    }

    /// Applies an offer, and returns the spaces that may have changed.
    pub fn receive(&mut self, received: ReceivedOffer) -> Vec<SpaceName> {
        let mut changed = Vec::new();
        if received.is_first {
            // A series of unfinished lists must not add up.
            changed = self.withdraw_unconfirmed();
            self.unconfirmed = self.offered.keys().cloned().collect();
            self.stream = Some(received.stream);
        }
        for (space, availability) in received.offer.changes {
            self.unconfirmed.remove(&space);
            set_availability(&mut self.offered, &space, availability);
            changed.push(space);
        }
        self.is_complete = received.offer.is_complete;
        if self.is_complete {
            changed.extend(self.withdraw_unconfirmed());
        }
        changed
    }

    fn withdraw_unconfirmed(&mut self) -> Vec<SpaceName> {
        let spaces = mem::take(&mut self.unconfirmed);
        for space in &spaces {
            self.offered.remove(space);
        }
        Vec::from_iter(spaces)
    }

    /// Compares one space. Returns whether both nodes offer it, and so sync it.
    pub fn compare(&mut self, space: &SpaceName, own: Own) -> bool {
        let standing = self.classify(space, own);
        match own.key {
            Some(key) if standing.is_only_here => drop(self.only_here.insert(space.clone(), key)),
            _ => drop(self.only_here.remove(space)),
        }
        if standing.is_only_there {
            self.only_there.insert(space.clone());
        } else {
            self.only_there.remove(space);
        }
        standing.is_common
    }

    pub fn classify(&self, space: &SpaceName, own: Own) -> Standing {
        let theirs = availability_in(&self.offered, space);
        let is_common = ![own.availability, theirs].contains(&Availability::Withdrawn);

        let is_unmatched = !is_common && own.key.is_some();
        Standing {
            is_common,
            is_only_here: is_unmatched && own.availability == Availability::Used,
            is_only_there: is_unmatched && theirs == Availability::Used,
        }
    }

    pub fn only_here(&self) -> &BTreeMap<SpaceName, SpaceKey> {
        &self.only_here
    }

    pub fn only_there(&self) -> &BTreeSet<SpaceName> {
        &self.only_there
    }

    /// The spaces that both nodes should offer, and one of them does not. `node` is the neighbor.
    pub fn absent<'a>(
        &'a self,
        node: &KnownNode<'a>,
    ) -> impl Iterator<Item = &'a SpaceName> + use<'a> {
        let wants = node.wants();
        let here = self.only_here.iter();
        here.filter(move |(_, key)| wants.contains(**key))
            .map(|(space, _)| space)
            .chain(&self.only_there)
    }
}

/// Has the sender of an offer that was ignored start over, because no later offer would repeat it.
pub fn close_stream(peer: PeerId, ignored: &ReceivedOffer, cx: &mut Context) {
    if cx.is_enabled(Safeguard::CloseIgnoredStreams) {
        cx.network(Action::CloseStream(peer, ignored.stream));
    }
}
