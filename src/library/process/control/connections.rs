//! The connections of the control server, and their limits.
//!
//! Each connection occupies a thread and two file descriptors. Watchers wait on theirs, so they
//! have a limit of their own, beyond which they poll. That always leaves [`CALLS_MAX`] connections
//! for calls that end by themselves.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result};
use crate::platform::{Stream, open_files_max};

const CALLS_MAX: usize = 64;
/// Each waiting watcher occupies a thread, so further ones poll.
const WATCHERS_MAX: usize = 1024;
/// A client that has been idle for this long is considered finished.
const IDLE_THRESHOLD: Duration = Duration::from_millis(50);
/// How long a new connection is kept for its first call, which its client would not repeat.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// At the limit, how long a new connection waits for a call to end.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);

/// The most watchers that may wait. They get a quarter of the file descriptors.
fn watchers_max() -> usize {
    WATCHERS_MAX.min(open_files_max() / 8)
}

/// Open connections by number.
#[derive(Clone, Default)]
pub struct Connections(Arc<Mutex<BTreeMap<u64, Connection>>>);

struct Connection {
    /// When the connection became idle, or `None` while a call is running.
    idle: Option<Instant>,
    /// Whether the last call waited for changes. Watchers never finish, so closing ignores them.
    is_watching: bool,
    has_called: bool,
    stream: Stream,
}

impl Connection {
    /// Returns since when the connection has been idle, if it may be closed.
    fn evictable_since(&self) -> Option<Instant> {
        self.idle
            .filter(|since| self.has_called || since.elapsed() > FIRST_CALL_TIMEOUT)
    }
}

impl Connections {
    /// Registers a connection. At the limit, evicts the connection that has been idle longest.
    /// Fails if none becomes idle in time.
    pub fn add(&self, number: u64, stream: &Stream) -> Result<()> {
        let limit = CALLS_MAX + watchers_max();
        let busy = |why: String| {
            let message = format!("too many processes are using this store ({why})");
            Error::new(ErrorKind::Busy, message)
        };
        let start = Instant::now();
        while !self.shrink_below(limit) {
            if start.elapsed() > ADMISSION_TIMEOUT {
                return Err(busy(format!("the limit is {limit} connections")));
            }
            sleep(Duration::from_millis(1));
        }

        let connection = Connection {
            idle: Some(Instant::now()),
            is_watching: false,
            has_called: false,
            stream: stream
                .try_clone()
                .map_err(|error| busy(error.to_string()))?,
        };
        lock(&self.0).insert(number, connection);
        Ok(())
    }

    /// Evicts a connection if there are `limit`. Returns whether there are fewer now.
    fn shrink_below(&self, limit: usize) -> bool {
        let mut connections = lock(&self.0);
        let idle = connections
            .iter()
            .filter_map(|(number, connection)| Some((connection.evictable_since()?, *number)));
        if connections.len() >= limit
            && let Some((_, longest)) = idle.min()
            && let Some(Connection { stream, .. }) = connections.remove(&longest)
        {
            stream.disconnect();
        }
        connections.len() < limit
    }

    pub fn remove(&self, number: u64) {
        lock(&self.0).remove(&number);
    }

    /// Marks a connection as busy. Returns whether it belongs to a watcher that may wait.
    pub fn begin_call(&self, number: u64, is_watching: bool) -> bool {
        let mut connections = lock(&self.0);
        if let Some(connection) = connections.get_mut(&number) {
            connection.idle = None;
            connection.is_watching = is_watching;
            connection.has_called = true;
        }
        let waiting = connections
            .values()
            .filter(|other| other.is_watching && other.idle.is_none());
        is_watching && waiting.count() <= watchers_max()
    }

    pub fn end_call(&self, number: u64) {
        if let Some(connection) = lock(&self.0).get_mut(&number) {
            connection.idle = Some(Instant::now());
        }
    }

    /// Closes the connections that are waiting for a call. If this process is suspended after it
    /// has handed over the store, their clients would otherwise wait for it until they time out.
    pub fn disconnect_idle(&self) {
        let mut connections = lock(&self.0);
        for (number, connection) in mem::take(&mut *connections) {
            if connection.idle.is_some() {
                connection.stream.disconnect();
            } else {
                connections.insert(number, connection);
            }
        }
    }

    /// Whether any client is likely to make another call soon.
    pub fn are_in_use(&self) -> bool {
        let is_in_use = |connection: &Connection| {
            !connection.is_watching
                && connection
                    .idle
                    .is_none_or(|since| since.elapsed() < IDLE_THRESHOLD)
        };
        lock(&self.0).values().any(is_in_use)
    }
}
