//! A seeded model of a cluster in which one or two nodes lose records of their log, and their
//! index.
//!
//! Two to four real stores write, remove, erase, compact, pull, share a folder and load old
//! backups. An item is an episode that is written once. A node is **healthy** if its files were
//! never damaged. One peer may not have the space. An operator tries to accept a loss at any
//! time. Unless a peer was forgotten for that:
//!
//! - no healthy node loses an item that nobody has removed;
//! - no healthy node regains an item that was removed on a healthy node;
//! - every item that has survived the losses reaches all nodes.
//!
//! In any case, no healthy node reports damage, and the nodes converge. After a single loss, a
//! pattern stays erased if the damaged node still has the request, and nothing has to be accepted
//! if a peer had everything.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use consilience::exchange::Exchanger;
use consilience::testing::{self, finish_erasures};
use consilience::{ErrorKind, Observation, Space, Store};
use consilience_crdt::model::codec::key;
use consilience_crdt::replica::Outcome;
use consilience_sim::Random;
use itertools::{Itertools, iproduct};
use serde_json::json;
use tempfile::TempDir;

use crate::support::files::{delete_path, log_files, paths_in, use_small_log_files};
use crate::support::{has_default_seeds, pattern, seeds};

const SPACE: &str = "notes";
/// The pattern that cites many items. Every other one has a single item, with the same id.
const SHARED: &str = "shared";
const STEPS: usize = 60;
/// The steps before the first loss.
const QUIET_STEPS: usize = 15;

type Items = BTreeSet<String>;

struct Node {
    directory: PathBuf,
    store: Store,
    is_healthy: bool,
    /// The items after the last step.
    items: Items,
    /// The removed items that the node has had, and has dropped.
    dropped: Items,
}

impl Node {
    fn space(&self) -> Space {
        self.store.space(SPACE).unwrap()
    }

    fn read_items(&self) -> Items {
        let patterns = self.space().iter().flatten();
        let episodes = patterns.flat_map(|pattern| pattern.episodes);
        episodes.map(|episode| episode.to_string()).collect()
    }

    fn has_losses(&self) -> bool {
        let spaces = self.store.status().unwrap().spaces;
        spaces.iter().any(|space| space.lost > 0)
    }

    fn log_has_text_of(&self, item: &str) -> bool {
        let files = log_files(&self.directory).into_iter().flat_map(fs::read);
        let mut texts = files.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        texts.any(|text| text.contains(&format!("text of {item}.")))
    }
}

#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
struct Cluster {
    random: Random,
    nodes: Vec<Node>,
    has_folder: bool,
    /// A known peer that does not replicate the space.
    placed_elsewhere: Option<Store>,
    /// Whether the operator forgets the peers that stand in the way of an acceptance.
    is_hasty: bool,
    /// Whether there was only one loss, of which a peer had everything.
    is_restorable: bool,
    /// Whether a loss was accepted after forgetting a peer.
    has_accepted_early: bool,
    losses: usize,
    writes: usize,
    backups: Vec<Vec<u8>>,
    /// The items that must reach all nodes, unless they are removed.
    owed: Items,
    removed: Items,
    removed_on_healthy: Items,
    erased: Items,
    /// The erased items of which the first damaged node has the request, and no trace.
    known_erased: Items,
    counts: BTreeMap<&'static str, usize>,
    root: TempDir,
}

impl Cluster {
    fn new(seed: u64) -> Self {
        use_small_log_files();
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("folder")).unwrap();
        fs::write(root.path().join("key"), "ab".repeat(32)).unwrap();

        let mut random = Random::new(seed);
        let node = |number| {
            let directory = root.path().join(format!("node-{number}"));
            let store = Store::open(&directory).unwrap();
            store.space(SPACE).unwrap();
            Node {
                directory,
                store,
                is_healthy: true,
                items: Items::new(),
                dropped: Items::new(),
            }
        };
        let cluster = Self {
            nodes: (0..random.pick(&[2, 3, 3, 4])).map(node).collect(),
            has_folder: random.percent(40),
            placed_elsewhere: random.percent(30).then(|| Store::in_memory().unwrap()),
            is_hasty: seed.is_multiple_of(3),
            is_restorable: false,
            random,
            has_accepted_early: false,
            losses: 0,
            writes: 0,
            backups: Vec::new(),
            owed: Items::new(),
            removed: Items::new(),
            removed_on_healthy: Items::new(),
            erased: Items::new(),
            known_erased: Items::new(),
            counts: BTreeMap::new(),
            root,
        };
        for node in 0..cluster.nodes.len() {
            cluster.save_peers(node, &cluster.peers_of(node));
        }
        cluster
    }

    fn save_peers(&self, node: usize, peers: &[usize]) {
        let peers = peers.iter().map(|peer| json!({ "id": peer.to_string() }));
        let saved = json!({ "peers": peers.collect_vec() }).to_string();
        fs::write(self.nodes[node].directory.join("peers.json"), saved).unwrap();
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn step(&mut self, may_lose: bool) {
        let [mut node, peer] = [(); 2].map(|()| self.random.below(self.nodes.len()));
        if self.random.percent(30) {
            node = self.nodes.iter().position(Node::has_losses).unwrap_or(node);
        }
        let is_damaged = self.nodes[node].has_losses();
        match self.random.below(32) {
            0..=4 => self.write(node),
            5..=7 => self.remove(node),
            8 | 22 => self.dump(node),
            9 | 10 => {
                println!("{node} compacts or repairs");
                let maintenance = self.nodes[node].store.maintenance();
                if maintenance.compact().is_err() {
                    assert!(!self.nodes[node].is_healthy);
                    maintenance.repair().unwrap();
                }
            }
            11..=13 if self.has_folder => self.exchange(node),
            14..=16 if may_lose => self.damage(node),
            17..=19 if is_damaged && !self.backups.is_empty() => self.load(node),
            20 | 21 | 23 if is_damaged => drop(self.accept(node)),
            24 | 25 if self.placed_elsewhere.is_some() => self.pull(node, self.nodes.len()),
            _ if node != peer => self.pull(node, peer),
            _ => self.write(node),
        }
        self.check(node);
    }

    fn write(&mut self, node: usize) {
        self.writes += 1;
        let item = format!("item-{}", self.writes);
        let observation = if self.random.percent(30) {
            Observation::new(SHARED)
        } else {
            Observation::new(&item).text(format!("text of {item}{}", ".".repeat(1200)))
        };
        println!("{node} writes {item}");
        let space = self.nodes[node].space();
        space.observe(observation.episodes([&item])).unwrap();
        self.owed.insert(item);
    }

    fn remove(&mut self, node: usize) {
        let items = &self.nodes[node].items;
        let Some(item) = items.iter().nth(self.random.below(items.len())).cloned() else {
            return;
        };
        let space = self.nodes[node].space();
        let result = if !matches!(space.get(&item), Ok(Some(_))) {
            println!("{node} retracts {item}");
            space.retract(SHARED, [&item]).map(drop)
        } else if self.random.percent(50) {
            println!("{node} removes {item}");
            space.remove(&item).map(drop)
        } else {
            println!("{node} erases {item}");
            self.erased.insert(item.clone());
            space.erase([&item], Duration::ZERO).map(drop)
        };

        if self.nodes[node].is_healthy {
            result.unwrap();
            self.removed_on_healthy.insert(item.clone());
        } else if self.nodes[node].has_losses() {
            // No peer has this removal, and a compaction adds it to the doubtful events.
            self.is_restorable = false;
        }
        self.removed.insert(item);
    }

    fn dump(&mut self, node: usize) {
        let mut backup = Vec::new();
        match self.nodes[node].store.dump(&mut backup) {
            Ok(()) => self.backups.push(backup),
            Err(error) => assert!(!self.nodes[node].is_healthy, "{error}"),
        }
        println!("{node} dumps: {} backups", self.backups.len());
    }

    fn load(&mut self, node: usize) {
        let number = self.random.below(self.backups.len());
        println!("{node} loads backup {number}");
        let mut backup = self.backups[number].as_slice();
        self.nodes[node].store.load(&mut backup, None).unwrap();
        self.count("loads");
    }

    /// The peer without the space has the number after those of the nodes.
    fn peers_of(&self, node: usize) -> Vec<usize> {
        let count = self.nodes.len() + usize::from(self.placed_elsewhere.is_some());
        (0..count).filter(|peer| *peer != node).collect()
    }

    fn pull(&mut self, node: usize, peer: usize) {
        let to = self.nodes[node].store.clone();
        let from = self.nodes.get(peer).map(|peer| &peer.store);
        let from = from.or(self.placed_elsewhere.as_ref()).unwrap().clone();
        // The requests of a damaged node can be unreadable.
        to.add_erasures(from.erasures().unwrap_or_default())
            .unwrap();
        for space in testing::with_tombstones(SPACE).unwrap().iter().rev() {
            let outcome = testing::pull_from_peer(&to, &from, space, &peer.to_string()).unwrap();
            println!("{node} pulls {space} from {peer}: {outcome:?}");
            if outcome == Outcome::PeerQuarantined {
                self.count("refusals");
            }
        }
    }

    fn exchange(&mut self, node: usize) {
        let [folder, key] = ["folder", "key"].map(|name| self.root.path().join(name));
        let exchanger = Exchanger::new(&self.nodes[node].store, &folder, Some(&key), None);
        let result = exchanger.unwrap().run().map(|outcome| outcome.problems);
        println!("{node} exchanges: {result:?}");
        assert!(result.is_ok() || !self.nodes[node].is_healthy);
    }

    /// Deletes a log file or flips a bit in one, and deletes the index.
    fn damage(&mut self, number: usize) {
        self.losses += 1;
        self.is_restorable = self.losses == 1 && self.random.percent(30);
        if self.is_restorable {
            self.sync_all();
        }
        let node = &mut self.nodes[number];
        finish_erasures(&node.store).ok();
        node.store.clone().close();
        let files = log_files(&node.directory);
        let choice = self.random.below(files.len());
        let mut bytes = fs::read(&files[choice]).unwrap();
        let length = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        if self.random.percent(50) || length == 0 {
            println!("{number} loses file {choice} of {}", files.len());
            delete_path(&files[choice]);
        } else {
            println!(
                "{number} loses a record in file {choice} of {}",
                files.len()
            );
            bytes[self.random.below(length)] ^= 1;
            fs::write(&files[choice], bytes).unwrap();
        }
        delete_path(&node.directory.join("index"));

        node.store = Store::open(&node.directory).unwrap();
        node.is_healthy = false;
        node.items = node.read_items();
        if self.random.percent(50) {
            println!("{number} repairs");
            node.store.maintenance().repair().unwrap();
        }

        self.owed = self
            .nodes
            .iter()
            .flat_map(|node| node.items.clone())
            .collect();
        self.known_erased = self.find_known_erased(number);
        if self.random.percent(40) && self.nodes[number].has_losses() {
            self.accept(number);
        }
    }

    fn find_known_erased(&self, damaged: usize) -> Items {
        let node = &self.nodes[damaged];
        let requests = node.store.erasures().unwrap_or_default();
        let is_known = |item: &&String| {
            let key = key(SPACE, &pattern(item));
            let mut healthy = self.nodes.iter().filter(|node| node.is_healthy);
            requests.iter().any(|request| request.keys.contains(&key))
                && healthy.any(|node| node.dropped.contains(*item))
                && node.dropped.contains(*item)
                && !node.log_has_text_of(item)
        };
        let known = self.erased.iter().filter(is_known);
        known.filter(|_| self.losses == 1).cloned().collect()
    }

    /// Does what `repair --accept-loss` does. Returns whether the loss was accepted.
    fn accept(&mut self, node: usize) -> bool {
        let store = self.nodes[node].store.clone();
        let maintenance = store.maintenance();
        let damage = maintenance.repair().unwrap();
        let spaces = damage.lost.into_iter().map(|(space, _)| space);
        let spaces = spaces.dedup().collect_vec();
        let losses = maintenance.losses().unwrap();
        let has_heard = |space| losses.has_heard_folder(space, None);
        if self.has_folder && !spaces.iter().all(has_heard) {
            println!("{node} has not heard the folder about all of {spaces:?}");
            return false;
        }

        let result = maintenance.accept_losses(&spaces);
        println!("{node} accepts its loss in {spaces:?}: {result:?}");
        let Err(error) = result else {
            self.count("careful acceptances");
            return true;
        };
        assert_eq!(error.kind(), ErrorKind::Unreachable, "{error}");
        self.count("refused acceptances");
        if self.is_hasty {
            self.save_peers(node, &[]);
            maintenance.accept_losses(&spaces).unwrap();
            self.save_peers(node, &self.peers_of(node));
            self.has_accepted_early = true;
            self.count("early acceptances");
        }
        self.is_hasty
    }

    /// Checks how the last step has changed a node.
    fn check(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let items = node.read_items();
        let gone: Items = node.items.difference(&items).cloned().collect();
        if items != node.items {
            println!("  {number} has {}", items.iter().join(" "));
        }

        for item in self.known_erased.intersection(&node.dropped) {
            assert!(!items.contains(item), "{number} has the erased {item}");
            assert!(
                node.is_healthy || !node.log_has_text_of(item),
                "{number} logs {item}"
            );
        }
        if node.is_healthy {
            assert!(
                !node.has_losses(),
                "the healthy node {number} reports a loss"
            );
        }
        if node.is_healthy && !self.has_accepted_early {
            let lost = gone.difference(&self.removed).collect_vec();
            assert!(lost.is_empty(), "the healthy node {number} loses {lost:?}");
            let regained = items.intersection(&node.dropped);
            let regained = regained.filter(|item| self.removed_on_healthy.contains(*item));
            let regained = regained.collect_vec();
            assert!(
                regained.is_empty(),
                "the healthy node {number} regains {regained:?}"
            );
        }

        node.dropped
            .extend(gone.intersection(&self.removed).cloned());
        node.items = items;
    }

    fn sync_all(&mut self) {
        let count = self.nodes.len();
        for _ in 0..3 {
            let peers = count + usize::from(self.placed_elsewhere.is_some());
            for (node, peer) in iproduct!(0..count, 0..peers) {
                if node != peer {
                    self.pull(node, peer);
                } else if self.has_folder {
                    self.exchange(node);
                }
                self.check(node);
            }
        }
    }

    /// Lets a damaged node hear each peer once and accept its loss, while the peers still differ.
    fn accept_among_stale_peers(&mut self) {
        let Some(node) = self.nodes.iter().position(Node::has_losses) else {
            return;
        };
        self.nodes[node].store.maintenance().repair().unwrap();
        let mut peers = self.peers_of(node);
        while !peers.is_empty() {
            let peer = peers.swap_remove(self.random.below(peers.len()));
            self.pull(node, peer);
            self.check(node);
        }
        if self.nodes[node].has_losses() {
            self.accept(node);
            self.check(node);
        }
    }

    /// Takes the way out if the folder is unheard. The snapshot that answered the request may have
    /// been out of date, so the node asks again. If no node can answer, the folder is given up.
    fn accept_after_asking_again(&mut self, node: usize) -> bool {
        if self.nodes.iter().all(Node::has_losses) {
            self.has_folder = false;
            self.has_accepted_early = true;
        } else {
            let earlier = SystemTime::now() - Duration::from_mins(11);
            let folder = self.root.path().join("folder");
            for path in paths_in(&folder) {
                let file = File::open(folder.join(path)).unwrap();
                file.set_modified(earlier).unwrap();
            }
            self.sync_all();
        }
        self.accept(node)
    }

    /// Follows the runbook on one damaged node after another, and checks the result.
    fn finish(&mut self) {
        if self.random.percent(60) {
            self.accept_among_stale_peers();
        }
        self.sync_all();
        if self.is_restorable {
            assert!(
                !self.nodes.iter().any(Node::has_losses),
                "the repair does not end"
            );
            self.count("repairs without an operator");
        }
        while let Some(node) = self.nodes.iter().position(Node::has_losses) {
            assert!(
                self.accept(node) || self.accept_after_asking_again(node),
                "{node} is refused although all have answered"
            );
            self.check(node);
            self.sync_all();
        }

        let root = |node: &Node| node.space().replication().root().unwrap();
        assert!(self.nodes.iter().map(root).all_equal(), "the nodes differ");
        if !self.has_accepted_early {
            let missing = &(&self.owed - &self.removed) - &self.nodes[0].items;
            assert!(missing.is_empty(), "{missing:?} did not survive");
            self.count("careful histories");
        }
        if !self.known_erased.is_empty() {
            self.count("known erasures");
        }
    }
}

/// Returns how often the history has reached each case.
fn run_history(seed: u64) -> BTreeMap<&'static str, usize> {
    let mut cluster = Cluster::new(seed);
    let losses = cluster.random.pick(&[1, 1, 2]);
    for step in 0..STEPS {
        cluster.step(step >= QUIET_STEPS && cluster.losses < losses);
    }
    cluster.finish();
    cluster.counts
}

#[test]
fn a_node_that_cannot_write_a_snapshot_asks_the_folder_again() {
    run_history(5156);
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_damaged_node_changes_no_healthy_one() {
    let mut counts = BTreeMap::<_, usize>::new();
    for seed in seeds(12, 1_000) {
        for (what, count) in run_history(seed) {
            *counts.entry(what).or_default() += count;
        }
    }

    println!("{counts:?}");
    if has_default_seeds() {
        assert_eq!(counts.len(), 8, "some case was never reached: {counts:?}");
    }
}
