//! Text: how it is split into terms, and how the matches of a query are ranked and shown.

pub mod excerpt;
pub mod keywords;
mod rank;
mod stop_words;
pub mod words;
