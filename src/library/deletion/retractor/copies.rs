//! Finds the copies that other nodes made before an erasure reached them. The rules are in
//! `tombstone/erased/copies.rs`.
//!
//! Each process looks at all patterns and tombstones of a space once, and again after each erasure.
//! In between, it looks at what has changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consilience_crdt::model::codec::Sequence;
use consilience_crdt::model::{Content, EpisodeId, Event, PatternId, Quote, SpaceName, Versions};
use crdts::CvRDT;

use super::sentinels::Sentinels;
use crate::deletion::continuations::StoredSeries;
use crate::erasure::REMOVAL_BATCH;
use crate::error::{Error, ErrorKind, Result};
use crate::tombstone::{EngineCopy, Erased, has_engine_writes, is_sentinel};
use crate::writer::{Cursor, SpaceReplica, Writer};

#[derive(Default)]
pub struct Copies {
    /// The positions in the space and in its tombstones up to which there is no copy.
    cursors: [Option<Cursor>; 2],
    /// The sentinels with which that was checked.
    checked: Arc<Erased>,
}

impl Copies {
    pub fn erase(
        &mut self,
        series: &StoredSeries,
        sentinels: &Sentinels,
        writer: &Writer,
    ) -> Result<()> {
        let (space, tombstones) = (&series.space, &sentinels.space);
        // Without all exemptions, other patterns would lose the episodes that they may keep.
        let is_incomplete = |space| match writer.space(space) {
            Some(view) => view.is_merging || !view.lost.is_empty(),
            None => true,
        };
        if is_incomplete(space) || is_incomplete(tombstones) {
            return Ok(());
        }
        let erased = sentinels.erased(writer)?;
        if is_incomplete(tombstones) {
            return Ok(());
        }

        let mut cursors = self.cursors;
        if erased.has_erasures_since(&self.checked) {
            cursors = [None; 2];
        }
        let mut copies = find_engine_copies(series, &erased, &mut cursors[0], writer)?;
        let mut trashed = Vec::new();
        for id in writer.changed_ids(tombstones, &mut cursors[1])? {
            if is_sentinel(&id) {
                continue;
            }
            let mut quotes = Vec::new();
            if erased.has_erasures()
                && let Some(tombstone) = writer.get_readable(tombstones, &id)?
            {
                quotes = erased.trashed_quotes(&tombstone);
            }
            if erased.marks().covers(&id) || !quotes.is_empty() {
                trashed.push((id, quotes));
            }
        }

        while !copies.is_empty() || !trashed.is_empty() {
            let copies = copies.split_off(copies.len().saturating_sub(REMOVAL_BATCH));
            let trashed = trashed.split_off(trashed.len().saturating_sub(REMOVAL_BATCH));
            writer.erase_copies(space.clone(), copies, trashed, erased.clone())?;
        }
        *self = Self {
            cursors,
            checked: erased,
        };
        Ok(())
    }
}

/// Asks all nodes to rewrite their logs if an engine of this node has made a copy that is already
/// gone. Its events may have reached a node that had finished the erasure. Call this before the
/// log is rewritten, which drops those events.
pub fn erase_former_copies(space: &SpaceName, erased: &Erased, writer: &Writer) -> Result<()> {
    if !erased.has_erasures() {
        return Ok(());
    }
    let mut known = writer.inspect(space, |replica| Ok(replica.versions().clone()))?;
    known.dots.retain(|actor, _| !actor.is_engine());
    known.merge(erased.marks().seen_by_any());
    request_rewrite_if(space, &known, writer, |event| {
        Ok(event.dot.actor.is_engine() && is_former_copy(event, space, erased, writer)?)
    })
}

/// Like [`erase_former_copies`], for an erasure of episodes by a node that had the events `known`:
/// asks for a rewrite if any other event names a deleted episode.
pub fn erase_late_citations(space: &SpaceName, known: &Versions, writer: &Writer) -> Result<()> {
    request_rewrite_if(space, known, writer, |event| {
        let named = named_episodes(event);
        let named: Vec<_> = named.iter().map(EpisodeId::as_str).collect();
        Ok(!named.is_empty() && !writer.deleted_among(space, &named)?.is_empty())
    })
}

/// Asks all nodes to rewrite their logs if a logged event that is not `known` is a copy.
fn request_rewrite_if(
    space: &SpaceName,
    known: &Versions,
    writer: &Writer,
    is_copy: impl Fn(&Event) -> Result<bool>,
) -> Result<()> {
    let mut position = 0;
    loop {
        let known = known.clone();
        let read = move |replica: &mut SpaceReplica| replica.logged_events(&known, position);
        let (events, next) = writer.inspect(space, read)?;
        if events.is_empty() {
            return Ok(());
        }
        for event in Sequence::<Event>::new(&events) {
            let event = event.map_err(|error| Error::wrap(ErrorKind::Damaged, error))?;
            if is_copy(&event)? {
                return writer.request_rewrite(space.clone());
            }
        }
        position = next;
    }
}

/// Whether this node has cited or quoted an erased episode in an event, and no longer does.
fn is_former_copy(
    event: &Event,
    space: &SpaceName,
    erased: &Erased,
    writer: &Writer,
) -> Result<bool> {
    if !matches!(event.writes.signature(), Some((_, author)) if author == writer.id()) {
        return Ok(false);
    }
    let mut named = named_episodes(event);
    named.retain(|episode| erased.contains(episode));
    if named.is_empty() {
        return Ok(false);
    }
    let stored = writer.get_readable(space, &event.pattern)?;
    Ok(stored.is_none_or(|stored| !named.is_subset(&stored.episodes)))
}

/// Returns the episodes that an event cites or quotes.
fn named_episodes(event: &Event) -> BTreeSet<EpisodeId> {
    let mut named = event.writes.episodes.clone();
    named.extend(event.contents.iter().filter_map(|content| match content {
        Content::Text(text) => EpisodeId::new(&Quote::parse(text)?.episode).ok(),
        _ => None,
    }));
    named
}

fn find_engine_copies(
    series: &StoredSeries,
    erased: &Erased,
    cursor: &mut Option<Cursor>,
    writer: &Writer,
) -> Result<Vec<EngineCopy>> {
    let space = &series.space;
    if !erased.has_erasures() {
        return Ok(Vec::new());
    }
    if cursor.is_none() {
        let end = writer.changes(space, None, Duration::ZERO)?.cursor;
        if !writer.inspect(space, |replica| Ok(has_engine_writes(replica.versions())))? {
            *cursor = Some(end);
        }
    }

    let since = *cursor;
    let mut changed = writer.changed_ids(space, cursor)?;
    for (id, edit) in writer.edits(space, &changed, since) {
        // A removal can take the manual citation that has protected an episode.
        let mut episodes = edit.added.iter().chain(&edit.removed);
        if edit.episode_count > 0 && !episodes.any(|episode| erased.contains(episode)) {
            changed.remove(&id);
        }
    }

    let keeps_episodes = |id: &PatternId| -> Result<bool> {
        let Some(part) = writer.get_readable(space, id)? else {
            return Ok(false);
        };
        let retracted = erased
            .engine_copy(&part)
            .map_or_default(|copy| copy.episodes);
        Ok(!part.episodes.is_subset(&retracted))
    };
    let mut copies = Vec::new();
    for id in changed {
        let pattern = writer.get_readable(space, &id)?;
        if let Some(mut copy) = pattern.and_then(|pattern| erased.engine_copy(&pattern)) {
            let first = std::slice::from_ref(&id);
            let ends = series.ends_of(first, writer)?;
            copy.is_continued = !ends.find_continuations(first, keeps_episodes)?.is_empty();
            copies.push(copy);
        }
    }
    Ok(copies)
}
