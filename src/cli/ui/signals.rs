//! Signal handling: graceful shutdown, and cleanup after Ctrl-C.

use std::path::PathBuf;
use std::process;

use consilience_memory::support::files::remove;

use super::terminal::say;
use crate::failure::{Code, Failure, Result};
use crate::platform;

/// Calls `end` when the user or the system asks the process to stop.
pub fn on_termination(end: impl FnMut() + Send + 'static) -> Result<()> {
    platform::on_termination(end)
        .map_err(|error| Failure::new(Code::Io, format!("cannot handle signals: {error}")))
}

/// Installs a handler that, on interruption, removes the `unfinished` file, prints `message` and
/// exits.
pub fn explain_interruption(message: String, unfinished: Option<PathBuf>) {
    // Ctrl-C still ends the process if the handler cannot be installed.
    let _ = on_termination(move || {
        drop(unfinished.as_deref().map(remove));
        say!("interrupted: {message}");
        process::exit(Code::Interrupted as i32);
    });
}
