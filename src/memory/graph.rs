//! How patterns are read as a knowledge graph, and the rules that apply to its content.
//!
//! [`pattern`] reads one pattern, [`ids`] derives its id, and [`group`] merges duplicates. [`view`]
//! builds the graph of a space, which [`cache`] keeps current. [`matcher`] finds facts by the names
//! and words that a user typed. [`provenance`] and [`import_episodes`] read their origin from
//! episode ids, and [`deleter`] who deleted them. [`privacy`] and [`refusal`] decide what must stay
//! out of a shared memory. [`pins`] reads the user's pins, and [`workspace`] finds the project of a
//! directory. [`stem`] tells which texts a correction applies to.
//!
//! Nothing here writes to a space: [`Memory`](crate::Memory) does.

pub mod cache;
pub mod deleter;
pub mod group;
pub mod ids;
pub mod import_episodes;
pub mod matcher;
pub mod pattern;
pub mod pins;
pub mod privacy;
pub mod provenance;
pub mod record;
pub mod refusal;
pub mod secrets;
pub mod stem;
pub mod tokens;
pub mod view;
pub mod workspace;
