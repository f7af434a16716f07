//! The key of a cluster or a shared store, and the keys that it has replaced.
//!
//! [`Keyring`] reads and writes all of their files. `docs/design/keys.md` has the rules.

mod key_family;
mod keyring;
mod membership;
mod shared_key;

pub use self::key_family::{FamilyKey, KeyId, file_names};
pub use self::keyring::{FolderKey, FormerKey, KeyFileUse, Keyring, NETWORK_KEY};
pub use self::membership::{Membership, PEERS, has_run_node, record_exchange};
pub use self::shared_key::SharedKey;
