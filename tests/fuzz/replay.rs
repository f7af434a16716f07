//! Runs the fuzz targets on their corpora, and on the files that this version writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consilience::{Observation, Store};
use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::replica::Record;
use consilience_sim::sealed;

use super::log_files;
use super::targets::remotes::{KEY, SEPARATOR, exchange};

/// The name of a target, and an input for it.
type Sample = (&'static str, Vec<u8>);
type Target = fn(&[u8]);

const TARGETS: &[(&str, Target)] = &[
    ("frames", super::frames),
    #[cfg(feature = "net")]
    ("streams", super::streams),
    ("events", super::events),
    ("log", super::log),
    ("dumps", super::dumps),
    #[cfg(feature = "net")]
    ("tickets", super::tickets),
    ("remotes", super::remotes),
    ("filters", super::filters),
];

#[test]
#[ignore = "slow, but part of .ci/run"]
fn fuzz_targets_accept_their_corpora() {
    for (name, target) in TARGETS {
        for input in files_in(&corpus(name)) {
            println!("{}", input.display());
            target(&fs::read(input).unwrap());
        }
    }
}

/// `CONSILIENCE_GOLDEN=corpus` also adds the files to the corpora.
#[test]
fn fuzz_targets_accept_current_files() {
    let mut samples = store_files();
    #[cfg(feature = "net")]
    samples.extend(tickets());

    if std::env::var("CONSILIENCE_GOLDEN").is_ok_and(|value| value == "corpus") {
        for (name, input) in &samples {
            fs::write(corpus(name).join(digest(input).to_string()), input).unwrap();
        }
    }
    for (name, target) in TARGETS {
        for (_, input) in samples.iter().filter(|(of, _)| of == name) {
            target(input);
        }
    }
}

fn corpus(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fuzz/corpus")
        .join(target)
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// The files of a store after each of some steps, which together write every kind of value.
fn store_files() -> Vec<Sample> {
    let [directory, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = Store::open(directory.path()).unwrap();
    let space = store.space("space").unwrap();
    let mut samples = Vec::new();
    let mut take_samples = || {
        exchange(&store, folder.path()).unwrap();
        let files = files_in(folder.path()).into_iter();
        let files = files.filter_map(|file| sealed::open(&KEY, &fs::read(file).unwrap()));
        samples.push(("remotes", files.collect::<Vec<_>>().join(SEPARATOR)));

        let mut dump = Vec::new();
        store.dump(&mut dump).unwrap();
        samples.push(("dumps", dump));

        let log = log_of(directory.path());
        samples.push(("events", events_in(&log)));
        samples.push(("log", log));
    };

    let rain = Observation::new("rain")
        .episodes(["a", "b"])
        .confidence(0.5);
    let fields = serde_json::json!({"a": [1]});
    space
        .observe(rain.text("it rains").metadata(fields))
        .unwrap();
    take_samples();

    let sun = Observation::new("sun")
        .episodes(["c", "d"])
        .quote("c", "warm");
    let run = [sun.embedding("sun", &[0.5, 1.0]).int8()];
    assert_eq!(
        space.feed("engine").unwrap().report(run).unwrap().changed,
        1
    );
    space.retract("sun", ["d"]).unwrap();
    take_samples();

    space.erase(["rain"], Duration::ZERO).unwrap();
    take_samples();

    let peer = Store::in_memory().unwrap();
    let mut dump = Vec::new();
    peer.space("other").unwrap().cite("fog", ["e"]).unwrap();
    peer.dump(&mut dump).unwrap();
    store.load(&mut dump.as_slice(), None).unwrap();
    #[cfg(feature = "net")]
    store.cluster().force_drop_space("space").unwrap();
    take_samples();
    samples
}

/// The records of a store, without the zeros that are preallocated after them.
fn log_of(store: &Path) -> Vec<u8> {
    let mut log = Vec::new();
    for file in files_in(&store.join("log")) {
        let bytes = fs::read(&file).unwrap();
        let mut rest = bytes.as_slice();
        while let Some(header) = rest.first_chunk::<12>()
            && *header != [0; 12]
            && !file.ends_with("next")
        {
            let length = header.len() + usize::from(u16::from_le_bytes([header[0], header[1]]));
            log.extend(rest.split_off(..length).unwrap());
        }
    }
    log
}

fn events_in(log: &[u8]) -> Vec<u8> {
    let mut events = Vec::new();
    for body in log_files(log).unwrap().1 {
        if let Ok(Record::Event { event, .. }) = consilience_crdt::model::codec::decode(body) {
            events.extend(encode(&event));
        }
    }
    events
}

/// A ticket of each kind, as text and as its fields.
#[cfg(feature = "net")]
fn tickets() -> Vec<Sample> {
    use consilience::SharedKey;
    use consilience::net::proto::{ClusterKey, SharedTicket, Ticket};

    use super::targets::tickets::{CHECKSUM_LENGTH, PREFIX};

    let ordinary = Ticket {
        key: ClusterKey(KEY),
        peer: "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA"
            .parse()
            .unwrap(),
        addresses: vec!["/ip4/192.0.2.1/tcp/7".parse().unwrap()],
    };
    let shared = SharedTicket {
        key: SharedKey::generate("team")
            .unwrap()
            .rotated("spring")
            .unwrap(),
        peer: ordinary.peer,
        addresses: vec!["/dns/example.org/tcp/7".parse().unwrap()],
    };

    let mut samples = Vec::new();
    for text in [ordinary.to_string(), shared.to_string()] {
        for remote in [None, Some("folder")] {
            let ticket = text
                .parse::<consilience::Ticket>()
                .unwrap()
                .with_remote(remote);
            let payload = &ticket.as_str().as_bytes()[PREFIX.len() + 1..];
            let mut fields = data_encoding::BASE32_NOPAD_NOCASE.decode(payload).unwrap();
            fields.truncate(fields.len() - CHECKSUM_LENGTH);
            samples.extend([("tickets", ticket.as_str().into()), ("tickets", fields)]);
        }
    }
    samples
}
