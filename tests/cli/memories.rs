//! Commands for the memories of assistants: remembering, importing, searching and correcting them,
//! and the model that computes their embeddings.

mod catalog;
mod corrections;
mod import;
mod meaning;
mod model;
mod ranking;
mod recall;
mod remember;
mod sessions;
mod similar_names;
