//! Detects whether the lock holder, the process that has the store open, is suspended.
//!
//! A suspended lock holder keeps its lock but cannot respond, so callers fail early instead of
//! waiting for a timeout. Its PID comes from the system or from the contents of the `LOCK` file.

use std::fs::File;
use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::platform::{Lock, LockFile, is_suspended, locking_process};

/// Shorter suspensions are ignored, because CPU limiters stop and resume a process repeatedly.
const GRACE_PERIOD: Duration = Duration::from_millis(200);
/// The polling interval during that period.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Fails if the lock holder of the store in `directory` is suspended.
pub fn check(directory: &Path) -> Result<()> {
    check_file(&directory.join("LOCK"))
}

/// Fails if the process that has locked `file` is suspended.
pub fn check_file(file: &Path) -> Result<()> {
    check_process(|| pid_of(file))
}

/// Returns the PID of the lock holder of the store in `directory`, if it is known.
pub fn pid(directory: &Path) -> Option<u32> {
    pid_of(&directory.join("LOCK"))
}

fn pid_of(file: &Path) -> Option<u32> {
    locking_process(file).or_else(|| recorded_pid(file))
}

/// Like [`check`], but never takes the lock, so it is safe to call often. Only effective on systems
/// that report the holder of a lock.
pub fn check_without_locking(directory: &Path) -> Result<()> {
    let file = directory.join("LOCK");
    check_process(|| locking_process(&file))
}

fn check_process(find: impl Fn() -> Option<u32>) -> Result<()> {
    let start = Instant::now();
    while let Some(process) = find().filter(|process| is_suspended(*process)) {
        if start.elapsed() >= GRACE_PERIOD {
            return Err(Error::suspended(process));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Reads the lock holder's PID from the lock file. A lock holder that has only just taken the lock
/// has not written it yet.
fn recorded_pid(file: &Path) -> Option<u32> {
    let file = LockFile::new(File::open(file).ok()?);
    // The PID remains after an exit or a handover, so it only counts while the lock is held.
    if file.try_lock(Lock::Shared).unwrap_or(false) {
        return None;
    }
    io::read_to_string(&*file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn the_recorded_pid_counts_only_while_the_lock_is_held() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("LOCK");
        let lock = LockFile::new(File::create(&path).unwrap());
        assert!(lock.try_lock(Lock::Exclusive).unwrap());
        write!(&*lock, "1234").unwrap();
        assert_eq!(recorded_pid(&path), Some(1234));

        drop(lock);
        assert_eq!(recorded_pid(&path), None);
    }
}
