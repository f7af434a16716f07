//! Keeps deleted data deleted, in the process that has the store open.
//!
//! Six mechanisms delete data. Their promises differ, so none can replace another:
//!
//! - A **removal** deletes what its writer saw. It is an event (`src/crdt/model/entries.rs`).
//! - A **tombstone** keeps engines from restoring a pattern, and allows an undo. It is stored in
//!   the tombstone space (`tombstone/verdict.rs`, `feed/reconcile.rs`, `writer/expiry.rs`).
//! - **Erased, deleted and retired ids** are not written again. Sentinels hold their salted digests
//!   (`feed/erasures.rs`, `writer/deletions.rs`, `store/retired.rs`). The **mark** of an erased
//!   pattern binds restores, repairs and copies (`tombstone/erased/marks.rs`).
//! - An **erasure request** deletes the bytes on every node. It is in the member list ([`Eraser`]).
//! - The **cutoff** of an erased space keeps late engines from refilling it. A sentinel and a local
//!   space hold it (`retractor/space_erasure.rs`).
//! - After a **drop**, this node keeps no replica. It is recorded locally (`writer/drops.rs`).

mod continuations;
mod eraser;
mod losses;
mod reads;
mod retractor;
mod survivors;

pub use self::continuations::SeriesEnds;
pub use self::eraser::Eraser;
pub use self::losses::accept_loss;
pub use self::reads::Shows;
pub use self::retractor::{EngineWrites, Retractor, SpaceErasure};
pub use self::survivors::{RecentTombstones, record_survivors};
