//! An exchanger that skips unchanged spaces does all that an exchange of every space would do.
//! Also covers the unauthenticated announcements of keys that folders can hold.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consilience::exchange::{Exchanged, Exchanger};
use consilience::testing::finish_erasures;
use consilience::{Error, Observation, SharedKey, Store};
use fastrand::Rng;

use crate::support::seeds;

const TENANTS: [&str; 4] = ["b", "c", "d", "e"];

struct Node {
    store: Store,
    exchanger: Exchanger,
}

fn files(folder: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

/// Makes a random change. Fails if the tenant was dropped, or has nothing to erase.
fn change(store: &Store, random: &mut Rng) -> Result<(), Error> {
    let tenant = random.choice(TENANTS).unwrap();
    let id = format!("p{}", random.u8(..3));
    let episode = format!("e{}", random.u8(..20));
    let observation = Observation::new(&id).episodes([&episode]);
    let choice = random.u8(..24);
    println!("change {choice} of {tenant}");

    let maintenance = store.maintenance();
    match choice {
        0..8 => store.space(tenant)?.observe(observation)?,
        8..12 => _ = store.space(tenant)?.feed("engine")?.report([observation])?,
        12 | 13 => _ = store.space(tenant)?.remove(&id)?,
        14 => _ = store.space(tenant)?.trash().put([&id], "ada")?,
        15 => _ = maintenance.retract_episodes(tenant, [episode])?,
        16 => _ = store.space(tenant)?.erase([&id], Duration::ZERO)?,
        17 => store.cluster().settings()?.observe(observation)?,
        18 => store.cluster().force_drop_space(tenant)?,
        19..22 => store.cluster().add_space(tenant)?,
        22 => _ = store.space(tenant)?,
        _ => maintenance.compact()?,
    }
    Ok(())
}

/// Exchanges until nothing is sent or received any more.
fn settle(node: &mut Node) -> Exchanged {
    for _ in 0..5 {
        finish_erasures(&node.store).unwrap();
        let digest = node.exchanger.store_digest().unwrap();
        let outcome = node.exchanger.run_changed().unwrap();
        if outcome.received + outcome.written == 0 && node.exchanger.store_digest() == Ok(digest) {
            return outcome;
        }
    }
    panic!("the exchanges do not end");
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_full_exchange_finds_nothing_that_the_partial_ones_have_missed() {
    for seed in seeds(3, 200) {
        let mut random = Rng::with_seed(seed);
        let root = tempfile::tempdir().unwrap();
        let [folder, key] = ["folder", "key"].map(|name| root.path().join(name));
        fs::create_dir(&folder).unwrap();
        fs::write(&key, "5".repeat(64)).unwrap();
        let is_atomic = random.bool();
        let exchanger = |store: &Store| {
            let mut exchanger = Exchanger::new(store, &folder, Some(&key), None).unwrap();
            if is_atomic {
                exchanger.set_atomic();
            }
            exchanger
        };
        let mut nodes = ["x", "y"].map(|name| {
            let store = Store::open(root.path().join(name)).unwrap();
            // The settings are filed under the first space. If that changed, only a full exchange
            // would write them once more.
            store.space("a").unwrap();
            let exchanger = exchanger(&store);
            Node { store, exchanger }
        });

        for step in 0..40 {
            let number = random.usize(..nodes.len());
            let node = &mut nodes[number];
            println!("step {step} on node {number}");
            for _ in 0..random.u8(..3) {
                if let Err(error) = change(&node.store, &mut random) {
                    println!("{error}");
                }
            }

            // The new files of an exchange vanish, as they do when a push to git fails.
            if random.u8(..6) == 0 {
                let before = files(&folder);
                node.exchanger.run_changed().unwrap();
                for file in files(&folder).difference(&before) {
                    fs::remove_file(file).unwrap();
                }
            }

            let partial = settle(node);
            let mut fresh = exchanger(&node.store);
            assert_eq!(node.exchanger.store_digest(), fresh.store_digest());
            let full = fresh.run().unwrap();
            assert_eq!((full.received, full.written), (0, 0));
            assert_eq!(partial.versions, full.versions);
            assert_eq!(partial.skipped, full.skipped);
            assert_eq!(partial.problems, full.problems);
        }
    }
}

/// Returns the names in `folder` other than those of data and of authenticated announcements.
fn other_names(folder: &Path) -> Vec<String> {
    let names = files(folder).into_iter();
    let names = names.map(|path| path.file_name().unwrap().to_str().unwrap().to_owned());
    names
        .filter(|name| !name.starts_with("gen-") && !name.ends_with(".consilience"))
        .collect()
}

/// Asserts that the empty file `name` keeps a new write out of `folder` for as long as it exists.
fn assert_pauses(node: &mut Node, folder: &Path, name: &str) {
    fs::write(folder.join(name), "").unwrap();
    node.store.space("s").unwrap().cite("p", [name]).unwrap();
    let before = files(folder);
    let outcome = node.exchanger.run().unwrap();
    assert!(outcome.has_outdated_key);
    assert!(outcome.problems[0].contains(name), "{outcome:?}");
    assert_eq!(files(folder), before);

    fs::remove_file(folder.join(name)).unwrap();
    assert_eq!(node.exchanger.run().unwrap().written, 1);
}

#[test]
fn an_unauthenticated_announcement_of_a_shared_key_is_honoured_but_not_written() {
    let [home, root] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = Store::open(&home).unwrap();
    let key = SharedKey::generate("team").unwrap().rotated("bob").unwrap();
    store.cluster().merge_shared_key(&key).unwrap();
    let exchanger = Exchanger::new(&store, root.path(), None, None).unwrap();
    let mut node = Node { store, exchanger };
    node.exchanger.run().unwrap();
    let folder = root.path().join(format!("shared-{}", key.id()));
    assert_eq!(other_names(&folder), [""; 0]);

    // The announcement of a key that the store has replaced pauses nothing.
    fs::write(folder.join("key-0-0123456789abcdef"), "").unwrap();
    assert_pauses(&mut node, &folder, "key-1-0123456789abcdef");
    assert_pauses(&mut node, &folder, "key-2-0123456789abcdef");
}

#[test]
fn an_unauthenticated_announcement_of_a_replaced_key_is_honoured_but_not_written() {
    let [keys, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [_, mut node] = [0, 1].map(|generation: u32| {
        let key = keys.path().join(generation.to_string());
        fs::write(&key, format!("{:024x}{generation:08x}{:032x}", 7, 7)).unwrap();
        let store = Store::in_memory().unwrap();
        let mut exchanger = Exchanger::new(&store, folder.path(), Some(&key), None).unwrap();
        exchanger.set_atomic();
        exchanger.run().unwrap();
        Node { store, exchanger }
    });
    assert_eq!(other_names(folder.path()), [""; 0]);

    let id = u64::from_be_bytes(node.exchanger.key_id());
    assert_pauses(&mut node, folder.path(), &format!("replaced-{id:016x}"));
}
