//! Restores the dump of one space.
//!
//! A restore undoes the removals since the dump, so it writes new events: see
//! `replica/write/restore.rs`. Those are manual writes, which end tombstones. It therefore leaves
//! out what the dump's own tombstones hide, what derives from deleted episodes, and what was erased
//! or removed forever since.

use std::collections::BTreeSet;
use std::mem;
use std::sync::{Arc, OnceLock};

use consilience_crdt::model::codec::{content_digest, encode};
use consilience_crdt::model::{Content, DescriptionParts, Entries, Pattern, PatternId, Snapshot};
use consilience_crdt::replica::{Position, State, Stored};

use super::Loaded;
use super::erased::ErasedSince;
use super::load::pull_all;
use super::parse::Dump;
use super::spool::Spool;
use crate::beliefs::BeliefCache;
use crate::deletion::SeriesEnds;
use crate::error::{Error, ErrorKind, Result};
use crate::process::Call;
use crate::store::Space;
use crate::tombstone::{Threshold, Tombstone, TombstoneIndex, retraction_updates};

/// States are restored in batches of about this many bytes.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// What was erased since a dump.
pub struct LeftOut {
    pub since: Vec<ErasedSince>,
    /// The patterns of the dump among that.
    pub ids: BTreeSet<PatternId>,
    /// Whether the user has asked to restore all of it.
    pub is_included: bool,
}

/// The part of a dump that a restore may write to a space.
pub struct Restorable<'a> {
    space: &'a Space,
    dump: &'a Dump,
    tombstones: Option<&'a Dump>,
    spool: &'a Arc<Spool>,
    /// The dumped patterns and what their tombstones hide, unless they cannot hide anything.
    beliefs: Option<(Snapshot, BeliefCache)>,
    /// The tombstones of the destination.
    destination: TombstoneIndex,
    left_out: LeftOut,
    series_ends: OnceLock<SeriesEnds>,
}

impl<'a> Restorable<'a> {
    pub fn new(
        space: &'a Space,
        dump: &'a Dump,
        tombstones: Option<&'a Dump>,
        spool: &'a Arc<Spool>,
        left_out: LeftOut,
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

        Ok(Self {
            space,
            dump,
            tombstones,
            spool,
            beliefs,
            destination: space.tombstone_index()?,
            left_out,
            series_ends: OnceLock::new(),
        })
    }

    /// Returns what may be restored of the dumped pattern at this position of the spool.
    pub fn pattern(&self, at: Position) -> Result<Option<Pattern>> {
        let pattern = self.spool.read_pattern(at)?;
        if self.is_left_out(&pattern, at)? {
            return Ok(None);
        }
        self.thinned(pattern)
    }

    /// Whether a dumped pattern stays out because it was erased or removed forever.
    fn is_left_out(&self, pattern: &Pattern, at: Position) -> Result<bool> {
        if self.left_out.is_included {
            return Ok(false);
        }
        let is_forever = |index: &usize| self.destination.all()[*index].record.is_forever;
        if self.left_out.ids.contains(&pattern.id)
            || self.destination.covering(pattern).iter().any(is_forever)
        {
            return Ok(true);
        }
        for erased in &self.left_out.since {
            if erased.has_unnamed()
                && erased.includes_text(pattern, &self.spool.get::<Stored>(at)?.entries)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes from a dumped pattern what its tombstones hide, and what derives from episodes that
    /// are gone. Returns `None` if nothing is left.
    fn thinned(&self, mut pattern: Pattern) -> Result<Option<Pattern>> {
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
        let is_derived = pattern.episodes.is_empty() && !pattern.sources.is_described_manually();
        if is_derived
            && (is_thinned || self.destination.erased().had_episodes_deleted(&pattern.id))
            && !self.is_continued(&pattern.id)?
        {
            return Ok(None);
        }
        Ok(Some(pattern))
    }

    /// Removes the deleted episodes and their quotes from a pattern, so that they are not written
    /// to the log again, and likewise the erased ones that engines cite. Returns whether it had
    /// any.
    fn drop_deleted(&self, pattern: &mut Pattern) -> Result<bool> {
        let erased = self.destination.erased();
        let mut deleted = BTreeSet::new();
        if self.destination.has_deletions() {
            let named = &pattern.episodes | &pattern.quoted_episodes();
            let named = named.iter().map(ToString::to_string);
            let others: BTreeSet<_>;
            (deleted, others) = named.partition(|episode| erased.is_deleted(episode));
            deleted.append(&mut self.space.deleted_among(Vec::from_iter(others))?);
        }
        if !self.left_out.is_included
            && let Some(copy) = erased.engine_copy(pattern)
        {
            deleted.extend(copy.episodes.iter().map(ToString::to_string));
        }
        if deleted.is_empty() {
            return Ok(false);
        }

        pattern.episodes.retain(|id| !deleted.contains(id.as_str()));
        if let Some(manual) = &mut pattern.sources.manual_episodes {
            manual.retain(|id| !deleted.contains(id.as_str()));
        }
        pattern.retain_quotes(|episode| !deleted.contains(episode));
        Ok(true)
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
                self.space.find(&pattern.id)?,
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
        let mut batch = Vec::new();
        let mut size = 0;
        let write = |states: Vec<State>| space.call(|space| Call::restore(space, states.into()));
        for (at, _) in self.dump.patterns.values() {
            let pattern = self.spool.read_pattern(*at)?;
            if self.is_left_out(&pattern, *at)? {
                loaded.erased += 1;
                continue;
            }
            let Some(pattern) = self.thinned(pattern)? else {
                continue;
            };
            if self.keeps_tombstone(&pattern)? {
                continue;
            }

            if self.left_out.ids.contains(&pattern.id) {
                loaded.revived.insert(pattern.id.clone());
            }
            let state = restrict(self.spool.state(*at)?, &pattern);
            size += encode(&state).len();
            batch.push(state);
            if size > BATCH_BYTES {
                size = 0;
                loaded.changed += write(mem::take(&mut batch))?;
            }
        }
        if !batch.is_empty() {
            loaded.changed += write(batch)?;
        }

        let has_unnamed = self.left_out.since.iter().any(ErasedSince::has_unnamed);
        loaded.may_have_revived_others =
            self.left_out.is_included && has_unnamed && loaded.changed > 0;
        Ok(loaded)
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
