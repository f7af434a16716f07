//! Reading and setting the belief threshold of a space. `tombstone/threshold.rs` has its encoding.

use super::inspector::Inspector;
use super::space::timestamped;
use crate::model::PatternId;
use crate::tombstone::{THRESHOLD_SETTING, Threshold, space_of};
use crate::writer::{Error, ErrorKind, Result, random};

impl Inspector<'_> {
    /// Returns the minimum cosine similarity at which two patterns of this space have the same
    /// meaning. It is 0.85 unless a node has [set](Self::set_belief_threshold) it.
    pub fn belief_threshold(&self) -> Result<f64> {
        let setting = match self.space.tombstone_space().get(THRESHOLD_SETTING) {
            Err(error) if error.kind() == ErrorKind::NotFound && !error.is_about_a_drop() => None,
            setting => setting?,
        };
        Ok(Threshold::read(setting.as_ref()).cosine())
    }

    /// Sets the minimum cosine similarity at which two patterns have the same meaning, on all
    /// nodes. It applies to [beliefs](crate::Space::current_beliefs), [feeds](crate::Feed) and
    /// tombstones.
    ///
    /// Choose a value above the cosine of unrelated texts, which depends on the embedding model.
    /// Set it before a feed [matches by meaning](crate::Feed::by_meaning): beliefs are regrouped
    /// after a change, but reports that a feed has merged into one pattern stay merged. Upgrade all
    /// nodes first, because earlier versions relay the setting but keep using 0.85.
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
        let Some(threshold) = Threshold::new(cosine) else {
            let (min, max) = Threshold::RANGE.into_inner();
            let message = format!("belief threshold {cosine} is not between {min} and {max}");
            return Err(Error::new(ErrorKind::Invalid, message));
        };
        let id = PatternId::new(THRESHOLD_SETTING)?;

        let tombstones = self.space.store.space(space_of(&self.space.name))?;
        let changes = threshold.write(&id, tombstones.get(&id)?.as_ref(), random()?);
        tombstones.change_all(timestamped(changes)).map(drop)
    }

    /// Sets the threshold from a backup, unless the space has one, even a damaged one.
    pub(crate) fn restore_belief_threshold(&self, threshold: Threshold) -> Result<()> {
        match self.space.tombstone(THRESHOLD_SETTING) {
            Ok(None) => self.set_belief_threshold(threshold.cosine()),
            Err(error) if error.kind() != ErrorKind::Damaged => Err(error),
            _ => Ok(()),
        }
    }
}
