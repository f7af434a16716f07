//! Reads what the table and the samples say about episodes, at a cost that does not depend on their
//! number.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{EpisodeId, Key, Pattern, PatternId, SpaceName};

use super::contents::read_sampled;
use crate::error::Result;
use crate::storage::Detail;
use crate::tombstone::tombstones_of;
use crate::writer::handle::Writer;
use crate::writer::shared::View;

/// Some patterns, and the episodes to look for in them.
pub type CitationQuery = (Vec<PatternId>, BTreeSet<EpisodeId>);

impl Writer {
    /// Like [`Writer::get`], with [`Detail::Sample`].
    pub(super) fn get_sampled(&self, space: &SpaceName, id: &PatternId) -> Result<Option<Pattern>> {
        let view = self.existing(space)?;
        let key = key(space.as_str(), id);
        let read = || {
            let reader = self.reader();
            let excerpt = reader.pattern(view.number, &key, Detail::Sample)?;
            let read = |excerpt| read_sampled(&reader, view.number, space, excerpt);
            excerpt.map(read).transpose()
        };
        self.unless_lost(space, &view, id, || self.scan(space, &view, read))
    }

    /// For each query, returns those of its episodes that any of its patterns cites. A lost pattern
    /// cites none.
    pub fn cited<'a>(
        &self,
        space: &SpaceName,
        queries: impl IntoIterator<Item = (&'a [PatternId], &'a BTreeSet<EpisodeId>)>,
    ) -> Result<Vec<BTreeSet<EpisodeId>>> {
        let view = self.existing(space)?;
        let with_keys = |(ids, episodes)| (readable_keys(space, &view, ids), episodes);
        let queries: Vec<_> = queries.into_iter().map(with_keys).collect();
        self.scan(space, &view, || {
            self.reader().cited(view.number, space, &queries)
        })
    }

    /// Returns those `patterns` that cite any of `episodes`, each with the episodes that it cites.
    pub fn cited_by_each(
        &self,
        space: &SpaceName,
        patterns: Vec<PatternId>,
        episodes: &BTreeSet<EpisodeId>,
    ) -> Result<BTreeMap<PatternId, BTreeSet<EpisodeId>>> {
        let cited = self.cited(space, patterns.chunks(1).map(|id| (id, episodes)))?;
        let answers = patterns.into_iter().zip(cited);
        Ok(answers.filter(|(_, cited)| !cited.is_empty()).collect())
    }

    /// Like [`Writer::deleted_among`], but faster if the space cites most of the `episodes`. Those
    /// cannot be deleted, and the table of deletions can be much larger.
    pub fn deleted_among_reported(
        &self,
        space: &SpaceName,
        episodes: &[String],
    ) -> Result<BTreeSet<String>> {
        let all = || episodes.iter().map(String::as_str);
        let Some(view) = self
            .space(space)
            .filter(|view| !view.is_unchecked && view.lost.is_empty())
        else {
            return self.deleted_among(space, &Vec::from_iter(all()));
        };
        let read = || self.reader().unlisted_among(view.number, space, all());
        self.deleted_among(space, &self.scan(space, &view, read)?)
    }

    /// Returns those `episodes` that were deleted with the salt of their space. The other deletions
    /// are in [`Erased`](crate::tombstone::Erased).
    pub fn deleted_among(&self, space: &SpaceName, episodes: &[&str]) -> Result<BTreeSet<String>> {
        let tombstones = tombstones_of(space);
        let Some(view) = self.space(&tombstones) else {
            return Ok(BTreeSet::new());
        };
        let deleted = self.scan(&tombstones, &view, || {
            let reader = self.reader();
            reader.deleted_among(view.number, &tombstones, episodes.iter().copied())
        })?;
        Ok(deleted.into_iter().map(String::from).collect())
    }

    /// Returns the number of distinct episodes in each group of patterns, as of one commit.
    pub fn count_episodes(
        &self,
        space: &SpaceName,
        groups: &[Vec<PatternId>],
    ) -> Result<Vec<usize>> {
        let view = self.existing(space)?;
        let keys = groups.iter().map(|ids| readable_keys(space, &view, ids));
        let keys: Vec<_> = keys.collect();
        self.scan(space, &view, || {
            self.reader().count_episodes(view.number, space, &keys)
        })
    }
}

fn readable_keys(space: &SpaceName, view: &View, ids: &[PatternId]) -> Vec<Key> {
    let keys = ids.iter().map(|id| key(space.as_str(), id));
    keys.filter(|key| !view.lost.contains(key)).collect()
}
