//! Finds the memories that have not synced for a day, or cannot until the user acts, and says why.
//!
//! A memory with remotes of its own is judged by each of them. Any other memory is judged by its
//! last contact with a peer or a shared folder, unless it is personal and has never had either.

use std::time::{Duration, SystemTime};
use std::{fmt, fs};

use consilience::exchange::last_exchange;
use consilience::{Channel, Cluster, Membership, SpaceName, Store, check_released};

use super::link::{Link, MemoryInfo};
use super::list::List;
use super::location::Location;
use super::state::Obstacle;
use crate::support::store::{CLUSTER_KEY_FILE, saved_peers};
use crate::sync::sharing::names::PERSONAL;

const DAY: Duration = Duration::from_hours(24);

/// A memory that has not synced for at least a day, or has an obstacle. It is displayed as one
/// sentence.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Overdue {
    /// The name of the memory.
    pub memory: String,
    /// The remote with which it has not synced, if it has one.
    pub remote: Option<Location>,
    /// The number of whole days.
    pub days: u64,
    /// The cause. The text can come from the server.
    pub reason: String,
    /// The problem that the user has to resolve, if waiting does not help.
    pub obstacle: Option<Obstacle>,
}

impl Overdue {
    pub(super) fn check(memory: &MemoryInfo, list: &List) -> Vec<Self> {
        if let Some(held) = Self::of_copy(memory) {
            return vec![held];
        }
        let mut links = memory.links(list);
        links.retain(Link::is_own);
        if links.is_empty() {
            return Vec::from_iter(Self::without_remote(memory));
        }
        links.iter().filter_map(Self::of_link).collect()
    }

    /// Returns `None` unless the memory's store is a copy that is held.
    pub(super) fn of_copy(memory: &MemoryInfo) -> Option<Self> {
        check_released(&memory.directory).err()?;
        Some(Self {
            memory: memory.name.clone(),
            remote: None,
            days: 0,
            obstacle: Some(Obstacle::Copy),
            reason: "its store was copied or restored: join with a new ticket, or run \
                     `consilience join --accept-key`"
                .into(),
        })
    }

    pub(super) fn of_link(link: &Link) -> Option<Self> {
        let state = link.state();
        let days = days_since(state.last_success.or(state.first_attempt)?);
        let idle = || "no assistant or `consilience sync` has run on this machine".into();
        Some(Self {
            memory: link.memory().into(),
            remote: Some(link.remote().location.clone()),
            days: days.or(state.obstacle.map(|_| 0))?,
            obstacle: state.obstacle,
            reason: state.last_error.unwrap_or_else(idle),
        })
    }

    /// Reports that the space of assistants has patterns, but does not leave a store that syncs.
    pub(super) fn of_default_space(memory: &MemoryInfo, store: &Store) -> Option<Self> {
        let name = SpaceName::new("default").ok()?;
        let withheld = store.cluster().space_policy().ok()?.withholds(&name)?;
        let is_used = !store.existing_space(&name).ok()?.is_empty().ok()?;
        (is_used && store.cluster().membership() != Membership::Private).then(|| Self {
            memory: memory.name.clone(),
            remote: None,
            days: 0,
            obstacle: None,
            reason: format!("the space \"{name}\" is {withheld} (see `consilience placement add`)"),
        })
    }

    /// Reports a shared memory whose own limits keep its facts on this machine.
    pub(super) fn of_own_limits(memory: &MemoryInfo) -> Option<Self> {
        let saved = Cluster::saved_spaces_in(&memory.directory).ok()?;
        let name = SpaceName::new("default").ok()?;
        (!saved.allows(&name, Channel::Peers, None)).then(|| Self {
            memory: memory.name.clone(),
            remote: None,
            days: 0,
            obstacle: None,
            reason: format!(
                "the space \"{name}\" is not replicated (see `consilience placement add`)"
            ),
        })
    }

    /// Reports a shared memory of a limited store whose only remotes are personal ones.
    pub(super) fn of_carried(memory: &MemoryInfo, list: &List) -> Option<Self> {
        let links = memory.links(list);
        let carrier = links.first().filter(|link| !link.is_own())?;
        Some(Self {
            memory: memory.name.clone(),
            remote: Some(carrier.remote().location.clone()),
            days: 0,
            obstacle: None,
            reason:
                "the personal remotes of a limited store carry no shared memories: add a remote \
                     with --memory"
                    .into(),
        })
    }

    fn without_remote(memory: &MemoryInfo) -> Option<Self> {
        let directory = &memory.directory;
        let contacts = saved_peers(directory)
            .into_iter()
            .map(|peer| peer.last_contact);
        let last = match contacts.chain([last_exchange(directory)]).flatten().max() {
            Some(last) => last,
            None if memory.id == PERSONAL => return None,
            None => fs::metadata(directory.join(CLUSTER_KEY_FILE))
                .ok()?
                .modified()
                .ok()?,
        };
        days_since(last)?;

        // A running node does not save every contact.
        let node = Store::options().attached().open(directory);
        let peers = node
            .and_then(|store| store.cluster().peers())
            .unwrap_or_default();
        let contacts = peers.iter().filter_map(|peer| peer.last_contact);
        Some(Self {
            memory: memory.name.clone(),
            remote: None,
            obstacle: None,
            days: days_since(contacts.fold(last, Ord::max))?,
            reason: "no other machine was reachable, and it has no remote (see `consilience help remote`)".into(),
        })
    }

    /// Returns the sentence without the remote and the reason, which others can influence.
    pub fn summary(&self) -> String {
        let Self { memory, days, .. } = self;
        match days {
            0 => format!("the memory \"{memory}\" cannot sync"),
            1 => format!("the memory \"{memory}\" has not synced for 1 day"),
            _ => format!("the memory \"{memory}\" has not synced for {days} days"),
        }
    }
}

impl fmt::Display for Overdue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        if let Some(remote) = &self.remote {
            write!(f, " with {remote}")?;
        }
        write!(f, ": {}", self.reason)
    }
}

/// Returns `None` for less than a day.
fn days_since(time: SystemTime) -> Option<u64> {
    Some(time.elapsed().ok()?.as_secs() / DAY.as_secs()).filter(|days| *days > 0)
}
