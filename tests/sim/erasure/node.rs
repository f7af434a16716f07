//! A simulated store: its replicas, what is left of dropped ones, and its derived files.

use std::collections::{BTreeMap, BTreeSet};

use consilience::erasure::{self, ALL_PATTERNS, Cleanup, Erasure, ErasureIo, Review};
use consilience_crdt::model::{Change, Key, PatternId, ReplicaId, SpaceName};
use consilience_crdt::replica::{self, AnyReplica, Error, Replica, Storage};

use super::checks::canaries_in_log;
use super::{Canary, member_list};
use crate::Random;
use crate::disk::{Disk, Keep, Medium};

type Result<T> = std::result::Result<T, Error>;

pub struct Node {
    /// The peer id, and the pseudonym in the shared folder.
    pub name: String,
    pub replicas: BTreeMap<SpaceName, Replica<Disk>>,
    /// The logs of dropped replicas, until the next rewrite.
    pub dropped: Vec<(SpaceName, Disk)>,
    /// The canaries that derived files still have, although compaction has deleted their records.
    pub derived: BTreeSet<Canary>,
    /// The canaries that this node has removed from its current replicas, in order.
    pub removed: Vec<(SpaceName, PatternId, Canary)>,
    pub key: usize,
    pub former_keys: BTreeSet<usize>,
    pub is_offline: bool,
    pub rewrites: usize,
    pub now: u64,
    id: ReplicaId,
    generations: u32,
    random: Random,
}

impl Node {
    pub fn new(number: usize, key: usize, now: u64, mut random: Random) -> Self {
        Self {
            name: format!("node-{number}"),
            replicas: BTreeMap::new(),
            dropped: Vec::new(),
            derived: BTreeSet::new(),
            removed: Vec::new(),
            key,
            former_keys: BTreeSet::new(),
            is_offline: false,
            rewrites: 0,
            now,
            id: ReplicaId(random.number()),
            generations: 0,
            random,
        }
    }

    /// Returns a second process that continues from a memory snapshot of this one, with its actors.
    pub fn clone_process(&self, number: usize, random: Random) -> Self {
        let mut clone = Self {
            dropped: self.dropped.clone(),
            derived: self.derived.clone(),
            removed: self.removed.clone(),
            former_keys: self.former_keys.clone(),
            id: self.id,
            generations: self.generations,
            ..Self::new(number, self.key, self.now, random)
        };
        for (space, replica) in &self.replicas {
            let replica = replica.clone_process(clone.generator());
            clone.replicas.insert(space.clone(), replica);
        }
        clone
    }

    fn generator(&mut self) -> replica::Random {
        let mut random = Random::new(self.random.number());
        Box::new(move || random.number())
    }

    fn open(&mut self, space: SpaceName, disk: Disk) -> Result<()> {
        let replica = Replica::open(space.as_str(), self.id, disk, self.generator())?;
        self.replicas.insert(space, replica);
        Ok(())
    }

    /// Creates a space if it is missing.
    pub fn create(&mut self, space: &SpaceName) -> Result<()> {
        if self.replicas.contains_key(space) {
            return Ok(());
        }
        self.generations += 1;
        self.open(space.clone(), Disk::with_generation(self.generations))
    }

    pub fn replica(&mut self, space: &SpaceName) -> Result<&mut Replica<Disk>> {
        self.replicas.get_mut(space).ok_or(Error::Replaced)
    }

    pub fn drop_space(&mut self, space: &SpaceName) {
        self.removed.retain(|(from, ..)| from != space);
        if let Some(replica) = self.replicas.remove(space) {
            self.dropped.push((space.clone(), replica.into_storage()));
        }
    }

    /// Restarts the node, in half of the cases after the first steps of a rewrite.
    pub fn crash(&mut self, keep: Keep) -> Result<()> {
        let is_rewriting = self.random.percent(50);
        for (space, mut replica) in std::mem::take(&mut self.replicas) {
            if is_rewriting {
                let mut rewrite = replica.cut_log()?;
                let cut = rewrite.cut();
                replica.select_until(&mut rewrite, cut)?;
                for _ in 0..self.random.below(4) {
                    replica.rewrite_next(&mut rewrite)?;
                }
            }
            let disk = replica.into_storage().crash(keep, &mut self.random);
            self.open(space, disk)?;
        }
        Ok(())
    }

    pub fn use_key(&mut self, key: usize) {
        if key != self.key {
            self.former_keys.insert(self.key);
            self.key = key;
        }
    }

    /// Compacts a log incrementally, which leaves the derived files as they are.
    pub fn truncate(&mut self, space: &SpaceName) -> Result<()> {
        let Some(replica) = self.replicas.get_mut(space) else {
            return Ok(());
        };
        self.derived
            .extend(canaries_in_log(replica.storage(), false)?);
        replica.truncate(replica.storage().log_end())
    }

    /// Copies requests between the store and its current member list.
    pub fn share(&mut self) -> Result<()> {
        let list = member_list(self.key);
        self.create(&list)?;
        erasure::share(self, &list, &self.name.clone())
    }

    /// Does what the threads of a store do in the background.
    pub fn work(&mut self) -> Result<()> {
        for replica in self.replicas.values_mut() {
            replica.merge_all()?;
        }

        self.share()?;
        let review = Review::of_stored(self)?;
        let is_erased = review.erased_spaces();
        review.carry_out(self, |node, cleanup| {
            node.derived.clear();
            if cleanup == Cleanup::RewriteLog {
                node.rewrites += 1;
                node.dropped.clear();
                for (space, replica) in &mut node.replicas {
                    if is_erased(space) {
                        replica.drop_fetched()?;
                    }
                    replica.rewrite_log()?;
                }
            }
            Ok(())
        })?;
        self.share()
    }
}

impl ErasureIo for Node {
    type Error = Error;

    /// Small, so that most histories archive some requests.
    const NOTICES_MAX: usize = 2;

    fn now(&self) -> u64 {
        self.now
    }

    fn spaces(&self) -> Vec<SpaceName> {
        self.replicas.keys().cloned().collect()
    }

    fn read<T: Send + 'static>(
        &mut self,
        space: &SpaceName,
        read: impl Fn(&AnyReplica) -> Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        let replica = self.replicas.get(space);
        replica.map(|replica| read(replica)).transpose()
    }

    fn write(&mut self, space: &SpaceName, changes: Vec<Change>) -> Result<()> {
        self.create(space)?;
        for change in &changes {
            self.replica(space)?.write(change, 0)?;
        }
        Ok(())
    }

    fn dropped_replicas(&mut self) -> Result<Vec<(SpaceName, u32)>> {
        let dropped = self.dropped.iter();
        Ok(dropped
            .map(|(space, disk)| (space.clone(), disk.generation()))
            .collect())
    }

    fn find_in_dropped_spaces(&mut self, requests: &[Erasure]) -> Result<Vec<Key>> {
        let mut found = Vec::new();
        for (space, disk) in &self.dropped {
            let keys = Erasure::keys_in(requests, space);
            for position in disk.log_start()..disk.log_end() {
                let referenced = disk.read(position)?.0.referenced_keys(space.as_str());
                let is_sought = |key: &Key| keys.contains(key) || keys.contains(&ALL_PATTERNS);
                found.extend(referenced.into_iter().filter(is_sought));
            }
        }
        Ok(found)
    }
}
