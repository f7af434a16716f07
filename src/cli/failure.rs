//! The error type of commands, and its mapping to exit codes.

use std::{fmt, io};

use consilience::{Error, ErrorKind, ErrorReason};

use crate::platform::UNREACHABLE_HINT;

/// The exit codes. `consilience --help` explains them.
#[derive(Clone, Copy, PartialEq)]
pub enum Code {
    /// No match, or differences or corruption were found.
    Negative = 1,
    Usage = 2,
    Io = 3,
    NoStore = 10,
    Locked = 11,
    Format = 12,
    Unreachable = 13,
    Invalid = 14,
    /// The space was dropped from this node.
    Dropped = 15,
    Interrupted = 130,
}

/// A failed command. An empty message sets the exit code without printing anything.
pub struct Failure {
    pub code: Code,
    pub message: String,
}

pub type Result<T, E = Failure> = std::result::Result<T, E>;

impl Failure {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
        }
    }
}

/// Fails with exit code 1 unless `condition` holds. Pass an empty `why` if the output already
/// explains the failure.
pub fn ensure(condition: bool, why: impl Into<String>) -> Result<()> {
    require(condition, Code::Negative, why)
}

/// Like [`ensure`], with a specific exit code.
pub fn require(condition: bool, code: Code, why: impl Into<String>) -> Result<()> {
    if condition {
        Ok(())
    } else {
        Err(Failure::new(code, why))
    }
}

pub trait Context<T> {
    /// Prefixes the error message with a description of the attempted operation.
    fn context(self, what: impl fmt::Display) -> Result<T>;
}

impl<T, E: Into<Failure>> Context<T> for Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T> {
        let explain = |Failure { code, message }| Failure::new(code, format!("{what}: {message}"));
        self.map_err(|error| explain(error.into()))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Builds the failure for a store error of the given kind and reason.
fn store_failure(
    kind: ErrorKind,
    reason: Option<ErrorReason>,
    error: &dyn fmt::Display,
) -> Failure {
    let code = match kind {
        _ if reason == Some(ErrorReason::SpaceDropped) => Code::Dropped,
        ErrorKind::NotFound | ErrorKind::Damaged => Code::Negative,
        ErrorKind::NoStore => Code::NoStore,
        ErrorKind::Locked => Code::Locked,
        ErrorKind::Format => Code::Format,
        ErrorKind::Unreachable | ErrorKind::NotConnected | ErrorKind::Timeout => Code::Unreachable,
        ErrorKind::Invalid | ErrorKind::OtherCluster => Code::Invalid,
        _ => Code::Io,
    };
    let is_unreachable = kind == ErrorKind::Unreachable;
    let hint = if is_unreachable { UNREACHABLE_HINT } else { "" };
    Failure::new(code, format!("{error}{hint}"))
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        store_failure(error.kind(), error.reason(), &error)
    }
}

impl From<consilience_memory::Error> for Failure {
    fn from(error: consilience_memory::Error) -> Self {
        let code = match error.kind() {
            consilience_memory::ErrorKind::Store(kind) => {
                return store_failure(kind, error.reason(), &error);
            }
            consilience_memory::ErrorKind::Rejected => Code::Negative,
            consilience_memory::ErrorKind::Usage => Code::Usage,
            consilience_memory::ErrorKind::Unreachable => Code::Unreachable,
            _ => Code::Io,
        };
        Self::new(code, error.to_string())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new(Code::Io, error.to_string())
    }
}

/// A plain message becomes a failure with exit code 1.
impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::new(Code::Negative, message)
    }
}
