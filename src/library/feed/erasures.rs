//! Drops the episodes of a report that are erased, deleted, or older than an erasure of the space.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use itertools::Itertools;

use crate::deletion::SpaceErasure;
use crate::error::Result;
use crate::platform::environment;
use crate::process::Call;
use crate::store::{Observation, Space};
use crate::tombstone::{Erased, TombstoneIndex};
use crate::writer::milliseconds;

/// The episodes of several observations are looked up together, up to these limits.
const BATCH_EPISODES: usize = 65_536;
const BATCH_OBSERVATIONS: usize = 1024;

pub struct ErasureFilter {
    erased: Arc<Erased>,
    /// The space, if it has deletions.
    with_deletions: Option<Space>,
    pub erasure: Option<SpaceErasure>,
    /// The number of episodes that were dropped for their time.
    pub dropped: Cell<usize>,
    /// The time of the oldest episode that was kept. Undated ones are current.
    pub oldest: Cell<u64>,
    /// The ids of the observations that have lost an episode here.
    with_lost_episodes: RefCell<BTreeSet<String>>,
}

impl ErasureFilter {
    pub fn new(space: &Space, tombstones: &TombstoneIndex) -> Result<Self> {
        Ok(Self {
            erased: tombstones.erased().clone(),
            with_deletions: tombstones.has_deletions().then(|| space.passive()),
            erasure: space.call(Call::space_erasure)?,
            dropped: Cell::new(0),
            oldest: milliseconds(environment::now()).into(),
            with_lost_episodes: RefCell::default(),
        })
    }

    /// Whether an observation with this id has cited an episode that was dropped. Its embedding may
    /// derive from that episode.
    pub fn has_lost_episodes(&self, id: &str) -> bool {
        self.with_lost_episodes.borrow().contains(id)
    }

    /// Filters the episodes of each observation, and drops those of which nothing may be stored.
    pub fn apply(
        &self,
        observations: impl Iterator<Item = Observation>,
    ) -> impl Iterator<Item = Result<Observation>> {
        let mut kept = observations
            .filter_map(|mut new| self.drop_erased(&mut new).then_some(new))
            .fuse();
        let next_batch = move || {
            let mut batch = vec![kept.next()?];
            let Some(space) = &self.with_deletions else {
                return Some(Ok(batch));
            };
            let mut size = batch[0].episodes.len();
            while size < BATCH_EPISODES
                && batch.len() < BATCH_OBSERVATIONS
                && let Some(next) = kept.next()
            {
                size += next.episodes.len();
                batch.push(next);
            }
            Some(self.drop_deleted(batch, space))
        };
        std::iter::from_fn(next_batch).flatten_ok()
    }

    /// Returns `false` if nothing of the observation may be stored.
    fn drop_erased(&self, new: &mut Observation) -> bool {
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
        self.erased.filter(&mut new.episodes);
        self.note_lost_episodes(new, count);
        !new.episodes.is_empty()
    }

    fn drop_deleted(&self, mut batch: Vec<Observation>, space: &Space) -> Result<Vec<Observation>> {
        let episodes = batch.iter().flat_map(|new| &new.episodes);
        let deleted = space.deleted_among(episodes.cloned().collect())?;
        batch.retain_mut(|new| {
            let count = new.episodes.len();
            new.episodes.retain(|episode| !deleted.contains(episode));
            self.note_lost_episodes(new, count);
            count == 0 || !new.episodes.is_empty()
        });
        Ok(batch)
    }

    /// Records an observation that has some of its `count` episodes left, but not all.
    fn note_lost_episodes(&self, new: &Observation, count: usize) {
        if (1..count).contains(&new.episodes.len()) {
            self.with_lost_episodes
                .borrow_mut()
                .insert(new.pattern.clone());
        }
    }
}
