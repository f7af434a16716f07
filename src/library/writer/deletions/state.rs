//! What the writer thread keeps in memory about the deletions of each space.
//!
//! A deletion with the space's own salt is only looked up in the table of the tombstone space. The
//! other deletions cannot be converted, because their episodes are unknown: those with a salt for
//! each sentinel, and those of a space that was loaded under another name. They are kept in memory,
//! and a new one takes a hash of every episode in the space.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use consilience_crdt::model::{Change, EpisodeId, PatternId, SpaceName};
use consilience_crdt::replica::{Excerpt, Storage};

use super::directory::Directories;
use super::suspects::{Deleted, Suspects};
use crate::error::Result;
use crate::storage::{ChangedPattern, Detail, SpaceReplica};
use crate::tombstone::{
    EpisodeDigest, Erased, ErasedHeader, Salt, Sentinel, deleted_digest, deletion_updates,
    holds_digests, tombstones_of,
};

/// All of this is derived from the replicas, and starts empty whenever they are opened.
#[derive(Default)]
pub struct Deletions {
    /// The spaces to which the deletions of each tombstone space apply. Some may be dropped.
    spaces: BTreeMap<SpaceName, Vec<SpaceName>>,
    /// By tombstone space, once a write has needed to know. `None` if nothing was deleted.
    recorded: BTreeMap<SpaceName, Option<Recorded>>,
    directories: Directories,
}

/// The deletions of one space.
pub struct Recorded {
    salt: Salt,
    /// The number of markers in each sentinel with `salt`.
    sentinels: BTreeMap<PatternId, usize>,
    /// The content of the other sentinels.
    pub erased: Arc<Erased>,
}

/// The deletions that staged changes have added.
#[derive(Default)]
pub struct NewDeletions {
    /// Those with the salt of the space.
    pub digests: BTreeSet<EpisodeDigest>,
    /// The others.
    pub by_sentinel: Option<Erased>,
}

impl NewDeletions {
    pub fn is_empty(&self) -> bool {
        self.digests.is_empty() && self.by_sentinel.is_none()
    }
}

impl Deletions {
    pub fn add_space(&mut self, space: &SpaceName) {
        let spaces = self.spaces.entry(tombstones_of(space)).or_default();
        if !spaces.contains(space) {
            spaces.push(space.clone());
        }
    }

    /// Forgets what was read from a space that is being dropped.
    pub fn forget(&mut self, space: &SpaceName) {
        self.recorded.remove(space);
        self.directories.forget(space);
    }

    /// Frees all that the next write can load again.
    pub(super) fn unload(&mut self) {
        self.recorded.clear();
        self.directories = Directories::default();
    }

    pub(super) fn spaces_of(&self, tombstones: &SpaceName) -> &[SpaceName] {
        self.spaces.get(tombstones).map_or(&[], Vec::as_slice)
    }

    /// Returns `None` if nothing was deleted. Call [`Deletions::load`] first.
    pub(super) fn recorded(&self, tombstones: &SpaceName) -> Option<&Recorded> {
        self.recorded.get(tombstones)?.as_ref()
    }

    pub(super) fn parts(
        &mut self,
        tombstones: &SpaceName,
    ) -> (Option<&Recorded>, &mut Directories) {
        let recorded = self.recorded.get(tombstones).and_then(Option::as_ref);
        (recorded, &mut self.directories)
    }

    /// Reads the committed deletions, unless they are in memory. `decoded` may return the sentinels
    /// with other salts.
    pub(super) fn load(
        &mut self,
        tombstones: &SpaceName,
        replica: &SpaceReplica,
        decoded: impl FnOnce() -> Option<Arc<Erased>>,
    ) -> Result<()> {
        if self.recorded.contains_key(tombstones) {
            return Ok(());
        }
        let header = replica.key(&PatternId::new(ErasedHeader::ID)?);
        let header = replica.storage().committed(&header, Detail::Episodes)?;
        let mut recorded = None;
        if has_deletions(header, replica) {
            recorded = Some(Recorded::load(tombstones, replica, decoded())?);
        }
        self.recorded.insert(tombstones.clone(), recorded);
        Ok(())
    }

    /// Applies the staged changes of a tombstone space. Call [`Deletions::load`] first.
    pub(super) fn update(
        &mut self,
        tombstones: &SpaceName,
        replica: &SpaceReplica,
        changed: &[ChangedPattern],
    ) -> Result<NewDeletions> {
        let mut changed = Suspects::new(changed.iter().cloned());
        let recorded = match self.recorded.entry(tombstones.clone()).or_default() {
            Some(recorded) => recorded,
            none => {
                let header = replica.key(&PatternId::new(ErasedHeader::ID)?);
                let header = replica.storage().pattern(&header)?.map(Excerpt::from);
                if !has_deletions(header, replica) {
                    return Ok(NewDeletions::default());
                }
                // Some sentinels may have arrived before the header.
                changed.add_all(replica)?;
                none.insert(Recorded::new(tombstones))
            }
        };
        Ok(recorded.update(replica, changed)?)
    }
}

/// Whether the tombstone space with this `header` may have deletions. The header may be lost.
fn has_deletions(header: Option<Excerpt>, tombstones: &SpaceReplica) -> bool {
    let markers = header.map_or_default(|header| header.entries.into_episodes());
    ErasedHeader::from_markers(&markers).has_deletions || !tombstones.lost().is_empty()
}

impl Recorded {
    pub fn new(tombstones: &SpaceName) -> Self {
        Self {
            salt: Salt::of(tombstones),
            sentinels: BTreeMap::new(),
            erased: Arc::default(),
        }
    }

    fn load(
        tombstones: &SpaceName,
        replica: &SpaceReplica,
        decoded: Option<Arc<Erased>>,
    ) -> io::Result<Self> {
        let mut recorded = Self::new(tombstones);
        let mut others = Vec::new();
        let storage = replica.storage();
        for key in storage.committed_keys()? {
            let Some(head) = storage.committed(&key, Detail::Head)? else {
                continue;
            };
            if recorded.salt.has_sentinel(&head.pattern) {
                let count = head.episode_count();
                recorded.sentinels.insert(head.pattern, count);
            } else if decoded.is_none()
                && holds_digests(&head.pattern)
                && let Some(whole) = storage.committed(&key, Detail::Episodes)?
            {
                let sentinel = Sentinel::decode(&whole.pattern, &whole.entries.into_episodes());
                others.push((whole.pattern, Some(sentinel)));
            }
        }
        recorded.erased = decoded.unwrap_or_else(|| Erased::default().updated(others).into());
        Ok(recorded)
    }

    fn update(&mut self, tombstones: &SpaceReplica, changed: Suspects) -> io::Result<NewDeletions> {
        let mut new = NewDeletions::default();
        let mut others = Vec::new();
        for sentinel in changed.read(tombstones, holds_digests) {
            let (key, head, added) = sentinel?;
            if self.salt.has_sentinel(&head.pattern) {
                new.digests.extend(added.iter().filter_map(deleted_digest));
                let count = head.episode_count();
                self.sentinels.insert(head.pattern, count);
            } else if !added.is_empty()
                && let Some(whole) = tombstones.storage().pattern(&key)?
            {
                let sentinel = Sentinel::decode(&whole.pattern, &whole.entries.into_episodes());
                others.push((whole.pattern, Some(sentinel)));
            }
        }

        if !others.is_empty() {
            let erased = self.erased.updated(others);
            let added = erased.since(&self.erased);
            new.by_sentinel = (added.deleted_count() > 0).then_some(added);
            self.erased = erased.into();
        }
        Ok(new)
    }

    pub fn deleted<'a>(&'a self, tombstones: &'a SpaceReplica) -> Deleted<'a> {
        Deleted {
            table: (!self.sentinels.is_empty()).then(|| tombstones.storage()),
            erased: &self.erased,
        }
    }

    /// Returns the updates that record those `episodes` as deleted which are not yet. `nonce` is a
    /// random number.
    pub fn updates(
        &self,
        episodes: &BTreeSet<EpisodeId>,
        tombstones: &SpaceReplica,
        nonce: u64,
    ) -> Result<Vec<Change>> {
        let episodes = episodes.iter().map(EpisodeId::as_str);
        let deleted = self.deleted(tombstones).among(episodes.clone())?;
        let new = episodes.filter(|episode| !deleted.contains(episode));
        let is_intact = |id| !tombstones.lost().contains_key(&tombstones.key(id));
        let sentinels = self.sentinels.iter().filter(|(id, _)| is_intact(id));
        Ok(deletion_updates(new, self.salt, sentinels, nonce)?)
    }
}
