//! Signals, the allocator and the browser on Linux and macOS.

use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::time::Duration;
use std::{env, thread};

use consilience::Store;
use consilience_memory::support::without_locks;
use nix::sys::signal::{SigSet, Signal, raise};

const IS_MACOS: bool = cfg!(target_os = "macos");

/// Appended to the error for an unreachable peer.
pub const UNREACHABLE_HINT: &str = if IS_MACOS { LOCAL_NETWORK } else { "" };
/// A hint appended to errors about unreachable peers on macOS.
const LOCAL_NETWORK: &str = ". macOS may be blocking local network access: in System Settings > \
    Privacy & Security > Local Network, allow the app that started this program, or consilience \
    itself if it runs as a service";

/// Calls `end` on SIGINT, SIGTERM and SIGHUP. If SIGHUP was already ignored, as under `nohup`, it
/// stays ignored.
pub fn on_termination(end: impl FnMut() + Send + 'static) -> Result<(), ctrlc::Error> {
    let old = set_hangup(libc::SIG_IGN);
    let result = ctrlc::set_handler(end);
    if old == libc::SIG_IGN || result.is_err() {
        set_hangup(old);
    }
    result
}

/// Makes this process exit within a second after its parent has.
pub fn exit_with_parent() {
    let parent = parent_id();
    let watch = move || {
        while parent_id() == parent {
            thread::sleep(Duration::from_secs(1));
        }
        process::exit(0);
    };
    // Without the thread, the process only runs until it is done.
    let _ = thread::Builder::new().spawn(watch);
}

/// Sets the SIGHUP handler and returns the previous one.
fn set_hangup(handler: libc::sighandler_t) -> libc::sighandler_t {
    // SAFETY: the handler is `SIG_IGN` or one that was installed before.
    #[allow(unsafe_code)]
    unsafe {
        libc::signal(libc::SIGHUP, handler)
    }
}

/// Hands this process's stores over to other processes while Ctrl-Z suspends it. Must be called
/// before other threads start, so that they inherit the signal mask.
pub fn hand_over_when_suspended() {
    let suspension = SigSet::from(Signal::SIGTSTP);
    let wait = move || {
        while suspension.wait().is_ok() {
            // The signal stays pending until it is unblocked below. If the process is continued
            // before then, the kernel discards it.
            let _ = raise(Signal::SIGTSTP);
            without_locks(|| {
                Store::hand_over_all(|| {
                    let _ = suspension.thread_unblock();
                    let _ = suspension.thread_block();
                });
            });
        }
    };
    // Threads started later inherit the mask. If this setup fails, Ctrl-Z suspends the process
    // immediately.
    let is_blocked = suspension.thread_block().is_ok();
    if is_blocked
        && thread::Builder::new()
            .name("consilience-stop".into())
            .spawn(wait)
            .is_err()
    {
        let _ = suspension.thread_unblock();
    }
}

/// Returns the command that opens an HTML file in the default browser.
pub fn default_browser(page: &Path) -> Command {
    let mut command = Command::new(if IS_MACOS { "open" } else { "xdg-open" });
    command.arg(page);
    command
}

/// Returns a directory for temporary files that the browser can read.
///
/// A browser that is installed as a snap, as on Ubuntu, has a `/tmp` of its own and cannot read
/// hidden directories. The home directory is therefore used if the user has run a snap.
pub fn browser_file_directory() -> PathBuf {
    let home = env::home_dir().filter(|home| home.join("snap").is_dir());
    home.unwrap_or_else(env::temp_dir)
}

/// Keeps Ctrl-C in this terminal from reaching the process that `command` starts.
pub fn detach(command: &mut Command) {
    command.process_group(0);
}
