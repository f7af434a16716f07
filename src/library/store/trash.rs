//! [`Trash`]: removing patterns reversibly, listing removed ones, and restoring them.
//!
//! Each removed pattern has a tombstone in a companion space; see `tombstone.rs`. The
//! tombstone of a pattern in the trash keeps its content for 90 days. Expired content is never
//! returned, even if the sweep has not deleted it yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use consilience_crdt::model::{
    Actor, Change, DescriptionParts, Dot, EPISODES_MAX, Entries, EpisodeId, FieldValue, Label,
    Pattern, PatternId, Planned, Stamp, drop_excess_episodes, system_time,
};
use consilience_crdt::replica::State;
use itertools::Itertools;

use super::observation::Observation;
use super::space::Space;
use crate::error::{Error, ErrorKind, Result};
use crate::platform::environment;
use crate::process::Call;
use crate::tombstone::{
    Tombstone, TombstoneIndex, has_lost_text, keeps_content, keeps_mean, real_embedding,
    real_label, rivals,
};
use crate::writer::milliseconds;

/// The most episodes that a pattern in the trash can have. The rest of the limit is reserved for
/// the tombstone's marker episodes: a few for the removal, and one for each of up to 100 similar
/// patterns.
const KEPT_EPISODES_MAX: usize = EPISODES_MAX - 128;

/// The removed patterns of a space, returned by [`Space::trash`].
///
/// All nodes keep the content of a pattern in the trash for 90 days, or until [`Space::erase`].
/// After that, it is no longer listed and its text cannot be restored. Each node deletes the bytes
/// from its files at its next [compaction](crate::Maintenance::compact).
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
#[derive(Clone, Debug)]
pub struct Trash<'a> {
    pub(super) space: &'a Space,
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
    /// The number of further new episodes, which have been deleted and still count.
    pub deleted: usize,
    /// The number of old episodes: those at the time of removal, those that engines wrote before
    /// their node knew of it, and those dated before it. The pattern is restored once it has more
    /// new episodes.
    pub removed: usize,
    /// Whether only [`Trash::restore`] brings the pattern back: see [`Trash::remove_forever`].
    pub is_forever: bool,
}

/// A pattern removed by [`Trash::put`] that can still be restored.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Forgotten {
    /// The id, episodes, label and text of the removed pattern. Its `other_texts` are those that
    /// were in conflict with the text, or that other nodes removed concurrently.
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
    /// Creates the trash unless it exists, so that later removals are [tracked](Self::was_removed).
    /// [`put`](Self::put) does this too.
    pub fn create(&self) -> Result<()> {
        self.space.call(Call::track_removals)
    }

    /// Removes patterns so that [`restore`](Self::restore) can undo it, and returns how many of
    /// them existed. `by` identifies who removed them, in up to 200 bytes.
    ///
    /// Fails with [`ErrorKind::Invalid`], and removes nothing, if a pattern has too many episodes
    /// to keep (more than about 65,400).
    pub fn put<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
        by: &str,
    ) -> Result<usize> {
        let ids = self.space.stored_ids(patterns)?;
        self.check_capacity(&ids)?;

        let ids = self.space.with_continuations(ids)?;
        let removals = ids.into_iter().map(Change::Remove);
        let forget = |space, removals| Call::forget(space, removals, by.into());
        self.space.remove_once(removals, forget)
    }

    /// Removes patterns, and keeps feeds from storing their meaning again, whatever evidence
    /// arrives. Also applies to patterns that are already removed. Returns how many patterns it
    /// applies to.
    ///
    /// The tombstones keep the embeddings, but not the texts. They last until
    /// [`restore`](Self::restore), a manual write with the same meaning, or [`Space::erase`]. A
    /// pattern that is already in the trash keeps its text for the rest of its 90 days.
    pub fn remove_forever<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
    ) -> Result<usize> {
        let ids = self.space.stored_ids(patterns)?;
        let ids = self.space.with_continuations(ids)?;
        let removals = ids.into_iter().map(Change::Remove);
        self.space.remove_once(removals, Call::remove_forever)
    }

    /// Fails if a tombstone would exceed the episode limit, and so could not keep all episodes.
    fn check_capacity(&self, ids: &BTreeSet<PatternId>) -> Result<()> {
        for id in ids {
            let mut episodes = match self.space.find(id) {
                Ok(Some(pattern)) => pattern.episodes,
                Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
                _ => continue,
            };
            if let Some(earlier) = self.space.tombstone(id.as_str())? {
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
    /// first. A pattern that has been written again under the same id is not included, unless the
    /// write was concurrent with the removal and has left the pattern without its text. One whose
    /// meaning has returned under another id is included, because its content is still kept.
    ///
    /// Fails with [`ErrorKind::Damaged`] while damage may have taken removed patterns.
    pub fn list(&self) -> Result<Vec<Forgotten>> {
        let mut hidden = None;
        let mut forgotten = Vec::new();
        for tombstone in self
            .space
            .tombstone_snapshot()?
            .unwrap_or_default()
            .patterns
            .values()
        {
            forgotten.extend(self.entry(tombstone, &mut hidden)?);
        }
        forgotten.sort_by(|a, b| (b.at, &a.pattern.id).cmp(&(a.at, &b.pattern.id)));
        if !self.space.skips_lost {
            self.check_complete()?;
        }
        Ok(forgotten)
    }

    /// Fails if [`Trash::list`] may have left out lost patterns.
    #[doc(hidden)]
    pub fn check_complete(&self) -> Result<()> {
        if !self.space.call(Call::may_lack_removals)? {
            return Ok(());
        }
        let message = format!(
            "space \"{}\": the trash is damaged, so patterns may be missing. Run `consilience \
             repair`",
            self.space.name
        );
        Err(Error::new(ErrorKind::Damaged, message))
    }

    /// Returns the entry of [`Trash::list`] with this id, if there is one. Reads only that pattern
    /// and its tombstone, unless an engine has written the pattern again.
    pub fn get(&self, pattern: impl AsRef<str>) -> Result<Option<Forgotten>> {
        let id = self.space.stored_id(pattern.as_ref());
        match id.and_then(|id| self.space.tombstone(id.as_str())) {
            Ok(Some(tombstone)) => self.entry(&tombstone, &mut None),
            Err(error) if error.kind() != ErrorKind::Damaged => Err(error),
            _ => Ok(None),
        }
    }

    /// Returns what a tombstone holds in the trash. `hidden` caches [`Trash::hidden_ids`].
    ///
    /// The tombstone need not be active. A node can receive a restored pattern and remove it again
    /// before the marker of the restore arrives.
    fn entry(
        &self,
        tombstone: &Pattern,
        hidden: &mut Option<BTreeSet<PatternId>>,
    ) -> Result<Option<Forgotten>> {
        if !keeps_content(tombstone) {
            return Ok(None);
        }
        let now = milliseconds(environment::now());
        let record = Tombstone::read(tombstone);
        let Some((at, by)) = record.kept.clone().filter(|_| !record.is_expired(now)) else {
            return Ok(None);
        };

        let stored = match self.space.find(&tombstone.id) {
            Err(error) if error.kind() == ErrorKind::Damaged => None,
            stored => stored?,
        };
        if let Some(stored) = stored
            && !has_lost_text(&stored, tombstone, now)
        {
            if stored.sources.has_manual_writes || !record.is_active() {
                return Ok(None);
            }
            let hidden = match hidden {
                Some(hidden) => hidden,
                None => hidden.insert(self.hidden_ids()?),
            };
            if !hidden.contains(&stored.id) {
                return Ok(None);
            }
        }

        let episodes = record.removed.iter();
        let episodes = episodes.filter(|episode| record.is_restorable(episode));
        let mut pattern = tombstone.clone();
        pattern.label = real_label(tombstone).cloned();
        pattern.episodes = episodes.cloned().collect();
        pattern.embedding = real_embedding(tombstone).cloned();
        Ok(Some(Forgotten {
            pattern,
            at: system_time(at),
            by,
        }))
    }

    /// Returns those episodes of a stored pattern that its tombstone or any erasure in the space
    /// has recorded. They were removed and have been written again. May load all tombstones.
    pub fn recorded_episodes(&self, pattern: &Pattern) -> Result<BTreeSet<EpisodeId>> {
        let mut recorded = BTreeSet::new();
        if let Some(tombstone) = self.space.tombstone(pattern.id.as_str())? {
            recorded = &Tombstone::read(&tombstone).removed & &pattern.episodes;
        }
        if recorded.len() < pattern.episodes.len()
            && let Some(tombstones) = self.space.tombstone_snapshot()?
        {
            let erased = tombstones.erased;
            let episodes = pattern.episodes.iter();
            recorded.extend(episodes.filter(|episode| erased.contains(episode)).cloned());
        }
        Ok(recorded)
    }

    /// Returns `true` if a pattern was removed and has not been written again. Removals are only
    /// tracked after the first call to [`Trash::put`], [`Space::feed`] or
    /// [`Inspector::set_belief_threshold`](crate::Inspector::set_belief_threshold).
    pub fn was_removed(&self, pattern: impl AsRef<str>) -> Result<bool> {
        Ok(self.active_tombstone(pattern.as_ref())?.is_some()
            && self.space.find(pattern)?.is_none())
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
        let record = self.space.tombstone(id)?.map(read_unexpired);
        Ok(record.filter(|(record, _)| record.is_active()))
    }

    /// Returns the status of each active tombstone that has one, by id.
    fn statuses(&self, index: &TombstoneIndex) -> Result<BTreeMap<PatternId, Status>> {
        let mut statuses = BTreeMap::new();
        if !index.all().iter().any(|entry| entry.record.is_active()) {
            return Ok(statuses);
        }

        let related = self.space.related(index)?;
        let covered_patterns = index.covered_patterns(&related);
        for (position, patterns) in &related {
            let tombstone = &index.all()[*position];
            let covered = tombstone.covered(patterns);
            let has_returned = covered.iter().any(|pattern| {
                covered_patterns
                    .get(&pattern.id)
                    .is_none_or(|covered| !covered.verdict.hides())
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
        let mut covered_patterns = index.covered_patterns(&self.space.related(&index)?);
        covered_patterns.retain(|_, covered| covered.verdict.hides());
        Ok(covered_patterns.into_keys().collect())
    }

    /// Returns `true` if the tombstone with this id hides a stored pattern, under any id.
    fn hides_any(&self, id: &PatternId) -> Result<bool> {
        let statuses = self.statuses(&self.space.tombstone_index()?)?;
        Ok(matches!(statuses.get(id), Some(Status::Hidden(_))))
    }

    /// Lists the removed patterns that engines still report, ordered by the amount of new evidence,
    /// largest first. They stay suppressed until most of their evidence is new. Patterns that have
    /// returned, under any id, are not included. Those that were removed forever always are. So is
    /// a pattern without an embedding whose episodes are kept out of all other patterns.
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
                None => (record.suppresses_reports(), None),
            };
            let first = HeldBack {
                label: real_label(&pattern).cloned().or(reported_label),
                pattern: pattern.id,
                episodes: BTreeSet::new(),
                deleted: 0,
                removed: 0,
                is_forever: record.is_forever,
            };
            let removal = (tombstone.part.series, record.removed_at);
            let (held_back, is_listed) = removals.entry(removal).or_insert((first, false));
            *is_listed |= is_reported;
            held_back.removed += record.removed.len();
            if *is_listed && index.has_deletions() {
                let deleted = index.deleted_evidence(tombstone);
                held_back.deleted += deleted.new.len();
                held_back.removed += deleted.old;
            }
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
    /// Its description counts as written now by this node, and engines can add to it again. Each
    /// node's confidence returns as it was. Text that was deleted more than 90 days ago is never
    /// restored, and neither is an engine's pattern whose episodes have all been deleted.
    ///
    /// If nodes had written different labels, texts or metadata, all of them are restored. Of
    /// similar embeddings, their mean is.
    pub fn restore(&self, pattern: impl AsRef<str>) -> Result<bool> {
        let id = self.space.stored_id(pattern.as_ref())?;
        let Some((record, pattern)) = self.restorable_tombstone(&id)? else {
            return Ok(false);
        };
        let removed_at = record.removed_at;
        let mut removal = vec![(record, pattern)];
        for continuation in self.space.continuations(vec![id.clone()])? {
            let tombstone = self.restorable_tombstone(&continuation)?;
            removal.extend(tombstone.filter(|(record, _)| record.removed_at == removed_at));
        }

        // A pattern that was removed without `put` can only be restored if an engine has reported
        // it since.
        let is_listed = removal
            .iter()
            .any(|(record, _)| record.kept.is_some() || record.suppresses_reports());
        let is_emptied = removal
            .iter()
            .all(|(record, _)| record.is_emptied_by_deletions());
        if is_emptied || !is_listed && !self.hides_any(&id)? {
            return Ok(false);
        }

        let mut observations = Vec::new();
        let mut states = Vec::new();
        for (record, tombstone) in removal {
            let restored = self.restoration(&record, &tombstone)?;
            let mut rivals = rivals(&tombstone);
            rivals.retain(|rival| match rival {
                FieldValue::Label(_) => restored.label.is_some() && record.kept.is_some(),
                FieldValue::Text(_) => restored.text.is_some(),
                _ => restored.metadata.is_some(),
            });
            let manual_parts = record.manual_parts.filter(|_| restored.is_described());
            if rivals.is_empty() && manual_parts.is_none() {
                observations.push(restored);
            } else {
                states.push(self.as_state(restored, rivals, manual_parts)?);
            }
        }
        let changes = self.space.changes_for(&mut observations.into_iter())?;
        self.space
            .call(|space| Call::undo_removal(space, changes, states))?;
        Ok(true)
    }

    /// Returns the tombstone of a pattern if it is active, or if the pattern is in the trash.
    fn restorable_tombstone(&self, id: &PatternId) -> Result<Option<(Tombstone, Pattern)>> {
        let Some((record, tombstone)) = self.space.tombstone(id.as_str())?.map(read_unexpired)
        else {
            return Ok(None);
        };
        let is_restorable = record.is_active() || self.entry(&tombstone, &mut None)?.is_some();
        Ok(is_restorable.then_some((record, tombstone)))
    }

    /// Builds the observation that restores the pattern of a tombstone.
    fn restoration(&self, record: &Tombstone, tombstone: &Pattern) -> Result<Observation> {
        let id = &tombstone.id;
        let stored = self.space.find(id)?;
        let mut episodes = &record.removed | &record.reported;
        episodes.retain(|episode| record.is_restorable(episode));
        drop_excess_episodes(&mut episodes, stored.as_ref());
        let mut restored = Observation::new(id).episodes(episodes);

        let mut label = real_label(tombstone);
        let mut embedding = real_embedding(tombstone);
        let mut metadata = tombstone.metadata.as_ref();
        let mut opinion = (None, None);
        if keeps_mean(tombstone) {
            opinion = (tombstone.confidence, tombstone.strength);
        }
        // If a concurrent write has recreated the pattern, its content is newer, so keep it. That
        // does not apply to what engines wrote without knowing of the removal.
        if let Some(stored) = &stored {
            let is_hidden = !stored.sources.has_manual_writes && self.hidden_ids()?.contains(id);
            if !is_hidden || record.kept.is_none() && stored.embedding.is_some() {
                if !has_lost_text(stored, tombstone, milliseconds(environment::now())) {
                    return Ok(restored);
                }
                label = stored.label.as_ref().or(label);
                embedding = embedding.filter(|_| stored.embedding.is_none());
                metadata = metadata.filter(|_| stored.metadata.is_none());
                if stored.strength.is_some() {
                    opinion = (None, None);
                }
            }
        }

        // If the pattern was removed without `put`, the tombstone only has a quantized embedding.
        // Its label defaults to the id.
        restored.is_int8 = record.kept.is_none();
        let fallback_label =
            (restored.is_int8 && tombstone.embedding.is_some()).then(|| id.as_str().into());
        restored.label = label.map(|label| label.as_str().into()).or(fallback_label);
        restored.embedding = embedding.cloned();
        restored.text = tombstone.text.as_ref().map(|text| text.as_str().into());
        restored.confidence = opinion.0.map(|summary| summary.mean);
        restored.strength = opinion.1.map(|summary| summary.mean);
        if let Some(metadata) = metadata {
            restored = restored.metadata(metadata);
        }
        Ok(restored)
    }

    /// Returns `restored` as a state, which is restored like a backup. An observation could not
    /// keep the `rivals` of its values, nor leave all but the `manual_parts` to engines.
    fn as_state(
        &self,
        restored: Observation,
        rivals: Vec<FieldValue>,
        manual_parts: Option<DescriptionParts>,
    ) -> Result<State> {
        let mut restored = restored.validate()?;
        let id = restored.pattern.clone();
        if let Some(hidden) = self.space.find(&id)?
            && !hidden.sources.has_manual_writes
        {
            // The description that engines have written would keep the kept one out.
            restored.episodes.extend(hidden.episodes);
            self.space
                .change(Change::Undo(id.clone(), BTreeSet::new()))?;
        }

        let at = milliseconds(environment::now());
        let by = self.space.store.incarnations()?.replica;
        let change = Change::Observe(restored);
        let shown = change.plan(
            change.digests(),
            &Entries::default(),
            by.into(),
            |_| false,
            at,
        )?;
        let stamp = Stamp { at, by };
        let others = Planned::rivals(&id, rivals, stamp);

        let manual_parts = manual_parts.unwrap_or(DescriptionParts::ALL);
        let mut entries = Vec::new();
        let mut contents = Vec::new();
        for mut plan in shown.into_iter().chain(others) {
            let of_engine = plan.writes.split_off_engine_parts(manual_parts, stamp);
            entries.extend([plan.writes, of_engine]);
            contents.extend(plan.contents);
        }

        // The dots only keep the entries apart. Each entry is written as a new event.
        let actor = Actor::new(0);
        let dots = (1..).map(|counter| Dot { actor, counter });
        entries.retain(|entry| !entry.is_empty());
        Ok(State {
            pattern: id,
            entries: dots.zip(entries).collect(),
            contents,
        })
    }
}

/// Reads a tombstone, and hides content that has expired but has not been swept yet.
fn read_unexpired(mut tombstone: Pattern) -> (Tombstone, Pattern) {
    let mut record = Tombstone::read(&tombstone);
    if record.is_expired(milliseconds(environment::now())) {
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
