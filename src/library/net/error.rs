//! Errors that several parts of the network return.

use std::fmt::Display;

use crate::error::{Error, ErrorKind};

pub fn cannot_start(cause: impl Display) -> Error {
    let message = format!("the network cannot start: {cause}");
    Error::new(ErrorKind::Storage, message)
}

pub fn invalid(message: impl Display) -> Error {
    Error::new(ErrorKind::Invalid, message.to_string())
}

pub fn own_peer() -> Error {
    invalid("this is the name or id of this node; name another peer")
}

/// The message of the innermost cause of an error.
pub fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
