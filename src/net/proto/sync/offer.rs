//! The limit on replicated spaces: which spaces count toward it, and which are left out.
//!
//! A node has [`SPACES_MAX`] **slots**. An application space takes one with its first pattern, and
//! keeps it until it is erased as a whole, paused or dropped. A space with patterns that finds no
//! free slot is **over the limit**, and stays on this node.
//!
//! A space with neither patterns nor a slot is **dormant**. It still has removals to deliver, so it
//! is offered as far as there is capacity: see `rotation.rs`. So is a space without a slot that an
//! erasure request names. A tombstone space is treated like its application space.
//!
//! A space that was created for a neighbor is **provisional** until its first pull has ended. Its
//! patterns may be removed by later events, so it is never over the limit, and keeps no slot while
//! it is empty.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use crate::model::SpaceName;
use crate::net::proto::wire::{EARLIER_OFFERED_MAX, SPACES_MAX, SpaceKey};
use crate::replica::erasure::ErasedSpaces;

static SETTINGS: LazyLock<SpaceName> = LazyLock::new(SpaceName::settings);

/// The kinds of replicated spaces, most important first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Precedence {
    MemberList,
    Settings,
    Application,
    Tombstones,
}

pub fn precedence(space: &SpaceName) -> Precedence {
    if !space.is_local() {
        Precedence::Application
    } else if space.is_membership_space() {
        Precedence::MemberList
    } else if *space == *SETTINGS {
        Precedence::Settings
    } else {
        Precedence::Tombstones
    }
}

/// How the stored and selected spaces stand to the limit.
#[derive(Default)]
pub struct Allocation {
    /// The keys of the spaces that have a slot.
    pub slots: BTreeSet<SpaceKey>,
    /// The spaces that are always offered.
    pub permanent: BTreeSet<SpaceName>,
    pub dormant: BTreeSet<SpaceName>,
    pub over_limit: BTreeSet<SpaceName>,
}

impl Allocation {
    /// Divides `spaces`, given who has `held` a slot so far, and which spaces have no patterns.
    pub fn new(
        spaces: &BTreeMap<SpaceName, SpaceKey>,
        held: &BTreeSet<SpaceKey>,
        empty: &BTreeSet<SpaceName>,
        provisional: &BTreeSet<SpaceName>,
        erased: &ErasedSpaces,
    ) -> Self {
        let mut applications: Vec<_> = spaces
            .iter()
            .filter(|(space, _)| !space.is_local())
            .collect();
        applications.sort_by_key(|(_, key)| !held.contains(key));

        let mut allocation = Self::default();
        let mut left_out = BTreeSet::new();
        for (space, key) in applications {
            let is_provisional = provisional.contains(space);
            let keeps_slot =
                || held.contains(key) && !is_provisional && !erased.contains_whole(space);
            if empty.contains(space) && !keeps_slot() {
                continue;
            }
            if allocation.slots.len() < SPACES_MAX {
                allocation.slots.insert(*key);
            } else if !is_provisional && !erased.contains(space) {
                left_out.insert(*key);
            }
        }

        for (space, key) in spaces {
            let group = if allocation.slots.contains(key) || *space == *SETTINGS {
                &mut allocation.permanent
            } else if left_out.contains(key) {
                &mut allocation.over_limit
            } else {
                &mut allocation.dormant
            };
            group.insert(space.clone());
        }
        allocation
    }
}

/// Removes and returns the offered spaces for which versions of the sync protocol before 7 have no
/// room. The remaining ones are sorted.
pub fn withhold_from_earlier(offered: &mut Vec<SpaceName>) -> Vec<SpaceName> {
    offered.sort_by_cached_key(precedence);
    let withheld = offered.split_off(offered.len().min(EARLIER_OFFERED_MAX));
    offered.sort();
    withheld
}
