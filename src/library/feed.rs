//! Feeds: ingestion for consolidation engines that report their entire state after each run.
//!
//! A [`Feed`] writes only what is new in a report. It finds the pattern that each observation
//! belongs to, either by id or by meaning, and asks [`crate::tombstone`] what may be stored. Before
//! each report, it reconciles the space with the tombstones that have arrived since the last one.
//! [`CachedFeed`] also serves the beliefs of all nodes back to the engine.
//!
//! Tombstone updates are always written before the pattern changes that depend on them.

mod by_id;
mod by_meaning;
mod cached;
mod erasures;
mod event_episodes;
mod founders;
mod handle;
mod matches;
mod overlay;
mod reconcile;
mod remainders;
mod run;
mod series;
mod served;
mod unsaved;
mod weights;

pub use self::by_meaning::with_suffix;
pub use self::cached::{CachedFeed, FeedSnapshot};
pub use self::handle::Feed;
pub use self::run::Report;
pub(crate) use self::served::ServedBeliefs;
