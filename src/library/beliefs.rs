//! Beliefs: groups of patterns with similar embeddings, each read as a single pattern.
//!
//! The grouping is derived from a snapshot of a space and is never stored. [`BeliefCache`] updates
//! it incrementally: only groups affected by changed patterns are rebuilt. Each group has a leader,
//! whose id is the id of the belief. Patterns that tombstones hide are in no group. A change of the
//! belief threshold discards the whole grouping.
//!
//! Replicas that have the same patterns and tombstones derive the same beliefs, whatever the order
//! of their updates.

mod cache;
mod filter;
mod groups;
mod matrix;
mod members;
mod overlaps;
mod sketches;
mod summary;

pub use self::cache::{BeliefCache, Beliefs, CurrentBelief};
pub use self::filter::{BeliefFilter, Unread};
pub use self::groups::Groups;
pub use self::matrix::EmbeddingMatrix;
pub use self::members::{EpisodeSource, Member, Origin, cited};
pub use self::overlaps::Overlaps;
pub use self::summary::{BeliefSummaries, BeliefSummary};
