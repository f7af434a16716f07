//! The lists of spaces that neighbors send each other: their faults, and the checks of them.

use std::collections::BTreeSet;
use std::time::Duration;

use consilience::net::proto::wire::{OFFER_PAGE, StreamMessage};
use consilience::net::proto::{Input, OfferSender};
use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use super::Simulation;
use super::driver::Event;
use super::streams::{Frame, Stream};

/// The longest pause between two pages, and the longest delay of a late one, in milliseconds.
const PAUSE_MS: u64 = 600;
const LATE_MS: u64 = 10_000;

/// The faults that affect offers. Probabilities are in percent.
pub struct OfferFaults {
    page_size: usize,
    pauses: u64,
    /// The stream fails between two pages.
    cuts: u64,
    /// A page reaches the state machine only after its stream was replaced.
    late_pages: u64,
    /// See [`PlantedBug::ResumeOffers`](super::PlantedBug::ResumeOffers).
    pub resumes: bool,
}

impl OfferFaults {
    pub const NONE: Self = Self {
        page_size: OFFER_PAGE,
        pauses: 0,
        cuts: 0,
        late_pages: 0,
        resumes: false,
    };

    /// Makes pages tiny, and unreliable.
    pub fn begin(&mut self) {
        (self.page_size, self.pauses, self.cuts, self.late_pages) = (2, 30, 3, 5);
    }

    pub fn end(&mut self) {
        (self.cuts, self.late_pages) = (0, 0);
    }
}

/// A node that has started with an empty store.
pub struct Newcomer {
    pub node: usize,
    /// The spaces in which each node had events at that time.
    pub spaces: Vec<BTreeSet<SpaceName>>,
}

impl Simulation {
    /// Prepares an outbound stream that has just opened.
    pub(super) fn begin_offers(&mut self, node: usize, peer: PeerId) {
        let OfferFaults {
            page_size, resumes, ..
        } = self.faults.offers;

        let sender = &mut self.link(node, peer).offers;
        if sender.is_none() || !resumes {
            *sender = Some(OfferSender::new(page_size));
        }
    }

    /// Sends what has changed. Returns `false` if other messages have to wait.
    pub(super) fn send_offers(&mut self, node: usize, peer: PeerId, stream: Stream) -> bool {
        if self.now() < self.link(node, peer).paused_until {
            return false;
        }
        loop {
            let process = self.process(node);
            let sender = process
                .links
                .get_mut(&peer)
                .and_then(|link| link.offers.as_mut());
            let Some(message) = sender.and_then(|sender| sender.next(&process.offered)) else {
                return true;
            };
            let (names, has_more) = match &message {
                StreamMessage::Offer(offer) => (offer.changes.len(), !offer.is_complete),
                _ => (0, false),
            };
            self.cost.offered_names += names as u64;
            self.send_frame(node, stream, Frame::Offer(message));

            let OfferFaults { pauses, cuts, .. } = self.faults.offers;
            if has_more && cuts > 0 && self.injects(cuts, "cuts between pages") {
                self.link(node, peer).paused_until = Duration::MAX;
                self.set_link_timer(node, peer, Duration::ZERO);
                return false;
            }
            if has_more && pauses > 0 && self.injects(pauses, "pauses between pages") {
                let pause = self.delay(PAUSE_MS);
                self.link(node, peer).paused_until = self.now() + pause;
                self.schedule(node, pause, Event::Flush(peer));
                return false;
            }
        }
    }

    /// Handles a hello or an offer on the current inbound stream.
    pub(super) fn on_offer(&mut self, node: usize, peer: PeerId, message: StreamMessage) {
        let receiver = &mut self.served(node, peer).offers;
        let result = match message {
            StreamMessage::Hello(hello) => return self.handle(node, Input::Hello(peer, hello)),
            StreamMessage::Offer(offer) => receiver.receive(offer),
            _ => Err("it is no offer"),
        };
        let input = match result {
            Ok(offer) => Input::Offer(peer, offer),
            Err(reason) => return self.fail(format!("node {node} rejects {peer}: {reason}")),
        };

        let late_pages = self.faults.offers.late_pages;
        if late_pages > 0 && self.injects(late_pages, "late pages") {
            let delay = self.delay(LATE_MS);
            self.schedule(node, delay, Event::Input(input));
            self.fail_inbound(node, peer);
        } else {
            self.handle(node, input);
        }
    }

    /// Checks that a node has reconciled every space that has changed.
    pub(super) fn check_reconciled(&mut self, node: usize) {
        if let Some(process) = &self.machines[node].process
            && let Err(problem) = process.state.check_spaces()
        {
            self.fail(format!("on node {node}, {problem}"));
        }
    }

    /// Returns the first node whose copy of a neighbor's list is wrong. All nodes must be running.
    pub(super) fn compare_lists(&self) -> Result<(), String> {
        for node in 0..self.machines.len() {
            let process = self.running(node);
            for connection in process.connections.values() {
                let neighbor = connection.remote.node;
                let list = self.running(neighbor).offered.spaces();
                if self.linked_since(node, neighbor).is_some()
                    && process.state.received_list(&connection.peer) != Some(list)
                {
                    return Err(format!("node {node} has a wrong list of node {neighbor}"));
                }
            }
        }
        Ok(())
    }

    /// Checks that the newcomer has the spaces of its neighbors, if its first sync has just ended.
    pub(super) fn check_first_sync(&mut self, node: usize) {
        let now = self.timeline.now();
        if self.newcomer.as_ref().is_none_or(|new| new.node != node)
            || self.process(node).state.awaits_first_sync(now)
        {
            return;
        }
        let Some(newcomer) = self.newcomer.take() else {
            return;
        };

        self.totals.count("first syncs");
        for (neighbor, spaces) in newcomer.spaces.iter().enumerate() {
            let machine = &self.machines[neighbor];
            if !self.running(node).links.contains_key(&machine.files.peer) {
                continue;
            }
            let is_missing = |space: &&SpaceName| {
                self.ledger.replicas[*space].get(&neighbor) == Some(&Duration::ZERO)
                    && self.machines[node].store.versions(space).is_empty()
            };
            if let Some(space) = spaces.iter().find(is_missing) {
                return self.fail(format!("the first sync of node {node} has missed {space}"));
            }
        }
    }
}
