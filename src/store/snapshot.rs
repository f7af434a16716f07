//! An in-memory view of each space, shared by all readers in this process.
//!
//! A view is loaded on first use and then updated incrementally from a change cursor. Updates are
//! copy-on-write, so a snapshot never changes after it has been returned.

use std::sync::{Arc, Mutex};

use super::handle::cached::View;
use super::space::{LARGE_EPISODES, Space};
use crate::model::{Pattern, Snapshot};
use crate::writer::{ErrorKind, Result, lock};

/// Reads the current state of a pattern that the view holds.
type Reread<'a> = &'a dyn Fn(Arc<Pattern>) -> Result<Option<Pattern>>;

impl Space {
    /// Returns an in-memory snapshot of all patterns, shared between callers.
    ///
    /// The first call reads every pattern. Later calls read only the patterns that have changed
    /// since, locally or on other nodes. Damaged patterns are skipped.
    ///
    /// The patterns stay in memory until the store is closed or the space is dropped. For a single
    /// pass, use [`Space::iter`].
    pub fn snapshot(&self) -> Result<Snapshot> {
        self.with_view(|view| view.patterns.clone())
    }

    /// Updates the cached view and calls `read` on it while holding its lock.
    pub(super) fn with_view<T>(&self, read: impl FnOnce(&mut View) -> T) -> Result<T> {
        self.update_view(&|stale| self.get(&stale.id), read)
    }

    /// Updates the cached view for a caller that is about to wait for the writer thread anyway.
    /// That thread has the large patterns that changed decoded already.
    pub(crate) fn update_view_before_write(&self) -> Result<()> {
        self.update_view(&|stale| self.reread_on_writer(stale), |_| ())
    }

    fn reread_on_writer(&self, stale: Arc<Pattern>) -> Result<Option<Pattern>> {
        let id = stale.id.clone();
        if stale.episodes.len() < LARGE_EPISODES {
            return self.get(&id);
        }

        let earlier = Mutex::new(Arc::into_inner(stale).map(|stale| stale.episodes));
        let read = self.store.read_locally(|writer| {
            let id = id.clone();
            writer.inspect(&self.name, move |replica| {
                replica.get_again(&id, lock(&earlier).take().unwrap_or_default())
            })
        });
        match read {
            Some(Ok(pattern)) => Ok(pattern),
            _ => self.get(&id),
        }
    }

    fn update_view<T>(&self, reread: Reread<'_>, read: impl FnOnce(&mut View) -> T) -> Result<T> {
        let view = lock(self.store.views())
            .entry(self.name.clone())
            .or_default()
            .clone();
        let mut view = lock(&view);
        if let Err(error) = view.update(self, reread) {
            // Only the process that has the store open is notified of a drop.
            if error.is_about_a_drop() {
                *view = View::default();
            }
            return Err(error);
        }
        Ok(read(&mut view))
    }
}

impl View {
    fn update(&mut self, space: &Space, reread: Reread<'_>) -> Result<()> {
        let mut cursor = self.cursor;
        let Some(changed) = space.changed_since(&mut cursor)? else {
            let entries = space.iter().map(|pattern| {
                let pattern = pattern?;
                Ok((pattern.id.clone(), Arc::new(pattern)))
            });
            self.patterns = Arc::new(entries.collect::<Result<_>>()?);
            self.belief_cache = None;
            self.cursor = cursor;
            return Ok(());
        };

        for id in changed {
            // This copies the map if a caller still holds an earlier snapshot.
            let patterns = Arc::make_mut(&mut self.patterns);
            if let Some(belief_cache) = &mut self.belief_cache {
                belief_cache.changed.insert(id.clone());
            }
            let current = match patterns.remove(&id) {
                Some(stale) => reread(stale),
                None => space.get(&id),
            };
            match current {
                Ok(Some(pattern)) => drop(patterns.insert(id, Arc::new(pattern))),
                Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
                _ => {}
            }
        }
        self.cursor = cursor;
        Ok(())
    }
}
