//! Finds the facts that answer a question.
//!
//! [`search`] ranks the facts of one space by words, by [meaning](crate::semantic), and by the
//! [`period`] that the question names. [`fusion`] merges the rankings of several memories.
//! Retrieval never changes a pattern.

pub mod fusion;
pub mod period;
pub mod search;
