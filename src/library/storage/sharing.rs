//! Sharing errors between threads.

use std::io;

/// Copies the kind and the message of an error that is reported more than once.
pub fn copy_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
