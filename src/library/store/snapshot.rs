//! An in-memory view of each space, shared by all readers in this process.
//!
//! A view is loaded on first use and then updated incrementally from a change cursor. Updates are
//! copy-on-write, so a snapshot never changes after it has been returned. A view only reads
//! passively, so that its lock is never held across a commit. The view of a tombstone space has
//! the erased episodes only in decoded form. Other views have only a sample of each large pattern,
//! unless an application has asked for all episodes or a tombstone applies to the pattern.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use consilience_crdt::model::{Edit, Key, Pattern, PatternId, Snapshot};

use super::handle::cached::{Released, View};
use super::space::Space;
use crate::concurrency::lock;
use crate::deletion::Shows;
use crate::error::{ErrorKind, Result};
use crate::process::Call;
use crate::tombstone::{Salt, Sentinel, Tombstones, holds_digests};

/// Reading a pattern with this many episodes again is as fast as finding out what has changed.
const REREAD_EPISODES_MAX: usize = 32;
/// The estimated bytes of an episode in memory: its id, and its place in a pattern and in a
/// summary.
const EPISODE_BYTES: usize = 120;
/// The estimated bytes of a pattern and its summary, without embeddings, texts and episodes.
const PATTERN_BYTES: usize = 2048;
/// A pattern, its summary and the groups each have a copy of an embedding.
const EMBEDDING_COPIES: usize = 3;

/// The form in which a reader needs the episodes of large patterns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Episodes {
    /// The view then keeps all patterns whole, for good.
    Listed,
    MayBeSampled,
}

impl Space {
    /// Returns an in-memory snapshot of all patterns, shared between callers.
    ///
    /// The first call reads every pattern. Later calls read only the patterns that have changed
    /// since, locally or on other nodes. In a tombstone space, each call also reads the digests of
    /// all deleted episodes. Fails with [`ErrorKind::Damaged`] while patterns are lost;
    /// [`Space::iter`] then still yields the others.
    ///
    /// The patterns stay in memory until the store is closed, the space is dropped, or a `Host`
    /// evicts its tenant. For a single pass, use [`Space::iter`].
    pub fn snapshot(&self) -> Result<Snapshot> {
        let (mut patterns, sentinels) = self.with_view(Episodes::Listed, |view| {
            (view.patterns.clone(), view.sentinels.clone())
        })?;
        for id in sentinels {
            match self.find(&id) {
                Err(error) if error.kind() == ErrorKind::Damaged => {}
                sentinel => {
                    Arc::make_mut(&mut patterns).extend(sentinel?.map(|each| (id, Arc::new(each))));
                }
            }
        }
        self.if_complete(patterns)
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

    /// Returns what remains if [`Space::release_view`] has emptied the view, so that the next read
    /// loads it.
    pub(crate) fn released(&self) -> Option<Released> {
        let view = lock(self.store.views()).get(&self.name).cloned()?;
        lock(&view).released
    }

    /// Returns about how many bytes the view takes, or `None` if it is locked.
    pub(crate) fn view_size(&self) -> Option<usize> {
        let Some(view) = lock(self.store.views()).get(&self.name).cloned() else {
            return Some(0);
        };
        let View { size, patterns, .. } = &mut *view.try_lock().ok()?;
        Some(*size.get_or_insert_with(|| patterns.values().map(|each| memory_size(each)).sum()))
    }

    /// Empties the view and that of the tombstones, unless it is locked. Returns whether it is
    /// empty.
    pub(crate) fn release_view(&self) -> bool {
        let view = lock(self.store.views())
            .entry(self.name.clone())
            .or_default()
            .clone();
        let has_beliefs = match view.try_lock() {
            Ok(view) if view.released.is_some() => return true,
            Ok(view) => view.belief_cache.is_some(),
            Err(_) => return false,
        };

        // The monitor may not have seen the last change, and does not load the view again.
        let counts = has_beliefs.then(|| self.passive().count_beliefs().ok());
        let Ok(mut view) = view.try_lock() else {
            return false;
        };
        let released = View {
            released: Some(Released {
                counts: counts.flatten(),
            }),
            ..View::default()
        };
        let tombstones = lock(self.store.views()).remove(&self.tombstone_space().name);
        // Freeing takes time, for which no reader should wait.
        let old = mem::replace(&mut *view, released);
        drop(view);
        drop((old, tombstones));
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
        if view.released.take().is_some() && self.store.feed_counters(&self.name).is_some() {
            // The monitor has skipped the changes since, and now counts the beliefs again.
            self.store.count(&self.name, |_| {});
        }
        let space = self.passive();
        let mut updated = Ok(());
        if episodes == Episodes::Listed && !view.is_whole {
            let sampled = view.patterns.values().filter(|each| !each.is_whole());
            let sampled = sampled.map(|pattern| pattern.id.clone()).collect();
            updated = view.read_whole(&space, &sampled);
            view.is_whole = updated.is_ok();
        }
        if let Err(error) = updated.and_then(|()| view.update(&space)) {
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
        let has_sentinels = space.name.is_hidden();
        let mut cursor = self
            .cursor
            .filter(|_| !has_sentinels || self.is_local == space.store.local().is_some());
        let changed = space.changed_since(&mut cursor)?;
        let Some(mut changed) = changed else {
            self.load(space)?;
            self.cursor = cursor;
            return Ok(());
        };

        if has_sentinels {
            let sentinels;
            (sentinels, changed) = changed.into_iter().partition(holds_digests);
            self.update_sentinels(space, sentinels)?;
        }
        let edits = self.edits(space, &changed);
        for id in changed {
            self.size = None;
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
                None if self.needs_episodes(&id) => space.find(&id),
                None => space.call(|name| Call::get_sampled(name, id.clone())),
            };
            match current {
                Ok(Some(pattern)) => {
                    let pattern = self.reduced(pattern);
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
        Ok(())
    }

    /// Reads all patterns.
    fn load(&mut self, space: &Space) -> Result<()> {
        let has_sentinels = space.name.is_hidden();
        self.cursor = None;
        self.is_local = space.store.local().is_some();
        let mut entries = Vec::new();
        let mut sentinels = BTreeSet::new();
        let mut next = Some(Key::default());
        while let Some(from) = next {
            let patterns;
            (patterns, next) = if has_sentinels {
                space.call(|name| Call::tombstones(name, from))?
            } else if self.is_whole {
                space.page(from)?
            } else {
                space.call(|name| Call::sampled_page(name, from))?
            };
            for pattern in patterns {
                if has_sentinels && holds_digests(&pattern.id) {
                    sentinels.insert(pattern.id);
                } else {
                    entries.push((pattern.id.clone(), self.reduced(pattern)));
                }
            }
        }

        self.sentinels.clear();
        self.erased = Arc::default();
        self.update_sentinels(space, sentinels)?;
        self.patterns = Arc::new(BTreeMap::from_iter(entries));
        self.belief_cache = None;
        self.size = None;
        Ok(())
    }

    /// Replaces sampled patterns with whole ones, which may be newer than the cursor.
    pub(super) fn read_whole(&mut self, space: &Space, ids: &BTreeSet<PatternId>) -> Result<()> {
        for id in ids {
            let pattern = match space.find(id) {
                Err(error) if error.kind() == ErrorKind::Damaged => None,
                pattern => pattern?,
            };
            let patterns = Arc::make_mut(&mut self.patterns);
            match pattern {
                Some(pattern) => patterns.insert(id.clone(), pattern.into()),
                None => patterns.remove(id),
            };
            if let Some(belief_cache) = &mut self.belief_cache {
                belief_cache.filter.note_change(id, None);
                belief_cache.changed.insert(id.clone());
            }
            self.size = None;
        }
        Ok(())
    }

    /// Undoes [`View::read_whole`] for the patterns that need not stay whole.
    pub(super) fn sample_again(&mut self, ids: BTreeSet<PatternId>) {
        for id in ids {
            if !self.needs_episodes(&id)
                && let Some(pattern) = Arc::make_mut(&mut self.patterns).get_mut(&id)
            {
                Arc::make_mut(pattern).sample();
            }
        }
    }

    fn update_sentinels(&mut self, space: &Space, changed: BTreeSet<PatternId>) -> Result<()> {
        self.sentinels.extend(changed.iter().cloned());
        if self.is_local || changed.is_empty() {
            return Ok(());
        }
        let salt = Salt::of(&space.name);
        let mut sentinels = Vec::new();
        for id in changed.into_iter().filter(|id| !salt.has_sentinel(id)) {
            match space.find(&id) {
                Err(error) if error.kind() == ErrorKind::Damaged => {}
                pattern => sentinels.push((id, pattern?.as_ref().map(Sentinel::read))),
            }
        }
        if !sentinels.is_empty() {
            self.erased = self.erased.updated(sentinels).into();
        }
        Ok(())
    }

    /// Whether a reader or a tombstone needs all episodes of a pattern.
    fn needs_episodes(&self, id: &PatternId) -> bool {
        self.is_whole
            || matches!(&self.belief_cache, Some(cache) if cache.filter.needs_episodes(id))
    }

    /// Samples a large pattern, unless its episodes are needed.
    fn reduced(&self, mut pattern: Pattern) -> Arc<Pattern> {
        if !self.needs_episodes(&pattern.id) {
            pattern.sample();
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
        let edits = space.read_locally(Shows::state, |local| {
            Ok(local.writer.edits(&space.name, large, self.cursor))
        });
        edits.and_then(Result::ok).unwrap_or_default()
    }
}

fn memory_size(pattern: &Pattern) -> usize {
    let embedding = pattern.embedding.as_deref().map_or(0, size_of_val);
    let texts: usize = pattern.texts().map(|text| text.as_str().len()).sum();
    PATTERN_BYTES + EMBEDDING_COPIES * embedding + texts + EPISODE_BYTES * pattern.episodes.len()
}
