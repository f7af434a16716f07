//! The authors of a pattern's labels, embeddings and metadata, and the values that it hides.
//!
//! Most patterns have one author and one value for each field, which takes no allocation here.
//! Texts are never kept here, so that hiding a deleted quote has to change only one place.

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::value::{Field, FieldValue};
use crate::model::description::{Content, Description, NewDescription};
use crate::model::entries::Entries;
use crate::model::ids::{Digest, Label, ReplicaId};

/// Distinct pairs of a value and its author, if that is recorded.
type Writes<T> = Vec<(T, Option<ReplicaId>)>;

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Provenance {
    /// The author of each field for which `mixed` lists nothing.
    author: Option<ReplicaId>,
    mixed: Option<Box<Mixed>>,
}

/// The writes to a pattern that has several authors, or several values for a field.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
struct Mixed {
    labels: Writes<Label>,
    embeddings: Writes<Digest>,
    metadata: Writes<Digest>,
    /// The contents of the fields that have several values. The pattern has those of the others.
    contents: Vec<(Digest, Content)>,
}

impl Provenance {
    /// For a pattern that only `author` has described, with `new`.
    pub fn of_new(new: &NewDescription, author: ReplicaId) -> Self {
        let has_value = new.label.is_some() || new.embedding.is_some() || new.metadata.is_some();
        Self {
            author: has_value.then_some(author),
            mixed: None,
        }
    }

    /// The result depends only on the values and their authors, not on the entries that hold them.
    pub fn read<'a>(entries: &Entries, content: impl Fn(&Digest) -> Option<&'a Content>) -> Self {
        let labels = || writes(entries, |description| description.label.as_ref());
        let embeddings = || writes(entries, |description| description.embedding.as_ref());
        let metadata = || writes(entries, |description| description.metadata.as_ref());

        let mut authors = labels()
            .map(|(_, author)| author)
            .chain(embeddings().chain(metadata()).map(|(_, author)| author));
        let author = authors.next().flatten();
        if authors.all(|other| other == author)
            && labels().all_equal()
            && embeddings().all_equal()
            && metadata().all_equal()
        {
            return Self {
                author,
                mixed: None,
            };
        }

        let mut mixed = Mixed {
            labels: distinct(labels()),
            embeddings: distinct(embeddings()),
            metadata: distinct(metadata()),
            contents: Vec::new(),
        };
        for writes in [&mixed.embeddings, &mixed.metadata] {
            if has_several_values(writes) {
                let digests = writes.iter().map(|(digest, _)| digest).dedup();
                let found = digests.filter_map(|digest| Some((*digest, content(digest)?.clone())));
                mixed.contents.extend(found);
            }
        }
        Self {
            author: None,
            mixed: Some(Box::new(mixed)),
        }
    }

    /// Reads the authors again from `entries`, which have the same descriptions as before. A
    /// description in format 1 loses its author when the opinion beside it is replaced.
    pub fn update_authors(&mut self, entries: &Entries) {
        let old = self.mixed.take();
        *self = Self::read(entries, |digest| old.as_ref()?.content(digest));
    }

    /// Replaces the labels with those of another pattern, which shows the label `shown`.
    pub fn copy_labels(&mut self, other: &Self, shown: &Label) {
        if self.mixed.is_some() || self != other {
            self.mixed.get_or_insert_default().labels = other.labels(shown);
        }
    }

    /// Returns the writes to the field in which the pattern shows `shown`, that value first.
    pub fn writes(&self, shown: &FieldValue) -> Writes<FieldValue> {
        let mut writes = match (shown, &self.mixed) {
            (FieldValue::Label(label), _) => {
                let labels = self.labels(label).into_iter();
                labels
                    .map(|(label, author)| (FieldValue::Label(label), author))
                    .collect()
            }
            (_, Some(mixed)) => mixed.content_writes(shown),
            (_, None) => Vec::new(),
        };
        if writes.is_empty() {
            writes.push((shown.clone(), self.author));
        }
        writes.sort_by_key(|(value, _)| value != shown);
        writes
    }

    fn labels(&self, shown: &Label) -> Writes<Label> {
        match &self.mixed {
            Some(mixed) if !mixed.labels.is_empty() => mixed.labels.clone(),
            _ => vec![(shown.clone(), self.author)],
        }
    }
}

impl Mixed {
    fn content(&self, digest: &Digest) -> Option<&Content> {
        let (_, content) = self.contents.iter().find(|(key, _)| key == digest)?;
        Some(content)
    }

    fn content_writes(&self, shown: &FieldValue) -> Writes<FieldValue> {
        let writes = match shown.field() {
            Field::Embedding => &self.embeddings,
            Field::Metadata => &self.metadata,
            _ => return Vec::new(),
        };
        if !has_several_values(writes) {
            return writes
                .iter()
                .map(|(_, author)| (shown.clone(), *author))
                .collect();
        }
        let resolved = writes.iter().filter_map(|(digest, author)| {
            Some((FieldValue::from_content(self.content(digest)?), *author))
        });
        resolved.collect()
    }
}

/// Returns one part of each description that has it, with its author.
pub(super) fn writes<'a, T: 'a>(
    entries: &'a Entries,
    part: fn(&Description) -> Option<&T>,
) -> impl Iterator<Item = (&'a T, Option<ReplicaId>)> {
    entries.iter().filter_map(move |(_, entry)| {
        let description = entry.description.as_deref()?;
        let author = description.stamp.map(|stamp| stamp.by);
        Some((
            part(description)?,
            author.or(entry.opinion.map(|opinion| opinion.replica)),
        ))
    })
}

fn distinct<'a, T: Clone + Ord + 'a>(
    writes: impl Iterator<Item = (&'a T, Option<ReplicaId>)>,
) -> Writes<T> {
    let mut writes: Writes<T> = writes
        .map(|(value, author)| (value.clone(), author))
        .collect();
    writes.sort_unstable();
    writes.dedup();
    writes
}

fn has_several_values(writes: &[(Digest, Option<ReplicaId>)]) -> bool {
    !writes.iter().map(|(digest, _)| digest).all_equal()
}
