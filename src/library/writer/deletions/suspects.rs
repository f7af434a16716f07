//! Reads the patterns that may cite or quote a deleted episode, and works out their retractions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::{EpisodeId, Key, PatternId, SpaceName};
use consilience_crdt::replica::{Excerpt, Storage};

use crate::storage::{Added, ChangedPattern, SpaceReplica, SpaceStorage};
use crate::tombstone::{Erased, Mentions, Retraction, is_sentinel};

/// Patterns are read until they name this many episodes, which are then looked up together.
const BATCH_EPISODES: usize = 65_536;

/// The deleted episodes of a space, or some of them.
pub struct Deleted<'a> {
    /// The tombstone space, if its table has deletions.
    pub table: Option<&'a SpaceStorage>,
    /// The deletions with other salts.
    pub erased: &'a Erased,
}

impl Deleted<'_> {
    pub fn among<'e>(
        &self,
        episodes: impl Iterator<Item = &'e str> + Clone,
    ) -> io::Result<BTreeSet<&'e str>> {
        let mut deleted = match self.table {
            Some(tombstones) => tombstones.deleted_among(episodes.clone())?,
            None => BTreeSet::new(),
        };
        deleted.extend(episodes.filter(|episode| self.erased.is_deleted(episode)));
        Ok(deleted)
    }
}

/// Some patterns, each with the episodes that need a check. Quotes and small patterns are always
/// checked as a whole.
#[derive(Clone, Default)]
pub struct Suspects(BTreeMap<Key, Added>);

impl Suspects {
    pub fn new(changed: impl IntoIterator<Item = ChangedPattern>) -> Self {
        let mut suspects = Self::default();
        for (key, added) in changed {
            suspects.add(key, added);
        }
        suspects
    }

    pub fn add_cited(&mut self, cited: impl IntoIterator<Item = (Key, Vec<EpisodeId>)>) {
        for (key, episodes) in cited {
            self.add(key, Added::Only(episodes));
        }
    }

    /// Adds all episodes of the committed patterns, and of those that are suspects already.
    pub fn add_all(&mut self, replica: &SpaceReplica) -> io::Result<()> {
        self.0
            .values_mut()
            .for_each(|added| *added = Added::Unknown);
        for key in replica.storage().committed_keys()? {
            self.0.insert(key, Added::Unknown);
        }
        Ok(())
    }

    fn add(&mut self, key: Key, new: Added) {
        let known = self.0.entry(key).or_insert(Added::Only(Vec::new()));
        match (known, new) {
            (Added::Only(known), Added::Only(mut new)) => known.append(&mut new),
            (known, _) => *known = Added::Unknown,
        }
    }

    /// Iterates over the suspects that exist and pass `is_wanted`, each with its episodes that need
    /// a check. Skips the lost patterns that no read shows, which change again once restored.
    pub fn read(
        self,
        replica: &SpaceReplica,
        is_wanted: impl Fn(&PatternId) -> bool,
    ) -> impl Iterator<Item = io::Result<(Key, Excerpt, Vec<EpisodeId>)>> {
        let storage = replica.storage();
        let read = move |(key, added): ChangedPattern| {
            let excerpt = storage.excerpt(&key, &BTreeSet::new())?;
            let Some(excerpt) = excerpt.filter(|excerpt| is_wanted(&excerpt.pattern)) else {
                return Ok(None);
            };
            if replica.lost().contains_key(&key) && excerpt.check_all_contents().is_err() {
                return Ok(None);
            }
            let episodes = match added {
                _ if excerpt.omitted.is_none() => Vec::from_iter(excerpt.entries.episodes()),
                Added::Only(episodes) => episodes,
                Added::Unknown => {
                    let whole = storage.pattern(&key)?;
                    Vec::from_iter(whole.map_or_default(|whole| whole.entries.into_episodes()))
                }
            };
            Ok(Some((key, excerpt, episodes)))
        };
        self.0.into_iter().map(read).filter_map(Result::transpose)
    }

    /// Like [`Suspects::read`], and adds the quotes. Skips the sentinels of a tombstone space.
    pub fn mentions(
        self,
        space: &SpaceName,
        replica: &SpaceReplica,
    ) -> impl Iterator<Item = io::Result<(Key, PatternId, Mentions)>> {
        let is_tombstone = space.is_hidden();
        let suspects = self.read(replica, move |id| !(is_tombstone && is_sentinel(id)));
        suspects.map(move |suspect| {
            let (key, excerpt, episodes) = suspect?;
            let texts = replica.storage().readable_texts(&excerpt)?;
            let mut mentions = Mentions::new(episodes, texts, is_tombstone);
            mentions.are_of_large_pattern = excerpt.omitted.is_some();
            Ok((key, excerpt.pattern, mentions))
        })
    }
}

/// Returns what has to be retracted from the `suspects`. Calls `visit` with each that is read.
pub fn find_retractions(
    space: &SpaceName,
    replica: &SpaceReplica,
    suspects: Suspects,
    deleted: &Deleted<'_>,
    mut visit: impl FnMut(Key, &Mentions),
) -> io::Result<Vec<(PatternId, Retraction)>> {
    let mut found = Vec::new();
    let mut unread = suspects.mentions(space, replica).peekable();
    while unread.peek().is_some() {
        let mut batch = Vec::new();
        let mut size = 0;
        while let Some(suspect) = unread.next_if(|_| size < BATCH_EPISODES) {
            let (key, id, mentions) = suspect?;
            visit(key, &mentions);
            size += 1 + mentions.named().count();
            batch.push((id, mentions));
        }

        let deleted = deleted.among(batch.iter().flat_map(|(_, each)| each.named()))?;
        for (id, mentions) in &batch {
            let retraction = mentions.retraction(|episode| deleted.contains(episode));
            found.extend(retraction.map(|retraction| (id.clone(), retraction)));
        }
    }
    Ok(found)
}
