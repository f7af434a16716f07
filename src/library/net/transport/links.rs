//! The tasks that run the two sync streams of each link.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use libp2p::{PeerId, Stream};
use libp2p_stream::Control;
use tokio::sync::{mpsc, watch};

use super::channel::{Channel, Shared};
use super::inbound;
use super::outbound::{self, Inbox, Work};
use super::tap::Tapped;
use super::tap::activity::Activity;
use super::tasks::Tasks;
use crate::net::proto::wire::ControlMessage;
use crate::net::proto::{Input, Polled, Pulled};

/// The most control messages that can queue for one peer, for example behind a long pull.
const CONTROL_QUEUE: usize = 64;
/// One batch of pulls and one poll.
const WORK_QUEUE: usize = 2;

pub struct Links {
    shared: Shared,
    control: Control,
    outbound: BTreeMap<PeerId, Outbound>,
    /// The tasks that answer the peers' pulls, each with the number of its stream.
    inbound: BTreeMap<PeerId, (u64, Tasks)>,
    inbound_count: u64,
    /// The peers that would take an inquiry for a fault.
    pub without_inquiries: BTreeSet<PeerId>,
}

/// The task that pulls from a peer and sends it control messages.
struct Outbound {
    work: mpsc::Sender<Work>,
    messages: mpsc::Sender<ControlMessage>,
    activity: Arc<Activity>,
    is_aborted: watch::Sender<bool>,
    _task: Tasks,
}

impl Links {
    pub fn new(shared: Shared, control: Control) -> Self {
        Self {
            shared,
            control,
            outbound: BTreeMap::new(),
            inbound: BTreeMap::new(),
            inbound_count: 0,
            without_inquiries: BTreeSet::new(),
        }
    }

    pub fn open(&mut self, peer: PeerId) {
        let (work_sender, work) = mpsc::channel(WORK_QUEUE);
        let (message_sender, messages) = mpsc::channel(CONTROL_QUEUE);
        let (abort_sender, is_aborted) = watch::channel(false);
        let activity = Arc::<Activity>::default();
        let inbox = Inbox {
            work,
            messages,
            is_aborted,
            answers_inquiries: !self.without_inquiries.contains(&peer),
        };
        let task = outbound::run(
            self.shared.clone(),
            peer,
            self.control.clone(),
            inbox,
            activity.clone(),
        );

        let outbound = Outbound {
            work: work_sender,
            messages: message_sender,
            activity,
            is_aborted: abort_sender,
            _task: Tasks::with(task),
        };
        self.outbound.insert(peer, outbound);
    }

    /// Answers the requests on a stream that `peer` has opened, and drops its previous one.
    pub fn serve(&mut self, peer: PeerId, stream: Stream) {
        let channel = Channel {
            stream: Tapped(stream, Arc::default()),
            shared: self.shared.clone(),
        };
        self.inbound_count += 1;
        let task = Tasks::with(inbound::serve(peer, self.inbound_count, channel));
        self.inbound.insert(peer, (self.inbound_count, task));
    }

    /// Drops the inbound stream with this number, unless it has been replaced.
    pub fn close_stream(&mut self, peer: &PeerId, stream: u64) {
        if matches!(self.inbound.get(peer), Some((current, _)) if *current == stream) {
            self.inbound.remove(peer);
        }
    }

    pub fn close(&mut self, peer: &PeerId) {
        self.outbound.remove(peer);
        self.inbound.remove(peer);
    }

    /// Queues pulls or a poll. Returns their failure if that is impossible.
    pub fn start(&self, peer: PeerId, work: Work) -> Option<Input> {
        let rejected = match self.outbound.get(&peer) {
            Some(link) => {
                if let Work::Pull(_) = work {
                    link.is_aborted.send_replace(false);
                }
                link.work.try_send(work).err()?.into_inner()
            }
            None => work,
        };
        Some(match rejected {
            Work::Pull(spaces) => Input::Pulled(Pulled::failed(peer, spaces, Instant::now())),
            Work::Poll => Input::Polled(Polled::unanswered(peer, Instant::now())),
        })
    }

    /// Makes the running batch fail the next time that it waits for the peer.
    pub fn abort_pull(&self, peer: &PeerId) {
        if let Some(link) = self.outbound.get(peer) {
            link.is_aborted.send_replace(true);
        }
    }

    /// Reports the outbound streams that have carried data since the last call.
    pub fn transfers(&self) -> impl Iterator<Item = Input> {
        let links = self.outbound.iter();
        links.filter_map(|(peer, link)| Some(Input::Transferred(*peer, link.activity.take()?)))
    }

    /// Queues a control message. Returns it if the queue is full.
    pub fn send(&self, peer: PeerId, message: ControlMessage) -> Option<Input> {
        // Messages that are repeated anyway leave half of the queue free for the others.
        let reserved = match message {
            ControlMessage::Heartbeats { .. }
            | ControlMessage::Announcements(_)
            | ControlMessage::HandoffRequest { .. } => CONTROL_QUEUE / 2,
            _ => 0,
        };

        let rejected = match self.outbound.get(&peer) {
            Some(link) if link.messages.capacity() > reserved => {
                link.messages.try_send(message).err()?.into_inner()
            }
            _ => message,
        };
        Some(Input::NotSent(peer, rejected))
    }
}
