//! Finds the deleted episodes in one space, and retracts them.
//!
//! A changed pattern is checked once, and each process checks all patterns once. A new deletion is
//! looked up by name if that is known (`names.rs`). Otherwise, all episodes are hashed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{
    Change, EditKind, EpisodeId, Part, Pattern, PatternId, Quote, SpaceName,
};
use itertools::Itertools;

use super::sentinels::Sentinels;
use crate::deletion::continuations::StoredSeries;
use crate::search::Search;
use crate::storage::Detail;
use crate::tombstone::{Erased, Retraction, is_sentinel, space_of};
use crate::writer::{Cursor, ErrorKind, Result, Writer, random};

/// Up to this many patterns, looking into each one is cheaper than keeping a search index.
const UNINDEXED_SPACE_MAX: usize = 256;
/// The most patterns that one commit retracts from. Other writers wait for it.
const PATTERNS_PER_COMMIT: usize = 64;

pub struct Deletions {
    space: SpaceName,
    sentinels: Arc<Sentinels>,
    series: Arc<StoredSeries>,
    erased: Arc<Erased>,
    cursor: Option<Cursor>,
    /// The deletions for which all patterns have been checked or queued.
    covered: Arc<Erased>,
    queued: BTreeMap<PatternId, Suspects>,
    /// The patterns with a quote or without episodes, which a lookup by episode does not find.
    unindexed: BTreeSet<PatternId>,
    /// Whether the `unindexed` patterns need another check, which does not read their episodes.
    has_stale_unindexed: bool,
    /// Whether the last check found the log damaged, so that any continuation may be missing.
    has_damaged_log: bool,
}

/// The episodes of a queued pattern that may be deleted.
enum Suspects {
    All,
    /// Only these, so the others of a large pattern are not read.
    Only(BTreeSet<EpisodeId>),
}

impl Deletions {
    pub fn new(sentinels: Arc<Sentinels>, series: Arc<StoredSeries>) -> Self {
        Self {
            space: series.space.clone(),
            sentinels,
            series,
            erased: Arc::default(),
            cursor: None,
            covered: Arc::default(),
            queued: BTreeMap::new(),
            unindexed: BTreeSet::new(),
            has_stale_unindexed: false,
            has_damaged_log: false,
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
        let before = self.erased.clone();
        episodes.retain(|episode| !before.is_deleted(episode.as_str()));
        self.update_sentinels(before.delete(&episodes, random()?)?, writer)?;

        self.read_sentinels(writer)?;
        self.sentinels
            .names
            .learn(&self.erased.since(&before), &episodes);
        let result = self.retract(writer, Some(search));
        self.sentinels.names.trim();
        result
    }

    /// Retracts the deleted episodes from the patterns that may have any. Without `search`, a new
    /// deletion takes a look into each pattern.
    pub fn retract(&mut self, writer: &Writer, search: Option<&Search>) -> Result<()> {
        // Retracting a pattern's last episode takes a second round, which removes the rest.
        self.queue_changes(writer, search)?;
        if self.check_queued(writer)? {
            self.has_stale_unindexed = true;
            self.queue_changes(writer, search)?;
            self.check_queued(writer)?;
        }
        Ok(())
    }

    /// Whether every episode in `deleted` has been retracted from the space as it is now.
    pub fn are_applied(&self, deleted: &Arc<Erased>, writer: &Writer) -> bool {
        let unchanged_since = writer.space(&self.space).map(|view| view.unchanged_since);
        let is_current = matches!((self.cursor, unchanged_since), (Some(cursor), Some(since))
            if cursor.position() >= since);
        is_current && self.queued.is_empty() && Arc::ptr_eq(deleted, &self.covered)
    }

    fn is_tombstone(&self) -> bool {
        self.space == self.sentinels.space
    }

    /// Queues the patterns that new deletions or new writes may have given a deleted episode.
    fn queue_changes(&mut self, writer: &Writer, search: Option<&Search>) -> Result<()> {
        self.read_sentinels(writer)?;
        let had_damaged_log = self.has_damaged_log;
        self.has_damaged_log = writer.has_damaged_log(&self.space);
        self.has_stale_unindexed |= had_damaged_log && !self.has_damaged_log;

        if self.cursor.is_some() && !Arc::ptr_eq(&self.erased, &self.covered) {
            self.queue_for_new_deletions(writer, search)?;
        }

        let mut cursor = self.cursor;
        let mut changed = writer.changed_ids(&self.space, &mut cursor)?;
        changed.retain(|id| !(self.is_tombstone() && is_sentinel(id)));
        let mut edits = writer.edits(&self.space, &changed, self.cursor);
        for id in changed {
            let Some(edit) = edits.remove(&id) else {
                self.queued.insert(id, Suspects::All);
                continue;
            };
            // Any other kind of edit can leave a pattern without episodes.
            let deleted = self.erased.deleted_among(&edit.added, self.is_tombstone());
            if edit.kind != EditKind::Growth || !deleted.is_empty() {
                self.queue(id, deleted);
            }
        }
        self.cursor = cursor;
        self.covered = self.erased.clone();
        self.queue_unindexed();
        Ok(())
    }

    /// Returns whether any episode or quote was retracted.
    fn check_queued(&mut self, writer: &Writer) -> Result<bool> {
        let is_main = self.sentinels.space == space_of(&self.space);
        let is_tombstone = self.is_tombstone();
        let mut retractions = Vec::new();
        for (id, suspects) in &self.queued {
            let detail = match suspects {
                Suspects::All => Detail::Episodes,
                Suspects::Only(_) => Detail::FewEpisodes,
            };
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

            // If a continuation loses its last episodes below, the next round comes back here.
            // So does the first round after a repair. Until then, reads hide the pattern.
            let detail = Detail::FewEpisodes;
            if is_main
                && !self.has_damaged_log
                && must_disappear(&pattern, &self.erased, &self.series, detail, writer)?
            {
                writer.undo_if_without_episodes(self.space.clone(), id.clone())?;
            }
            let episodes = match suspects {
                Suspects::Only(episodes) if !pattern.is_whole() => episodes,
                _ => &pattern.episodes,
            };
            let found = self
                .erased
                .retraction(id, episodes, pattern.texts(), is_tombstone);
            retractions.extend(found.map(|found| (id.clone(), found)));
        }

        let has_retracted = !retractions.is_empty();
        if is_main {
            let ids = retractions.iter().map(|(id, _)| id);
            let updates = self.erased.record_episode_deletions(ids, random()?)?;
            self.update_sentinels(updates, writer)?;
        }
        self.write(retractions, writer)?;
        self.queued.clear();
        Ok(has_retracted)
    }

    fn write(&self, retractions: Vec<(PatternId, Retraction)>, writer: &Writer) -> Result<()> {
        for batch in &retractions.into_iter().chunks(PATTERNS_PER_COMMIT) {
            writer.retract(self.space.clone(), batch.collect())?;
        }
        Ok(())
    }

    /// Queues a pattern, of whose episodes the `suspects` may be deleted.
    fn queue(&mut self, id: PatternId, suspects: BTreeSet<EpisodeId>) {
        let queued = self
            .queued
            .entry(id)
            .or_insert(Suspects::Only(BTreeSet::new()));
        if let Suspects::Only(queued) = queued {
            queued.extend(suspects);
        }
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
                self.queued
                    .entry(id.clone())
                    .or_insert(Suspects::Only(BTreeSet::new()));
            }
        }
    }

    /// Queues the patterns with an episode that has been deleted since the last check.
    fn queue_for_new_deletions(&mut self, writer: &Writer, search: Option<&Search>) -> Result<()> {
        let new = self.erased.since(&self.covered);
        if new.deleted_count() == 0 {
            return Ok(());
        }
        let new = self
            .sentinels
            .identify(new, &self.space, self.cursor, writer);

        let is_indexed = writer.existing(&self.space)?.patterns > UNINDEXED_SPACE_MAX;
        let mut ids = match search.zip(new.sought()) {
            Some((search, sought)) if is_indexed => search.citing(&self.space, sought)?,
            _ => writer.all_ids(&self.space)?,
        };
        ids.retain(|id| !(self.is_tombstone() && is_sentinel(id)));
        if let Some(sought) = new.sought() {
            for (id, cited) in writer.cited_by_each(&self.space, ids, sought)? {
                self.queue(id, cited);
            }
            return Ok(());
        }
        for id in ids {
            if let Some(pattern) = writer.get_readable(&self.space, &id)?
                && new.affect(&pattern, None)
            {
                self.queued.insert(id, Suspects::All);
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
///
/// The later parts are read with this `detail`. One whose episodes it omits counts as having some.
pub fn must_disappear(
    pattern: &Pattern,
    erased: &Erased,
    series: &StoredSeries,
    detail: Detail,
    writer: &Writer,
) -> Result<bool> {
    if !pattern.is_whole() || !erased.is_emptied_by_deletions(pattern) {
        return Ok(false);
    }

    let is_live = |id: &PatternId| match writer.get_with(&series.space, id, detail) {
        Ok(Some(part)) => Ok(!part.is_whole()
            || part
                .episodes
                .iter()
                .any(|id| !erased.is_deleted(id.as_str()))),
        Ok(None) => Ok(false),
        // A repair may restore the episodes of a damaged part.
        Err(error) if error.kind() == ErrorKind::Damaged => Ok(true),
        Err(error) => Err(error),
    };
    let first = std::slice::from_ref(&pattern.id);
    let ends = series.ends_of(first, writer)?;
    Ok(ends.find_continuations(first, is_live)?.is_empty())
}
