//! [`Erased`]: the episodes of erased patterns, which engines must not bring back.
//!
//! An erasure deletes the tombstone too, so only salted digests of the episodes remain. They are
//! markers of sentinel patterns, whose random ids are the salts. Erasures share a sentinel until it
//! is full, because each sentinel costs one hash for every reported episode.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::content::cite;
use super::exemptions::{Exemption, Exemptions, SharedEpisodes};
use super::marker::{
    ERASED_PREFIX, Marker, Unsalted, id_digest, is_marker, nonce_text, salted, to_episodes,
};
use super::record::Tombstone;
use super::unmatched::Unmatched;
use crate::model::{
    Change, Digest, EPISODES_MAX, EpisodeId, Invalid, Pattern, PatternId, Snapshot,
};
use crate::platform::environment::{self, Limit};

/// The most markers that a node puts into a sentinel. The rest is left for concurrent erasures.
const MARKERS_MAX: usize = EPISODES_MAX / 4;

/// The erased episodes of a space.
///
/// Feeds drop them from reports. If an earlier version, or a node that had not heard of the
/// erasure, writes them anyway, readers of beliefs hide them. The patterns that showed them at the
/// time of the erasure are exempt from that: see `exemptions.rs`.
#[derive(Default)]
pub struct Erased {
    sentinels: BTreeMap<PatternId, Sentinel>,
    exemptions: Exemptions,
    /// Further episodes that are dropped and hidden in the same way. Only an index has them.
    pub(super) unmatched: Unmatched,
}

#[derive(Default)]
struct Sentinel {
    episodes: BTreeSet<Digest>,
    /// The number of markers that belong to [`Exemptions`].
    exemptions: usize,
    deleted: BTreeSet<Digest>,
    thinned: BTreeSet<Digest>,
    stripped: BTreeSet<Digest>,
}

impl Sentinel {
    fn len(&self) -> usize {
        self.episodes.len()
            + self.exemptions
            + self.deleted.len()
            + self.thinned.len()
            + self.stripped.len()
    }
}

impl Erased {
    /// Reads the sentinels in a snapshot of the tombstone space.
    pub fn read(tombstones: &Snapshot) -> Self {
        let mut erased = Self::default();
        for pattern in tombstones
            .range::<str, _>((Bound::Included(ERASED_PREFIX), Bound::Unbounded))
            .map(|(_, pattern)| pattern)
            .take_while(|pattern| pattern.id.as_str().starts_with(ERASED_PREFIX))
        {
            let sentinel = erased.sentinels.entry(pattern.id.clone()).or_default();
            let mut others = Vec::new();
            for marker in pattern.episodes.iter().filter_map(Marker::parse) {
                match marker {
                    Marker::Erased(episode) => sentinel.episodes.extend([episode]),
                    Marker::Deleted(episode) => sentinel.deleted.extend([episode]),
                    Marker::Thinned(pattern) => sentinel.thinned.extend([pattern]),
                    Marker::Stripped(pattern) => sentinel.stripped.extend([pattern]),
                    _ => others.push(marker),
                }
            }
            sentinel.exemptions = erased.exemptions.read(&pattern.id, others);
        }
        erased.sentinels.retain(|_, sentinel| sentinel.len() > 0);
        erased
    }

    /// Whether `episode` was deleted: see `deleted.rs`.
    pub fn is_deleted(&self, episode: &str) -> bool {
        self.has(|sentinel| &sentinel.deleted, episode)
    }

    /// The number of digests of deleted episodes, which only grows.
    pub fn deleted_count(&self) -> usize {
        self.sentinels
            .values()
            .map(|sentinel| sentinel.deleted.len())
            .sum()
    }

    pub(super) fn is_thinned(&self, pattern: &PatternId) -> bool {
        self.has(|sentinel| &sentinel.thinned, pattern.as_str())
    }

    pub(super) fn is_stripped(&self, pattern: &PatternId) -> bool {
        self.has(|sentinel| &sentinel.stripped, pattern.as_str())
    }

    /// Whether nothing was erased or deleted.
    pub fn is_empty(&self) -> bool {
        self.sentinels.is_empty()
    }

    fn has(&self, digests: fn(&Sentinel) -> &BTreeSet<Digest>, id: &str) -> bool {
        self.sentinels.iter().any(|(salt, sentinel)| {
            !digests(sentinel).is_empty() && digests(sentinel).contains(&salted(salt, &id))
        })
    }

    /// Whether `episode` was erased.
    pub fn contains(&self, episode: &impl AsRef<str>) -> bool {
        if self.sentinels.is_empty() {
            return false;
        }
        self.has(|sentinel| &sentinel.episodes, episode.as_ref())
            || self.has(|sentinel| &sentinel.episodes, &retraction_of(episode))
    }

    /// Whether engines may not add `episode` to any pattern, because it is erased or unmatched.
    pub fn excludes(&self, episode: &impl AsRef<str>) -> bool {
        self.contains(episode) || self.unmatched.contains(episode)
    }

    /// Returns a test of whether an episode is excluded, and `pattern` is not exempt from that.
    pub(super) fn excluded_from(&self, pattern: &PatternId) -> impl Fn(&str) -> bool {
        let exemption = self.exemptions.of(pattern);
        move |episode| {
            self.contains(&episode) && !exemption.contains(&episode)
                || self.unmatched.is_new_in(pattern, &episode)
        }
    }

    /// Drops the excluded episodes of a report. Returns `false` if it had only such episodes, in
    /// which case nothing of the report may be stored.
    pub fn filter(&self, episodes: &mut Vec<impl AsRef<str>>) -> bool {
        let had_none = episodes.is_empty();
        episodes.retain(|episode| !self.excludes(episode));
        had_none || !episodes.is_empty()
    }

    /// Whether engines have added excluded episodes to a stored pattern.
    pub fn affects(&self, pattern: &Pattern) -> bool {
        let may_apply = !self.is_empty() || !self.unmatched.is_empty();
        may_apply && pattern.any_episode(self.readded_to(pattern))
    }

    /// Returns a test of whether an episode of `pattern` is an excluded one that engines added.
    pub(super) fn readded_to(&self, pattern: &Pattern) -> impl Fn(&str) -> bool {
        let is_excluded = self.excluded_from(&pattern.id);
        move |episode| !pattern.sources.is_cited_manually(&episode) && is_excluded(episode)
    }

    /// Whether the erasure of `episodes` must record what a pattern that stays
    /// [shares](Self::shared): engines have added one of them, or it is exempt from all erasures.
    pub fn needs_exemption(&self, pattern: &Pattern, episodes: &BTreeSet<EpisodeId>) -> bool {
        matches!(self.exemptions.of(&pattern.id), Exemption::All)
            || pattern.episodes.iter().any(|episode| {
                is_among(episode, episodes) && !pattern.sources.is_cited_manually(episode)
            })
    }

    /// Returns what a stored pattern shares with the erasure of `episodes`, and with those whose
    /// episodes were not recorded. `shown` is what readers see of the pattern, if anything.
    pub fn shared(
        &self,
        pattern: &Pattern,
        shown: Option<&Pattern>,
        episodes: &BTreeSet<EpisodeId>,
    ) -> SharedEpisodes {
        let is_excluded = self.excluded_from(&pattern.id);
        let is_unrecorded = matches!(self.exemptions.of(&pattern.id), Exemption::All);
        let mut shared = SharedEpisodes {
            pattern: pattern.id.clone(),
            kept: BTreeSet::new(),
            hidden: BTreeSet::new(),
        };
        for episode in &pattern.episodes {
            if is_among(episode, episodes) {
                let is_shown = shown.is_some_and(|shown| shown.episodes.contains(episode));
                // A manual citation is shown even if the episode is excluded.
                if is_shown && !is_excluded(episode.as_str()) {
                    shared.kept.insert(episode.clone());
                } else {
                    shared.hidden.insert(episode.clone());
                }
            } else if is_unrecorded && self.contains(episode) {
                shared.kept.insert(episode.clone());
            }
        }
        shared
    }

    /// Returns the updates for erasing `patterns`, which cite `episodes`. `others` has the
    /// patterns that [need an exemption](Self::needs_exemption), and `stripped` those of `patterns`
    /// that engines find by their embedding. `nonce` is a random number.
    pub fn updates(
        &self,
        patterns: &BTreeSet<PatternId>,
        episodes: &BTreeSet<EpisodeId>,
        others: &[SharedEpisodes],
        stripped: &[&PatternId],
        nonce: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let mut updates = self.exemptions.retractions(patterns, others);
        let mut markers = self.exemptions.additions(patterns, others);
        for id in stripped.iter().filter(|id| !self.is_stripped(id)) {
            markers.push(Unsalted::Id(Marker::Stripped, id.as_str()));
        }
        for id in episodes.iter().filter(|id| !self.contains(id)) {
            markers.push(Unsalted::Id(Marker::Erased, id.as_str()));
        }
        updates.extend(self.append(&markers, nonce)?);
        Ok(updates)
    }

    /// Returns the updates that add markers to the sentinels with capacity, and then to new ones.
    pub(super) fn append(
        &self,
        markers: &[Unsalted<'_>],
        mut nonce: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let mut updates = Vec::new();
        let markers_max = environment::lowered(Limit::Sentinel).unwrap_or(MARKERS_MAX);
        let mut sentinels = self.sentinels.iter().rev();
        let mut markers = markers.iter();
        while markers.len() > 0 {
            nonce = nonce.wrapping_add(1);
            let (salt, used) = match sentinels.next() {
                Some((salt, sentinel)) => (salt.clone(), sentinel.len()),
                None => (
                    PatternId::new(&format!("{ERASED_PREFIX}{}", nonce_text(nonce)))?,
                    0,
                ),
            };
            let fitting = markers.by_ref().take(markers_max.saturating_sub(used));
            let fitting = fitting.map(|marker| marker.with_salt(&salt));
            updates.extend(cite(&salt, to_episodes(fitting)));
        }
        Ok(updates)
    }
}

impl Tombstone {
    /// Returns the episodes that are erased with this tombstone. The id of a retracted episode is
    /// no longer known, so the marker of its retraction stands for it.
    pub fn episodes_to_erase(&self) -> impl Iterator<Item = EpisodeId> {
        let retractions = to_episodes(self.retracted.iter().copied().map(Marker::Retracted));
        self.removed
            .union(&self.reported)
            .cloned()
            .chain(retractions)
    }
}

fn retraction_of(episode: &impl AsRef<str>) -> String {
    Marker::Retracted(id_digest(episode)).to_string()
}

/// Whether `episode` or its retraction is among `episodes`: see [`Tombstone::episodes_to_erase`].
fn is_among(episode: &EpisodeId, episodes: &BTreeSet<EpisodeId>) -> bool {
    let has_retractions = episodes.first().is_some_and(is_marker);
    episodes.contains(episode)
        || has_retractions && episodes.contains(retraction_of(episode).as_str())
}
