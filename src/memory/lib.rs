//! Long-term memory for AI assistants, stored in a [`consilience`] space.
//!
//! The memory is a knowledge graph of entities, facts about them, and relations between them. Each
//! of these is one pattern, so a memory replicates and merges like any other data in the store.
//! This crate neither prompts nor prints messages: warnings and planned changes are returned to the
//! caller.
//!
//! ```
//! use consilience::Store;
//! use consilience_memory::{Entity, Memory, recall};
//!
//! let directory = tempfile::tempdir()?;
//! let store = Store::open(directory.path())?;
//! let memory = Memory::new(store.space("default")?);
//! memory.start_session("example@laptop");
//!
//! let facts = vec!["Drinks green tea".into()];
//! memory.create_entities(vec![Entity::new("Anna".into(), "person".into(), facts)])?;
//!
//! let fact = memory.find_fact("green tea")?;
//! memory.correct(&fact.pattern, "Drinks black tea")?;
//! assert!(recall(memory.space(), "Which tea?")?.contains("Anna: Drinks black tea"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! | to | use |
//! |---|---|
//! | add, correct, delete, restore and erase facts | [`Memory`] |
//! | show a pattern as a fact | [`entity_name`], [`statement`], [`Kind`] |
//! | search by words, meaning and time | [`Searcher`], [`semantic`] |
//! | install a model for semantic search | [`semantic::ModelDirectory::install`] |
//! | answer an assistant's hook | [`Hook`] |
//! | show a fact at the start of every session | [`Pins`] |
//! | keep importing what Claude Code notes | [`Following`] |
//! | recognize API keys and tokens | [`find_secret`] |
//! | read Markdown notes and the files of other memory servers | [`Import`] |
//! | invite, join, leave and sync, as the command line does | [`home::Home`] |
//! | share facts with other people | [`sharing`] |
//! | keep shared memories in sync | [`sharing::Supervisor`] |
//! | sync through git repositories and shared folders | [`remotes`] |
//! | serve an assistant over the Model Context Protocol | [`mcp`] |
//! | serve the web UI | [`web`] |
//! | add the server and the hooks to the assistants on this machine | [`setup`] |
//!
//! Operations that delete, overwrite or restore by name or text come in two steps. The first, such
//! as [`Memory::select_about`], changes nothing, so that the caller can show its result and ask.

#![deny(missing_debug_implementations)]

mod error;
mod facts;
mod graph;
mod interfaces;
mod platform;
mod search;
#[doc(hidden)]
pub mod support;
mod sync;

pub use error::{Error, ErrorKind, Result};
pub use facts::copy::{Copied, CopyMode, FactCopy};
pub use facts::import::follow::{Follower, Following};
pub use facts::import::parse::{Import, Opener};
pub use facts::import::transfer::{ImportLedger, Imported, Outcome, Retraction};
pub use facts::remember::{NewFact, Remembered};
pub use facts::restore::Selection;
pub use facts::select::{About, AboutOptions, FoundFact};
pub use facts::{Memory, check_text};
pub use graph::deleter::COMMAND_LINE;
#[doc(hidden)] // for the command line and Python
pub use graph::group::fact_key;
pub use graph::pattern::{Kind, Relation, entity_name, is_statement, statement, text};
pub use graph::pins::Pins;
pub use graph::provenance::fact_date;
#[doc(hidden)] // for the command line
pub use graph::refusal::{Content, refused_secret};
pub use graph::secrets::{correction_warning, find_secret, secret_warning};
pub use graph::view::Entity;
#[doc(hidden)] // for the command line
pub use interfaces::inspect;
pub use interfaces::reader::{Reader, Source};
pub use interfaces::recall::{Hook, recall};
pub use interfaces::{mcp, setup, web};
pub use search::fusion::merge_results;
pub use search::searcher::{SearchResult, Searcher};
pub use search::semantic;
pub use sync::erase::Erased;
#[doc(hidden)]
pub use sync::{backup, router};
pub use sync::{home, remotes, sharing};
