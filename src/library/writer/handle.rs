//! The handle through which other threads submit jobs to the writer thread.
//!
//! Jobs that queue up while the disk is busy are group-committed with one `fdatasync`, and callers
//! get their results after that. Pattern reads bypass the queue: see [`Writer::reader`].

use std::any::Any;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Sender, channel, sync_channel};
use std::sync::{Arc, PoisonError, RwLockReadGuard, Weak};
use std::thread::{self, JoinHandle};

use consilience_crdt::model::{ReplicaId, SpaceName};
use consilience_crdt::replica::{self, Position};

use super::shared::{Commit, Identity, Shared, View};
use super::thread::WriterThread;
use super::thread::index_source::IndexSource;
use super::thread::job::{GROUP_COMMIT, Job, JobKind};
use super::thread::latencies::Latencies;
use crate::concurrency::lock;
use crate::error::{Result, closed};
use crate::platform::environment;
use crate::storage::{Files, Reader, SpaceReplica};

/// A handle to the writer thread of a store. Cheap to clone.
#[derive(Clone)]
pub struct Writer {
    /// The job queue. Declared first so that it is dropped first: the thread exits once all senders
    /// are gone. It is unbounded because the network thread must never block on it. That thread
    /// limits the number of jobs it queues instead.
    pub(super) jobs: Sender<Job>,
    thread: Arc<JoinOnDrop>,
    pub(super) shared: Arc<Shared>,
}

/// Lets a job submit further jobs. The writer thread cannot exit while this exists, so stop
/// submitting once [`FollowUps::is_closing`].
#[derive(Clone)]
pub struct FollowUps {
    jobs: Sender<Job>,
    thread: Weak<JoinOnDrop>,
}

impl FollowUps {
    /// Whether all [`Writer`] handles have been dropped.
    pub fn is_closing(&self) -> bool {
        self.thread.strong_count() == 0
    }

    pub fn send(&self, job: Job) {
        drop(self.jobs.send(job));
    }
}

/// Drop guard that wakes all callers waiting for a commit, even if the thread panics.
struct ExitGuard(Arc<Shared>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Joins the writer thread on drop.
struct JoinOnDrop(Option<JoinHandle<()>>);

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        // A job may drop the last handle, and the writer thread cannot join itself.
        let handle = self
            .0
            .take()
            .filter(|h| h.thread().id() != thread::current().id());
        if handle.is_some_and(|handle| handle.join().is_err()) {
            tracing::error!("the writer thread panicked");
        }
    }
}

impl Writer {
    /// Opens the storage and starts the writer thread. Patterns are readable when this returns.
    ///
    /// `since` is the start of the current incarnation, in
    /// milliseconds since the Unix epoch.
    pub fn open(
        files: Arc<dyn Files>,
        index: IndexSource,
        identity: Identity,
        since: u64,
    ) -> Result<Self> {
        let mut writer = WriterThread::open(files, index, identity, since)?;
        let is_readable = {
            let disk = lock(&writer.disk);
            let is_complete = || {
                disk.is_index_complete().unwrap_or(false)
                    && disk.unchecked_spaces().next().is_none()
            };
            !disk.is_merging() && (disk.is_fast_path() || is_complete())
        };
        if !is_readable {
            writer.open_trees()?;
        }

        let shared = writer.shared.clone();
        let (jobs, queue) = channel();
        let run = move || {
            let _exit_guard = ExitGuard(writer.shared.clone());
            if !is_readable {
                writer.run(None, &queue);
            } else if let ControlFlow::Continue(first) = writer.run_fast_path(&queue) {
                let opened = writer.open_trees();
                writer.record_opening(opened);
                writer.run(first, &queue);
            }
        };

        let handle = thread::Builder::new()
            .name("consilience-writer".into())
            .spawn(environment::inherit(run))?;
        Ok(Self {
            jobs,
            thread: Arc::new(JoinOnDrop(Some(handle))),
            shared,
        })
    }

    /// Runs `run` on the writer thread with the replica of `space`, without blocking. `done`
    /// receives the result on the writer thread, once everything that `run` read or changed is
    /// durable.
    pub fn submit<T: Send + 'static>(
        &self,
        space: &SpaceName,
        run: impl FnOnce(&mut SpaceReplica) -> Result<T, replica::Error> + Send + 'static,
        done: impl FnOnce(Result<T>) + Send + 'static,
    ) {
        let space = space.clone();
        self.send(GROUP_COMMIT.job(move |writer| Ok(run(writer.replica(&space)?)?), done));
    }

    /// Like [`Writer::submit`], but blocks until the result is available.
    pub fn run<T: Send + 'static>(
        &self,
        space: &SpaceName,
        run: impl FnOnce(&mut SpaceReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<T> {
        let space = space.clone();
        self.wait(GROUP_COMMIT, move |writer| {
            Ok(run(writer.replica(&space)?)?)
        })
    }

    pub(super) fn wait<T: Send + 'static>(
        &self,
        kind: JobKind,
        run: impl FnOnce(&mut WriterThread) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.start_job(kind, run)()
    }

    /// Queues a job, and returns a function that waits for its commit.
    pub(super) fn start_job<T: Send + 'static>(
        &self,
        kind: JobKind,
        run: impl FnOnce(&mut WriterThread) -> Result<T> + Send + 'static,
    ) -> impl FnOnce() -> Result<T> {
        // A channel compiles to a lot of code, so all result types share one type of channel.
        let (sender, receiver) = sync_channel::<Box<dyn Any + Send>>(1);
        self.send(kind.job(run, move |result| drop(sender.send(Box::new(result)))));
        move || {
            let result = receiver.recv().map_err(|_| closed())?;
            *result.downcast().expect("the job sends a `Result<T>`")
        }
    }

    pub(super) fn send(&self, job: Job) {
        environment::before_job();
        // If the thread has exited, the job is dropped, which its caller notices.
        drop(self.jobs.send(job));
    }

    pub(super) fn follow_ups(&self) -> FollowUps {
        FollowUps {
            jobs: self.jobs.clone(),
            thread: Arc::downgrade(&self.thread),
        }
    }

    pub fn identity(&self) -> Identity {
        *lock(&self.shared.identity)
    }

    /// The replica id under which new opinions are written.
    pub fn id(&self) -> ReplicaId {
        self.identity().replica
    }

    pub fn spaces(&self) -> Vec<SpaceName> {
        lock(&self.shared.spaces).keys().cloned().collect()
    }

    /// Returns the spaces that hold the records of the feeds of `space`.
    pub fn feeds_of(&self, space: &SpaceName) -> Vec<SpaceName> {
        let views = lock(&self.shared.spaces);
        space.feeds_in(&views).cloned().collect()
    }

    /// Returns the committed state of a space, or `None` if it does not exist.
    pub fn space(&self, name: &SpaceName) -> Option<View> {
        lock(&self.shared.spaces).get(name).cloned()
    }

    /// The position after the last commit to any space.
    pub fn end(&self) -> Position {
        let spaces = lock(&self.shared.spaces);
        spaces.values().map(|view| view.end).max().unwrap_or(0)
    }

    /// Creates a space if it is missing. Waits for one `fdatasync`. Fails if the space was dropped:
    /// see [`Writer::add_space`].
    pub fn create_space(&self, name: &SpaceName) -> Result<()> {
        if self.space(name).is_some() {
            return Ok(());
        }

        let name = name.clone();
        self.wait(GROUP_COMMIT, move |writer| writer.create_space(&name))
    }

    /// Like [`Writer::create_space`], but returns immediately and calls `done` on the writer
    /// thread.
    pub fn submit_space(&self, name: SpaceName, done: impl FnOnce(Result<()>) + Send + 'static) {
        self.send(GROUP_COMMIT.job(move |writer| writer.create_space(&name), done));
    }

    /// Returns a reader for durable data on the caller's thread. The index cannot be replaced while
    /// the guard is held.
    pub fn reader(&self) -> RwLockReadGuard<'_, Reader> {
        self.shared
            .reader
            .read()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `listener` on the writer thread after each commit that has changed a space.
    pub fn on_commit(&self, listener: impl Fn(&Commit) + Send + 'static) {
        lock(&self.shared.listeners).push(Box::new(listener));
    }

    /// Returns the number of commits so far. Blocks until all replicas are open.
    pub fn commits(&self) -> Result<u64> {
        if *lock(&self.shared.commits) == Some(0) {
            // Send a no-op job, because the thread may be waiting for one before it opens the
            // replicas.
            self.send(GROUP_COMMIT.job(|_| Ok(()), drop));
        }

        let commits = lock(&self.shared.commits);
        let is_opening = |commits: &mut Option<u64>| *commits == Some(0);
        let commits = self.shared.committed.wait_while(commits, is_opening);
        commits
            .unwrap_or_else(PoisonError::into_inner)
            .ok_or_else(closed)
    }

    /// Whether the store is on the fast open path, where all changes are readable but the Merkle
    /// trees are not built yet: see `thread/start.rs`.
    pub fn is_fast_path(&self) -> bool {
        self.shared.is_fast_path.load(Ordering::Acquire)
    }

    /// Keeps an idle store on the fast open path until the guard is dropped. Otherwise a long scan
    /// would open sled and fill its cache.
    #[must_use]
    pub fn prolong_fast_path(&self) -> Arc<()> {
        self.shared.fast_path_guard.clone()
    }

    /// The error message of the last disk write, or `None` if it succeeded.
    pub fn write_failure(&self) -> Option<String> {
        lock(&self.shared.write_failure).clone()
    }

    /// The durations of the commits that wrote to the log, or tried to.
    pub fn commit_latencies(&self) -> Latencies {
        lock(&self.shared.commit_latencies).clone()
    }

    /// Makes all current and future waits for a commit fail.
    pub fn cancel_watchers(&self) {
        self.shared.close();
    }

    /// How many of the log's space numbers are taken. Those of a dropped space stay taken until the
    /// log has been compacted.
    pub fn space_numbers(&self) -> Result<usize> {
        self.inspect_store(|writer| Ok(lock(&writer.disk).space_numbers()))
    }

    pub fn log_size(&self) -> Result<u64> {
        self.inspect_store(|writer| Ok(lock(&writer.disk).log().size()))
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::atomic::{AtomicBool, AtomicUsize};

    use consilience_crdt::model::{Change, PatternId};

    use super::*;
    use crate::storage::{Batch, Index, MemoryIndex, Memtable, TemporaryFiles, Visit};

    /// An index on a disk that can fail.
    #[derive(Default)]
    struct FailingIndex(MemoryIndex, AtomicBool);

    impl FailingIndex {
        fn check(&self) -> io::Result<()> {
            if self.1.load(Ordering::Relaxed) {
                Err(io::Error::other("no disk"))
            } else {
                Ok(())
            }
        }
    }

    impl Index for FailingIndex {
        fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            self.0.get(key)
        }

        fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
            self.0.scan(prefix, from, visit)
        }

        fn apply(&self, batch: &Batch) -> io::Result<()> {
            self.check().and_then(|()| self.0.apply(batch))
        }

        fn sync(&self) -> io::Result<()> {
            self.check()
        }

        fn clear(&self) -> io::Result<()> {
            self.check().and_then(|()| self.0.clear())
        }
    }

    #[test]
    fn writes_succeed_when_the_index_fails() {
        let files = Arc::new(TemporaryFiles::default());
        let index = Arc::new(FailingIndex::default());
        let identity = Identity::new().unwrap();
        let index_source = || IndexSource::Open(index.clone());
        let open = || Writer::open(files.clone(), index_source(), identity, 0).unwrap();
        let space = SpaceName::new("default").unwrap();
        let write = |writer: &Writer, id| {
            let episodes = [consilience_crdt::model::EpisodeId::new("e").unwrap()].into();
            let change = Change::CiteMissing(PatternId::new(id).unwrap(), episodes);
            assert_eq!(writer.write(&space, vec![(change, 1)]).unwrap(), 1);
        };

        let writer = open();
        writer.create_space(&space).unwrap();
        write(&writer, "a");
        index.1.store(true, Ordering::Relaxed);
        write(&writer, "b");
        write(&writer, "c");
        drop(writer);

        // The store also opens with an index that is already failing.
        let writer = open();
        write(&writer, "d");
        assert_eq!(writer.run(&space, |replica| Ok(replica.len())).unwrap(), 4);
    }

    /// An index on a full disk: it can be cleared, but cannot store a large batch.
    struct FullIndex {
        rows: MemoryIndex,
        clears: Arc<AtomicUsize>,
    }

    impl Index for FullIndex {
        fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            self.rows.get(key)
        }

        fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
            self.rows.scan(prefix, from, visit)
        }

        fn apply(&self, batch: &Batch) -> io::Result<()> {
            if batch.len() > 50 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.rows.apply(batch)
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }

        fn clear(&self) -> io::Result<()> {
            self.clears.fetch_add(1, Ordering::Relaxed);
            self.rows.clear()
        }
    }

    #[test]
    fn a_buffered_index_on_a_full_disk_is_rebuilt_only_once() {
        let clears = Arc::new(AtomicUsize::new(0));
        let index = Arc::new(Memtable::new(Arc::new(FullIndex {
            rows: MemoryIndex::default(),
            clears: clears.clone(),
        })));
        let files = Arc::new(TemporaryFiles::default());
        let source = IndexSource::Open(index.clone());
        let writer = Writer::open(files, source, Identity::new().unwrap(), 0).unwrap();
        let create = |name| {
            // The write-back fails in the background.
            drop(index.drain());
            let space = SpaceName::new(name).unwrap();
            writer.create_space(&space).unwrap();
            space
        };
        let cite = |number| {
            let episodes = [consilience_crdt::model::EpisodeId::new("e").unwrap()].into();
            let id = PatternId::new(&format!("p{number}")).unwrap();
            (Change::CiteMissing(id, episodes), 1)
        };

        let space = create("a");
        let changes: Vec<_> = (0..100).map(cite).collect();
        assert_eq!(writer.write(&space, changes).unwrap(), 100);
        create("b");
        let clears_after_rebuild = clears.load(Ordering::Relaxed);

        create("c");
        assert_eq!(clears.load(Ordering::Relaxed), clears_after_rebuild);
        assert_eq!(writer.totals(&space).unwrap().1, 100);
    }
}
