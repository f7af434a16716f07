//! The writes and removals of an event that has no dot yet, and how to find what it removes.

use std::collections::{BTreeMap, BTreeSet};

use super::codec::content_digest;
use super::description::{Content, Description, DescriptionParts, NewDescription, Stamp};
use super::entries::Entries;
use super::event::{Entry, Parts};
use super::ids::{Digest, Dot, EpisodeId, PatternId, ReplicaId, Text};
use super::opinion::Opinion;
use super::pattern::value::FieldValue;

/// The writes and removals needed to carry out a [`Change`](super::Change).
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Planned {
    /// The entry to add under the event's dot, which is empty if the plan only removes.
    pub writes: Entry,
    /// The parts to remove from older entries, by the dot of each entry.
    pub removes: BTreeMap<Dot, Parts>,
    /// The description's content blobs that the pattern does not have yet.
    pub contents: Vec<Content>,
}

impl Planned {
    pub(crate) fn removing(removes: BTreeMap<Dot, Parts>) -> Self {
        Self {
            removes,
            ..Self::default()
        }
    }

    /// Plans an event that removes `episodes`, all opinions, and these `parts` of all descriptions.
    pub fn strip(
        entries: &Entries,
        episodes: &BTreeSet<EpisodeId>,
        parts: DescriptionParts,
    ) -> Self {
        Self::removing(parts_of(entries, episodes, |_, _| true, parts))
    }

    /// Plans an event that removes `episodes` and `texts`, whoever has written them.
    pub fn retract(
        pattern: &PatternId,
        entries: &Entries,
        episodes: &BTreeSet<EpisodeId>,
        texts: &[Text],
    ) -> Self {
        let digest = |text: &Text| Some(content_digest(pattern, &Content::Text(text.clone())));
        let digests: Vec<_> = texts.iter().map(digest).collect();
        let with_text: Entries = entries
            .iter()
            .filter(|(_, entry)| {
                entry
                    .description
                    .iter()
                    .any(|old| digests.contains(&old.text))
            })
            .map(|(dot, entry)| (dot.clone(), entry.clone()))
            .collect();

        let mut removes = parts_of(entries, episodes, |_, _| false, DescriptionParts::NONE);
        removes.extend(parts_of(
            &with_text,
            episodes,
            |_, _| false,
            DescriptionParts::TEXT,
        ));
        Self::removing(removes)
    }

    /// Plans one event for each label, text and metadata object among `values`. They replace
    /// nothing, so readers see them as concurrent. They rank in the given order, after a
    /// description that was written manually with the stamp `shown`.
    pub fn rivals(pattern: &PatternId, values: Vec<FieldValue>, shown: Stamp) -> Vec<Self> {
        let plan = |(value, rank): (FieldValue, u64)| {
            let at = shown.at.saturating_sub(rank);
            let mut description = Description {
                weight: 1,
                stamp: Some(Stamp { at, ..shown }),
                ..Description::default()
            };
            let mut contents = Vec::new();
            let mut store = |content| {
                let digest = content_digest(pattern, &content);
                contents.push(content);
                Some(digest)
            };
            match value {
                FieldValue::Label(label) => description.label = Some(label),
                FieldValue::Text(text) => description.text = store(Content::Text(text)),
                FieldValue::Metadata(it) => description.metadata = store(Content::Metadata(it)),
                _ => return None,
            }
            Some(Self {
                writes: Entry {
                    description: Some(Box::new(description)),
                    ..Entry::default()
                },
                removes: BTreeMap::new(),
                contents,
            })
        };
        values.into_iter().zip(1..).filter_map(plan).collect()
    }

    /// Plans `texts` as [rivals](Planned::rivals), and removes the texts in `entries`. Plans
    /// nothing if there are none.
    pub fn replace_texts(
        pattern: &PatternId,
        entries: &Entries,
        texts: &[Text],
        now: Stamp,
    ) -> Vec<Self> {
        if !entries.has_text() {
            return Vec::new();
        }
        let texts = texts.iter().cloned().map(FieldValue::Text).collect();
        let mut plans = Self::rivals(pattern, texts, now);
        if let Some(first) = plans.first_mut() {
            first.removes = parts_of(
                entries,
                &BTreeSet::new(),
                |_, _| false,
                DescriptionParts::TEXT,
            );
        }
        plans
    }

    /// Plans an event that writes the description of the entry `dot` again, with those contents of
    /// `new` that it refers to and that are `missing`. Returns `None` if there are none.
    pub fn resupply(
        pattern: &PatternId,
        (dot, entry): (&Dot, &Entry),
        new: &NewDescription,
        missing: &BTreeSet<Digest>,
    ) -> Option<Self> {
        let old = entry.description.as_ref()?;
        let is_needed = |content: &Content| {
            let digest = content_digest(pattern, content);
            old.digest_of(content) == Some(digest) && missing.contains(&digest)
        };
        let contents: Vec<_> = new
            .contents()
            .into_iter()
            .flatten()
            .filter(is_needed)
            .collect();
        if contents.is_empty() {
            return None;
        }

        let replaced = Entries::from_iter([(dot.clone(), entry.clone())]);
        Some(Self {
            writes: Entry {
                description: Some(old.clone()),
                ..Entry::default()
            },
            removes: parts_of(&replaced, &BTreeSet::new(), |_, _| false, old.parts()),
            contents,
        })
    }

    /// Plans an event that removes the opinions of `replicas`, except for the pattern's last one.
    pub fn remove_opinions(entries: &Entries, replicas: &BTreeSet<ReplicaId>) -> Option<Self> {
        let is_removed = |opinion: &Opinion| replicas.contains(&opinion.replica);
        let kept = entries
            .opinions()
            .max_by_key(|old| (old.confidence.is_some(), !is_removed(old), old.order()))?;
        let removes = parts_of(
            entries,
            &BTreeSet::new(),
            |_, old| is_removed(old) && old.replica != kept.replica,
            DescriptionParts::NONE,
        );
        (!removes.is_empty()).then(|| Self::removing(removes))
    }

    /// Plans an event that writes `opinion` and removes the opinions matching `is_replaced`.
    pub fn replace_opinions(
        entries: &Entries,
        opinion: Opinion,
        is_replaced: impl Fn(&Dot, &Opinion) -> bool,
    ) -> Self {
        let removes = parts_of(
            entries,
            &BTreeSet::new(),
            is_replaced,
            DescriptionParts::NONE,
        );
        let writes = Entry {
            opinion: Some(opinion),
            ..Entry::default()
        };
        Self {
            writes,
            removes,
            contents: Vec::new(),
        }
    }
}

/// What planning a change needs to know about the episodes of a pattern.
pub(super) struct Cited {
    /// At least those episodes of the pattern that the change names.
    pub episodes: BTreeSet<EpisodeId>,
    /// The number of episodes in the whole pattern.
    pub count: usize,
}

impl Cited {
    /// The number of episodes once `added`, which the change names, are cited too.
    pub fn count_with(&self, added: &BTreeSet<EpisodeId>) -> usize {
        self.count + added.difference(&self.episodes).count()
    }
}

/// Locates the given episodes, opinions and description parts in `entries`, and returns the parts
/// to remove from each entry.
pub(super) fn parts_of(
    entries: &Entries,
    episodes: &BTreeSet<EpisodeId>,
    is_removed: impl Fn(&Dot, &Opinion) -> bool,
    parts: DescriptionParts,
) -> BTreeMap<Dot, Parts> {
    let mut removes = BTreeMap::new();
    for (dot, entry) in entries.iter() {
        let matched = Entry {
            episodes: entry.episodes.intersection(episodes).cloned().collect(),
            opinion: entry.opinion.filter(|opinion| is_removed(dot, opinion)),
            description: entry
                .description
                .as_ref()
                .and_then(|old| old.only(parts))
                .map(Box::new),
        };

        if matched == *entry {
            removes.insert(dot.clone(), Parts::All);
        } else if !matched.is_empty() {
            let opinion = matched.opinion.is_some();
            let description = match &matched.description {
                Some(_) if matched.description == entry.description => DescriptionParts::ALL,
                Some(matched) => matched.parts(),
                None => DescriptionParts::NONE,
            };
            let episodes = matched.episodes;
            removes.insert(
                dot.clone(),
                Parts::Some {
                    episodes,
                    opinion,
                    description,
                },
            );
        }
    }
    removes
}
