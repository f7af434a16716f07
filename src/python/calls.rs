//! Calls into the library with the GIL released, so that other Python threads keep running.

use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use consilience::Error;
use pyo3::prelude::*;

use crate::errors::{Failure, invalid, raise};
use crate::process::lock;
use crate::worker;

/// How often a waiting thread checks for Ctrl-C.
pub const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The notes for a `KeyboardInterrupt`, by the state of the interrupted call.
struct InterruptNotes {
    completed: &'static str,
    failed: &'static str,
    running: &'static str,
}

const WRITE_NOTES: InterruptNotes = InterruptNotes {
    completed: "The write completed before the interrupt.",
    failed: "Nothing was stored.",
    running: "The write continues in the background unless the process exits.",
};

const DROP_NOTES: InterruptNotes = InterruptNotes {
    completed: "The drop completed before the interrupt.",
    failed: "The drop failed before the interrupt.",
    running: "The drop continues in the background unless the node stops.",
};

pub fn seconds(timeout: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(timeout).map_err(|error| invalid(error.to_string()))
}

/// Runs a fast call with the GIL released.
pub fn detached<T: Send, E: Failure>(call: impl FnOnce() -> Result<T, E> + Send) -> PyResult<T> {
    Python::attach(|py| py.detach(call)).map_err(raise)
}

/// Runs a potentially slow call. Ctrl-C interrupts the wait, but the call keeps running.
pub fn wait<T: Send + 'static, E: Failure>(
    call: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> PyResult<T> {
    wait_for(call, None)
}

/// Like [`wait`], for writes. After Ctrl-C, the exception reports whether anything was written.
pub fn write<T: Send + 'static, E: Failure>(
    call: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> PyResult<T> {
    wait_for(call, Some(&WRITE_NOTES))
}

/// Like [`wait`], for dropping a space. After Ctrl-C, the exception reports the state of the drop.
pub fn wait_for_drop(call: impl FnOnce() -> Result<(), Error> + Send + 'static) -> PyResult<()> {
    wait_for(call, Some(&DROP_NOTES))
}

fn wait_for<T: Send + 'static, E: Failure>(
    call: impl FnOnce() -> Result<T, E> + Send + 'static,
    notes: Option<&InterruptNotes>,
) -> PyResult<T> {
    let (sender, answer) = mpsc::channel();
    if let Err(job) = worker::run(Box::new(move || drop(sender.send(call())))) {
        Python::attach(|py| py.detach(job));
    }
    let answer = Mutex::new(answer);
    Python::attach(|py| {
        loop {
            let received = py.detach(|| lock(&answer).recv_timeout(SIGNAL_CHECK_INTERVAL));
            if let Err(interrupt) = py.check_signals() {
                if let Some(notes) = notes {
                    let note = match received {
                        Ok(Ok(_)) => notes.completed,
                        Ok(Err(_)) => notes.failed,
                        Err(_) => notes.running,
                    };
                    interrupt.value(py).call_method1("add_note", (note,))?;
                }
                return Err(interrupt);
            }
            match received {
                Ok(result) => return result.map_err(raise),
                Err(RecvTimeoutError::Timeout) => {}
                Err(_) => return Err(invalid("the call panicked")),
            }
        }
    })
}
