//! Console events and the browser on Windows.

use std::env;
use std::os::windows::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Appended to the error for an unreachable peer.
pub const UNREACHABLE_HINT: &str = "";

/// Calls `end` on Ctrl-C and Ctrl-Break. Closing the console window may end the process first.
pub fn on_termination(end: impl FnMut() + Send + 'static) -> Result<(), ctrlc::Error> {
    ctrlc::set_handler(end)
}

/// Windows does not give an orphan a new parent, so this has no effect.
pub fn exit_with_parent() {}

/// Windows has no job control that suspends a process.
pub fn hand_over_when_suspended() {}

/// Returns the command that opens an HTML file in the default browser. Unlike `cmd /c start`, it
/// does not interpret characters such as `&` in the path.
pub fn default_browser(page: &Path) -> Command {
    let mut command = Command::new("rundll32");
    command.arg("url.dll,FileProtocolHandler").arg(page);
    command
}

/// Returns a directory for temporary files that the browser can read.
pub fn browser_file_directory() -> PathBuf {
    env::temp_dir()
}

/// Keeps Ctrl-C in this console from reaching the process that `command` starts.
pub fn detach(command: &mut Command) {
    const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
    command.creation_flags(CREATE_NEW_PROCESS_GROUP);
}
