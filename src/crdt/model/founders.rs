//! The episodes on which an engine's embedding rests, and its replacement once they are gone.
//!
//! The **founders** of an embedding are the episodes in its entry. A manual embedding needs none.
//! A restore writes an engine's description under a manual actor, but it remains the engine's here.

use std::collections::{BTreeMap, BTreeSet};

use super::description::{Description, DescriptionParts, Stamp};
use super::entries::Entries;
use super::event::Entry;
use super::ids::{Dot, EpisodeId};
use super::observation::{ContentDigests, Observation};
use super::opinion::Author;
use super::planned::{Planned, parts_of};

impl Entries {
    /// Whether an engine has written the entry with this dot, or a restore has brought back an
    /// engine's description in it.
    pub fn is_from_engine(&self, dot: &Dot) -> bool {
        if dot.actor.is_engine() {
            return true;
        }
        // Only engines write the weight 0. A restore derives its actor from the author's id.
        let description = self.get(dot).and_then(|entry| entry.description.as_ref());
        let Some(description) = description.filter(|description| description.weight == 0) else {
            return false;
        };
        let stamped = description.stamp.map(|stamp| stamp.by);
        let mut authors = self.opinions().map(|each| each.replica).chain(stamped);
        authors.any(|author| dot.actor.restores(author))
    }

    /// Returns the parts of the description that users have written, or `None` if nothing is
    /// [from an engine](Self::is_from_engine).
    pub fn manual_parts(&self) -> Option<DescriptionParts> {
        let mut parts = DescriptionParts::NONE;
        let mut has_engine_entry = false;
        for (dot, entry) in self.iter() {
            if self.is_from_engine(dot) {
                has_engine_entry = true;
            } else if let Some(description) = &entry.description {
                parts = parts.or(description.parts());
            }
        }
        has_engine_entry.then_some(parts)
    }

    /// Returns a founder of each embedding, or `None` if one has lost them all. Returns none if any
    /// embedding is manual, because engines never replace that.
    pub fn founders(&self) -> Option<BTreeSet<EpisodeId>> {
        let mut founders = BTreeMap::new();
        for (dot, entry) in self.iter() {
            let Some(embedding) = entry.description.as_ref().and_then(|each| each.embedding) else {
                continue;
            };
            if !self.is_from_engine(dot) {
                return Some(BTreeSet::new());
            }
            let founder = founders.entry(embedding).or_insert(None);
            *founder = entry.episodes.last().max(*founder);
        }
        founders.into_values().map(Option::<&_>::cloned).collect()
    }
}

impl Entry {
    /// Takes all but the `manual` parts out of the description, and returns them in an entry that
    /// counts as an engine's once it is restored. Its embedding has no founders.
    #[must_use]
    pub fn split_off_engine_parts(&mut self, manual: DescriptionParts, stamp: Stamp) -> Self {
        let Some(description) = self.description.take() else {
            return Self::default();
        };
        self.description = description.only(manual).map(Box::new);
        let as_engine = |parts| Description {
            weight: 0,
            stamp: Some(stamp),
            ..parts
        };
        let rest = description.only(manual.complement());
        Self {
            description: rest.map(as_engine).map(Box::new),
            ..Self::default()
        }
    }
}

impl Observation {
    /// Plans [`Change::ReplaceEmbedding`](super::Change::ReplaceEmbedding).
    pub(super) fn plan_replacement(
        &self,
        digests: ContentDigests,
        entries: &Entries,
        author: Author,
        now: u64,
    ) -> Planned {
        let removes = parts_of(
            entries,
            &BTreeSet::new(),
            |_, _| false,
            DescriptionParts::EMBEDDING,
        );
        let is_replaceable =
            !removes.is_empty() && removes.keys().all(|dot| entries.is_from_engine(dot));
        let Some(new) = self.description.as_ref().filter(|_| is_replaceable) else {
            return Planned::default();
        };

        let stamp = Stamp {
            at: self.at.unwrap_or(now),
            by: author.id,
        };
        let (description, contents) = new.to_stored(digests, 0, stamp, false);
        debug_assert_eq!(description.parts(), DescriptionParts::EMBEDDING);
        let known = entries.contents();
        let missing = contents
            .into_iter()
            .filter(|(digest, _)| !known.contains(digest));
        Planned {
            // The older entries keep these episodes, which may found another node's embedding.
            writes: Entry {
                episodes: self.episodes.clone(),
                opinion: None,
                description: Some(Box::new(description)),
            },
            removes,
            contents: missing.map(|(_, content)| content).collect(),
        }
    }
}
