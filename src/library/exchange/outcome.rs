//! What an exchange reports.

use std::collections::BTreeMap;

use consilience_crdt::model::SpaceName;

use crate::store::Versions;

/// The outcome of one exchange.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Exchanged {
    /// The number of new changes applied to the store.
    pub received: u64,
    /// The number of new changes written to the shared folder.
    pub written: u64,
    /// For each exchanged space, including hidden ones, the changes that both sides now have.
    pub versions: BTreeMap<SpaceName, Versions>,
    /// For each space in the folder that was not exchanged, the changes that its files provide.
    pub skipped: BTreeMap<SpaceName, Versions>,
    /// The number of this cluster's files in the shared folder after the exchange.
    pub files: usize,
    /// The total size of those files, in bytes.
    pub bytes: u64,
    /// Human-readable descriptions of non-fatal problems.
    pub problems: Vec<String>,
    /// Whether files were deleted that may hold erased data, or that a replaced key decrypts.
    /// Whoever keeps a history of the folder must delete them there too.
    pub has_purged: bool,
    /// Whether another node has replaced the key, in which case nothing is exchanged. The only
    /// entry of `problems` then says what to do.
    pub has_outdated_key: bool,
}
