//! Rewrites of the log, and renewals of the index, in a store that stays in use.

use std::time::Duration;
use std::{fs, thread};

use consilience::{Observation, Space, Store};

use super::drops::contains;

const PATTERNS: usize = 600;

fn note(number: usize, version: usize) -> Observation {
    Observation::new(format!("note-{number}")).text(format!("version {version}"))
}

fn roots(store: &Store) -> [String; 2] {
    ["busy", "idle"].map(|name| {
        store
            .space(name)
            .unwrap()
            .replication()
            .root()
            .unwrap()
            .to_string()
    })
}

/// Overwrites, removes and adds patterns, grows a large one, and reads the results back.
fn write_and_read(space: &Space, round: usize) {
    let id = format!("note-{}", round % PATTERNS);
    if round.is_multiple_of(3) {
        space.remove(&id).unwrap();
        assert!(space.get(&id).unwrap().is_none());
    } else {
        space.observe(note(round % PATTERNS, round)).unwrap();
        let text = space.get(&id).unwrap().unwrap().text.unwrap();
        assert_eq!(text.as_str(), format!("version {round}"));
    }
    space.observe(note(PATTERNS + round, 0)).unwrap();
    space
        .cite("large", (0..10).map(|index| format!("{round}-{index}")))
        .unwrap();
    assert_eq!(
        space.get("large").unwrap().unwrap().episodes.len(),
        10 * round
    );
}

#[test]
fn an_erasure_finishes_under_steady_writes_and_loses_none() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let [busy, idle] = ["busy", "idle"].map(|name| store.space(name).unwrap());
    for space in [&busy, &idle] {
        space
            .observe_all((0..PATTERNS).map(|number| note(number, 0)))
            .unwrap();
    }
    idle.observe(Observation::new("marigold").text("marigold"))
        .unwrap();

    thread::scope(|scope| {
        let eraser = scope.spawn(|| {
            store.maintenance().compact().unwrap();
            assert!(contains(&directory.path().join("index"), "marigold"));
            idle.erase(["marigold"], Duration::ZERO).unwrap();
        });
        let writer = scope.spawn(move || {
            for round in (1..).take_while(|_| !eraser.is_finished()) {
                write_and_read(&busy, round);
            }
        });
        while !writer.is_finished() {
            assert!(idle.get("note-7").unwrap().unwrap().text.is_some());
            thread::yield_now();
        }
    });
    assert!(!contains(directory.path(), "marigold"));
    assert!(store.maintenance().verify().unwrap().is_empty());

    let expected = roots(&store);
    drop((idle, store));
    assert_eq!(roots(&Store::open(directory.path()).unwrap()), expected);
    fs::remove_dir_all(directory.path().join("index")).unwrap();
    assert_eq!(roots(&Store::open(directory.path()).unwrap()), expected);
}
