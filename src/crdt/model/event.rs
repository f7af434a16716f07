//! Events, the unit of replication, and the entries they write.
//!
//! An event changes exactly one pattern. It is always encoded in the oldest format that can
//! represent it, because stored events have that form and decoders accept only canonical bytes.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::description::{Content, Description, DescriptionParts};
use super::ids::{Digest, Dot, EpisodeId, Hash4, PatternId, ReplicaId};
use super::opinion::Opinion;

/// The data that one event adds to a pattern, stored under the event's dot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    /// The episodes that the event cited, except those that later events have removed from this
    /// entry.
    pub episodes: BTreeSet<EpisodeId>,
    /// The opinion that the event wrote, or `None` if it wrote none or the opinion was removed.
    pub opinion: Option<Opinion>,
    /// Boxed to keep entries small, since most have no description.
    #[serde(deserialize_with = "well_formed")]
    pub description: Option<Box<Description>>,
}

/// Deserializes a description, rejecting it unless it is well formed.
fn well_formed<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<Description>>, D::Error> {
    let description = Option::<Box<Description>>::deserialize(deserializer)?;
    let is_well_formed = description
        .as_deref()
        .is_none_or(Description::is_well_formed);
    if is_well_formed {
        Ok(description)
    } else {
        Err(D::Error::custom(
            "description is empty, or has a text or metadata but no timestamp",
        ))
    }
}

impl Entry {
    /// Packs the given episodes, opinions and descriptions into as few entries as possible.
    pub fn pack(
        mut episodes: BTreeSet<EpisodeId>,
        opinions: impl IntoIterator<Item = Opinion>,
        descriptions: impl IntoIterator<Item = Description>,
    ) -> Vec<Self> {
        let mut opinions = opinions.into_iter();
        let mut descriptions = descriptions.into_iter();

        let entries = std::iter::from_fn(|| {
            let episodes = std::mem::take(&mut episodes);
            let entry = Self {
                episodes,
                opinion: opinions.next(),
                description: descriptions.next().map(Box::new),
            };
            (!entry.is_empty()).then_some(entry)
        });
        entries.collect()
    }

    /// Returns the time and the author of the entry, if it records them.
    pub fn signature(&self) -> Option<(u64, ReplicaId)> {
        if let Some(opinion) = self.opinion {
            return Some((opinion.at, opinion.replica));
        }
        let stamp = self.description.as_ref()?.stamp?;
        Some((stamp.at, stamp.by))
    }

    /// Returns the digests of the description's content blobs.
    pub fn contents(&self) -> impl Iterator<Item = Digest> {
        self.description
            .iter()
            .flat_map(|description| description.contents())
    }

    /// Returns whether the entry has no episodes, no opinion and no description. A pattern drops
    /// such an entry.
    pub fn is_empty(&self) -> bool {
        self.episodes.is_empty() && self.opinion.is_none() && self.description.is_none()
    }

    /// Returns the oldest disk format that can represent this entry.
    pub fn format(&self) -> u32 {
        let has_confidence = self
            .opinion
            .is_none_or(|opinion| opinion.confidence.is_some());
        let description_format = self.description.as_deref().map_or(1, Description::format);
        if has_confidence {
            description_format
        } else {
            3
        }
    }

    /// Keeps only the parts that the other entry has too.
    pub(super) fn intersect(&mut self, other: &Self) {
        self.episodes
            .retain(|episode| other.episodes.contains(episode));
        self.opinion = self.opinion.filter(|_| other.opinion.is_some());
        let parts = other
            .description
            .as_deref()
            .map_or_default(Description::parts);
        self.description = self
            .description
            .take()
            .and_then(|own| own.only(parts))
            .map(Box::new);
    }

    /// Adds the parts of `other` that are missing from this entry.
    pub(super) fn union(&mut self, other: &Self) {
        self.episodes.extend(other.episodes.iter().cloned());
        self.opinion = self.opinion.or(other.opinion);
        self.description = match (self.description.take(), &other.description) {
            (Some(own), Some(other)) => Some(Box::new(own.union(other))),
            (own, other) => own.or_else(|| other.clone()),
        };
    }

    /// Removes the given parts, which may leave the entry empty.
    pub fn remove(&mut self, parts: &Parts) {
        let Parts::Some {
            episodes,
            opinion,
            description,
        } = parts
        else {
            *self = Self::default();
            return;
        };
        for episode in episodes {
            self.episodes.remove(episode);
        }
        self.opinion = self.opinion.filter(|_| !opinion);
        let kept = description.complement();
        self.description = self
            .description
            .take()
            .and_then(|own| own.only(kept))
            .map(Box::new);
    }
}

/// A change to one pattern: an entry written under the event's dot, and removals from older
/// entries.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(from = "Fields")]
pub struct Event {
    /// The event's actor and sequence number. Its entry is stored under this dot.
    pub dot: Dot,
    /// The hash of the previous event of the same actor; 0 for the first.
    pub previous: Hash4,
    /// The id of the only pattern that the event changes.
    pub pattern: PatternId,
    /// The entry to add, which is empty if the event only removes.
    pub writes: Entry,
    /// The removals from older entries, by the dot of each. A replica applies this event only after
    /// the events with those dots.
    pub removes: BTreeMap<Dot, Removed>,
    /// The description's content blobs that the pattern did not already have.
    pub contents: Vec<Content>,
}

/// The serialized form of an event. Format 1 has the first six fields. Format 2 adds `contents` and
/// leaves `embedding` nil. Format 3 appends a nil field, so the first byte tells them apart.
#[derive(Deserialize)]
struct Fields {
    dot: Dot,
    previous: Hash4,
    pattern: PatternId,
    writes: Entry,
    removes: BTreeMap<Dot, Removed>,
    embedding: Option<Content>,
    #[serde(default)]
    contents: Vec<Content>,
    #[serde(default)]
    _is_format_3: (),
}

impl Event {
    /// Iterates over the episodes that the event removes by name. The removal of a whole entry
    /// names none.
    pub fn removed_episodes(&self) -> impl Iterator<Item = &EpisodeId> {
        let named = self
            .removes
            .values()
            .filter_map(|removed| match &removed.parts {
                Parts::Some { episodes, .. } => Some(episodes),
                Parts::All => None,
            });
        named.flatten()
    }

    /// Attaches the referenced content blobs that the event does not carry yet, if `find` has them.
    pub fn add_contents<'a>(&mut self, find: impl Fn(&Digest) -> Option<&'a Content>) {
        for content in self.writes.contents().filter_map(|digest| find(&digest)) {
            if !self.contents.contains(content) {
                self.contents.push(content.clone());
            }
        }
    }

    /// Returns the oldest disk format that can represent this event.
    pub fn format(&self) -> u32 {
        let removed = self.removes.values().map(|removed| match removed.parts {
            Parts::All => 1,
            Parts::Some { description, .. } => description.format(),
        });
        removed.fold(self.writes.format(), u32::max)
    }
}

impl Serialize for Event {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            dot,
            previous,
            pattern,
            writes,
            removes,
            contents,
        } = self;
        match self.format() {
            1 => {
                let embedding = contents.first();
                (dot, previous, pattern, writes, removes, embedding).serialize(serializer)
            }
            2 => (dot, previous, pattern, writes, removes, (), contents).serialize(serializer),
            _ => (dot, previous, pattern, writes, removes, (), contents, ()).serialize(serializer),
        }
    }
}

impl From<Fields> for Event {
    fn from(fields: Fields) -> Self {
        let Fields {
            dot,
            previous,
            pattern,
            writes,
            removes,
            mut contents,
            ..
        } = fields;
        contents.extend(fields.embedding);
        Self {
            dot,
            previous,
            pattern,
            writes,
            removes,
            contents,
        }
    }
}

/// A removal from the entry of one older event.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Removed {
    /// The older event's hash, which disambiguates a dot that two processes have used.
    pub hash: Hash4,
    /// The parts to remove. The rest of the entry stays.
    pub parts: Parts,
}

/// Parts of an [`Entry`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Parts {
    /// The whole entry, whatever it contains.
    #[serde(rename = "a")]
    All,
    /// Only the parts that the fields select. Parts that the entry lacks are ignored.
    #[serde(rename = "s")]
    Some {
        /// The selected episodes, which may be none.
        episodes: BTreeSet<EpisodeId>,
        /// Whether the entry's opinion is selected.
        opinion: bool,
        /// The selected parts of the entry's description.
        description: DescriptionParts,
    },
}
