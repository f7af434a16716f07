//! Text: how it is split into terms, and how the matches of a query are ranked and shown.

mod bm25;
pub mod excerpt;
pub mod keywords;
mod rank;
mod stop_words;
mod window;
pub mod word_index;
pub mod words;
