//! The tombstone updates that manual changes imply: removals, retractions and new writes.
//!
//! A tombstone is subject to the episode limit, so it may keep only some of the episodes of a very
//! large pattern. An update first frees the capacity that its markers need.

use std::collections::BTreeSet;

use consilience_crdt::model::{
    Change, Digest, EPISODES_MAX, Entries, EpisodeId, Pattern, PatternId, Text,
};
use itertools::Itertools;

use super::content::{
    cite, has_lost_text, keeps_content, keeps_text, observe, tombstone_observation, without_text,
};
use super::marker::{
    ANY_EVIDENCE, Family, Marker, id_digest, is_marker, nonce_text, placeholder, salted, source_of,
    to_episodes,
};
use super::record::Tombstone;

/// The number of markers for which a removal reserves capacity in the tombstone.
const RESERVED_MARKERS: usize = 24;
/// The most entries of a removed pattern whose dots its tombstone records.
const SOURCES_MAX: usize = 8;

/// Reads a changed pattern and its tombstone. Each is `None` if it is missing or unreadable.
///
/// Given the episodes that are `sought`, a result only needs those, the
/// [flags](super::is_flag) and [`ANY_EVIDENCE`], unless it is nearly full. A write to a large
/// pattern then costs no more than any other.
pub trait Source {
    /// Reads the pattern.
    fn pattern(&mut self, sought: Option<&BTreeSet<EpisodeId>>) -> Option<Pattern>;
    /// Reads the entries of the pattern.
    fn entries(&mut self) -> Entries;
    /// Reads its tombstone.
    fn tombstone(&mut self, sought: Option<&BTreeSet<EpisodeId>>) -> Option<Pattern>;
    /// Whether there may be a tombstone. Reads nothing.
    fn may_have_tombstone(&self) -> bool;
}

/// Returns the tombstone updates that `change` implies. Call it before applying the change.
///
/// `at` is the time of the change in milliseconds since the Unix epoch, and `nonce` is a random
/// number.
pub fn updates_for(change: &Change, at: u64, source: &mut impl Source, nonce: u64) -> Vec<Change> {
    let mut updates = Vec::new();
    match change {
        Change::Remove(_) => {
            if let Some(pattern) = source.pattern(None) {
                let tombstone = source.tombstone(None);
                updates = removal_updates(&pattern, &source.entries(), tombstone.as_ref(), at);
            }
        }
        Change::Retract(_, episodes) => {
            if let Some(pattern) = source.pattern(Some(episodes)) {
                let episodes = &pattern.episodes & episodes;
                if let Some(tombstone) = source.tombstone(Some(&episodes)) {
                    updates.extend(free_capacity(&tombstone, episodes.len()));
                    if keeps_content(&tombstone) && tombstone.embedding.is_some() {
                        // Writing the embedding again would replace the kept one and its label.
                        updates.extend(retraction_updates(&pattern.id, &episodes));
                        return updates;
                    }
                }
                updates.extend(retracted(&pattern, &episodes));
            }
        }
        Change::Observe(new) => {
            let text = new.description.as_ref().and_then(|new| new.text.as_ref());
            updates =
                write_updates(source, &new.pattern, &new.episodes, text, nonce).unwrap_or_default();
        }
        Change::CiteMissing(id, episodes) | Change::CiteAgain(id, episodes) => {
            updates = write_updates(source, id, episodes, None, nonce).unwrap_or_default();
        }
        Change::Withdraw(_) | Change::Undo(..) | Change::ReplaceEmbedding(_) => {}
    }
    updates
}

/// Returns the tombstone updates for a manual write of `episodes` and `text`, or `None` if there is
/// no tombstone. Only the first write after a removal reads all of the tombstone.
fn write_updates(
    source: &mut impl Source,
    id: &PatternId,
    episodes: &BTreeSet<EpisodeId>,
    text: Option<&Text>,
    nonce: u64,
) -> Option<Vec<Change>> {
    if !source.may_have_tombstone() {
        return None;
    }

    // With the flags, these decide whether a tombstone is active.
    let mut sought = retraction_markers(id, episodes);
    sought.extend(to_episodes([Marker::Removed]));
    sought.extend(EpisodeId::new(ANY_EVIDENCE));

    let mut tombstone = source.tombstone(Some(&sought))?;
    if keeps_text(&tombstone)
        && let Some(stored) = source.pattern(Some(episodes))
    {
        // The removal has taken the stored text, or may still arrive and take it. A write that
        // repeats what is stored has no event, so its text would not survive either.
        let is_repeat = text == stored.text.as_ref() && episodes.is_subset(&stored.episodes);
        if text.is_none() || is_repeat {
            return Some(Vec::from_iter(cited_again(&tombstone, episodes)));
        }
    }

    if keeps_content(&tombstone) || Tombstone::read(&tombstone).is_active() {
        tombstone = source.tombstone(None)?;
    }
    Some(written_again(&tombstone, episodes, nonce))
}

/// Returns the tombstone updates for a manual write that cites `episodes`.
pub fn written_again(
    tombstone: &Pattern,
    episodes: &BTreeSet<EpisodeId>,
    nonce: u64,
) -> Vec<Change> {
    let mut updates = without_text(tombstone);
    updates.extend(deactivate(tombstone, nonce));
    updates.extend(cited_again(tombstone, episodes));
    updates
}

/// Returns the update that ends the retraction of `episodes`, or `None` if none was retracted.
pub fn cited_again(tombstone: &Pattern, episodes: &BTreeSet<EpisodeId>) -> Option<Change> {
    let ended = &tombstone.episodes & &retraction_markers(&tombstone.id, episodes);
    (!ended.is_empty()).then(|| Change::Retract(tombstone.id.clone(), ended))
}

/// Returns the markers that say that `episodes` were retracted from the pattern `id`.
fn retraction_markers(id: &PatternId, episodes: &BTreeSet<EpisodeId>) -> BTreeSet<EpisodeId> {
    let mut all = markers(Marker::Retracted, episodes);
    all.extend(citations(id, episodes));
    all
}

/// Builds the markers that record that the pattern `id` cites `episodes`.
pub(super) fn citations<'a>(
    id: &PatternId,
    episodes: impl IntoIterator<Item = &'a EpisodeId>,
) -> impl Iterator<Item = EpisodeId> {
    let digests = episodes.into_iter().map(move |episode| salted(id, episode));
    to_episodes(digests.map(Marker::Citation))
}

/// Returns the tombstone updates for removing `pattern`, given its tombstone from earlier changes.
fn removal_updates(
    pattern: &Pattern,
    entries: &Entries,
    tombstone: Option<&Pattern>,
    at: u64,
) -> Vec<Change> {
    let mut updates = Vec::new();
    let mut remaining = BTreeSet::new();
    let mut flags = vec![Marker::Removed, Marker::Tracked, Marker::RemovedAt(at)];
    let mut earlier = BTreeSet::new();
    let mut reported = BTreeSet::new();
    // Removing what an earlier removal has left completes that removal, which stays restorable.
    let kept = tombstone.filter(|tombstone| has_lost_text(pattern, tombstone, at));
    // The entries with a description come first, because those are what an erasure is about.
    let own = entries
        .iter()
        .sorted_by_key(|(_, entry)| entry.description.is_none());
    let of_kept = kept
        .iter()
        .flat_map(|kept| &kept.episodes)
        .filter_map(source_of);
    let sources = of_kept
        .chain(own.map(|(dot, _)| dot.clone()))
        .take(SOURCES_MAX);
    flags.extend(sources.map(|dot| Marker::Source(dot.actor, dot.counter)));
    if kept.is_none() {
        flags.extend(entries.manual_parts().map(Marker::ManualParts));
    }
    if let Some(tombstone) = tombstone {
        let record = Tombstone::read(tombstone);
        // Reports that were old when they were deleted stay old, like any other old evidence.
        let outdated: BTreeSet<_> = record
            .deleted_outdated_by([])
            .copied()
            .map(placeholder)
            .collect();
        let evidence = &(&record.removed | &record.reported) | &outdated;
        if kept.is_none() {
            earlier = markers(Marker::Earlier, evidence.difference(&pattern.episodes));
            updates = without_text(tombstone);
        }
        if record.is_removed {
            flags.push(Marker::Round {
                number: record.round.saturating_add(1),
                pattern: None,
            });
        }

        // All evidence that was reported so far becomes old.
        reported = &record.reported - &pattern.episodes;
        reported.retain(|episode| !is_marker(episode) && !record.is_retracted(episode));
        reported.extend(outdated);
        let mut obsolete = record.restored;
        if !obsolete.is_empty() {
            obsolete.extend(Marker::Forever.to_episode());
        }
        obsolete.extend(Marker::Renamed.to_episode());
        obsolete.extend(markers(
            Marker::Earlier,
            evidence.intersection(&pattern.episodes),
        ));
        let is_from_past_round = |episode: &&EpisodeId| {
            Family::Reports.contains(episode) || Family::Rounds.contains(episode)
        };
        obsolete.extend(
            tombstone
                .episodes
                .iter()
                .filter(is_from_past_round)
                .cloned(),
        );
        remaining = &tombstone.episodes - &obsolete;
        for episode in excess(&remaining, RESERVED_MARKERS) {
            remaining.remove(&episode);
            obsolete.insert(episode);
        }

        updates.push(Change::Retract(pattern.id.clone(), obsolete));
    }

    let available = EPISODES_MAX.saturating_sub(remaining.len() + RESERVED_MARKERS);
    let evidence = pattern
        .episodes
        .iter()
        .filter(|episode| !is_marker(episode));
    let missing = evidence.chain(&earlier).chain(&reported);
    let missing = missing.filter(|episode| !remaining.contains(*episode));
    let episodes = to_episodes(flags).chain(missing.take(available).cloned());
    if let Some(kept) = kept {
        updates.extend(cite(&pattern.id, episodes));
        if kept.embedding.is_none() {
            let embedding = tombstone_observation(pattern, BTreeSet::new(), kept.label.clone());
            updates.push(Change::Observe(embedding));
        }
    } else {
        updates.extend(observe(pattern, episodes));
    }
    updates
}

/// Returns the updates that make a removal last until a restore. Empty if the tombstone is not
/// active.
pub fn forever(tombstone: &Pattern) -> Vec<Change> {
    if !Tombstone::read(tombstone).is_active() {
        return Vec::new();
    }
    let mut updates = Vec::from_iter(free_capacity(tombstone, 1));
    updates.extend(cite(&tombstone.id, Marker::Forever.to_episode()));
    updates
}

/// Returns the updates that start a new round in a tombstone, because `removed`, a pattern with
/// another id that it covers, is about to be removed.
pub fn start_round(tombstone: &Pattern, round: u32, removed: &PatternId) -> Vec<Change> {
    let marker = Marker::Round {
        number: round,
        pattern: Some(id_digest(removed)),
    };
    let mut updates = Vec::from_iter(free_capacity(tombstone, 1));
    updates.extend(cite(&tombstone.id, marker.to_episode()));
    updates
}

/// Returns the evidence that a tombstone must drop to fit `needed` more markers. Reported
/// episodes go first, because losing new evidence only keeps the pattern hidden for longer.
fn excess(episodes: &BTreeSet<EpisodeId>, needed: usize) -> BTreeSet<EpisodeId> {
    let count = (episodes.len() + needed).saturating_sub(EPISODES_MAX);
    let reported = episodes.iter().filter(|id| Family::Reports.contains(id));
    let old = episodes.iter().filter(|episode| !is_marker(episode));
    reported.chain(old).take(count).cloned().collect()
}

/// Returns the update that frees capacity for `needed` more markers, or `None` if they fit.
fn free_capacity(tombstone: &Pattern, needed: usize) -> Option<Change> {
    let excess = excess(&tombstone.episodes, needed);
    (!excess.is_empty()).then(|| Change::Retract(tombstone.id.clone(), excess))
}

/// Returns the tombstone update for retracting `episodes`, or `None` if the set is empty.
pub fn retracted(pattern: &Pattern, episodes: &BTreeSet<EpisodeId>) -> Option<Change> {
    let markers = markers(Marker::Retracted, episodes);
    (!markers.is_empty()).then(|| Change::Observe(tombstone_observation(pattern, markers, None)))
}

/// Like [`retracted`], for a tombstone that exists and keeps its embedding.
pub fn retraction_updates(id: &PatternId, episodes: &BTreeSet<EpisodeId>) -> Vec<Change> {
    cite(id, markers(Marker::Retracted, episodes))
}

/// Builds one marker of a kind for each id.
pub fn markers<'a, Id: AsRef<str> + 'a>(
    kind: fn(Digest) -> Marker<'static>,
    ids: impl IntoIterator<Item = &'a Id>,
) -> BTreeSet<EpisodeId> {
    to_episodes(ids.into_iter().map(id_digest).map(kind)).collect()
}

/// Returns the updates that mark the pattern of a tombstone as restored, even if the tombstone is
/// full. Empty if it is not active. `nonce` is a random number.
pub fn deactivate(tombstone: &Pattern, nonce: u64) -> Vec<Change> {
    if !Tombstone::read(tombstone).is_active() {
        return Vec::new();
    }

    let mut updates = Vec::from_iter(free_capacity(tombstone, 1));
    let marker = Marker::Restored(&nonce_text(nonce)).to_episode();
    updates.extend(cite(&tombstone.id, marker));
    updates
}
