//! [`ServedBeliefs`]: a feed, and the summaries of the beliefs that its engine serves.
//!
//! The list is rebuilt when the beliefs have changed. A report that cannot be stored is kept in
//! memory and overlaid on the stored beliefs. The overlay is filtered against the tombstones at
//! each rebuild, and is left out if that fails, so a storage error never reveals a removed pattern.

use std::mem;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use consilience_crdt::model::Pattern;

use super::handle::Feed;
use super::overlay::overlay_summaries;
use super::run::Report;
use crate::beliefs::{BeliefSummaries, BeliefSummary};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::platform::environment;
use crate::store::{FeedCounters, Observation, Space};
use crate::writer::{Cursor, milliseconds, unless_dropped};

/// Stores the reports of an engine, and lists the beliefs of all nodes. Listing never fails.
pub struct ServedBeliefs {
    pub(super) feed: Feed,
    /// The feed through which the beliefs are read.
    reader: Feed,
    pub(super) is_int8: bool,
    /// Whether a new store with configured peers lists nothing until its first sync.
    awaits_first_sync: bool,
    /// Held during a report, so that a retry of an earlier report cannot overtake it.
    reporting: Mutex<()>,
    cache: Mutex<Cache>,
}

/// The beliefs at one time. It is replaced whenever they may have changed.
#[derive(Default)]
pub struct Listing {
    /// The stored and the unsaved beliefs, in order of id.
    pub beliefs: Arc<[Arc<BeliefSummary>]>,
    /// Those of `beliefs` that cite any episode.
    pub with_episodes: Arc<[Arc<BeliefSummary>]>,
    /// The visible patterns of the unsaved report, or `None` if no belief may be served.
    pub(super) unsaved: Option<Vec<Pattern>>,
    last_observed: Option<SystemTime>,
}

#[derive(Default)]
struct Cache {
    /// The stored beliefs that `listing` was built from. `None` if no belief may be served, or none
    /// has been read yet.
    stored: Option<Arc<BeliefSummaries>>,
    /// The latest report, if it could not be stored.
    unsaved: Vec<Observation>,
    /// The end of the tombstones when `unsaved` was last checked against them.
    tombstones_at: Option<Cursor>,
    listing: Arc<Listing>,
    /// Whether `unsaved` has changed since `listing` was built.
    is_stale: bool,
    /// Whether the space has changed since the last attempt to store `unsaved`. That suggests that
    /// the disk has free space again.
    is_retry_due: bool,
    /// The error of the latest read, if it failed. An outage is logged only once.
    failure: Option<Error>,
    reported_at: Option<SystemTime>,
}

impl ServedBeliefs {
    /// The owner must call [`ServedBeliefs::retry`] before it lists the beliefs.
    pub(super) fn new(feed: Feed, awaits_first_sync: bool) -> Self {
        let space = &feed.spaces.patterns;
        // The monitor shows the counters from now on.
        space.store.count(&space.name, |_| {});
        if awaits_first_sync {
            // The monitor reports the wait from now on. Each listing asks again.
            let _ = space.store.awaits_first_sync();
        }

        Self {
            reader: feed.clone(),
            feed,
            is_int8: false,
            awaits_first_sync,
            reporting: Mutex::default(),
            cache: Mutex::default(),
        }
    }

    /// Neither this call nor [`ServedBeliefs::current`] writes. The owner must call
    /// [`ServedBeliefs::catch_up`] from time to time.
    pub fn passive(feed: Feed) -> Self {
        let mut served = Self::new(feed, true);
        served.reader.spaces.patterns = served.feed.spaces.patterns.passive();
        served
    }

    /// See [`CachedFeed::report`](crate::CachedFeed::report). `finish` runs before the next report
    /// begins.
    pub fn report<I>(&self, observations: I, finish: impl FnOnce()) -> Result<Report>
    where
        I: IntoIterator<Item = Observation> + Clone,
    {
        let _reporting = lock(&self.reporting);
        let result = self.store(observations.clone());
        self.count(&result);

        let mut cache = lock(&self.cache);
        let unsaved = if should_retry(&result) {
            observations.into_iter().collect()
        } else {
            Vec::new()
        };
        self.after_attempt(&mut cache, unsaved);
        cache.reported_at = Some(environment::now());
        drop(cache);
        finish();
        result
    }

    /// Returns the current beliefs, and the time of the latest report: see
    /// [`CachedFeed::snapshot`](crate::CachedFeed::snapshot).
    pub fn current(&self) -> (Arc<Listing>, SystemTime) {
        let mut cache = lock(&self.cache);
        self.refresh(&mut cache);
        let updated_at = cache.reported_at.or(cache.listing.last_observed);
        (
            cache.listing.clone(),
            updated_at.unwrap_or_else(environment::now),
        )
    }

    /// Like [`ServedBeliefs::current`], but fails instead of listing cached beliefs, too few, or
    /// none while it may not serve any.
    pub fn complete(&self) -> Result<Arc<Listing>> {
        let space = &self.reader.spaces.patterns;
        // Checked before the read, so that a space that arrives concurrently does not seem empty.
        let may_be_empty = !space.exists()? && !space.store.awaits_first_sync()?;
        let mut cache = lock(&self.cache);
        self.refresh(&mut cache);
        if let Some(error) = &cache.failure {
            return Err(error.clone());
        }
        let listing = cache.listing.clone();
        let is_served = cache.stored.is_some();
        drop(cache);

        if is_served {
            space.check_complete()?;
            return Ok(listing);
        }
        space.store.check_not_dropping(&space.name)?;
        if may_be_empty && !space.store.maintenance().may_lack_spaces()? {
            return Ok(listing);
        }
        let message = format!(
            "the beliefs of \"{}\" are not ready: this node does not know yet which were removed",
            space.name
        );
        Err(Error::new(ErrorKind::Busy, message))
    }

    /// Keeps a later read that fails from serving the beliefs that were read last.
    pub fn discard_cache(&self) {
        let mut cache = lock(&self.cache);
        cache.stored = None;
        cache.is_stale = true;
    }

    /// Frees all that the next call can load again, and returns whether that has succeeded. It
    /// fails while a report is unsaved, or the feed is in use.
    pub fn release(&self) -> bool {
        let Ok(mut cache) = self.cache.try_lock() else {
            return false;
        };
        if !cache.unsaved.is_empty() {
            return false;
        }
        let stored = cache.stored.take();
        let listing = mem::take(&mut cache.listing);
        cache.is_stale = true;
        drop(cache);

        drop((stored, listing));
        self.feed.release()
    }

    /// Does the writes that passive reads leave undone. Returns whether none remains, so that only
    /// a change or a report calls for another attempt.
    pub fn catch_up(&self) -> bool {
        // The tombstones only need a write if their retractions have failed on opening.
        let spaces = [&self.feed.spaces.tombstones, &self.feed.spaces.patterns];
        let are_applied = spaces.map(Space::try_apply_deletions);
        let is_capped = unless_dropped(self.feed.cap_weights()).is_ok();
        self.retry();
        are_applied == [true; 2] && is_capped && lock(&self.cache).unsaved.is_empty()
    }

    /// Returns the counters of this feed's space.
    pub(super) fn counters(&self) -> FeedCounters {
        let space = &self.feed.spaces.patterns;
        space.store.feed_counters(&space.name).unwrap_or_default()
    }

    fn store(&self, observations: impl IntoIterator<Item = Observation>) -> Result<Report> {
        let quantize = |mut observation: Observation| {
            observation.is_int8 |= self.is_int8;
            observation
        };
        let result = self.feed.report(observations.into_iter().map(quantize));

        let space = self.feed.spaces.patterns.name();
        match &result {
            Ok(report) => {
                for (pattern, error) in &report.refused {
                    tracing::warn!(space, pattern, %error, "cannot store a pattern");
                }
            }
            Err(_) if is_dropped(&result) => {
                tracing::debug!(space, "ignored a consolidation run of a dropped space");
            }
            Err(error) => tracing::error!(space, %error, "cannot store a consolidation run"),
        }
        result
    }

    fn count(&self, result: &Result<Report>) {
        let space = &self.feed.spaces.patterns;
        let refused = result.as_ref().map_or(0, |report| report.refused.len());
        space.store.count(&space.name, |counters| {
            counters.reports += 1;
            counters.failures += u64::from(result.is_err() && !is_dropped(result) || refused > 0);
            counters.refused_patterns += refused as u64;
        });
    }

    /// Retries a failed report if that is due. Other threads can read during the attempt.
    pub(super) fn retry(&self) {
        // A report that is in progress replaces the failed one.
        let Ok(_reporting) = self.reporting.try_lock() else {
            return;
        };
        let cache = lock(&self.cache);
        let has_changed = || matches!(self.read(), Ok(new) if !cache.has(new.as_ref()));
        if cache.unsaved.is_empty() || !cache.is_retry_due && !has_changed() {
            return;
        }
        let mut unsaved = cache.unsaved.clone();
        drop(cache);

        if !should_retry(&self.store(unsaved.iter().cloned())) {
            unsaved.clear();
        }
        self.after_attempt(&mut lock(&self.cache), unsaved);
    }

    /// Records what remains `unsaved` after an attempt to store a report.
    fn after_attempt(&self, cache: &mut Cache, unsaved: Vec<Observation>) {
        cache.set_unsaved(unsaved);
        // A failed attempt may have stored some patterns, which is no sign that writes work again.
        if !cache.unsaved.is_empty() {
            self.refresh(cache);
        }
        cache.is_retry_due = false;
    }

    /// Rebuilds the listing if it is out of date.
    fn refresh(&self, cache: &mut Cache) {
        let space = self.feed.spaces.patterns.name();
        let current = self.read();
        if matches!(current, Ok(None)) {
            cache.set_unsaved(Vec::new());
        }
        if let (Err(error), None) = (&current, &cache.failure) {
            tracing::error!(space, %error, "cannot read the beliefs; serving the cached ones");
        }
        cache.failure = current.as_ref().err().cloned();
        if cache.failure.is_some() {
            let Space { store, name, .. } = &self.feed.spaces.patterns;
            store.count(name, |counters| counters.read_failures += 1);
        }

        let stored = current.unwrap_or_else(|_| cache.stored.clone());
        cache.is_retry_due |= !cache.has(stored.as_ref());
        if !cache.unsaved.is_empty() {
            // The deletion of an episode that only `unsaved` has changes no stored belief.
            let tombstones = self.reader.spaces.tombstones.passive();
            if let Ok(changed) = tombstones.changed_since(&mut cache.tombstones_at) {
                cache.is_stale |= changed.is_none_or(|ids| !ids.is_empty());
            }
        }
        if cache.has(stored.as_ref()) && !cache.is_stale {
            return;
        }

        let unsaved = self.visible(&cache.unsaved).unwrap_or_else(|error| {
            tracing::warn!(space, %error, "cannot read the tombstones; hiding unsaved patterns");
            Vec::new()
        });
        let beliefs = stored.as_ref().map_or_default(|stored| {
            let source = self.reader.spaces.patterns.episode_source();
            overlay_summaries(stored, unsaved.clone(), &source).unwrap_or_else(|error| {
                tracing::warn!(space, %error, "cannot read the episodes; hiding unsaved patterns");
                stored.iter().cloned().collect()
            })
        });
        let with_episodes = beliefs.iter().filter(|belief| belief.episode_count > 0);
        let observed = beliefs.iter().map(|belief| belief.pattern.last_observed());
        cache.listing = Arc::new(Listing {
            with_episodes: with_episodes.cloned().collect(),
            last_observed: observed.max().flatten(),
            unsaved: stored.is_some().then_some(unsaved),
            beliefs: beliefs.into(),
        });
        cache.stored = stored;
        cache.is_stale = false;
    }

    /// Reads the beliefs, unless this node may not know all removals.
    fn read(&self) -> Result<Option<Arc<BeliefSummaries>>> {
        let space = &self.reader.spaces.patterns;
        let read = || {
            if !space.exists()?
                || space.awaits_removals()?
                || self.awaits_first_sync && space.store.awaits_first_sync()?
            {
                return Ok(None);
            }
            space.trusted_summaries()
        };
        Ok(unless_dropped(read())?.flatten())
    }

    /// Converts the valid observations that no tombstone suppresses to patterns.
    fn visible(&self, unsaved: &[Observation]) -> Result<Vec<Pattern>> {
        if unsaved.is_empty() {
            return Ok(Vec::new());
        }
        let store = &self.feed.spaces.patterns.store;
        // The incarnations are locked while they are being saved.
        let replica = match store.local() {
            Some(local) => local.writer.id(),
            None => store.incarnations()?.replica,
        };
        let now = milliseconds(environment::now());
        let unsuppressed = self.reader.unsuppressed(unsaved.to_vec())?;
        Ok(unsuppressed
            .into_iter()
            .filter_map(|observation| observation.validate().ok())
            .map(|observation| Pattern::from_observation(observation, replica, now))
            .collect())
    }
}

impl Cache {
    fn has(&self, stored: Option<&Arc<BeliefSummaries>>) -> bool {
        self.stored.as_ref().map(Arc::as_ptr) == stored.map(Arc::as_ptr)
    }

    fn set_unsaved(&mut self, unsaved: Vec<Observation>) {
        self.is_stale |= !self.unsaved.is_empty() || !unsaved.is_empty();
        self.unsaved = unsaved;
    }
}

fn is_dropped<T>(result: &Result<T>) -> bool {
    matches!(result, Err(error) if error.reason() == Some(ErrorReason::SpaceDropped))
}

/// Whether a report failed for a reason that may pass, such as a full disk.
fn should_retry(result: &Result<Report>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| error.kind() != ErrorKind::Closed)
}
