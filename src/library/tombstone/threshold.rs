//! The belief threshold: a replicated setting that decides which embeddings have the same meaning.
//!
//! The setting is a multi-value register, stored as marker episodes of a sentinel pattern in the
//! tombstone space. A write adds a unique marker and retracts the markers that it has seen, so only
//! concurrent values coexist, and readers take the highest.
//!
//! A host's default is a second such register, so the space's own setting wins even if it is
//! concurrent. It is in the sentinel of feeds by meaning, which an erasure keeps.
//!
//! A tombstone uses the same markers for the threshold at which its survivors were recorded.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use consilience_crdt::model::{Change, EpisodeId, Pattern, PatternId, Snapshot};

use super::marker::{BY_MEANING, Family, Marker, THRESHOLD_SETTING, nonce_text, to_episodes};

/// The minimum cosine similarity at which two patterns have the same meaning. Always within
/// [`Threshold::RANGE`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Threshold(f64);

impl Default for Threshold {
    fn default() -> Self {
        Self(0.85)
    }
}

impl Threshold {
    /// The valid cosines.
    ///
    /// The upper limit leaves room for rounding: a tombstone must match the embedding of its own
    /// pattern, of which it keeps only 8 bits per dimension. The lower limit guards against
    /// mistakes, because a low threshold lets one removal suppress whole topics.
    pub const RANGE: RangeInclusive<f64> = 0.5..=0.99;

    /// The ids of the sentinels with the space's own setting and with a host's default.
    pub const SETTINGS: [&str; 2] = [THRESHOLD_SETTING, BY_MEANING];

    /// Returns `None` unless `cosine` is within [`Threshold::RANGE`].
    pub fn new(cosine: f64) -> Option<Self> {
        Self::RANGE.contains(&cosine).then_some(Self(cosine))
    }

    /// Returns the threshold of a space, given its tombstone space if it has one.
    pub fn of_space(tombstones: Option<&Snapshot>) -> Self {
        Self::of_settings(Self::SETTINGS.map(|id| tombstones?.get(id).map(AsRef::as_ref)))
    }

    /// Returns the threshold of a space, given its [`Threshold::SETTINGS`].
    pub fn of_settings(settings: [Option<&Pattern>; 2]) -> Self {
        settings
            .into_iter()
            .find_map(Self::stored_in)
            .unwrap_or_default()
    }

    /// Like [`Threshold::stored_in`], but falls back to the default.
    pub fn read(pattern: Option<&Pattern>) -> Self {
        Self::stored_in(pattern).unwrap_or_default()
    }

    /// Returns the highest valid value in the markers of a sentinel or of a tombstone.
    pub fn stored_in(pattern: Option<&Pattern>) -> Option<Self> {
        markers(pattern).filter_map(Self::parse).reduce(Self::max)
    }

    fn parse(marker: &EpisodeId) -> Option<Self> {
        match Marker::parse(marker)? {
            Marker::Threshold { cosine, .. } => Self::new(cosine.parse().ok()?),
            _ => None,
        }
    }

    /// The threshold as a cosine.
    pub fn cosine(self) -> f64 {
        self.0
    }

    /// Returns the stricter of two thresholds.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self(self.0.max(other.0))
    }

    /// Returns the changes that write this value to the pattern `id` of the tombstone space, and
    /// replace the values in `seen`, its current state. `nonce` is a random number.
    ///
    /// The changes replicate as separate events. The new marker comes first, so a node that has
    /// received only one event reads the old or the new value, and never falls back to the default.
    pub fn write(self, id: &PatternId, seen: Option<&Pattern>, nonce: u64) -> Vec<Change> {
        let marker = Marker::Threshold {
            cosine: &self.0.to_string(),
            nonce: &nonce_text(nonce),
        };
        let mut changes = vec![Change::CiteMissing(
            id.clone(),
            to_episodes([marker]).collect(),
        )];

        let replaced: BTreeSet<EpisodeId> = markers(seen).cloned().collect();
        if !replaced.is_empty() {
            changes.push(Change::Retract(id.clone(), replaced));
        }
        changes
    }
}

/// Iterates over the threshold markers of a pattern, valid or not.
fn markers(pattern: Option<&Pattern>) -> impl Iterator<Item = &EpisodeId> {
    let episodes = pattern.into_iter().flat_map(|pattern| &pattern.episodes);
    episodes.filter(|episode| Family::Threshold.contains(episode))
}
