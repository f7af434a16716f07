//! An in-memory view of each space, shared by all readers in this process.
//!
//! A view is loaded on first use and then updated incrementally from a change cursor. Updates are
//! copy-on-write, so a snapshot never changes after it has been returned. A view only reads
//! passively, so that its lock is never held across a commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::handle::cached::View;
use super::patterns::Partition;
use super::space::Space;
use crate::deletion::Shows;
use crate::model::{Growth, Pattern, PatternId, Snapshot};
use crate::tombstone::Erased;
use crate::writer::{ErrorKind, Result, lock};

/// Reading a pattern with this many episodes again is as fast as finding out what has changed.
const REREAD_EPISODES_MAX: usize = 32;

/// The form in which a reader needs the episodes of large patterns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Episodes {
    /// The view then keeps all patterns whole, for good.
    Listed,
    MayBePacked,
}

impl Space {
    /// Returns an in-memory snapshot of all patterns, shared between callers.
    ///
    /// The first call reads every pattern. Later calls read only the patterns that have changed
    /// since, locally or on other nodes. Damaged patterns are skipped.
    ///
    /// The patterns stay in memory until the store is closed or the space is dropped. For a single
    /// pass, use [`Space::iter`].
    pub fn snapshot(&self) -> Result<Snapshot> {
        self.with_view(Episodes::Listed, |view| view.patterns.clone())
    }

    /// Whether a report is storing new patterns. A read of the beliefs would take those that are
    /// still missing out of their groups, and the next read would have to cluster them again.
    pub(crate) fn is_storing_new_patterns(&self) -> bool {
        let Some(view) = lock(self.store.views()).get(&self.name).cloned() else {
            return false;
        };
        matches!(&lock(&view).belief_cache, Some(cache) if cache.storing.strong_count() > 0)
    }

    /// Updates the cached view and calls `read` on it while holding its lock.
    pub(super) fn with_view<T>(
        &self,
        episodes: Episodes,
        read: impl FnOnce(&mut View) -> T,
    ) -> Result<T> {
        self.apply_deletions();
        let view = lock(self.store.views())
            .entry(self.name.clone())
            .or_default()
            .clone();
        let mut view = lock(&view);
        if episodes == Episodes::Listed && !view.is_whole {
            view.is_whole = true;
            for pattern in Arc::make_mut(&mut view.patterns).values_mut() {
                Pattern::unpack(pattern);
            }
        }
        if let Err(error) = view.update(&self.passive()) {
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
    fn update(&mut self, space: &Space) -> Result<()> {
        let mut cursor = self.cursor;
        let changed = space.changed_since(&mut cursor)?;
        // Each of the following reads redacts at least these episodes.
        let deleted = space
            .store
            .local()
            .and_then(|local| local.retractor.deleted(&space.name));
        let deleted_count = deleted.as_deref().map_or(0, Erased::deleted_count);
        let Some(mut changed) = changed else {
            // Threads that prefetch would each leave a fragmented heap behind.
            let entries = Partition::split(space, 1)
                .into_iter()
                .flatten()
                .map(|pattern| {
                    let pattern = pattern?;
                    Ok((pattern.id.clone(), self.packed(pattern)))
                });
            self.patterns = Arc::new(entries.collect::<Result<_>>()?);
            self.belief_cache = None;
            self.cursor = cursor;
            self.deleted_count = deleted_count;
            return Ok(());
        };

        let mut growth = self.growth(space, &changed);
        if let Some(deleted) = deleted.filter(|_| deleted_count != self.deleted_count) {
            let is_tombstone = space.name.is_hidden();
            for (id, old) in &*self.patterns {
                if deleted.needs_redaction(old, is_tombstone) {
                    growth.remove(id);
                    changed.insert(id.clone());
                }
            }
        }

        for id in changed {
            // This copies the map if a caller still holds an earlier snapshot.
            let patterns = Arc::make_mut(&mut self.patterns);
            let known = patterns.remove(&id).zip(growth.get(&id));
            let grown = known.and_then(|(old, growth)| {
                let old = Arc::try_unwrap(old).unwrap_or_else(|shared| {
                    shared.prefetch_episodes();
                    Pattern::clone(&shared)
                });
                old.grown(growth)
            });
            if let Some(belief_cache) = &mut self.belief_cache {
                let added = grown.as_ref().map(|_| &growth[&id].added);
                belief_cache.filter.note_change(&id, added);
                belief_cache.changed.insert(id.clone());
            }

            let current = match grown {
                Some(pattern) => Ok(Some(pattern)),
                None => space.get(&id),
            };
            match current {
                Ok(Some(pattern)) => {
                    let pattern = self.packed(pattern);
                    Arc::make_mut(&mut self.patterns).insert(id, pattern);
                }
                Err(error) if error.kind() != ErrorKind::Damaged => {
                    // The pattern is now missing, and may not be among the next changes.
                    self.cursor = None;
                    return Err(error);
                }
                _ => {}
            }
        }
        self.cursor = cursor;
        self.deleted_count = deleted_count;
        Ok(())
    }

    /// Packs a large pattern, unless a reader or a tombstone needs it whole.
    fn packed(&self, mut pattern: Pattern) -> Arc<Pattern> {
        let is_judged =
            matches!(&self.belief_cache, Some(cache) if cache.filter.is_related(&pattern.id));
        if !self.is_whole && !is_judged {
            pattern.pack();
        }
        Arc::new(pattern)
    }

    /// Returns the growth of those `changed` patterns that need not be read again. There are none
    /// unless this process has the store open.
    fn growth(&self, space: &Space, changed: &BTreeSet<PatternId>) -> BTreeMap<PatternId, Growth> {
        let large = changed.iter().filter(|id| match self.patterns.get(*id) {
            Some(old) => old.is_large() || old.episodes.len() > REREAD_EPISODES_MAX,
            None => false,
        });
        let growth = space.read_locally(Shows::content, |local| {
            Ok(local.writer.growth(&space.name, large, self.cursor))
        });
        growth.and_then(Result::ok).unwrap_or_default()
    }
}
