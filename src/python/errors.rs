//! Maps library errors to exceptions, such as `ErrorKind::Locked` to `consilience.LockedError`.

use std::ffi::CString;
use std::fmt::Display;

use consilience::{ErrorKind, ErrorReason};
use pyo3::exceptions::PyUserWarning;
use pyo3::prelude::*;
use pyo3::types::PyType;

/// An error of the store or of the memory.
pub trait Failure: Display + Send + 'static {
    /// Returns the kind that selects the class of the exception, and its `reason` attribute.
    fn classify(&self) -> (ErrorKind, Option<ErrorReason>);
}

impl Failure for consilience::Error {
    fn classify(&self) -> (ErrorKind, Option<ErrorReason>) {
        (self.kind(), self.reason())
    }
}

impl Failure for consilience_memory::Error {
    fn classify(&self) -> (ErrorKind, Option<ErrorReason>) {
        let kind = match self.kind() {
            consilience_memory::ErrorKind::Store(kind) => kind,
            consilience_memory::ErrorKind::Io => ErrorKind::Storage,
            consilience_memory::ErrorKind::Unreachable => ErrorKind::Unreachable,
            _ => ErrorKind::Invalid,
        };
        (kind, self.reason())
    }
}

#[allow(clippy::needless_pass_by_value)] // for map_err
pub fn raise(error: impl Failure) -> PyErr {
    let (kind, reason) = error.classify();
    if kind == ErrorKind::NotConnected {
        let message = "this store is not connected to any peers: call `connect` or `join`";
        return exception("NotConnectedError", message.into());
    }

    let raised = exception(&format!("{kind:?}Error"), error.to_string());
    let Some(reason) = reason else {
        return raised;
    };
    let result = Python::attach(|py| raised.value(py).setattr("reason", reason.as_str()));
    result.err().unwrap_or(raised)
}

/// Issues a `UserWarning` at the caller's line. Fails if the program treats warnings as errors.
pub fn warn(message: &str) -> PyResult<()> {
    let message = CString::new(message.replace('\0', ""))?;
    Python::attach(|py| PyErr::warn(py, &py.get_type::<PyUserWarning>(), &message, 1))
}

/// Warns about whatever an erasure has left, and returns whether the erasure is complete.
pub fn report_erasure(erased: &consilience_memory::Erased) -> PyResult<bool> {
    for message in &erased.messages {
        warn(message)?;
    }
    Ok(erased.is_complete())
}

pub fn not_found(message: impl Into<String>) -> PyErr {
    exception("NotFoundError", message.into())
}

pub fn invalid(message: impl Into<String>) -> PyErr {
    exception("InvalidError", message.into())
}

/// Creates an exception of the class `name` in `errors.py`.
pub fn exception(name: &str, message: String) -> PyErr {
    Python::attach(|py| {
        let class = py.import("consilience.errors").and_then(|errors| {
            // Later versions of the library may add error kinds.
            Ok(errors
                .getattr(name)
                .or_else(|_| errors.getattr("Error"))?
                .cast_into::<PyType>()?)
        });
        class.map_or_else(|error| error, |class| PyErr::from_type(class, (message,)))
    })
}
