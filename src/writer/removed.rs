//! Tombstones, which keep consolidation engines from restoring manually removed data.
//!
//! A pattern that was removed, or had episodes retracted, has a tombstone: a pattern with the same
//! id in a hidden companion space. That space is replicated along with the main one, and exists as
//! soon as any node has a feed for it, uses its trash or sets its belief threshold. A tombstone
//! holds the episodes of the removed pattern, plus marker episodes that start with a NUL character:
//! see [`Tombstone`]. Versions that do not know a marker ignore it. A tombstone is subject to the
//! episode limit, so it may keep only some of the episodes of a very large pattern.
//!
//! The tombstone of a pattern removed with [`Trash::put`](crate::Trash::put) also keeps its
//! label and text, until the pattern is written again or they expire: see `expiry.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use super::system::milliseconds;
use super::threshold::Threshold;
use crate::model::codec::digest;
use crate::model::{
    Change, Digest, EPISODES_MAX, Embedding, EpisodeId, Invalid, Label, NewDescription,
    Observation, Pattern, PatternId, Ratio, SpaceName, Summary,
};
use crate::storage::SpaceReplica;

/// Prefixes of the marker episodes. Applications are unlikely to use ids that start with NUL.
const REMOVED: &str = "\0removed";
const TRACKED: &str = "\0tracked";
const RENAMED: &str = "\0renamed";
const EARLIER: &str = "\0earlier-";
const RESTORED: &str = "\0restored-";
const SUPPRESSED: &str = "\0held-";
/// Followed by a round number, a hyphen, and the id digest of the pattern whose removal started the
/// round. The digest is omitted for the tombstone's own pattern.
const ROUND: &str = "\0round-";
/// Followed by a round number, a hyphen, and the digest of an episode reported in that round.
const REPORTED_IN: &str = "\0in-";
const RETRACTED: &str = "\0retracted-";
const SURVIVOR: &str = "\0left-";
const CITING_SURVIVOR: &str = "\0citing-";
const UNDONE: &str = "\0undone-";
/// Followed by the removal time in milliseconds since the Unix epoch, a space, and who removed the
/// pattern.
const KEPT: &str = "\0kept-";
/// The kept pattern had no embedding. Starts with [`KEPT`], so it is deleted with the content.
const KEPT_WITHOUT_EMBEDDING: &str = "\0kept-without-embedding";
/// The label of the kept pattern happens to equal [`PLACEHOLDER_LABEL`].
const KEPT_LABEL: &str = "\0kept-label";

/// The number of markers for which a removal reserves capacity in the tombstone.
const RESERVED_MARKERS: usize = 24;
/// The most episodes per tombstone update. Even the longest ids then fit into one event. The number
/// is even, so that a reported episode and its round are never split.
const UPDATE_SIZE: usize = 8192;

/// How long [`Trash::put`](crate::Trash::put) can be undone.
const RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);

/// The id of a sentinel pattern in the tombstone space. It exists if a feed for the main space
/// matches patterns by embedding similarity: see [`Feed::by_meaning`](crate::Feed).
pub const BY_MEANING: &str = "\0by-meaning";

/// Placeholder label of a tombstone that has no real one. Omitting the label would require disk
/// format 2.
const PLACEHOLDER_LABEL: &str = "removed";

/// A decoded tombstone: the manual removals from one pattern, and the activity since.
#[derive(Default, Debug)]
pub struct Tombstone {
    /// The old evidence: the episodes of the removed pattern, and those that engines wrote before
    /// their node knew of the removal.
    pub removed: BTreeSet<EpisodeId>,
    /// Whether the pattern was removed. Otherwise, only episodes were.
    is_removed: bool,
    /// Whether only `suppressed` counts as new evidence. Earlier versions do not set this.
    pub is_tracked: bool,
    /// Whether a feed that matches by id has let the pattern return under another id.
    pub is_renamed: bool,
    /// Digests of the episodes that belong to an earlier removal of the same id.
    earlier: BTreeSet<Digest>,
    /// The episodes that engines reported on nodes that knew of the removal. May overlap with
    /// `removed`.
    pub suppressed: BTreeSet<EpisodeId>,
    /// The current round of evidence. Each further removal of a pattern that the tombstone covers
    /// starts a new round, and only what is reported from then on counts against that removal.
    pub round: u32,
    /// The round that the last removal of each other covered pattern started, by id digest.
    rounds: BTreeMap<Digest, u32>,
    /// The round in which each of `suppressed` was reported, by digest. Round 0 is omitted.
    reported_in: BTreeMap<Digest, u32>,
    /// Digests of episodes that were retracted.
    pub retracted: BTreeSet<Digest>,
    /// Id digests of the similar patterns that remained when this pattern was removed. This
    /// pattern's own digest is included as a sentinel, to distinguish "no survivors" from "not
    /// recorded" (an empty set).
    pub survivors: BTreeSet<Digest>,
    /// Like `survivors`, for the similar patterns that kept citing the retracted episodes.
    pub citing_survivors: BTreeSet<Digest>,
    /// Id digests of the similar patterns that feeds have undone because of this tombstone. A
    /// concurrent write can keep such a pattern alive without its embedding, and then only its id
    /// shows that it is covered.
    pub undone: BTreeSet<Digest>,
    /// One random marker for each time the removed pattern was restored or manually written again.
    /// A marker wins over a concurrent removal, and lasts until the next removal.
    pub restored: BTreeSet<EpisodeId>,
    /// When and by whom the pattern was removed, if the tombstone keeps its label and text.
    pub kept: Option<(u64, String)>,
}

impl Tombstone {
    /// Decodes a pattern of the tombstone space.
    pub fn read(pattern: &Pattern) -> Self {
        Self::from_episodes(&pattern.episodes)
    }

    /// Reads a tombstone from its episodes.
    pub fn from_episodes(episodes: &BTreeSet<EpisodeId>) -> Self {
        // Earlier versions write no `REMOVED` marker.
        let mut tombstone = Self {
            is_removed: episodes.is_empty(),
            ..Self::default()
        };

        let mut own_round = 0;
        for episode in episodes {
            let text = episode.as_str();
            if !text.starts_with('\0') {
                tombstone.removed.insert(episode.clone());
                continue;
            }

            let digest = |prefix| {
                text.strip_prefix(prefix)
                    .and_then(|digest| digest.parse::<Digest>().ok())
            };

            tombstone.is_removed |= text == REMOVED;
            tombstone.is_tracked |= text == TRACKED;
            tombstone.is_renamed |= text == RENAMED;
            tombstone.earlier.extend(digest(EARLIER));
            if text.starts_with(RESTORED) {
                tombstone.restored.insert(episode.clone());
            }
            if let Some(Ok(episode)) = text.strip_prefix(SUPPRESSED).map(EpisodeId::new) {
                tombstone.suppressed.insert(episode);
            }
            if let Some((round, id)) = parse_round(text, ROUND) {
                tombstone.round = tombstone.round.max(round);
                let started = match id {
                    Some(id) => tombstone.rounds.entry(id).or_default(),
                    None => &mut own_round,
                };
                *started = round.max(*started);
            }
            if let Some((round, Some(episode))) = parse_round(text, REPORTED_IN) {
                let latest = tombstone.reported_in.entry(episode).or_default();
                *latest = round.max(*latest);
            }
            tombstone.retracted.extend(digest(RETRACTED));
            tombstone.survivors.extend(digest(SURVIVOR));
            tombstone.citing_survivors.extend(digest(CITING_SURVIVOR));
            tombstone.undone.extend(digest(UNDONE));
            let kept = text
                .strip_prefix(KEPT)
                .and_then(|kept| kept.split_once(' '));
            let kept = kept.and_then(|(at, by)| Some((at.parse().ok()?, by.into())));
            tombstone.kept = tombstone.kept.max(kept);
        }

        tombstone.is_removed |= !tombstone.removed.is_empty();
        let outdated: Vec<_> = tombstone.reported_before(own_round).cloned().collect();
        tombstone.removed.extend(outdated);
        tombstone
    }

    /// Returns the episodes that were reported without knowledge of the last removal of `other`, a
    /// pattern with another id that this tombstone covered at the time.
    pub fn outdated_by(&self, other: &PatternId) -> impl Iterator<Item = &EpisodeId> + use<'_> {
        let round = self.rounds.get(&id_digest(other.as_str()));
        self.reported_before(round.copied().unwrap_or(0))
    }

    /// Returns the episodes that were reported before `round`, except for retracted ones.
    fn reported_before(&self, round: u32) -> impl Iterator<Item = &EpisodeId> {
        let reported = self.suppressed.iter().take_while(move |_| round > 0);
        reported.filter(move |episode| {
            let reported_in = self.reported_in.get(&id_digest(episode.as_str()));
            reported_in.is_none_or(|reported_in| *reported_in < round)
                && !self.is_retracted(episode)
        })
    }

    /// Whether the tombstone has ever covered a pattern with another id when that was removed.
    pub fn has_successors(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// The number of markers that it takes to record one reported episode.
    pub fn markers_per_episode(&self) -> usize {
        if self.round == 0 { 1 } else { 2 }
    }

    /// Adds episodes that were reported in the current round, and returns their markers.
    fn add_reported(&mut self, episodes: Vec<EpisodeId>) -> Vec<EpisodeId> {
        let prefix = format!("{REPORTED_IN}{}-", self.round);
        let mut added = Vec::new();
        for episode in episodes {
            added.extend(suppressed_marker(&episode));
            if self.round > 0 {
                added.extend(markers(&prefix, [&episode]));
                self.reported_in
                    .insert(id_digest(episode.as_str()), self.round);
            }
            self.suppressed.insert(episode);
        }
        added
    }

    /// Whether the tombstone covers a similar pattern with another id. It does not cover its
    /// survivors. If none were recorded, it only covers patterns with which it shares an episode.
    pub fn covers_similar(&self, pattern: &Pattern) -> bool {
        if self.is_remainder(pattern) {
            true
        } else if self.survivors.is_empty() {
            let is_shared =
                |episode| self.removed.contains(episode) || self.suppressed.contains(episode);
            pattern.episodes.iter().any(is_shared)
        } else {
            !self.survivors.contains(&id_digest(pattern.id.as_str()))
        }
    }

    /// Returns the threshold at which a pattern is similar to this tombstone, which was read from
    /// `pattern`. `current` is the threshold of the space.
    ///
    /// Survivors are only recorded down to the threshold at the time of the removal. With a lower
    /// one, the tombstone would cover patterns that the user has kept, and feeds would undo them.
    pub fn threshold(&self, pattern: &Pattern, current: Threshold) -> Threshold {
        if self.survivors.is_empty() && self.citing_survivors.is_empty() {
            return current;
        }
        current.max(Threshold::read(Some(pattern)))
    }

    /// Whether `pattern` is what a concurrent write has left of a pattern that a feed undid.
    pub fn is_remainder(&self, pattern: &Pattern) -> bool {
        !self.undone.is_empty()
            && pattern.embedding.is_none()
            && self.undone.contains(&id_digest(pattern.id.as_str()))
    }

    pub fn is_retracted(&self, episode: &EpisodeId) -> bool {
        !self.retracted.is_empty() && self.retracted.contains(&id_digest(episode.as_str()))
    }

    /// Whether restoring the pattern restores this episode of the tombstone.
    pub fn is_restorable(&self, episode: &EpisodeId) -> bool {
        let is_earlier =
            !self.earlier.is_empty() && self.earlier.contains(&id_digest(episode.as_str()));
        !is_earlier && !self.is_retracted(episode)
    }

    /// Whether the tombstone still holds text that was deleted more than 90 days before `now`.
    pub fn is_expired(&self, now: SystemTime) -> bool {
        self.kept.as_ref().is_some_and(|(deleted_at, _)| {
            Duration::from_millis(milliseconds(now).saturating_sub(*deleted_at)) > RETENTION
        })
    }

    /// Whether the tombstone keeps engines from restoring the pattern.
    pub fn is_active(&self) -> bool {
        self.restored.is_empty() && self.is_removed
    }
}

/// Parses a marker that consists of `prefix`, a round number, a hyphen and an optional digest.
fn parse_round(marker: &str, prefix: &str) -> Option<(u32, Option<Digest>)> {
    let (round, digest) = marker.strip_prefix(prefix)?.split_once('-')?;
    Some((round.parse().ok()?, digest.parse().ok()))
}

/// The name of the tombstone space for the space `name`.
pub fn space_of(name: &SpaceName) -> SpaceName {
    name.tombstone_space(id_digest(name.as_str()))
}

/// The digest by which tombstones refer to an id or a space name.
pub fn id_digest(id: &str) -> Digest {
    digest(id.as_bytes())
}

/// The pooled evidence of several tombstones.
pub struct Evidence<'a> {
    old: BTreeSet<&'a EpisodeId>,
    /// Excludes old and retracted episodes.
    new: BTreeSet<&'a EpisodeId>,
}

impl<'a> Evidence<'a> {
    /// Pools the evidence that the tombstones record, as if `reported` were recorded too.
    pub fn pool(
        tombstones: &[(&PatternId, &'a Tombstone)],
        reported: impl IntoIterator<Item = &'a EpisodeId>,
    ) -> Self {
        let records = || tombstones.iter().map(|(_, record)| *record);
        let mut old: BTreeSet<&EpisodeId> = records().flat_map(|record| &record.removed).collect();
        for record in records().filter(|record| record.has_successors()) {
            old.extend(tombstones.iter().flat_map(|(id, _)| record.outdated_by(id)));
        }

        let is_new = |episode: &&EpisodeId| {
            !old.contains(*episode) && !records().any(|record| record.is_retracted(episode))
        };
        let recorded = records().flat_map(|record| &record.suppressed);
        let new = recorded.chain(reported).filter(is_new).collect();
        Self { old, new }
    }

    /// Returns `true` if most of the evidence is new.
    pub fn is_enough(&self) -> bool {
        self.new.len() > self.old.len()
    }

    /// Returns the new episodes.
    pub fn into_new(self) -> BTreeSet<EpisodeId> {
        self.new.into_iter().cloned().collect()
    }
}

/// Returns the tombstone updates that `change` implies. Call it before applying the change.
pub fn updates_for(
    space: &SpaceReplica,
    tombstones: &SpaceReplica,
    change: &Change,
) -> Vec<Change> {
    // An unreadable pattern needs no update, because the change itself will fail.
    let id = change.pattern();
    let mut updates = Vec::new();
    match change {
        Change::Remove(_) => {
            let Some(pattern) = readable(space, id) else {
                return updates;
            };

            updates = removal_updates(&pattern, readable(tombstones, id).as_ref());
        }
        Change::Retract(_, episodes) => {
            let Some(pattern) = readable(space, id) else {
                return updates;
            };

            let episodes = &pattern.episodes & episodes;
            if let Some(tombstone) = readable(tombstones, id) {
                updates.extend(free_capacity(&tombstone, episodes.len()));
            }
            updates.extend(retracted(&pattern, &episodes));
        }
        Change::Observe(Observation { episodes, .. }) | Change::Cite(_, episodes) => {
            let Some(tombstone) = readable(tombstones, id) else {
                return updates;
            };

            updates = without_text(&tombstone);
            if Tombstone::read(&tombstone).is_active() {
                updates.extend(deactivate(&tombstone));
            }
            let cited_again = &tombstone.episodes & &markers(RETRACTED, episodes);
            if !cited_again.is_empty() {
                updates.push(Change::Retract(id.clone(), cited_again));
            }
        }
        Change::Withdraw(_) | Change::Undo(..) => {}
    }

    updates
}

/// Returns the tombstone updates for removing `pattern`, given its tombstone from earlier changes.
fn removal_updates(pattern: &Pattern, tombstone: Option<&Pattern>) -> Vec<Change> {
    let mut updates = Vec::new();
    let mut remaining = BTreeSet::new();
    let mut flags: Vec<_> = [REMOVED, TRACKED]
        .into_iter()
        .flat_map(EpisodeId::new)
        .collect();
    let mut earlier = BTreeSet::new();
    let mut reported = BTreeSet::new();
    if let Some(tombstone) = tombstone {
        let record = Tombstone::read(tombstone);
        let evidence = &record.removed | &record.suppressed;
        earlier = markers(EARLIER, evidence.difference(&pattern.episodes));
        if record.is_removed {
            let round = record.round.saturating_add(1);
            flags.extend(EpisodeId::new(&format!("{ROUND}{round}-")));
        }

        // All evidence that was reported so far becomes old.
        reported = &record.suppressed - &pattern.episodes;
        reported.retain(|episode| !is_marker(episode) && !record.is_retracted(episode));
        let mut obsolete = record.restored;
        obsolete.extend(EpisodeId::new(RENAMED));
        obsolete.extend(markers(EARLIER, evidence.intersection(&pattern.episodes)));
        let is_from_past_round = |episode: &&EpisodeId| {
            let mut prefixes = [SUPPRESSED, REPORTED_IN, ROUND].into_iter();
            prefixes.any(|prefix| episode.as_str().starts_with(prefix))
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

        updates = without_text(tombstone);
        updates.push(Change::Retract(pattern.id.clone(), obsolete));
    }

    let available = EPISODES_MAX.saturating_sub(remaining.len() + RESERVED_MARKERS);
    let missing = pattern.episodes.iter().chain(&earlier).chain(&reported);
    let missing = missing.filter(|episode| !remaining.contains(*episode));
    let episodes = flags.into_iter().chain(missing.take(available).cloned());
    updates.extend(observe(pattern, episodes));
    updates
}

/// Returns the updates that start a new round in a tombstone, because `removed`, a pattern with
/// another id that it covers, is about to be removed.
pub fn start_round(tombstone: &Pattern, round: u32, removed: &PatternId) -> Vec<Change> {
    let marker = markers(&format!("{ROUND}{round}-"), [removed]);
    let mut updates = Vec::from_iter(free_capacity(tombstone, 1));
    updates.extend(cite(&tombstone.id, marker));
    updates
}

/// Returns the updates that add old evidence that is not restored along with the pattern. Each
/// episode counts as two.
pub fn cite_earlier(id: &PatternId, episodes: &BTreeSet<EpisodeId>) -> Vec<Change> {
    cite(
        id,
        markers(EARLIER, episodes)
            .into_iter()
            .chain(episodes.iter().cloned()),
    )
}

/// Whether a tombstone would read this id as a marker.
pub fn is_marker(episode: &EpisodeId) -> bool {
    episode.as_str().starts_with('\0')
}

/// Returns the evidence that a tombstone must drop to fit `needed` more markers. Reported
/// episodes go first, because losing them cannot make the pattern return.
fn excess(episodes: &BTreeSet<EpisodeId>, needed: usize) -> BTreeSet<EpisodeId> {
    let count = (episodes.len() + needed).saturating_sub(EPISODES_MAX);
    let with_prefix = |prefix: &'static str| {
        let episodes = episodes.iter();
        episodes.filter(move |episode| episode.as_str().starts_with(prefix))
    };
    let reported = with_prefix(SUPPRESSED).chain(with_prefix(REPORTED_IN));
    let old = episodes.iter().filter(|episode| !is_marker(episode));
    reported.chain(old).take(count).cloned().collect()
}

/// Returns the update that frees capacity for `needed` more markers, or `None` if they fit.
fn free_capacity(tombstone: &Pattern, needed: usize) -> Option<Change> {
    let excess = excess(&tombstone.episodes, needed);
    (!excess.is_empty()).then(|| Change::Retract(tombstone.id.clone(), excess))
}

/// Like [`cite`], but also writes the embedding of `pattern` to its tombstone.
fn observe(pattern: &Pattern, episodes: impl IntoIterator<Item = EpisodeId>) -> Vec<Change> {
    let mut episodes = episodes.into_iter();
    let first = episodes.by_ref().take(UPDATE_SIZE).collect();
    let mut updates = vec![Change::Observe(tombstone_observation(pattern, first, None))];
    updates.extend(cite(&pattern.id, episodes));
    updates
}

/// Returns the updates that add old episodes or markers to a tombstone.
pub fn cite(id: &PatternId, episodes: impl IntoIterator<Item = EpisodeId>) -> Vec<Change> {
    let episodes = Vec::from_iter(episodes);
    let update = |chunk: &[EpisodeId]| Change::Cite(id.clone(), chunk.iter().cloned().collect());
    episodes.chunks(UPDATE_SIZE).map(update).collect()
}

/// Returns the tombstone update for retracting `episodes`, or `None` if the set is empty.
pub fn retracted(pattern: &Pattern, episodes: &BTreeSet<EpisodeId>) -> Option<Change> {
    let markers = markers(RETRACTED, episodes);
    (!markers.is_empty()).then(|| Change::Observe(tombstone_observation(pattern, markers, None)))
}

/// Returns a pattern or tombstone, or `None` if it is missing or unreadable.
fn readable(space: &SpaceReplica, id: &PatternId) -> Option<Pattern> {
    space.get(id).ok().flatten()
}

/// Builds one marker episode per id, from `prefix` and the digest of the id.
fn markers(prefix: &str, ids: impl IntoIterator<Item = impl AsRef<str>>) -> BTreeSet<EpisodeId> {
    let marker = |id: &str| EpisodeId::new(&format!("{prefix}{}", id_digest(id))).ok();
    ids.into_iter()
        .filter_map(|id| marker(id.as_ref()))
        .collect()
}

/// Like [`restored`], but returns `None` unless the pattern has an active tombstone.
pub fn restore(tombstones: &SpaceReplica, id: &PatternId) -> Option<Change> {
    readable(tombstones, id)
        .filter(|tombstone| Tombstone::read(tombstone).is_active())
        .and_then(|_| restored(id))
}

/// Returns the updates that deactivate a tombstone, even if it is full.
pub fn deactivate(tombstone: &Pattern) -> impl Iterator<Item = Change> + use<> {
    free_capacity(tombstone, 1)
        .into_iter()
        .chain(restored(&tombstone.id))
}

/// Returns the tombstone update that marks a pattern as having returned under another id.
pub fn renamed(id: &PatternId) -> Vec<Change> {
    cite(id, EpisodeId::new(RENAMED))
}

/// Returns the update of the tombstone `id` that records the undo of a pattern with another id.
pub fn undone(id: &PatternId, other: &PatternId) -> Vec<Change> {
    cite(id, markers(UNDONE, [other]))
}

/// Returns the tombstone update that marks a pattern as restored.
fn restored(id: &PatternId) -> Option<Change> {
    let marker = EpisodeId::new(&format!("{RESTORED}{:016x}", getrandom::u64().ok()?)).ok()?;
    Some(Change::Cite(id.clone(), [marker].into()))
}

/// Returns the tombstone update that lists the similar patterns that `change` leaves untouched.
pub fn record_survivors<'a>(
    change: &'a Change,
    others: impl IntoIterator<Item = &'a PatternId>,
) -> Change {
    let prefix = if matches!(change, Change::Remove(_)) {
        SURVIVOR
    } else {
        CITING_SURVIVOR
    };

    let id = change.pattern();
    Change::Cite(id.clone(), markers(prefix, [id].into_iter().chain(others)))
}

/// Adds evidence that an engine reported after the removal to `record`, and returns the matching
/// tombstone updates. They also set `label` if the tombstone has none.
pub fn record_suppressed(
    tombstone: &Pattern,
    record: &mut Tombstone,
    episodes: Vec<EpisodeId>,
    label: Option<Label>,
) -> Vec<Change> {
    let mut updates = cite(&tombstone.id, record.add_reported(episodes));

    // Undoing `Trash::put` must restore the pattern unchanged, so its label is never replaced.
    let needs_label =
        || real_label(tombstone).is_none() && !tombstone.episodes.iter().any(is_kept_marker);
    if let Some(label) = label.filter(|_| tombstone.embedding.is_some() && needs_label()) {
        let observation = tombstone_observation(tombstone, BTreeSet::new(), Some(label));
        updates.push(Change::Observe(observation));
    }
    updates
}

/// Whether [`record_suppressed`] can record an episode. The longest ids cannot take the prefix.
pub fn can_record(episode: &EpisodeId) -> bool {
    suppressed_marker(episode).is_some()
}

fn suppressed_marker(episode: &EpisodeId) -> Option<EpisodeId> {
    EpisodeId::new(&format!("{SUPPRESSED}{episode}")).ok()
}

/// The label of a tombstone, unless it is the placeholder.
pub fn real_label(tombstone: &Pattern) -> Option<&Label> {
    tombstone
        .label
        .as_ref()
        .filter(|label| **label != PLACEHOLDER_LABEL || tombstone.episodes.contains(KEPT_LABEL))
}

/// The embedding of the removed pattern. The tombstone of a kept pattern that had none can still
/// hold one from an earlier removal.
pub fn real_embedding(tombstone: &Pattern) -> Option<&Vec<f32>> {
    let is_from_earlier = tombstone.episodes.contains(KEPT_WITHOUT_EMBEDDING);
    tombstone.embedding.as_ref().filter(|_| !is_from_earlier)
}

/// Returns the tombstone update that keeps the content of a pattern, along with when and by whom it
/// was removed.
pub fn keep_content(pattern: &Pattern, at: u64, by: &str) -> Result<Change, Invalid> {
    let mut markers = BTreeSet::from([EpisodeId::new(&format!("{KEPT}{at} {by}"))?]);
    if pattern.embedding.is_none() {
        markers.insert(EpisodeId::new(KEPT_WITHOUT_EMBEDDING)?);
    }
    if pattern.label.as_ref().map(Label::as_str) == Some(PLACEHOLDER_LABEL) {
        markers.insert(EpisodeId::new(KEPT_LABEL)?);
    }

    let mut observation = tombstone_observation(pattern, markers, pattern.label.clone());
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

    let mean = |summary: Option<Summary>| Ratio::new(summary?.mean).ok();
    observation.opinion =
        mean(pattern.strength).map(|strength| (mean(pattern.confidence), strength));
    Ok(Change::Observe(observation))
}

/// Whether an episode of a tombstone is a marker that [`keep_content`] writes.
pub(super) fn is_kept_marker(episode: &EpisodeId) -> bool {
    episode.as_str().starts_with(KEPT)
}

/// Returns the changes that rewrite a tombstone without the kept label and text. Empty if it keeps
/// none.
pub fn without_text(tombstone: &Pattern) -> Vec<Change> {
    let mut episodes = tombstone.episodes.clone();
    episodes.retain(|episode| !is_kept_marker(episode));
    if episodes.len() == tombstone.episodes.len() {
        return Vec::new();
    }

    let mut updates = vec![Change::Remove(tombstone.id.clone())];
    updates.extend(observe(tombstone, episodes));
    updates
}

/// Builds an observation that adds `episodes` to the tombstone of `pattern`. If the pattern has an
/// embedding, it is included in quantized form, with `label`.
pub(super) fn tombstone_observation(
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
