//! Tests the public API on real directories: writes are durable, batches are atomic, and stores of
//! every format open.

mod backups;
mod bounds;
mod changes;
#[cfg(feature = "net")]
mod claims;
mod clock;
mod confidences;
mod damage;
mod descriptions;
pub mod drops;
mod dumps;
mod erasures;
mod errors;
#[cfg(feature = "net")]
mod exchanges;
mod fields;
mod format0;
mod large_patterns;
mod limits;
mod processes;
mod restores;
mod rewrites;
mod writer;

use std::fs;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use consilience::storage::{Files, LogDirectory};
use consilience::{ErrorKind, Observation, Pattern, Space, Store};

use super::support::mount::Mount;
use super::support::pull;

fn rain(number: u32) -> Observation {
    Observation::new(format!("rain-{number}"))
        .episodes([format!("ep-{number}")])
        .embedding(
            "walks after rain",
            &[0.1, f32::from(u8::try_from(number % 200).unwrap())],
        )
        .confidence(0.75)
}

fn ids(space: &Space) -> Vec<String> {
    let mut ids: Vec<String> = space
        .iter()
        .map(|pattern| pattern.unwrap().id.to_string())
        .collect();
    ids.sort();
    ids
}

fn dump(space: &Space) -> Vec<u8> {
    let mut bytes = Vec::new();
    space.dump(&mut bytes).unwrap();
    bytes
}

fn load(store: &Store, dump: &[u8]) -> usize {
    store.load(&mut BufReader::new(dump), None).unwrap()[0].changed
}

#[test]
fn writes_survive_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let space = Store::open(folder.path())
        .unwrap()
        .space("memories")
        .unwrap();
    space.observe(rain(1)).unwrap();
    space.cite("rain-1", ["ep-7", "ep-8"]).unwrap();
    assert!(space.retract("rain-1", ["ep-7"]).unwrap());
    assert!(!space.retract("rain-1", ["ep-7"]).unwrap());
    space.observe(rain(2)).unwrap();
    assert!(space.remove("rain-2").unwrap() && !space.remove("rain-2").unwrap());

    let root = space.replication().root().unwrap();
    let pattern = space.get("rain-1").unwrap().unwrap();
    drop(space);

    let store = Store::open(folder.path()).unwrap();
    let space = store.space("memories").unwrap();
    assert_eq!(
        (space.replication().root().unwrap(), space.len().unwrap()),
        (root, 1)
    );
    assert_eq!(space.get("rain-1").unwrap().unwrap(), pattern);
    assert_eq!(
        pattern
            .episodes
            .iter()
            .map(AsRef::as_ref)
            .collect::<Vec<&str>>(),
        ["ep-1", "ep-8"]
    );
    assert_eq!(pattern.embedding.as_deref(), Some([0.1, 1.0].as_slice()));
    assert_eq!(space.get("rain-2").unwrap(), None);
}

#[test]
fn spaces_are_separate_and_share_one_log() {
    let folder = tempfile::tempdir().unwrap();
    let roots = |store: &Store| {
        let space = |name| store.space(name).unwrap().replication().root().unwrap();
        ["a", "b", "c"].map(space)
    };
    let store = Store::open(folder.path()).unwrap();
    for number in 0..30 {
        let name = ["a", "b"][number as usize % 2];
        store.space(name).unwrap().observe(rain(number)).unwrap();
    }
    store.maintenance().compact().unwrap();
    store.space("c").unwrap().observe(rain(99)).unwrap();

    let before = roots(&store);
    drop(store);
    assert_eq!(roots(&Store::open(folder.path()).unwrap()), before);

    // The log alone is enough to restore all spaces.
    fs::remove_dir_all(folder.path().join("index")).unwrap();
    let store = Store::open(folder.path()).unwrap();
    assert_eq!(roots(&store), before);
    assert_eq!(store.space("a").unwrap().len().unwrap(), 15);
}

#[test]
fn a_batch_with_a_bad_observation_changes_nothing() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.observe(rain(1)).unwrap();
    let root = space.replication().root().unwrap();

    let error = space
        .observe_all([rain(2), rain(3).confidence(f64::NAN)])
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("rain-3"), "{error}");

    // This error is detected only after the first observation has been planned.
    let too_many = (0..65_537).map(|number| number.to_string());
    let error = space
        .observe_all([rain(2), Observation::new("p").episodes(too_many)])
        .unwrap_err();
    assert_eq!(
        (error.kind(), space.replication().root().unwrap()),
        (ErrorKind::Invalid, root),
        "{error}"
    );

    assert_eq!(
        space.observe_all([rain(1), rain(2)]).unwrap(),
        1,
        "only one was new"
    );
}

#[test]
fn many_threads_write_and_read_concurrently() {
    let folder = tempfile::tempdir().unwrap();
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    thread::scope(|scope| {
        for thread in 0..16 {
            let space = &space;
            scope.spawn(move || {
                for number in 0..20 {
                    let number = thread * 20 + number;
                    space.observe(rain(number)).unwrap();
                    let pattern = space.get(format!("rain-{number}")).unwrap();
                    assert!(
                        pattern.is_some(),
                        "a write must be readable when it returns"
                    );
                }
            });
        }
    });
    assert_eq!((space.len().unwrap(), ids(&space).len()), (320, 320));
}

#[test]
#[cfg(unix)]
fn a_deleted_or_replaced_store_acknowledges_no_writes() {
    const LOG: &str = "log/00000000000000000000.log";
    let accidents: [fn(&std::path::Path, &std::path::Path); 5] = [
        |store, _| fs::remove_dir_all(store.join("log")).unwrap(),
        |store, aside| {
            fs::hard_link(store.join(LOG), aside).unwrap();
            fs::remove_file(store.join(LOG)).unwrap();
        },
        |store, aside| {
            fs::copy(store.join(LOG), aside).unwrap();
            fs::rename(aside, store.join(LOG)).unwrap();
        },
        |store, aside| {
            fs::rename(store, aside).unwrap();
            fs::remove_dir_all(aside.join("log")).unwrap();
        },
        |store, aside| {
            fs::rename(store, aside).unwrap();
            Store::open(store).unwrap();
        },
    ];
    for accident in accidents {
        let folder = tempfile::tempdir().unwrap();
        let [path, aside] = ["store", "aside"].map(|name| folder.path().join(name));
        let store = Store::open(&path).unwrap();
        let space = store.space("s").unwrap();
        fs::rename(&path, &aside).unwrap();
        space.cite("while moved", ["e"]).unwrap();
        fs::rename(&aside, &path).unwrap();

        accident(&path, &aside);
        for result in [
            space.cite("new", ["e"]).map(drop),
            space.cite("while moved", ["e"]).map(drop),
            space.queue(rain(1)).and_then(|()| space.flush()),
            store.maintenance().compact(),
        ] {
            let error = result.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Storage);
            assert!(error.to_string().contains("deleted or replaced"), "{error}");
        }
        assert_eq!(ids(&space), ["while moved"]);
    }
}

#[cfg(unix)] // Windows refuses to move a directory with open files.
#[test]
#[ignore = "slow"]
fn a_moved_store_does_not_write_to_its_old_path() {
    let folder = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| folder.path().join(name));
    let store = Store::open(&old).unwrap();
    let moved = store.space("moved").unwrap();
    fs::rename(&old, &new).unwrap();

    let large = |number: u16| {
        let embedding = vec![f32::from(number); 4_096];
        Observation::new(format!("{number}"))
            .episodes(["e"])
            .embedding("label", &embedding)
    };
    // Write more than one log file (8 MiB). The next file must not be created at the old path.
    for batch in 0..20 {
        moved
            .observe_all((0..60).map(|number| large(60 * batch + number)))
            .unwrap();
    }

    assert!(!old.exists());

    let other = Store::open(&old).unwrap().space("other").unwrap();
    other.observe(rain(1)).unwrap();
    let shutdown_file = fs::read(old.join("log/next")).unwrap();
    moved.observe(large(2_000)).unwrap_err();
    drop((store, moved));
    assert_eq!(fs::read_dir(old.join("log")).unwrap().count(), 2);
    assert_eq!(fs::read(old.join("log/next")).unwrap(), shutdown_file);
    drop(other);
    assert_eq!(
        ids(&Store::open(&old).unwrap().space("other").unwrap()),
        ["rain-1"]
    );
    assert_eq!(
        Store::open(&new)
            .unwrap()
            .space("moved")
            .unwrap()
            .len()
            .unwrap(),
        1200
    );
}

#[test]
fn nodes_that_repeat_their_observations_write_nothing() {
    let stores = [(); 2].map(|()| Store::in_memory().unwrap().space("s").unwrap());
    let [a, b] = &stores;
    // Both describe the pattern in the same way, but one has more evidence.
    let observations = [
        rain(1).episodes(["a"]).weight(3),
        rain(1).episodes(["b"]).weight(5),
    ];
    a.observe(observations[0].clone()).unwrap();
    pull(b, a);
    b.observe(observations[1].clone()).unwrap();
    pull(a, b);

    let versions = a.replication().versions().unwrap();
    for (space, observation) in stores.iter().zip(&observations) {
        assert_eq!(space.observe_all([observation.clone()]).unwrap(), 0);
    }
    assert_eq!(a.replication().versions().unwrap(), versions);
}

#[test]
fn patterns_can_be_read_from_any_format() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space
        .observe(Observation::new("a \"quoted\" id").episodes(["line\nbreak"]))
        .unwrap();
    let pattern = space.get("a \"quoted\" id").unwrap().unwrap();
    let value = serde_json::to_value(&pattern).unwrap();
    assert_eq!(
        serde_json::from_value::<Pattern>(value.clone()).unwrap(),
        pattern
    );
    assert_eq!(
        serde_json::from_str::<Pattern>(&value.to_string()).unwrap(),
        pattern
    );
}

/// Observations can arrive in any order, and the one with the latest timestamp wins.
#[test]
fn the_confidence_with_the_latest_timestamp_wins_even_if_repeated() {
    let at = |day: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(day * 86_400);
    let space = Store::in_memory().unwrap().space("s").unwrap();
    for (day, confidence) in [(1, 0.8), (3, 0.8), (2, 0.5), (3, 0.8)] {
        space
            .observe(rain(1).confidence(confidence).at(at(day)))
            .unwrap();
    }

    let mean = space
        .get("rain-1")
        .unwrap()
        .unwrap()
        .confidence
        .unwrap()
        .mean;
    assert!((mean - 0.8).abs() < 1e-6, "{mean}");

    // The same applies to descriptions, even in an observation without a confidence.
    let old = Observation::new("rain-1")
        .episodes(["old"])
        .embedding("old label", &[1.0]);
    space.observe(old.at(at(2))).unwrap();
    let pattern = space.get("rain-1").unwrap().unwrap();
    assert!(pattern.episodes.contains("old") && pattern.label.unwrap() == "walks after rain");
}

#[test]
#[ignore = "needs root"]
fn a_read_only_store_can_be_read() {
    let folder = tempfile::tempdir().unwrap();
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    space.observe(rain(1)).unwrap();
    let root = space.replication().root().unwrap();
    drop(space);

    let read_only = Mount::read_only(folder.path());

    let store = Store::open(folder.path()).unwrap();
    let space = store.space("s").unwrap();
    assert_eq!(
        (space.replication().root().unwrap(), space.len().unwrap()),
        (root, 1)
    );
    assert!(space.get("rain-1").unwrap().is_some() && store.status().unwrap().is_read_only);
    assert_eq!(
        space.observe(rain(2)).unwrap_err().kind(),
        ErrorKind::ReadOnly
    );
    assert_eq!(
        store.space("new").err().unwrap().kind(),
        ErrorKind::ReadOnly
    );

    drop((store, space, read_only));
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    space.observe(rain(2)).unwrap();
    assert_eq!(space.len().unwrap(), 2);
}

/// The fixtures were written by earlier versions and must never be regenerated.
#[test]
fn stores_of_all_formats_can_be_read() {
    read_store_of("v1", "original-dump.jsonl");
    read_store_of("v2", "dump.jsonl");
}

fn read_store_of(format: &str, dump_name: &str) {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("migrations")
        .join(format)
        .join("store");
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("log")).unwrap();
    for name in ["FORMAT", "log/00000000000000000000.log"] {
        fs::copy(fixture.join(name), folder.path().join(name)).unwrap();
    }

    let store = Store::open(folder.path()).unwrap();
    let dumps = ["a", "b"]
        .map(|name| dump(&store.space(name).unwrap()))
        .concat();
    let expected = fs::read(fixture.with_file_name(dump_name)).unwrap();

    // Newer dumps also contain the hashes of replaced events, which changes the final hash. Ignore
    // both.
    let lines = |dump: Vec<u8>| -> Vec<String> {
        let lines = String::from_utf8(dump).unwrap();
        let lines = lines.lines().filter(|line| !line.starts_with("{\"actor\""));
        lines
            .map(|line| line.split(",\"hash\":").next().unwrap())
            .map(without_derived_text)
            .collect()
    };
    assert_eq!(lines(dumps), lines(expected));
}

/// Removes the field `text` from the line of a pattern, because stored dumps do not have it.
fn without_derived_text(line: &str) -> String {
    match (line.find(",\"text\":"), line.find(",\"episodes\":")) {
        (Some(start), Some(end)) if start < end => [&line[..start], &line[end..]].concat(),
        _ => line.into(),
    }
}

/// Reporting episodes one at a time gives an opinion the same weight as reporting them together.
#[test]
fn new_episodes_add_to_the_weight_of_an_opinion() {
    let confidence = |id: &str, episodes: &[&str], value| {
        Observation::new(id).episodes(episodes).confidence(value)
    };
    let stores = [(); 2].map(|()| Store::in_memory().unwrap().space("s").unwrap());
    let [a, b] = &stores;
    a.observe(confidence("p", &["1", "2", "3"], 0.9)).unwrap();
    a.observe(confidence("p", &["4"], 0.9)).unwrap();
    b.observe(confidence("p", &["5"], 0.4)).unwrap();

    pull(a, b);
    let mean = a.get("p").unwrap().unwrap().confidence.unwrap().mean;
    assert!((mean - 0.8).abs() < 1e-6, "{mean}");
}

#[test]
#[ignore = "slow"]
fn the_log_does_not_grow_with_updates() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::open(folder.path()).unwrap());
    let space = store.space("s").unwrap();
    // Write 20 MB of patterns, more than one log file, eight times.
    for round in 0..8_u8 {
        for batch in 0..20 {
            let observation = |number: u32| {
                let values = vec![f32::from(round) + 0.5; 2_500];
                Observation::new(number.to_string())
                    .episodes(["e"])
                    .embedding("rain", &values)
            };
            space
                .observe_all((100 * batch..100 * (batch + 1)).map(observation))
                .unwrap();
            let size = store.status().unwrap().log_bytes;
            // 3.25 times the live size, two log files and one batch.
            assert!(
                size < 85_000_000,
                "the log has {size} bytes for 20 MB of patterns"
            );
        }
    }

    assert_eq!(
        space.get("7").unwrap().unwrap().embedding.unwrap()[..1],
        [7.5]
    );

    store.maintenance().compact().unwrap();
    let size = store.status().unwrap().log_bytes;
    assert!(
        size < 21_000_000,
        "after compaction, the log has {size} bytes"
    );
    assert_eq!(
        space.get("7").unwrap().unwrap().embedding.unwrap()[..1],
        [7.5]
    );
}

#[test]
fn queued_writes_are_durable_after_a_flush() {
    let folder = tempfile::tempdir().unwrap();
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    for number in 0..100 {
        space.queue(rain(number)).unwrap();
    }
    space.flush().unwrap();
    assert_eq!(space.len().unwrap(), 100);

    let too_many = (0..65_537).map(|number| number.to_string());
    space
        .queue(Observation::new("p").episodes(too_many))
        .unwrap();
    assert_eq!(space.flush().unwrap_err().kind(), ErrorKind::Invalid);
    space.flush().unwrap();
}

/// Short writes preallocate log space with zeros, which must not keep them from using the last free
/// bytes of a disk.
#[test]
#[ignore = "needs root"]
fn small_writes_can_fill_the_whole_disk() {
    let folder = tempfile::tempdir().unwrap();
    let disk = Mount::small_disk(folder.path(), "1m");

    let files = LogDirectory::open(&folder.path().join("log")).unwrap();
    files.create(0).unwrap();
    let bytes = vec![1; 30_000];
    let written = (0..)
        .step_by(30_000)
        .find(|offset| files.write(*offset, &bytes).is_err());

    drop(files);
    disk.unmount();
    assert!(
        written > Some(1_000_000),
        "only {written:?} bytes of 1 MiB were written"
    );
}

/// A custom transport can deliver erasure requests as well as changes.
#[test]
fn removed_patterns_are_erased_without_a_network() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let stores = folders
        .each_ref()
        .map(|folder| Store::open(folder.path()).unwrap());
    let [a, b] = stores.each_ref().map(|store| store.space("s").unwrap());
    let has_secret = |number: usize| {
        let logs = fs::read_dir(folders[number].path().join("log")).unwrap();
        let mut logs = logs.map(|file| fs::read(file.unwrap().path()).unwrap());
        logs.any(|log| log.windows(6).any(|bytes| bytes == b"secret"))
    };

    a.observe(Observation::new("door").episodes(["1"]).text("a secret"))
        .unwrap();
    pull(&b, &a);
    b.cite("door", ["2"]).unwrap();

    // A store without peers completes an erasure immediately.
    let other = Store::in_memory().unwrap().space("s").unwrap();
    other.cite("door", ["1"]).unwrap();
    assert!(other.erase(["door"], Duration::MAX).unwrap()[0].is_done);

    let nodes = a.erase(["door"], Duration::MAX).unwrap();
    assert!(nodes.len() == 1 && nodes[0].is_done && !has_secret(0));

    let private = stores[0].space(".private").unwrap();
    private.cite("door", ["1"]).unwrap();
    private.erase(["door"], Duration::MAX).unwrap();
    let requests = stores[0].erasures().unwrap();
    assert_eq!(requests.len(), 1, "private data must not reach other nodes");

    for _ in 0..2 {
        stores[1].add_erasures(requests.clone()).unwrap();
        assert!(
            stores[1].erase_due().unwrap() && has_secret(1),
            "the removal has not arrived"
        );
    }

    load(&stores[1], &dump(&a));
    assert!(!stores[1].erase_due().unwrap() && !has_secret(1));
    assert_eq!(stores[1].erasures().unwrap(), requests);
    let remaining = b.get("door").unwrap().unwrap();
    assert!(remaining.text.is_none() && remaining.episodes.len() == 1);

    // Expired requests are not added, so they are not kept forever.
    let mut old = requests[0].clone();
    old.id = "erased-old".try_into().unwrap();
    old.at -= 91 * 24 * 3600;
    stores[1].add_erasures(vec![old]).unwrap();
    assert_eq!(stores[1].erasures().unwrap(), requests);
}

/// A forked process is in this situation, because it cannot use sled.
#[test]
fn compacting_deletes_an_index_that_could_not_be_opened() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let index = folder.path().join("index");
    store
        .space("default")
        .unwrap()
        .cite("the-secret", ["e"])
        .unwrap();
    drop(store);

    let has_secret = || drops::contains(&index, "the-secret");
    let _locked = consilience::storage::SledIndex::open(&index).unwrap();
    assert!(has_secret());

    let store = Store::open(folder.path()).unwrap();
    assert!(
        store
            .space("default")
            .unwrap()
            .remove("the-secret")
            .unwrap()
    );
    store.maintenance().compact().unwrap();
    drop(store);
    assert!(!has_secret());
}
