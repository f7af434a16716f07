//! The stored data of a node. Every change is durable at once.
//!
//! The state machine never sees the contents of an application's space, so such a space is only a
//! version vector. A member list is a real replica in memory.

use std::collections::{BTreeMap, BTreeSet};

use consilience::net::member_list::{self, Reader};
use consilience::net::proto::{Comparison, MemberList, SpaceState, StoredSpaces};
use consilience::process::Decision;
use consilience::tombstone;
use consilience_crdt::model::{Actor, ReplicaId, SpaceName, Versions};
use consilience_crdt::replica::{Memory, Replica};
use crdts::{CmRDT, CvRDT, Dot};
use libp2p::PeerId;

use crate::Random;

const INFALLIBLE: &str = "a replica in memory does not fail";

#[derive(Default)]
pub struct Store {
    spaces: BTreeMap<SpaceName, Space>,
    dropped: BTreeSet<SpaceName>,
    /// The spaces that may have changed since the state machine was last told.
    touched: BTreeSet<SpaceName>,
    /// The application spaces whose data is corrupt.
    pub damaged: BTreeSet<SpaceName>,
}

pub enum Space {
    Data(Versions),
    Members(Box<Replica<Memory>>, Reader),
}

/// The events that take a replica from `base` to `target`.
#[derive(Clone)]
pub struct Delta {
    base: Versions,
    target: Versions,
    /// Empty unless the space is a member list.
    encoded: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Applied {
    New,
    Known,
    /// Earlier events are missing.
    Gap,
}

impl Store {
    /// Returns the state of every space, for a node that starts.
    pub fn all_spaces(&mut self) -> StoredSpaces {
        self.touched
            .extend(self.spaces.keys().chain(&self.dropped).cloned());
        self.changed_spaces()
    }

    /// Returns the spaces that may have changed since the last call.
    pub fn changed_spaces(&mut self) -> StoredSpaces {
        let touched = std::mem::take(&mut self.touched);
        let with_state = |name| {
            let state = match self.spaces.get(&name) {
                _ if self.dropped.contains(&name) => SpaceState::Dropped,
                None => SpaceState::Missing,
                Some(space) if space.versions().is_empty() => SpaceState::Blank,
                Some(_) => SpaceState::Used,
            };
            (name, state)
        };
        touched.into_iter().map(with_state).collect()
    }

    pub fn contains(&self, name: &SpaceName) -> bool {
        self.spaces.contains_key(name)
    }

    /// Whether `name` is a dropped application space, or would hold the tombstones of one.
    pub fn is_dropped(&self, name: &SpaceName) -> bool {
        let mut dropped = self.dropped.iter();
        dropped.any(|space| space == name || tombstone::space_of(space) == *name)
    }

    /// Deletes an application's space with its tombstones, and marks it as dropped.
    pub fn drop_space(&mut self, name: &SpaceName) {
        for name in [name, &tombstone::space_of(name)] {
            self.spaces.remove(name);
            self.touched.insert(name.clone());
        }
        self.damaged.remove(name);
        self.dropped.insert(name.clone());
    }

    /// Creates an application's space, even if it has been dropped.
    pub fn add_space(&mut self, name: SpaceName) {
        self.dropped.remove(&name);
        self.create(name);
    }

    pub fn names(&self) -> Vec<SpaceName> {
        self.spaces.keys().cloned().collect()
    }

    pub fn get_mut(&mut self, name: &SpaceName) -> Option<&mut Space> {
        self.spaces.get_mut(name)
    }

    /// Records a commit, which the state machine learns of before its next input.
    pub fn touch(&mut self, name: &SpaceName) {
        self.touched.insert(name.clone());
    }

    /// The version vector of a space. Empty if the space is missing.
    pub fn versions(&self, name: &SpaceName) -> Versions {
        let space = self.spaces.get(name);
        space.map(Space::versions).cloned().unwrap_or_default()
    }

    /// Returns an application's space, and creates it if it is missing.
    pub fn create(&mut self, name: SpaceName) -> &mut Space {
        self.touched.insert(name.clone());
        let space = self.spaces.entry(name);
        space.or_insert_with(|| Space::Data(Versions::new()))
    }

    pub fn create_member_list(&mut self, name: &SpaceName, random: &mut Random) {
        if !self.spaces.contains_key(name) {
            let list = Space::open_members(name, Memory::default(), random);
            self.spaces.insert(name.clone(), list);
            self.touched.insert(name.clone());
        }
    }

    /// Copies the store as a user copies its directory. The copy writes under its own actors.
    pub fn copy(&self, random: &mut Random) -> Self {
        let mut spaces = BTreeMap::new();
        for (name, space) in &self.spaces {
            let copy = match space {
                Space::Data(versions) => Space::Data(versions.clone()),
                Space::Members(replica, _) => {
                    Space::open_members(name, replica.storage().clone(), random)
                }
            };
            spaces.insert(name.clone(), copy);
        }
        Self {
            spaces,
            dropped: self.dropped.clone(),
            touched: BTreeSet::new(),
            damaged: self.damaged.clone(),
        }
    }
}

impl Space {
    fn open_members(name: &SpaceName, storage: Memory, random: &mut Random) -> Self {
        // A member list has no opinions, so its replica id has no effect.
        let author = ReplicaId(random.number());
        let mut random = Random::new(random.number());
        let random = Box::new(move || random.number());
        let replica = Replica::open(name.as_str(), author, storage, random).expect(INFALLIBLE);
        Self::Members(Box::new(replica), Reader::default())
    }

    pub fn versions(&self) -> &Versions {
        match self {
            Self::Data(versions) => versions,
            Self::Members(replica, _) => replica.versions(),
        }
    }

    /// The events that a replica with the version vector `base` is missing.
    pub fn since(&self, base: Versions) -> Delta {
        let encoded = match self {
            Self::Members(replica, _) if !includes(&base, replica.versions()) => {
                let events = replica.events_since(&base).expect(INFALLIBLE);
                events.expect("the log is never compacted")
            }
            _ => Vec::new(),
        };
        Delta {
            base,
            target: self.versions().clone(),
            encoded,
        }
    }

    pub fn apply(&mut self, delta: &Delta) -> Applied {
        if includes(self.versions(), &delta.target) {
            return Applied::Known;
        }
        if !includes(self.versions(), &delta.base) {
            return Applied::Gap;
        }

        match self {
            Self::Data(versions) => versions.merge(delta.target.clone()),
            Self::Members(replica, _) => drop(replica.apply_all(&delta.encoded).expect(INFALLIBLE)),
        }
        Applied::New
    }

    /// Adds an event to an application's space.
    pub fn write(&mut self, actor: Actor) -> Delta {
        let base = self.versions().clone();
        if let Self::Data(versions) = self {
            versions.apply(Dot::new(actor, base.get(&actor) + 1));
        }
        self.since(base)
    }

    /// Records decisions in a member list.
    pub fn write_members(
        &mut self,
        decisions: &BTreeMap<PeerId, Option<Decision>>,
        is_retry: bool,
        mut random: Random,
    ) -> Delta {
        let base = self.versions().clone();
        if let Self::Members(replica, _) = self {
            let changes = member_list::plan(replica, decisions, is_retry, || Ok(random.number()));
            for (change, time) in changes.expect(INFALLIBLE) {
                replica.write(&change, time).expect(INFALLIBLE);
            }
        }
        self.since(base)
    }

    /// Reads the next batch of a member list.
    pub fn read_members(&mut self) -> MemberList {
        match self {
            Self::Data(_) => MemberList::default(),
            Self::Members(replica, reader) => reader.read(replica).expect(INFALLIBLE),
        }
    }
}

impl Delta {
    /// The number of its events that a replica with these versions is missing.
    pub fn new_events(&self, versions: &Versions) -> u64 {
        let mut known = self.base.clone();
        known.merge(versions.clone());
        Comparison::new(&known, &self.target).missing_here
    }

    /// Whether the events need several frames of `count` events.
    pub fn is_split_at(&self, count: u64) -> bool {
        self.event_count() > count && self.encoded.is_empty()
    }

    /// Splits off the first `count` events, unless there are no more than that.
    pub fn split_first(&mut self, mut count: u64) -> Option<Self> {
        if !self.is_split_at(count) {
            return None;
        }
        let base = self.base.clone();
        for dot in self.target.iter() {
            let known = base.get(dot.actor);
            let taken = dot.counter.saturating_sub(known).min(count);
            self.base.apply(Dot::new(*dot.actor, known + taken));
            count -= taken;
        }
        Some(Self {
            base,
            target: self.base.clone(),
            encoded: Vec::new(),
        })
    }

    pub fn event_count(&self) -> u64 {
        Comparison::new(&self.base, &self.target).missing_here
    }
}

/// Whether `versions` has every event of `other`.
pub fn includes(versions: &Versions, other: &Versions) -> bool {
    other
        .iter()
        .all(|dot| versions.get(dot.actor) >= dot.counter)
}
