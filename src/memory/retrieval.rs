//! Finds the facts that answer a question.
//!
//! [`search`] ranks the facts of one space by words, by [meaning](crate::semantic), and by the
//! [`period`] that the question names. The [`reader`] covers several memories: [`fusion`] merges
//! their rankings, and [`copies`] marks outdated originals. Retrieval never changes a pattern.

pub mod copies;
pub mod fusion;
pub mod period;
pub mod reader;
pub mod search;
