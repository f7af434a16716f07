//! The changes to the index that are only in memory, on top of a **base** that has the other rows.
//! Over sled, the memtable is a write-back buffer for bulk writes.
//!
//! Pattern keys are hashes, so each row of a commit lands on a different page of sled. Once the
//! index outgrows sled's cache, every insert reads one page and rewrites another. The buffer
//! collects the rows of many commits, and a background thread applies them in key order, which
//! visits each page once. Reads see the buffered rows.
//!
//! Buffering starts with a large batch, and ends shortly after the last one. Only the rows that
//! events and new spaces produce are buffered. Coalescing them has the same effect as one large
//! group commit: the position is written last, so a crash only lengthens the replay of the log. Any
//! other batch may depend on the order of commits, so it drains the buffer and is written through.
//!
//! A checkpoint cannot be written to, so over that base the memtable holds every change until the
//! process opens sled.

use std::io;
use std::mem::take;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::packed::PackedRows;
use super::rows::is_of_episodes;
use super::{Batch, Index, Visit, can_coalesce, next_page_rows, scan_with_changes};
use crate::concurrency::lock;
use crate::storage::sharing::copy_error;

/// A batch with at least this many rows starts buffering. One message of a pull has about 80
/// embeddings of 768 dimensions.
const BULK_ROWS_MIN: usize = 64;
/// Bytes of memory at which the buffer is written back, about 300,000 rows. A second buffer fills
/// during the write-back.
const CAPACITY: usize = 64 * 1024 * 1024;
/// Number of rows that a write-back passes to the index at a time.
const WRITE_BACK_ROWS: usize = 256;
/// The buffer is written back this long after the last large batch.
const IDLE_DELAY: Duration = Duration::from_secs(1);

/// An index whose bulk updates are applied in the background. A failed write-back is reported by
/// the next update or sync, and by all later ones until the index is cleared.
pub struct Memtable {
    shared: Arc<Shared>,
    /// The most recent write-back thread.
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    base: Arc<dyn Index>,
    capacity: usize,
    idle_delay: Duration,
    buffer: Mutex<Buffer>,
    changed: Condvar,
}

#[derive(Default)]
struct Buffer {
    state: State,
    /// The rows that have arrived since the last write-back began.
    active: PackedRows,
    /// The rows that are being written back. They stay readable until the index has all of them.
    frozen: Arc<PackedRows>,
    /// The number of completed write-backs.
    write_backs: u64,
}

#[derive(Default)]
enum State {
    /// No thread runs. Nothing is buffered, unless the base is a checkpoint.
    #[default]
    WriteThrough,
    /// The thread writes back the active rows at this time, or earlier if the buffer is full.
    Buffering { due: Instant },
    /// A write-back has failed with this error.
    Failed(io::Error),
}

impl Memtable {
    pub fn new(base: Arc<dyn Index>) -> Self {
        Self::with_limits(base, CAPACITY, IDLE_DELAY)
    }

    fn with_limits(base: Arc<dyn Index>, capacity: usize, idle_delay: Duration) -> Self {
        let shared = Shared {
            base,
            capacity,
            idle_delay,
            buffer: Mutex::default(),
            changed: Condvar::new(),
        };
        Self {
            shared: Arc::new(shared),
            thread: Mutex::default(),
        }
    }

    /// Writes the changes that are held over a checkpoint to `index`. They stay readable here. Call
    /// it at most once.
    pub fn flush_to(&self, index: &dyn Index) -> io::Result<()> {
        debug_assert!(self.is_fast_path());
        let rows = lock(&self.shared.buffer).freeze();
        flush(&rows, index)
    }

    /// The keys with this prefix among the changes that are held over a checkpoint.
    pub fn changed_keys(&self, prefix: &[u8]) -> Vec<Arc<[u8]>> {
        let changes = lock(&self.shared.buffer).page(prefix, prefix, usize::MAX);
        changes.into_keys().collect()
    }

    /// Adds `batch` to the buffer, waiting while that is full. Returns `false` if the batch must be
    /// written through instead.
    fn try_buffer(&self, batch: &Batch) -> bool {
        let shared = &self.shared;
        if self.is_fast_path() {
            lock(&shared.buffer).insert(batch);
            return true;
        }
        if self.is_in_memory() || !can_coalesce(batch) {
            return false;
        }

        let mut buffer = shared.wait_while(lock(&shared.buffer), |buffer| {
            buffer.is_buffering() && buffer.active.size() >= shared.capacity
        });
        let is_bulk = is_bulk(batch);
        match buffer.state {
            State::Buffering { .. } => {}
            State::WriteThrough if is_bulk && self.spawn().is_ok() => {}
            State::WriteThrough | State::Failed(..) => return false,
        }

        if is_bulk {
            let due = Instant::now() + shared.idle_delay;
            buffer.state = State::Buffering { due };
        }
        buffer.insert(batch);
        if buffer.active.size() >= shared.capacity {
            shared.changed.notify_all();
        }
        true
    }

    /// Starts a write-back thread. Call it with the buffer locked, in [`State::WriteThrough`].
    fn spawn(&self) -> io::Result<()> {
        self.join();
        let shared = self.shared.clone();
        let builder = thread::Builder::new().name("consilience-index".into());
        *lock(&self.thread) = Some(builder.spawn(move || shared.write_back())?);
        Ok(())
    }

    /// Waits for a thread that has finished its work to release the index.
    fn join(&self) {
        if let Some(thread) = lock(&self.thread).take() {
            // A panic has already been reported by its hook.
            let _ = thread.join();
        }
    }
}

/// Whether a batch changes enough pages to start buffering. The rows of episodes do not count:
/// their pages have just been read, and buffering them would only take memory.
fn is_bulk(batch: &Batch) -> bool {
    let scattered = batch.keys().filter(|key| !is_of_episodes(key));
    scattered.take(BULK_ROWS_MIN).count() == BULK_ROWS_MIN
}

/// Applies `rows` in key order, which writes the position last.
fn flush(rows: &PackedRows, index: &dyn Index) -> io::Result<()> {
    let mut updates = rows.updates(&[], &[]).peekable();
    while updates.peek().is_some() {
        index.apply(&updates.by_ref().take(WRITE_BACK_ROWS).collect())?;
    }
    Ok(())
}

impl Shared {
    /// The write-back thread. Returns when nothing is left to write, or after an error.
    fn write_back(&self) {
        while let Some(rows) = self.freeze_when_due() {
            let result = flush(&rows, &*self.base);
            let mut buffer = lock(&self.buffer);
            debug_assert!(
                Arc::ptr_eq(&rows, &buffer.frozen),
                "reads must see rows until they are written"
            );
            if let Err(error) = result {
                buffer.state = State::Failed(error);
                self.changed.notify_all();
                return;
            }

            // `rows` is freed after the lock has been released.
            buffer.frozen = Arc::default();
            buffer.write_backs += 1;
            self.changed.notify_all();
        }
    }

    /// Waits until the active rows are due, and freezes them. If there are none, ends buffering.
    fn freeze_when_due(&self) -> Option<Arc<PackedRows>> {
        let mut buffer = lock(&self.buffer);
        while let State::Buffering { due } = buffer.state
            && buffer.active.size() < self.capacity
            && let Some(time_left) = due.checked_duration_since(Instant::now())
        {
            let woken = self.changed.wait_timeout(buffer, time_left);
            (buffer, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }

        self.changed.notify_all();
        if buffer.active.is_empty() {
            buffer.state = State::WriteThrough;
            return None;
        }

        Some(buffer.freeze())
    }

    /// Writes back all rows now, and returns the buffer once its thread has stopped.
    fn stop(&self) -> MutexGuard<'_, Buffer> {
        self.wait_while(lock(&self.buffer), |buffer| {
            // Repeat this after each wakeup, in case another large batch has arrived.
            self.make_due(buffer);
            buffer.is_buffering()
        })
    }

    fn make_due(&self, buffer: &mut Buffer) {
        if let State::Buffering { due } = &mut buffer.state
            && *due > Instant::now()
        {
            *due = Instant::now();
            self.changed.notify_all();
        }
    }

    fn wait_while<'a>(
        &self,
        buffer: MutexGuard<'a, Buffer>,
        condition: impl FnMut(&mut Buffer) -> bool,
    ) -> MutexGuard<'a, Buffer> {
        let woken = self.changed.wait_while(buffer, condition);
        woken.unwrap_or_else(PoisonError::into_inner)
    }
}

impl Buffer {
    fn insert(&mut self, batch: &Batch) {
        for (key, value) in batch {
            self.active.insert(key, value.as_deref());
        }
    }

    fn freeze(&mut self) -> Arc<PackedRows> {
        debug_assert!(self.frozen.is_empty());
        self.frozen = Arc::new(take(&mut self.active));
        self.frozen.clone()
    }

    fn is_buffering(&self) -> bool {
        matches!(self.state, State::Buffering { .. })
    }

    /// Fails if a write-back has failed.
    fn check(&self) -> io::Result<()> {
        match &self.state {
            State::Failed(error) => Err(copy_error(error)),
            State::WriteThrough | State::Buffering { .. } => Ok(()),
        }
    }

    /// The first `rows` buffered changes from the key `from` on that start with `prefix`.
    fn page(&self, prefix: &[u8], from: &[u8], rows: usize) -> Batch {
        let mut page: Batch = self.frozen.updates(prefix, from).take(rows).collect();
        page.extend(self.active.updates(prefix, from).take(rows));
        while page.len() > rows {
            page.pop_last();
        }
        page
    }
}

impl Index for Memtable {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let buffer = lock(&self.shared.buffer);
        if let Some(change) = buffer.active.get(key).or_else(|| buffer.frozen.get(key)) {
            return Ok(change.value.map(<[u8]>::to_vec));
        }

        drop(buffer);
        self.shared.base.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let index = &self.shared.base;
        let mut from = from.max(prefix).to_vec();
        let mut page_rows = 1;
        loop {
            // Rows move from the buffer to the index, so reading them in this order misses none.
            let page = lock(&self.shared.buffer).page(prefix, &from, page_rows);
            let is_full = page.len() == page_rows;
            let last = page.keys().next_back().filter(|_| is_full).cloned();
            let scan_index = |visit: &mut Visit<'_>| {
                index.scan(prefix, &from, &mut |key, value| {
                    Ok(last.as_deref().is_none_or(|last| key <= last) && visit(key, value)?)
                })
            };

            let has_more = scan_with_changes(scan_index, page, visit)?;
            match last {
                Some(last) if has_more => from = [&*last, &[0]].concat(),
                _ => return Ok(()),
            }
            page_rows = next_page_rows(page_rows);
        }
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        if self.try_buffer(batch) {
            return Ok(());
        }

        self.drain()?;
        self.shared.base.apply(batch)
    }

    fn start_drain(&self) {
        self.shared.make_due(&mut lock(&self.shared.buffer));
    }

    fn drain(&self) -> io::Result<()> {
        // Wait for the frozen and the active rows, but not for those that another thread adds.
        let shared = &self.shared;
        let buffer = lock(&shared.buffer);
        let last = buffer.write_backs + 2;
        let buffer = shared.wait_while(buffer, |buffer| {
            shared.make_due(buffer);
            buffer.is_buffering() && buffer.write_backs < last
        });
        buffer.check()
    }

    #[cfg(feature = "internals")]
    fn write_backs(&self) -> u64 {
        lock(&self.shared.buffer).write_backs
    }

    fn check(&self) -> io::Result<()> {
        lock(&self.shared.buffer).check()?;
        self.shared.base.check()
    }

    fn sync(&self) -> io::Result<()> {
        self.drain()?;
        self.shared.base.sync()
    }

    fn clear(&self) -> io::Result<()> {
        // A checkpoint cannot be cleared, and its readers still need the changes.
        if !self.is_fast_path() {
            lock(&self.shared.buffer).active = PackedRows::default();
            *self.shared.stop() = Buffer::default();
        }
        self.shared.base.clear()
    }

    fn is_fast_path(&self) -> bool {
        self.shared.base.is_fast_path()
    }

    fn is_in_memory(&self) -> bool {
        self.shared.base.is_in_memory()
    }
}

impl Drop for Memtable {
    fn drop(&mut self) {
        // If the write-back fails, the next process replays the log.
        drop(self.shared.stop());
        self.join();
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::storage::index::MemoryIndex;
    use crate::storage::index::rows::{Kind, POSITION};

    const NEVER: Duration = Duration::from_secs(3600);

    /// An index that records its batches, and can be made to reject them.
    #[derive(Clone, Default)]
    struct Recorder {
        rows: MemoryIndex,
        batches: Arc<Mutex<Vec<Batch>>>,
        is_full: Arc<AtomicBool>,
    }

    impl Index for Recorder {
        fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            self.rows.get(key)
        }

        fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
            self.rows.scan(prefix, from, visit)
        }

        fn apply(&self, batch: &Batch) -> io::Result<()> {
            if self.is_full.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            lock(&self.batches).push(batch.clone());
            self.rows.apply(batch)
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }

        fn clear(&self) -> io::Result<()> {
            self.rows.clear()
        }
    }

    fn key(number: u32) -> Arc<[u8]> {
        let scattered = (number * 7919 % 3000).to_be_bytes();
        [[Kind::Pattern as u8].as_slice(), &scattered]
            .concat()
            .into()
    }

    /// A commit that deletes every seventh row, and sets the others and the position to `value`.
    fn commit(numbers: Range<u32>, value: u8) -> Batch {
        let row = |number| (key(number), (number % 7 != 0).then(|| [value].into()));
        let mut batch: Batch = numbers.map(row).collect();
        batch.insert(POSITION.into(), Some([value].into()));
        batch
    }

    fn rows(index: &dyn Index, prefix: &[u8], from: &[u8], limit: usize) -> Vec<Vec<u8>> {
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push([key, value].concat());
            Ok(rows.len() < limit)
        };
        index.scan(prefix, from, &mut visit).unwrap();
        rows
    }

    #[test]
    fn reads_match_an_unbuffered_index_during_write_backs() {
        for capacity in [1, 60_000, usize::MAX] {
            let expected = MemoryIndex::default();
            let inner = MemoryIndex::default();
            let buffered = Memtable::with_limits(Arc::new(inner.clone()), capacity, NEVER);
            for round in 0..40 {
                let first = u32::from(round) * 211;
                let length = if round % 3 == 2 { 5 } else { 400 };
                let batch = commit(first..first + length, round);
                expected.apply(&batch).unwrap();
                buffered.apply(&batch).unwrap();

                let from = key(first);
                for (prefix, limit) in [(&[][..], usize::MAX), (&from[..1], 300), (&from[..4], 9)] {
                    let actual = rows(&buffered, prefix, &from, limit);
                    assert_eq!(actual, rows(&expected, prefix, &from, limit));
                }
                for key in (0..3000).step_by(13).map(key) {
                    assert_eq!(buffered.get(&key).unwrap(), expected.get(&key).unwrap());
                }
            }

            drop(buffered);
            let [actual, expected] = [inner, expected].map(|index| rows(&index, &[], &[], 9999));
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn bulk_commits_are_coalesced_and_other_batches_keep_their_order() {
        let merge = Batch::from([([Kind::Merge as u8, 0, 0].into(), Some([1].into()))]);
        let invalidation = Batch::from([(POSITION.into(), None)]);
        for barrier in [merge, invalidation] {
            let inner = Recorder::default();
            let buffered = Memtable::with_limits(Arc::new(inner.clone()), usize::MAX, NEVER);
            buffered.apply(&commit(0..3, 1)).unwrap();
            buffered.apply(&commit(0..100, 2)).unwrap();
            buffered.apply(&commit(50..53, 3)).unwrap();
            assert_eq!(*lock(&inner.batches), [commit(0..3, 1)]);

            buffered.apply(&barrier).unwrap();
            let mut coalesced = commit(0..100, 2);
            coalesced.extend(commit(50..53, 3));
            assert_eq!(*lock(&inner.batches), [commit(0..3, 1), coalesced, barrier]);
        }
    }

    #[test]
    fn a_new_space_does_not_wait_for_a_write_back() {
        let inner = Recorder::default();
        let buffered = Memtable::with_limits(Arc::new(inner.clone()), usize::MAX, NEVER);
        let space = Batch::from([([Kind::Space as u8, 0, 1].into(), Some([1].into()))]);
        buffered.apply(&commit(0..100, 1)).unwrap();
        buffered.apply(&space).unwrap();
        assert!(lock(&inner.batches).is_empty());
    }

    #[test]
    fn an_idle_buffer_is_written_back() {
        let inner = MemoryIndex::default();
        let buffered = Memtable::with_limits(Arc::new(inner.clone()), usize::MAX, Duration::ZERO);
        buffered.apply(&commit(0..100, 1)).unwrap();
        buffered.join();
        assert_eq!(inner.get(POSITION).unwrap(), Some(vec![1]));
    }

    #[test]
    fn a_failed_write_back_keeps_its_rows_and_fails_updates_until_cleared() {
        let inner = Recorder::default();
        let buffered = Memtable::with_limits(Arc::new(inner.clone()), usize::MAX, NEVER);
        buffered.apply(&commit(0..100, 1)).unwrap();
        inner.is_full.store(true, Ordering::Relaxed);
        let error = buffered.sync().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(buffered.get(&key(1)).unwrap(), Some(vec![1]));

        // A later position would hide that rows are missing.
        inner.is_full.store(false, Ordering::Relaxed);
        assert!(buffered.apply(&commit(0..3, 2)).is_err());
        assert_eq!(inner.get(POSITION).unwrap(), None);

        buffered.clear().unwrap();
        buffered.apply(&commit(0..3, 3)).unwrap();
        assert_eq!(buffered.get(&key(50)).unwrap(), None);
        assert_eq!(inner.get(POSITION).unwrap(), Some(vec![3]));
    }
}
