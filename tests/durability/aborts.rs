//! A program whose panics abort recovers from a damaged index.
//!
//! The child process has a panic hook that ends it, so no `catch_unwind` takes effect.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{self, Stdio};

use consilience::{Observation, Store};
use consilience_sim::Random;

use crate::support::{child, has_default_seeds, seeds, size};

/// Enough to fill several segments of sled.
const PATTERNS: usize = 3000;
const EPISODES: usize = 2;
const SECTOR: usize = 4096;
const PANICKED: i32 = 70;

fn fill(store: &Path) {
    let episodes = (0..EPISODES).map(|number| format!("{number:150}"));
    let pattern = |number: usize| Observation::new(number.to_string()).episodes(episodes.clone());
    let space = Store::open(store).unwrap().space("s").unwrap();
    space.replication().root().unwrap();
    space.observe_all((0..PATTERNS).map(pattern)).unwrap();
}

fn read_all(store: &Path) -> Result<usize, consilience::Error> {
    let space = Store::open(store)?.space("s")?;
    space.replication().root()?;
    space.iter().map(|each| Ok(each?.episodes.len())).sum()
}

fn generation(store: &Path) -> PathBuf {
    let entries = fs::read_dir(store.join("index")).unwrap();
    let mut paths = entries.map(|entry| entry.unwrap().path());
    paths.find(|path| path.join("db").exists()).unwrap()
}

fn damage(pages: &Path, random: &mut Random) {
    let mut bytes = fs::read(pages).unwrap();
    match random.below(4) {
        0 => bytes.truncate(random.below(bytes.len())),
        1 => {
            let at = random.below(bytes.len() - SECTOR);
            bytes[at..at + SECTOR].fill(0);
        }
        // sled panics if early pages are missing and later ones are not.
        _ => bytes[..SECTOR].fill(0),
    }
    fs::write(pages, bytes).unwrap();
}

fn start(store: &Path) -> Option<i32> {
    let status = child::command(store).stdout(Stdio::null()).status();
    status.unwrap().code()
}

#[test]
#[ignore = "slow"]
fn a_damaged_index_is_rebuilt_by_the_second_start() {
    if let Some(store) = child::input() {
        std::panic::set_hook(Box::new(|_| process::exit(PANICKED)));
        let read = read_all(store.as_ref());
        if read != Ok(EPISODES * PATTERNS) {
            eprintln!("the store is not whole: {read:?}");
            process::exit(1);
        }
        process::exit(0);
    }

    let panics = seeds(4, 50)
        .filter(|seed| damage_and_restart(*seed))
        .count();
    if has_default_seeds() {
        // The layout of sled's file depends on timing, so no seed is certain to cause a panic.
        assert!(panics > 0 || (size(4, 50) + 1..).take(100).any(damage_and_restart));
    }
}

/// Asserts that a store recovers from a damaged index. Returns whether the first start panicked.
fn damage_and_restart(seed: u64) -> bool {
    let store = tempfile::tempdir().unwrap();
    fill(store.path());
    damage(&generation(store.path()).join("db"), &mut Random::new(seed));

    let mut code = start(store.path());
    let has_panicked = code == Some(PANICKED);
    if has_panicked {
        code = start(store.path());
    }
    assert_eq!(code, Some(0), "seed {seed}");
    has_panicked
}

#[test]
fn a_panic_of_the_application_keeps_the_index() {
    if let Some(store) = child::input() {
        std::panic::set_hook(Box::new(|_| process::exit(PANICKED)));
        let space = Store::open(store).unwrap().space("s").unwrap();
        panic!("{:?}", space.replication().root());
    }

    let store = tempfile::tempdir().unwrap();
    fill(store.path());
    let before = generation(store.path());
    assert_eq!(start(store.path()), Some(PANICKED));
    assert_eq!(read_all(store.path()), Ok(EPISODES * PATTERNS));
    assert_eq!(generation(store.path()), before);
}
