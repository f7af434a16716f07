//! [`Trash`]: removing patterns reversibly, listing removed ones, and restoring them.
//!
//! Each removed pattern has a tombstone in a companion space; see `tombstone.rs`. The
//! tombstone of a pattern in the trash keeps its content for 90 days. Expired content is never
//! returned, even if the sweep has not deleted it yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use itertools::Itertools;

use super::observation::Observation;
use super::space::{Space, parse_ids, timestamped};
use crate::model::{
    Change, EPISODES_MAX, EpisodeId, Label, Pattern, PatternId, drop_excess_episodes,
};
use crate::process::Call;
use crate::tombstone::{Tombstone, TombstoneIndex, real_embedding, real_label, without_text};
use crate::writer::{Error, ErrorKind, Result, milliseconds, time};

/// The most episodes that a pattern in the trash can have. The rest of the limit is reserved for
/// the tombstone's marker episodes: a few for the removal, and one for each of up to 100 similar
/// patterns.
const KEPT_EPISODES_MAX: usize = EPISODES_MAX - 128;

/// The removed patterns of a space, returned by [`Space::trash`].
///
/// All nodes keep the content of a pattern in the trash for 90 days, or until [`Space::erase`].
/// After that, it is no longer listed and its text cannot be restored. Each node deletes the bytes
/// from its files at its next [compaction](crate::Maintenance::compact) or erasure.
///
/// ```
/// # use consilience::{Observation, Store};
/// # let space = Store::in_memory()?.space("default")?;
/// space.observe(Observation::new("tea").text("Likes green tea."))?;
///
/// space.trash().put(["tea"], "ada")?;
/// assert_eq!(space.trash().list()?[0].by, "ada");
///
/// space.trash().restore("tea")?;
/// assert_eq!(space.get("tea")?.unwrap().text.unwrap(), "Likes green tea.");
/// # Ok::<(), consilience::Error>(())
/// ```
#[derive(Clone)]
pub struct Trash<'a> {
    space: &'a Space,
}

/// A removed pattern that engines still report, or that was removed forever. Returned by
/// [`Trash::suppressed`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct HeldBack {
    /// The id of the removed pattern.
    pub pattern: PatternId,
    /// The label that an engine has reported since the removal, if any.
    pub label: Option<Label>,
    /// The new episodes that engines have reported since it was removed.
    pub episodes: BTreeSet<EpisodeId>,
    /// The number of old episodes: those at the time of removal, those that engines wrote before
    /// their node knew of it, and those dated before it. The pattern is restored once it has more
    /// new episodes.
    pub removed: usize,
    /// Whether only [`Trash::restore`] brings the pattern back: see [`Trash::remove_forever`].
    pub is_forever: bool,
}

/// A pattern removed by [`Trash::put`] that can still be restored.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Forgotten {
    /// The id, episodes, label and text of the removed pattern.
    pub pattern: Pattern,
    /// The time of the removal.
    pub at: SystemTime,
    /// The `by` argument of [`Trash::put`].
    pub by: String,
}

/// The status of a pattern with an active tombstone, if it or its meaning is stored again.
enum Status {
    /// It was written again manually, or it has enough new evidence.
    Returned,
    /// Engines have written it without knowing of the removal. Holds the label that they gave it.
    Hidden(Option<Label>),
}

impl Space {
    /// Returns a handle for removing patterns reversibly, and for restoring them.
    pub fn trash(&self) -> Trash<'_> {
        Trash { space: self }
    }
}

impl Trash<'_> {
    /// Removes patterns so that [`restore`](Self::restore) can undo it, and returns how many of
    /// them existed. `by` identifies who removed them, in up to 200 bytes.
    ///
    /// Fails with [`ErrorKind::Invalid`] if a pattern has too many episodes to keep (more than
    /// about 65,400), or with [`ErrorKind::Locked`] if the process that has the store open runs an
    /// older version without trash support. In both cases, nothing is removed.
    pub fn put<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
        by: &str,
    ) -> Result<usize> {
        let ids = parse_ids(patterns)?;
        self.check_capacity(&ids)?;
        self.put_unchecked(&ids, by)
    }

    /// Removes patterns, and keeps feeds from storing their meaning again, whatever evidence
    /// arrives. Also applies to patterns that are already removed. Returns how many patterns it
    /// applies to.
    ///
    /// The tombstones keep the embeddings, but not the texts. They last until
    /// [`restore`](Self::restore), a manual write with the same meaning, or [`Space::erase`]. On
    /// nodes of earlier versions, this is an ordinary removal. A pattern that is already in the
    /// trash keeps its text for the rest of its 90 days.
    ///
    /// Fails with [`ErrorKind::Locked`] if a process of an earlier version has the store open.
    pub fn remove_forever<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
    ) -> Result<usize> {
        let ids = self.space.with_continuations(parse_ids(patterns)?)?;
        let removals = timestamped(ids.into_iter().map(Change::Remove));
        self.space
            .call(|space| Call::RemoveForever(space, removals))
    }

    /// Like [`Trash::put`], but skips the capacity check: a pattern is removed even if it has too
    /// many episodes for its tombstone to keep.
    pub(crate) fn put_unchecked(&self, ids: &BTreeSet<PatternId>, by: &str) -> Result<usize> {
        let ids = self.space.with_continuations(ids.clone())?;
        self.space
            .call(|space| Call::Forget(space, ids.into_iter().collect(), by.into()))
    }

    /// Fails if a tombstone would exceed the episode limit. The writer only logs that, after it has
    /// removed the pattern.
    fn check_capacity(&self, ids: &BTreeSet<PatternId>) -> Result<()> {
        let tombstones = self.space.replication().tombstones()?;
        for id in ids {
            let Some(Pattern { mut episodes, .. }) = self.space.get(id)? else {
                continue;
            };
            if let Some(tombstones) = &tombstones
                && let Some(earlier) = tombstones.get(id)?
            {
                episodes.extend(earlier.episodes);
            }

            if episodes.len() > KEPT_EPISODES_MAX {
                let message = format!(
                    "cannot move \"{id}\" to the trash: it would have to keep {} episodes \
                     ({KEPT_EPISODES_MAX} allowed)",
                    episodes.len()
                );
                return Err(Error::new(ErrorKind::Invalid, message));
            }
        }
        Ok(())
    }

    /// Lists the patterns removed by [`Trash::put`] on any node in the last 90 days, most recent
    /// first. A pattern that has been written again under the same id is not included. One whose
    /// meaning has returned under another id is, because its content is still kept.
    pub fn list(&self) -> Result<Vec<Forgotten>> {
        let Some(tombstones) = self.space.replication().tombstones()? else {
            return Ok(Vec::new());
        };

        let mut hidden = None;
        let mut forgotten = Vec::new();
        for tombstone in tombstones.snapshot()?.values() {
            let record = Tombstone::read(tombstone);
            let Some((at, by)) = record.kept.clone().map(|(at, by)| (time(at), by)) else {
                continue;
            };
            // Older versions leave the text in the tombstone when they restore a pattern.
            if !record.is_active() || record.is_expired(milliseconds(SystemTime::now())) {
                continue;
            }
            let stored = match self.space.get(&tombstone.id) {
                Err(error) if error.kind() == ErrorKind::Damaged => None,
                stored => stored?,
            };
            if let Some(stored) = stored {
                if stored.sources.has_manual_writes {
                    continue;
                }
                let hidden = match &mut hidden {
                    Some(hidden) => hidden,
                    None => hidden.insert(self.hidden_ids()?),
                };
                if !hidden.contains(&stored.id) {
                    continue;
                }
            }

            let episodes = record.removed.iter();
            let episodes = episodes.filter(|episode| record.is_restorable(episode));
            let pattern = Pattern {
                label: real_label(tombstone).cloned(),
                episodes: episodes.cloned().collect(),
                embedding: real_embedding(tombstone).cloned(),
                ..Pattern::clone(tombstone)
            };
            forgotten.push(Forgotten { pattern, at, by });
        }

        forgotten.sort_by(|a, b| (b.at, &a.pattern.id).cmp(&(a.at, &b.pattern.id)));
        Ok(forgotten)
    }

    /// Deletes expired text through a process of an earlier version, which may not do so itself.
    /// Unlike the writer's sweep, this recreates a tombstone that was erased concurrently.
    pub(super) fn expire_in_earlier_version(&self) -> Result<()> {
        let Some(tombstones) = self.space.replication().tombstones()? else {
            return Ok(());
        };

        let now = milliseconds(SystemTime::now());
        let snapshot = tombstones.snapshot()?;
        let expired = snapshot
            .values()
            .filter(|tombstone| Tombstone::read(tombstone).is_expired(now));
        let changes = timestamped(expired.flat_map(|tombstone| without_text(tombstone)));
        if let Err(error) = tombstones.change_all(changes) {
            // The space may be in the middle of a handoff, for example.
            tracing::debug!(%error, "cannot delete expired text from tombstones");
        }
        Ok(())
    }

    /// Returns `true` if a pattern was removed and has not been written again. Removals are only
    /// tracked after the first call to [`Trash::put`], [`Space::feed`] or
    /// [`Inspector::set_belief_threshold`](crate::Inspector::set_belief_threshold).
    pub fn was_removed(&self, pattern: impl AsRef<str>) -> Result<bool> {
        Ok(
            self.active_tombstone(pattern.as_ref())?.is_some()
                && self.space.get(pattern)?.is_none(),
        )
    }

    /// Returns the id of a removed pattern, and those of the removed patterns that formed a belief
    /// with it or have its meaning. Empty if no removal of the pattern is
    /// [tracked](Self::was_removed).
    pub fn removed_belief(&self, pattern: impl AsRef<str>) -> Result<Vec<PatternId>> {
        let id = PatternId::new(pattern.as_ref())?;
        Ok(self.space.tombstone_index()?.removed_belief(&id))
    }

    /// Returns the tombstone of a pattern, unless the pattern has been restored.
    fn active_tombstone(&self, id: &str) -> Result<Option<(Tombstone, Pattern)>> {
        let Some(tombstones) = self.space.replication().tombstones()? else {
            return Ok(None);
        };
        let record = tombstones.get(id)?.map(read_unexpired);
        Ok(record.filter(|(record, _)| record.is_active()))
    }

    /// Returns the status of each active tombstone that has one, by id.
    fn statuses(&self, index: &TombstoneIndex) -> Result<BTreeMap<PatternId, Status>> {
        let mut statuses = BTreeMap::new();
        if !index.all().iter().any(|entry| entry.record.is_active()) {
            return Ok(statuses);
        }

        let related = self.space.related(index)?;
        let suspects = index.suspects(&related);
        for (position, patterns) in &related {
            let tombstone = &index.all()[*position];
            let covered = tombstone.covered(patterns);
            let has_returned = covered.iter().any(|pattern| {
                suspects
                    .get(&pattern.id)
                    .is_none_or(|suspect| !suspect.verdict.hides())
            });
            let status = match covered.first() {
                _ if has_returned
                    || tombstone.record.is_renamed && !tombstone.record.is_forever =>
                {
                    Status::Returned
                }
                Some(pattern) => Status::Hidden(pattern.label.clone()),
                None => continue,
            };
            statuses.insert(tombstone.pattern.id.clone(), status);
        }
        Ok(statuses)
    }

    /// Returns the ids of the stored patterns that tombstones hide. May load all patterns.
    fn hidden_ids(&self) -> Result<BTreeSet<PatternId>> {
        let index = self.space.tombstone_index()?;
        let mut suspects = index.suspects(&self.space.related(&index)?);
        suspects.retain(|_, suspect| suspect.verdict.hides());
        Ok(suspects.into_keys().collect())
    }

    /// Returns `true` if the tombstone with this id hides a stored pattern, under any id.
    fn hides_any(&self, id: &PatternId) -> Result<bool> {
        let statuses = self.statuses(&self.space.tombstone_index()?)?;
        Ok(matches!(statuses.get(id), Some(Status::Hidden(_))))
    }

    /// Lists the removed patterns that engines still report, ordered by the amount of new evidence,
    /// largest first. They stay suppressed until most of their evidence is new. Patterns that have
    /// returned, under any id, are not included. Those that were removed forever always are.
    pub fn suppressed(&self) -> Result<Vec<HeldBack>> {
        let index = self.space.tombstone_index()?;
        let mut statuses = self.statuses(&index)?;
        // A pattern is listed together with the continuations that were removed with it.
        let mut removals = BTreeMap::<_, (HeldBack, bool)>::new();
        let active = index.all().iter().filter(|entry| entry.record.is_active());
        for tombstone in active.sorted_by_key(|tombstone| tombstone.part) {
            let (record, pattern) = read_unexpired(Pattern::clone(&tombstone.pattern));
            let (is_reported, reported_label) = match statuses.remove(&pattern.id) {
                Some(Status::Returned) => continue,
                Some(Status::Hidden(label)) => (true, label),
                None => (record.is_forever || !record.reported.is_empty(), None),
            };
            let first = HeldBack {
                label: real_label(&pattern).cloned().or(reported_label),
                pattern: pattern.id,
                episodes: BTreeSet::new(),
                removed: 0,
                is_forever: record.is_forever,
            };
            let removal = (tombstone.part.series, record.removed_at);
            let (held_back, is_listed) = removals.entry(removal).or_insert((first, false));
            *is_listed |= is_reported;
            held_back.removed += record.removed.len();
            held_back.episodes.extend(record.reported);
            held_back
                .episodes
                .retain(|episode| !record.removed.contains(episode));
        }

        let listed = removals.into_values().filter(|(_, is_listed)| *is_listed);
        let mut suppressed: Vec<_> = listed.map(|(held_back, _)| held_back).collect();
        suppressed
            .sort_by(|a, b| (b.episodes.len(), &a.pattern).cmp(&(a.episodes.len(), &b.pattern)));
        Ok(suppressed)
    }

    /// Restores a pattern that is in the trash or suppressed, on all nodes, with its old and new
    /// episodes. Returns `false` if there is no such pattern.
    ///
    /// The pattern counts as observed now by this node, and engines can add to it again. Text that
    /// was deleted more than 90 days ago is never restored.
    ///
    /// If nodes had written conflicting texts, only the one that was shown is restored.
    pub fn restore(&self, pattern: impl AsRef<str>) -> Result<bool> {
        let id = PatternId::new(pattern.as_ref())?;
        let Some((record, pattern)) = self.active_tombstone(id.as_str())? else {
            return Ok(false);
        };
        let removed_at = record.removed_at;
        let mut removal = vec![(record, pattern)];
        for continuation in self.space.continuations(vec![id.clone()])? {
            let tombstone = self.active_tombstone(continuation.as_str())?;
            removal.extend(tombstone.filter(|(record, _)| record.removed_at == removed_at));
        }

        // A pattern that was removed without `put` can only be restored if an engine has reported
        // it since.
        let is_listed = removal.iter().any(|(record, _)| {
            record.kept.is_some() || record.is_forever || !record.reported.is_empty()
        });
        if !is_listed && !self.hides_any(&id)? {
            return Ok(false);
        }

        let restored = removal
            .into_iter()
            .map(|(record, pattern)| self.restoration(&record, pattern));
        self.space
            .observe_all(restored.collect::<Result<Vec<_>>>()?)?;
        Ok(true)
    }

    /// Builds the observation that restores the pattern of a tombstone.
    fn restoration(&self, record: &Tombstone, pattern: Pattern) -> Result<Observation> {
        let id = pattern.id.clone();
        let stored = self.space.get(&id)?;
        let is_hidden = stored.is_some() && self.hidden_ids()?.contains(&id);

        let mut episodes = &record.removed | &record.reported;
        episodes.retain(|episode| record.is_restorable(episode));
        drop_excess_episodes(&mut episodes, stored.as_ref());
        let mut restored = Observation::new(&id).episodes(episodes);
        // If a concurrent write has recreated the pattern, its content is newer, so keep it. That
        // does not apply to what engines wrote without knowing of the removal.
        let is_replaceable =
            |stored: Pattern| is_hidden && (record.kept.is_some() || stored.embedding.is_none());
        if stored.is_none_or(is_replaceable) {
            // If the pattern was removed without `put`, the tombstone only has a quantized
            // embedding. Disk format 1 cannot store an embedding without a label.
            restored.is_int8 = record.kept.is_none();
            let fallback_label =
                (restored.is_int8 && pattern.embedding.is_some()).then(|| id.as_str().into());
            restored.label = real_label(&pattern)
                .map(|label| label.as_str().into())
                .or(fallback_label);
            restored.embedding = real_embedding(&pattern).cloned();
            restored.text = pattern.text.map(|text| text.as_str().into());
            restored.confidence = pattern.confidence.map(|summary| summary.mean);
            restored.strength = pattern.strength.map(|summary| summary.mean);
            if let Some(metadata) = &pattern.metadata {
                restored = restored.metadata(metadata);
            }
        }
        Ok(restored)
    }
}

/// Reads a tombstone, and hides content that has expired but has not been swept yet.
fn read_unexpired(mut tombstone: Pattern) -> (Tombstone, Pattern) {
    let mut record = Tombstone::read(&tombstone);
    if record.is_expired(milliseconds(SystemTime::now())) {
        record.kept = None;
        tombstone.label = None;
        tombstone.text = None;
        tombstone.other_texts.clear();
        tombstone.metadata = None;
        tombstone.confidence = None;
        tombstone.strength = None;
    }
    (record, tombstone)
}
