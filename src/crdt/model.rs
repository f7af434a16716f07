//! The data model: identifiers, events, the pattern CRDT, the canonical encoding and the Merkle
//! tree. This module performs no I/O.
//!
//! A pattern is a map from [`Dot`] to [`Entry`] with observed-remove semantics. An [`Event`] writes
//! at most one entry under its own dot and removes parts of older entries that its author has seen.
//! [`Entries::apply`] applies an event, and [`Entries::merge`] joins two states.
//!
//! Replicas that have applied the same events hold the same entries and read the same [`Pattern`].
//! Means and similarities use fixed-point arithmetic, so they do not depend on the platform.

mod additions;
mod change;
pub mod codec;
mod description;
mod embedding;
mod entries;
mod event;
mod excerpt;
mod ids;
mod invalid;
pub mod merkle;
mod metadata;
mod observation;
mod opinion;
mod part;
mod pattern;
mod planned;
mod size;

pub use additions::{drop_excess_episodes, without_opinion};
pub use change::Change;
pub use description::quote::Quote;
pub use description::{Content, Description, DescriptionParts, NewDescription, Stamp};
pub use embedding::Embedding;
pub use entries::Entries;
pub use event::{Entry, Event, Parts, Removed};
pub use excerpt::Omitted;
pub use ids::{
    Actor, Digest, Dot, EpisodeId, Hash4, Key, Label, PatternId, ReplicaId, SpaceName, Text,
    Versions,
};
pub use invalid::{DIMENSIONS_MAX, EPISODES_MAX, Invalid};
pub use metadata::Metadata;
pub use observation::{ContentDigests, Observation};
pub use opinion::{Author, Opinion, Ratio, Summary, TIME_MAX, system_time};
pub use part::Part;
pub use pattern::contribution::Contribution;
pub use pattern::large::large_episodes;
pub use pattern::limits::PackingLimits;
pub use pattern::value::{Field, FieldValue, WrittenValue};
pub use pattern::{EpisodeForm, Growth, Pattern, Snapshot, Sources};
pub use planned::Planned;
pub use size::{Size, TotalSize};
