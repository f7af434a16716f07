//! Translates a requested change into the writes and removals of one event.
//!
//! Planning compares the change with the current entries and does not modify them. Removals name
//! the dots that this replica has observed, so concurrent writes survive. A change with no effect
//! produces no event.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::description::DescriptionParts;
use super::entries::Entries;
use super::event::{Entry, Parts};
use super::ids::{Dot, EpisodeId, PatternId};
use super::invalid::{EPISODES_MAX, Invalid};
use super::observation::{ContentDigests, Observation};
use super::opinion::{Author, Opinion};
use super::planned::{Cited, Planned, parts_of};

/// A requested change to one pattern.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Records the result of a consolidation run.
    Observe(Observation),
    /// Adds the episodes that the pattern does not cite yet.
    #[serde(rename = "Cite")]
    CiteMissing(PatternId, BTreeSet<EpisodeId>),
    /// Removes episodes. An engine can only remove episodes that engines added.
    Retract(PatternId, BTreeSet<EpisodeId>),
    /// Removes every entry of the pattern that this replica has observed.
    Remove(PatternId),
    /// Removes this replica's opinions. An engine removes only those that engines wrote.
    Withdraw(PatternId),
    /// Removes the remaining entries of the given events. An empty set selects all entries written
    /// by engines.
    Undo(PatternId, BTreeSet<Dot>),
    /// Adds episodes under a new dot, even those that the pattern cites, so that they survive a
    /// concurrent removal.
    CiteAgain(PatternId, BTreeSet<EpisodeId>),
    /// Replaces the embeddings of engines with that of an observation, which has no other
    /// description. The same entry cites its episodes again: see [`Entries::founders`]. Does
    /// nothing to a pattern without an embedding, or with a manual one.
    ReplaceEmbedding(Observation),
}

impl Change {
    /// Returns the id of the only pattern that this change can affect.
    pub fn pattern(&self) -> &PatternId {
        match self {
            Self::Observe(observation) | Self::ReplaceEmbedding(observation) => {
                &observation.pattern
            }
            Self::CiteMissing(pattern, _)
            | Self::CiteAgain(pattern, _)
            | Self::Retract(pattern, _)
            | Self::Remove(pattern)
            | Self::Withdraw(pattern)
            | Self::Undo(pattern, _) => pattern,
        }
    }

    /// Hashes the embedding, text and metadata of this change.
    pub fn digests(&self) -> ContentDigests {
        match self {
            Self::Observe(new) | Self::ReplaceEmbedding(new)
                if let Some(description) = &new.description =>
            {
                description.digests(&new.pattern)
            }
            _ => ContentDigests::default(),
        }
    }

    /// Plans the event for this change, or returns `None` if the change has no effect. Fails if the
    /// pattern would exceed [`EPISODES_MAX`].
    ///
    /// `now` is the default timestamp, in Unix milliseconds. `is_foreign` identifies events that a
    /// clone of this store wrote under the same replica id. Observations do not replace the
    /// opinions in those events; see `replica/clones.rs`.
    /// `digests` must come from [`Change::digests`].
    pub fn plan(
        &self,
        digests: ContentDigests,
        entries: &Entries,
        author: Author,
        is_foreign: impl Fn(&Dot) -> bool,
        now: u64,
    ) -> Result<Option<Planned>, Invalid> {
        let episodes = entries.episodes();
        let count = episodes.len();
        self.plan_against(
            digests,
            entries,
            &Cited { episodes, count },
            author,
            is_foreign,
            now,
        )
    }

    /// Like [`Change::plan`], but `entries` may leave out what this change cannot affect.
    pub(super) fn plan_against(
        &self,
        digests: ContentDigests,
        entries: &Entries,
        cited: &Cited,
        author: Author,
        is_foreign: impl Fn(&Dot) -> bool,
        now: u64,
    ) -> Result<Option<Planned>, Invalid> {
        let planned = match self {
            Self::Observe(observation) => {
                observation.plan(digests, entries, cited, author, is_foreign, now)
            }
            Self::ReplaceEmbedding(new) => new.plan_replacement(digests, entries, author, now),
            Self::CiteMissing(_, episodes) => {
                let known = if author.is_engine {
                    &cited.episodes
                } else {
                    &entries.manual_entries().episodes()
                };
                add(entries, episodes.difference(known).cloned().collect())
            }
            Self::CiteAgain(_, episodes) => add(entries, episodes.clone()),
            Self::Retract(_, episodes) => {
                let retractable =
                    entries.written_by(|actor| !author.is_engine || actor.is_engine());
                Planned::removing(parts_of(
                    &retractable,
                    episodes,
                    |_, _| false,
                    DescriptionParts::NONE,
                ))
            }
            Self::Withdraw(_) => {
                let is_own = |dot: &Dot, old: &Opinion| {
                    old.replica == author.id && (!author.is_engine || dot.actor.is_engine())
                };
                Planned::removing(parts_of(
                    entries,
                    &BTreeSet::new(),
                    is_own,
                    DescriptionParts::NONE,
                ))
            }
            Self::Remove(_) => remove(entries, |_| true),
            Self::Undo(_, dots) if dots.is_empty() => remove(entries, |dot| dot.actor.is_engine()),
            Self::Undo(_, dots) => remove(entries, |dot| dots.contains(dot)),
        };

        let added = &planned.writes.episodes;
        let episode_count = if added.is_subset(&cited.episodes) {
            added.len()
        } else {
            cited.count_with(added)
        };
        if episode_count > EPISODES_MAX {
            return Err(Invalid::Episodes(episode_count));
        }

        let has_effect = !planned.writes.is_empty() || !planned.removes.is_empty();
        Ok(has_effect.then_some(planned))
    }
}

/// Plans an entry with `episodes`, and takes them out of the older entries, so that repeating it
/// does not grow the pattern.
fn add(entries: &Entries, episodes: BTreeSet<EpisodeId>) -> Planned {
    Planned {
        removes: parts_of(entries, &episodes, |_, _| false, DescriptionParts::NONE),
        writes: Entry {
            episodes,
            ..Entry::default()
        },
        contents: Vec::new(),
    }
}

/// Plans the removal of every entry whose dot matches `is_removed`.
fn remove(entries: &Entries, is_removed: impl Fn(&Dot) -> bool) -> Planned {
    let dots = entries
        .iter()
        .map(|(dot, _)| dot)
        .filter(|dot| is_removed(dot));
    Planned::removing(dots.map(|dot| (dot.clone(), Parts::All)).collect())
}
