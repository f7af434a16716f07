//! [`Erased`]: the episodes of erased patterns, which engines must not bring back.
//!
//! An erasure deletes the tombstone too, so only salted digests of the episodes remain. They are
//! markers of sentinel patterns, whose random ids are the salts. Erasures share a sentinel until it
//! is full, because each sentinel costs one hash for every reported episode.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::content::cite;
use super::marker::{ERASED_PREFIX, Marker, id_digest, is_marker, nonce_text, salted, to_episodes};
use super::record::Tombstone;
use super::unmatched::Unmatched;
use crate::model::{
    Change, Digest, EPISODES_MAX, EpisodeId, Invalid, Pattern, PatternId, Snapshot,
};

/// The most markers that a node puts into a sentinel. The rest is left for concurrent erasures.
const MARKERS_MAX: usize = EPISODES_MAX / 4;

/// The erased episodes of a space.
///
/// Feeds drop them from reports. If an earlier version, or a node that had not heard of the
/// erasure, writes them anyway, readers of beliefs hide them. Patterns that cited them at the time
/// of the erasure are exempt from that, because the user has not named those.
#[derive(Default)]
pub struct Erased {
    sentinels: BTreeMap<PatternId, Sentinel>,
    /// Further episodes that are dropped and hidden in the same way. Only an index has them.
    pub(super) unmatched: Unmatched,
}

#[derive(Default)]
struct Sentinel {
    episodes: BTreeSet<Digest>,
    exempt: BTreeSet<Digest>,
    deleted: BTreeSet<Digest>,
    thinned: BTreeSet<Digest>,
    stripped: BTreeSet<Digest>,
}

impl Sentinel {
    fn len(&self) -> usize {
        self.episodes.len()
            + self.exempt.len()
            + self.deleted.len()
            + self.thinned.len()
            + self.stripped.len()
    }
}

/// A kind of marker, and the id whose salted digest it holds.
pub(super) type Unsalted<'a> = (fn(Digest) -> Marker<'static>, &'a str);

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
            for marker in pattern.episodes.iter().filter_map(Marker::parse) {
                match marker {
                    Marker::Erased(episode) => sentinel.episodes.extend([episode]),
                    Marker::Exempt(pattern) => sentinel.exempt.extend([pattern]),
                    Marker::Deleted(episode) => sentinel.deleted.extend([episode]),
                    Marker::Thinned(pattern) => sentinel.thinned.extend([pattern]),
                    Marker::Stripped(pattern) => sentinel.stripped.extend([pattern]),
                    _ => {}
                }
            }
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
        let retraction = retraction_of(episode);
        self.sentinels.iter().any(|(salt, sentinel)| {
            sentinel.episodes.contains(&salted(salt, episode))
                || sentinel.episodes.contains(&salted(salt, &retraction))
        })
    }

    /// Whether engines may not add `episode` to any pattern, because it is erased or unmatched.
    pub fn excludes(&self, episode: &impl AsRef<str>) -> bool {
        self.contains(episode) || self.unmatched.contains(episode)
    }

    /// Whether `episode` is excluded, and `pattern` is not exempt from that.
    pub(super) fn excludes_from(&self, pattern: &PatternId, episode: &impl AsRef<str>) -> bool {
        self.contains(episode) && !self.is_exempt(pattern)
            || self.unmatched.is_new_in(pattern, episode)
    }

    fn is_exempt(&self, pattern: &PatternId) -> bool {
        self.has(|sentinel| &sentinel.exempt, pattern.as_str())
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
        let may_apply =
            !self.is_empty() && !self.is_exempt(&pattern.id) || !self.unmatched.is_empty();
        may_apply && pattern.any_episode(|episode| self.is_readded(pattern, &episode))
    }

    pub(super) fn is_readded(&self, pattern: &Pattern, episode: &impl AsRef<str>) -> bool {
        !pattern.sources.is_cited_manually(episode) && self.excludes_from(&pattern.id, episode)
    }

    /// Whether a pattern that stays must be exempted from the erasure of `episodes`. It is not if
    /// that would reveal a hidden episode, because an exemption applies to all erased ones.
    pub fn needs_exemption(&self, pattern: &Pattern, episodes: &BTreeSet<EpisodeId>) -> bool {
        let has_retractions = episodes.first().is_some_and(is_marker);
        let is_shared = |episode: &EpisodeId| {
            episodes.contains(episode)
                || has_retractions && episodes.contains(retraction_of(episode).as_str())
        };
        let would_be_hidden =
            |episode| is_shared(episode) && !pattern.sources.is_cited_manually(episode);
        let would_be_revealed = |episode| {
            self.is_readded(pattern, episode) && (is_shared(episode) || self.contains(episode))
        };
        pattern.episodes.iter().any(would_be_hidden)
            && !pattern.episodes.iter().any(would_be_revealed)
    }

    /// Returns the updates for erasing `patterns`, which cite `episodes`. `exempt` lists the
    /// patterns that [need an exemption](Self::needs_exemption), and `stripped` those of `patterns`
    /// that engines find by their embedding. `nonce` is a random number.
    pub fn updates(
        &self,
        patterns: &BTreeSet<PatternId>,
        episodes: &BTreeSet<EpisodeId>,
        exempt: &[PatternId],
        stripped: &[&PatternId],
        nonce: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let mut updates = Vec::new();
        for (salt, sentinel) in &self.sentinels {
            let ended = patterns
                .iter()
                .map(|id| salted(salt, id))
                .filter(|id| sentinel.exempt.contains(id));
            updates.push(Change::Retract(
                salt.clone(),
                to_episodes(ended.map(Marker::Exempt)).collect(),
            ));
        }

        let mut markers: Vec<Unsalted<'_>> = Vec::new();
        for id in exempt.iter().filter(|id| !self.is_exempt(id)) {
            markers.push((Marker::Exempt, id.as_str()));
        }
        for id in stripped.iter().filter(|id| !self.is_stripped(id)) {
            markers.push((Marker::Stripped, id.as_str()));
        }
        for id in episodes.iter().filter(|id| !self.contains(id)) {
            markers.push((Marker::Erased, id.as_str()));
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
            let fitting = markers.by_ref().take(MARKERS_MAX.saturating_sub(used));
            let fitting = fitting.map(|(kind, id)| kind(salted(&salt, id)));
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
