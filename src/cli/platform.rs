//! Everything in this package that differs between operating systems: signals, the allocator, the
//! browser and the service manager.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;
pub use system::{
    UNREACHABLE_HINT, browser_file_directory, default_browser, detach, exit_with_parent,
    hand_over_when_suspended, on_termination,
};

/// The service manager of this system.
pub const SERVICE_MANAGER: ServiceManager = if cfg!(windows) {
    ServiceManager::Startup
} else if cfg!(target_os = "macos") {
    ServiceManager::Launchd
} else {
    ServiceManager::Systemd
};

/// The mechanism that starts a program at login.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ServiceManager {
    Systemd,
    Launchd,
    /// The Startup folder of Windows.
    Startup,
}
