//! The boot id and the state of other processes, on Windows.

use std::path::Path;

/// A volatile registry key, which Windows deletes when the user signs out or the system restarts.
const SESSION_KEY: &str = r"Software\consilience-session";

/// Returns an id that changes with each boot and sign-in, or an empty string if there is none.
pub fn boot_id() -> String {
    let read_or_create = || {
        let mut options = windows_registry::CURRENT_USER.options();
        let key = options
            .read()
            .write()
            .create()
            .volatile()
            .open(SESSION_KEY)
            .ok()?;
        if key.get_string("id").is_err() {
            let id = format!("{:016x}", getrandom::u64().ok()?);
            key.set_string("id", id).ok()?;
        }
        key.get_string("id").ok()
    };
    read_or_create().unwrap_or_default()
}

/// Returns the id of the process that has locked a file, if the system reports it.
pub fn locking_process(_path: &Path) -> Option<u32> {
    None
}

/// Windows has no job control that suspends a process.
pub fn is_suspended(_process: u32) -> bool {
    false
}

/// Returns the host name of this machine.
pub fn host_name() -> String {
    std::env::var("COMPUTERNAME")
        .unwrap_or_default()
        .to_lowercase()
}
