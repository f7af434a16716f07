//! How assistants and people reach a memory: [`mcp`] tools, [`recall`] hooks and the [`web`] UI.
//!
//! The [`reader`] selects the memories of a request, and [`setup`] configures the assistants.

pub mod inspect;
pub mod mcp;
pub mod reader;
pub mod recall;
pub mod setup;
pub mod web;
