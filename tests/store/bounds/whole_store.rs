//! The bound on the size of a whole store, with sled on a real disk.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::{Observation, Space, Store};

const PATTERNS: usize = 1000;
/// The bound for a store that is nearly empty.
const BOUND: u64 = 32_000_000;

/// The size of a directory, whose files may be deleted concurrently.
fn size(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// Writes 25 MB of episodes, which sled, the checkpoint and the search index all hold.
fn fill(directory: &Path) -> Space {
    let open = || Store::open(directory).unwrap().space("default").unwrap();
    let space = open();
    for number in 0..PATTERNS {
        let episodes = (0..100).map(|index| format!("{number}-{index:0245}"));
        let pattern = Observation::new(number.to_string()).episodes(episodes);
        space.observe(pattern).unwrap();
    }
    space.query().citing("e").ids().unwrap();
    drop(space);

    assert!(size(&directory.join("index")) > BOUND);
    open()
}

fn remove_all_but_one(space: &Space) {
    space.replication().root().unwrap();
    let ids = (1..PATTERNS).map(|number| number.to_string());
    space.remove_all(ids).unwrap();
}

#[test]
#[ignore = "slow"]
fn an_idle_store_shrinks_after_removals_and_keeps_its_caches() {
    let directory = tempfile::tempdir().unwrap();
    let space = fill(directory.path());
    let cache = space.inspect().cache_directory().unwrap();
    fs::create_dir(&cache).unwrap();
    remove_all_but_one(&space);

    // The timeout only catches a hang.
    let deadline = Instant::now() + Duration::from_secs(120);
    while size(directory.path()) > BOUND {
        assert!(Instant::now() < deadline, "{}", size(directory.path()));
        sleep(Duration::from_millis(50));
    }
    assert!(cache.exists());
    assert_eq!(space.get("0").unwrap().unwrap().episodes.len(), 100);
    assert!(space.store().maintenance().verify().unwrap().is_empty());
}

#[test]
#[ignore = "slow"]
fn a_store_that_closes_right_after_removals_shrinks() {
    let directory = tempfile::tempdir().unwrap();
    remove_all_but_one(&fill(directory.path()));
    assert!(
        size(directory.path()) <= BOUND,
        "{}",
        size(directory.path())
    );

    let store = Store::open(directory.path()).unwrap();
    assert_eq!(store.space("default").unwrap().len().unwrap(), 1);
}
