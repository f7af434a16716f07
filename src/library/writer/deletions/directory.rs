//! Finds the patterns that name an episode in a way that the table of episodes does not list.
//!
//! The table covers the citations of large patterns. Listing all small patterns there would slow
//! down bulk loads, and a quote is in the log, so its record could not be derived from the index.
//! The first deletion in a space therefore reads all heads, small patterns and quotes, and keeps a
//! **directory** of them in memory. Entries are never removed, so a hit is only a suspect.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;

use consilience_crdt::model::{EpisodeId, Key, SpaceName};

use super::suspects::Suspects;
use crate::storage::{Added, SpaceReplica};
use crate::tombstone::{EpisodeDigest, Mentions, Salt};

/// The bytes that all directories may take.
const BUDGET: usize = 16 * 1024 * 1024;
/// No directory counts for more, so that several large spaces can take turns without a rebuild.
const CHARGE_MAX: usize = BUDGET / 16;
/// A directory is dropped once it has doubled and grown by this much, because most of it is stale.
const GROWTH_MIN: usize = 16 * 1024;
/// The estimated bytes of an empty directory, of an entry, and of a target.
const DIRECTORY_BYTES: usize = 512;
const ENTRY_BYTES: usize = 16;
const TARGET_BYTES: usize = 64;

#[derive(Default)]
pub struct Directories {
    by_space: BTreeMap<SpaceName, Directory>,
    /// The spaces in the order in which their directories were built, each with its charge.
    order: VecDeque<(SpaceName, usize)>,
    charged: usize,
}

struct Directory {
    salt: Salt,
    size_max: usize,
    /// The start of an episode's digest, and an index into `targets`.
    entries: BTreeSet<(u32, u32)>,
    /// A pattern, and the marker of a large tombstone that names the episode.
    targets: Vec<(Key, Option<EpisodeId>)>,
}

impl Directories {
    /// Returns the patterns that may name an episode with one of `digests`, each with the markers
    /// to check. The patterns that have staged changes may be missing.
    pub fn find(
        &mut self,
        space: &SpaceName,
        replica: &SpaceReplica,
        digests: &BTreeSet<EpisodeDigest>,
    ) -> io::Result<Vec<(Key, Vec<EpisodeId>)>> {
        if !self.by_space.contains_key(space) {
            let directory = Directory::build(space, replica)?;
            let charge = directory.size_max.min(CHARGE_MAX);
            self.charged += charge;
            while self.charged > BUDGET
                && let Some((oldest, charge)) = self.order.pop_front()
            {
                self.by_space.remove(&oldest);
                self.charged -= charge;
            }
            self.order.push_back((space.clone(), charge));
            self.by_space.insert(space.clone(), directory);
        }

        let directory = &self.by_space[space];
        let entries = digests.iter().map(start).flat_map(|start| {
            let range = (start, u32::MIN)..=(start, u32::MAX);
            directory.entries.range(range)
        });
        let targets = entries.map(|(_, target)| &directory.targets[*target as usize]);
        let suspects = targets.map(|(key, marker)| (*key, Vec::from_iter(marker.clone())));
        Ok(suspects.collect())
    }

    /// Adds what a changed pattern names, if its space has a directory.
    pub fn note(&mut self, space: &SpaceName, key: Key, mentions: &Mentions) {
        let Some(directory) = self.by_space.get_mut(space) else {
            return;
        };
        directory.add(key, mentions);
        if directory.size() > directory.size_max {
            self.forget(space);
        }
    }

    pub fn forget(&mut self, space: &SpaceName) {
        if self.by_space.remove(space).is_some() {
            self.order.retain(|(other, _)| other != space);
            self.charged = self.order.iter().map(|(_, charge)| charge).sum();
        }
    }
}

impl Directory {
    fn build(space: &SpaceName, replica: &SpaceReplica) -> io::Result<Self> {
        let mut directory = Self {
            salt: Salt::of(space),
            size_max: 0,
            entries: BTreeSet::new(),
            targets: Vec::new(),
        };
        // Only the blocks of a tombstone have markers.
        let unlisted = if space.is_hidden() {
            Added::Unknown
        } else {
            Added::Only(Vec::new())
        };
        let keys = replica.storage().committed_keys()?.into_iter();
        let all = Suspects::new(keys.map(|key| (key, unlisted.clone())));
        for pattern in all.mentions(space, replica) {
            let (key, _, mentions) = pattern?;
            directory.add(key, &mentions);
        }
        directory.size_max = 2 * directory.size() + GROWTH_MIN;
        Ok(directory)
    }

    fn add(&mut self, key: Key, mentions: &Mentions) {
        if !mentions.are_of_large_pattern {
            return self.add_target((key, None), mentions.named());
        }
        self.add_target((key, None), mentions.quoted());
        for (marker, episode) in mentions.reported() {
            self.add_target((key, Some(marker.clone())), [episode].into_iter());
        }
    }

    fn add_target<'a>(
        &mut self,
        target: (Key, Option<EpisodeId>),
        episodes: impl Iterator<Item = &'a str>,
    ) {
        let index = u32::try_from(self.targets.len()).expect("the targets fit in memory");
        let mut is_used = false;
        for episode in episodes {
            let start = start(&self.salt.digest(episode));
            let mut known = self.entries.range((start, u32::MIN)..=(start, u32::MAX));
            // An episode can have many patterns, of which this one has probably changed last.
            if !matches!(known.next_back(), Some((_, at)) if self.targets.get(*at as usize) == Some(&target))
            {
                self.entries.insert((start, index));
                is_used = true;
            }
        }
        self.targets.extend(is_used.then_some(target));
    }

    fn size(&self) -> usize {
        DIRECTORY_BYTES + ENTRY_BYTES * self.entries.len() + TARGET_BYTES * self.targets.len()
    }
}

fn start(digest: &EpisodeDigest) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|index| digest[index]))
}
