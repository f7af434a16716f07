//! The content that a tombstone holds: the embedding of the removed pattern and, after
//! [`Trash::put`](crate::Trash::put), its labels, texts, metadata and each node's opinion.
//!
//! The kept content lasts until the pattern is written again, or until it expires after 90 days.
//!
//! A write that is concurrent with the removal survives it. If that write has no text, the pattern
//! [has lost its text](has_lost_text), and the tombstone holds the only copy. Such a pattern stays
//! in the trash, and only a new text replaces the kept one.

use std::collections::BTreeSet;
use std::ops::Bound;

use consilience_crdt::model::{
    Change, DescriptionParts, Embedding, Entries, EpisodeId, FieldValue, Invalid, Label,
    NewDescription, Observation, Pattern, PatternId, Planned, WrittenValue,
};

use super::marker::{Family, KEPT_PREFIX, Marker, to_episodes};
use super::record::Tombstone;

/// The most episodes per tombstone update. Even the longest ids then fit into one event. The number
/// is a multiple of six, so that the two or three markers of a reported episode are never split.
pub(super) const UPDATE_SIZE: usize = 8190;

/// Placeholder label of a tombstone that has no real one. A description in format 1 needs a
/// label beside its embedding.
const PLACEHOLDER_LABEL: &str = "removed";

/// The weight of the kept description. Some stored tombstones keep only the mean of the opinions,
/// as one opinion with this weight.
const KEPT_WEIGHT: u32 = u32::MAX;

/// Whether a tombstone keeps the mean of its pattern's opinions in place of the opinions.
pub fn keeps_mean(tombstone: &Pattern) -> bool {
    let mut opinions = tombstone.sources.opinions.iter();
    opinions.any(|opinion| opinion.weight == KEPT_WEIGHT)
}

/// Returns the opinions that a tombstone with these `entries` keeps at `now`, in milliseconds since
/// the Unix epoch. There are none if it [keeps their mean](keeps_mean).
pub fn kept_opinions(entries: &Entries, now: u64) -> Entries {
    let opinions = entries.current_opinions();
    if expired_markers(entries, now).is_some()
        || opinions.opinions().any(|old| old.weight == KEPT_WEIGHT)
    {
        return Entries::default();
    }
    opinions
}

/// The label of a tombstone, unless it is the placeholder.
pub fn real_label(tombstone: &Pattern) -> Option<&Label> {
    tombstone
        .label
        .as_ref()
        .filter(|label| **label != PLACEHOLDER_LABEL || has_marker(tombstone, Marker::KeptLabel))
}

/// Returns the labels, texts and metadata of a pattern or tombstone that compete with those that it
/// shows.
pub fn rivals(pattern: &Pattern) -> Vec<FieldValue> {
    let mut rivals = Vec::new();
    for WrittenValue { value, .. } in pattern.values() {
        let is_rival = match &value {
            FieldValue::Label(label) => {
                Some(label) != pattern.label.as_ref() && *label != PLACEHOLDER_LABEL
            }
            FieldValue::Text(text) => Some(text) != pattern.text.as_ref(),
            FieldValue::Metadata(fields) => Some(fields) != pattern.metadata.as_ref(),
            _ => false,
        };
        if is_rival && !rivals.contains(&value) {
            rivals.push(value);
        }
    }
    rivals
}

/// The embedding of the removed pattern. The tombstone of a kept pattern that had none can still
/// hold one from an earlier removal.
pub fn real_embedding(tombstone: &Pattern) -> Option<&Vec<f32>> {
    let is_from_earlier = has_marker(tombstone, Marker::KeptWithoutEmbedding);
    tombstone.embedding.as_ref().filter(|_| !is_from_earlier)
}

/// Whether a tombstone keeps the text of its pattern, which may have expired.
pub fn keeps_text(tombstone: &Pattern) -> bool {
    tombstone.text.is_some() && keeps_content(tombstone)
}

/// Whether a manual write has kept `stored` alive without the text that its tombstone still keeps
/// at `now`, in milliseconds since the Unix epoch.
pub fn has_lost_text(stored: &Pattern, tombstone: &Pattern, now: u64) -> bool {
    let is_manual = stored.sources.has_manual_writes || stored.sources.manual_episodes.is_some();
    is_manual
        && stored.text.is_none()
        && keeps_text(tombstone)
        && !Tombstone::read(tombstone).is_expired(now)
}

/// Returns the tombstone updates that keep the content of a pattern, along with when and by whom it
/// was removed. `tombstone` is read before the removal. The caller adds the [`rivals`], and the
/// opinions.
pub fn keep_content(
    mut pattern: Pattern,
    tombstone: Option<&Pattern>,
    at: u64,
    by: &str,
) -> Result<Vec<Change>, Invalid> {
    let mut updates = Vec::new();
    if let Some(tombstone) = tombstone
        && has_lost_text(&pattern, tombstone, at)
    {
        // The kept content stays, so the absence of these two parts must not be recorded.
        pattern.label = pattern.label.or_else(|| real_label(tombstone).cloned());
        pattern.embedding = pattern
            .embedding
            .or_else(|| real_embedding(tombstone).cloned());
        let outdated = Marker::KeptWithoutEmbedding.to_episode()?;
        updates.push(Change::Retract(pattern.id.clone(), [outdated].into()));
    }
    updates.push(observe_content(&pattern, at, by)?);
    Ok(updates)
}

fn observe_content(pattern: &Pattern, at: u64, by: &str) -> Result<Change, Invalid> {
    let mut markers = BTreeSet::from([Marker::Kept { at, by }.to_episode()?]);
    if pattern.embedding.is_none() {
        markers.insert(Marker::KeptWithoutEmbedding.to_episode()?);
    }
    if pattern.label.as_ref().map(Label::as_str) == Some(PLACEHOLDER_LABEL) {
        markers.insert(Marker::KeptLabel.to_episode()?);
    }

    let mut observation = tombstone_observation(pattern, markers, pattern.label.clone());
    // Outrank the placeholder label and quantized embedding that other nodes write concurrently.
    observation.weight = Some(KEPT_WEIGHT);
    if pattern.label.is_some() || pattern.text.is_some() || pattern.metadata.is_some() {
        let description = observation.description.get_or_insert_default();
        description.label = pattern.label.clone().or(Label::new(PLACEHOLDER_LABEL).ok());
        description.text.clone_from(&pattern.text);
        description.metadata.clone_from(&pattern.metadata);
    }

    if let Some((description, values)) = observation.description.as_mut().zip(pattern.meaning()) {
        // Keep full precision for an exact restore. Other tombstones quantize the embedding to a
        // quarter of the size.
        description.embedding = Some(Embedding::f32(values)?);
    }
    Ok(Change::Observe(observation))
}

/// Returns the changes that rewrite a tombstone without the kept label and text. Empty if it keeps
/// none.
pub fn without_text(tombstone: &Pattern) -> Vec<Change> {
    if !keeps_content(tombstone) {
        return Vec::new();
    }

    let mut episodes = tombstone.episodes.clone();
    episodes.retain(|episode| !Family::Kept.contains(episode));
    let mut updates = vec![Change::Remove(tombstone.id.clone())];
    updates.extend(observe(tombstone, episodes));
    updates
}

/// Builds an observation that adds `episodes` to the tombstone of `pattern`. If the pattern has an
/// embedding, it is included in quantized form, with `label`.
pub fn tombstone_observation(
    pattern: &Pattern,
    episodes: BTreeSet<EpisodeId>,
    label: Option<Label>,
) -> Observation {
    let embedding = pattern
        .meaning()
        .and_then(|values| Embedding::int8(values).ok());
    let description = embedding.map(|embedding| NewDescription {
        label: label.or(Label::new(PLACEHOLDER_LABEL).ok()),
        embedding: Some(embedding),
        ..NewDescription::default()
    });

    let pattern = pattern.id.clone();
    Observation {
        pattern,
        episodes,
        description,
        opinion: None,
        weight: None,
        at: None,
    }
}

/// Like [`cite`], but also writes the embedding of `pattern` to its tombstone.
pub fn observe(pattern: &Pattern, episodes: impl IntoIterator<Item = EpisodeId>) -> Vec<Change> {
    let mut episodes = episodes.into_iter();
    let first = episodes.by_ref().take(UPDATE_SIZE).collect();
    let mut updates = vec![Change::Observe(tombstone_observation(pattern, first, None))];
    updates.extend(cite(&pattern.id, episodes));
    updates
}

/// Returns the updates that add old evidence to the existing tombstone `id`, which says `record`.
///
/// The evidence survives a concurrent erasure of the tombstone. On its own, it would look like a
/// removal without `tracked`, so each update repeats that marker.
pub fn cite_old_evidence(
    id: &PatternId,
    record: &Tombstone,
    episodes: impl IntoIterator<Item = EpisodeId>,
) -> Vec<Change> {
    let tracked = to_episodes([Marker::Tracked]).find(|_| record.is_tracked);
    let episodes = Vec::from_iter(episodes);
    // Unlike a citation, an observation also writes what the tombstone already has.
    let update = |chunk: &[EpisodeId]| {
        Change::Observe(Observation {
            pattern: id.clone(),
            episodes: chunk.iter().chain(&tracked).cloned().collect(),
            description: None,
            opinion: None,
            weight: None,
            at: None,
        })
    };
    episodes.chunks(UPDATE_SIZE - 1).map(update).collect()
}

/// Returns the updates that add markers, or the episodes of a removal, to a tombstone.
pub fn cite(id: &PatternId, episodes: impl IntoIterator<Item = EpisodeId>) -> Vec<Change> {
    let episodes = Vec::from_iter(episodes);
    let update =
        |chunk: &[EpisodeId]| Change::CiteMissing(id.clone(), chunk.iter().cloned().collect());
    episodes.chunks(UPDATE_SIZE).map(update).collect()
}

/// Plans the event that deletes the kept content from a tombstone with these `entries`. Returns
/// `None` unless the content has expired at `now`, in milliseconds since the Unix epoch.
///
/// The event only removes, because whatever it wrote would survive a concurrent erasure. The
/// episodes and the embedding stay in their entries, since feeds need them to suppress the pattern.
pub fn expire(entries: &Entries, now: u64) -> Option<Planned> {
    let parts = DescriptionParts::EMBEDDING.complement();
    Some(Planned::strip(
        entries,
        &expired_markers(entries, now)?,
        parts,
    ))
}

/// Returns the markers of the kept content, if that has expired at `now`.
fn expired_markers(entries: &Entries, now: u64) -> Option<BTreeSet<EpisodeId>> {
    let mut markers = entries.episodes();
    markers.retain(|episode| Family::Kept.contains(episode));
    let is_expired = Tombstone::from_episodes(&markers).is_expired(now);
    is_expired.then_some(markers)
}

/// Returns the update that gives a tombstone the label that an engine has reported, or `None` if
/// the tombstone needs no label.
pub fn add_label(tombstone: &Pattern, label: &Label) -> Option<Change> {
    // Undoing `Trash::put` must restore the pattern unchanged, so its label is never replaced.
    let needs_label = tombstone.embedding.is_some()
        && real_label(tombstone).is_none()
        && !keeps_content(tombstone);
    let observation = || tombstone_observation(tombstone, BTreeSet::new(), Some(label.clone()));
    needs_label.then(|| Change::Observe(observation()))
}

/// Whether a tombstone keeps the content of its pattern.
pub fn keeps_content(tombstone: &Pattern) -> bool {
    let from = (Bound::Included(KEPT_PREFIX), Bound::Unbounded);
    let first = tombstone.episodes.range::<str, _>(from).next();
    first.is_some_and(|episode| Family::Kept.contains(episode))
}

fn has_marker(tombstone: &Pattern, marker: Marker) -> bool {
    tombstone.episodes.contains(marker.to_string().as_str())
}
