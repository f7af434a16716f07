//! Feeds: ingestion for consolidation engines that report their entire state after each run.
//!
//! A feed diffs each report against the engine's earlier reports, which it records in a node-local
//! space, and writes only the difference. It also checks the space's tombstones, so that an engine
//! cannot recreate a removed pattern from the same evidence.
//!
//! Changes are written before they are recorded as reported. After a crash between the two steps
//! they are reported again, which has no effect.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use super::by_meaning::embedding_of;
use super::space::timestamped;
use super::tombstones::TombstoneIndex;
use super::{Error, ErrorKind, Observation, Pattern, Result, Space, lock, observation};
use crate::model::codec::{digest, encode};
use crate::model::{
    self, Change, Dot, EPISODES_MAX, Embedding, EpisodeId, Label, NewDescription, PatternId,
};
use crate::replica::erasure::parse_dot;
use crate::writer::Reported;
use crate::writer::removed::{BY_MEANING, renamed, retracted, space_of};

/// The number of patterns per write batch. Other writers wait for at most one batch.
pub const BATCH_SIZE: usize = 256;
/// The most episodes that the record of earlier reports keeps for one pattern. The rest of the
/// limit is reserved for the markers of restores.
const REPORTED_MAX: usize = EPISODES_MAX - 128;
/// Prefix of the marker episodes in which earlier versions recorded the events of a feed.
const EVENT_PREFIX: &str = "\0event-";

/// Accepts the reports of one consolidation engine. Created by [`Space::feed`].
#[derive(Clone)]
pub struct Feed {
    pub(super) space: Space,
    /// The engine's earlier reports. For each pattern it holds the reported episodes, and a label
    /// made of the digests of the description and the opinion.
    pub(super) reported: Space,
    /// The replicated space that holds the tombstones. See `writer/removed.rs`.
    pub(super) tombstone_space: Space,
    tombstone_index: Arc<Mutex<TombstoneIndex>>,
    /// The generation of the space that `tombstone_index` belongs to: see `drops.rs`.
    pub(super) generation: Arc<Mutex<Option<u32>>>,
    /// See [`Feed::by_meaning`].
    pub(super) is_by_meaning: bool,
}

/// The outcome of [`Feed::report`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use = "some patterns may have been refused"]
pub struct Report {
    /// The number of patterns to which the report added something new.
    pub changed: usize,
    /// The ids of the patterns that could not be stored, each with its error.
    pub refused: Vec<(String, Error)>,
    /// The ids of the patterns counted in `changed`.
    ids: BTreeSet<PatternId>,
}

/// A change to the space, and the matching change to the record of earlier reports.
struct Delta {
    observed: Change,
    reported: Change,
}

impl Feed {
    pub(super) fn new(space: &Space, engine: &str) -> Result<Self> {
        if engine.contains('/') {
            let message = format!("engine name \"{engine}\" must not contain \"/\"");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let reported = space
            .store
            .space(format!(".feed/{}/{engine}", space.name()))?;
        let tombstone_space = space.store.space(space_of(&space.name))?;

        let feed = Self {
            space: space.clone(),
            reported,
            tombstone_space,
            tombstone_index: Arc::default(),
            generation: Arc::default(),
            is_by_meaning: false,
        };
        feed.migrate_legacy_writes()?;
        Ok(feed)
    }

    /// Rewrites the data that earlier versions wrote for this feed. They did not use engine actors,
    /// so their writes would otherwise count as manual.
    fn migrate_legacy_writes(&self) -> Result<()> {
        // Only earlier versions write event markers.
        let is_legacy = |previous: &Pattern| {
            previous
                .episodes
                .iter()
                .any(|episode| parse_event_marker(episode).is_some())
        };
        if !self
            .reported
            .iter()
            .next()
            .transpose()?
            .is_some_and(|first| is_legacy(&first))
        {
            return Ok(());
        }

        let reports = self.reported.iter().collect::<Result<Vec<_>, _>>()?;
        for batch in reports.chunks(BATCH_SIZE) {
            let mut changes = Vec::new();
            let mut tombstone_updates = Vec::new();
            for previous in batch {
                let Some(stored) = self.space.get(&previous.id)? else {
                    continue;
                };

                let events = previous
                    .episodes
                    .iter()
                    .filter_map(parse_event_marker)
                    .collect();
                let episodes = previous
                    .episodes
                    .intersection(&stored.episodes)
                    .cloned()
                    .collect();
                let missing = previous.episodes.difference(&stored.episodes);
                let missing = missing
                    .filter(|episode| parse_event_marker(episode).is_none())
                    .cloned()
                    .collect();
                tombstone_updates.extend(retracted(&stored, &missing));

                let embedding = stored
                    .embedding
                    .as_deref()
                    .map(Embedding::f32)
                    .transpose()?;
                let description = NewDescription {
                    label: stored.label,
                    embedding,
                    text: stored.text,
                    metadata: stored.metadata,
                };
                let description = Some(description).filter(|new| *new != NewDescription::default());
                changes.push(Change::Undo(previous.id.clone(), events));
                changes.push(without_opinion(previous.id.clone(), episodes, description));
            }

            self.tombstone_space
                .change_all(timestamped(tombstone_updates))?;
            self.space.report_all(timestamped(changes))?;
            // The next report rewrites the remaining fields.
            self.reported
                .remove_all(batch.iter().map(|previous| &previous.id))?;
        }
        Ok(())
    }

    /// Matches reported patterns by embedding instead of by id, for engines whose ids are not
    /// stable.
    ///
    /// Evidence goes to the most similar pattern with the same meaning (as defined by
    /// [`Space::current_beliefs`]), regardless of who wrote it. The engine's id is used only if
    /// there is no such pattern. The embedding of an existing pattern is never changed.
    ///
    /// A removed pattern stays suppressed under any id until most of its evidence is new; see
    /// [`Trash::suppressed`](crate::Trash::suppressed). The first report loads all patterns into
    /// memory.
    pub fn by_meaning(self) -> Result<Self> {
        self.tombstone_space.cite(BY_MEANING, [BY_MEANING])?;
        Ok(Self {
            is_by_meaning: true,
            ..self
        })
    }

    /// Writes whatever the engine has not reported before.
    ///
    /// Reports only add: patterns that are absent from a report are kept, and so are manual writes.
    /// A pattern that cannot be stored is listed in [`Report::refused`] and retried with the next
    /// report.
    ///
    /// A pattern that has 65,536 episodes takes no more, but its other fields are still updated.
    /// The episodes that do not fit are ignored, and the pattern is not refused.
    ///
    /// # Removed patterns
    ///
    /// A pattern that was removed on any node is suppressed until more than half of its episodes
    /// are new. It is then restored with only the new episodes. The same applies to a pattern with
    /// a different id if it shares an episode with the removed pattern and their embeddings have a
    /// cosine similarity of at least the [belief threshold](crate::Inspector::belief_threshold). If
    /// the application rewrites the pattern itself, engines can add to it again.
    ///
    /// Reports on all nodes count, but only from the time each node has received the removal. The
    /// episodes that a node wrote before then are old, like those of the removed pattern.
    ///
    /// Episodes that were retracted on any node are never restored. Nodes keep tombstones from the
    /// time the first feed is created.
    pub fn report(&self, observations: impl IntoIterator<Item = Observation>) -> Result<Report> {
        let mut tombstone_index = lock(&self.tombstone_index);
        self.discard_state_of_dropped(&mut tombstone_index)?;
        let result = self.report_with(observations.into_iter(), &mut tombstone_index);
        if result.is_err() {
            // The index may contain updates that were never written.
            *tombstone_index = TombstoneIndex::default();
        }
        result
    }

    fn report_with(
        &self,
        observations: impl Iterator<Item = Observation>,
        tombstone_index: &mut TombstoneIndex,
    ) -> Result<Report> {
        let mut report = Report::default();
        self.reconcile(tombstone_index, &mut report)?;

        let mut dropped = BTreeSet::new();
        let observations = observations.inspect(|observation| {
            dropped.extend(observation.dropped_fields());
            // A description written by an engine has no weight.
            let has_opinion = observation.confidence.or(observation.strength).is_some();
            let has_only_weight = observation.weight.is_some() && !has_opinion;
            dropped.extend(has_only_weight.then_some("weight (needs confidence)"));
        });
        if self.is_by_meaning {
            self.report_by_meaning(observations, tombstone_index, &mut report)?;
        } else {
            self.report_by_id(observations, tombstone_index, &mut report)?;
        }

        observation::warn_about_dropped_fields(&dropped);
        Ok(report)
    }

    fn report_by_id(
        &self,
        observations: impl Iterator<Item = Observation>,
        tombstone_index: &mut TombstoneIndex,
        report: &mut Report,
    ) -> Result<()> {
        let mut batch = Vec::new();
        for (index, observation) in observations.enumerate() {
            if index > 0 && index % BATCH_SIZE == 0 {
                self.flush_tombstone_updates(tombstone_index)?;
                self.write(std::mem::take(&mut batch), report)?;
                self.reconcile(tombstone_index, report)?;
            }
            let id = observation.pattern.clone();
            match self.diff(observation, tombstone_index) {
                Ok(delta) => batch.extend(delta),
                Err(error) => report.refuse(id, error)?,
            }
        }
        self.flush_tombstone_updates(tombstone_index)?;
        self.write(batch, report)
    }

    /// Diffs an observation against earlier reports. Returns `None` if there is nothing to write.
    fn diff(
        &self,
        observation: Observation,
        tombstone_index: &mut TombstoneIndex,
    ) -> Result<Option<Delta>> {
        let mut new = observation.validate()?;
        let id = new.pattern.clone();
        let mut cited = new.episodes.clone();
        let mut previous = match self.reported.get(&id) {
            // The record is node-local, so no peer can repair it. At worst, losing it lets a
            // removed pattern reappear.
            Err(error) if error.kind() == ErrorKind::Damaged => {
                let maintenance = self.reported.store.maintenance();
                maintenance.accept_loss(self.reported.name())?;
                None
            }
            previous => previous?,
        };
        if !self.filter_suppressed(&mut new, tombstone_index)? {
            // An undo would also remove the unconfirmed writes of other nodes.
            let mut unconfirmed = tombstone_index.unconfirmed.values().flatten();
            let previous = previous.filter(|_| !unconfirmed.any(|pattern| pattern.id == id));
            return Ok(previous.as_ref().map(Delta::undo));
        }

        cited.retain(|episode| new.episodes.contains(episode));
        let count = u32::try_from(cited.len()).unwrap_or(u32::MAX);
        let weight = *new.weight.get_or_insert(count);
        let description = digest(&encode(&new.description)).to_string();
        let opinion = digest(&encode(&(new.opinion, weight))).to_string();

        let restored = tombstone_index.restored(&id);
        let recorded = previous
            .as_ref()
            .map_or(0, |previous| previous.episodes.len());
        // Ignore reports made before the application restored the pattern.
        previous = previous.filter(|previous| restored.is_subset(&previous.episodes));
        let label = previous
            .as_ref()
            .and_then(|previous| previous.label.as_ref());
        let digests = label.and_then(|label| label.as_str().split_once(' '));
        let (old_description, old_opinion) = digests.unwrap_or_default();
        if let Some(previous) = &previous {
            new.episodes
                .retain(|episode| !previous.episodes.contains(episode));
        }
        let is_unchanged = (old_description, old_opinion) == (&*description, &*opinion);
        if new.episodes.is_empty() && is_unchanged {
            return Ok(None);
        }

        let stored = self.space.get(&id)?;
        drop_excess_episodes(&mut new.episodes, stored.as_ref());
        let has_new_episodes = !new.episodes.is_empty();
        if !has_new_episodes && is_unchanged {
            return Ok(None);
        }

        if stored.is_some() {
            // Do not repeat unchanged values, because other writers may have replaced them.
            new.description = new.description.filter(|_| old_description != description);
            new.opinion = new.opinion.filter(|_| old_opinion != opinion);
        } else if previous.is_some() && !has_new_episodes {
            return Ok(None); // The pattern was removed.
        }

        let digests = NewDescription {
            label: Some(Label::new(&format!("{description} {opinion}"))?),
            // A placeholder: a label without an embedding would require disk format 2.
            embedding: Some(Embedding::f32(&[0.0])?),
            ..NewDescription::default()
        };
        let available = REPORTED_MAX.saturating_sub(recorded);
        let episodes = new.episodes.iter().take(available).chain(&restored);
        let episodes = episodes.cloned().collect();
        let reported = without_opinion(id, episodes, Some(digests));
        Ok(Some(Delta {
            observed: Change::Observe(new),
            reported,
        }))
    }

    /// Filters the episodes of an observation against the tombstones. Returns `false` if the
    /// pattern is suppressed.
    fn filter_suppressed(
        &self,
        new: &mut model::Observation,
        tombstone_index: &mut TombstoneIndex,
    ) -> Result<bool> {
        let id = &new.pattern;
        let embedding = embedding_of(new);
        if !tombstone_index.applicable_by_id(new, false).is_empty() {
            let stored = self.space.get(id)?;
            let tombstones = tombstone_index.applicable_by_id(new, stored.is_some());
            let mut evidence = new.episodes.clone();
            if !tombstone_index.are_tracked(&tombstones) {
                evidence.extend(stored.into_iter().flat_map(|stored| stored.episodes));
            }

            // The tombstones do not cover a pattern that returns under another id. If they recorded
            // its evidence, the removed pattern would return too.
            let is_renamed = tombstone_index.active_position(id).is_none()
                && !tombstone_index.is_by_meaning()
                && tombstone_index.weigh(&tombstones, &evidence).is_enough();
            if is_renamed {
                new.episodes = tombstone_index.weigh(&tombstones, &evidence).into_new();
                for index in tombstones {
                    let updates = renamed(&tombstone_index.all()[index].pattern.id);
                    tombstone_index.pending_updates.extend(updates);
                }
            } else if !tombstones.is_empty() {
                let label = new.description.as_ref().and_then(|new| new.label.as_ref());
                let Some(counted) = tombstone_index.try_override(&tombstones, &evidence, label)
                else {
                    return Ok(false);
                };
                new.episodes = counted;
            }
        }
        new.episodes
            .retain(|episode| !tombstone_index.is_retracted(episode, id, embedding.as_deref()));
        Ok(true)
    }

    /// Writes the pending tombstone updates. If one is rejected, retries them individually.
    pub(super) fn flush_tombstone_updates(
        &self,
        tombstone_index: &mut TombstoneIndex,
    ) -> Result<()> {
        let updates = std::mem::take(&mut tombstone_index.pending_updates);
        if updates.is_empty() {
            return Ok(());
        }
        let result = self
            .tombstone_space
            .change_all(timestamped(updates.iter().cloned()));
        if result.as_ref().is_err_and(Error::is_about_one_pattern) {
            for update in updates {
                if let Err(error) = self.tombstone_space.change(update) {
                    tracing::warn!(
                        %error,
                        "cannot update a tombstone; other nodes may miss some suppressed evidence"
                    );
                }
            }
            return Ok(());
        }
        result.map(drop)
    }

    /// Applies the engine's changes and adds them to `report`. Returns whether each was accepted.
    pub(super) fn apply_changes(
        &self,
        changes: Vec<Change>,
        report: &mut Report,
    ) -> Result<Vec<bool>> {
        let changes = timestamped(changes);
        let results = self.space.report_all(changes.clone())?;
        let record =
            |((change, _), result): (&(Change, u64), _)| report.record_result(change, result);
        Ok(changes.iter().zip(results).map(record).collect())
    }

    /// Writes a batch of changes, then records the accepted ones as reported.
    fn write(&self, batch: Vec<Delta>, report: &mut Report) -> Result<()> {
        let (observed, reported): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|delta| (delta.observed, delta.reported))
            .unzip();
        let accepted = self
            .apply_changes(observed, report)?
            .into_iter()
            .zip(reported);
        let to_record = accepted
            .filter(|(is_accepted, _)| *is_accepted)
            .map(|(_, reported)| reported);
        for error in self
            .reported
            .report_all(timestamped(to_record))?
            .into_iter()
            .filter_map(Result::err)
        {
            tracing::warn!(
                %error,
                "cannot record a reported pattern; its next report will be treated as the first"
            );
        }
        Ok(())
    }
}

impl Delta {
    /// Undoes the automatic writes to a pattern and clears its report record, so that everything is
    /// reported again if the pattern is restored.
    fn undo(reported: &Pattern) -> Self {
        let events = reported
            .episodes
            .iter()
            .filter_map(parse_event_marker)
            .collect();
        Self {
            observed: Change::Undo(reported.id.clone(), events),
            reported: Change::Remove(reported.id.clone()),
        }
    }
}

/// Drops the episodes that would take a pattern beyond the episode limit.
pub(super) fn drop_excess_episodes(episodes: &mut BTreeSet<EpisodeId>, stored: Option<&Pattern>) {
    let count = stored.map_or(0, |stored| stored.episodes.len());
    let mut available = EPISODES_MAX.saturating_sub(count);
    if episodes.len() <= available {
        return;
    }

    episodes.retain(|episode| {
        let is_missing = stored.is_none_or(|stored| !stored.episodes.contains(episode));
        let is_kept = is_missing && available > 0;
        available -= usize::from(is_kept);
        is_kept
    });
}

/// Builds a change that adds episodes and an optional description, but no opinion.
pub(super) fn without_opinion(
    pattern: PatternId,
    episodes: BTreeSet<EpisodeId>,
    description: Option<NewDescription>,
) -> Change {
    Change::Observe(model::Observation {
        pattern,
        episodes,
        description,
        opinion: None,
        weight: None,
        at: None,
    })
}

/// Parses a legacy event marker. Returns `None` for ordinary episodes.
fn parse_event_marker(episode: &EpisodeId) -> Option<Dot> {
    parse_dot(episode.as_str().strip_prefix(EVENT_PREFIX)?)
}

impl Report {
    /// Records a pattern as refused, or returns the error if it is not specific to that pattern.
    pub(super) fn refuse(&mut self, id: String, error: Error) -> Result<()> {
        if !error.is_about_one_pattern() {
            return Err(error);
        }
        self.refused.push((id, error));
        Ok(())
    }

    /// Records the result of a change. Returns `true` if the change was accepted.
    fn record_result(&mut self, change: &Change, result: Reported) -> bool {
        let is_accepted = result.is_ok();
        match (change, result) {
            (_, Err(error)) => self.refused.push((change.pattern().to_string(), error)),
            (Change::Observe(_) | Change::Cite(..), Ok(Some(_))) => {
                self.ids.insert(change.pattern().clone());
                self.changed = self.ids.len();
            }
            _ => {}
        }
        is_accepted
    }
}
