//! Tests the fast open path: short-lived processes read and write without the Merkle trees, and
//! later processes see all of their writes.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use consilience::storage::{Detail, LogDirectory, MemoryIndex};
use consilience::writer::{IndexSource, SpaceReplica, Writer};
use consilience::{Observation, Store};
use consilience_crdt::model::codec::entries_digest;
use consilience_crdt::model::{Digest, Key, SpaceName};
use consilience_sim::Random;

use crate::support::{self, random_change, seeds};

fn open(store: &Path) -> Writer {
    let place = IndexSource::Directory {
        path: store.join("index"),
        is_read_only: false,
        on_long_running: Box::new(|| ()),
    };
    let log = Arc::new(LogDirectory::open(&store.join("log")).unwrap());
    Writer::open(log, place, support::IDENTITY, 0).unwrap()
}

/// Returns the key and digest of every pattern, bypassing the writer thread.
fn patterns(writer: &Writer, name: &SpaceName) -> Vec<(Key, Digest)> {
    let number = writer.space(name).unwrap().number;
    let mut digests = Vec::new();
    let mut visit = |key, stored: consilience_crdt::replica::Excerpt| {
        digests.push((key, entries_digest(&stored.entries)));
        Ok(true)
    };
    writer
        .reader()
        .patterns(number, &Key::default(), Detail::Entries, &mut visit)
        .unwrap();
    digests
}

/// Opens the store by replaying its log, ignoring the index on disk.
fn from_log(store: &Path) -> Writer {
    support::writer(
        LogDirectory::open_read_only(&store.join("log")).unwrap(),
        MemoryIndex::default(),
    )
}

#[test]
fn short_lived_and_long_running_processes_can_alternate() {
    let name = SpaceName::new("default").unwrap();
    for seed in seeds(1, 10) {
        let mut random = Random::new(seed);
        let folder = tempfile::tempdir().unwrap();
        let store = folder.path();
        let checkpoint = folder.path().join("index/table");
        let mut old_checkpoint = None;
        let mut peer = support::replica(1_000 + seed);
        drop(open(store).create_space(&name));

        for step in 0..25 {
            let writer = open(store);
            assert_eq!(
                patterns(&writer, &name),
                patterns(&from_log(store), &name),
                "seed {seed}, step {step}"
            );

            for time in 0..random.below(4) as u64 {
                let change = random_change(&mut random);
                writer
                    .write(&name, vec![(change, 100 * step + time)])
                    .unwrap();
            }
            if random.percent(30) {
                // A pull needs the Merkle trees, so the writer leaves the fast open path.
                peer.write(&random_change(&mut random), step).unwrap();
                let mut copy = support::copy(&peer, 7);
                let pull = move |replica: &mut SpaceReplica| {
                    replica.pull_from(&mut copy)?;
                    replica.merge_all()
                };
                writer.run(&name, pull).unwrap();
            }
            if random.percent(10) {
                writer.rewrite().unwrap();
            }
            if random.percent(30) {
                let log = from_log(store);
                let root = |writer: &Writer| writer.run(&name, |replica| replica.root()).unwrap();
                assert_eq!(root(&writer), root(&log), "seed {seed}, step {step}");
            }

            let expected = patterns(&writer, &name);
            drop(writer);
            assert_eq!(
                patterns(&from_log(store), &name),
                expected,
                "seed {seed}, step {step}"
            );

            match random.below(8) {
                0 => old_checkpoint = fs::read(&checkpoint).ok(),
                1 => drop(
                    old_checkpoint
                        .as_ref()
                        .map(|old_checkpoint| fs::write(&checkpoint, old_checkpoint)),
                ),
                2 => drop(fs::remove_file(&checkpoint)),
                3 => drop(fs::remove_dir_all(store.join("index"))),
                4 => {
                    let mut bytes = fs::read(&checkpoint).unwrap_or_default();
                    if !bytes.is_empty() {
                        let offset = random.below(bytes.len());
                        bytes[offset] ^= 1;
                        fs::write(&checkpoint, bytes).unwrap();
                    }
                }
                _ => {}
            }
        }
    }
}

fn rain(number: usize, size: usize) -> Observation {
    Observation::new(format!("rain-{number}")).text("rain ".repeat(size))
}

#[test]
#[ignore = "slow"]
fn a_damaged_file_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let checkpoint = folder.path().join("index/table");
    let open = || {
        Store::open(folder.path())
            .unwrap()
            .space("default")
            .unwrap()
    };
    open()
        .observe_all((0..600).map(|number| rain(number, 1)))
        .unwrap();
    let intact = fs::read(&checkpoint).unwrap();

    for part in 0..16 {
        let mut bytes = intact.clone();
        bytes[part * intact.len() / 16] ^= 1;
        fs::write(&checkpoint, &bytes).unwrap();

        // Reach the corruption through a scan, point reads or writes.
        match part % 3 {
            0 => assert_eq!(open().iter().map(Result::unwrap).count(), 600),
            1 => {
                for number in 0..600 {
                    assert!(open().get(format!("rain-{number}")).unwrap().is_some());
                }
            }
            _ => {
                for number in (0..600).step_by(20) {
                    open().observe(rain(number, part)).unwrap();
                }
            }
        }

        assert_eq!(open().len().unwrap(), 600);
        assert_eq!(open().iter().map(Result::unwrap).count(), 600);
    }
}

#[test]
#[ignore = "slow"]
fn writes_are_kept_after_only_the_log_was_restored() {
    let folder = tempfile::tempdir().unwrap();
    let open = || {
        Store::open(folder.path())
            .unwrap()
            .space("default")
            .unwrap()
    };
    open()
        .observe_all((0..100).map(|number| rain(number, 1)))
        .unwrap();

    let log = || {
        fs::read_dir(folder.path().join("log"))
            .unwrap()
            .map(|file| file.unwrap().path())
    };
    let backup: Vec<_> = log()
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect();

    let space = open();
    space.replication().root().unwrap();
    for number in 100..200 {
        space.observe(rain(number, 1)).unwrap();
    }
    drop(space);

    for path in log() {
        fs::remove_file(path).unwrap();
    }
    for (path, bytes) in &backup {
        fs::write(path, bytes).unwrap();
    }

    for number in 200..300 {
        open().observe(rain(number, 1)).unwrap();
    }
    open().replication().root().unwrap();

    for _ in 0..2 {
        for number in 200..300 {
            assert!(
                open().get(format!("rain-{number}")).unwrap().is_some(),
                "{number}"
            );
        }
        fs::remove_dir_all(folder.path().join("index")).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn short_lived_processes_keep_the_log_small() {
    let folder = tempfile::tempdir().unwrap();
    let open = || {
        Store::open(folder.path())
            .unwrap()
            .space("default")
            .unwrap()
    };
    for number in 0..800 {
        // Each write replaces one of ten 50 KB texts.
        open().observe(rain(number % 10, 10_000 + number)).unwrap();
    }

    let files = fs::read_dir(folder.path().join("log")).unwrap();
    let size: u64 = files
        .map(|file| file.unwrap().metadata().unwrap().len())
        .sum();
    assert!(size < 30_000_000, "{size}");
}

#[test]
fn a_process_with_many_writers_becomes_long_running() {
    let folder = tempfile::tempdir().unwrap();
    drop(
        Store::open(folder.path())
            .unwrap()
            .space("default")
            .unwrap(),
    );

    let space = Store::open(folder.path())
        .unwrap()
        .space("default")
        .unwrap();
    let start = Instant::now();
    thread::scope(|scope| {
        for writer in 0..4 {
            let space = &space;
            scope.spawn(move || {
                for number in 0.. {
                    space.observe(rain(1000 * writer + number, 1)).unwrap();
                    if start.elapsed() > Duration::from_secs(1) {
                        break;
                    }
                }
            });
        }

        thread::sleep(Duration::from_millis(900));
        // A long-running process writes its pid to the lock file.
        let id = fs::read_to_string(folder.path().join("LOCK")).unwrap();
        assert_eq!(id, std::process::id().to_string());
    });
}

#[test]
fn a_short_lived_process_writes_little() {
    let name = SpaceName::new("default").unwrap();
    let folder = tempfile::tempdir().unwrap();
    drop(open(folder.path()).create_space(&name));

    let index = || {
        let entries = |path| fs::read_dir(path).into_iter().flatten().map(Result::unwrap);
        let files = entries(folder.path().join("index"));
        let files = files.flat_map(|entry| entries(entry.path()).chain([entry]));
        let mut files: Vec<_> = files
            .map(|file| (file.path(), file.metadata().unwrap().modified().unwrap()))
            .collect();
        files.sort();
        files
    };
    let before = index();

    let mut random = Random::new(1);
    for time in 0..20 {
        let writer = open(folder.path());
        writer
            .write(&name, vec![(random_change(&mut random), time)])
            .unwrap();
    }

    assert_eq!(index(), before);
    assert_eq!(
        patterns(&open(folder.path()), &name),
        patterns(&from_log(folder.path()), &name)
    );
}
