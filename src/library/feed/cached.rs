//! [`CachedFeed`]: a feed, and a cache of the space's beliefs in the engine's own pattern type.
//!
//! The cache is rebuilt when the beliefs have changed.
//! A report that cannot be stored is kept in memory and overlaid on the stored beliefs.
//! The overlay is filtered against the tombstones at each rebuild, and is left out if that fails,
//! so a storage error never reveals a removed pattern.

use std::sync::{Arc, Mutex};
use std::time::SystemTime;
use std::{fmt, mem};

use consilience_crdt::model::Pattern;

use super::handle::Feed;
use super::overlay::{overlay, overlay_summaries};
use super::run::Report;
use crate::beliefs::{BeliefSummaries, BeliefSummary, Beliefs};
use crate::platform::environment;
use crate::store::{FeedCounters, Observation, Space};
use crate::writer::{ErrorKind, ErrorReason, Result, lock, milliseconds, unless_dropped};

/// Connects a consolidation engine to a space: stores its reports, and serves the beliefs of all
/// nodes in the engine's pattern type `P`. `S` holds the engine's statistics about a run.
///
/// Reading never fails, and the engine's results stay visible while the disk is full. Errors are
/// logged through `tracing`, and [`Monitor`](crate::Monitor) exports the [counters](FeedCounters).
///
/// ```
/// use consilience::{CachedFeed, Observation, Pattern, Store};
///
/// struct Topic {
///     name: String,
///     evidence: usize,
/// }
///
/// fn to_topic(belief: &Pattern) -> Option<Topic> {
///     let name = belief.label.as_ref()?.to_string();
///     Some(Topic { name, evidence: belief.episodes.len() })
/// }
///
/// let space = Store::in_memory()?.space("default")?;
/// let feed = CachedFeed::new(space.feed("my-engine")?.by_meaning()?, to_topic);
///
/// // After each run, report the engine's entire state.
/// let rain = Observation::new("p1").episodes(["ep-1", "ep-2"]).embedding("rain", &[1.0, 0.0]);
/// let report = feed.report([rain], ())?;
/// assert!(report.refused.is_empty());
///
/// let topics = feed.snapshot().beliefs;
/// assert_eq!((topics[0].name.as_str(), topics[0].evidence), ("rain", 2));
/// # Ok::<(), consilience::Error>(())
/// ```
pub struct CachedFeed<P, S = ()> {
    feed: Feed,
    /// The feed through which snapshots are read.
    reader: Feed,
    convert: Convert<P>,
    is_int8: bool,
    /// Held during a report, so that a retry of an earlier report cannot overtake it.
    reporting: Mutex<()>,
    cache: Mutex<Cache<P, S>>,
}

impl<P, S> fmt::Debug for CachedFeed<P, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedFeed")
            .field("feed", &self.feed)
            .finish_non_exhaustive()
    }
}

/// The beliefs of a space as an engine sees them. Returned by [`CachedFeed::snapshot`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FeedSnapshot<P, S = ()> {
    /// The beliefs of all nodes, in order of id.
    pub beliefs: Arc<[P]>,
    /// The time of the latest report. Before the first report, this is the latest time at which a
    /// belief was observed, or the current time if there is none.
    pub updated_at: SystemTime,
    /// The statistics of the latest report, or the default value before the first report.
    pub stats: S,
}

/// Turns a belief into the engine's type.
enum Convert<P> {
    Whole(fn(&Pattern) -> Option<P>),
    Summary(fn(&BeliefSummary) -> Option<P>),
    /// Like `Summary`, for a type that keeps the summary.
    Shared(fn(&Arc<BeliefSummary>) -> Option<P>),
}

/// The beliefs of the store, in the form that is converted.
#[derive(Clone)]
enum Stored {
    /// No belief may be served, or none has been read yet.
    Withheld,
    Whole(Arc<Beliefs>),
    Summaries(Arc<BeliefSummaries>),
}

impl Stored {
    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Withheld, Self::Withheld) => true,
            (Self::Whole(a), Self::Whole(b)) => Arc::ptr_eq(a, b),
            (Self::Summaries(a), Self::Summaries(b)) => Arc::ptr_eq(a, b),
            _ => false,
        }
    }
}

struct Cache<P, S> {
    /// The stored beliefs that `converted` was built from.
    stored: Stored,
    /// The latest report, if it could not be stored.
    unsaved: Vec<Observation>,
    converted: Arc<[P]>,
    /// Whether `unsaved` has changed since `converted` was built.
    is_stale: bool,
    /// Whether the space has changed since the last attempt to store `unsaved`. That suggests that
    /// the disk has free space again.
    is_retry_due: bool,
    /// Whether the latest read failed, so that an outage is logged only once.
    is_failing: bool,
    last_observed: Option<SystemTime>,
    reported_at: Option<SystemTime>,
    stats: S,
}

impl<P, S: Clone + Default> CachedFeed<P, S> {
    /// Wraps `feed`. `convert` turns a belief into the engine's type, or returns `None` to leave it
    /// out, for example because its embedding has other dimensions.
    pub fn new(feed: Feed, convert: fn(&Pattern) -> Option<P>) -> Self {
        feed.spaces.patterns.store.note_feed();
        Self::converting(feed, Convert::Whole(convert))
    }

    /// Like [`CachedFeed::new`], but converts [summaries](crate::Inspector::belief_summaries), so
    /// that neither the cost of a change nor the size of a snapshot grows with the episodes.
    ///
    /// A new store with configured peers serves no beliefs until its first sync, because it does
    /// not know which were removed. A store that has served a feed while it was connected without
    /// peers is not new. Connect the store first.
    pub fn summarizing(feed: Feed, convert: fn(&BeliefSummary) -> Option<P>) -> Self {
        feed.spaces.patterns.store.note_feed();
        Self::converting(feed, Convert::Summary(convert))
    }

    /// Like [`CachedFeed::summarizing`], but neither this call nor [`CachedFeed::current`] writes.
    /// The owner must call [`CachedFeed::catch_up`] from time to time.
    pub(crate) fn passive(feed: Feed, convert: fn(&Arc<BeliefSummary>) -> Option<P>) -> Self {
        let mut cached = Self::converting(feed, Convert::Shared(convert));
        cached.reader.spaces.patterns = cached.feed.spaces.patterns.passive();
        cached
    }

    fn converting(feed: Feed, convert: Convert<P>) -> Self {
        let space = &feed.spaces.patterns;
        // The monitor shows the counters from now on.
        space.store.count(&space.name, |_| {});
        if !matches!(convert, Convert::Whole(_)) {
            // The monitor reports the wait from now on. Each snapshot asks again.
            let _ = space.store.awaits_first_sync();
        }

        let cache = Cache {
            stored: Stored::Withheld,
            unsaved: Vec::new(),
            converted: Arc::default(),
            is_stale: false,
            is_retry_due: false,
            is_failing: false,
            last_observed: None,
            reported_at: None,
            stats: S::default(),
        };
        Self {
            reader: feed.clone(),
            feed,
            convert,
            is_int8: false,
            reporting: Mutex::default(),
            cache: Mutex::new(cache),
        }
    }

    /// Applies [`Observation::int8`] to every reported pattern, which stores and sends embeddings
    /// at a quarter of their size.
    #[must_use]
    pub fn int8(self) -> Self {
        Self {
            is_int8: true,
            ..self
        }
    }

    /// Stores the result of a run with [`Feed::report`], and records the run's statistics. Blocks
    /// until the changes are durable. Failures are logged and counted, so the caller may ignore
    /// the result. A report to a dropped space returns an error, but is not a failure.
    ///
    /// If the report fails, `observations` is iterated a second time and kept in memory until it
    /// has been stored or the next report replaces it. Nothing is kept after [`ErrorKind::Closed`].
    pub fn report<I>(&self, observations: I, stats: S) -> Result<Report>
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
        cache.stats = stats;
        result
    }

    /// Returns the current beliefs of all nodes. The result may be empty; do not substitute the
    /// engine's own patterns for it, because they include those that were removed.
    ///
    /// If the latest report could not be stored, its patterns that cite new episodes are combined
    /// with the stored beliefs, except for removed patterns and retracted episodes. If the store
    /// cannot be read, this returns the beliefs that were read last. A dropped space has none,
    /// until it has been added again and its tombstones are back.
    ///
    /// The first call reads the whole space, and the first call after a change converts every
    /// belief. This only waits for a write to retry a failed report after the space has changed.
    pub fn snapshot(&self) -> FeedSnapshot<P, S> {
        self.retry();
        self.current()
    }

    /// Keeps a later read that fails from serving the beliefs that were read last.
    pub(crate) fn discard_cache(&self) {
        let mut cache = lock(&self.cache);
        cache.stored = Stored::Withheld;
        cache.is_stale = true;
    }

    /// Frees all that the next call can load again, and returns whether that has succeeded. It
    /// fails while a report is unsaved, or the feed is in use.
    pub(crate) fn release(&self) -> bool {
        let Ok(mut cache) = self.cache.try_lock() else {
            return false;
        };
        if !cache.unsaved.is_empty() {
            return false;
        }
        let stored = mem::replace(&mut cache.stored, Stored::Withheld);
        let converted = mem::take(&mut cache.converted);
        cache.is_stale = true;
        drop(cache);

        drop((stored, converted));
        self.feed.release()
    }

    /// Does the writes that passive reads leave undone. Returns whether none remains, so that only
    /// a change or a report calls for another attempt.
    pub(crate) fn catch_up(&self) -> bool {
        let spaces = [&self.feed.spaces.tombstones, &self.feed.spaces.patterns];
        let are_applied = spaces.map(Space::try_apply_deletions);
        self.retry();
        are_applied == [true; 2] && lock(&self.cache).unsaved.is_empty()
    }

    /// Like [`CachedFeed::snapshot`], without retrying a report.
    pub(crate) fn current(&self) -> FeedSnapshot<P, S> {
        let mut cache = lock(&self.cache);
        self.refresh(&mut cache);

        let updated_at = cache.reported_at.or(cache.last_observed);
        FeedSnapshot {
            beliefs: cache.converted.clone(),
            updated_at: updated_at.unwrap_or_else(environment::now),
            stats: cache.stats.clone(),
        }
    }

    /// Returns the counters of this feed's space.
    pub fn counters(&self) -> FeedCounters {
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
    fn retry(&self) {
        // A report that is in progress replaces the failed one.
        let Ok(_reporting) = self.reporting.try_lock() else {
            return;
        };
        let cache = lock(&self.cache);
        let has_changed = || matches!(self.read(), Ok(new) if !new.is(&cache.stored));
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
    fn after_attempt(&self, cache: &mut Cache<P, S>, unsaved: Vec<Observation>) {
        cache.set_unsaved(unsaved);
        // A failed attempt may have stored some patterns, which is no sign that writes work again.
        if !cache.unsaved.is_empty() {
            self.refresh(cache);
        }
        cache.is_retry_due = false;
    }

    /// Rebuilds the converted beliefs if they are out of date.
    fn refresh(&self, cache: &mut Cache<P, S>) {
        let space = self.feed.spaces.patterns.name();
        let current = self.read();
        if matches!(current, Ok(Stored::Withheld)) {
            cache.set_unsaved(Vec::new());
        }
        if let (Err(error), false) = (&current, cache.is_failing) {
            tracing::error!(space, %error, "cannot read the beliefs; serving the cached ones");
        }
        cache.is_failing = current.is_err();
        if cache.is_failing {
            let Space { store, name, .. } = &self.feed.spaces.patterns;
            store.count(name, |counters| counters.read_failures += 1);
        }

        let stored = current.unwrap_or_else(|_| cache.stored.clone());
        cache.is_retry_due |= !stored.is(&cache.stored);
        if stored.is(&cache.stored) && !cache.is_stale {
            return;
        }

        let unsaved = self.visible(&cache.unsaved).unwrap_or_else(|error| {
            tracing::warn!(space, %error, "cannot read the tombstones; hiding unsaved patterns");
            Vec::new()
        });
        let mut converted = Vec::new();
        cache.last_observed = None;
        let mut add = |belief: &Pattern, value: Option<P>| {
            cache.last_observed = cache.last_observed.max(belief.last_observed());
            converted.extend(value);
        };
        let with_unsaved = |stored: &BeliefSummaries, unsaved| {
            let source = self.reader.spaces.patterns.episode_source();
            overlay_summaries(stored, unsaved, &source).unwrap_or_else(|error| {
                tracing::warn!(space, %error, "cannot read the episodes; hiding unsaved patterns");
                stored.iter().cloned().collect()
            })
        };
        match (&stored, &self.convert) {
            (Stored::Whole(beliefs), Convert::Whole(convert)) => {
                for belief in overlay(beliefs, unsaved) {
                    add(&belief, convert(&belief));
                }
            }
            (Stored::Summaries(summaries), Convert::Summary(convert)) => {
                for belief in with_unsaved(summaries, unsaved) {
                    add(&belief.pattern, convert(&belief));
                }
            }
            (Stored::Summaries(summaries), Convert::Shared(convert)) => {
                for belief in with_unsaved(summaries, unsaved) {
                    add(&belief.pattern, convert(&belief));
                }
            }
            _ => {}
        }
        cache.converted = converted.into();
        cache.stored = stored;
        cache.is_stale = false;
    }

    /// Reads the beliefs, unless this node may not know all removals.
    fn read(&self) -> Result<Stored> {
        let space = &self.reader.spaces.patterns;
        let read = || match self.convert {
            _ if !space.exists()? || space.awaits_removals()? => Ok(Stored::Withheld),
            Convert::Whole(_) => space.current_beliefs().map(Stored::Whole),
            _ if space.store.awaits_first_sync()? => Ok(Stored::Withheld),
            _ => space.summaries().map(Stored::Summaries),
        };
        Ok(unless_dropped(read())?.unwrap_or(Stored::Withheld))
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

impl<P, S> Cache<P, S> {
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
