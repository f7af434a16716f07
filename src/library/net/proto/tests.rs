//! Feeds one node with exact sequences of inputs, for races that random histories rarely produce.

use std::time::{Duration, Instant, SystemTime};

use consilience_crdt::model::{ReplicaId, SpaceName};
use consilience_crdt::replica::Outcome;
use libp2p::{Multiaddr, PeerId};

use super::membership::roster::Heartbeat;
use super::sync::progress::Comparison;
use super::wire::{Availability, Contact, ControlMessage, Hello, NodeInfo, Offer, node_key};
use super::{
    Action, CallId, ClusterKey, Command, Connected, ConnectionId, DialId, Input, JobResult, Now,
    OfferReceiver, Output, PullResult, Pulled, Saved, Setup, SpaceState, State, StoredSpaces, TICK,
    Ticket,
};
use crate::error::{Error, ErrorKind};
use crate::process::{Admission, PeerState, PeerStatus, Traffic};

const OWN_KEY: ClusterKey = ClusterKey([1; 32]);
const OTHER_KEY: ClusterKey = ClusterKey([2; 32]);
const CONNECTION: ConnectionId = ConnectionId(0);

struct Test {
    state: State,
    now: Now,
}

impl Test {
    fn new() -> Self {
        Self::with_spaces(StoredSpaces::default())
    }

    /// Starts a node that has `events` events in [`space`].
    fn with_events(events: u64) -> Self {
        let mut test = Self::with_spaces(vec![(space(), SpaceState::Used)]);
        test.handle(Input::JobDone(JobResult::CountEvents(space(), Ok(events))));
        test
    }

    fn with_spaces(stored_spaces: StoredSpaces) -> Self {
        Self::start(stored_spaces, Vec::new())
    }

    fn start(stored_spaces: StoredSpaces, entry_points: Vec<Multiaddr>) -> Self {
        let now = Now {
            instant: Instant::now(),
            wall: SystemTime::now(),
        };
        let setup = Setup {
            id: PeerId::random(),
            replica: ReplicaId(1),
            name: String::new(),
            key: OWN_KEY,
            entry_points,
            space_filter: None,
            stored_spaces,
            saved: Saved::default(),
            seed: 1,
            disabled: None,
        };
        let (state, _) = State::start(setup, now);
        Self { state, now }
    }

    /// Handles an input and lets all saves succeed. Returns the other outputs.
    fn handle(&mut self, input: Input) -> Vec<Output> {
        let mut outputs = Vec::new();
        for output in self.state.handle(input, self.now) {
            match output {
                Output::Save(call, _) => outputs.extend(self.handle(Input::Saved(call, Ok(())))),
                Output::SaveKey(call, _) => {
                    outputs.extend(self.handle(Input::Saved(Some(call), Ok(()))));
                }
                output => outputs.push(output),
            }
        }
        outputs
    }

    /// Returns the outputs of the ticks in this time, including saves.
    fn wait(&mut self, time: Duration) -> Vec<Output> {
        let end = self.now.instant + time;
        let mut outputs = Vec::new();
        while self.now.instant < end {
            self.now.instant += TICK;
            self.now.wall += TICK;
            outputs.extend(self.state.handle(Input::Tick, self.now));
        }
        outputs
    }

    fn join(&mut self, inviter: PeerId, key: ClusterKey) -> DialId {
        let ticket = Ticket {
            key,
            peer: inviter,
            addresses: vec![address()],
        };
        let outputs = self.handle(Input::Command(CallId(0), Command::Join(ticket)));
        let dial = outputs.iter().find_map(|output| match output {
            Output::Network(Action::Dial(id, _)) => Some(*id),
            _ => None,
        });
        dial.unwrap()
    }

    fn connect(&mut self, peer: PeerId, key: ClusterKey, dial: Option<DialId>) {
        self.handle(Input::Connected(Connected {
            peer,
            connection: CONNECTION,
            remote: address(),
            dial,
            key: Some(key),
        }));
    }

    fn accept(&mut self, peer: PeerId) {
        self.handle(Input::Accepted {
            peer,
            connection: CONNECTION,
            listen_addresses: vec![address()],
        });
    }

    /// Links a peer that offers [`space`], and of whose events this node is missing `missing_here`.
    fn link(&mut self, peer: PeerId, key: ClusterKey, missing_here: u64) {
        self.connect(peer, key, None);
        self.accept(peer);
        self.handle(Input::OutboundStream(peer));
        let offer = OfferReceiver::new(0).receive(Offer {
            changes: vec![(space(), Availability::Used)],
            is_complete: true,
        });
        self.handle(Input::Hello(peer, Hello::default()));
        let summary = ControlMessage::PlacementSummary([].into());
        self.handle(Input::Control(peer, summary));
        self.handle(Input::Offer(peer, offer.unwrap()));
        self.handle(Input::Compared {
            peer,
            space: space(),
            at: self.now.instant,
            comparison: Comparison {
                missing_here,
                ..Comparison::default()
            },
        });
    }

    /// Ends a pull of [`space`] that has found both replicas equal.
    fn end_pull(&mut self, peer: PeerId) -> Vec<Output> {
        let equal = PullResult::Ended(Outcome::UpToDate { has_all: true });
        self.handle(Input::Pulled(Pulled {
            peer,
            started: self.now.instant,
            comparing: Duration::ZERO,
            results: vec![(space(), equal)],
        }))
    }

    fn close(&mut self, peer: PeerId) {
        self.handle(Input::Closed {
            peer,
            connection: CONNECTION,
            reason: "closed".into(),
        });
    }

    /// Has `neighbor` relay a fresh heartbeat of `node`, and its description.
    fn relay(&mut self, neighbor: PeerId, node: PeerId, events: u64) {
        let info = NodeInfo {
            contact: Contact {
                id: node,
                addresses: Vec::new(),
            },
            name: String::new(),
            zone: String::new(),
            replica: ReplicaId(2),
            spaces: 0,
        };
        let heartbeats = ControlMessage::Heartbeats {
            live_nodes: 0,
            heartbeats: vec![Heartbeat {
                node: node_key(&node),
                age: 1,
                events,
                info_checksum: info.checksum(),
                is_lost: false,
            }],
        };
        for message in [heartbeats, ControlMessage::InfoReply(vec![info])] {
            self.handle(Input::Control(neighbor, message));
        }
    }

    fn status(&self, node: PeerId) -> PeerStatus {
        let mut peers = self.state.peers(self.now).into_iter();
        peers.find(|peer| peer.id == node.to_string()).unwrap()
    }

    fn is_in_sync(&self, node: PeerId) -> bool {
        self.status(node).state == PeerState::InSync
    }

    fn blames_the_mtu(&self, peer: PeerId) -> bool {
        let failure = self.status(peer).failure;
        failure.is_some_and(|failure| failure.contains("MTU"))
    }

    /// Lets two links to `peer` end without delivering its events.
    fn stall_twice(&mut self, peer: PeerId) {
        for _ in 0..2 {
            self.link(peer, OWN_KEY, 100);
            self.wait(Duration::from_secs(25));
            self.close(peer);
        }
    }
}

fn space() -> SpaceName {
    SpaceName::new("default").unwrap()
}

fn is_pull(output: &Output) -> bool {
    matches!(output, Output::Network(Action::Pull(..)))
}

fn address() -> Multiaddr {
    "/ip4/192.0.2.1/tcp/4747".parse().unwrap()
}

#[test]
fn during_a_join_only_the_inviter_may_use_the_other_key() {
    let mut test = Test::new();
    let inviter = PeerId::random();
    let dial = test.join(inviter, OTHER_KEY);

    let other_member = PeerId::random();
    test.connect(other_member, OTHER_KEY, None);
    assert!(!test.state.is_connected(&other_member));

    test.connect(inviter, OTHER_KEY, Some(dial));
    test.accept(inviter);
    assert_eq!(*test.state.cluster_key(), OTHER_KEY);
}

#[test]
fn a_join_within_the_cluster_does_not_undo_a_concurrent_key_rotation() {
    let mut test = Test::new();
    let inviter = PeerId::random();
    let dial = test.join(inviter, OWN_KEY);
    test.connect(inviter, OWN_KEY, Some(dial));

    test.handle(Input::Command(CallId(1), Command::RotateKey(OTHER_KEY)));
    test.accept(inviter);
    assert_eq!(*test.state.cluster_key(), OTHER_KEY);
}

#[test]
fn a_late_hello_does_not_bring_back_the_peers_of_a_former_cluster() {
    let mut test = Test::new();
    let peer = PeerId::random();
    test.connect(peer, OWN_KEY, None);
    test.accept(peer);
    test.handle(Input::Command(CallId(0), Command::Leave(OTHER_KEY)));

    let hello = Hello {
        peers: vec![Contact {
            id: PeerId::random(),
            addresses: vec![address()],
        }],
        ..Hello::default()
    };
    test.handle(Input::Hello(peer, hello));
    assert_eq!(test.state.peers(test.now), []);
}

#[test]
fn a_peer_needs_an_upgrade_until_it_accepts_a_sync_stream() {
    let mut test = Test::with_events(0);
    let peer = PeerId::random();
    test.connect(peer, OWN_KEY, None);
    test.accept(peer);
    test.handle(Input::Incompatible(peer));
    let is_message = |output: &Output| matches!(output, Output::Network(Action::Send(..)));
    assert!(!test.wait(Duration::from_secs(12)).iter().any(is_message));
    test.close(peer);
    assert_eq!(test.status(peer).state, PeerState::NeedsUpgrade);

    test.link(peer, OWN_KEY, 5);
    assert_ne!(test.status(peer).state, PeerState::NeedsUpgrade);
}

#[test]
fn a_dropped_barrier_reply_is_sent_again() {
    let mut test = Test::new();
    let parent = PeerId::random();
    test.connect(parent, OWN_KEY, None);
    test.accept(parent);
    test.handle(Input::OutboundStream(parent));

    let reply = ControlMessage::BarrierReply {
        id: 7,
        lagging: Some(Vec::new()),
    };
    test.handle(Input::NotSent(parent, reply.clone()));
    let is_reply = |output: &Output| match output {
        Output::Network(Action::Send(to, message)) => *to == parent && *message == reply,
        _ => false,
    };
    assert!(test.wait(TICK).iter().any(is_reply));
}

#[test]
fn a_setting_that_could_not_be_saved_is_saved_later() {
    let mut test = Test::new();
    let call = CallId(0);
    let command = Input::Command(call, Command::SetAdmission(Admission::Listed));
    test.state.handle(command, test.now);
    let disk_full = Error::new(ErrorKind::Storage, "no space left");
    test.handle(Input::Saved(Some(call), Err(disk_full)));

    let saves_setting = |output: &Output| match output {
        Output::Save(_, saved) => saved.admission == Admission::Listed,
        _ => false,
    };
    assert!(test.wait(Duration::from_secs(12)).iter().any(saves_setting));
}

#[test]
fn a_neighbor_keeps_an_address_at_which_another_peer_was_expected() {
    let mut test = Test::new();
    let owner = PeerId::random();
    test.connect(owner, OWN_KEY, None);
    test.accept(owner);
    test.handle(Input::AddressReassigned {
        address: address(),
        owner,
    });
    test.handle(Input::Closed {
        peer: owner,
        connection: CONNECTION,
        reason: String::new(),
    });

    let is_dial = |output: &Output| matches!(output, Output::Network(Action::Dial(..)));
    assert!(test.wait(Duration::from_secs(1)).iter().any(is_dial));
}

#[test]
fn after_a_key_rotation_only_new_evidence_shows_a_node_in_sync() {
    let mut test = Test::with_events(5);
    let [neighbor, distant] = [PeerId::random(), PeerId::random()];
    test.link(neighbor, OWN_KEY, 0);
    test.relay(neighbor, distant, 5);
    assert!(test.is_in_sync(neighbor) && test.is_in_sync(distant));

    test.wait(Duration::from_secs(20));
    test.handle(Input::Command(CallId(0), Command::RotateKey(OTHER_KEY)));
    // This message was already on its way.
    test.relay(neighbor, distant, 5);
    assert!(!test.is_in_sync(neighbor) && !test.is_in_sync(distant));

    test.close(neighbor);
    test.link(neighbor, OTHER_KEY, 0);
    assert!(test.is_in_sync(neighbor) && !test.is_in_sync(distant));
    test.relay(neighbor, distant, 5);
    assert!(test.is_in_sync(distant));
}

#[test]
fn heartbeats_from_before_a_key_rotation_are_not_relayed() {
    let mut test = Test::with_events(5);
    let [neighbor, distant] = [PeerId::random(), PeerId::random()];
    test.link(neighbor, OWN_KEY, 0);
    test.relay(neighbor, distant, 5);
    let is_relayed = |test: &mut Test| {
        let outputs = test.handle(Input::OutboundStream(neighbor));
        outputs.iter().any(|output| match output {
            Output::Network(Action::Send(_, ControlMessage::Heartbeats { heartbeats, .. })) => {
                let mut nodes = heartbeats.iter().map(|heartbeat| heartbeat.node);
                nodes.any(|node| node == node_key(&distant))
            }
            _ => false,
        })
    };
    assert!(is_relayed(&mut test));

    test.handle(Input::Command(CallId(0), Command::RotateKey(OTHER_KEY)));
    test.close(neighbor);
    test.link(neighbor, OTHER_KEY, 0);
    assert!(!is_relayed(&mut test));
}

#[test]
fn a_node_that_lacks_events_from_before_a_restart_is_not_in_sync() {
    let mut test = Test::with_events(100);
    let [neighbor, distant] = [PeerId::random(), PeerId::random()];
    test.link(neighbor, OWN_KEY, 0);
    test.wait(Duration::from_secs(2));
    test.relay(neighbor, distant, 5);
    assert_eq!(test.status(distant).state, PeerState::Connecting);

    test.wait(Duration::from_secs(15));
    test.relay(neighbor, distant, 5);
    assert_eq!(test.status(distant).state, PeerState::Behind { events: 95 });
}

#[test]
fn the_hint_about_the_mtu_stays_until_the_peer_is_in_sync() {
    let mut test = Test::with_events(0);
    let peer = PeerId::random();
    test.stall_twice(peer);
    assert!(test.blames_the_mtu(peer), "between links");

    // Neither a short link nor one that loses its very first messages disproves anything.
    for seconds in [1, 25] {
        test.connect(peer, OWN_KEY, None);
        test.accept(peer);
        assert!(test.blames_the_mtu(peer), "on a new link");
        test.wait(Duration::from_secs(seconds));
        test.close(peer);
        assert!(test.blames_the_mtu(peer), "after a link of {seconds} s");
    }

    test.link(peer, OWN_KEY, 0);
    test.wait(Duration::from_secs(1));
    test.close(peer);
    assert!(!test.blames_the_mtu(peer));
}

#[test]
fn a_link_that_keeps_delivering_ends_the_hint_about_the_mtu() {
    let mut test = Test::with_events(0);
    let peer = PeerId::random();
    test.stall_twice(peer);

    test.link(peer, OWN_KEY, 100);
    for received in 1..10 {
        test.wait(Duration::from_secs(8));
        test.handle(Input::Traffic {
            peer,
            connection: CONNECTION,
            total: Traffic { sent: 0, received },
        });
    }
    assert!(!test.is_in_sync(peer) && !test.blames_the_mtu(peer));
}

#[test]
fn only_progress_in_long_messages_keeps_links_from_pointing_to_the_mtu() {
    for (received, is_blamed) in [(5_000, true), (500_000, false)] {
        let mut test = Test::with_events(0);
        let peer = PeerId::random();
        for missing in [2002, 2000] {
            test.link(peer, OWN_KEY, missing);
            test.handle(Input::Traffic {
                peer,
                connection: CONNECTION,
                total: Traffic { sent: 0, received },
            });
            test.wait(Duration::from_secs(25));
            test.close(peer);
        }
        assert_eq!(test.blames_the_mtu(peer), is_blamed);
    }
}

#[test]
fn links_that_never_get_as_far_as_a_comparison_point_to_the_mtu() {
    let mut test = Test::with_events(0);
    let peer = PeerId::random();
    for is_blamed in [false, true] {
        test.connect(peer, OWN_KEY, None);
        test.accept(peer);
        test.wait(Duration::from_secs(25));
        test.close(peer);
        assert_eq!(test.blames_the_mtu(peer), is_blamed);
    }
}

/// The polls of the new stream would otherwise never report a change to the space.
#[test]
fn a_settled_space_is_pulled_again_on_a_new_stream() {
    let mut test = Test::with_events(0);
    let peer = PeerId::random();
    test.link(peer, OWN_KEY, 0);
    assert!(!test.end_pull(peer).iter().any(is_pull));

    let outputs = test.handle(Input::OutboundStream(peer));
    assert!(outputs.iter().any(is_pull));
}

#[test]
fn a_barrier_does_not_repeat_a_slow_pull() {
    let mut test = Test::with_events(0);
    let peer = PeerId::random();
    test.link(peer, OWN_KEY, 0);
    let wait = Command::WaitInSync(Duration::from_secs(60));
    test.handle(Input::Command(CallId(0), wait));

    test.wait(5 * TICK);
    assert!(!test.end_pull(peer).iter().any(is_pull));
}

#[test]
fn a_barrier_awaits_the_reply_of_a_peer_that_has_lost_its_other_neighbors() {
    let mut test = Test::with_events(0);
    let peer = PeerId::random();
    let hello = |peers| {
        let hello = Hello {
            peers,
            ..Hello::default()
        };
        Input::Hello(peer, hello)
    };
    let distant = Contact {
        id: PeerId::random(),
        addresses: Vec::new(),
    };
    test.link(peer, OWN_KEY, 0);
    test.handle(hello(vec![distant]));

    let wait = Command::WaitInSync(Duration::from_secs(60));
    test.handle(Input::Command(CallId(0), wait));
    let request = test.end_pull(peer).iter().find_map(|output| match output {
        Output::Network(Action::Send(_, ControlMessage::BarrierRequest { id, .. })) => Some(*id),
        _ => None,
    });

    let has_passed = |output: &Output| matches!(output, Output::Reply(_, Ok(_)));
    let mut outputs = test.handle(hello(Vec::new()));
    outputs.extend(test.wait(Duration::from_secs(1)));
    assert!(!outputs.iter().any(has_passed));

    let reply = ControlMessage::BarrierReply {
        id: request.unwrap(),
        lagging: Some(Vec::new()),
    };
    outputs.extend(test.handle(Input::Control(peer, reply)));
    outputs.extend(test.wait(TICK));
    assert!(outputs.iter().any(has_passed));
}

#[test]
fn a_name_needs_lookups_until_its_peer_connects_and_after_one_missed_ping() {
    let name: Multiaddr = "/dns/nas/tcp/4747".parse().unwrap();
    let mut test = Test::start(StoredSpaces::default(), vec![name.clone()]);
    let resolved = Command::SetAddresses(name.clone(), Ok(vec![address()]));
    test.handle(Input::Command(CallId(0), resolved));
    assert!(!test.state.is_answering(&name, test.now));

    test.link(PeerId::random(), OWN_KEY, 0);
    for (seconds, is_answering) in [(7, true), (2, false)] {
        test.wait(Duration::from_secs(seconds));
        assert_eq!(test.state.is_answering(&name, test.now), is_answering);
    }
}

#[test]
fn a_peer_is_greeted_again_when_another_connection_takes_over_its_link() {
    let mut test = Test::new();
    let mut ids = std::iter::repeat_with(PeerId::random);
    let peer = ids.find(|id| *id < test.state.id()).unwrap();
    test.link(peer, OWN_KEY, 0);
    test.handle(Input::Connected(Connected {
        peer,
        connection: ConnectionId(1),
        remote: address(),
        dial: None,
        key: Some(OWN_KEY),
    }));

    let outputs = test.handle(Input::Closed {
        peer,
        connection: CONNECTION,
        reason: "closed".into(),
    });
    assert!(
        outputs
            .iter()
            .any(|output| matches!(output, Output::Network(Action::Greet(_))))
    );
}
