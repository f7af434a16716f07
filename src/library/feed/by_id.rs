//! Reports that are matched by id.
//!
//! Each report is diffed against the engine's earlier reports, which are recorded in a node-local
//! space. Changes are written before they are recorded as reported. After a crash between the two
//! steps they are reported again, which has no effect.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{
    self, Change, EPISODES_MAX, EpisodeId, Label, NewDescription, Pattern, PatternId,
    drop_excess_episodes, large_episodes, without_opinion,
};

use super::event_episodes::parse_event_episode;
use super::run::{BATCH_SIZE, Run};
use crate::error::{ErrorKind, Result};
use crate::store::{Observation, Space, timestamped};
use crate::tombstone::{Admission, EpisodeTimes, Related};

/// The most episodes that the record of earlier reports keeps for one pattern. The rest of the
/// limit is reserved for the markers of restores.
const REPORTED_MAX: usize = EPISODES_MAX - 128;
/// Looking up one episode takes about as long as reading this many.
const EPISODES_PER_LOOKUP: usize = 8;

/// A change to the space, and the matching change to the record of earlier reports.
struct Delta {
    observed: Change,
    reported: Change,
}

impl Run<'_> {
    /// Writes what the engine has not reported before under these ids.
    pub fn report_by_id(
        &mut self,
        observations: &mut dyn Iterator<Item = Observation>,
    ) -> Result<()> {
        let mut batch = Vec::new();
        for (index, observation) in observations.enumerate() {
            if index > 0 && index % BATCH_SIZE == 0 {
                self.write(std::mem::take(&mut batch))?;
                self.reconcile()?;
            }
            let id = observation.pattern.clone();
            match self.diff(observation) {
                Ok(delta) => batch.extend(delta),
                Err(error) => self.report.refuse(id, error)?,
            }
        }
        self.write(batch)
    }

    /// Diffs an observation against earlier reports. Returns `None` if there is nothing to write.
    fn diff(&mut self, mut observation: Observation) -> Result<Option<Delta>> {
        let times = observation.take_episode_times().collect();
        let mut new = observation.validate()?;
        let id = new.pattern.clone();
        let mut cited = new.episodes.clone();
        let is_admitted = self.filter_suppressed(&mut new, times)?;
        let restored = self.state.tombstones.restored(&id);
        let previous = if is_admitted {
            self.read(&self.spaces.reported, &id, &[&new.episodes, &restored])
        } else {
            self.spaces.reported.find(&id)
        };
        let mut previous = match previous {
            // The record is node-local, so no peer can repair it. At worst, losing it lets a
            // removed pattern reappear.
            Err(error) if error.kind() == ErrorKind::Damaged => {
                let maintenance = self.spaces.reported.store.maintenance();
                maintenance.accept_loss(self.spaces.reported.name())?;
                None
            }
            previous => previous?,
        };
        if !is_admitted {
            // An undo would also remove the unconfirmed writes of other nodes.
            let previous = previous.filter(|_| !self.state.tombstones.is_deferred(&id));
            return Ok(previous.as_ref().map(Delta::undo));
        }

        // An erasure has removed the record, without which the pattern would look new.
        let marks = self.state.tombstones.erased().marks();
        if previous.is_none() && new.episodes.is_empty() && marks.names(&id) {
            return Ok(None);
        }

        cited.retain(|episode| new.episodes.contains(episode));
        let count = u32::try_from(cited.len()).unwrap_or(u32::MAX);
        let weight = *new.weight.get_or_insert(count);
        let description = digest(&encode(&new.description)).to_string();
        let opinion = digest(&encode(&(new.opinion, weight))).to_string();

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

        let stored = self.read(&self.spaces.patterns, &id, &[&new.episodes])?;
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

    /// Reads a pattern or the record of its reports. If that is known to be large, the result may
    /// have only the `sought` episodes.
    fn read(
        &mut self,
        space: &Space,
        id: &PatternId,
        sought: &[&BTreeSet<EpisodeId>],
    ) -> Result<Option<Pattern>> {
        let lookups: usize = sought.iter().map(|episodes| episodes.len()).sum();
        let known_size = self.state.sizes.get(id).copied().unwrap_or(0);
        if known_size > lookups * EPISODES_PER_LOOKUP {
            return space.excerpt(id, sought.iter().copied().flatten().cloned().collect());
        }

        let pattern = space.find(id)?;
        if let Some(Pattern { episodes, .. }) = &pattern
            && episodes.len() >= known_size.max(large_episodes())
        {
            self.state.sizes.insert(id.clone(), episodes.len());
        }
        Ok(pattern)
    }

    /// Filters the episodes of an observation against the tombstones. Returns `false` if the
    /// pattern is suppressed.
    fn filter_suppressed(
        &mut self,
        new: &mut model::Observation,
        times: EpisodeTimes,
    ) -> Result<bool> {
        let index = &mut self.state.tombstones;
        // Most reports meet no tombstone, and need not read the stored pattern.
        if !index.applicable_by_id(new, false).is_empty() {
            let stored = self.spaces.patterns.find(&new.pattern)?.map(Arc::new);
            let tombstones = index.applicable_by_id(new, stored.is_some());
            let with_stored = |index: &usize| (*index, Vec::from_iter(stored.clone()));
            let related: Related = tombstones.iter().map(with_stored).collect();
            match index.admit_by_id(&tombstones, &related, new, times) {
                Admission::All => {}
                Admission::Only(episodes) => new.episodes = episodes,
                Admission::Nothing => return Ok(false),
            }
        }

        let embedding = new.embedding();
        new.episodes
            .retain(|episode| !index.is_retracted(episode, &new.pattern, embedding.as_deref()));
        new.retain_quote(|_| true);
        Ok(true)
    }

    /// Writes a batch of changes, then records the accepted ones as reported.
    fn write(&mut self, batch: Vec<Delta>) -> Result<()> {
        self.flush_tombstone_updates()?;
        let (observed, reported): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|delta| (delta.observed, delta.reported))
            .unzip();
        let accepted = self.apply_changes(observed)?.into_iter().zip(reported);
        let to_record = accepted
            .filter(|(is_accepted, _)| *is_accepted)
            .map(|(_, reported)| reported);
        for error in self
            .spaces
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
            .filter_map(parse_event_episode)
            .collect();
        Self {
            observed: Change::Undo(reported.id.clone(), events),
            reported: Change::Remove(reported.id.clone()),
        }
    }
}
