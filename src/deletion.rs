//! Keeps deleted data deleted, in the process that has the store open.
//!
//! Six mechanisms delete data. Their promises differ, so none can replace another:
//!
//! | mechanism | promise | stored in | enforced by |
//! |---|---|---|---|
//! | removal | what the writer saw is gone | events | `model/entries.rs` |
//! | tombstone | engines do not restore it; undo | the tombstone space | `tombstone/verdict.rs`, `feed/reconcile.rs`, `writer/expiry.rs` |
//! | erased, deleted and retired ids | they are not written again | salted digests in sentinels | `feed/erasures.rs`, [`Retractor`], `store/retired.rs` |
//! | erasure request | the bytes leave every node | the member list | [`Eraser`] |
//! | cutoff of an erased space | late engines do not refill it | a sentinel and a local space | `retractor/space_erasure.rs` |
//! | drop | this node keeps no replica | the local store | `writer/drops.rs` |

mod continuations;
mod eraser;
mod reads;
mod retractor;
mod survivors;

pub use self::continuations::{continuations, find_continuations};
pub use self::eraser::Eraser;
pub use self::reads::Shows;
pub use self::retractor::{EngineWrites, Retractor, SpaceErasure};
pub use self::survivors::{RecentTombstones, record_survivors};
