//! Calls of the library, while other threads can use Python.

use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use consilience::Error;
use pyo3::prelude::*;

use crate::errors::{invalid, raise};
use crate::process::lock;

/// How often a waiting thread looks whether Ctrl-C was pressed.
pub const CHECK: Duration = Duration::from_millis(50);

pub fn seconds(timeout: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(timeout).map_err(|error| invalid(error.to_string()))
}

/// Calls something that ends soon.
pub fn detached<T: Send>(call: impl FnOnce() -> Result<T, Error> + Send) -> PyResult<T> {
    Python::attach(|py| py.detach(call)).map_err(raise)
}

/// Calls something that can take long. Ctrl-C ends the wait, but not the call.
pub fn wait<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> PyResult<T> {
    wait_for(call, false)
}

/// As [`wait`]. If Ctrl-C ends the wait, the exception says whether the call has written something.
pub fn write<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> PyResult<T> {
    wait_for(call, true)
}

fn wait_for<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, Error> + Send + 'static,
    is_write: bool,
) -> PyResult<T> {
    let (sender, answer) = mpsc::channel();
    thread::spawn(move || sender.send(call()));
    let answer = Mutex::new(answer);
    Python::attach(|py| {
        loop {
            let received = py.detach(|| lock(&answer).recv_timeout(CHECK));
            if let Err(interrupt) = py.check_signals() {
                let note = match received {
                    Ok(Ok(_)) => "Everything was stored before.",
                    Ok(Err(_)) => "Nothing was stored.",
                    Err(_) => "The store still writes, and goes on while this process lives.",
                };
                if is_write {
                    interrupt.value(py).call_method1("add_note", (note,))?;
                }
                return Err(interrupt);
            }
            match received {
                Ok(result) => return result.map_err(raise),
                Err(RecvTimeoutError::Timeout) => {}
                Err(_) => return Err(invalid("the call has panicked")),
            }
        }
    })
}
