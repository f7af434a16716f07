//! Gossip: publishes local events, and applies those of other nodes.
//!
//! Gossip is best effort. Pulls deliver any events that are dropped, rate limited, or too large for
//! a message.
//!
//! Messages have no sender, sequence number or signature. Their topics are
//! [`ClusterKey::topic`] and [`ClusterKey::shared_topic`]: see `proto/sync/topics.rs`.
//! `gossip/message.rs` describes the data, and `gossip/guard.rs` which peers take part.

mod early;
pub mod guard;
pub mod message;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use consilience_crdt::model::{Dot, SpaceName, codec};
use consilience_crdt::replica::{Applied, Error};
use libp2p::PeerId;
use libp2p::gossipsub::{self, IdentTopic, MessageAcceptance, MessageId, TopicHash};
use tokio::sync::Notify;
use tokio::time::sleep_until;

use self::early::EarlyMessages;
use self::message::{Message, Payload, decode, take_space, with_space};
use super::channel::Shared;
use super::event::Event as TransportEvent;
use super::swarm::{GOSSIP_MESSAGE_MAX as MESSAGE_MAX, Gossipsub};
use crate::concurrency::lock;
use crate::net::proto::{
    ClusterKey, Input, PullResult, Pulled, State, Subscription, Topic, TopicSet,
};
use crate::process::Arrivals;
use crate::writer::{Commit, SpaceReplica};

/// The bytes reserved for the encoding around the events of a message.
const ENVELOPE_LENGTH: usize = 16;
/// Events that are written within this time of the last message are published together.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);
/// The most bytes that a node forwards per [`BYTES_WINDOW`]. Gossipsub caches them for 3.5 s.
const FORWARDED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The most messages that one peer may send per [`MESSAGES_WINDOW`]. Gossipsub remembers each for
/// that long, at a cost of 170 bytes. An honest node publishes up to 200 per second, and also
/// forwards those of others.
const PEER_MESSAGES_MAX: u32 = 100_000;
const BYTES_WINDOW: Duration = Duration::from_secs(1);
const MESSAGES_WINDOW: Duration = Duration::from_secs(10);

/// Publishes local events and applies remote ones.
pub struct Gossip {
    shared: Shared,
    outbox: Arc<Outbox>,
    early: Arc<Mutex<EarlyMessages>>,
    last_published: Option<Instant>,
    subscription: Subscription,
    /// The key from which the topics were derived.
    key: Option<ClusterKey>,
    /// The space of each subscribed topic. `None` for the shared topic.
    topics: BTreeMap<TopicHash, Option<SpaceName>>,
    /// The bytes received from all peers.
    received_bytes: Window<usize>,
    /// The number of messages received from each peer.
    received_messages: Window<BTreeMap<PeerId, u32>>,
}

/// A tally that is reset at fixed intervals.
struct Window<T> {
    length: Duration,
    started: Instant,
    tally: T,
}

impl<T: Default> Window<T> {
    fn new(length: Duration) -> Self {
        Self {
            length,
            started: Instant::now(),
            tally: T::default(),
        }
    }

    fn current(&mut self) -> &mut T {
        if self.started.elapsed() >= self.length {
            *self = Self::new(self.length);
        }
        &mut self.tally
    }
}

impl Gossip {
    /// Starts collecting the commits of the writer thread.
    pub fn new(shared: Shared) -> Self {
        let outbox = Arc::<Outbox>::default();
        // The writer can outlive the network.
        let weak_outbox = Arc::downgrade(&outbox);
        shared.writer.on_commit(move |commit| {
            if let Some(outbox) = weak_outbox.upgrade() {
                outbox.add(commit);
            }
        });

        Self {
            shared,
            outbox,
            early: Arc::default(),
            last_published: None,
            subscription: Subscription::default(),
            key: None,
            topics: BTreeMap::new(),
            received_bytes: Window::new(BYTES_WINDOW),
            received_messages: Window::new(MESSAGES_WINDOW),
        }
    }

    /// Subscribes to exactly the topics of `subscription`, in every [`TopicSet`].
    pub fn subscribe(
        &mut self,
        gossipsub: Option<&mut Gossipsub>,
        subscription: Subscription,
        key: &ClusterKey,
    ) {
        let Some(gossipsub) = gossipsub else { return };

        let is_same_key = self.key.replace(key.clone()).as_ref() == Some(key);
        lock(&self.early).retain(|space| is_same_key && subscription.topic(space).is_some());
        let wanted = topics_of(&subscription);
        let mut kept = topics_of(&mem::replace(&mut self.subscription, subscription));
        kept.retain(|space| is_same_key && wanted.contains(space));

        self.topics.retain(|topic, space| {
            let is_kept = kept.contains(space);
            if !is_kept {
                gossipsub.unsubscribe(&IdentTopic::new(topic.as_str()));
            }
            is_kept
        });

        for space in wanted.difference(&kept) {
            for set in TopicSet::ALL {
                let topic = IdentTopic::new(match space {
                    Some(space) => key.topic(space, set),
                    None => key.shared_topic(set),
                });
                if let Err(error) = gossipsub.subscribe(&topic) {
                    tracing::warn!(%error, "cannot subscribe to a gossip topic");
                }
                self.topics.insert(topic.hash(), space.clone());
            }
        }
    }

    /// Reports that a peer has joined or left `topic`, if that is the shared one.
    pub fn on_subscription(
        &self,
        peer: PeerId,
        topic: &TopicHash,
        is_subscribed: bool,
    ) -> Option<Input> {
        let shared = self.key.as_ref()?.shared_topic(TopicSet::PUBLISHED);
        (topic.as_str() == shared).then_some(Input::SharedTopic {
            peer,
            is_subscribed,
        })
    }

    /// Waits until there are commits to publish. Cancel safe.
    pub async fn has_commits(&self) {
        if let Some(last) = self
            .last_published
            .filter(|last| last.elapsed() < BATCH_INTERVAL)
        {
            sleep_until((last + BATCH_INTERVAL).into()).await;
        }
        self.outbox.changed.notified().await;
    }

    /// Publishes the collected events of the spaces that `state` shares, and reports all commits.
    pub fn publish(&mut self, mut gossipsub: Option<&mut Gossipsub>, state: &State) -> Vec<Input> {
        let spaces = mem::take(&mut *lock(&self.outbox.spaces));
        let mut inputs = Vec::new();
        for (space, batch) in spaces {
            let local_events = batch.count;
            let mut is_gossip = !batch.has_other_changes && !batch.is_too_long();
            let mut is_published = false;
            if state.shares(&space)
                && let Some(message) = batch.message()
                && let Some(gossipsub) = &mut gossipsub
            {
                self.last_published = Some(Instant::now());
                is_published = publish(gossipsub, state.cluster_key(), &space, &message);
            }
            is_gossip &= is_published || local_events == 0;
            inputs.push(Input::Committed {
                space,
                local_events,
                is_gossip,
            });
        }
        inputs
    }

    /// Validates a message, and queues its events for the writer thread.
    pub fn receive(
        &mut self,
        gossipsub: &mut Gossipsub,
        peer: PeerId,
        id: &MessageId,
        mut message: gossipsub::Message,
        state: &State,
    ) -> Option<Input> {
        let bytes = self.received_bytes.current();
        *bytes += message.data.len();

        let (topic, space) = match self.topics.get(&message.topic) {
            Some(Some(space)) => (Topic::Own, Ok(space.clone())),
            Some(None) => (Topic::Shared, take_space(&mut message.data)),
            // This node has left the topic since the message arrived.
            None => {
                gossipsub.report_message_validation_result(id, &peer, MessageAcceptance::Ignore);
                return None;
            }
        };
        let decoded = space.and_then(|space| Ok((space, decode(&message.data)?)));
        let acceptance = match &decoded {
            Ok((_, Payload::Events(_)))
                if *bytes <= FORWARDED_BYTES_MAX && state.forwards_gossip() =>
            {
                MessageAcceptance::Accept
            }
            // An announcement is not forwarded, because only its author is sure to have the events.
            Ok(_) => MessageAcceptance::Ignore,
            Err(_) => MessageAcceptance::Reject,
        };
        gossipsub.report_message_validation_result(id, &peer, acceptance);

        let misbehaved = |reason| Some(Input::Misbehaved { peer, reason });
        let count = self.received_messages.current().entry(peer).or_default();
        *count += 1;
        if *count > PEER_MESSAGES_MAX {
            return misbehaved("it sends too many gossip messages".into());
        }

        match decoded {
            Ok((space, payload))
                if state.offers(&space) && self.subscription.topic(&space) == Some(topic) =>
            {
                self.apply(peer, space, payload, message.data)
            }
            // The shared topic also carries spaces that this node does not offer, or is dropping.
            Ok(_) => None,
            Err(error) => misbehaved(error.to_string()),
        }
    }

    /// Falls back to a pull if the writer thread is backlogged or earlier events are missing.
    fn apply(
        &self,
        peer: PeerId,
        space: SpaceName,
        payload: Payload,
        encoded: Vec<u8>,
    ) -> Option<Input> {
        let Ok(permit) = self.shared.gossip.clone().try_acquire_owned() else {
            return Some(Input::GossipDropped(peer, space));
        };

        let reports = self.shared.reports.clone();
        let name = space.clone();
        let unreported = self.shared.arrivals.clone();
        let done = move |result| {
            drop(permit);
            match result {
                Ok(Delivery { arrivals, has_gap }) => {
                    tracing::debug!(%peer, space = %name, has_gap, "applied gossip");
                    unreported.add(peer, arrivals);
                    if has_gap {
                        // If this report is dropped, the sender's next pull reveals the gap.
                        let _ =
                            reports.try_send(TransportEvent::Input(Input::GossipGap(peer, name)));
                    }
                }
                Err(error) => tracing::warn!(space = %name, %error, "cannot apply events"),
            }
        };

        let outbox = self.outbox.clone();
        let early = self.early.clone();
        let name = space.clone();
        let apply = move |replica: &mut SpaceReplica| {
            let has_events = matches!(payload, Payload::Events(_));
            let delivery = apply_payload(replica, payload)?;
            if delivery.has_gap && has_events {
                lock(&early).push(name, peer, encoded);
            } else if delivery.arrivals.gossip_events > 0 {
                lock(&outbox.received).insert(name);
            }
            Ok(delivery)
        };
        self.shared.writer.submit(&space, apply, done);
        None
    }

    /// Applies the messages that have arrived ahead of the events that these pulls have fetched.
    pub fn on_pulled(&self, pulled: &Pulled) {
        for (space, result) in &pulled.results {
            let has_ended = matches!(result, PullResult::Ended(_));
            let is_subscribed = self.subscription.topic(space).is_some()
                && self.shared.offered.borrow().spaces().contains_key(space);
            if !has_ended || !is_subscribed || !lock(&self.early).contains(space) {
                continue;
            }

            let early = self.early.clone();
            let name = space.clone();
            let apply = move |replica: &mut SpaceReplica| {
                let messages = lock(&early).take(&name);
                let mut arrivals = Vec::new();
                for (peer, message) in messages {
                    // Any gap that remains was reported when the message arrived.
                    arrivals.push((peer, apply_payload(replica, decode(&message)?)?.arrivals));
                }
                Ok(arrivals)
            };
            let unreported = self.shared.arrivals.clone();
            self.shared.writer.submit(space, apply, move |result| {
                for (peer, arrivals) in result.unwrap_or_default() {
                    unreported.add(peer, arrivals);
                }
            });
        }
    }
}

/// The topics of a subscription, by their spaces. `None` stands for the shared topic.
fn topics_of(subscription: &Subscription) -> BTreeSet<Option<SpaceName>> {
    let own = subscription.own_topics().iter().cloned().map(Some);
    own.chain(subscription.has_shared_topic().then_some(None))
        .collect()
}

/// Publishes a message on each topic of its space. Returns whether any neighbor was sent it.
fn publish(gossipsub: &mut Gossipsub, key: &ClusterKey, space: &SpaceName, message: &[u8]) -> bool {
    let set = TopicSet::PUBLISHED;
    let mut is_published = false;
    for topic in Topic::all_for(space) {
        let (topic, data) = match topic {
            Topic::Own => (key.topic(space, set), message.to_vec()),
            Topic::Shared => (key.shared_topic(set), with_space(space, message)),
        };
        match gossipsub.publish(TopicHash::from_raw(topic), data) {
            Ok(_) => is_published = true,
            // The topic has no subscriber, or pulls will deliver the events.
            Err(error) => tracing::trace!(%error, "not published"),
        }
    }
    is_published
}

/// Returns those of `peers` that have not subscribed to any topic.
pub fn unsubscribed(gossipsub: Option<&Gossipsub>, mut peers: Vec<PeerId>) -> Vec<PeerId> {
    let Some(gossipsub) = gossipsub else {
        return Vec::new();
    };

    for (peer, topics) in gossipsub.all_peers() {
        if !topics.is_empty() {
            peers.retain(|other| other != peer);
        }
    }
    peers
}

/// Collects the writer thread's commits until the network publishes them.
#[derive(Default)]
struct Outbox {
    spaces: Mutex<BTreeMap<SpaceName, Batch>>,
    /// The spaces that gossip has changed since their last commit.
    received: Mutex<BTreeSet<SpaceName>>,
    changed: Notify,
}

/// The local events of one space since the last message.
#[derive(Default)]
struct Batch {
    count: u64,
    /// The encoded events. Stops growing once it exceeds the message limit.
    events: Vec<u8>,
    newest: Option<Dot>,
    /// Whether a commit came neither from local writes nor from gossip.
    has_other_changes: bool,
}

impl Batch {
    fn is_too_long(&self) -> bool {
        self.events.len() + ENVELOPE_LENGTH > MESSAGE_MAX
    }

    /// Encodes the batch. Returns `None` if it has no local events.
    fn message(self) -> Option<Vec<u8>> {
        let newest = self.newest.clone()?;
        let message = if self.is_too_long() {
            Message::Newest(newest)
        } else {
            Message::Events(self.events)
        };
        Some(codec::encode(&message))
    }
}

impl Outbox {
    /// Adds a commit. Called on the writer thread.
    fn add(&self, commit: &Commit) {
        let mut spaces = lock(&self.spaces);
        let batch = spaces.entry(commit.space.clone()).or_default();
        let is_received = lock(&self.received).remove(&commit.space);
        batch.has_other_changes |= commit.events.is_empty() && !is_received;
        for event in &commit.events {
            batch.count += 1;
            batch.newest = Some(event.dot.clone());
            if !batch.is_too_long() {
                batch.events.extend(codec::encode(event));
            }
        }
        drop(spaces);
        self.changed.notify_one();
    }
}

/// The effect of one message on a replica.
#[derive(Default)]
struct Delivery {
    arrivals: Arrivals,
    /// Whether events are missing, which calls for a pull.
    has_gap: bool,
}

/// Applies the events that are next in sequence.
fn apply_payload(replica: &mut SpaceReplica, payload: Payload) -> Result<Delivery, Error> {
    let mut delivery = Delivery::default();
    let events = match payload {
        Payload::Events(events) => events,
        Payload::Newest(dot) => {
            delivery.has_gap = !replica.has_applied(&dot);
            return Ok(delivery);
        }
    };

    for event in events {
        match replica.apply(&event) {
            Ok(Applied::New) => delivery.arrivals.gossip_events += 1,
            Ok(Applied::Known) => {}
            Ok(_) => delivery.has_gap = true,
            // The sender is not blamed, because it may only have forwarded the event.
            Err(Error::Malformed(error)) => tracing::debug!(%error, "ignored an event"),
            Err(error) => return Err(error),
        }
    }
    Ok(delivery)
}

#[cfg(test)]
mod tests {
    use consilience_crdt::model::{Actor, Entry, EpisodeId, Event, Hash4, PatternId};

    use super::*;

    fn commit(counter: u64, episodes: usize) -> Commit {
        let episode = |number| EpisodeId::new(&format!("{number:0200}")).unwrap();
        let event = Event {
            dot: Dot {
                actor: Actor(1),
                counter,
            },
            previous: Hash4::UNKNOWN,
            pattern: PatternId::new("pattern").unwrap(),
            writes: Entry {
                episodes: (0..episodes).map(episode).collect(),
                ..Entry::default()
            },
            removes: BTreeMap::new(),
            contents: Vec::new(),
        };
        Commit {
            space: SpaceName::new("space").unwrap(),
            events: vec![event],
        }
    }

    /// Removes the first batch, and returns its event count and message.
    fn take(outbox: &Outbox) -> Option<(u64, Option<Vec<u8>>)> {
        let (_, batch) = lock(&outbox.spaces).pop_first()?;
        Some((batch.count, batch.message()))
    }

    #[test]
    fn commits_are_published_in_one_message() {
        let outbox = Outbox::default();
        let commits = [commit(1, 1), commit(2, 1)];
        for commit in &commits {
            outbox.add(commit);
        }

        let Some((2, Some(message))) = take(&outbox) else {
            panic!("not one message")
        };
        let events = commits.map(|mut commit| commit.events.remove(0));
        assert_eq!(decode(&message), Ok(Payload::Events(events.to_vec())));
        assert!(lock(&outbox.spaces).is_empty());
    }

    #[test]
    fn long_writes_are_only_announced() {
        let outbox = Outbox::default();
        for counter in 1..=3 {
            outbox.add(&commit(counter, 100));
        }

        let Some((3, Some(message))) = take(&outbox) else {
            panic!("not one message")
        };
        assert_eq!(
            decode(&message),
            Ok(Payload::Newest(Dot {
                actor: Actor(1),
                counter: 3
            }))
        );
    }

    #[test]
    fn remote_changes_are_not_published() {
        let outbox = Outbox::default();
        outbox.add(&Commit {
            events: Vec::new(),
            ..commit(1, 1)
        });
        assert_eq!(take(&outbox), Some((0, None)));
    }
}
