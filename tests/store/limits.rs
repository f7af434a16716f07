//! The limits that are too large to reach, lowered. Past one, nothing is lost, the error names the
//! limit, and the store works again once the data is smaller.

use consilience::exchange::Exchanger;
use consilience::platform::environment::Limit;
use consilience::{Observation, Space, Store};

use crate::support::files::lower;

/// Takes about 10 KB.
fn episodes(node: usize) -> impl Iterator<Item = String> {
    (0..100).map(move |number| blake3::hash(format!("{node} {number}").as_bytes()).to_string())
}

/// Merges what a further node has concurrently cited.
fn merge(space: &Space, node: usize) {
    let other = Store::in_memory().unwrap().space("s").unwrap();
    other.cite("large", episodes(node)).unwrap();
    let versions = space.replication().versions().unwrap();
    let events = other.replication().events_since(&versions).unwrap();
    space.replication().apply(&events).unwrap();
}

fn episode_count(space: &Space) -> usize {
    space.get("large").unwrap().unwrap().episodes.len()
}

#[test]
fn a_pattern_is_merged_past_the_size_of_a_record() {
    lower(Limit::Record, 20_000);
    let directory = tempfile::tempdir().unwrap();
    let open = || Store::open(&directory).unwrap().space("s").unwrap();
    let space = open();
    let mut nodes = 0;
    let refusal = loop {
        assert!(nodes < 20);
        merge(&space, nodes);
        nodes += 1;
        if let Err(error) = space.store().maintenance().compact() {
            break error.to_string();
        }
    };
    assert!(
        nodes > 2 && refusal.contains("512 MiB"),
        "{nodes}: {refusal}"
    );

    merge(&space, nodes);
    space.cite("other", ["e"]).unwrap();
    space.store().close();
    let space = open();
    assert_eq!(episode_count(&space), 100 * (nodes + 1));

    for node in 1..=nodes {
        space.retract("large", episodes(node)).unwrap();
    }
    space.store().maintenance().compact().unwrap();
    assert_eq!((episode_count(&space), space.len().unwrap()), (100, 2));
}

#[test]
fn a_space_that_is_too_large_for_a_remote_holds_back_no_other() {
    lower(Limit::SharedFile, 50_000);
    let [directory, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = Store::open(&directory).unwrap();
    for (name, patterns) in [("fits", 3), ("large", 6), ("small", 1)] {
        let text = |number: usize| format!("{number:10000}");
        let pattern = |number: usize| Observation::new(number.to_string()).text(text(number));
        let space = store.space(name).unwrap();
        space.observe_all((0..patterns).map(pattern)).unwrap();
    }

    let mut exchanger = Exchanger::new(&store, folder.path(), None, None).unwrap();
    let message = exchanger.run().unwrap_err().to_string();
    assert!(
        message.contains("4 GiB") && message.contains("large"),
        "{message}"
    );

    let space = store.space("large").unwrap();
    space.remove_all(["0", "1", "2"]).unwrap();
    // Only the six observations and three removals of that space were still missing.
    assert_eq!(exchanger.run().unwrap().written, 9);
}
