//! Plays `writer/drops.rs`: the store's part in adding and dropping a space.

use consilience::error::Result;
use consilience::tombstone;
use consilience::writer::{ReplicaCheck, SpaceVersions, changed_during_drop};
use consilience_crdt::model::{Actor, Hash4, SpaceName, Versions};
use consilience_crdt::replica::VersionRow;
use crdts::Dot;

use super::Simulation;
use super::store::Store;

impl Simulation {
    pub(super) fn add_space(&mut self, node: usize, space: SpaceName) -> Result<()> {
        self.access_disk()?;
        let actor = Actor(self.new_id());
        self.process(node).new_actors.insert(space.clone(), actor);
        self.machines[node].store.add_space(space);
        Ok(())
    }

    pub(super) fn begin_drop(&mut self, node: usize, space: &SpaceName) -> Result<SpaceVersions> {
        self.open_space(node, space)?;
        let versions = space_versions(&self.machines[node].store, space);

        let fences = &mut self.process(node).fences;
        fences.insert(space.clone(), versions.clone());
        Ok(versions)
    }

    /// After an error, the space is unchanged.
    pub(super) fn finish_drop(&mut self, node: usize, space: &SpaceName) -> Result<()> {
        self.open_space(node, space)?;
        match self.process(node).fences.remove(space) {
            Some(versions) if versions != space_versions(&self.machines[node].store, space) => {
                self.totals.count("drops restarted");
                return Err(changed_during_drop(space));
            }
            Some(versions) => {
                self.machines[node].store.drop_space(space);
                self.on_dropped(node, space, &versions);
            }
            None => self.fail(format!("node {node} deletes {space} without a fence")),
        }
        Ok(())
    }

    pub(super) fn check_replica(
        &mut self,
        node: usize,
        space: &SpaceName,
        versions: &SpaceVersions,
    ) -> Result<ReplicaCheck> {
        self.access_disk()?;
        let is_fenced = self.process(node).fences.contains_key(space);
        let store = &self.machines[node].store;

        let (check, counter) = if !store.contains(space) {
            (ReplicaCheck::NotReplicated, "handoffs refused: missing")
        } else if is_fenced && !self.faults.confirms_while_fenced {
            (ReplicaCheck::Dropping, "handoffs refused: dropping")
        } else if store.damaged.contains(space) {
            (ReplicaCheck::Damaged, "handoffs refused: damaged")
        } else if !has_events(store, space, versions) {
            (ReplicaCheck::Behind, "handoffs refused: behind")
        } else {
            (ReplicaCheck::Confirmed, "handoffs confirmed")
        };
        self.totals.count(counter);
        Ok(check)
    }
}

/// Whether a store has these events of a space and of its tombstones.
pub fn has_events(store: &Store, space: &SpaceName, versions: &SpaceVersions) -> bool {
    let includes = |name: &SpaceName, rows: &[VersionRow]| {
        let stored = store.versions(name);
        rows.iter().all(|row| stored.get(&row.actor) >= row.events)
    };
    includes(space, &versions.patterns)
        && includes(&tombstone::space_of(space), &versions.tombstones)
}

fn space_versions(store: &Store, space: &SpaceName) -> SpaceVersions {
    SpaceVersions {
        patterns: to_rows(&store.versions(space)),
        tombstones: to_rows(&store.versions(&tombstone::space_of(space))),
    }
}

fn to_rows(versions: &Versions) -> Vec<VersionRow> {
    let to_row = |dot: Dot<&Actor>| VersionRow {
        actor: *dot.actor,
        events: dot.counter,
        hash: Hash4::default(),
    };
    versions.iter().map(to_row).collect()
}
