//! Reads what the table and the samples say about episodes, at a cost that does not depend on their
//! number.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{EpisodeForm, EpisodeId, Key, Pattern, PatternId, SpaceName};
use consilience_crdt::replica::{self, Excerpt};

use super::read_pattern;
use crate::storage::{Detail, Reader};
use crate::writer::error::Result;
use crate::writer::handle::Writer;
use crate::writer::shared::View;

/// Some patterns, and the episodes to look for in them.
pub type CitationQuery = (Vec<PatternId>, BTreeSet<EpisodeId>);

impl Writer {
    /// Like [`Writer::get`], with [`Detail::Sample`].
    pub(super) fn get_sampled(&self, space: &SpaceName, id: &PatternId) -> Result<Option<Pattern>> {
        let view = self.existing(space)?;
        let key = key(space.as_str(), id);
        if view.lost.contains(&key) {
            return Err(replica::Error::Lost(id.clone()).into());
        }

        self.scan(space, &view, || {
            let reader = self.reader();
            let excerpt = reader.pattern(view.number, &key, Detail::Sample)?;
            let read = |excerpt| read_sampled(&reader, view.number, space, excerpt);
            excerpt.map(read).transpose()
        })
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

/// Completes a pattern that was read with [`Detail::Sample`].
pub(super) fn read_sampled(
    reader: &Reader,
    number: u16,
    space: &SpaceName,
    excerpt: Excerpt,
) -> io::Result<Pattern> {
    let Some(omitted) = excerpt.omitted.as_ref() else {
        return read_pattern(reader, excerpt);
    };

    let form = EpisodeForm::Sampled(omitted.episode_count);
    let mut contents = reader.located_contents(&excerpt.pattern, &excerpt.contents)?;
    let mut pattern = Pattern::read(excerpt.pattern, excerpt.entries, |digest| {
        io::Result::Ok(contents.remove(digest))
    })?;
    pattern.sources.form = form;

    let quoted = &pattern.quoted_episodes() - &pattern.episodes;
    if !quoted.is_empty() {
        let query = (vec![key(space.as_str(), &pattern.id)], &quoted);
        let cited = reader.cited(number, space, &[query])?;
        pattern.episodes.extend(cited.into_iter().flatten());
    }
    Ok(pattern)
}
