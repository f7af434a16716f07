//! Seeded histories of key rotations on real stores, with stale tickets, lost machines that keep
//! rotating, restored backups, late and forged announcements, and an unrelated cluster in the
//! folder.
//!
//! 1. No machine writes under a key that it could see was replaced.
//! 2. Once syncing settles, the machines that are in sync with a remote have the same patterns.
//! 3. Strangers change no store, and another cluster is not disturbed.
//! 4. Following the error messages for three rounds brings all members back in sync.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use consilience::exchange::{Exchanger, has_outdated_key};
use consilience::{Config, ErrorKind, PatternId, Store, Ticket};
use consilience_memory::remotes::{Remote, Remotes};
use consilience_memory::sharing::{PERSONAL, SharedMemories};

use super::{World, cluster_key};
use crate::assistants::mcp::Random;
use crate::seeds::seeds;

const TEAM: &str = "shop";
/// A store does not remember a key that is further ahead.
const LEAD_MAX: i32 = 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    bytes: [u8; 32],
    generation: u32,
}

impl Key {
    fn lead_over(self, other: Self) -> i32 {
        self.generation.wrapping_sub(other.generation).cast_signed()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Place {
    Folder,
    Git,
}

/// The open stores of one machine.
struct Node {
    personal: Store,
    memories: Arc<SharedMemories>,
    /// The id, the store and the directory of the memory whose key is rotated.
    id: String,
    store: Store,
    directory: PathBuf,
    /// The keys that the machine could see were replaced.
    told: BTreeSet<Key>,
}

impl Node {
    /// Opens the stores in `home`, or creates them as those of a founder or with a `ticket`.
    fn open(home: &Path, is_shared: bool, ticket: Option<&Ticket>) -> Self {
        let personal = Store::open(home).unwrap();
        let memories = Arc::new(SharedMemories::new(&personal, home));
        let (id, store, directory) = if is_shared {
            let memory = match ticket {
                Some(ticket) => memories.attach(ticket, Some("bob")),
                None if home.join("shared").exists() => memories.open(TEAM),
                None => memories.create(TEAM, Some("anna")),
            };
            let memory = memory.unwrap();
            (
                memory.id().into(),
                memory.store().clone(),
                memory.directory().to_owned(),
            )
        } else {
            (PERSONAL.into(), personal.clone(), home.to_owned())
        };

        // The directory may have been restored.
        personal.cluster().release().unwrap();
        store.cluster().release().unwrap();

        // Tickets need a network, but no node ever dials another. The saved port is forgotten,
        // because a process that another test forks can hold it for a moment.
        let _ = fs::remove_file(directory.join("peers.json"));
        let listen = vec!["/ip4/127.0.0.1/tcp/0".into()];
        store
            .cluster()
            .connect(Config {
                listen,
                ..Config::default()
            })
            .unwrap();
        if let Some(ticket) = ticket {
            store.cluster().join_offline(ticket, false).unwrap();
        }
        Self {
            personal,
            memories,
            id,
            store,
            directory,
            told: BTreeSet::new(),
        }
    }

    fn key(&self) -> Key {
        let bytes = cluster_key(&self.directory);
        let generation = match self.store.cluster().shared_key().unwrap() {
            Some(key) => key.rotation_labels().count().try_into().unwrap(),
            None => u32::from_be_bytes(bytes[12..16].try_into().unwrap()),
        };
        Key { bytes, generation }
    }

    fn ticket(&self) -> (Ticket, Key) {
        (self.store.cluster().invite(&[]).unwrap(), self.key())
    }

    fn remotes(&self) -> Remotes {
        Remotes::new(self.memories.clone())
    }
}

struct History {
    nodes: Vec<Node>,
    /// The indexes of the nodes that are not lost.
    members: Vec<usize>,
    /// A store of an unrelated cluster, with files in the folder.
    neighbor: Store,
    is_shared: bool,
    places: &'static [Place],
    tickets: Vec<(Ticket, Key)>,
    /// The keys that each key has replaced.
    ancestors: BTreeMap<Key, BTreeSet<Key>>,
    /// The keys with which machines have come to each remote.
    visitors: BTreeMap<Place, BTreeSet<Key>>,
    /// What each node that has a backup had been told by then.
    backups: BTreeMap<usize, BTreeSet<Key>>,
    random: Random,
    world: World,
}

impl History {
    /// Even seeds use a shared memory, and odd ones the personal memory.
    fn new(seed: u64, places: &'static [Place]) -> Self {
        let world = World::new();
        let mut history = Self {
            nodes: Vec::new(),
            members: Vec::new(),
            neighbor: Store::open(world.path().join("neighbor")).unwrap(),
            is_shared: seed.is_multiple_of(2),
            places,
            tickets: Vec::new(),
            ancestors: BTreeMap::new(),
            visitors: BTreeMap::new(),
            backups: BTreeMap::new(),
            random: Random(seed),
            world,
        };
        history.add_node(None);
        let ticket = history.nodes[0].ticket();
        history.add_node(Some(&ticket.0));
        history.add_node(Some(&ticket.0));
        history.tickets.push(ticket);
        fs::create_dir(history.folder()).unwrap();
        write(&history.neighbor, "of-the-neighbor");
        history.empty(Place::Folder, 0);
        history
    }

    fn home(&self, node: usize) -> PathBuf {
        self.world.path().join(node.to_string())
    }

    /// With this name, a shared store uses no subdirectory.
    fn folder(&self) -> PathBuf {
        self.world
            .path()
            .join(format!("shared-{}", self.nodes[0].id))
    }

    fn add_node(&mut self, ticket: Option<&Ticket>) {
        let node = Node::open(&self.home(self.nodes.len()), self.is_shared, ticket);
        let location = self.world.repository.url().parse().unwrap();
        node.remotes()
            .add(&Remote::new(&node.id, location))
            .unwrap();
        self.members.push(self.nodes.len());
        self.nodes.push(node);
    }

    /// Replaces a remote with an empty one, which `node` uses first.
    fn empty(&mut self, place: Place, node: usize) {
        println!("{place:?} is emptied");
        self.visitors.remove(&place);
        if place == Place::Git {
            for name in self.world.repository.refs().lines() {
                self.world.repository.git(&format!("update-ref -d {name}"));
            }
            return;
        }

        // The neighbor starts at the same time, and its files arrive later.
        fs::remove_dir_all(self.folder()).unwrap();
        fs::create_dir(self.folder()).unwrap();
        exchange(&self.neighbor, &self.folder()).unwrap();
        let late = self.withhold(|_| true);
        let _ = self.sync(node, place);
        self.deliver(&late);
    }

    fn withhold(&self, is_late: impl Fn(&str) -> bool) -> Vec<String> {
        let mut names = self.names(Place::Folder);
        names.retain(|name| is_late(name));
        for name in &names {
            fs::rename(self.folder().join(name), self.world.path().join(name)).unwrap();
        }
        names
    }

    fn deliver(&self, names: &[String]) {
        for name in names {
            fs::rename(self.world.path().join(name), self.folder().join(name)).unwrap();
        }
    }

    fn names(&self, place: Place) -> Vec<String> {
        if place == Place::Folder {
            let entries = fs::read_dir(self.folder()).unwrap();
            return entries
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect();
        }
        let objects = self.world.repository.git("rev-list --objects --all");
        objects.lines().map(Into::into).collect()
    }

    fn encrypted_files(&self, place: Place) -> BTreeSet<String> {
        let names = self.names(place).into_iter();
        names
            .filter(|name| name.ends_with(".consilience"))
            .collect()
    }

    fn sync(&mut self, index: usize, place: Place) -> Result<(), String> {
        let key = self.nodes[index].key();
        let visitors = self.visitors.get(&place).into_iter().flatten();
        for visitor in visitors.filter(|visitor| visitor.lead_over(key) <= LEAD_MAX) {
            self.nodes[index]
                .told
                .extend(self.ancestors.get(visitor).into_iter().flatten());
        }
        self.sync_and_check(index, place)
    }

    fn sync_and_check(&mut self, index: usize, place: Place) -> Result<(), String> {
        let node = &self.nodes[index];
        let key = node.key();
        let before = node
            .told
            .contains(&key)
            .then(|| self.encrypted_files(place));
        let result = match place {
            Place::Folder => exchange(&node.store, &self.folder()),
            Place::Git => {
                let report = node.remotes().sync(Some(&node.id)).unwrap().remove(0);
                report.result.map(drop).map_err(|error| error.to_string())
            }
        };
        println!("{index} syncs with {place:?}: {result:?}");

        if let Some(before) = before {
            let has_stopped = result.is_err() && self.encrypted_files(place).is_subset(&before);
            assert!(has_stopped, "{index} writes under a replaced key");
        }
        if has_outdated_key(&node.directory).unwrap() {
            let is_rival = |other: &Key| *other != key && other.lead_over(key) >= 0;
            assert!(
                self.ancestors.keys().any(is_rival),
                "{index} is stopped without a rival"
            );
        }
        match &result {
            // The folder seems to be the neighbor's.
            Err(error) if error.contains("another cluster key") => {}
            _ => drop(self.visitors.entry(place).or_default().insert(key)),
        }
        result
    }

    /// Records that the key of a node has replaced `earlier`, unless it is that key.
    fn record_key(&mut self, index: usize, earlier: Key) {
        let node = &mut self.nodes[index];
        if node.key() == earlier {
            return;
        }
        let mut ancestors = self.ancestors.get(&earlier).cloned().unwrap_or_default();
        ancestors.insert(earlier);
        node.told.extend(&ancestors);
        self.ancestors
            .entry(node.key())
            .or_default()
            .extend(ancestors);
        if self.members.contains(&index) {
            self.tickets.push(node.ticket());
        }
    }

    fn rotate(&mut self, index: usize) {
        println!("{index} rotates");
        let node = &self.nodes[index];
        let earlier = node.key();
        if self.is_shared && self.random.below(2) == 0 {
            let memory = node.memories.open(TEAM).unwrap();
            node.memories.rotate_key(&memory).unwrap();
        } else {
            node.store.cluster().rotate_key().unwrap();
        }
        assert!(!has_outdated_key(&node.directory).unwrap());
        self.record_key(index, earlier);
    }

    fn join(&mut self, index: usize, (ticket, key): &(Ticket, Key)) {
        let node = &self.nodes[index];
        let earlier = node.key();
        println!("{index} joins {} ahead", key.lead_over(earlier));
        if let Err(error) = node.store.cluster().join_offline(ticket, true) {
            assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        }
        assert!(node.key() == earlier || node.key().lead_over(earlier) > 0);
        self.record_key(index, earlier);
        if self.is_shared {
            self.record_key(index, *key);
        }
    }

    /// Restores the backup of a node, or makes one if there is none.
    fn back_up_or_restore(&mut self, index: usize) {
        let node = self.nodes.remove(index);
        node.memories.close();
        node.personal.close();

        let home = self.home(index);
        let backup = home.with_extension("backup");
        let told = if let Some(told) = self.backups.remove(&index) {
            println!("{index} is restored");
            fs::remove_dir_all(&home).unwrap();
            fs::rename(backup, &home).unwrap();
            told
        } else {
            println!("{index} is backed up");
            let status = Command::new("cp").arg("-a").args([&home, &backup]).status();
            assert!(status.unwrap().success());
            self.backups.insert(index, node.told.clone());
            node.told
        };
        self.nodes.insert(
            index,
            Node {
                told,
                ..Node::open(&home, self.is_shared, None)
            },
        );
    }

    /// Leaves an announcement for the next generation, without knowing a key.
    fn forge(&mut self, index: usize) {
        let generation = self.nodes[index].key().generation.wrapping_add(1);
        let name = match self.random.below(3) {
            0 => format!("key-{generation}-{:016x}", 1),
            _ => format!("gen-{generation:08x}-{:016x}-{:032x}", 1, 2),
        };
        println!("{name} is forged");
        fs::write(self.folder().join(name), "").unwrap();
    }

    fn step(&mut self, number: usize) {
        let index = self.random.below(self.nodes.len());
        let place = self.places[self.random.below(self.places.len())];
        let any_ticket = self.tickets[self.random.below(self.tickets.len())].clone();
        let last_ticket = self.tickets.last().unwrap().clone();
        let is_member = self.members.contains(&index);
        write(&self.nodes[index].store, &format!("p{number}"));

        match self.random.below(24) {
            0..=2 => self.rotate(index),
            3 | 4 if is_member => self.join(index, &last_ticket),
            5 | 6 if is_member => self.join(index, &any_ticket),
            7 => self.add_node(Some(&any_ticket.0)),
            8 if self.members.len() > 2 => self.members.retain(|member| *member != index),
            9 | 10 => self.back_up_or_restore(index % 2),
            11 if place == Place::Git => self.empty(place, index),
            12 => self.forge(index),
            13 | 14 if place == Place::Folder => {
                let late = self.withhold(|name| !name.ends_with(".consilience"));
                let _ = self.sync_and_check(index, place);
                self.deliver(&late);
            }
            _ => drop(self.sync(index, place)),
        }
    }

    /// Lets all members sync until a round changes nothing, and returns the errors.
    fn settle(&mut self) -> Vec<(usize, Place, String)> {
        let mut previous = None;
        loop {
            let mut errors = Vec::new();
            let mut in_sync: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
            for index in self.members.clone() {
                for &place in self.places {
                    match self.sync(index, place) {
                        Ok(()) => {
                            let patterns = patterns(&self.nodes[index].store);
                            in_sync.entry(place).or_default().insert(patterns);
                        }
                        Err(error) => errors.push((index, place, error)),
                    }
                }
            }

            let state = Some((errors.len(), in_sync.clone()));
            if state == previous {
                let agree = in_sync.values().all(|states| states.len() == 1);
                assert!(agree, "in sync with different patterns: {in_sync:?}");
                return errors;
            }
            previous = state;
        }
    }

    fn hand_out_ticket(&mut self, issuer: usize) {
        for member in self.members.repeat(2) {
            self.join(member, &self.nodes[issuer].ticket());
            // If the keys still differ, `join` says to send a ticket back.
            self.join(issuer, &self.nodes[member].ticket());
        }
    }

    /// The lost machines have no more access, and the members do what the errors say.
    fn follow_the_advice(&mut self) {
        for _ in 0..3 {
            if self.settle().is_empty() {
                return;
            }
            let issuer = self.members[self.random.below(self.members.len())];
            self.hand_out_ticket(issuer);

            let Some((index, place, error)) = self.settle().pop() else {
                return;
            };
            if error.contains("invite --rotate") {
                self.rotate(index);
                self.hand_out_ticket(index);
            } else {
                assert!(error.contains("use an empty"), "{error}");
                self.empty(place, index);
            }
        }
        assert_eq!(self.settle(), [], "the advice does not lead out");
    }
}

fn exchange(store: &Store, folder: &Path) -> Result<(), String> {
    match Exchanger::new(store, folder, None, None).unwrap().run() {
        Ok(outcome) if outcome.has_outdated_key => Err(outcome.problems.concat()),
        result => result.map(drop).map_err(|error| error.to_string()),
    }
}

fn write(store: &Store, id: &str) {
    store.space("default").unwrap().cite(id, ["chat"]).unwrap();
}

fn patterns(store: &Store) -> BTreeSet<PatternId> {
    let snapshot = store.space("default").unwrap().snapshot().unwrap();
    snapshot
        .values()
        .map(|pattern| pattern.id.clone())
        .collect()
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn only_the_newest_key_uses_a_folder() {
    run_histories(&[Place::Folder]);
}

#[test]
#[ignore = "slow"]
fn only_the_newest_key_uses_a_folder_and_git() {
    run_histories(&[Place::Folder, Place::Git]);
}

fn run_histories(places: &'static [Place]) {
    let full = if places.contains(&Place::Git) { 2 } else { 6 };
    for seed in seeds(2, full) {
        let mut history = History::new(seed, places);
        for number in 0..15 + history.random.below(30) {
            history.step(number);
        }
        history.follow_the_advice();

        exchange(&history.neighbor, &history.folder()).unwrap();
        assert_eq!(patterns(&history.neighbor).len(), 1);
    }
}
