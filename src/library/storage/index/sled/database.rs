//! A handle to sled 0.34 on which no call waits for a write that has failed.
//!
//! sled buffers its writes, and a flush, a drop or a read of an evicted page waits until the buffer
//! is on disk. A failed write can leave that wait unanswered in two ways:
//!
//! - A page above 128 KiB goes to a file of its own, called a blob. If writing the blob fails, sled
//!   neither releases its place in the buffer nor records the error, so the buffer is never
//!   written. `parts.rs` keeps pages below that size. An index that is being upgraded can have
//!   blobs, so after an error that sled has not recorded, the database is neither called again nor
//!   dropped.
//! - If one thread seals the buffer while another is filling it, sled records a failure to write
//!   the buffer, but wakes no waiter. A watchdog thread does that.

use std::sync::OnceLock;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, mem};

use crate::storage::index::rows::damaged;
use crate::storage::panics::PanicGuard;
use crate::storage::sharing::copy_error;

/// How often the watchdog looks for a failure. sled's own threads wake up as often.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);

/// An open sled database.
pub struct Database {
    db: sled::Db,
    /// An I/O error that sled has returned, but not recorded.
    unrecorded_error: OnceLock<io::Error>,
    /// Declared after `db`, so that its thread drops the last handle to sled.
    _watchdog: Watchdog,
    panics: PanicGuard,
}

/// Stops and joins the watchdog thread on drop.
struct Watchdog(Option<(Sender<()>, JoinHandle<()>)>);

impl Database {
    /// Fails with [`io::ErrorKind::WouldBlock`] if the database is locked.
    pub fn open(config: &sled::Config, panics: PanicGuard) -> io::Result<Self> {
        let db = guard(&panics, || config.open())?;
        Ok(Self {
            _watchdog: Watchdog::start(db.clone())?,
            db,
            unrecorded_error: OnceLock::new(),
            panics,
        })
    }

    /// Runs one operation. All calls to sled, its trees and its iterators must go through here.
    pub fn run<T>(&self, operation: impl FnOnce(&sled::Db) -> sled::Result<T>) -> io::Result<T> {
        if let Some(error) = self.unrecorded_error.get() {
            return Err(copy_error(error));
        }

        guard(&self.panics, || operation(&self.db)).or_else(|error| {
            // After a failed write, whatever looks like damage is a consequence of that failure.
            self.check()?;
            if error.kind() != io::ErrorKind::InvalidData {
                self.unrecorded_error.get_or_init(|| copy_error(&error));
            }
            Err(error)
        })
    }

    /// The position up to which sled has written its log.
    pub fn log_end(&self) -> sled::Lsn {
        self.db.context.pagecache.log.stable_offset() + 1
    }

    /// Fails if sled has failed, which can happen in the background and is permanent.
    pub fn check(&self) -> io::Result<()> {
        match self.unrecorded_error.get() {
            Some(error) => Err(copy_error(error)),
            None => guard(&self.panics, || self.db.context.global_error()),
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // sled flushes on drop. Do it now, while the watchdog runs.
        drop(self.run(|db| db.flush()));
        if self.unrecorded_error.get().is_some() {
            mem::forget(self.db.clone());
        }
    }
}

impl Watchdog {
    fn start(db: sled::Db) -> io::Result<Self> {
        let (stop, stopped) = channel();
        let watch = move || {
            while stopped.recv_timeout(WATCHDOG_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if db.context.global_error().is_err() {
                    // After a recorded failure, a flush only wakes the waiting threads.
                    drop(db.flush());
                }
            }
        };

        let builder = thread::Builder::new().name("consilience-sled".into());
        Ok(Self(Some((stop, builder.spawn(watch)?))))
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            // sled panics if its last sync fails. The panic hook has reported that.
            let _ = thread.join();
        }
    }
}

/// The error for a database that is open already.
pub fn locked() -> io::Error {
    io::Error::new(
        io::ErrorKind::WouldBlock,
        "another process has the store open",
    )
}

/// Recognizes the error codes of a lock conflict on Unix and on Windows.
fn is_lock_conflict(message: &str) -> bool {
    message.contains("could not acquire lock")
        && (message.contains("WouldBlock") || message.contains("code: 33,"))
}

/// Turns a panic or an error of sled into an I/O error.
fn guard<T>(panics: &PanicGuard, run: impl FnOnce() -> sled::Result<T>) -> io::Result<T> {
    match panics.run(run) {
        Some(Ok(result)) => Ok(result),
        // sled reports a locked database only in the text of its error.
        Some(Err(sled::Error::Io(error))) if is_lock_conflict(&error.to_string()) => Err(locked()),

        // sled's files don't match each other, which a rebuild fixes.
        Some(Err(sled::Error::Io(error))) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(damaged("a sled file is truncated"))
        }
        Some(Err(error @ (sled::Error::Corruption { .. } | sled::Error::ReportableBug(_)))) => {
            Err(damaged(error))
        }
        // The files were written with other settings, such as the segment size of disk format 1.
        Some(Err(error @ sled::Error::Unsupported(_))) => Err(damaged(error)),

        // sled's own message is not meant for users.
        Some(Err(sled::Error::Io(error))) => Err(io::Error::new(
            error.kind(),
            format!("index: {}", error.kind()),
        )),
        Some(Err(error)) => Err(io::Error::other(format!("index: {error}"))),
        None => Err(damaged("sled panicked")),
    }
}
