//! Drops the episodes of a report that were erased, or are older than an erasure of the space.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use crate::deletion::SpaceErasure;
use crate::platform::environment;
use crate::process::Call;
use crate::store::{Observation, Space};
use crate::tombstone::{Erased, TombstoneIndex};
use crate::writer::{Result, milliseconds};

pub struct ErasureFilter {
    erased: Arc<Erased>,
    pub erasure: Option<SpaceErasure>,
    /// The number of episodes that were dropped for their time.
    pub dropped: Cell<usize>,
    /// The time of the oldest episode that was kept. Undated ones are current.
    pub oldest: Cell<u64>,
}

impl ErasureFilter {
    pub fn new(space: &Space, tombstones: &TombstoneIndex) -> Result<Self> {
        Ok(Self {
            erased: tombstones.erased().clone(),
            erasure: space.call(Call::space_erasure)?,
            dropped: Cell::new(0),
            oldest: milliseconds(environment::now()).into(),
        })
    }

    /// Returns `false` if nothing of the observation may be stored.
    pub fn apply(&self, new: &mut Observation) -> bool {
        let cutoff = self.erasure.map(|erasure| erasure.cutoff);
        let is_kept = |time: Option<SystemTime>| match time.map(milliseconds) {
            Some(time) if Some(time) <= cutoff => false,
            Some(time) => {
                self.oldest.set(self.oldest.get().min(time));
                true
            }
            None => true,
        };
        if new.episodes.is_empty() {
            return is_kept(new.at);
        }

        // A quote may cite its episode a second time.
        new.episodes.sort_unstable();
        new.episodes.dedup();
        let count = new.episodes.len();
        let times: BTreeMap<_, _> = new.episode_times.iter().map(|(id, at)| (id, *at)).collect();
        new.episodes
            .retain(|id| is_kept(times.get(id).copied().or(new.at)));
        self.dropped
            .set(self.dropped.get() + count - new.episodes.len());
        !new.episodes.is_empty() && self.erased.filter(&mut new.episodes)
    }
}
