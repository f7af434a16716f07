//! Wire format tests: golden bytes for every message, and input that the decoder must reject.

use std::fmt::Write;

use consilience_crdt::model::codec::{
    Assembler, EVENT_VERSIONS, FRAME_MAX, HEADER, Malformed, decode, encode, frames,
};
use consilience_crdt::model::merkle::Prefix;
use consilience_crdt::model::{
    Actor, Change, Content, Digest, Dot, Embedding, Entries, Event, Hash4, Key, NewDescription,
    PatternId, Ratio,
};
use consilience_crdt::replica::{
    Abridgement, BatchOutcome, EventHashes, Listing, Piece, Request, Response, State, VersionRow,
};
use consilience_sim::Random;

use crate::support::{
    assert_golden, describe, episodes, label, metadata, observe, pattern, replica, seeds, text,
    vector,
};

fn events() -> Vec<Event> {
    let mut replica = replica(1);
    let changes = [
        observe("rain", &["walk", "run"], "walks after rain", &[0.5, -0.25]),
        Change::CiteMissing(pattern("rain"), episodes(&["swim"])),
        Change::Retract(pattern("rain"), episodes(&["run"])),
        observe("rain", &["walk"], "rain", &[0.5, -0.25]),
        Change::Remove(pattern("rain")),
    ];
    changes
        .iter()
        .flat_map(|change| replica.write(change, 1_700_000_000_000).unwrap())
        .collect()
}

/// Events that format 1 cannot express.
fn described() -> Vec<Event> {
    let mut replica = replica(3);
    let both = NewDescription {
        text: text("It rains.\n").text,
        ..vector(&[0.5])
    };
    let changes = [
        observe("rain", &["e"], "rain", &[0.5]),
        describe("rain", 1, label("showers")),
        describe("rain", 1, both),
    ];
    let events = changes
        .iter()
        .flat_map(|change| replica.write(change, 1_700_000_000_000).unwrap());
    events.skip(1).collect()
}

/// Events that format 2 cannot express.
fn with_metadata() -> Vec<Event> {
    let mut replica = replica(4);
    let text_and_metadata = NewDescription {
        text: text("It rains.").text,
        ..metadata(r#"{"a": [1, 0.1]}"#)
    };
    let Change::Observe(mut rated) = describe("rain", 1, label("rain")) else {
        unreachable!()
    };
    rated.opinion = Some((None, Ratio::ONE));
    let changes = [
        describe("rain", 1, text_and_metadata),
        describe("rain", 1, text("It pours.")),
        describe("rain", 1, metadata("{}")),
        Change::Observe(rated),
    ];
    let events = changes
        .iter()
        .flat_map(|change| replica.write(change, 1_700_000_000_000));
    events.flatten().collect()
}

fn requests() -> Vec<Request> {
    let key = Digest([7; 16]);
    let row = VersionRow {
        actor: Actor(5),
        events: 300,
        hash: Hash4(9),
    };
    let node = Prefix::default().child(15).child(3);
    vec![
        Request::Versions(vec![row, row]),
        Request::Pull {
            root: Some(key),
            versions: vec![row],
            equal_buckets: Vec::new(),
        },
        Request::Compare {
            levels: 1,
            nodes: vec![node.clone()],
            digests: vec![1; 128],
        },
        Request::Fetch(vec![Listing {
            node,
            digests: vec![2; 16],
        }]),
        Request::Get(vec![key]),
        Request::Contents(vec![(key, key)]),
        Request::Finish {
            since: 70_000,
            patterns: vec![key],
            may_abridge: false,
        },
        Request::Check {
            versions: u64::MAX,
            root: Some(1 << 60),
        },
        Request::Pull {
            root: Some(key),
            versions: vec![row],
            equal_buckets: vec![0b101],
        },
        Request::FetchAbridged(vec![Listing {
            node: Prefix::default(),
            digests: vec![2; 8],
        }]),
        Request::Finish {
            since: 70_000,
            patterns: vec![key],
            may_abridge: true,
        },
        Request::Doubtful,
    ]
}

fn responses() -> Vec<Response> {
    let key: Key = Digest([7; 16]);
    let row = VersionRow {
        actor: Actor(5),
        events: 300,
        hash: Hash4(9),
    };
    let embeddings = [
        Embedding::f32(&[0.5]).unwrap(),
        Embedding::int8(&[0.5, -1.0]).unwrap(),
    ];
    let contents = embeddings.map(Content::Embedding).to_vec();
    let first = &events()[0];
    let entries: Entries = [(first.dot.clone(), first.writes.clone())]
        .into_iter()
        .collect();
    let state = State {
        pattern: pattern("rain"),
        entries,
        contents: contents.clone(),
    };
    let hashes = EventHashes {
        actor: Actor(5),
        after: 2,
        hashes: vec![Hash4(1), Hash4(70_000)],
    };
    vec![
        Response::Equal,
        Response::Events(events().iter().flat_map(encode).collect()),
        Response::Done { has_all: true },
        Response::Forks(vec![Actor(6)]),
        Response::CompareTrees { is_damaged: true },
        Response::Busy,
        Response::Differ {
            position: 9,
            nodes: vec![1, 128],
        },
        Response::States(encode(&Piece {
            state: state.clone(),
            continues: false,
            abridgement: None,
        })),
        Response::Missing {
            nothing: vec![key],
            lost: vec![key],
        },
        Response::Unmatched(vec![3]),
        Response::Contents(contents.into_iter().map(Some).chain([None]).collect()),
        Response::Versions(vec![row]),
        Response::Hashes(vec![hashes]),
        Response::Finished {
            has_lost_records: true,
        },
        Response::Again(70_000),
        Response::Buckets(vec![3; 16]),
        Response::Abridged {
            pieces: encode(&Piece {
                state,
                continues: false,
                abridgement: Some(Abridgement {
                    digest: key,
                    omitted: vec![1],
                }),
            }),
            omitted_bytes: 300,
        },
        Response::Doubtful(Some([(Actor(5), 2..300)].into())),
    ]
}

#[test]
fn messages_match_their_golden_bytes() {
    let mut text = String::new();
    let mut add = |name: String, frames: Vec<Vec<u8>>| {
        let name = name
            .split([' ', '(', '{'])
            .next()
            .unwrap_or_default()
            .to_owned();
        let hex = frames.concat().iter().fold(String::new(), |mut hex, byte| {
            write!(hex, "{byte:02x}").unwrap();
            hex
        });
        writeln!(text, "{name} {hex}").unwrap();
    };

    for event in &events() {
        add(format!("{event:?}"), vec![encode(event)]);
    }
    for event in &described() {
        add(format!("{event:?}"), vec![encode(event)]);
    }
    for event in &with_metadata() {
        add(format!("{event:?}"), vec![encode(event)]);
    }
    for request in &requests() {
        add(format!("{request:?}"), frames(request));
    }
    for response in &responses() {
        add(format!("{response:?}"), frames(response));
    }

    assert_golden("wire.txt", &text);
}

/// Versions of the LZ4 encoder choose different matches for the same bytes.
#[test]
fn a_frame_that_an_earlier_version_has_compressed_is_read() {
    let hex = "\
        ee000000010168010000f02c81a165c501629692cf910a2dec89025cc10100a47261696e9392a372756ea477\
        616c6b9501ce30000000ce4000000002cf0000018bcfe5680093b01c008073206166746572203300f712c410\
        ed3891e18d2cc76f127e09e1e328a91c028081a166c4080000003f000080be66006202ced13ec3fa6a00a791\
        a47377696dc0c080c087006203ce388c2c8f21004690c0c0813b002101923c005081a1739391a40028c2c238\
        006204ce0d55aaf438001f91bf00090123000fb300000e6a0028a16161006105ce24800ac53e00569390c0c0\
        829900210292b40026a1611300a00492ce24800ac5a161c0";
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    let frame: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();

    let response: Response = Assembler::default().push(&frame).unwrap().unwrap();
    assert!(matches!(response, Response::Events(_)));
    assert!(responses().contains(&response));
}

#[test]
fn changes_from_a_newer_version_are_reported() {
    let mut replica = replica(2);
    let events = events();
    // Events use the oldest version that can express them, so that older nodes can read them.
    assert!(
        events
            .iter()
            .all(|event| encode(event)[0] == EVENT_VERSIONS[0])
    );
    assert!(
        described()
            .iter()
            .all(|event| encode(event)[0] == EVENT_VERSIONS[1])
    );
    assert_eq!(encode(&with_metadata()[0])[0], EVENT_VERSIONS[2]);

    let error = replica
        .apply_all(&[EVENT_VERSIONS[2] + 1, 1, 2])
        .unwrap_err()
        .to_string();
    assert!(error.contains("a newer version"), "{error}");
    assert_eq!(
        replica.apply_all(&encode(&events[0])).unwrap(),
        BatchOutcome::All
    );
}

#[test]
fn messages_round_trip() {
    for request in requests() {
        let frame = frames(&request).remove(0);
        assert_eq!(Assembler::default().push(&frame), Ok(Some(request)));
    }

    // A message that spans several frames.
    let long = Response::Events(vec![1; 3 * FRAME_MAX]);
    let mut assembler = Assembler::default();
    let received: Vec<Option<Response>> = frames(&long)
        .iter()
        .map(|frame| assembler.push(frame).unwrap())
        .collect();
    assert_eq!(received, [None, None, None, Some(long)]);
}

#[test]
fn only_canonical_bytes_are_accepted() {
    let event = &events()[0];
    let bytes = encode(event);
    assert_eq!(decode::<Event>(&bytes).as_ref(), Ok(event));

    // An overlong encoding of the dot's `counter`.
    let offset = 11;
    assert_eq!(bytes[offset], 1);
    let wide = [&bytes[..offset], &[0xcc, 1], &bytes[offset + 1..]].concat();
    let to_message = |error: Malformed| error.to_string();
    let result = decode::<Event>(&wide).map_err(to_message);
    assert_eq!(
        result.unwrap_err(),
        "malformed Event: not canonically encoded"
    );

    // A set whose elements are out of order.
    let swapped = encode(&["b", "a"]);
    let set = decode::<std::collections::BTreeSet<String>>(&swapped).map_err(to_message);
    assert_eq!(
        set.unwrap_err(),
        "malformed BTreeSet: not canonically encoded"
    );

    let longer = [bytes, vec![0]].concat();
    let result = decode::<Event>(&longer).map_err(to_message);
    assert_eq!(
        result.unwrap_err(),
        "malformed Event: 1 extra bytes at the end"
    );

    let empty = decode::<PatternId>(&encode(&""));
    let message = "malformed PatternId: pattern id is empty (1 to 256 bytes allowed)";
    assert_eq!(empty.unwrap_err().to_string(), message);
}

#[test]
fn a_version_mismatch_is_reported() {
    let mut frame = frames(&Request::Get(Vec::new())).remove(0);
    frame[4] = 2;
    let error = Assembler::default().push::<Request>(&frame).unwrap_err();
    assert_eq!(
        error.to_string(),
        "wire version 2 is not supported (this is version 1)"
    );
}

#[test]
fn corrupt_messages_are_handled_safely() {
    seeds(1, 1).for_each(decode_corrupt_messages);
}

fn decode_corrupt_messages(seed: u64) {
    let mut random = Random::new(seed);
    let good: Vec<Vec<u8>> = requests()
        .iter()
        .flat_map(frames)
        .chain(responses().iter().flat_map(frames))
        .collect();
    let mut refused = 0;
    for _ in 0..20_000 {
        let mut frame = good[random.below(good.len())].clone();
        for _ in 0..=random.below(3) {
            let offset = random.below(frame.len());
            frame[offset] = random.number().to_le_bytes()[0];
        }
        if random.percent(20) {
            frame.truncate(random.below(frame.len() + 1));
        }
        if let Some(length) = frame.len().checked_sub(HEADER) {
            // Correct the length, so that corruption in the body reaches the decoder.
            frame[..4].copy_from_slice(&u32::try_from(length).unwrap().to_le_bytes());
        }

        let request = Assembler::default().push::<Request>(&frame);
        let response = Assembler::default().push::<Response>(&frame);
        refused += u32::from(request.is_err() && response.is_err());
        // An accepted message must survive a round trip.
        if let Ok(Some(request)) = request {
            let again = frames(&request).concat();
            assert_eq!(Assembler::default().push(&again), Ok(Some(request)));
        }
    }
    assert!(refused > 0);

    let dot = Dot {
        actor: Actor(1),
        counter: 1,
    };
    assert_eq!(decode(&encode(&dot)), Ok(dot));
}
