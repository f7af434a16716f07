//! Restores the directory of a store carelessly, and syncs the result with a healthy peer.

mod cases;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use consilience::testing;
use consilience::{ErrorKind, Observation, Store};
use consilience_crdt::model::SpaceName;
use consilience_sim::Random;

use crate::support::files::{copy_path, delete_path, log_files, paths_in, use_small_log_files};
use crate::support::{has_default_seeds, seeds};

/// The names have one length, so that the files of different stores can line up.
const TENANTS: [&str; 3] = ["alder", "birch", "cedar"];

/// The ids of the patterns of all tenants. Each begins with its tenant, and is written only once.
type Ids = BTreeSet<String>;

fn ids(store: &Store) -> Ids {
    let mut ids = Ids::new();
    for space in TENANTS.iter().flat_map(|name| store.existing_space(name)) {
        for id in space.iter().flatten().map(|pattern| pattern.id.to_string()) {
            assert!(id.starts_with(space.name()), "{id} is in {}", space.name());
            ids.insert(id);
        }
    }
    ids
}

fn pull(to: &Store, from: &Store) {
    for tenant in TENANTS {
        testing::pull(to, from, &SpaceName::new(tenant).unwrap(), usize::MAX).unwrap();
    }
}

/// The log files that are not empty.
fn read_log(store: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = log_files(store).into_iter();
    files
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .filter(|(_, bytes)| !bytes.is_empty())
        .collect()
}

#[derive(Clone, Copy, Debug)]
enum Mistake {
    OlderOverNewer,
    NewerOverOlder,
    OverAnotherStore,
    AnotherStoreOver,
    CopyWhileRunning,
}

struct History {
    random: Random,
    peer: Store,
    has_compactions: bool,
    writes: usize,
    /// Every state that any store has had.
    states: BTreeSet<Ids>,
    removed: Ids,
}

impl History {
    fn step(&mut self, store: &Store, has_peer: bool) {
        let current = Vec::from_iter(ids(store));
        match self.random.below(10) {
            0 if self.has_compactions => store.maintenance().compact().unwrap(),
            1 | 2 if !current.is_empty() => {
                let id = &current[self.random.below(current.len())];
                let (tenant, _) = id.split_once('-').unwrap();
                let is_on_peer = has_peer && self.random.percent(30);
                let remover = if is_on_peer { &self.peer } else { store };
                if is_on_peer {
                    pull(&self.peer, store);
                }
                remover.space(tenant).unwrap().remove(id).unwrap();
                if has_peer {
                    pull(&self.peer, store);
                    pull(store, &self.peer);
                    self.removed.insert(id.clone());
                }
            }
            _ => {
                self.writes += 1;
                let tenant = self.random.pick(&TENANTS);
                let note = Observation::new(format!("{tenant}-{:03}", self.writes));
                let note = note.text(".".repeat(1500));
                store.space(tenant).unwrap().observe(note).unwrap();
                if has_peer && self.random.percent(60) {
                    pull(&self.peer, store);
                }
            }
        }
        self.states.insert(ids(store));
    }

    fn work(&mut self, directory: &Path, has_peer: bool) -> Store {
        let store = Store::open(directory).unwrap();
        for _ in 0..self.random.between(1, 14) {
            self.step(&store, has_peer);
        }
        store
    }

    /// Returns the restored directory.
    fn restore(&mut self, mistake: Mistake, root: &Path) -> PathBuf {
        let [original, other] = ["original", "other"].map(|name| root.join(name));
        self.work(&original, true).close();
        match mistake {
            Mistake::OlderOverNewer | Mistake::NewerOverOlder => {
                copy_path(&original, &other);
                self.work(&original, true).close();
            }
            Mistake::OverAnotherStore | Mistake::AnotherStoreOver => {
                self.work(&other, false).close();
            }
            Mistake::CopyWhileRunning => {
                self.copy_slowly(&original, &other);
                self.maybe_delete_index(&other);
                return other;
            }
        }

        self.maybe_delete_index(&original);
        self.maybe_delete_index(&other);
        let (from, to) = match mistake {
            Mistake::OlderOverNewer | Mistake::AnotherStoreOver => (other, original),
            _ => (original, other),
        };
        copy_path(&from, &to);
        to
    }

    fn copy_slowly(&mut self, from: &Path, to: &Path) {
        let store = self.work(from, true);
        let mut paths = Vec::from_iter(paths_in(from));
        paths.retain(|path| from.join(path).is_file());
        while !paths.is_empty() {
            let path = paths.swap_remove(self.random.below(paths.len()));
            fs::create_dir_all(to.join(&path).parent().unwrap()).unwrap();
            copy_path(&from.join(&path), &to.join(&path));
            if self.random.percent(70) {
                self.step(&store, true);
            }
        }
        store.close();
    }

    fn maybe_delete_index(&mut self, store: &Path) {
        if self.random.percent(50) {
            delete_path(&store.join("index"));
        }
    }

    fn check(&mut self, directory: &Path) {
        let log = read_log(directory);
        let store = match Store::open(directory) {
            Ok(store) => store,
            Err(error) => {
                println!("  refused");
                assert_eq!(error.kind(), ErrorKind::Damaged, "{error}");
                assert!(error.to_string().contains("empty directory"), "{error}");
                assert!(read_log(directory) == log, "the log has changed");
                return;
            }
        };

        let state = ids(&store);
        let is_intact = store.maintenance().verify().unwrap().is_empty();
        println!("  intact: {is_intact}");
        assert!(!is_intact || self.states.contains(&state), "{state:?}");
        if self.random.percent(50) {
            store.maintenance().repair().unwrap();
        }

        let before = ids(&self.peer);
        for _ in 0..3 {
            pull(&self.peer, &store);
            let after = ids(&self.peer);
            assert_eq!(&before - &after, Ids::new(), "the peer has lost these");
            assert_eq!(&after & &self.removed, Ids::new(), "these have returned");
            pull(&store, &self.peer);
        }
        if is_intact {
            assert_eq!(ids(&store), ids(&self.peer));
            assert!(self.peer.maintenance().verify().unwrap().is_empty());
        }
    }
}

#[test]
fn a_careless_restore_harms_no_peer_and_no_tenant() {
    use_small_log_files();
    // These combine files that number the tenants differently.
    let regressions = [22, 28].into_iter().filter(|_| has_default_seeds());
    for seed in regressions.chain(seeds(5, 400)) {
        let mut random = Random::new(seed);
        let mistake = match seed % 5 {
            0 => Mistake::OlderOverNewer,
            1 => Mistake::NewerOverOlder,
            2 => Mistake::OverAnotherStore,
            3 => Mistake::AnotherStoreOver,
            _ => Mistake::CopyWhileRunning,
        };
        println!("  {mistake:?}");
        let mut history = History {
            has_compactions: random.percent(70),
            random,
            peer: Store::in_memory().unwrap(),
            writes: 0,
            states: [Ids::new()].into(),
            removed: Ids::new(),
        };

        let root = tempfile::tempdir().unwrap();
        let restored = history.restore(mistake, root.path());
        history.check(&restored);
    }
}
