//! The clock, the randomness and the size limits of a store, which a simulation can replace.
//!
//! A replacement applies to one thread, and to the threads that a store starts from it. Without the
//! feature `internals`, nothing can be replaced. Keys and nonces never come from here.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;
use std::time::SystemTime;

#[cfg(feature = "internals")]
use consilience_crdt::model::SampleLimits;
#[cfg(feature = "internals")]
use consilience_crdt::replica::{Rule, without};

/// A size that tests lower, so that little data reaches the code for large stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    /// The bytes after which the log starts a new file.
    LogFile,
    /// The bytes of a record in the log, which limit a merged pattern.
    Record,
    /// The bytes of a file in a shared folder, before compression.
    SharedFile,
    /// The bytes of memory from which a pattern is divided into blocks.
    SmallPattern,
    /// The pairs after which a block is sealed, and the records above which a row is split.
    Block,
    /// The episodes above which a pattern is sampled in memory, and has none in the search index.
    LargePattern,
    /// The episodes in the sample of a belief.
    Sample,
    /// The episodes after which a feed starts a continuation.
    Continuation,
    /// The bytes of large patterns above which closing does not copy the index.
    CopiedIndex,
    /// The bytes after which a page of patterns ends.
    Page,
    /// The markers after which a node starts another sentinel of erased episodes.
    Sentinel,
    /// The bytes of staged rows after which a replay commits.
    Replay,
    /// The patterns above which a tenant searches the index of its space.
    WordIndex,
    /// The bytes of memory that the search indexes share.
    SearchIndexes,
    /// The bytes of memory that the tenants of a host share.
    TenantCaches,
}

/// A simulation's replacement for the real world. `None` keeps the real value.
pub trait Environment: Send + Sync {
    /// The wall-clock time.
    fn now(&self) -> Option<SystemTime> {
        None
    }

    /// The next random number.
    fn random(&self) -> Option<u64> {
        None
    }

    /// The value of a size limit, which must not change.
    fn limit(&self, _limit: Limit) -> Option<usize> {
        None
    }

    /// The bytes that are free on the disk of the log.
    fn free_space(&self) -> Option<u64> {
        None
    }

    /// Runs before a log file is created, deleted, or grows by `bytes`. An error fails that change.
    fn before_log_change(&self, _bytes: usize) -> io::Result<()> {
        Ok(())
    }

    /// Runs before a log file is read. An error fails that read.
    fn before_log_read(&self) -> io::Result<()> {
        Ok(())
    }

    /// Runs before a file or directory is synced, other than by sled.
    fn before_sync(&self) {}

    /// Runs before this thread queues a job for the writer thread.
    fn before_job(&self) {}

    /// Whether erasures write hints. Tests turn this off to get stored markers without hints.
    fn writes_hints(&self) -> bool {
        true
    }

    /// The cluster of a simulated node, which has no key because it must open no port.
    fn cluster_id(&self) -> Option<u64> {
        None
    }

    /// Whether a host does its background work.
    fn allows_upkeep(&self) -> bool {
        true
    }
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Environment>>> = const { RefCell::new(None) };
}

/// Returns the replacement of this thread, if it has one.
pub(crate) fn current() -> Option<Arc<dyn Environment>> {
    if cfg!(feature = "internals") {
        CURRENT.with_borrow(Clone::clone)
    } else {
        None
    }
}

/// Replaces the environment of this thread until the next call.
#[cfg(feature = "internals")]
pub fn enter(environment: Arc<dyn Environment>) {
    let default = SampleLimits::DEFAULT;
    let limit = |limit, default| environment.limit(limit).unwrap_or(default);
    let sampling = SampleLimits {
        large_pattern: limit(Limit::LargePattern, default.large_pattern),
        sample: limit(Limit::Sample, default.sample),
    };

    sampling.enter();
    CURRENT.set(Some(environment));
}

/// Wraps the function of a new thread, so that it runs in the environment of this one.
pub(crate) fn inherit<T>(run: impl FnOnce() -> T) -> impl FnOnce() -> T {
    #[cfg(feature = "internals")]
    let run = {
        let (environment, rule) = (current(), Rule::switched_off());
        move || {
            if let Some(environment) = environment {
                enter(environment);
            }
            without(rule, run)
        }
    };
    run
}

/// Returns the wall-clock time.
pub(crate) fn now() -> SystemTime {
    let simulated = current().and_then(|environment| environment.now());
    simulated.unwrap_or_else(SystemTime::now)
}

/// Returns a random number for an id or a salt.
pub(crate) fn random() -> io::Result<u64> {
    match current().and_then(|environment| environment.random()) {
        Some(number) => Ok(number),
        None => getrandom::u64().map_err(|error| io::Error::other(error.to_string())),
    }
}

/// Returns the value to which a simulation has lowered `limit`.
pub(crate) fn lowered(limit: Limit) -> Option<usize> {
    current()?.limit(limit)
}

/// See [`Environment::before_log_change`].
pub(crate) fn before_log_change(bytes: usize) -> io::Result<()> {
    match current() {
        Some(environment) => environment.before_log_change(bytes),
        None => Ok(()),
    }
}

/// See [`Environment::before_log_read`].
pub(crate) fn before_log_read() -> io::Result<()> {
    match current() {
        Some(environment) => environment.before_log_read(),
        None => Ok(()),
    }
}

/// See [`Environment::before_sync`].
pub(crate) fn before_sync() {
    if let Some(environment) = current() {
        environment.before_sync();
    }
}

/// See [`Environment::before_job`].
pub(crate) fn before_job() {
    if let Some(environment) = current() {
        environment.before_job();
    }
}

/// See [`Environment::writes_hints`].
pub(crate) fn writes_hints() -> bool {
    current().is_none_or(|environment| environment.writes_hints())
}

/// See [`Environment::cluster_id`].
pub(crate) fn cluster_id() -> Option<u64> {
    current()?.cluster_id()
}

/// See [`Environment::allows_upkeep`].
#[cfg(feature = "net")]
pub(crate) fn allows_upkeep() -> bool {
    current().is_none_or(|environment| environment.allows_upkeep())
}
