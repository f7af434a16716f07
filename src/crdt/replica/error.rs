//! The errors of a replica.

use std::io;

use crate::model::codec::Malformed;
use crate::model::{Invalid, PatternId};

/// An error from a replica operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The storage failed, and the change may or may not have been stored. The replica must be
    /// reopened before the next change.
    #[error("storage: {0}")]
    Storage(#[from] io::Error),
    /// The stored entries of a pattern cannot be read. A peer may restore them.
    #[error(
        "pattern \"{0}\" is damaged: sync with a peer that has it, load a backup, or accept the loss"
    )]
    Lost(PatternId),
    /// A change contains a value that is not allowed.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// An event or message is too long, or is not in a form that this version writes.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// A peer violated the sync protocol.
    #[error("the peer sent {0}")]
    Unexpected(&'static str),
    /// A [`Client`](super::Client) or [`Server`](super::Server) was used with a replica that has
    /// since been dropped.
    #[error("the space was dropped and added again while it was being read: try again")]
    Replaced,
}

/// The result of a replica operation, whose error type defaults to [`Error`](enum@Error).
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Converts a corruption error (`InvalidData`) to `Ok(None)`, and passes other errors through.
pub fn unless_damaged<T>(result: Result<T, impl Into<Error>>) -> Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(Error::Storage(error)) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        result => result.map(Some),
    }
}
