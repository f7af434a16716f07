//! Polls and batches, as they appear on the wire.

use consilience_crdt::model::{Actor, Content, Digest, Event, Hash4, Text, Versions};
use consilience_crdt::replica::{Client, Next, Response, VersionRow};
use libp2p::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::*;
use crate::net::proto::wire::{Availability, BATCH_SPACES_MAX, Offer};
use crate::net::transport::channel::{ROWS_MAX, receive_frame};
use crate::net::transport::outbound::batch::BATCH_TIME;

const LIMIT: Duration = Duration::from_secs(60);

/// One end of a sync stream.
struct Wire(Stream);

impl Wire {
    async fn send(&mut self, message: impl Serialize) {
        let frames = codec::frames_with(&message, COMPRESSION);
        self.0.write_all(&frames.concat()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    async fn receive<T: Serialize + DeserializeOwned>(&mut self) -> T {
        let frame = receive_frame(&mut self.0, LIMIT, LIMIT).await.unwrap();
        let mut assembler = codec::Assembler::new(COMPRESSION);
        assembler.push(&frame).unwrap().unwrap()
    }

    async fn offer(&mut self, spaces: &[SpaceName]) {
        self.send(StreamMessage::Hello(Hello::default())).await;
        self.change(spaces, Availability::Used).await;
    }

    async fn change(&mut self, spaces: &[SpaceName], availability: Availability) {
        let changes = spaces.iter().map(|space| (space.clone(), availability));
        let offer = Offer {
            changes: changes.collect(),
            is_complete: true,
        };
        self.send(StreamMessage::Offer(offer)).await;
    }

    async fn poll(&mut self) -> Vec<SpaceName> {
        self.send(StreamMessage::Poll).await;
        self.receive().await
    }

    /// Receives the next message that needs an answer.
    async fn next_request(&mut self) -> StreamMessage {
        loop {
            match self.receive().await {
                StreamMessage::Hello(_) | StreamMessage::Offer(_) | StreamMessage::Control(_) => {}
                request => return request,
            }
        }
    }
}

/// Connects as a peer. Returns the stream on which the peer asks, and the one on which it answers.
async fn link(ticket: &Ticket) -> (Wire, Wire) {
    let mut swarm = member(ticket, &Keypair::generate_ed25519());
    // The node disconnects a peer without topics.
    let topic = gossipsub::IdentTopic::new("t".repeat(32));
    swarm
        .behaviour_mut()
        .gossip
        .as_mut()
        .unwrap()
        .subscribe(&topic)
        .unwrap();
    let mut control = swarm.behaviour().streams.new_control();
    let mut incoming = control.accept(PROTOCOL).unwrap();
    tokio::spawn(swarm.for_each(|_| async {}));

    let (_, inbound) = timeout(LIMIT, incoming.next()).await.unwrap().unwrap();
    let outbound = control.open_stream(ticket.peer, PROTOCOL).await.unwrap();
    (Wire(outbound), Wire(inbound))
}

fn names(count: usize) -> Vec<SpaceName> {
    let name = |number| SpaceName::new(&format!("s{number:04}")).unwrap();
    (0..count).map(name).collect()
}

fn write(store: &Store, spaces: &[SpaceName], pattern: &str) {
    for space in spaces {
        store
            .space(space)
            .unwrap()
            .cite(pattern, ["episode"])
            .unwrap();
    }
}

fn pulls(spaces: &[SpaceName]) -> StreamMessage {
    let pull = Request::Pull {
        root: Some(Digest::default()),
        versions: Vec::new(),
        equal_buckets: Vec::new(),
    };
    StreamMessage::Batch(
        spaces
            .iter()
            .map(|space| (space.clone(), pull.clone()))
            .collect(),
    )
}

/// Waits until the status of a peer has a failure that contains `reason`.
async fn expect_failure(store: &Store, reason: &str) {
    let has_reason = |peer: &PeerStatus| peer.failure.iter().any(|text| text.contains(reason));
    let reported = async {
        while !store.cluster().peers().unwrap().iter().any(has_reason) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(LIMIT, reported).await.expect(reason);
}

#[test]
fn a_poll_reveals_only_spaces_that_are_replicated_to_the_peer() {
    let (store, ticket) = start();
    let spaces = ["shared", "paused", "abandoned", "unwanted", ".private"];
    let spaces = spaces.map(|name| SpaceName::new(name).unwrap());
    write(&store, &spaces, "first");

    runtime().block_on(async {
        let (mut wire, _inbound) = link(&ticket).await;
        wire.offer(&spaces[..3]).await;
        wire.send(pulls(&spaces[..3])).await;
        assert_eq!(wire.receive::<Vec<usize>>().await, [2; 3]);
        for _ in 0..6 {
            wire.receive::<Response>().await;
        }
        assert_eq!(
            wire.poll().await,
            [] as [consilience_crdt::model::SpaceName; 0]
        );

        store.cluster().pause_space("paused").unwrap();
        write(&store, &spaces, "second");
        wire.change(&spaces[2..3], Availability::Withdrawn).await;
        assert_eq!(wire.poll().await, spaces[..1]);

        // A change that was withheld is not forgotten, and guessing a name does not help.
        wire.change(&spaces[..1], Availability::Withdrawn).await;
        wire.offer(&spaces[1..]).await;
        assert_eq!(wire.poll().await, spaces[2..3]);
    });
}

/// Otherwise `wait` would miss the writes to a space whose last pull was only a check.
#[test]
fn a_poll_reports_a_change_after_a_matching_check() {
    let (store, ticket) = start();
    let spaces = names(1);
    write(&store, &spaces, "first");
    let writer = store.local().unwrap().writer.clone();
    let first = writer.run(&spaces[0], |replica| Client::default().pull(replica));
    let Next::Send(mut requests) = first.unwrap() else {
        panic!("no request")
    };

    runtime().block_on(async {
        let (mut wire, _inbound) = link(&ticket).await;
        wire.offer(&spaces).await;
        let check = requests.remove(0);
        assert!(matches!(check, Request::Check { .. }));
        wire.send(StreamMessage::Request(spaces[0].clone(), check))
            .await;
        assert_eq!(wire.receive::<Response>().await, Response::Equal);
        assert_eq!(
            wire.poll().await,
            [] as [consilience_crdt::model::SpaceName; 0]
        );

        write(&store, &spaces, "second");
        assert_eq!(wire.poll().await, spaces);
    });
}

/// A pull that is deferred after each check would never get its events.
#[test]
fn pulls_keep_their_turn_and_order_after_a_slow_check() {
    let (store, ticket) = start();
    let spaces = names(3);
    // An empty replica needs no check.
    store.space(&spaces[0]).unwrap();
    write(&store, &spaces[1..2], "pattern");
    store.space(&spaces[2]).unwrap();

    runtime().block_on(async {
        let (mut outbound, mut wire) = link(&ticket).await;
        outbound.offer(&spaces).await;
        let first = wire.next_request().await;
        assert!(
            matches!(first, StreamMessage::Request(_, Request::Check { .. })),
            "{first:?}"
        );

        sleep(BATCH_TIME * 3 / 2).await;
        wire.send(Response::Buckets(vec![0; 8])).await;
        let StreamMessage::Batch(second) = wire.next_request().await else {
            panic!("no batch")
        };
        assert!(
            second
                .iter()
                .all(|(_, request)| matches!(request, Request::Pull { .. }))
        );
        assert!(second.iter().map(|(space, _)| space).eq(&spaces));
    });
}

#[test]
fn a_peer_that_sends_an_invalid_batch_is_rejected() {
    let unanswerable = vec![(names(1).remove(0), Request::Versions(Vec::new()))];
    for batch in [
        pulls(&[]),
        pulls(&names(BATCH_SPACES_MAX + 1)),
        pulls(&[names(1), names(1)].concat()),
        StreamMessage::Batch(unanswerable),
    ] {
        let (store, ticket) = start();
        runtime().block_on(async {
            let (mut wire, _inbound) = link(&ticket).await;
            wire.send(batch).await;
            expect_failure(&store, "invalid batch").await;
        });
    }
}

#[test]
fn a_peer_that_answers_a_batch_wrongly_is_rejected() {
    let events = |bytes| Response::Events(vec![0; bytes]);
    for (counts, responses) in [
        (vec![], vec![]),
        (vec![0], vec![]),
        (vec![1, 1, 1], vec![]),
        (vec![2], vec![Response::Equal; 2]),
        (vec![1, 1], vec![events(0), Response::Equal]),
        (vec![u32::MAX], vec![events(codec::FRAME_MAX); 4]),
    ] {
        let (store, ticket) = start();
        // Empty replicas need no check, so the first batch asks for events.
        for space in names(2) {
            store.space(space).unwrap();
        }
        runtime().block_on(async {
            let (mut outbound, mut wire) = link(&ticket).await;
            outbound.offer(&names(2)).await;
            assert!(matches!(wire.next_request().await, StreamMessage::Batch(_)));
            wire.send(counts).await;
            for response in responses {
                wire.send(response).await;
            }
            expect_failure(&store, "invalid answer").await;
        });
    }
}

#[test]
fn a_long_pull_is_applied_in_order_up_to_a_forged_event() {
    let source = Store::in_memory().unwrap();
    let notes = (0..20).map(|number| crate::Observation::new(format!("p{number}")).text("true"));
    source
        .space(&names(1)[0])
        .unwrap()
        .observe_all(notes)
        .unwrap();
    let writer = source.local().unwrap().writer.clone();
    let encoded = writer.run(&names(1)[0], |replica| {
        replica.events_since(&Versions::new())
    });
    let encoded = encoded.unwrap().unwrap();
    let mut events: Vec<Event> = codec::Sequence::new(&encoded).flatten().collect();
    events[19].contents = vec![Content::Text(Text::new("forged").unwrap())];

    let (store, ticket) = start();
    write(&store, &names(1), "own");
    runtime().block_on(async {
        let (mut outbound, mut wire) = link(&ticket).await;
        outbound.offer(&names(1)).await;
        wire.next_request().await;
        wire.send(Response::Buckets(vec![0; 8])).await;
        wire.next_request().await;
        for pair in events.chunks(2) {
            let frame = pair.iter().flat_map(codec::encode).collect();
            wire.send(Response::Events(frame)).await;
        }
        expect_failure(&store, "does not match its digest").await;
    });

    let space = store.space(&names(1)[0]).unwrap();
    for number in 0..20 {
        assert_eq!(
            space.get(format!("p{number}")).unwrap().is_some(),
            number < 19
        );
    }
}

#[test]
#[ignore = "slow"]
fn too_many_unknown_rows_postpone_a_space_until_this_node_has_caught_up() {
    const ROWS: usize = 4096;
    let store = Store::in_memory().unwrap();
    let spaces = names(ROWS_MAX / ROWS + 1);
    for space in &spaces {
        store.space(space).unwrap();
    }
    let ticket = connect(&store);
    let pull = |space: &SpaceName, rows| {
        let row = |actor| VersionRow {
            actor: Actor(actor),
            events: 1,
            hash: Hash4::UNKNOWN,
        };
        let versions = (0..).take(rows).map(row).collect();
        StreamMessage::Request(
            space.clone(),
            Request::Pull {
                root: Some(Digest::default()),
                versions,
                equal_buckets: Vec::new(),
            },
        )
    };

    runtime().block_on(async {
        let (mut wire, _inbound) = link(&ticket).await;
        for space in &spaces {
            wire.send(pull(space, ROWS)).await;
            let is_busy = wire.receive::<Response>().await == Response::Busy;
            assert_eq!(is_busy, Some(space) == spaces.last());
        }
        wire.send(pull(&spaces[0], 0)).await;
        assert_eq!(
            wire.receive::<Response>().await,
            Response::Done { has_all: false }
        );

        let caught_up = store.writer().unwrap().run(&spaces[0], |replica| {
            for actor in (0..).take(ROWS).map(Actor) {
                replica.apply(&Event {
                    dot: consilience_crdt::model::Dot { actor, counter: 1 },
                    previous: Hash4::UNKNOWN,
                    pattern: "p".try_into().unwrap(),
                    writes: consilience_crdt::model::Entry::default(),
                    removes: [].into(),
                    contents: Vec::new(),
                })?;
            }
            Ok(())
        });
        caught_up.unwrap();
        wire.send(pull(&spaces[0], 0)).await;
        assert!(receive_frame(&mut wire.0, LIMIT, LIMIT).await.is_err());
    });
}
