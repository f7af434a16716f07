//! How patterns are read as a knowledge graph, and the rules that apply to its content.
//!
//! [`view`] builds the entities, facts and relations from a snapshot of a space. [`matcher`] finds
//! them by the names and words that a user typed. [`provenance`] and [`import_episodes`] read their
//! origin from episode ids, and [`deleter`] who deleted them. [`privacy`] and [`refusal`] decide
//! what must stay out of a shared memory.
//!
//! Nothing here writes to a space: [`Memory`](crate::Memory) does.

pub mod deleter;
pub mod import_episodes;
pub mod matcher;
pub mod privacy;
pub mod provenance;
pub mod record;
pub mod refusal;
pub mod secrets;
pub mod tokens;
pub mod view;
