//! The error type of this crate.

use std::{error, fmt, io};

/// The result of an operation on memories.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation. The message is written for users and assistants, and [`Error::kind`]
/// classifies it so that a program can react.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Box<dyn error::Error + Send + Sync>>,
}

/// The category of an [`Error`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request matches nothing, is ambiguous, or has content that cannot be accepted.
    Rejected,
    /// A required value is blank, or the options cannot be used together.
    Usage,
    /// A file or connection cannot be read or written.
    Io,
    /// The store failed.
    Store(consilience::ErrorKind),
    /// The server of a download or a remote cannot be reached, or answers with an error.
    Unreachable,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            source: None,
        }
    }

    pub(crate) fn with_source(
        kind: ErrorKind,
        source: impl error::Error + Send + Sync + 'static,
    ) -> Self {
        Self {
            kind,
            message: source.to_string(),
            source: Some(Box::new(source)),
        }
    }

    /// Appends what to do about the error to its message.
    pub(crate) fn with_hint(mut self, hint: &str) -> Self {
        self.message = format!("{}: {hint}", self.message);
        self
    }

    /// Returns the category of this error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the specific condition behind an error of the store, if it is known.
    pub fn reason(&self) -> Option<consilience::ErrorReason> {
        let source = self.source.as_ref()?;
        source.downcast_ref::<consilience::Error>()?.reason()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl error::Error for Error {
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        Some(self.source.as_deref()?)
    }
}

impl From<consilience::Error> for Error {
    fn from(error: consilience::Error) -> Self {
        Self::with_source(ErrorKind::Store(error.kind()), error)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::with_source(ErrorKind::Io, error)
    }
}

/// A plain message becomes an error of the kind [`ErrorKind::Rejected`].
impl From<String> for Error {
    fn from(message: String) -> Self {
        Self::new(ErrorKind::Rejected, message)
    }
}

/// Fails with [`ErrorKind::Rejected`] unless `condition` holds.
pub fn ensure(condition: bool, message: impl Into<String>) -> Result<()> {
    require(condition, ErrorKind::Rejected, message)
}

/// Like [`ensure`], with a specific kind.
pub fn require(condition: bool, kind: ErrorKind, message: impl Into<String>) -> Result<()> {
    if condition {
        Ok(())
    } else {
        Err(Error::new(kind, message))
    }
}

pub trait Context<T> {
    /// Prefixes the error message with a description of the attempted operation.
    fn context(self, what: impl fmt::Display) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T> {
        self.map_err(|error| {
            let mut error: Error = error.into();
            error.message = format!("{what}: {}", error.message);
            error
        })
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use super::*;

    #[test]
    fn context_keeps_the_kind_and_the_source() {
        let result: io::Result<()> = Err(io::Error::other("disk full"));
        let error = result.context("notes.md").unwrap_err();
        assert_eq!(error.to_string(), "notes.md: disk full");
        assert_eq!(error.kind(), ErrorKind::Io);
        assert!(error.source().unwrap().is::<io::Error>());
    }
}
