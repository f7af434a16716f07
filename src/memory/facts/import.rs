//! Imports Markdown notes and the files of other memory servers, and exports facts.
//!
//! An import has two steps. [`parse`] reads the files without a store, so that a caller can preview
//! the result. [`transfer`] then adds what is new to a space, and retracts what the files no longer
//! state.

pub mod follow;
pub mod parse;
pub mod transfer;
