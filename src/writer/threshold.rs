//! The belief threshold: a replicated setting that decides which embeddings have the same meaning.
//!
//! The setting is a multi-value register, stored as marker episodes of a sentinel pattern in the
//! tombstone space. A write adds a unique marker and retracts the markers that it has seen, so only
//! concurrent values coexist, and readers take the highest. Versions that do not know the setting
//! read the sentinel as an inactive tombstone, and replicate it like any other.
//!
//! A tombstone uses the same markers for the threshold at which its survivors were recorded.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::error::{Error, ErrorKind, Result};
use super::system::random;
use crate::model::{Change, EpisodeId, Pattern, PatternId};

/// The id of the sentinel pattern that holds the setting.
pub const SETTING: &str = "\0belief-threshold";

/// The prefix of a marker. It is followed by the cosine in decimal, a space, and a random number
/// that makes the marker unique.
const MARKER: &str = "\0threshold-";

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

    /// Fails with [`ErrorKind::Invalid`] unless `cosine` is within [`Threshold::RANGE`].
    pub fn new(cosine: f64) -> Result<Self> {
        if Self::RANGE.contains(&cosine) {
            return Ok(Self(cosine));
        }
        let (min, max) = Self::RANGE.into_inner();
        let message = format!("belief threshold {cosine} is not between {min} and {max}");
        Err(Error::new(ErrorKind::Invalid, message))
    }

    /// Returns the highest valid value in the markers of the sentinel or of a tombstone, or the
    /// default if there is none.
    pub fn read(pattern: Option<&Pattern>) -> Self {
        let values = markers(pattern).filter_map(Self::parse);
        values.reduce(Self::max).unwrap_or_default()
    }

    fn parse(marker: &EpisodeId) -> Option<Self> {
        let (cosine, _) = marker.as_str().strip_prefix(MARKER)?.split_once(' ')?;
        Self::new(cosine.parse().ok()?).ok()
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
    /// replace the values in `seen`, its current state.
    ///
    /// The changes replicate as separate events. The new marker comes first, so a node that has
    /// received only one event reads the old or the new value, and never falls back to the default.
    pub fn write(self, id: &PatternId, seen: Option<&Pattern>) -> Result<Vec<Change>> {
        let marker = EpisodeId::new(&format!("{MARKER}{} {:016x}", self.0, random()?))?;
        let mut changes = vec![Change::Cite(id.clone(), [marker].into())];

        let replaced: BTreeSet<EpisodeId> = markers(seen).cloned().collect();
        if !replaced.is_empty() {
            changes.push(Change::Retract(id.clone(), replaced));
        }
        Ok(changes)
    }
}

/// Iterates over the threshold markers of a pattern, valid or not.
fn markers(pattern: Option<&Pattern>) -> impl Iterator<Item = &EpisodeId> {
    let episodes = pattern.into_iter().flat_map(|pattern| &pattern.episodes);
    episodes.filter(|episode| episode.as_str().starts_with(MARKER))
}
