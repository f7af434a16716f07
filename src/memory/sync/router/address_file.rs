//! Passes the public address of the router from `serve --router` to `invite`.
//!
//! The address is in a file in the store directory, which a killed process leaves behind. To tell
//! a live address from a stale one, the publisher holds a lock on a second file.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use consilience::Store;
use consilience::platform::{self, Lock, LockFile};

use super::upnp::LEASE;

const ADDRESS_FILE: &str = "router.address";
const LOCK_FILE: &str = "router.lock";

/// The publishing side. Dropping it withdraws the address.
pub struct AddressFile {
    directory: PathBuf,
    _lock: LockFile,
}

impl AddressFile {
    /// Marks this process as the publisher, and discards the address of a killed one.
    pub fn claim(directory: &Path) -> io::Result<Self> {
        let lock = platform::open_store_file(
            File::options().read(true).write(true),
            &directory.join(LOCK_FILE),
        )
        .map(LockFile::new)?;
        if !is_locked(&lock) {
            let _ = fs::remove_file(directory.join(ADDRESS_FILE));
        }
        // Another process may hold the exclusive lock for a moment, to test for a publisher.
        platform::unlock(&lock);
        while !lock.try_lock(Lock::Shared)? {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(Self {
            directory: directory.into(),
            _lock: lock,
        })
    }

    /// Publishes an address. A concurrent reader sees the old one or the new one.
    pub fn write(&self, address: &str) -> io::Result<()> {
        let path = self.directory.join(ADDRESS_FILE);
        let temporary = path.with_extension("new");
        platform::write_store_file(&temporary, address)?;
        platform::rename(&temporary, &path)
    }

    /// Withdraws the address, if there is one.
    pub fn clear(&self) {
        let _ = fs::remove_file(self.directory.join(ADDRESS_FILE));
    }
}

impl Drop for AddressFile {
    fn drop(&mut self) {
        self.clear();
        let _ = fs::remove_file(self.directory.join(LOCK_FILE));
    }
}

/// Returns the multiaddress that a running `serve --router` keeps forwarded to this store.
pub fn public_address(store: &Store, directory: &Path) -> Option<String> {
    // If this process has the store open, no `serve` is running.
    if !store.is_attached() {
        return None;
    }
    let lock = File::open(directory.join(LOCK_FILE)).ok()?;
    if !is_locked(&LockFile::new(lock)) {
        return None;
    }

    // Every renewal rewrites the file, so an old one means that the lease has ended.
    let path = directory.join(ADDRESS_FILE);
    let age = fs::metadata(&path)
        .ok()?
        .modified()
        .ok()?
        .elapsed()
        .unwrap_or_default();
    if age.as_secs() > u64::from(LEASE) {
        return None;
    }
    fs::read_to_string(path)
        .ok()
        .filter(|address| !address.is_empty())
}

/// Whether another process has locked the file. If not, `file` now holds the exclusive lock.
fn is_locked(file: &LockFile) -> bool {
    !file.try_lock(Lock::Exclusive).unwrap_or(false)
}
