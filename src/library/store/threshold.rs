//! Reading and setting the belief threshold of a space. `tombstone/threshold.rs` has its encoding.

use consilience_crdt::model::PatternId;

use super::inspector::Inspector;
use super::space::timestamped;
use crate::error::{Error, ErrorKind, Result};
use crate::tombstone::{THRESHOLD_SETTING, Threshold};
use crate::writer::random;

impl Inspector<'_> {
    /// Returns the minimum cosine similarity at which two patterns of this space have the same
    /// meaning. It is 0.85 unless a node has [set](Self::set_belief_threshold) it, or a host has
    /// stored another default.
    pub fn belief_threshold(&self) -> Result<f64> {
        let [own, default] = Threshold::SETTINGS.map(|id| self.space.tombstone(id));
        Ok(Threshold::of_settings([own?.as_ref(), default?.as_ref()]).cosine())
    }

    /// Sets the minimum cosine similarity at which two patterns have the same meaning, on all
    /// nodes. It applies to [beliefs](crate::Space::current_beliefs), [feeds](crate::Feed) and
    /// tombstones.
    ///
    /// Choose a value above the cosine of unrelated texts, which depends on the embedding model.
    /// Set it before a feed [matches by meaning](crate::Feed::by_meaning): beliefs are regrouped
    /// after a change, but reports that a feed has merged into one pattern stay merged.
    ///
    /// The value replaces those that this node has received. Of concurrent values, the highest
    /// wins. It is stored with the [tombstones](crate::Replication::tombstones), so
    /// [`Store::dump`](crate::Store::dump) includes it and
    /// [`Space::dump`](crate::Space::dump) does not.
    /// As after [`Space::feed`](crate::Space::feed), each later removal leaves a tombstone with
    /// the pattern's id, episodes and embedding, which only
    /// [`Space::erase`](crate::Space::erase) deletes.
    ///
    /// Fails with [`ErrorKind::Invalid`] unless `cosine` is between 0.5 and 0.99.
    ///
    /// ```
    /// # use consilience::{Observation, Store};
    /// # let space = Store::in_memory()?.space("default")?;
    /// space.observe(Observation::new("tea").vector(&[1.0, 0.0]))?;
    /// space.observe(Observation::new("rain").vector(&[0.87, 0.493]))?;
    /// assert_eq!(space.current_beliefs()?.len(), 1);
    ///
    /// space.inspect().set_belief_threshold(0.95)?;
    /// assert_eq!(space.current_beliefs()?.len(), 2);
    /// # Ok::<(), consilience::Error>(())
    /// ```
    pub fn set_belief_threshold(&self, cosine: f64) -> Result<()> {
        self.write_threshold(THRESHOLD_SETTING, checked_threshold(cosine)?)
    }

    /// Writes one of the [`Threshold::SETTINGS`].
    pub(crate) fn write_threshold(&self, setting: &str, threshold: Threshold) -> Result<()> {
        let id = PatternId::new(setting)?;
        self.space.trash().create()?;
        let tombstones = self.space.tombstone_space();
        let changes = threshold.write(&id, tombstones.find(&id)?.as_ref(), random()?);
        tombstones.change_all(timestamped(changes)).map(drop)
    }

    /// Reads one of the [`Threshold::SETTINGS`], unless it is missing or damaged.
    pub(crate) fn stored_threshold(&self, setting: &str) -> Result<Option<Threshold>> {
        match self.space.tombstone(setting) {
            Err(error) if error.kind() == ErrorKind::Damaged => Ok(None),
            stored => Ok(Threshold::stored_in(stored?.as_ref())),
        }
    }

    /// Writes one of the [`Threshold::SETTINGS`], unless it has a value, even a damaged one.
    pub(crate) fn init_threshold(&self, setting: &str, threshold: Threshold) -> Result<()> {
        match self.space.tombstone(setting) {
            Ok(stored) if Threshold::stored_in(stored.as_ref()).is_none() => {
                self.write_threshold(setting, threshold)
            }
            Err(error) if error.kind() != ErrorKind::Damaged => Err(error),
            _ => Ok(()),
        }
    }
}

/// Fails with [`ErrorKind::Invalid`] if `cosine` is out of range.
pub(crate) fn checked_threshold(cosine: f64) -> Result<Threshold> {
    Threshold::new(cosine).ok_or_else(|| {
        let (min, max) = Threshold::RANGE.into_inner();
        let message = format!("belief threshold {cosine} is not between {min} and {max}");
        Error::new(ErrorKind::Invalid, message)
    })
}
