//! Finds the patterns that survive a removal, so that engines do not treat them as removed too.
//! `tombstone/survivors.rs` decides what is recorded.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use consilience_crdt::model::{Change, Key, Part, Pattern, PatternId, Snapshot, SpaceName};

use super::retractor::Retractor;
use crate::concurrency::lock;
use crate::error::Result;
use crate::search::{PatternSelection, Search};
use crate::tombstone::{BY_MEANING, Related, TombstoneIndex, Tombstones, holds_digests, space_of};
use crate::writer::{Changes, Cursor, Writer, random};

/// The most removals per write for which survivors are recorded, and the most neighbors that are
/// looked up for one embedding.
const SURVIVORS_MAX: usize = 100;
/// An upper bound on the rounding error of a cosine.
const COSINE_TOLERANCE: f64 = 0.01;

/// A space whose reports are matched by meaning, and its tombstones.
struct Lookup<'a> {
    writer: &'a Writer,
    search: &'a Search,
    space: &'a SpaceName,
    tombstones: &'a TombstoneIndex,
}

/// The tombstones of the space with the latest removal, so that a series of removals does not read
/// all of them each time.
pub struct RecentTombstones {
    space: SpaceName,
    /// `snapshot` reflects all changes before this cursor.
    cursor: Option<Cursor>,
    snapshot: Snapshot,
    index: TombstoneIndex,
}

/// Before the removals and retractions among `changes`, records which similar patterns survive
/// them. A removal also starts a new round in the other tombstones that cover the pattern. Only
/// applies to spaces where reports are matched by meaning.
pub fn record_survivors(
    writer: &Writer,
    search: &Search,
    retractor: &Retractor,
    recent: &Mutex<Option<RecentTombstones>>,
    space: &SpaceName,
    changes: &[(Change, u64)],
) -> Result<()> {
    let changes: Vec<&Change> = changes
        .iter()
        .map(|(change, _)| change)
        .filter(|change| matches!(change, Change::Remove(_) | Change::Retract(..)))
        .collect();
    // A bulk removal does not imply that the survivors were reviewed.
    if !(1..=SURVIVORS_MAX).contains(&changes.len()) {
        return Ok(());
    }
    let tombstone_space = space_of(space);
    if writer.space(&tombstone_space).is_none()
        || writer
            .get_readable(&tombstone_space, &PatternId::new(BY_MEANING)?)?
            .is_none()
    {
        return Ok(());
    }

    // The lock is not held during the lookup, so removals in other spaces do not wait.
    let cached = lock(recent)
        .take()
        .filter(|cached| cached.space == tombstone_space);
    let mut tombstones = cached.unwrap_or_else(|| RecentTombstones::new(tombstone_space.clone()));
    tombstones.update(writer, retractor)?;
    let lookup = Lookup {
        writer,
        search,
        space,
        tombstones: &tombstones.index,
    };
    let updates = lookup.updates(&changes)?;
    *lock(recent) = Some(tombstones);

    if updates.is_empty() {
        return Ok(());
    }
    let updates: Vec<_> = updates.into_iter().map(|update| (update, 0)).collect();
    match writer.write(&tombstone_space, updates) {
        // A full tombstone must not prevent the removal.
        Err(error) if error.is_about_one_pattern() => {
            tracing::warn!(%error, "cannot record the patterns that survive a removal");
            Ok(())
        }
        result => result.map(drop),
    }
}

impl RecentTombstones {
    fn new(space: SpaceName) -> Self {
        Self {
            space,
            cursor: None,
            snapshot: Snapshot::default(),
            index: TombstoneIndex::default(),
        }
    }

    /// Reads the tombstones that have changed. After an error, `self` must be discarded.
    fn update(&mut self, writer: &Writer, retractor: &Retractor) -> Result<()> {
        let changes = |cursor| writer.changes(&self.space, cursor, Duration::ZERO);
        if let Some(changed) = Changes::collect(&mut self.cursor, changes)? {
            for id in changed.into_iter().filter(|id| !holds_digests(id)) {
                let tombstones = Arc::make_mut(&mut self.snapshot);
                match writer.get_readable(&self.space, &id)? {
                    Some(tombstone) => tombstones.insert(id, Arc::new(tombstone)),
                    None => tombstones.remove(&id),
                };
            }
        } else {
            let mut patterns = Vec::new();
            let mut next = Some(Key::default());
            while let Some(from) = next {
                let page;
                (page, next) = writer.tombstones(&self.space, from)?;
                patterns.extend(page);
            }
            let patterns = patterns.into_iter().filter(|each| !holds_digests(&each.id));
            self.snapshot = Arc::new(
                patterns
                    .map(|each| (each.id.clone(), Arc::new(each)))
                    .collect(),
            );
        }
        self.index.rebuild(Some(Tombstones {
            patterns: self.snapshot.clone(),
            erased: retractor.erased(&self.space)?,
        }));
        Ok(())
    }
}

impl Lookup<'_> {
    /// Returns the tombstone updates for removals and retractions.
    fn updates(&self, changes: &[&Change]) -> Result<Vec<Change>> {
        let affected: BTreeSet<&PatternId> =
            changes.iter().map(|change| change.pattern()).collect();
        let mut related = Related::new();
        let mut updates = Vec::new();
        for id in &affected {
            updates.extend(self.tombstones.clear_unmatched(id));
        }
        for change in changes {
            let Some(pattern) = self.writer.get_readable(self.space, change.pattern())? else {
                continue;
            };
            if matches!(change, Change::Remove(_)) {
                updates.extend(self.tombstones.start_rounds(&pattern));
            }
            let mut meaning = pattern.meaning();
            // A continuation starts with an embedding, which a concurrent removal can take.
            let is_continuation = Part::of_continuation(&pattern.id).is_some();
            if meaning.is_none()
                && (is_continuation || self.tombstones.erased().has_lost_embedding(&pattern))
            {
                updates.extend(self.unmatched(change, &pattern)?);
                // An earlier retraction may have left the embedding in the tombstone, which then
                // applies to similar reports.
                let tombstone = self.tombstones.position(&pattern.id);
                meaning = tombstone.and_then(|at| self.tombstones.all()[at].pattern.meaning());
            }
            let Some(embedding) = meaning else {
                continue;
            };

            let similar = self.similar(embedding, &affected)?;
            // The result may be truncated, so the survivors are unknown.
            if similar.len() == SURVIVORS_MAX {
                continue;
            }
            for pattern in &similar {
                self.add_covering(pattern, &mut related)?;
            }
            let tombstones = self.tombstones;
            updates.extend(tombstones.record_survivors(
                change,
                &pattern,
                similar,
                &related,
                random()?,
            ));
        }
        Ok(updates)
    }

    /// Returns the tombstone updates for a change to a pattern that has lost its embedding.
    fn unmatched(&self, change: &Change, pattern: &Pattern) -> Result<Vec<Change>> {
        let episodes = match change {
            Change::Retract(_, episodes) => &pattern.episodes & episodes,
            _ => pattern.episodes.clone(),
        };
        let mut others = self.search.citing(self.space, &episodes)?;
        others.retain(|id| *id != pattern.id);
        if others.len() >= SURVIVORS_MAX {
            return Ok(Vec::new());
        }

        let mut citing = Vec::new();
        for id in others {
            citing.extend(self.writer.get_readable(self.space, &id)?);
        }
        Ok(self
            .tombstones
            .record_unmatched(&pattern.id, &episodes, &citing))
    }

    /// Returns the patterns that may have the same meaning as `embedding`, except for `excluded`.
    fn similar(
        &self,
        embedding: &[f32],
        excluded: &BTreeSet<&PatternId>,
    ) -> Result<Vec<Arc<Pattern>>> {
        let is_included = |id: &PatternId| !excluded.contains(id);
        let mut hits = self.search.similar(
            self.space,
            embedding,
            SURVIVORS_MAX,
            &PatternSelection::of_fields(None),
            is_included,
        )?;
        let cosine_min = self.tombstones.threshold().cosine() - COSINE_TOLERANCE;
        hits.retain(|(_, cosine)| f64::from(*cosine) > cosine_min);
        Ok(hits.into_iter().map(|(hit, _)| Arc::new(hit)).collect())
    }

    /// Adds the tombstones that cover `pattern` to `related`. The verdict on `pattern` depends on
    /// the other patterns that they cover, so those are looked up too.
    fn add_covering(&self, pattern: &Arc<Pattern>, related: &mut Related) -> Result<()> {
        for index in self.tombstones.covering(pattern) {
            let mut found = vec![pattern.clone()];
            if !related.contains_key(&index) {
                let tombstone = &self.tombstones.all()[index].pattern;
                let own = self.writer.get_readable(self.space, &tombstone.id)?;
                found.extend(own.map(Arc::new));
                if let Some(embedding) = &tombstone.embedding {
                    found.extend(self.similar(embedding, &BTreeSet::new())?);
                }
            }

            let patterns = related.entry(index).or_default();
            for other in found {
                let is_known = patterns.iter().any(|known| known.id == other.id);
                if !is_known && self.tombstones.related(&other).contains(&index) {
                    patterns.push(other);
                }
            }
        }
        Ok(())
    }
}
