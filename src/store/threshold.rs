//! Reading and setting the belief threshold of a space. `writer/threshold.rs` has its encoding.

use std::sync::Arc;

use super::space::timestamped;
use super::{ErrorKind, Inspector, Result, Snapshot, Space};
use crate::model::PatternId;
use crate::writer::removed::space_of;
use crate::writer::threshold::{SETTING, Threshold};

impl Inspector<'_> {
    /// Returns the minimum cosine similarity at which two patterns of this space have the same
    /// meaning. It is 0.85 unless a node has [set](Self::set_belief_threshold) it.
    pub fn belief_threshold(&self) -> Result<f64> {
        let tombstones = Space {
            name: space_of(&self.space.name),
            ..self.space.clone()
        };
        let setting = match tombstones.get(SETTING) {
            Err(error) if error.kind() == ErrorKind::NotFound && !error.is_about_a_drop() => None,
            setting => setting?,
        };
        Ok(Threshold::read(setting.as_ref()).cosine())
    }

    /// Sets the minimum cosine similarity at which two patterns have the same meaning, on all
    /// nodes. It applies to [beliefs](Space::current_beliefs), [feeds](crate::Feed) and tombstones.
    ///
    /// Choose a value above the cosine of unrelated texts, which depends on the embedding model.
    /// Set it before a feed [matches by meaning](crate::Feed::by_meaning): beliefs are regrouped
    /// after a change, but reports that a feed has merged into one pattern stay merged. Upgrade all
    /// nodes first, because earlier versions relay the setting but keep using 0.85.
    ///
    /// The value replaces those that this node has received. Of concurrent values, the highest
    /// wins. It is stored with the [tombstones](crate::Replication::tombstones), so
    /// [`Store::dump`](crate::Store::dump) includes it and [`Space::dump`] does not. As after
    /// [`Space::feed`], each later removal leaves a tombstone with the pattern's id, episodes and
    /// embedding, which only [`Space::erase`] deletes.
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
        let threshold = Threshold::new(cosine)?;
        let id = PatternId::new(SETTING)?;

        let tombstones = self.space.store.space(space_of(&self.space.name))?;
        let changes = threshold.write(&id, tombstones.get(&id)?.as_ref())?;
        tombstones.change_all(timestamped(changes)).map(drop)
    }
}

/// Returns the threshold in a snapshot of the tombstone space, which may not exist.
pub(super) fn threshold_in(tombstones: Option<&Snapshot>) -> Threshold {
    let setting = tombstones.and_then(|tombstones| tombstones.get(SETTING));
    Threshold::read(setting.map(Arc::as_ref))
}
