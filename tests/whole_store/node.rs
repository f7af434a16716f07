//! A host on real files, and the simulated machine under it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, ThreadId};
use std::time::{Duration, SystemTime};

use consilience::platform::environment::{self, Environment, Limit};
use consilience::{ConnectionSettings, Error, Host, Space, Store};
use consilience_sim::Random;

use super::plan::TENANTS;
use crate::support::files::{copy_path, delete_path};

/// The most reads of the log that fail in a row.
pub const FAILING_READS_MAX: usize = 4;

/// The time of a step.
pub fn time_of(step: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000 + step)
}

pub struct Machine {
    pub step: u64,
    /// The bytes that the log can still take, if the disk is almost full.
    pub free: Option<usize>,
    /// How many more changes reach the log, if the process is about to be killed.
    pub changes_left: Option<usize>,
    /// The coming reads of the log that fail, counted from the next one.
    pub failing_reads: Range<usize>,
    /// Whether a read has failed, and the node has not completed a step since.
    pub has_failed_read: bool,
    /// Whether a read has failed since the process has started.
    had_failed_read: bool,
    random: Random,
    /// A factor for all size limits.
    scale: usize,
    /// Whether the host's background work runs, at times that the seed does not decide.
    has_upkeep: bool,
    /// The thread that is reading a tenant, and the jobs that it has queued for the writer.
    pub reader: Option<(ThreadId, usize)>,
}

struct SharedMachine(Mutex<Machine>);

thread_local! {
    static READS_MAY_FAIL: std::cell::Cell<bool> = const { std::cell::Cell::new(true) };
}

/// Runs a read of the test itself, on which no machine plays a fault.
pub fn without_failing_reads<T>(read: impl FnOnce() -> T) -> T {
    READS_MAY_FAIL.set(false);
    let result = read();
    READS_MAY_FAIL.set(true);
    result
}

impl Environment for SharedMachine {
    fn now(&self) -> Option<SystemTime> {
        Some(time_of(self.0.lock().unwrap().step))
    }

    fn random(&self) -> Option<u64> {
        Some(self.0.lock().unwrap().random.number())
    }

    fn limit(&self, limit: Limit) -> Option<usize> {
        let smallest = match limit {
            Limit::LogFile => 1_000,
            Limit::SmallPattern => 400,
            Limit::Block | Limit::Sample => 2,
            Limit::Continuation => 4,
            Limit::LargePattern => 1,
            Limit::CopiedIndex => 300,
            Limit::Page | Limit::Sentinel => 3,
            Limit::Replay => 2_000,
            Limit::WordIndex => 5,
            Limit::SearchIndexes => 500,
            // Evictions are steps of the plan, and the other two limits refuse work.
            Limit::TenantCaches | Limit::Record | Limit::SharedFile => return None,
        };
        Some(smallest * self.0.lock().unwrap().scale)
    }

    fn free_space(&self) -> Option<u64> {
        Some(self.0.lock().unwrap().free? as u64)
    }

    fn writes_hints(&self) -> bool {
        self.0.lock().unwrap().random.percent(85)
    }

    fn cluster_id(&self) -> Option<u64> {
        Some(1)
    }

    fn allows_upkeep(&self) -> bool {
        self.0.lock().unwrap().has_upkeep
    }

    fn before_job(&self) {
        if let Some((reader, jobs)) = &mut self.0.lock().unwrap().reader {
            *jobs += usize::from(*reader == thread::current().id());
        }
    }

    fn before_log_read(&self) -> io::Result<()> {
        if !READS_MAY_FAIL.get() {
            return Ok(());
        }
        let mut machine = self.0.lock().unwrap();
        let Range { start, end } = machine.failing_reads;
        machine.failing_reads = start.saturating_sub(1)..end.saturating_sub(1);
        if (start..end).contains(&0) {
            machine.has_failed_read = true;
            machine.had_failed_read = true;
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        Ok(())
    }

    fn before_log_change(&self, bytes: usize) -> io::Result<()> {
        let mut machine = self.0.lock().unwrap();
        if let Some(left) = &mut machine.changes_left {
            *left = left.checked_sub(1).ok_or(io::ErrorKind::BrokenPipe)?;
        }
        if let Some(free) = &mut machine.free {
            *free = free.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        }
        Ok(())
    }
}

pub struct Node {
    pub number: usize,
    pub directory: PathBuf,
    pub settings: ConnectionSettings,
    /// The episodes that the engine has. They survive the loss of the store.
    pub found: BTreeSet<usize>,
    /// How often the engine has changed its mind.
    pub revision: usize,
    pub dropped: BTreeSet<usize>,
    /// Whether this process has had a full disk, after which it retries some work only later.
    pub was_full: bool,
    /// Whether the settings name only the first tenant.
    pub is_placed: bool,
    /// The tenants whose spaces this process has created for manual writes.
    created: RefCell<BTreeSet<usize>>,
    machine: Arc<SharedMachine>,
    host: Option<Host>,
}

impl Node {
    pub fn new(
        number: usize,
        directory: PathBuf,
        settings: ConnectionSettings,
        seed: u64,
        scale: usize,
    ) -> Self {
        let machine = Machine {
            step: 0,
            free: None,
            changes_left: None,
            failing_reads: 0..0,
            has_failed_read: false,
            had_failed_read: false,
            random: Random::new(seed),
            scale,
            has_upkeep: seed.is_multiple_of(8),
            reader: None,
        };
        let mut node = Self {
            number,
            directory,
            settings,
            found: BTreeSet::new(),
            revision: 0,
            dropped: BTreeSet::new(),
            was_full: false,
            is_placed: false,
            created: RefCell::default(),
            machine: Arc::new(SharedMachine(machine.into())),
            host: None,
        };
        node.start();
        node
    }

    pub fn machine(&self) -> MutexGuard<'_, Machine> {
        self.machine.0.lock().unwrap()
    }

    /// Also moves the calling thread to this node's machine.
    pub fn host(&self) -> &Host {
        environment::enter(self.machine.clone());
        self.host.as_ref().unwrap()
    }

    pub fn store(&self) -> &Store {
        self.host().store()
    }

    /// Returns the space of a tenant, with the feed that a first report would create.
    pub fn space(&self, tenant: usize) -> Result<Space, Error> {
        let space = self.store().space(TENANTS[tenant])?;
        if !self.created.borrow().contains(&tenant) {
            space.feed("engram")?.by_meaning()?;
            self.created.borrow_mut().insert(tenant);
        }
        Ok(space)
    }

    /// The belief threshold of a tenant, unless that cannot be read.
    pub fn threshold(&self, tenant: usize) -> Option<f64> {
        let space = self.store().existing_space(TENANTS[tenant]).ok()?;
        space.inspect().belief_threshold().ok()
    }

    /// Whether the node syncs a tenant with its peers.
    pub fn replicates(&self, tenant: usize) -> bool {
        !self.dropped.contains(&tenant) && (tenant == 0 || !self.is_placed)
    }

    /// Whether a call may fail.
    pub fn is_failing(&self) -> bool {
        let machine = self.machine();
        machine.free.is_some() || machine.changes_left.is_some() || machine.has_failed_read
    }

    /// Whether a write of this process may have failed. Tenants then list reports from memory, and
    /// the health check fails until the next write.
    pub fn may_have_failed(&self) -> bool {
        self.is_failing() || self.was_full || self.machine().had_failed_read
    }

    pub fn start(&mut self) {
        environment::enter(self.machine.clone());
        self.machine().changes_left = None;
        self.machine().had_failed_read = false;
        let is_full = self.machine().free.is_some();
        self.was_full = is_full;
        // Each start has another default threshold, which must not replace a stored one.
        if let Some(threshold) = &mut self.settings.belief_threshold {
            *threshold = if *threshold > 0.91 { 0.9 } else { 0.92 };
        }
        let mut settings = self.settings.clone();
        let name = self.directory.file_name().unwrap().to_str().unwrap();
        // A store that has opened must outlast a read error.
        let options = || Store::options().claimed().replica(name);
        let store = self.retry(|| options().open(&self.directory));
        self.host = Some(self.retry(|| Host::new(store.clone(), &settings)));
        self.created.take();

        if self.is_placed {
            // The node is in a cluster, but opens no port without its key.
            settings.key_file = Some(self.directory.with_extension("key"));
            settings.peers = vec!["127.0.0.1:1".into()];
            settings.spaces = Some(vec![TENANTS[0].into()]);
            self.store().cluster().connect_with(&settings).unwrap();
        }
    }

    /// Repeats a call that may have failed because of a read error.
    fn retry<T>(&self, call: impl Fn() -> Result<T, Error>) -> T {
        for _ in 0..=FAILING_READS_MAX {
            match call() {
                Err(_) if self.machine().has_failed_read => {}
                result => return result.unwrap(),
            }
        }
        call().unwrap()
    }

    pub fn stop(&mut self) {
        self.store().clone().close();
        self.host = None;
    }

    /// Stops without the effects of a shutdown. The log must no longer accept changes.
    pub fn kill(&mut self) {
        let paths = [("index", "index"), ("log/next", "next")].map(|(path, copy)| {
            (
                self.directory.join(path),
                self.directory.with_extension(copy),
            )
        });
        for (path, copy) in &paths {
            copy_path(path, copy);
        }
        self.stop();
        for (path, copy) in &paths {
            delete_path(path);
            copy_path(copy, path);
            delete_path(copy);
        }
    }
}

impl std::fmt::Display for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.directory.file_name().unwrap().display();
        write!(f, "{name} at step {}", self.machine().step)
    }
}
