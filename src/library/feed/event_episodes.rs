//! Converts the stored records of a feed that list its events as episodes. Those events have no
//! engine actor, so their writes would count as manual unless the feed wrote them again.

use consilience_crdt::model::{
    Change, Dot, Embedding, EpisodeId, NewDescription, Pattern, without_opinion,
};

use super::run::{BATCH_SIZE, Spaces};
use crate::erasure::parse_dot;
use crate::error::Result;
use crate::store::timestamped;
use crate::tombstone::retracted;

/// The prefix of the episodes in which a feed's record names an event.
const EVENT_PREFIX: &str = "\0event-";

impl Spaces {
    /// If the records of this feed have event episodes, undoes those events and repeats their
    /// writes as an engine.
    pub fn convert_event_episodes(&self) -> Result<()> {
        let has_event_episodes = |previous: &Pattern| {
            previous
                .episodes
                .iter()
                .any(|episode| parse_event_episode(episode).is_some())
        };
        if !self
            .reported
            .readable()
            .iter()
            .next()
            .transpose()?
            .is_some_and(|first| has_event_episodes(&first))
        {
            return Ok(());
        }

        let reports = self
            .reported
            .readable()
            .iter()
            .collect::<Result<Vec<_>, _>>()?;
        for batch in reports.chunks(BATCH_SIZE) {
            let mut changes = Vec::new();
            let mut tombstone_updates = Vec::new();
            for previous in batch {
                let Some(stored) = self.patterns.find(&previous.id)? else {
                    continue;
                };

                let events = previous
                    .episodes
                    .iter()
                    .filter_map(parse_event_episode)
                    .collect();
                let episodes = previous
                    .episodes
                    .intersection(&stored.episodes)
                    .cloned()
                    .collect();
                let missing = previous.episodes.difference(&stored.episodes);
                let missing = missing
                    .filter(|episode| parse_event_episode(episode).is_none())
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

            self.tombstones.change_all(timestamped(tombstone_updates))?;
            self.patterns.report_all(timestamped(changes))?;
            // The next report rewrites the remaining fields.
            self.reported
                .remove_all(batch.iter().map(|previous| &previous.id))?;
        }
        Ok(())
    }
}

/// Parses an episode that names an event. Returns `None` for ordinary episodes.
pub fn parse_event_episode(episode: &EpisodeId) -> Option<Dot> {
    parse_dot(episode.as_str().strip_prefix(EVENT_PREFIX)?)
}
