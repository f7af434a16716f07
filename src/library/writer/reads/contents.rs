//! Completes the rows of a pattern with its embeddings and texts.

use std::io;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{EpisodeForm, Pattern, SpaceName};
use consilience_crdt::replica::Excerpt;

use crate::storage::Reader;

pub(super) fn read_pattern(reader: &Reader, excerpt: Excerpt) -> io::Result<Pattern> {
    let mut contents = reader.contents(&excerpt.pattern, &excerpt.contents)?;
    let mut pattern = Pattern::read(excerpt.pattern, excerpt.entries, |digest| {
        io::Result::Ok(contents.remove(digest))
    })?;
    if excerpt.omitted.is_some() {
        pattern.sources.form = EpisodeForm::Omitted;
    }
    Ok(pattern)
}

/// Completes a pattern that was read with [`Detail::Sample`](crate::storage::Detail::Sample).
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
