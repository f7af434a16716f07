//! [`CachedFeed`]: the beliefs that a feed serves, converted to the engine's own pattern type.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use consilience_crdt::model::Pattern;

use super::handle::Feed;
use super::overlay::overlay;
use super::run::Report;
use super::served::{Listing, ServedBeliefs};
use crate::beliefs::{BeliefSummary, Beliefs};
use crate::concurrency::lock;
use crate::error::Result;
use crate::store::{FeedCounters, Observation};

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
    served: ServedBeliefs,
    convert: Convert<P>,
    cache: Mutex<Cache<P, S>>,
}

impl<P, S> fmt::Debug for CachedFeed<P, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedFeed")
            .field("feed", &self.served.feed)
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
}

struct Cache<P, S> {
    /// What `converted` was built from, unless the whole beliefs could not be read then.
    listing: Option<Arc<Listing>>,
    /// The whole beliefs that were read last, if they are converted.
    whole: Arc<Beliefs>,
    converted: Arc<[P]>,
    stats: S,
}

impl<P, S: Clone + Default> CachedFeed<P, S> {
    /// Wraps `feed`. `convert` turns a belief into the engine's type, or returns `None` to leave it
    /// out, for example because its embedding has other dimensions.
    pub fn new(feed: Feed, convert: fn(&Pattern) -> Option<P>) -> Self {
        Self::converting(feed, Convert::Whole(convert))
    }

    /// Like [`CachedFeed::new`], but converts [summaries](crate::Inspector::belief_summaries), so
    /// that neither the cost of a change nor the size of a snapshot grows with the episodes.
    ///
    /// A new store with configured peers serves no beliefs until its first sync, because it does
    /// not know which were removed. A store that has served a feed while it was connected without
    /// peers is not new. Connect the store first.
    pub fn summarizing(feed: Feed, convert: fn(&BeliefSummary) -> Option<P>) -> Self {
        Self::converting(feed, Convert::Summary(convert))
    }

    fn converting(feed: Feed, convert: Convert<P>) -> Self {
        feed.spaces.patterns.store.note_feed();
        let cache = Cache {
            listing: None,
            whole: Arc::default(),
            converted: Arc::default(),
            stats: S::default(),
        };
        Self {
            served: ServedBeliefs::new(feed, matches!(convert, Convert::Summary(_))),
            convert,
            cache: Mutex::new(cache),
        }
    }

    /// Applies [`Observation::int8`] to every reported pattern, which stores and sends embeddings
    /// at a quarter of their size.
    #[must_use]
    pub fn int8(mut self) -> Self {
        self.served.is_int8 = true;
        self
    }

    /// Stores the result of a run with [`Feed::report`], and records the run's statistics. Blocks
    /// until the changes are durable. Failures are logged and counted, so the caller may ignore
    /// the result. A report to a dropped space returns an error, but is not a failure.
    ///
    /// If the report fails, `observations` is iterated a second time and kept in memory until it
    /// has been stored or the next report replaces it. Nothing is kept after
    /// [`ErrorKind::Closed`](crate::ErrorKind::Closed).
    pub fn report<I>(&self, observations: I, stats: S) -> Result<Report>
    where
        I: IntoIterator<Item = Observation> + Clone,
    {
        let record = || lock(&self.cache).stats = stats;
        let result = self.served.report(observations, record);
        if result.is_err() {
            // The next read may fail too, and should then have the latest beliefs.
            self.current();
        }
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
        self.served.retry();
        self.current()
    }

    fn current(&self) -> FeedSnapshot<P, S> {
        let mut cache = lock(&self.cache);
        let (listing, updated_at) = self.served.current();
        if !matches!(&cache.listing, Some(old) if Arc::ptr_eq(old, &listing)) {
            self.convert(listing, &mut cache);
        }
        FeedSnapshot {
            beliefs: cache.converted.clone(),
            updated_at,
            stats: cache.stats.clone(),
        }
    }

    /// Returns the counters of this feed's space.
    pub fn counters(&self) -> FeedCounters {
        self.served.counters()
    }

    fn convert(&self, listing: Arc<Listing>, cache: &mut Cache<P, S>) {
        let mut is_current = true;
        cache.converted = match (&self.convert, &listing.unsaved) {
            (Convert::Summary(convert), _) => {
                let beliefs = listing.beliefs.iter();
                beliefs.filter_map(|belief| convert(belief)).collect()
            }
            (Convert::Whole(convert), Some(unsaved)) => {
                match self
                    .served
                    .feed
                    .spaces
                    .patterns
                    .readable()
                    .current_beliefs()
                {
                    Ok(whole) => cache.whole = whole,
                    // A failure that lasts also fails the next listing, which reports it.
                    Err(_) => is_current = false,
                }
                let beliefs = overlay(&cache.whole, unsaved.clone());
                beliefs.iter().filter_map(|each| convert(each)).collect()
            }
            (Convert::Whole(_), None) => {
                cache.whole = Arc::default();
                Arc::default()
            }
        };
        cache.listing = is_current.then_some(listing);
    }
}
