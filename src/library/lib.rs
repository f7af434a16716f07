//! An embedded, peer-to-peer replicated store for the patterns that AI memory systems learn.
//!
//! Every node reads and writes its own local copy, online or offline. Patterns are CRDTs, so
//! concurrent writes merge without a coordinator. Changes spread by gossip, and anti-entropy
//! repairs whatever gossip misses, so nodes converge despite partitions, crashes and long periods
//! offline.
//!
//! All calls block, and need no runtime. [Async code](#async-code) awaits them through [`unblock`].
//!
//! # Write and read
//!
//! A [`Store`] is a directory that holds one node's data. A [`Space`] is a named set of patterns in
//! it, and the unit of replication.
//!
//! A [`Pattern`] is something an application has learned, backed by the **episodes** that support
//! it. The store keeps episode ids, not their content. A pattern can have a label, a text, metadata
//! and an embedding computed by the application. An [`Observation`] is one write to a pattern.
//! It adds to the existing state and never overwrites concurrent writes from other nodes.
//!
//! ```
//! use consilience::{Observation, Store};
//!
//! # let directory = tempfile::tempdir().unwrap();
//! # let path = directory.path().join("memories");
//! let store = Store::open(path)?; // or Store::in_memory()?
//! let space = store.space("default")?;
//! space.observe(
//!     Observation::new("walks-after-rain")
//!         .episodes(["ep-17", "ep-42"])
//!         .embedding("walks after rain", &[0.1, 0.7, -0.2])
//!         .confidence(0.8),
//! )?; // durable when it returns
//!
//! let pattern = space.get("walks-after-rain")?;
//! assert_eq!(pattern.unwrap().episodes.len(), 2);
//! # Ok::<(), consilience::Error>(())
//! ```
//!
//! [`Store::options`] opens a store read-only, or shares it between processes. If a consolidation
//! engine reports its full state after each run, write through [`Space::feed`]. A [`CachedFeed`]
//! also serves the beliefs of all nodes back to the engine. A server that runs an engine for each
//! of its tenants needs only a `Host`.
//!
//! # Search
//!
//! [`Space::query`] ranks patterns by text, by a vector or by both, and selects them by episode or
//! with a [`Filter`].
//!
//! ```
//! use consilience::{Filter, Observation, Store};
//! use serde_json::json;
//!
//! let space = Store::in_memory()?.space("default")?;
//! for (id, text, year) in [("green", "Likes tea.", 2019), ("mint", "Grows mint tea.", 2025)] {
//!     space.observe(Observation::new(id).text(text).metadata(json!({ "year": year })))?;
//! }
//!
//! let hits = space.query().text("tea").filter(Filter::range("year", 2020..)).limit(10).run()?;
//! assert_eq!(hits.len(), 1);
//! assert_eq!(hits[0].pattern.id, "mint");
//! # Ok::<(), consilience::Error>(())
//! ```
//!
//! # Beliefs
//!
//! Nodes often learn the same thing under different ids. A **belief** is a group of patterns whose
//! embeddings have a cosine similarity of at least 0.85 to the group's leader, the member that
//! gives the belief its id. Reads combine the group into a single result. Some embedding models
//! need [another threshold](Inspector::set_belief_threshold).
//! [`Space::current_beliefs`] returns the same beliefs on all nodes that have the same patterns.
//!
//! ```
//! # use consilience::{Observation, Store};
//! # let space = Store::in_memory()?.space("default")?;
//! space.observe(Observation::new("a").episodes(["ep-1"]).embedding("likes tea", &[1.0, 0.1]))?;
//! space.observe(Observation::new("b").episodes(["ep-2"]).embedding("enjoys tea", &[1.0, 0.2]))?;
//!
//! let beliefs = space.current_beliefs()?;
//! assert_eq!(beliefs.len(), 1);
//! assert_eq!(beliefs.get("a").unwrap().pattern.episodes.len(), 2);
//! # Ok::<(), consilience::Error>(())
//! ```
//!
//! # Delete
//!
//! [`Space::trash`] removes patterns but keeps them restorable for 90 days. [`Space::remove`]
//! cannot be undone, and [`Space::erase`] also deletes the bytes from the disks of all nodes.
//!
//! ```
//! # use consilience::{Observation, Store};
//! # let space = Store::in_memory()?.space("default")?;
//! # space.observe(Observation::new("tea").text("Likes green tea."))?;
//! space.trash().put(["tea"], "ada")?; // records "ada" as the user who removed it
//! assert!(space.get("tea")?.is_none());
//!
//! space.trash().restore("tea")?;
//! assert!(space.get("tea")?.is_some());
//! # Ok::<(), consilience::Error>(())
//! ```
//!
//! # Sync
//!
//! A **node** is a program that has a store open, its **peers** are the other nodes in its cluster,
//! and a **replica** is one node's copy of a space. A store stays offline until it is connected
//! through [`Store::cluster`]. A node joins a cluster once, with a [`Ticket`] from a member.
//!
//! ```
//! # #[cfg(feature = "net")] {
//! use std::time::Duration;
//!
//! use consilience::{Config, Store, Ticket};
//!
//! let config = Config { listen: vec!["/ip4/127.0.0.1/tcp/0".into()], ..Config::default() };
//! let laptop = Store::in_memory()?;
//! laptop.space("default")?.cite("tea", ["ep-1"])?; // adds an episode to the pattern "tea"
//! laptop.cluster().connect(config.clone())?;
//! let text = laptop.cluster().invite(&[])?.to_string();
//!
//! // Usually on another machine:
//! let server = Store::in_memory()?;
//! server.cluster().connect(config)?;
//! server.cluster().join(&text.parse::<Ticket>()?)?;
//! server.cluster().wait(Duration::from_secs(60))?;
//! assert!(server.space("default")?.get("tea")?.is_some());
//! # }
//! # Ok::<(), consilience::Error>(())
//! ```
//!
//! [`Space::watch`] subscribes to local and remote changes. To sync over your own transport
//! instead of the built-in network, use [`Space::replication`].
//!
//! # Async code
//!
//! [`unblock`] runs any call on the library's own bounded pool of threads, and
//! [`Watch::into_stream`] turns changes into a `Stream`. Both work with any runtime. For a service
//! that speaks JSON, an [`Observation`] deserializes from plain fields, and a [`Hit`] or a
//! [`Change`] serializes as a [`PlainPattern`].
//!
//! If the process that holds a [shared](OpenOptions::shared) store dies during a call, the call is
//! repeated. A removal still takes effect once, and spares what was written after it.
//!
//! # Back up and maintain
//!
//! [`Store::dump`] writes a backup, and [`Store::load`] merges one into a store.
//! [`Store::maintenance`] verifies, repairs and compacts the files. [`Space::inspect`] reports
//! history and conflicts, and [`Monitor`] renders status pages and metrics.
//!
//! ```
//! # use consilience::Store;
//! # let store = Store::in_memory()?;
//! # store.space("default")?.cite("tea", ["ep-1"])?;
//! let mut backup = Vec::new();
//! store.dump(&mut backup)?;
//! store.maintenance().compact()?;
//!
//! let copy = Store::in_memory()?;
//! copy.load(&mut backup.as_slice(), None)?;
//! assert_eq!(copy.space("default")?.len()?, 1);
//! # Ok::<(), consilience::Error>(())
//! ```
//!
//! Every failure is an [`Error`], which [`Error::kind`] classifies.

// The types that only tests can reach need no `Debug`.
#![cfg_attr(not(feature = "internals"), deny(missing_debug_implementations))]
// Some items are only used by the `net` and `exchange` features.
#![cfg_attr(
    not(all(feature = "net", feature = "exchange")),
    allow(dead_code, unused_imports)
)]

// The `internals` feature exposes private modules to tests.
mod beliefs;
mod concurrency;
mod deletion;
mod directory;
#[cfg(not(feature = "internals"))]
mod erasure;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod erasure;
#[cfg(not(feature = "internals"))]
mod error;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod error;
#[cfg(feature = "exchange")]
pub mod exchange;
mod feed;
#[cfg(feature = "net")]
mod host;
mod json;
mod keys;
mod monitor;
#[cfg(all(feature = "net", not(feature = "internals")))]
mod net;
#[cfg(all(feature = "net", feature = "internals"))]
#[doc(hidden)]
pub mod net;
#[doc(hidden)]
pub mod platform;
#[cfg(not(feature = "internals"))]
mod process;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod process;
mod search;
mod similarity;
#[cfg(not(feature = "internals"))]
mod spaces;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod spaces;
#[cfg(not(feature = "internals"))]
mod storage;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod storage;
mod store;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod testing;
#[cfg(not(feature = "internals"))]
mod tombstone;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod tombstone;
mod transfer;
#[cfg(not(feature = "internals"))]
mod writer;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod writer;

pub use beliefs::{BeliefSummaries, BeliefSummary, Beliefs, CurrentBelief, Overlaps};
pub use concurrency::unblock;
#[doc(hidden)]
pub use concurrency::{Problems, Run, Worker, lock};
#[doc(hidden)]
pub use consilience_crdt::model::Ratio;
#[doc(inline)]
pub use consilience_crdt::model::{
    Contribution, Digest, EpisodeId, Field, FieldValue, Label, Metadata, Pattern, PatternId,
    Snapshot, SpaceName, Summary, Text, WrittenValue,
};
pub use error::{Error, ErrorKind, ErrorReason};
pub use feed::{CachedFeed, Feed, FeedSnapshot, Report};
#[cfg(feature = "net")]
pub use host::{Host, Tenant};
pub use json::PlainPattern;
#[doc(hidden)]
pub use json::{escape_controls, is_control, read_time, write_json_line};
pub use keys::SharedKey;
#[doc(hidden)]
pub use keys::{Membership, check_released, hold};
pub use monitor::Monitor;
#[cfg(feature = "net")]
#[doc(hidden)]
pub use net::listening_addresses;
#[cfg(feature = "net")]
pub use net::{Config, ConnectionSettings};
#[doc(hidden)]
pub use process::Claim;
pub use process::{
    Admission, Arrivals, ConfiguredPeer, ConfiguredState, Decision, ErasedNode, Joined, PeerState,
    PeerStatus, PlacementState, ReplacedPeer, SpacePlacement, SpaceStatus, Status, Synced, Traffic,
};
pub use search::{Filter, Keywords, excerpt};
#[doc(hidden)]
pub use spaces::list_spaces;
#[cfg(feature = "net")]
pub use spaces::{Channel, SavedSpaces, ServerLimits};
#[cfg(feature = "net")]
#[doc(hidden)]
pub use spaces::{NamedBy, SpaceLists, Withheld};
#[doc(hidden)]
pub use store::NodeNames;
#[cfg(feature = "net")]
#[doc(hidden)]
pub use store::SpacePolicy;
pub use store::{
    BeliefHit, Change, Cluster, Conflict, FeedCounters, Forgotten, HeldBack, Hit, Inspector,
    Maintenance, Observation, OpenOptions, PatternGroup, Patterns, PeerId, QueryBuilder,
    Replication, Retired, Space, Store, Ticket, Trash, Versions, Watch, WatchStream,
};
pub use transfer::Loaded;
#[doc(hidden)]
pub use transfer::backup::BackupWriter;
#[doc(hidden)]
pub use transfer::spool::Spool;
#[doc(hidden)]
pub use transfer::{
    FromCopy,
    selection::{Dumps, LoadMode},
};
pub use writer::{Cursor, Damage, EmbeddingMatrix, PastChange};

#[cfg(doctest)]
#[doc = include_str!("../../docs/library/rust.md")]
struct LibraryGuideDoctests;
