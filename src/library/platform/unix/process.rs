//! The boot id and the state of other processes, on Linux and macOS.
//!
//! Linux has all of this in `/proc`. Where that is missing, as on macOS, other sources are used.

use std::fs;
use std::path::Path;
use std::process::Command;

/// Returns an id that changes with each boot, or an empty string if there is none.
#[cfg(not(target_vendor = "apple"))]
pub fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().into()
}

/// Returns an id that changes with each boot, or an empty string if there is none.
#[cfg(target_vendor = "apple")]
pub fn boot_id() -> String {
    use sysctl::{Ctl, Sysctl};

    let id = Ctl::new("kern.bootsessionuuid").and_then(|control| control.value_string());
    id.unwrap_or_default()
}

/// Returns the id of the process that has locked a file, if the system reports it.
#[cfg(target_os = "linux")]
pub fn locking_process(path: &Path) -> Option<u32> {
    use rustix::fs::{major, minor};

    let file = super::file::path_info(path).ok()?;
    let file_id = format!(
        "{:02x}:{:02x}:{}",
        major(file.device),
        minor(file.device),
        file.inode
    );
    let locks = fs::read_to_string("/proc/locks").ok()?;
    // 1: FLOCK  ADVISORY  WRITE 1234 fe:00:5325588 0 EOF
    let mut locks = locks
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    locks.find(|lock| lock.get(5) == Some(&&*file_id))?[4]
        .parse()
        .ok()
}

/// Returns the id of the process that has locked a file, if the system reports it.
#[cfg(not(target_os = "linux"))]
pub fn locking_process(_path: &Path) -> Option<u32> {
    None
}

/// Whether a process has been stopped by a signal, such as that of Ctrl-Z.
pub fn is_suspended(process: u32) -> bool {
    let state = if Path::new("/proc/self/stat").exists() {
        state_from_proc(process)
    } else {
        state_from_ps(process)
    };
    state.trim_ascii_start().starts_with(b"T")
}

/// Returns `/proc/<pid>/stat` from the state field on.
fn state_from_proc(process: u32) -> Vec<u8> {
    // 1234 (name of the program) T 1 …
    let fields = fs::read(format!("/proc/{process}/stat")).unwrap_or_default();
    let after_name = fields.rsplit(|byte| *byte == b')').next();
    after_name.unwrap_or_default().to_vec()
}

fn state_from_ps(process: u32) -> Vec<u8> {
    let ps = Command::new("ps")
        .args(["-o", "state=", "-p", &process.to_string()])
        .output();
    ps.map_or_default(|ps| ps.stdout)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::platform::{Lock, try_lock};

    #[test]
    fn a_stopped_process_is_detected_with_and_without_proc() {
        let mut sleep = Command::new("sleep").arg("600").spawn().unwrap();
        let id = sleep.id();
        assert!(!is_suspended(id));

        let stop = Command::new("kill")
            .args(["-STOP", &id.to_string()])
            .status();
        assert!(stop.unwrap().success());
        while !state_from_ps(id).trim_ascii_start().starts_with(b"T") {}
        assert!(is_suspended(id));

        sleep.kill().unwrap();
        sleep.wait().unwrap();
    }

    #[test]
    fn linux_reports_the_holder_of_a_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("LOCK");
        let file = File::create(&path).unwrap();
        assert_eq!(locking_process(&path), None);

        assert!(try_lock(&file, Lock::Exclusive).unwrap());
        let expected = cfg!(target_os = "linux").then(std::process::id);
        assert_eq!(locking_process(&path), expected);
    }
}

/// Returns the host name of this machine.
pub fn host_name() -> String {
    read_host_name("/etc/hostname")
}

/// Reads the host name from a file. Falls back to `uname`, because macOS has no such file.
fn read_host_name(file: &str) -> String {
    match std::fs::read_to_string(file).unwrap_or_default().trim() {
        "" => rustix::system::uname().nodename().to_string_lossy().into(),
        name => name.into(),
    }
}

#[test]
fn host_name_falls_back_to_uname() {
    assert_ne!(read_host_name("/does/not/exist"), "");
}
