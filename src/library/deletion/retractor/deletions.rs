//! Finds the deleted episodes in one space, and retracts them.
//!
//! A changed pattern is checked once. Deletions from other nodes arrive as salted digests, so all
//! patterns are tested against those. Each process checks all patterns once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{Change, EpisodeId, Part, Pattern, PatternId, Quote, SpaceName};

use super::sentinels::{Sentinels, changed};
use crate::deletion::continuations::find_continuations;
use crate::search::Search;
use crate::storage::Detail;
use crate::tombstone::{Erased, is_sentinel, space_of};
use crate::writer::{Cursor, ErrorKind, Result, Writer, random};

pub struct Deletions {
    space: SpaceName,
    sentinels: Arc<Sentinels>,
    erased: Arc<Erased>,
    cursor: Option<Cursor>,
    /// The deletions for which all patterns have been checked or queued.
    covered: Arc<Erased>,
    /// The number of this node's later deletions, whose patterns were queued by a lookup.
    looked_up: usize,
    /// The patterns to check, each with how much of it must be read.
    queued: BTreeMap<PatternId, Detail>,
    /// The patterns with a quote or without episodes, which a lookup by episode does not find.
    unindexed: BTreeSet<PatternId>,
    /// Whether the `unindexed` patterns need another check, which does not read their episodes.
    has_stale_unindexed: bool,
}

impl Deletions {
    pub fn new(space: SpaceName, sentinels: Arc<Sentinels>) -> Self {
        Self {
            space,
            sentinels,
            erased: Arc::default(),
            cursor: None,
            covered: Arc::default(),
            looked_up: 0,
            queued: BTreeMap::new(),
            unindexed: BTreeSet::new(),
            has_stale_unindexed: false,
        }
    }

    /// Records `episodes` as deleted, and retracts them.
    pub fn delete(
        &mut self,
        mut episodes: BTreeSet<EpisodeId>,
        writer: &Writer,
        search: &Search,
    ) -> Result<()> {
        self.read_sentinels(writer)?;
        episodes.retain(|episode| !self.erased.is_deleted(episode.as_str()));
        if self.cursor.is_some() && !episodes.is_empty() {
            self.queue(search.citing(&self.space, &episodes)?);
        }

        self.update_sentinels(self.erased.delete(&episodes, random()?)?, writer)?;
        self.looked_up += episodes.len();
        self.retract(writer)
    }

    /// Retracts the deleted episodes from the patterns that may have any.
    pub fn retract(&mut self, writer: &Writer) -> Result<()> {
        // Retracting a pattern's last episode takes a second round, which removes the rest.
        if self.check_changes(writer)? {
            self.has_stale_unindexed = true;
            self.check_changes(writer)?;
        }
        Ok(())
    }

    /// Returns whether any episode or quote was retracted.
    fn check_changes(&mut self, writer: &Writer) -> Result<bool> {
        self.read_sentinels(writer)?;
        let is_tombstone = self.space == self.sentinels.space;
        if self.cursor.is_some() && !Arc::ptr_eq(&self.erased, &self.covered) {
            self.queue_for_new_deletions(writer)?;
        }

        let mut cursor = self.cursor;
        let mut changed = changed(writer, &self.space, &mut cursor)?;
        changed.retain(|id| !(is_tombstone && is_sentinel(id)));
        // Of a large pattern that has only grown, the new episodes are all that needs a check.
        for (id, growth) in writer.growth(&self.space, &changed, self.cursor) {
            if !is_tombstone && !self.erased.has_deleted_any(&growth.added) {
                changed.remove(&id);
            }
        }
        // A retraction brings no deleted episode, but can leave a pattern without any.
        for id in writer.shrunk(&self.space, &changed, self.cursor) {
            changed.remove(&id);
            self.queued.entry(id).or_insert(Detail::FewEpisodes);
        }
        self.queue(changed);
        self.cursor = cursor;
        self.covered = self.erased.clone();
        self.looked_up = 0;

        self.queue_unindexed();
        let is_main = self.sentinels.space == space_of(&self.space);
        let mut retractions = Vec::new();
        for (id, &detail) in &self.queued {
            let Some(pattern) = writer.get_readable_with(&self.space, id, detail)? else {
                self.unindexed.remove(id);
                continue;
            };
            let has_quote = pattern.texts().any(|text| Quote::parse(text).is_some());
            let is_empty = pattern.is_whole() && pattern.episodes.is_empty();
            if has_quote || (is_empty && !pattern.sources.has_manual_writes) {
                self.unindexed.insert(id.clone());
            } else {
                self.unindexed.remove(id);
            }

            if is_main && must_disappear(&pattern, &self.erased, &self.space, writer)? {
                writer.undo_if_without_episodes(self.space.clone(), id.clone())?;
            }
            let found =
                self.erased
                    .retraction(id, &pattern.episodes, pattern.texts(), is_tombstone);
            retractions.extend(found.map(|found| (id.clone(), found)));
        }

        if is_main {
            let ids = retractions.iter().map(|(id, _)| id);
            let updates = self.erased.record_episode_deletions(ids, random()?)?;
            self.update_sentinels(updates, writer)?;
        }
        let has_retracted = !retractions.is_empty();
        for (id, found) in retractions {
            writer.retract(self.space.clone(), id, found)?;
        }
        self.queued.clear();
        Ok(has_retracted)
    }

    /// Queues patterns that may have a deleted episode.
    fn queue(&mut self, ids: impl IntoIterator<Item = PatternId>) {
        let whole = ids.into_iter().map(|id| (id, Detail::Episodes));
        self.queued.extend(whole);
    }

    /// Queues the `unindexed` patterns that need another check. A pattern without episodes also
    /// needs one after a change to a continuation, which may have held the last episode.
    fn queue_unindexed(&mut self) {
        let are_all_stale = std::mem::take(&mut self.has_stale_unindexed);
        let continuations = self.queued.keys().filter_map(Part::of_continuation);
        let series: BTreeSet<_> = continuations.map(|part| part.series).collect();
        if !are_all_stale && series.is_empty() {
            return;
        }
        for id in &self.unindexed {
            if are_all_stale || series.contains(&Part::of(id).series) {
                self.queued.entry(id.clone()).or_insert(Detail::FewEpisodes);
            }
        }
    }

    /// Queues the patterns with an episode that another node has deleted since the last check.
    fn queue_for_new_deletions(&mut self, writer: &Writer) -> Result<()> {
        let new = self.erased.since(&self.covered);
        if new.deleted_count() == self.looked_up {
            return Ok(());
        }
        let is_tombstone = self.space == self.sentinels.space;
        for id in writer.all_ids(&self.space)? {
            if !(is_tombstone && is_sentinel(&id))
                && let Some(pattern) = writer.get_readable(&self.space, &id)?
                && new.needs_redaction(&pattern, is_tombstone)
            {
                self.queue([id]);
            }
        }
        Ok(())
    }

    fn read_sentinels(&mut self, writer: &Writer) -> Result<()> {
        let erased = self.sentinels.erased(writer)?;
        if !Arc::ptr_eq(&erased, &self.erased) {
            self.erased = erased;
            self.has_stale_unindexed = true;
        }
        Ok(())
    }

    fn update_sentinels(&self, updates: Vec<Change>, writer: &Writer) -> Result<()> {
        if !updates.is_empty() {
            let updates: Vec<_> = updates.into_iter().map(|update| (update, 0)).collect();
            writer.write(&self.sentinels.space, updates)?;
        }
        Ok(())
    }
}

/// Whether deletions have [emptied](Erased::is_emptied_by_deletions) a pattern, and no later part
/// has episodes left. Only the first part has the description.
pub fn must_disappear(
    pattern: &Pattern,
    erased: &Erased,
    space: &SpaceName,
    writer: &Writer,
) -> Result<bool> {
    if !pattern.is_whole() || !erased.is_emptied_by_deletions(pattern) {
        return Ok(false);
    }

    match has_live_continuation(&pattern.id, erased, space, writer) {
        // A repair may restore the episodes of a damaged part.
        Err(error) if error.kind() == ErrorKind::Damaged => Ok(false),
        result => Ok(!result?),
    }
}

/// Whether a later part of a pattern has an episode that is not deleted.
fn has_live_continuation(
    first: &PatternId,
    erased: &Erased,
    space: &SpaceName,
    writer: &Writer,
) -> Result<bool> {
    let exists = |id: &PatternId| -> Result<bool> {
        Ok(writer.get(space, id)?.is_some() || writer.get(&space_of(space), id)?.is_some())
    };
    for id in find_continuations(std::slice::from_ref(first), exists)? {
        if let Some(part) = writer.get(space, &id)?
            && part.any_episode(|episode| !erased.is_deleted(episode))
        {
            return Ok(true);
        }
    }
    Ok(false)
}
