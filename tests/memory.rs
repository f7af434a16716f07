//! Bounds the memory that a malicious peer can make a replica allocate, and the memory used for
//! large files and a large index.
//!
//! This is a separate test binary because it measures all allocations of the process.
#![allow(clippy::unwrap_used, missing_docs)]

use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::sync::{Arc, Mutex};

use consilience::Store;
use consilience::storage::{Index, SledIndex};
use consilience_crdt::model::codec::{Assembler, FRAME_MAX, WIRE_VERSION, encode, frames};
use consilience_crdt::model::{
    Actor, Dot, EPISODES_MAX, Entry, EpisodeId, Hash4, PatternId, ReplicaId,
};
use consilience_crdt::replica::{
    Client, Memory, Piece, Replica, Request, Response, Server, State, Storage, VersionRow,
};
use consilience_sim::Random;
use peak_alloc::PeakAlloc;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

const LIMIT_MIB: f64 = 64.0;

fn replica() -> Replica<Memory> {
    Replica::open("space", ReplicaId(1), Memory::default(), Box::new(|| 4)).unwrap()
}

/// Runs `attack` and returns its peak memory use, in MiB.
fn peak(attack: impl FnOnce()) -> f64 {
    static MEASUREMENT_LOCK: Mutex<()> = Mutex::new(());
    let _guard = MEASUREMENT_LOCK.lock();
    let before = ALLOCATOR.current_usage_as_mb();
    ALLOCATOR.reset_peak_usage();
    attack();
    f64::from(ALLOCATOR.peak_usage_as_mb() - before)
}

/// A peer sends version vector entries for new actors until it is rejected.
fn endless_versions() {
    let mut replica = replica();
    let mut server = Server::default();
    let mut random = Random::new(1);
    for _ in 0..1_000 {
        let row = |_| VersionRow {
            actor: Actor(random.number()),
            events: 1,
            hash: Hash4(1),
        };
        let request = Request::Versions((0..10_000).map(row).collect());
        if server.receive(&mut replica, request).is_err() {
            return;
        }
    }
    panic!("10 million writers were accepted");
}

/// Sends a 4 MiB event that cites as many episodes as possible.
fn tiny_episodes() {
    let count: u32 = 830_000;
    // [dot, previous, pattern, [episodes, nil, nil], {}, nil]
    let mut event = vec![0x96, 0x92, 1, 1, 0, 0xa1, b'p', 0x93, 0xdd];
    event.extend(count.to_be_bytes());
    for number in 0..count {
        // 4 characters with 6 bits each.
        let digit = |shift: u32| u8::try_from(number >> shift & 63).unwrap() + b'0';
        event.extend([0xa4, digit(18), digit(12), digit(6), digit(0)]);
    }
    event.extend([0xc0, 0xc0, 0x80, 0xc0]);

    let mut replica = replica();
    let mut client = Client::default();
    client.pull(&replica).unwrap();
    assert!(
        client
            .receive(&mut replica, Response::Events(event))
            .is_err()
    );
}

/// Sends a 4 MiB message with a list that claims to have 4 billion elements.
fn forged_length() {
    let list = [
        [0x81, 0xa1, b'g', 0xdd, 255, 255, 255, 255].as_slice(),
        &vec![0xc4; 4_000_000],
    ]
    .concat();
    let mut assembler = Assembler::default();
    let mut chunks = list.chunks(FRAME_MAX).peekable();
    while let Some(chunk) = chunks.next() {
        let continues = chunks.peek().is_some();
        let length = u32::try_from(chunk.len()).unwrap().to_le_bytes();
        let header = [length.as_slice(), &[WIRE_VERSION, 2 * u8::from(continues)]].concat();
        let result = assembler.push::<Request>(&[header.as_slice(), chunk].concat());
        assert_eq!(result.is_err(), !continues, "{result:?}");
    }
}

/// Sends a pattern state with `count` entries in pieces, and returns whether it was accepted.
fn send_entries(count: usize) -> bool {
    let mut replica = replica();
    let mut client = Client::default();
    client.pull(&replica).unwrap();
    let catch_up = Response::CompareTrees { is_damaged: false };
    client.receive(&mut replica, catch_up).unwrap();
    let no_damage_flag = Response::Unmatched(Vec::new());
    client.receive(&mut replica, no_damage_flag).unwrap();

    let mut random = Random::new(1);
    for sent in (0..count).step_by(4_096) {
        let mut entry = |_| {
            let dot = Dot {
                actor: Actor(random.number()),
                counter: 1,
            };
            (
                dot,
                Entry {
                    episodes: [EpisodeId::new("e").unwrap()].into(),
                    ..Entry::default()
                },
            )
        };
        let entries = (0..4_096).map(&mut entry).collect();
        let pattern = PatternId::new("p").unwrap();
        let state = State {
            pattern,
            entries,
            contents: Vec::new(),
        };
        let piece = encode(&Piece {
            abridgement: None,
            state,
            continues: sent + 4_096 < count,
        });
        client
            .receive(&mut replica, Response::States(piece))
            .unwrap();
    }
    replica.storage().log_end() == 1
}

/// Sends the largest state that two replicas can create, one episode at a time, within the limits.
fn large_state() {
    assert!(send_entries(2 * EPISODES_MAX));
}

fn huge_state() {
    assert!(!send_entries(1_000_000));
}

#[test]
#[ignore = "slow"]
fn an_attack_takes_at_most_64_mib() {
    // Warm up by encoding a valid message.
    assert_eq!(frames(&Request::Get(Vec::new())).len(), 1);

    let attacks: [(&str, fn()); 5] = [
        ("a version vector without end", endless_versions),
        ("an event with a million episodes", tiny_episodes),
        ("a list with a false length", forged_length),
        ("the largest honest state", large_state),
        ("a state of a million entries", huge_state),
    ];

    let peaks = attacks.map(|(name, attack)| (name, peak(attack)));
    for (name, peak) in &peaks {
        println!("{peak:>6.1} MiB  {name}");
    }
    let worst = peaks.iter().find(|(_, peak)| *peak > LIMIT_MIB);
    assert!(worst.is_none(), "{worst:?}");
}

#[test]
#[ignore = "slow"]
fn a_large_index_does_not_stay_in_memory() {
    let folder = tempfile::tempdir().unwrap();
    let row = |number: u32| -> (Arc<[u8]>, _) {
        (
            number.to_be_bytes().as_slice().into(),
            Some(vec![7; 1_000].into()),
        )
    };
    let peak = peak(|| {
        let index = SledIndex::open(&folder.path().join("index")).unwrap();
        for first in (0..400_000).step_by(1_000) {
            index
                .apply(&(first..first + 1_000).map(row).collect())
                .unwrap();
        }
        assert_eq!(
            index.get(&7_u32.to_be_bytes()).unwrap().unwrap().len(),
            1_000
        );
    });
    println!("{peak:>6.1} MiB  an index of 400 MB");
    assert!(peak < 200.0);
}

/// Every way of reading or writing a 96 MB file must use less memory than the file's size.
#[test]
#[ignore = "slow"]
fn loads_and_dumps_are_streamed() {
    const PATTERNS: usize = 1600;
    let folder = tempfile::tempdir().unwrap();
    let [observations, dump] = ["observations", "dump"].map(|name| folder.path().join(name));
    let mut file = BufWriter::new(File::create(&observations).unwrap());
    for number in 0..PATTERNS {
        let text = format!("{number:060000}");
        writeln!(file, r#"{{"pattern":"{number}","text":"{text}"}}"#).unwrap();
    }
    file.into_inner().unwrap();

    let read = |path| BufReader::new(File::open(path).unwrap());
    let open = |name| Store::open(folder.path().join(name)).unwrap();
    let steps: [(&str, &dyn Fn()); 5] = [
        ("load observations", &|| {
            let loaded = open("a")
                .load_observations(&mut read(&observations), None)
                .unwrap();
            assert_eq!(loaded[0].changed, PATTERNS);
        }),
        ("dump", &|| {
            open("a")
                .dump(&mut BufWriter::new(File::create(&dump).unwrap()))
                .unwrap();
        }),
        ("load", &|| {
            assert_eq!(
                open("b").load(&mut read(&dump), None).unwrap()[0].changed,
                PATTERNS
            );
        }),
        ("restore", &|| {
            assert_eq!(
                open("c").restore(&mut read(&dump), None).unwrap()[0].changed,
                PATTERNS
            );
        }),
        ("read a dump without a store", &|| {
            let store = Store::from_dump(&mut read(&dump)).unwrap();
            let [a, b] = [&store, &open("a")]
                .map(|s| s.space("default").unwrap().replication().root().unwrap());
            assert_eq!(a, b);
        }),
    ];

    let peaks = steps.map(|(name, step)| (name, peak(step)));
    for (name, peak) in &peaks {
        println!("{peak:>6.1} MiB  {name}");
    }
    let worst = peaks.iter().find(|(_, peak)| *peak > LIMIT_MIB);
    assert!(worst.is_none(), "{worst:?}");
}
