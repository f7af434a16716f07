//! Finds the facts that answer a question, and never changes a pattern.
//!
//! The [`searcher`] ranks the facts in the [`catalog`] of one space by words, by
//! [meaning](semantic), and by the [`period`] that the question names. Across memories, [`fusion`]
//! merges the rankings, and [`copies`] marks outdated originals.

pub mod catalog;
pub mod copies;
pub mod fusion;
pub mod period;
pub mod searcher;
pub mod semantic;
