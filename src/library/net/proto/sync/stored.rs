//! The spaces in the store, as far as the network needs to know them.

use std::collections::BTreeMap;

use consilience_crdt::model::SpaceName;

use crate::net::proto::input::SpaceState;
use crate::tombstone;

/// This space spreads even without events, because programs choose their space by whether it
/// exists.
const DEFAULT_SPACE: &str = "default";

#[derive(Default)]
pub struct Stored {
    /// The spaces that exist, including hidden ones.
    states: BTreeMap<SpaceName, SpaceState>,
    /// The existing application spaces, by the names of their tombstone spaces.
    owners: BTreeMap<SpaceName, SpaceName>,
}

impl Stored {
    /// Records the state of a space. Returns the spaces whose availability may have changed, with
    /// tombstones before their application space.
    pub fn set(&mut self, space: SpaceName, state: SpaceState) -> Vec<SpaceName> {
        let exists = !matches!(state, SpaceState::Missing | SpaceState::Dropped);
        let previous = if exists {
            self.states.insert(space.clone(), state)
        } else {
            self.states.remove(&space)
        };
        if previous == exists.then_some(state) {
            return Vec::new();
        }
        if space.is_local() {
            let owner = self.owners.get(&space).cloned();
            return [space].into_iter().chain(owner).collect();
        }

        let tombstones = tombstone::space_of(&space);
        if exists {
            self.owners.insert(tombstones.clone(), space.clone());
        } else {
            self.owners.remove(&tombstones);
        }
        vec![tombstones, space]
    }

    pub fn len(&self) -> usize {
        self.states.len()
    }

    pub fn contains(&self, space: &SpaceName) -> bool {
        self.states.contains_key(space)
    }

    pub fn names(&self) -> impl Iterator<Item = &SpaceName> {
        self.states.keys()
    }

    /// The stored application space to which a tombstone space belongs.
    pub fn owner_of(&self, tombstones: &SpaceName) -> Option<&SpaceName> {
        self.owners.get(tombstones)
    }

    /// Whether `space` is an application space without events or tombstones, or the tombstone space
    /// of one. A mistyped name must not spread through the cluster.
    pub fn is_unused(&self, space: &SpaceName) -> bool {
        let owner = self.owner_of(space).unwrap_or(space);
        if owner.is_local() || *owner == DEFAULT_SPACE {
            return false;
        }
        self.states.get(owner) == Some(&SpaceState::Blank)
            && matches!(
                self.states.get(&tombstone::space_of(owner)),
                None | Some(SpaceState::Blank)
            )
    }
}
