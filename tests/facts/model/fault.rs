//! The result of a check.

use std::fmt;

pub type Result<T = ()> = std::result::Result<T, Fault>;

/// Something that the user does not expect.
pub struct Fault {
    /// What went wrong, without any values, so that the shrinker can recognize it.
    pub kind: &'static str,
    pub details: String,
}

impl Fault {
    pub fn new(kind: &'static str) -> Self {
        Self {
            kind,
            details: String::new(),
        }
    }

    pub fn with(mut self, detail: impl fmt::Display) -> Self {
        self.details = format!("{}\n{detail}", self.details);
        self
    }
}

impl<E: std::error::Error> From<E> for Fault {
    fn from(error: E) -> Self {
        Self::new("a call fails").with(error)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.kind, self.details)
    }
}

pub fn ensure(is_expected: bool, otherwise: &'static str) -> Result {
    if is_expected {
        Ok(())
    } else {
        Err(Fault::new(otherwise))
    }
}
