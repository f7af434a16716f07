//! Moves facts without a source to the trash, and tells them apart from deleted ones.
//!
//! A tombstone keeps the episodes of its pattern permanently. A retracted fact has lost all of
//! its sources, and is given a `restored from` episode just before it is removed. A tombstone with
//! any other episode therefore records a deletion by a user or an assistant, even a concurrent one
//! on another node. If a user restores a retracted fact, that episode becomes its source.

use std::collections::{BTreeMap, BTreeSet};

use consilience::{Observation, PatternId, Space};

use crate::error::Result;
use crate::graph::deleter::Deleter;
use crate::graph::import_episodes::{ImportEpisode, is_restored_episode};

/// The author that the trash shows for a retraction.
pub const AUTHOR: &str = Deleter::Import.name();

/// The facts that users and assistants have deleted.
///
/// Lookups return their errors, because guessing could restore a deleted fact.
pub struct Deletions<'a> {
    space: &'a Space,
    tombstones: Option<Space>,
    /// The deletions of the last 90 days. They include retracted facts that were restored and
    /// then deleted, whose tombstones look like those of a retraction.
    recent: BTreeSet<PatternId>,
}

impl<'a> Deletions<'a> {
    pub fn read(space: &'a Space) -> Result<Self> {
        let trash = space.trash().list()?.into_iter();
        let deleted = trash.filter(|deletion| Deleter::of(deletion) != Deleter::Import);
        Ok(Self {
            space,
            tombstones: space.replication().tombstones()?,
            recent: deleted.map(|deletion| deletion.pattern.id).collect(),
        })
    }

    /// Returns whether the pattern `id` is missing because it was deleted, rather than retracted.
    pub fn contains(&self, id: &str) -> Result<bool> {
        let Some(tombstones) = &self.tombstones else {
            return Ok(false);
        };
        Ok(self.space.trash().was_removed(id)?
            && (self.recent.contains(id) || !is_retraction(tombstones, id)?))
    }

    /// Like [`Deletions::contains`], but only if the pattern came from an untracked import.
    pub fn contains_untracked(&self, id: &str) -> Result<bool> {
        let Some(tombstone) = self
            .tombstones
            .as_ref()
            .map(|space| space.get(id))
            .transpose()?
        else {
            return Ok(false);
        };
        let episodes = tombstone.iter().flat_map(|tombstone| &tombstone.episodes);
        let mut imports = episodes.filter_map(ImportEpisode::parse);
        Ok(imports.any(|episode| episode.tag.is_none()) && self.contains(id)?)
    }

    /// Returns whether the pattern `id` was removed for any reason.
    pub fn is_removed(&self, id: &str) -> Result<bool> {
        Ok(self.space.trash().was_removed(id)?)
    }
}

/// Moves the patterns that have no episodes to the trash. `candidates` has the `restored from`
/// episode for each id.
pub fn remove_sourceless(space: &Space, candidates: &BTreeMap<PatternId, String>) -> Result<()> {
    let mut ids = Vec::new();
    for id in candidates.keys() {
        if space
            .get(id)?
            .is_some_and(|pattern| pattern.episodes.is_empty())
        {
            ids.push(id);
        }
    }
    let Some(tombstones) = space
        .replication()
        .tombstones()?
        .filter(|_| !ids.is_empty())
    else {
        return Ok(());
    };

    // These patterns exist, so their tombstones are left from deletions that were undone.
    tombstones.remove_all(&ids)?;
    space.observe_all(
        ids.iter()
            .map(|id| Observation::new(id).episodes([&candidates[*id]])),
    )?;
    space.trash().put(&ids, AUTHOR)?;

    // Another process may have written a fact again since its episodes were checked.
    for id in ids {
        if !is_retraction(&tombstones, id.as_str())? {
            space.trash().restore(id)?;
        }
    }
    Ok(())
}

/// Returns whether only retractions have removed the pattern `id`.
fn is_retraction(tombstones: &Space, id: &str) -> Result<bool> {
    let tombstone = tombstones.get(id)?;
    // The store's own markers start with NUL.
    let mut episodes = tombstone
        .iter()
        .flat_map(|tombstone| &tombstone.episodes)
        .filter(|episode| !episode.as_str().starts_with('\0'))
        .peekable();
    Ok(episodes.peek().is_some() && episodes.all(is_restored_episode))
}
