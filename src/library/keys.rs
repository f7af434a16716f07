//! The key of a cluster or a shared store, and the keys that it has replaced.
//!
//! [`Keyring`] reads and writes all of their files. `docs/design/keys.md` has the reasons.
//!
//! A store has one key, for its peers and its remotes. It adopts the key in a node's key file.
//!
//! The same rules hold for personal and shared keys, and for folders and git. `key_family.rs`
//! defines families, generations and rivals, and `exchange/announcements.rs` applies them to a
//! folder.
//!
//! 1. **Announce.** Each exchange, even by a stopped store, leaves an announcement, which is the
//!    empty file `gen-GENERATION-KEYID-TAG`. The tag is keyed BLAKE3 of both fields, under a key
//!    derived from the family secret. Announcements with wrong tags are ignored.
//! 2. **Stop.** A store saves the announcements of the two highest rivals, and exchanges no data
//!    with any remote until neither is a rival of its current key. Meanwhile it publishes no keys
//!    of shared memories. Network peers are exempt.
//! 3. **Rotate past the rival.** The new generation exceeds those of the store and its rivals.
//! 4. **Never go back.** Within a family, a personal store takes another key only if its generation
//!    is higher, or the key comes from a key file. Shared keys merge.
//! 5. **Clean up.** Files of lower generations and of the store's former keys are deleted, and
//!    announcements stay. A personal store refuses a remote that has files of other families, but
//!    no file or announcement of its family.
//! 6. **A configuration can be rolled back.** A node refuses a key from a key file that it has
//!    replaced, or that precedes its own. A key file also cannot undo `leave`, or take the store
//!    out of a cluster that it has joined by ticket, or away from remotes that have never used the
//!    file's key. `join --accept-key` lifts this rule for one key, until the key next changes.
//! 7. **A store can be rolled back,** along with its records. A copy therefore syncs with nothing
//!    until it is released: see `hold.rs`.
//!
//! The family secret only identifies the family and authenticates announcements. Key ids,
//! pseudonyms, gossip topics and all encryption keys are derived from the whole key. `leave` starts
//! a new family.

mod files;
mod hold;
mod key_family;
mod keyring;
mod membership;
mod shared_key;

pub use self::files::{LAST_EXCHANGE, NETWORK_KEY, PEERS, has_run_node, record_exchange};
pub use self::hold::{check_released, hold, release};
pub use self::key_family::{FamilyKey, KeyId, file_names};
pub use self::keyring::{FolderKey, FormerKey, KeyFileUse, Keyring};
pub use self::membership::Membership;
pub use self::shared_key::SharedKey;
