//! The public API: [`Store`], the [`Space`]s in it, and the types used to read and write them.
//!
//! A `Store` is a handle to a store that either this process or another one has open. Most methods
//! validate their arguments, build a `Call` and pass it to `Store::call`, which runs it locally or
//! forwards it over the control socket. Only one process has a store open at a time.
//!
//! `Store` and `Space` have at most 25 documented methods each. The rest is grouped into handles
//! that borrow them, such as [`Cluster`] and [`Trash`]. Each file holds one handle, or one group of
//! methods, together with the methods of `Store` or `Space` that lead to it.

mod beliefs;
mod changed_spaces;
mod cluster;
mod episodes;
mod erase;
mod format0;
mod handle;
mod inspector;
mod maintenance;
mod observation;
mod options;
mod patterns;
mod query;
mod retired;
mod snapshot;
mod space;
mod threshold;
mod transport;
mod trash;
mod watch;

pub(crate) use self::changed_spaces::ChangedSpaces;
pub use self::cluster::Cluster;
#[cfg(feature = "net")]
pub use self::cluster::lists_file::ListsFile;
pub use self::cluster::names::NodeNames;
pub use self::cluster::peer_id::PeerId;
pub use self::cluster::policy::SpacePolicy;
#[cfg(feature = "net")]
pub use self::cluster::policy_files::{Policy, WithPolicy};
pub use self::cluster::ticket::Ticket;
pub(crate) use self::handle::Mode;
pub use self::handle::Store;
pub use self::handle::cached::FeedCounters;
pub use self::inspector::Inspector;
pub use self::inspector::conflicts::Conflict;
pub use self::inspector::groups::PatternGroup;
pub use self::maintenance::Maintenance;
pub use self::observation::Observation;
pub(crate) use self::observation::warn_about_dropped;
pub use self::options::OpenOptions;
pub use self::patterns::Patterns;
pub use self::query::{BeliefHit, Hit, QueryBuilder};
pub use self::retired::Retired;
pub use self::space::Space;
pub(crate) use self::space::timestamped;
pub(crate) use self::threshold::checked_threshold;
pub use self::transport::{Replication, Versions};
pub use self::trash::{Forgotten, HeldBack, Trash};
pub use self::watch::stream::WatchStream;
pub use self::watch::{Change, Watch};
