//! An in-memory view of each space, shared by all readers in this process.
//!
//! A view is loaded on first use and then updated incrementally from a change cursor. Updates are
//! copy-on-write, so a snapshot never changes after it has been returned. A view only reads
//! passively, so that its lock is never held across a commit. The view of a tombstone space has
//! the erased episodes only in decoded form.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::SystemTime;

use consilience_crdt::model::{Edit, Pattern, PatternId, Snapshot};
use itertools::Either;

use super::handle::cached::View;
use super::patterns::Partition;
use super::space::Space;
use crate::deletion::Shows;
use crate::platform::environment;
use crate::tombstone::{Erased, Sentinel, Tombstones, holds_digests};
use crate::writer::{ErrorKind, ReadMode, Result, lock};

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
    /// since, locally or on other nodes. Damaged patterns are skipped. In a tombstone space, each
    /// call also reads the digests of all deleted episodes.
    ///
    /// The patterns stay in memory until the store is closed, the space is dropped, or a `Host`
    /// releases it as an idle tenant. For a single pass, use [`Space::iter`].
    pub fn snapshot(&self) -> Result<Snapshot> {
        let (mut patterns, sentinels) = self.with_view(Episodes::Listed, |view| {
            (view.patterns.clone(), view.sentinels.clone())
        })?;
        for id in sentinels {
            match self.get(&id) {
                Err(error) if error.kind() == ErrorKind::Damaged => {}
                sentinel => {
                    Arc::make_mut(&mut patterns).extend(sentinel?.map(|each| (id, Arc::new(each))));
                }
            }
        }
        Ok(patterns)
    }

    /// Like [`Space::snapshot`], for a tombstone space.
    pub(crate) fn as_tombstones(&self) -> Result<Tombstones> {
        let (patterns, erased, is_local) = self.with_view(Episodes::Listed, |view| {
            (view.patterns.clone(), view.erased.clone(), view.is_local)
        })?;
        let erased = match self.store.local().filter(|_| is_local) {
            Some(local) => local.retractor.erased(&self.name)?,
            // The store was handed over just now, so the view has to load the sentinels itself.
            None if is_local => return self.as_tombstones(),
            None => erased,
        };
        Ok(Tombstones { patterns, erased })
    }

    /// Whether a report is storing new patterns. A read of the beliefs would take those that are
    /// still missing out of their groups, and the next read would have to cluster them again.
    pub(crate) fn is_storing_new_patterns(&self) -> bool {
        let Some(view) = lock(self.store.views()).get(&self.name).cloned() else {
            return false;
        };
        matches!(&lock(&view).belief_cache, Some(cache) if cache.storing.strong_count() > 0)
    }

    /// Whether [`Space::release_view`] has emptied the view, so that the next read loads it.
    pub(crate) fn is_released(&self) -> bool {
        let view = lock(self.store.views()).get(&self.name).cloned();
        view.is_some_and(|view| lock(&view).is_released)
    }

    /// Empties the view, unless it is locked, or a handle that is not passive has read it at a time
    /// that `is_recent`. Returns whether the view is empty.
    pub(crate) fn release_view(&self, is_recent: impl Fn(SystemTime) -> bool) -> bool {
        let view = lock(self.store.views())
            .entry(self.name.clone())
            .or_default()
            .clone();
        let Ok(mut view) = view.try_lock() else {
            return false;
        };
        if view.used_at.is_some_and(is_recent) {
            return false;
        }

        let released = View {
            is_released: true,
            ..View::default()
        };
        // Freeing takes time, for which no reader should wait.
        let old = mem::replace(&mut *view, released);
        drop(view);
        drop(old);
        true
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
        if mem::take(&mut view.is_released) && self.store.feed_counters(&self.name).is_some() {
            // The monitor has skipped the changes meanwhile, and now counts the beliefs again.
            self.store.count(&self.name, |_| {});
        }
        if self.read_mode == ReadMode::MayWrite {
            view.used_at = Some(environment::now());
        }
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
        let local = space.store.local();
        let has_sentinels = space.name.is_hidden();
        let mut cursor = self
            .cursor
            .filter(|_| !has_sentinels || self.is_local == local.is_some());
        let changed = space.changed_since(&mut cursor)?;
        // Each of the following reads redacts at least these episodes.
        let deleted = local
            .as_ref()
            .and_then(|local| local.retractor.deleted(&space.name));
        let Some(mut changed) = changed else {
            self.load(space)?;
            self.cursor = cursor;
            self.deleted = deleted;
            return Ok(());
        };

        if has_sentinels {
            let sentinels;
            (sentinels, changed) = changed.into_iter().partition(holds_digests);
            self.update_sentinels(space, sentinels)?;
        }
        let mut edits = self.edits(space, &changed);
        if let Some((local, new)) = local.zip(self.new_deletions(deleted.as_ref())) {
            let new = local.retractor.identify(new, &space.name, self.cursor);
            for (id, old) in &*self.patterns {
                if new.affect(old, edits.get(id).map(|edit| &edit.removed)) {
                    edits.remove(id);
                    changed.insert(id.clone());
                }
            }
        }

        for id in changed {
            // This copies the map if a caller still holds an earlier snapshot.
            let patterns = Arc::make_mut(&mut self.patterns);
            let known = patterns.remove(&id).zip(edits.get(&id));
            let edited = known.and_then(|(old, edit)| {
                let old = Arc::try_unwrap(old).unwrap_or_else(|shared| {
                    shared.prefetch_episodes();
                    Pattern::clone(&shared)
                });
                old.edited(edit)
            });
            if let Some(belief_cache) = &mut self.belief_cache {
                let edit = edited.as_ref().map(|_| &edits[&id]);
                belief_cache.filter.note_change(&id, edit);
                belief_cache.changed.insert(id.clone());
            }

            let current = match edited {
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
        self.deleted = deleted;
        Ok(())
    }

    /// Reads all patterns.
    fn load(&mut self, space: &Space) -> Result<()> {
        let has_sentinels = space.name.is_hidden();
        let read =
            || space.read_locally(Shows::content, |local| local.writer.tombstones(&space.name));
        let tombstones = has_sentinels.then(read).flatten().transpose()?;
        let is_local = tombstones.is_some();
        let patterns = match tombstones {
            Some(tombstones) => Either::Left(tombstones.into_iter().map(Ok)),
            // Threads that prefetch would each leave a fragmented heap behind.
            None => Either::Right(Partition::split(space, 1).into_iter().flatten()),
        };

        let mut entries = Vec::new();
        let mut sentinels = Vec::new();
        for pattern in patterns {
            let pattern = pattern?;
            if has_sentinels && holds_digests(&pattern.id) {
                let sentinel = (!is_local).then(|| Sentinel::read(&pattern));
                sentinels.push((pattern.id, sentinel));
            } else {
                entries.push((pattern.id.clone(), self.packed(pattern)));
            }
        }
        self.patterns = Arc::new(BTreeMap::from_iter(entries));
        self.sentinels = sentinels.iter().map(|(id, _)| id.clone()).collect();
        self.erased = Erased::default().updated(sentinels).into();
        self.is_local = is_local;
        self.belief_cache = None;
        Ok(())
    }

    fn update_sentinels(&mut self, space: &Space, changed: BTreeSet<PatternId>) -> Result<()> {
        self.sentinels.extend(changed.iter().cloned());
        if self.is_local || changed.is_empty() {
            return Ok(());
        }
        let mut sentinels = Vec::new();
        for id in changed {
            match space.get(&id) {
                Err(error) if error.kind() == ErrorKind::Damaged => {}
                pattern => sentinels.push((id, pattern?.as_ref().map(Sentinel::read))),
            }
        }
        self.erased = self.erased.updated(sentinels).into();
        Ok(())
    }

    /// Returns at least those `deleted` episodes for which the patterns have not been redacted, or
    /// `None` if there are none.
    fn new_deletions(&self, deleted: Option<&Arc<Erased>>) -> Option<Erased> {
        let new = match (deleted?, &self.deleted) {
            (new, Some(old)) if Arc::ptr_eq(new, old) => return None,
            (new, Some(old)) => new.since(old),
            (new, None) => Erased::clone(new),
        };
        (new.deleted_count() > 0).then_some(new)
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

    /// Returns the edits of those `changed` patterns that need not be read again. There are none
    /// unless this process has the store open.
    fn edits(&self, space: &Space, changed: &BTreeSet<PatternId>) -> BTreeMap<PatternId, Edit> {
        let large = changed.iter().filter(|id| match self.patterns.get(*id) {
            Some(old) => old.is_large() || old.episodes.len() > REREAD_EPISODES_MAX,
            None => false,
        });
        let edits = space.read_locally(Shows::content, |local| {
            Ok(local.writer.edits(&space.name, large, self.cursor))
        });
        edits.and_then(Result::ok).unwrap_or_default()
    }
}
