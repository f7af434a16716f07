//! The CRDT of `consilience` and its anti-entropy, as state machines that perform no I/O.
//!
//! The caller supplies time, randomness and [storage](replica::Storage), and carries the messages.
//! The crate `consilience` does so with a log, sled and libp2p, and is what applications should
//! use. Apart from the types that it re-exports, this API can change in any release.
//!
//! # The map
//!
//! A [`Replica`](replica::Replica) is one node's copy of a map from ids to **patterns**. Every
//! change is an [`Event`](model::Event), named by a [`Dot`](model::Dot): its writer and a sequence
//! number. The state of a pattern is a map from dots to the values that those events wrote, called
//! [`Entries`](model::Entries). One version vector for the whole replica says which dots it has
//! seen.
//!
//! # The OR-set
//!
//! The **episodes** that support a pattern are an observed-remove set. A removal names the dots
//! that its writer has seen, so a concurrent addition survives it. A merge needs no tombstones: if
//! a replica lacks an entry although its version vector covers the dot, it has removed the entry.
//! [`Entries::merge`](model::Entries::merge) is that rule, and is commutative, associative and
//! idempotent.
//!
//! # Confidence
//!
//! Each replica has one last-writer-wins register in a pattern, its [`Opinion`](model::Opinion). A
//! merge keeps all of them, and a read computes their [maximum and mean](model::Summary). The mean
//! is weighted by the episodes behind each opinion. It is never stored, because an average of
//! averages would depend on the order of the merges.
//!
//! # The Merkle tree
//!
//! A replica normally pulls the events that it lacks from a peer's log. If the peer has compacted
//! them away, both compare a [Merkle tree](model::merkle) over the digests of their patterns, and
//! only the patterns that differ are sent and merged. Equal roots mean equal patterns.
//! [`Client`](replica::Client) and [`Server`](replica::Server) are the two ends of this protocol.
//!
//! # Example
//!
//! A replica in memory implements [`crdts::CvRDT`], which merges states, and [`crdts::CmRDT`],
//! which applies events. Here two replicas learn "tea" independently, and are merged in both
//! orders:
//!
//! ```
//! use consilience_crdt::model::{Change, EpisodeId, Observation, PatternId, Ratio, ReplicaId};
//! use consilience_crdt::replica::{Error, Memory, Replica};
//! use crdts::CvRDT;
//!
//! fn learn_tea(id: u64, episodes: &[&str], confidence: f64) -> Result<Replica<Memory>, Error> {
//!     let mut generator = fastrand::Rng::with_seed(id);
//!     let random = Box::new(move || generator.u64(..));
//!     let mut replica = Replica::open("default", ReplicaId(id), Memory::default(), random)?;
//!
//!     let confidence = Ratio::new(confidence)?;
//!     let observation = Observation {
//!         pattern: PatternId::new("tea")?,
//!         episodes: episodes.iter().map(|id| EpisodeId::new(id)).collect::<Result<_, _>>()?,
//!         opinion: Some((Some(confidence), Ratio::ONE)), // the confidence and the strength
//!         description: None,
//!         weight: None,
//!         at: None,
//!     };
//!     let now = 0; // in milliseconds since the Unix epoch
//!     replica.write(&Change::Observe(observation), now)?;
//!     Ok(replica)
//! }
//!
//! let a = || learn_tea(1, &["ep-1", "ep-2"], 0.9);
//! let b = || learn_tea(2, &["ep-2", "ep-3"], 0.5);
//!
//! let mut ab = a()?;
//! ab.merge(b()?);
//! let mut ba = b()?;
//! ba.merge(a()?);
//! assert_eq!(ab.root()?, ba.root()?);
//!
//! let tea = ab.get(&PatternId::new("tea")?)?.unwrap();
//! assert!(tea.episodes.iter().eq(&["ep-1", "ep-2", "ep-3"]));
//! let confidence = tea.confidence.unwrap();
//! assert_eq!((confidence.max, confidence.mean), (0.9, 0.7));
//! # Ok::<(), Error>(())
//! ```

// The types that only tests can reach need no `Debug`.
#![cfg_attr(not(feature = "internals"), deny(missing_debug_implementations))]

pub mod model;
pub mod replica;
