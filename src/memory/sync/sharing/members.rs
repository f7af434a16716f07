//! The members of a shared memory, and which of them wrote a fact.
//!
//! The membership is kept in the memory's hidden settings space. Each machine writes a pattern
//! `machine/REPLICA` that names its owner, and a removal writes `removed/MEMBER`. The membership is
//! only informational: any member can forge it, and access depends on the key alone.
//!
//! A machine that leaves and joins again has a new replica, whose record supersedes the earlier
//! one. That record stays, because it names the author of the earlier facts. For the replicas of
//! another memory, whose dump was loaded, a pattern `writer/REPLICA` holds just that name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, SystemTime};

use consilience::{Observation, Pattern, Store};
use itertools::Itertools;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::attachment::Identity;
use super::names::{self, disambiguate, sanitize};
use crate::error::Result;
use crate::graph::pattern::{parse_episode_id, text};
use crate::graph::provenance::current_episodes;
use crate::support::system::host_name;

const MACHINE: &str = "machine/";
const REMOVED: &str = "removed/";
pub const WRITER: &str = "writer/";
/// The most records that are read. A hostile member can write any number.
const RECORDS_MAX: usize = 1024;
/// The most names in [`Membership::author`].
const AUTHORS_MAX: usize = 3;
/// Opinions have times in milliseconds, and episodes in microseconds.
const ROUNDING: Duration = Duration::from_millis(1);

/// The members of a shared memory, as far as this machine knows them.
#[derive(Debug, Default)]
pub struct Membership {
    members: Vec<Member>,
    /// The name of the owner of each machine, by replica id.
    owners: BTreeMap<String, String>,
    /// The peer ids of the nodes that were deleted when their owners left.
    superseded_peers: BTreeSet<String>,
}

/// A person, with all their machines.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Member {
    /// The name that the person chose. If two people chose the same, the start of the id follows.
    pub name: String,
    /// Identifies the person within this memory.
    pub id: String,
    /// The host names of the person's machines.
    pub machines: Vec<String>,
    /// The peer ids of those machines that have been online.
    pub peers: Vec<String>,
    /// Whether this is the user.
    pub is_user: bool,
    /// Whether the person has been removed.
    pub is_removed: bool,
}

/// The text of a `machine/` pattern.
#[derive(PartialEq, Serialize, Deserialize)]
struct Machine {
    member: Identity,
    host: String,
    peer: Option<String>,
    /// Identifies the machine across leaving and joining again. An old entry has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

impl Membership {
    /// Reads the membership of a shared store. `user` is the user's member id, if it is known.
    pub(crate) fn read(store: &Store, user: Option<&str>) -> Result<Self> {
        let Some(space) = store.cluster().existing_settings()? else {
            return Ok(Self::default());
        };

        let records = space.readable().iter().take(RECORDS_MAX).try_collect()?;
        Ok(Self::among(records, user))
    }

    /// Like [`Membership::read`], from the patterns of a settings space.
    pub(crate) fn among(mut records: Vec<Pattern>, user: Option<&str>) -> Self {
        let mut membership = Self::default();
        let mut machines = Vec::new();
        let mut writers = BTreeMap::new();
        let mut removed = BTreeSet::new();
        records.truncate(RECORDS_MAX);
        // Oldest first, so that the latest name of a person and record of a machine win.
        records.sort_by_key(Pattern::last_observed);
        for pattern in &records {
            let key = pattern.id.as_str();
            removed.extend(key.strip_prefix(REMOVED));
            if let Some(replica) = key.strip_prefix(WRITER) {
                writers.insert(replica.to_owned(), sanitize(text(pattern)));
            }
            if let Some(replica) = key.strip_prefix(MACHINE)
                && let Ok(machine) = serde_json::from_str::<Machine>(text(pattern))
            {
                machines.push((replica, machine));
            }
        }

        let mut members = BTreeMap::new();
        for (index, (replica, machine)) in machines.iter().enumerate() {
            let id = sanitize(&machine.member.id);
            membership.owners.insert((*replica).into(), id.clone());
            let member = members.entry(id).or_insert_with_key(|id| Member::new(id));
            let mut later = machines[index + 1..].iter();
            if later.any(|(_, other)| other.supersedes(machine)) {
                membership.superseded_peers.extend(machine.peer.clone());
            } else {
                member.add(machine);
            }
        }
        // A store that gets a new replica id can keep its peer id.
        for peer in members.values().flat_map(|member| &member.peers) {
            membership.superseded_peers.remove(peer);
        }

        let names = members.values().map(|member| member.name.clone());
        let names = names.collect_vec();
        for member in members.values_mut() {
            member.name = disambiguate(&member.name, &member.id, names.iter().map(AsRef::as_ref));
            member.is_user = Some(member.id.as_str()) == user;
            member.is_removed = removed.contains(member.id.as_str());
        }
        for owner in membership.owners.values_mut() {
            *owner = members[owner.as_str()].name.clone();
        }
        for (replica, name) in writers {
            membership.owners.entry(replica).or_insert(name);
        }
        membership.members = members.into_values().collect();
        membership.members.sort_by(|a, b| a.name.cmp(&b.name));
        membership
    }

    /// Returns all members by name, including removed ones.
    pub fn list(&self) -> &[Member] {
        &self.members
    }

    /// Returns the peer ids of the machines of removed members.
    pub fn removed_peers(&self) -> BTreeSet<String> {
        let removed = self.members.iter().filter(|member| member.is_removed);
        removed.flat_map(|member| member.peers.clone()).collect()
    }

    /// Returns the peer ids that are not worth dialing or listing: those of removed members, and of
    /// the nodes that a machine had before it left and joined again.
    pub fn former_peers(&self) -> BTreeSet<String> {
        &self.removed_peers() | &self.superseded_peers
    }

    /// Returns the name of the owner of each replica, by replica id.
    pub fn owners(&self) -> &BTreeMap<String, String> {
        &self.owners
    }

    /// Finds a member by id or by name, ignoring letter case. Fails unless exactly one matches.
    pub fn find(&self, name: &str) -> Result<&Member> {
        let is_match = |member: &&Member| member.id == name || names::equal(&member.name, name);
        self.members
            .iter()
            .filter(is_match)
            .exactly_one()
            .map_err(|_| {
                let current = self.members.iter().filter(|member| !member.is_removed);
                let names = current.map(|member| &member.name).join(", ");
                format!("no single member is named \"{name}\" (there are: {names})").into()
            })
    }

    /// Returns the names of up to three members who wrote or confirmed the current text of a fact,
    /// separated by commas, or "unknown". The result is safe to show on one line.
    pub fn author(&self, pattern: &Pattern) -> String {
        let times = current_episodes(pattern).filter_map(|episode| parse_episode_id(episode).1);
        let written = times.min().and_then(|time| time.parse::<Timestamp>().ok());
        let written = written.and_then(|time| SystemTime::try_from(time).ok());

        let mut observers = pattern.observers().collect_vec();
        let dissenters = pattern.authors_of_other_texts().collect_vec();
        observers.retain(|(replica, _)| !dissenters.contains(replica));
        observers.sort_by_key(|(_, time)| *time);
        let latest = observers.last().map(|(_, time)| *time);
        // Those who wrote before the last correction are not the authors of this text.
        let since = written.min(latest);
        observers.retain(|(_, time)| Some(*time + ROUNDING) >= since);

        let mut names = Vec::new();
        for (replica, _) in &observers {
            let name = self.owners.get(replica).map_or("unknown", String::as_str);
            if !names.contains(&name) && names.len() < AUTHORS_MAX {
                names.push(name);
            }
        }
        if names.is_empty() {
            return "unknown".into();
        }
        names.join(", ")
    }
}

impl Member {
    fn new(id: &str) -> Self {
        Self {
            name: String::new(),
            id: id.into(),
            machines: Vec::new(),
            peers: Vec::new(),
            is_user: false,
            is_removed: false,
        }
    }

    fn add(&mut self, machine: &Machine) {
        self.name = sanitize(&machine.member.name);
        self.machines.push(sanitize(&machine.host));
        self.machines.sort();
        self.peers.extend(machine.peer.clone());
    }
}

impl Machine {
    /// Whether this record is for the same machine as `earlier`.
    fn supersedes(&self, earlier: &Self) -> bool {
        self.id.is_some() && self.id == earlier.id && self.member.id == earlier.member.id
    }
}

/// Derives the id of a machine from the replica id of its personal store, which outlives the shared
/// one. Colleagues cannot link the ids in different memories.
fn machine_id(member: &Identity, personal_replica: &str) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("consilience 2 machine id");
    hasher.update(member.id.as_bytes());
    hasher.update(personal_replica.as_bytes());
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Adds this machine to the membership, unless it is already there.
pub fn register(store: &Store, member: &Identity, personal_replica: Option<&str>) -> Result<()> {
    let space = store.cluster().settings()?;
    let id = format!("{MACHINE}{}", store.status_without_roots()?.replica);
    let stored = space.find(&id)?;
    let stored: Option<Machine> =
        stored.and_then(|stored| serde_json::from_str(text(&stored)).ok());

    let peer = store.cluster().peer_id().ok().map(String::from);
    let own_id = personal_replica.map(|replica| machine_id(member, replica));
    let machine = Machine {
        member: member.clone(),
        host: host_name(),
        peer: peer.or_else(|| stored.as_ref()?.peer.clone()),
        id: own_id.or_else(|| stored.as_ref()?.id.clone()),
    };
    if stored.as_ref() != Some(&machine) {
        let text = serde_json::to_string(&machine).map_err(io::Error::from)?;
        space.observe(Observation::new(id).text(text))?;
    }

    // A removal is recorded under the new key. Whoever can see their own has been invited again.
    let removal = format!("{REMOVED}{}", member.id);
    if space.find(&removal)?.is_some() {
        space.remove(&removal)?;
    }
    Ok(())
}

/// Records a removal. The key must have been rotated first.
pub fn mark_removed(store: &Store, member: &Member) -> Result<()> {
    let episode = Timestamp::now().to_string();
    let space = store.cluster().settings()?;
    Ok(space.cite_missing(format!("{REMOVED}{}", member.id), [episode])?)
}
