//! The claims with which a server keeps assistants from running its nodes with their defaults.

use std::path::Path;
use std::sync::Arc;

use consilience::Claim;

/// The claim on the store in `directory`.
pub fn store_claim(directory: &Path) -> Arc<Claim> {
    Arc::new(Claim::new(directory.join("CLAIM")))
}

/// The claim on all present and future shared memories of the personal store in `directory`.
pub fn shared_claim(directory: &Path) -> Arc<Claim> {
    Arc::new(Claim::new(directory.join("CLAIM-shared")))
}

/// How a process treats claims.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Has settings of its own, and claims its stores.
    Server,
    /// Has the default settings, and leaves claimed stores alone.
    Guest,
}
