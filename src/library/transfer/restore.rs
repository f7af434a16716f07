//! Restores the dump of one space.
//!
//! A restore undoes the removals since the dump, so it writes new events: see
//! `replica/write/restore.rs`. Those are manual writes, which end tombstones. It therefore leaves
//! out what the dump's own tombstones hide, and what derives from deleted episodes.
//!
//! An empty space is **recovered** instead: it merges the dump, and then reissues its entries. The
//! merge keeps out what was removed before the dump, even if an older dump or a stale peer has it.
//! A hidden local space lists the recoveries that have begun, so that a repeated restore finishes
//! an interrupted one.

use std::collections::BTreeSet;
use std::mem;
use std::sync::{Arc, OnceLock};

use consilience_crdt::model::codec::{content_digest, digest, encode};
use consilience_crdt::model::{
    Content, DescriptionParts, Entries, Pattern, PatternId, Snapshot, SpaceName,
};
use consilience_crdt::replica::{Position, State};

use super::Loaded;
use super::load::pull_all;
use super::parse::Dump;
use super::spool::Spool;
use crate::beliefs::BeliefCache;
use crate::deletion::SeriesEnds;
use crate::process::Call;
use crate::store::Space;
use crate::tombstone::{Erased, Threshold, Tombstone, retraction_updates, space_of};
use crate::writer::{Error, ErrorKind, Result};

/// States are restored in batches of about this many bytes.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The part of a dump that a restore may write to a space.
pub struct Restorable<'a> {
    space: &'a Space,
    dump: &'a Dump,
    tombstones: Option<&'a Dump>,
    spool: &'a Arc<Spool>,
    /// The dumped patterns and what their tombstones hide, unless they cannot hide anything.
    beliefs: Option<(Snapshot, BeliefCache)>,
    /// The sentinels of the destination.
    erased: Arc<Erased>,
    has_deletions: bool,
    series_ends: OnceLock<SeriesEnds>,
}

impl<'a> Restorable<'a> {
    pub fn new(
        space: &'a Space,
        dump: &'a Dump,
        tombstones: Option<&'a Dump>,
        spool: &'a Arc<Spool>,
    ) -> Result<Self> {
        let mut beliefs = None;
        if let Some(tombstones) = tombstones.filter(|_| dump.has_engine_writes()) {
            let patterns = dump.snapshot(spool)?;
            let tombstones = tombstones.snapshot(spool)?;
            let mut cache = BeliefCache::new(&patterns, Threshold::of_space(Some(&tombstones)));
            let updated = cache.update(&patterns, Some(tombstones.into()));
            debug_assert!(updated.is_ok(), "the patterns of a dump are whole");
            beliefs = Some((patterns, cache));
        }

        let destination = space.tombstone_index()?;
        Ok(Self {
            space,
            dump,
            tombstones,
            spool,
            beliefs,
            erased: destination.erased().clone(),
            has_deletions: destination.has_deletions(),
            series_ends: OnceLock::new(),
        })
    }

    /// Returns what may be restored of the dumped pattern at this position of the spool.
    pub fn pattern(&self, at: Position) -> Result<Option<Pattern>> {
        let mut pattern = self.spool.read_pattern(at)?;
        if let Some((patterns, cache)) = &self.beliefs {
            match cache.filter.get(patterns, &pattern.id) {
                // A manual opinion is all that readers can see of a suppressed pattern.
                Some(shown) if has_content(shown) || !has_content(&pattern) => {
                    pattern = Pattern::clone(shown);
                }
                _ => return Ok(None),
            }
        }

        let is_thinned = self.drop_deleted(&mut pattern)?;
        let is_derived = pattern.episodes.is_empty() && !pattern.sources.has_manual_writes;
        if is_derived
            && (is_thinned || self.erased.had_episodes_deleted(&pattern.id))
            && !self.is_continued(&pattern.id)?
        {
            return Ok(None);
        }
        Ok(Some(pattern))
    }

    /// Removes the deleted episodes and their quotes from a pattern, so that they are not written to
    /// the log again. Returns whether it had any.
    fn drop_deleted(&self, pattern: &mut Pattern) -> Result<bool> {
        if !self.has_deletions {
            return Ok(false);
        }
        let named = &pattern.episodes | &pattern.quoted_episodes();
        let named = named.iter().map(ToString::to_string);
        let (mut deleted, others): (BTreeSet<_>, BTreeSet<_>) =
            named.partition(|episode| self.erased.is_deleted(episode));
        deleted.append(&mut self.space.deleted_among(Vec::from_iter(others))?);

        pattern.episodes.retain(|id| !deleted.contains(id.as_str()));
        if let Some(manual) = &mut pattern.sources.manual_episodes {
            manual.retain(|id| !deleted.contains(id.as_str()));
        }
        pattern.retain_quotes(|episode| !deleted.contains(episode));
        Ok(!deleted.is_empty())
    }

    /// Whether a continuation has episodes left. Only the first part has the description.
    fn is_continued(&self, id: &PatternId) -> Result<bool> {
        let has_episodes = |id: &PatternId| -> Result<bool> {
            let Some(mut part) = self.dump.pattern(id, self.spool)? else {
                return Ok(false);
            };
            self.drop_deleted(&mut part)?;
            Ok(!part.episodes.is_empty())
        };
        let ends = self.series_ends()?;
        Ok(!ends
            .find_continuations(std::slice::from_ref(id), has_episodes)?
            .is_empty())
    }

    /// Returns where the dumped series end. The first call reads all patterns.
    fn series_ends(&self) -> Result<&SeriesEnds> {
        if let Some(ends) = self.series_ends.get() {
            return Ok(ends);
        }
        let mut ends = SeriesEnds::default();
        for (at, _) in self.dump.patterns.values() {
            ends.note([&self.spool.read_pattern(*at)?.id]);
        }
        Ok(self.series_ends.get_or_init(|| ends))
    }

    /// Whether a pattern has returned against a tombstone that is still active, and has lost
    /// nothing since. Restoring it would only end that tombstone.
    fn keeps_tombstone(&self, pattern: &Pattern) -> Result<bool> {
        let Some(tombstones) = self.tombstones else {
            return Ok(false);
        };
        let dumped = tombstones.pattern(&pattern.id, self.spool)?;
        let dumped = dumped.as_ref().map_or_default(Tombstone::read);
        if !dumped.is_active() {
            return Ok(false);
        }

        let read = || {
            Ok((
                self.space.get(&pattern.id)?,
                self.space.tombstone(pattern.id.as_str())?,
            ))
        };
        match read() {
            Ok((Some(stored), Some(tombstone))) => Ok(pattern.episodes.is_subset(&stored.episodes)
                && Tombstone::read(&tombstone).removed_at == dumped.removed_at),
            Err::<_, Error>(error) if error.kind() != ErrorKind::Damaged => Err(error),
            _ => Ok(false),
        }
    }

    /// A manual write to a pattern that has returned after a removal ends the tombstone. This keeps
    /// engines from then adding the episodes that were removed before the dump.
    fn retract_old_evidence(&self) -> Result<()> {
        let (Some((patterns, cache)), Some(tombstones)) = (&self.beliefs, self.tombstones) else {
            return Ok(());
        };
        let ids = patterns.keys();
        let ids: BTreeSet<_> = ids
            .flat_map(|id| cache.filter.returned_against(id))
            .collect();
        if ids.is_empty() {
            return Ok(());
        }

        let shown = patterns
            .keys()
            .filter_map(|id| cache.filter.get(patterns, id));
        let cited: BTreeSet<_> = shown.flat_map(|pattern| &pattern.episodes).collect();
        for id in ids {
            let Some(tombstone) = tombstones.pattern(id, self.spool)? else {
                continue;
            };
            let mut old = Tombstone::read(&tombstone).removed;
            old.retain(|episode| !cited.contains(episode));

            for update in retraction_updates(id, &old) {
                match self.space.tombstone_space().change(update) {
                    // The tombstone is full.
                    Err(error) if error.kind() == ErrorKind::Invalid => break,
                    result => result.map(drop)?,
                }
            }
        }
        Ok(())
    }

    /// Calls `write` with the restorable states, in batches.
    fn for_each_batch(&self, mut write: impl FnMut(Arc<Vec<State>>) -> Result<()>) -> Result<()> {
        let mut batch = Vec::new();
        let mut size = 0;
        for (at, _) in self.dump.patterns.values() {
            let Some(pattern) = self.pattern(*at)? else {
                continue;
            };
            if self.keeps_tombstone(&pattern)? {
                continue;
            }

            let state = restrict(self.spool.state(*at)?, &pattern);
            size += encode(&state).len();
            batch.push(state);
            if size > BATCH_BYTES {
                size = 0;
                write(Arc::new(mem::take(&mut batch)))?;
            }
        }
        if batch.is_empty() {
            return Ok(());
        }
        write(Arc::new(batch))
    }

    /// Writes what the space is missing. `has_tombstones` says whether it has those of the dump.
    pub fn restore(&self, has_tombstones: bool) -> Result<Loaded> {
        let space = self.space;
        let mut loaded = self.dump.loaded.clone();
        let readable = space.digests()?.len();
        if readable < space.len()? {
            // Recover lost patterns first. They are corrupted rather than removed, so a regular
            // merge repairs them without new writes.
            let (_, patterns, mut replica) = self.dump.clone().open(self.spool)?;
            let after = pull_all(space, &mut replica, &patterns, readable)?;
            loaded.changed = after.len().saturating_sub(readable);
        }

        if has_tombstones {
            self.retract_old_evidence()?;
        }
        self.for_each_batch(|states| {
            loaded.changed += space.call(|space| Call::restore(space, states))?;
            Ok(())
        })?;
        Ok(loaded)
    }

    /// Returns the space that lists the unfinished recoveries, and the id of this one. Every
    /// version hides the tombstone space of a local space.
    fn recovery(&self) -> Result<(Space, String)> {
        let name = space_of(&SpaceName::new(".feed/recoveries")?);
        let id = digest(&encode(&(&self.space.name, &self.dump.versions)));
        Ok((self.space.store.handle_of(name), id.to_string()))
    }

    /// Whether the space has no events or is being recovered from this dump.
    pub fn can_recover(&self) -> Result<bool> {
        let (recoveries, id) = self.recovery()?;
        let is_unfinished = match recoveries.get(id) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Damaged) => false,
            recovery => recovery?.is_some(),
        };
        Ok(is_unfinished || self.space.replication().versions()?.0.is_empty())
    }

    /// Fills an empty space. The writes of engines stay theirs.
    pub fn recover(&self) -> Result<Loaded> {
        let space = self.space;
        let merge = || space.store.merge(self.dump.clone(), self.spool);
        // No peer can have removed anything from a local space.
        if space.name.is_local() {
            return merge();
        }

        let (recoveries, id) = self.recovery()?;
        recoveries.call(Call::create_space)?;
        recoveries.cite_missing(&id, ["begun"])?;
        let loaded = merge()?;
        self.for_each_batch(|states| space.call(|space| Call::reissue(space, states)))?;
        recoveries.remove(&id)?;
        Ok(Loaded {
            removed: 0,
            ..loaded
        })
    }
}

/// Whether a pattern has more than opinions.
fn has_content(pattern: &Pattern) -> bool {
    !pattern.episodes.is_empty()
        || pattern.label.is_some()
        || pattern.embedding.is_some()
        || pattern.text.is_some()
        || pattern.metadata.is_some()
}

/// Removes the episodes and the texts that `shown` does not have.
fn restrict(mut state: State, shown: &Pattern) -> State {
    let digest = |text: &_| content_digest(&shown.id, &Content::Text(Clone::clone(text)));
    let texts: Vec<_> = shown.texts().map(digest).collect();

    let mut entries = Entries::default();
    for (dot, entry) in state.entries.iter() {
        let mut entry = entry.clone();
        entry.episodes.retain(|id| shown.episodes.contains(id));
        if let Some(description) = &entry.description
            && matches!(description.text, Some(text) if !texts.contains(&text))
        {
            let rest = description.only(DescriptionParts::TEXT.complement());
            entry.description = rest.map(Box::new);
        }
        entries.insert(dot.clone(), entry);
    }
    state.entries = entries;
    state.drop_unreferenced_contents();
    state
}
