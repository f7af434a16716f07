//! Shared memories: stores that the user shares with other people, next to the personal one.
//!
//! One store is one trust boundary. A shared memory is a store of its own with its own key, in the
//! directory `shared/ID` of the personal store. Colleagues never hold another key, so private data
//! does not depend on a filter. The list of attached memories replicates through the personal
//! store, so all of the user's machines attach and detach the same ones.
//!
//! [`SharedMemories`] manages the list and opens the stores. A long-running program also starts a
//! [`Supervisor`], which syncs them with the other members.

mod attachment;
pub(crate) mod authors;
mod bindings;
pub(crate) mod claims;
pub(crate) mod dialer;
mod exposure;
mod list;
mod members;
pub(crate) mod memories;
pub(crate) mod mirrored;
pub(crate) mod names;
pub(crate) mod registry;
pub(crate) mod shared_memory;
mod supervisor;

pub use self::authors::{dump_authors, restore_authors};
#[doc(hidden)]
pub use self::claims::{store_claim, yield_to_server};
pub use self::exposure::{describe_spaces, describe_upload, missed_keys_warning, summarize_spaces};
pub use self::members::{Member, Membership};
pub(crate) use self::memories::select as select_listed;
pub use self::memories::{Listed, Opened, SharedMemories, damaged_files};
pub(crate) use self::names::equal as is_same_name;
pub use self::names::{PERSONAL, check_member_name, check_name, is_personal};
pub use self::shared_memory::SharedMemory;
pub use self::supervisor::{Supervisor, SupervisorOptions};
