//! The search indexes of a store: opening them, and sharing each between searches and updates.
//!
//! An update holds the write lock of its index, so a search waits for a running build instead of
//! starting another one. The writer thread never takes that lock.
//!
//! The call that makes an index grow evicts the others that then exceed the budget.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use consilience_crdt::model::SpaceName;

use super::SearchIndex;
use super::files::{delete_cache, delete_index};
use super::slots::{Slot, Slots};
use super::update::{Occasion, Update, end_of};
use crate::concurrency::lock;
use crate::error::{ErrorKind, Result};
use crate::storage::search_index_path;
use crate::writer::{Cursor, Writer};

/// The search indexes of all spaces of a store.
pub struct Indexes {
    writer: Writer,
    /// Directory of the index files, or `None` to keep the indexes in memory only.
    directory: Option<PathBuf>,
    /// The writer thread locks this when it drops a space, so never hold the lock while waiting
    /// for that thread.
    slots: Arc<Mutex<Slots>>,
}

impl Indexes {
    pub fn new(writer: Writer, directory: Option<PathBuf>) -> Self {
        let indexes = Self {
            writer,
            directory: directory.clone(),
            slots: Arc::new(Mutex::new(Slots::new())),
        };

        let slots = indexes.slots.clone();
        indexes.writer.on_drop(move |space| {
            if let Some(slot) = lock(&slots).remove(space) {
                slot.clears.fetch_add(1, Ordering::Relaxed);
            }
            delete_index(directory.as_deref(), space);
            delete_cache(directory.as_deref(), space);
        });
        indexes
    }

    /// Brings the index of `space` up to date and runs `search` on it. The result of a catch-up is
    /// not visible until all of it has been merged.
    pub fn search<T>(
        &self,
        space: &SpaceName,
        needs_vectors: bool,
        occasion: Occasion,
        search: impl Fn(&SearchIndex) -> Result<T>,
    ) -> Result<T> {
        let mut end = end_of(&self.writer, space)?;
        let slot = self.slot(space);
        slot.is_searched.store(true, Ordering::Relaxed);
        if occasion == Occasion::Serving {
            slot.is_served.store(true, Ordering::Relaxed);
        }

        let mut attempt = || loop {
            {
                // Searches on an up-to-date index run concurrently under the read lock.
                let index = slot.read();
                if index.reaches(end) && (!needs_vectors || index.has_vectors()) {
                    return search(&index);
                }
            }

            let mut index = slot.write();
            while !index.reaches(end) {
                // The log id can change, for example when a clone separates. Cursors of the new log
                // never reach the old `end`.
                let now = end_of(&self.writer, space)?;
                if !now.reaches(end) {
                    end = now;
                }
                self.update(space, &slot, &mut index, end, occasion, &|| false)?;
            }
            if needs_vectors {
                let loaded = index.load_vectors();
                loaded.inspect_err(|_| *index = SearchIndex::default())?;
            }
        };

        let result = match attempt() {
            // The index file may be corrupt, so rebuild the index and retry once.
            Err(error) if error.kind() == ErrorKind::Damaged => {
                *slot.write() = SearchIndex::default();
                attempt()
            }
            result => result,
        };
        self.record_use(space, &slot, occasion);
        result
    }

    /// Updates the index of `space` ahead of a search. Returns early, without an error, when `stop`
    /// is set or the index is cleared.
    pub fn prepare(&self, space: &SpaceName, occasion: Occasion, stop: &AtomicBool) -> Result<()> {
        let end = end_of(&self.writer, space)?;
        if lock(&self.slots).was_evicted_at(space, end) {
            return Ok(());
        }
        let is_new = lock(&self.slots).get(space).is_none();
        let slot = self.slot(space);
        if is_new {
            self.record_use(space, &slot, occasion);
        }
        let clears = slot.clears.load(Ordering::Relaxed);
        let is_cancelled =
            || stop.load(Ordering::Relaxed) || slot.clears.load(Ordering::Relaxed) != clears;

        // If the lock is taken for writing, a search is doing the work.
        let is_due = slot.index.try_read().is_ok_and(|index| {
            !index.reaches(end) || self.directory.is_some() && occasion.should_save(&index)
        });
        if !is_due {
            return Ok(());
        }

        let mut index = slot.write();
        match self.update(space, &slot, &mut index, end, occasion, &is_cancelled) {
            Err(_) if is_cancelled() => return Ok(()),
            updated => updated?,
        }

        // Reopening a saved index frees its embeddings until a vector search needs them.
        if !slot.is_searched.load(Ordering::Relaxed)
            && index.unsaved.changes == 0
            && index.has_vectors()
            && !index.vectors.is_empty()
            && let Some(saved) = self.open(space)
            && saved.cursor == index.cursor
        {
            *index = saved;
        }
        drop(index);
        self.record_use(space, &slot, occasion);
        Ok(())
    }

    /// Records the size of an index after its use, and evicts others to stay within the budget.
    fn record_use(&self, space: &SpaceName, slot: &Slot, occasion: Occasion) {
        // An update that is running records the size itself.
        let Ok(bytes) = slot.index.try_read().map(|index| index.bytes()) else {
            return;
        };
        let excess = lock(&self.slots).record_use(space, bytes);
        for (space, slot) in excess {
            let Ok(mut index) = slot.index.try_write() else {
                continue;
            };
            if occasion != Occasion::Serving && !slot.is_served.load(Ordering::Relaxed) {
                self.save_for_later(&space, &slot, &mut index);
            }
            lock(&self.slots).evict(&space, &slot, index.cursor);
        }
    }

    /// Returns the percentage of the running update of `space` that is done, if there is one.
    pub fn progress(&self, space: &SpaceName) -> Option<u8> {
        let slot = lock(&self.slots).get(space)?;
        *lock(&slot.progress)
    }

    /// Clears the indexes that may contain terms of erased patterns. Call it after the writer has
    /// deleted the files of all indexes, because a search may have saved one again since.
    ///
    /// The open indexes of other spaces stay in use, and are saved at the next opportunity.
    pub fn clear(&self, is_erased: impl Fn(&SpaceName) -> bool) {
        // An index that has been evicted may have been saved too. The others stay from now on.
        let _held = lock(&self.slots).all();
        for space in self.writer.spaces().iter().filter(|space| is_erased(space)) {
            delete_index(self.directory.as_deref(), space);
        }
        lock(&self.slots).forget_evicted();

        let slots = lock(&self.slots).all();
        for (space, slot) in &slots {
            if !is_erased(space) {
                // Do not wait for a build, which saves its result anyway.
                if let Ok(mut index) = slot.index.try_write() {
                    index.unsaved.changes += index.count;
                }
                continue;
            }

            slot.clears.fetch_add(1, Ordering::Relaxed);
            *slot.write() = SearchIndex::default();
            delete_index(self.directory.as_deref(), space);
        }
    }

    /// Saves the indexes that were searched and have enough unsaved changes, for the next process.
    pub fn close(&self) {
        let slots = std::mem::replace(&mut *lock(&self.slots), Slots::new());
        for (space, slot) in slots.all() {
            self.save_for_later(&space, &slot, &mut slot.write());
        }
    }

    /// Saves an index that is about to leave memory, if it was searched and has enough unsaved
    /// changes.
    fn save_for_later(&self, space: &SpaceName, slot: &Slot, index: &mut SearchIndex) {
        let mut update = || {
            // `end_of` fails once the watchers of the store have been cancelled.
            let view = self.writer.existing(space)?;
            let end = self.writer.next_changes(&view, None)?.cursor;
            self.update(space, slot, index, end, Occasion::Closing, &|| false)
        };
        if self.directory.is_some()
            && slot.is_searched.load(Ordering::Relaxed)
            && let Err(error) = update()
        {
            tracing::debug!(%error, %space, "cannot update the search index");
        }
    }

    fn slot(&self, space: &SpaceName) -> Arc<Slot> {
        let slot = lock(&self.slots).get_or_create(space);
        slot.opening.get_or_init(|| {
            // With the lock held, an erasure either deletes the file first, or clears the result.
            let mut index = slot.write();
            *index = self.open(space).unwrap_or_default();
        });
        slot
    }

    fn open(&self, space: &SpaceName) -> Option<SearchIndex> {
        let path = search_index_path(self.directory.as_ref()?, space);
        SearchIndex::open(&path, &self.writer.reader()).ok()
    }

    /// Runs one [`Update`] and publishes its progress. Resets the index after an error.
    fn update(
        &self,
        space: &SpaceName,
        slot: &Slot,
        index: &mut SearchIndex,
        end: Cursor,
        occasion: Occasion,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<()> {
        let report = |fraction: f32| {
            if is_cancelled() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // from 0 to 100
            let percent = (100.0 * fraction) as u8;
            *lock(&slot.progress) = Some(percent);
            Ok(())
        };
        let update = Update {
            writer: &self.writer,
            space,
            directory: self.directory.as_deref(),
            occasion,
            is_needed: slot.is_searched.load(Ordering::Relaxed),
            report: &report,
        };

        let _fast_path = self.writer.prolong_fast_path();
        let updated = update.run(index, end);
        *lock(&slot.progress) = None;
        updated.inspect_err(|_| *index = SearchIndex::default())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::writer::{Identity, Own};
    use crate::{Observation, Store};

    /// Cursors of the new log never reach the end cursor that the search captured at its start.
    #[test]
    fn search_terminates_if_the_store_changes_identity_concurrently() {
        let writer = crate::process::Local::in_memory().unwrap().writer;
        let indexes = Indexes::new(writer.clone(), None);
        let space = SpaceName::new("s").unwrap();
        writer.create_space(&space).unwrap();
        let slot = indexes.slot(&space);

        let held = slot.write();
        let (done, found) = channel();
        thread::spawn(move || {
            done.send(indexes.search(&space, false, Occasion::InUse, |index| Ok(index.count)))
        });
        // The search clones the `Arc` after it has captured the end cursor.
        while Arc::strong_count(&slot) < 3 {
            thread::yield_now();
        }
        writer
            .separate(writer.id(), Identity::new().unwrap(), Own::Since(0))
            .unwrap();
        drop(held);
        assert_eq!(found.recv_timeout(Duration::from_secs(10)), Ok(Ok(0)));
    }

    #[test]
    fn closing_a_store_saves_the_index_of_a_searched_space() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        let space = store.space("s").unwrap();
        let note = |number| Observation::new(format!("p{number}")).episodes(["e"]);
        space.observe_all((0..500).map(note)).unwrap();
        assert_eq!(space.query().citing("e").ids().unwrap().len(), 500);
        // The root needs the full index, which ends the fast open path.
        space.replication().root().unwrap();

        store.close();
        let name = SpaceName::new("s").unwrap();
        assert!(search_index_path(&directory.path().join("index"), &name).exists());
    }

    #[test]
    fn an_erasure_deletes_the_file_of_an_index_that_is_not_in_memory() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        let note = |number| Observation::new(format!("p{number}")).episodes(["e"]);
        let notes = (0..500).map(note);
        store.space("s").unwrap().observe_all(notes).unwrap();

        let space = SpaceName::new("s").unwrap();
        let directory = directory.path().join("index");
        let path = search_index_path(&directory, &space);
        let indexes = Indexes::new(store.local().unwrap().writer.clone(), Some(directory));
        let stop = AtomicBool::new(false);
        indexes.prepare(&space, Occasion::Idle, &stop).unwrap();
        let slot = indexes.slot(&space);
        let cursor = slot.read().cursor;
        lock(&indexes.slots).evict(&space, &slot, cursor);

        // An update in the background does not bring it back, unless the file is gone.
        indexes.prepare(&space, Occasion::Idle, &stop).unwrap();
        assert!(path.exists() && lock(&indexes.slots).get(&space).is_none());
        indexes.clear(|_| true);
        assert!(!path.exists());
        indexes.prepare(&space, Occasion::Idle, &stop).unwrap();
        assert!(path.exists());
    }

    #[test]
    fn a_stopped_build_is_not_resumed_on_close() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        let note = |number| Observation::new(format!("p{number}")).episodes(["e"]);
        let notes = (0..500).map(note);
        store.space("s").unwrap().observe_all(notes).unwrap();

        let space = SpaceName::new("s").unwrap();
        let directory = directory.path().join("index");
        let path = search_index_path(&directory, &space);
        let indexes = Indexes::new(store.local().unwrap().writer.clone(), Some(directory));
        let prepare = |stop| indexes.prepare(&space, Occasion::Idle, &AtomicBool::new(stop));

        prepare(true).unwrap();
        assert_eq!(indexes.progress(&space), None);
        let slot = indexes.slot(&space);
        slot.is_searched.store(true, Ordering::Relaxed);
        indexes.close();
        assert!(!path.exists());

        prepare(false).unwrap();
        assert!(path.exists());
    }
}
