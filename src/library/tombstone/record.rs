//! [`Tombstone`]: what the episodes and markers of one tombstone say.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use consilience_crdt::model::{DescriptionParts, Digest, EpisodeId, Pattern, PatternId};

use super::marker::{Marker, evidence_digest, id_digest, is_placeholder};
use super::threshold::Threshold;

/// How long [`Trash::put`](crate::Trash::put) can be undone.
const RETENTION: Duration = Duration::from_hours(90 * 24);

/// A decoded tombstone: the manual removals from one pattern, and the activity since.
#[derive(Default, Debug)]
#[allow(clippy::struct_excessive_bools)] // Each is an independent marker.
pub struct Tombstone {
    /// The old evidence: the episodes of the removed pattern, and those that engines wrote before
    /// their node knew of the removal.
    pub removed: BTreeSet<EpisodeId>,
    /// Whether the pattern was removed. Otherwise, only episodes were.
    pub(super) is_removed: bool,
    /// Whether only `reported` counts as new evidence. Every removal writes the marker `tracked`,
    /// but some stored tombstones lack it.
    pub is_tracked: bool,
    /// The time of the latest removal, in milliseconds since the Unix epoch. Some stored
    /// tombstones have none.
    pub removed_at: Option<u64>,
    /// Whether only a restore brings the pattern back.
    pub is_forever: bool,
    /// Whether a feed that matches by id has let the pattern return under another id.
    pub is_renamed: bool,
    /// Digests of the episodes that belong to an earlier removal of the same id.
    earlier: BTreeSet<Digest>,
    /// The episodes that engines reported on nodes that knew of the removal. May overlap with
    /// `removed`.
    pub reported: BTreeSet<EpisodeId>,
    /// The current round of evidence. Each further removal of a pattern that the tombstone covers
    /// starts a new round, and only what is reported from then on counts against that removal.
    pub round: u32,
    /// The round that the last removal of the tombstone's own pattern started.
    own_round: u32,
    /// The round that the last removal of each other covered pattern started, by id digest.
    rounds: BTreeMap<Digest, u32>,
    /// The round in which each of `reported` was reported, by digest. Round 0 is omitted.
    reported_in: BTreeMap<Digest, u32>,
    /// Digests of the `reported` episodes whose reports were compared with `removed_at`.
    in_time: BTreeSet<Digest>,
    /// Those of `in_time` whose episodes have been deleted, and were neither old nor retracted.
    pub(super) deleted: BTreeSet<Digest>,
    /// The digests of `removed` and `reported`, from the first time that they are needed.
    named: OnceLock<BTreeSet<Digest>>,
    /// Digests of episodes that were retracted.
    pub retracted: BTreeSet<Digest>,
    /// Id digests of the similar patterns that remained when this pattern was removed, and of the
    /// first pattern of their series. This pattern's own digest is always included, to distinguish
    /// "no survivors" from "not recorded" (an empty set).
    pub survivors: BTreeSet<Digest>,
    /// Like `survivors`, for the similar patterns that kept citing the retracted episodes.
    pub citing_survivors: BTreeSet<Digest>,
    /// Which of `citing_survivors` cited which retracted episode: see [`Marker::Citation`].
    pub(super) citations: BTreeSet<Digest>,
    /// Digests of the episodes that were taken from the pattern after it had lost its embedding.
    pub(super) unmatched: BTreeSet<Digest>,
    /// Id digests of the similar patterns that feeds have undone because of this tombstone. A
    /// concurrent write can keep such a pattern alive without its embedding, and then only its id
    /// shows that it is covered.
    pub undone: BTreeSet<Digest>,
    /// One random marker for each time the removed pattern was restored or manually written again.
    /// A marker wins over a concurrent removal, and lasts until the next removal.
    pub restored: BTreeSet<EpisodeId>,
    /// When and by whom the pattern was removed, if the tombstone keeps its label and text.
    pub kept: Option<(u64, String)>,
    /// See [`Marker::ManualParts`].
    pub manual_parts: Option<DescriptionParts>,
}

impl Tombstone {
    /// Decodes a pattern of the tombstone space.
    pub fn read(pattern: &Pattern) -> Self {
        Self::from_episodes(&pattern.episodes)
    }

    /// Reads a tombstone from its episodes.
    pub fn from_episodes(episodes: &BTreeSet<EpisodeId>) -> Self {
        // Without markers, the tombstone of a pattern that had no episodes is empty.
        let mut tombstone = Self {
            is_removed: episodes.is_empty(),
            ..Self::default()
        };

        for episode in episodes {
            let Some(marker) = Marker::parse(episode) else {
                tombstone.removed.insert(episode.clone());
                continue;
            };
            match marker {
                Marker::Removed => tombstone.is_removed = true,
                Marker::Tracked => tombstone.is_tracked = true,
                Marker::RemovedAt(at) => tombstone.removed_at = tombstone.removed_at.max(Some(at)),
                Marker::Forever => tombstone.is_forever = true,
                Marker::InTime(episode) => tombstone.in_time.extend([episode]),
                Marker::Renamed => tombstone.is_renamed = true,
                Marker::Earlier(episode) => tombstone.earlier.extend([episode]),
                Marker::Restored(_) => tombstone.restored.extend([episode.clone()]),
                Marker::Reported(episode) => tombstone.reported.extend(EpisodeId::new(episode)),
                Marker::Round { number, pattern } => {
                    tombstone.round = tombstone.round.max(number);
                    let started = match pattern {
                        Some(pattern) => tombstone.rounds.entry(pattern).or_default(),
                        None => &mut tombstone.own_round,
                    };
                    *started = number.max(*started);
                }
                Marker::ReportedIn { round, episode } => {
                    let latest = tombstone.reported_in.entry(episode).or_default();
                    *latest = round.max(*latest);
                }
                Marker::Retracted(episode) => tombstone.retracted.extend([episode]),
                Marker::Survivor(pattern) => tombstone.survivors.extend([pattern]),
                Marker::CitingSurvivor(pattern) => tombstone.citing_survivors.extend([pattern]),
                Marker::Citation(digest) => tombstone.citations.extend([digest]),
                Marker::Unmatched(episode) => tombstone.unmatched.extend([episode]),
                Marker::Undone(pattern) => tombstone.undone.extend([pattern]),
                Marker::Kept { at, by } => {
                    tombstone.kept = tombstone.kept.take().max(Some((at, by.into())));
                }
                Marker::ManualParts(parts) => {
                    tombstone.manual_parts =
                        Some(tombstone.manual_parts.unwrap_or_default().or(parts));
                }
                Marker::KeptWithoutEmbedding
                | Marker::KeptLabel
                | Marker::Erased(_)
                | Marker::Exempt(_)
                | Marker::Narrowed(_)
                | Marker::Shared(..)
                | Marker::Ended(_)
                | Marker::Deletion(_)
                | Marker::Deleted(_)
                | Marker::Hint(_)
                | Marker::EpisodesDeleted(_)
                | Marker::EmbeddingErased(_)
                | Marker::HasDeletions
                | Marker::HasMarks
                | Marker::Marked(_)
                | Marker::Seen(..)
                | Marker::Parent(_)
                | Marker::OfHistory
                | Marker::OfSpace
                | Marker::Cluster(_)
                | Marker::Complete
                | Marker::Source(..)
                | Marker::SpaceErasedAt(_)
                | Marker::Retired(_)
                | Marker::Salt(_)
                | Marker::Revision(_)
                | Marker::Threshold { .. }
                | Marker::Unknown(_) => {}
            }
        }

        // `Tracked` without `Removed` is what a concurrent write leaves of an erased tombstone.
        tombstone.is_removed |= !tombstone.removed.is_empty() && !tombstone.is_tracked;
        let outdated = tombstone.reported_before(tombstone.own_round, tombstone.reported.iter());
        let outdated: Vec<_> = outdated.cloned().collect();
        tombstone.removed.extend(outdated);
        tombstone.deleted = tombstone.find_deleted();
        tombstone
    }

    /// Returns the reports of which a deletion has left only the digest.
    fn find_deleted(&self) -> BTreeSet<Digest> {
        if self.in_time.is_empty() {
            return BTreeSet::new();
        }
        let reported: BTreeSet<_> = self.reported.iter().map(id_digest).collect();
        let unnamed = self.in_time.difference(&reported);
        unnamed
            .filter(|digest| !self.names(digest) && !self.retracted.contains(digest))
            .copied()
            .collect()
    }

    /// Whether the episode with this digest is among the evidence, itself or as a placeholder.
    pub(super) fn names(&self, digest: &Digest) -> bool {
        let evidence = self.removed.iter().chain(&self.reported);
        let named = self
            .named
            .get_or_init(|| evidence.map(evidence_digest).collect());
        named.contains(digest)
    }

    /// Returns those of `deleted` that were reported without knowledge of the last removal of the
    /// tombstone's own pattern, or of one of the `others`.
    pub(super) fn deleted_outdated_by<'a>(
        &self,
        others: impl IntoIterator<Item = &'a PatternId>,
    ) -> impl Iterator<Item = &Digest> {
        let rounds = others
            .into_iter()
            .filter_map(|id| self.rounds.get(&id_digest(id)));
        let round = rounds.copied().fold(self.own_round, u32::max);
        let deleted = self.deleted.iter().take_while(move |_| round > 0);
        deleted.filter(move |digest| self.is_reported_before(round, digest))
    }

    fn is_reported_before(&self, round: u32, episode: &Digest) -> bool {
        self.reported_in
            .get(episode)
            .is_none_or(|reported_in| *reported_in < round)
    }

    /// Returns those of `reported` that were reported without knowledge of the last removal of
    /// `other`, a pattern with another id that this tombstone covered at the time.
    pub fn outdated_by<'a>(
        &self,
        other: &PatternId,
        reported: impl Iterator<Item = &'a EpisodeId>,
    ) -> impl Iterator<Item = &'a EpisodeId> {
        let round = self.rounds.get(&id_digest(other));
        self.reported_before(round.copied().unwrap_or(0), reported)
    }

    /// Returns those of `reported` that were reported before `round`, except for retracted ones.
    fn reported_before<'a>(
        &self,
        round: u32,
        reported: impl Iterator<Item = &'a EpisodeId>,
    ) -> impl Iterator<Item = &'a EpisodeId> {
        let reported = reported.take_while(move |_| round > 0);
        reported.filter(move |episode| {
            self.is_reported_before(round, &id_digest(episode)) && !self.is_retracted(episode)
        })
    }

    /// Whether the tombstone covered the pattern `id`, which is not its own, when that was removed.
    pub(super) fn is_succeeded_by(&self, id: &PatternId) -> bool {
        self.has_successors() && self.rounds.contains_key(&id_digest(id))
    }

    /// Whether the tombstone has ever covered a pattern with another id when that was removed.
    pub fn has_successors(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// The number of markers that it takes to record one reported episode.
    pub fn markers_per_episode(&self) -> usize {
        1 + usize::from(self.round > 0) + usize::from(self.removed_at.is_some())
    }

    /// Whether `episode` is recorded as reported, with [`Marker::InTime`] if the removal has a
    /// time.
    pub fn is_reported_in_time(&self, episode: &EpisodeId) -> bool {
        self.reported.contains(episode)
            && (self.removed_at.is_none() || self.in_time.contains(&id_digest(episode)))
    }

    /// Whether an observation with this explicit time was made before the removal.
    pub fn is_later_than(&self, observed_at: Option<u64>) -> bool {
        observed_at
            .zip(self.removed_at)
            .is_some_and(|(observed, removed)| observed < removed)
    }

    /// Adds episodes that were reported in the current round, and returns their markers.
    pub(super) fn add_reported(&mut self, episodes: Vec<EpisodeId>) -> Vec<EpisodeId> {
        let mut added = Vec::new();
        for episode in episodes {
            added.extend(Marker::Reported(episode.as_str()).to_episode());
            let digest = id_digest(&episode);
            self.add_digest(digest, &mut added);
            self.deleted.remove(&digest);
            self.reported.insert(episode);
        }
        added
    }

    /// Like [`Tombstone::add_reported`], for deleted episodes. The removal must have a time.
    pub(super) fn add_deleted(&mut self, digests: Vec<Digest>) -> Vec<EpisodeId> {
        debug_assert!(self.removed_at.is_some() || digests.is_empty());
        let mut added = Vec::new();
        for digest in digests {
            self.add_digest(digest, &mut added);
            self.deleted.insert(digest);
        }
        added
    }

    /// Records the round and the timeliness of a report, and appends their markers to `added`.
    fn add_digest(&mut self, episode: Digest, added: &mut Vec<EpisodeId>) {
        if self.round > 0 {
            let round = self.round;
            added.extend(Marker::ReportedIn { round, episode }.to_episode());
            self.reported_in.insert(episode, round);
        }
        if self.removed_at.is_some() {
            added.extend(Marker::InTime(episode).to_episode());
            self.in_time.insert(episode);
        }
    }

    /// Whether the tombstone covers a similar pattern with another id (rule 2).
    pub fn covers_similar(&self, pattern: &Pattern) -> bool {
        if self.is_undone_without_embedding(pattern) {
            true
        } else if self.survivors.is_empty() {
            let is_shared =
                |episode| self.removed.contains(episode) || self.reported.contains(episode);
            pattern.episodes.iter().any(is_shared)
        } else {
            !self.survivors.contains(&id_digest(&pattern.id))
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
    pub fn is_undone_without_embedding(&self, pattern: &Pattern) -> bool {
        !self.undone.is_empty()
            && pattern.embedding.is_none()
            && self.undone.contains(&id_digest(&pattern.id))
    }

    /// Whether `episode` was retracted from the pattern.
    pub fn is_retracted(&self, episode: &EpisodeId) -> bool {
        !self.retracted.is_empty() && self.retracted.contains(&id_digest(episode))
    }

    /// Whether restoring the pattern restores this episode of the tombstone.
    pub fn is_restorable(&self, episode: &EpisodeId) -> bool {
        let is_earlier = !self.earlier.is_empty() && self.earlier.contains(&id_digest(episode));
        !is_earlier && !self.is_retracted(episode)
    }

    /// Whether the removed pattern had nothing but what engines derived from episodes, all of which
    /// have been deleted since.
    pub fn is_emptied_by_deletions(&self) -> bool {
        let mut evidence = self.removed.iter().chain(&self.reported);
        self.manual_parts == Some(DescriptionParts::NONE)
            && self.removed.iter().any(is_placeholder)
            && !evidence.any(|episode| self.is_restorable(episode))
    }

    /// Whether the tombstone still holds text that was deleted more than 90 days before `now`, in
    /// milliseconds since the Unix epoch.
    pub fn is_expired(&self, now: u64) -> bool {
        self.kept.as_ref().is_some_and(|(deleted_at, _)| {
            Duration::from_millis(now.saturating_sub(*deleted_at)) > RETENTION
        })
    }

    /// Whether engines have reported the pattern since its removal, or may have without a record.
    pub fn suppresses_reports(&self) -> bool {
        !self.reported.is_empty() || self.is_forever || !self.unmatched.is_empty()
    }

    /// Whether the tombstone keeps engines from restoring the pattern (rule 1).
    pub fn is_active(&self) -> bool {
        self.restored.is_empty() && self.is_removed
    }
}
