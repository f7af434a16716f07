//! The data model: identifiers, events, the state of a pattern, the canonical [encoding](codec) and
//! the [Merkle tree](merkle). These are plain values, which do not depend on a replica or its
//! storage.
//!
//! [`Change::plan`] turns a requested change into the writes and removals of an [`Event`]. The
//! event writes at most one [`Entry`] under its own [`Dot`], and removes parts of older entries
//! that its author has seen. [`Entries::apply`] applies the event, and a read resolves the entries
//! into a [`Pattern`].
//!
//! Replicas that have applied the same events hold the same entries and read the same pattern.
//! Means and similarities use fixed-point arithmetic, so they do not depend on the platform.

mod additions;
mod change;
pub mod codec;
mod description;
mod embedding;
mod entries;
mod event;
mod excerpt;
mod founders;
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
pub use pattern::large::{large_episodes, sample_size};
pub use pattern::limits::SampleLimits;
pub use pattern::value::{Field, FieldValue, WrittenValue};
pub use pattern::{Edit, EditKind, EpisodeForm, Pattern, Snapshot, Sources};
pub use planned::Planned;
pub use size::{Size, TotalSize};
