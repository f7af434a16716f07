//! The descriptive parts of a pattern: label, embedding, text and metadata.
//!
//! Labels are stored inline. The other parts are content blobs, which are stored outside the
//! entries and referenced by digest. Trailing empty fields are omitted from the encoding, so values
//! that an older format can represent keep the same bytes.
//!
//! A text carries the time at which its replica wrote it, and an older text from the same replica
//! never replaces it. This keeps the import of an old file from undoing a correction.

pub mod quote;

use serde::{Deserialize, Serialize, Serializer};

use super::embedding::{Embedding, Encoded};
use super::ids::{Digest, Label, ReplicaId, Text};
use super::invalid::Invalid;
use super::metadata::Metadata;
use super::opinion::time;

/// The stored description from one observation. Each part is replaced and merged independently.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
pub struct Description {
    /// A short human-readable name.
    pub label: Option<Label>,
    /// Digest of the embedding.
    pub embedding: Option<Digest>,
    /// Evidence weight at the time of writing: at least 1 for manual writes, and 0 for engines.
    pub weight: u32,
    /// Author and timestamp. Absent in format 1, where a description takes the timestamp of the
    /// accompanying opinion.
    #[serde(default)]
    pub stamp: Option<Stamp>,
    /// Digest of the full text. Requires `stamp`.
    #[serde(default)]
    pub text: Option<Digest>,
    /// Digest of the metadata. Requires `stamp` and format 3.
    #[serde(default)]
    pub metadata: Option<Digest>,
}

/// When a description was written, and by which replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stamp {
    /// Unix time in milliseconds.
    #[serde(deserialize_with = "time")]
    pub at: u64,
    /// The replica that wrote the description, and whose other timestamps `at` is comparable with.
    pub by: ReplicaId,
}

/// A bit set of [`Description`] parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Bits", into = "Bits")]
pub struct DescriptionParts(u8);

/// A content blob: a large part of a description that is stored by digest.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(try_from = "Encoded")]
pub enum Content {
    /// The vector by which the pattern is compared with others.
    Embedding(Embedding),
    /// The full text of the pattern, which may be a [`Quote`](super::Quote).
    Text(Text),
    /// A JSON object that the application defines.
    Metadata(Metadata),
}

/// The description parts supplied with an observation, with their content inline.
#[derive(Clone, PartialEq, Debug, Default, Deserialize)]
pub struct NewDescription {
    /// A short human-readable name, or `None` to keep the pattern's label.
    pub label: Option<Label>,
    /// The vector for similarity comparisons, or `None` to keep the pattern's embedding.
    pub embedding: Option<Embedding>,
    /// The full text, or `None` to keep the pattern's text.
    #[serde(default)]
    pub text: Option<Text>,
    /// An application-defined object, or `None` to keep the pattern's metadata. Objects are
    /// replaced whole, not merged field by field.
    #[serde(default)]
    pub metadata: Option<Metadata>,
}

impl Description {
    /// Returns the set of parts that are present. A well-formed description has at least one.
    pub fn parts(&self) -> DescriptionParts {
        let Self {
            label,
            embedding,
            text,
            metadata,
            ..
        } = self;
        let present = [
            label.is_some(),
            embedding.is_some(),
            text.is_some(),
            metadata.is_some(),
        ];

        let mut parts = DescriptionParts::NONE;
        for (part, is_present) in DescriptionParts::EACH.into_iter().zip(present) {
            if is_present {
                parts = parts.or(part);
            }
        }
        parts
    }

    /// Returns a copy restricted to `parts`, or `None` if nothing would remain.
    #[must_use]
    pub fn only(&self, parts: DescriptionParts) -> Option<Self> {
        let [label, embedding, text, metadata] =
            DescriptionParts::EACH.map(|part| parts.0 & part.0 != 0);
        let only = Self {
            label: self.label.clone().filter(|_| label),
            embedding: self.embedding.filter(|_| embedding),
            text: self.text.filter(|_| text),
            metadata: self.metadata.filter(|_| metadata),
            ..*self
        };
        (only.parts() != DescriptionParts::NONE).then_some(only)
    }

    /// Returns a copy without the content blobs that `is_present` rejects, or `None` if nothing
    /// would remain.
    pub(super) fn only_present(&self, is_present: impl Fn(&Digest) -> bool) -> Option<Self> {
        let present = Self {
            embedding: self.embedding.filter(&is_present),
            text: self.text.filter(&is_present),
            metadata: self.metadata.filter(&is_present),
            ..self.clone()
        };
        (present.parts() != DescriptionParts::NONE).then_some(present)
    }

    /// Returns the union of two descriptions, preferring `self` where both have a part.
    pub(super) fn union(self, other: &Self) -> Self {
        Self {
            label: self.label.or_else(|| other.label.clone()),
            embedding: self.embedding.or(other.embedding),
            weight: self.weight,
            stamp: self.stamp.or(other.stamp),
            text: self.text.or(other.text),
            metadata: self.metadata.or(other.metadata),
        }
    }

    /// Returns the digests of the referenced content blobs.
    pub fn contents(&self) -> impl Iterator<Item = Digest> {
        self.embedding
            .into_iter()
            .chain(self.text)
            .chain(self.metadata)
    }

    /// Returns the digest of the part that has the same kind as `content`.
    pub fn digest_of(&self, content: &Content) -> Option<Digest> {
        match content {
            Content::Embedding(_) => self.embedding,
            Content::Text(_) => self.text,
            Content::Metadata(_) => self.metadata,
        }
    }

    /// Returns whether the label and content are equal, ignoring weight, author and timestamp.
    pub(super) fn has_same_content(&self, other: &Self) -> bool {
        self.label == other.label && self.contents().eq(other.contents())
    }

    /// Returns whether the description is well formed: it has at least one part, and has a
    /// timestamp if it has a text or metadata.
    pub fn is_well_formed(&self) -> bool {
        let needs_time = self.text.is_some() || self.metadata.is_some();
        self.parts() != DescriptionParts::NONE && (!needs_time || self.stamp.is_some())
    }

    /// Returns the oldest disk format that can represent this description.
    pub(super) fn format(&self) -> u32 {
        match self {
            Self {
                metadata: Some(_), ..
            } => 3,
            Self {
                label: Some(_),
                embedding: Some(_),
                stamp: None,
                ..
            } => 1,
            _ => 2,
        }
    }
}

impl Serialize for Description {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            label,
            embedding,
            weight,
            stamp,
            text,
            metadata,
        } = self;
        // Omit trailing empty fields, because stored descriptions are hashed in this form.
        match (stamp, text, metadata) {
            (None, None, None) => (label, embedding, weight).serialize(serializer),
            (_, None, None) => (label, embedding, weight, stamp).serialize(serializer),
            (_, _, None) => (label, embedding, weight, stamp, text).serialize(serializer),
            _ => (label, embedding, weight, stamp, text, metadata).serialize(serializer),
        }
    }
}

impl DescriptionParts {
    /// The bits for label, embedding, text and metadata, in that order.
    const EACH: [Self; 4] = [Self(1), Self(2), Self(4), Self(8)];
    /// The label, the embedding, the text and the metadata.
    pub const ALL: Self = Self(15);
    /// The set that contains only the embedding.
    pub const EMBEDDING: Self = Self(2);
    /// The set that contains only the text.
    pub const TEXT: Self = Self(4);
    /// The empty set, which is the default.
    pub const NONE: Self = Self(0);

    /// Returns the set with these [bits](Self::bits), and ignores unknown ones.
    pub fn from_bits(bits: u8) -> Self {
        Self(bits & Self::ALL.0)
    }

    /// Returns 1 for the label, plus 2 for the embedding, 4 for the text and 8 for the metadata.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Returns the complement of this set.
    #[must_use]
    pub fn complement(self) -> Self {
        Self(Self::ALL.0 & !self.0)
    }

    /// Returns the union of two sets.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the oldest disk format that can represent the removal of these parts.
    pub(super) fn format(self) -> u32 {
        match self {
            Self::NONE | Self::ALL => 1,
            Self(1..7) => 2,
            Self(_) => 3,
        }
    }
}

/// The serialized form of [`DescriptionParts`].
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Bits {
    /// All or none, as in format 1.
    All(bool),
    Some(u8),
}

impl From<DescriptionParts> for Bits {
    fn from(parts: DescriptionParts) -> Self {
        match parts {
            DescriptionParts::NONE | DescriptionParts::ALL => {
                Self::All(parts == DescriptionParts::ALL)
            }
            DescriptionParts(parts) => Self::Some(parts),
        }
    }
}

impl TryFrom<Bits> for DescriptionParts {
    type Error = &'static str;

    fn try_from(bits: Bits) -> Result<Self, Self::Error> {
        match bits {
            Bits::All(all) => Ok(if all { Self::ALL } else { Self::NONE }),
            Bits::Some(parts @ 1..15) => Ok(Self(parts)),
            Bits::Some(_) => Err("invalid bit set of description parts"),
        }
    }
}

impl Serialize for NewDescription {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            label,
            embedding,
            text,
            metadata,
        } = self;
        // Omit trailing empty fields, because stored events have this form.
        match (text, metadata) {
            (None, None) => (label, embedding).serialize(serializer),
            (_, None) => (label, embedding, text).serialize(serializer),
            _ => (label, embedding, text, metadata).serialize(serializer),
        }
    }
}

impl Content {
    /// Returns the approximate size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Embedding(Embedding::F32(values)) => 4 * values.len(),
            Self::Embedding(Embedding::Int8 { numbers, .. }) => numbers.len(),
            Self::Text(text) => text.as_str().len(),
            Self::Metadata(metadata) => metadata.as_str().len(),
        }
    }

    /// Returns the embedding, or `None` if the blob is a text or metadata.
    pub fn into_embedding(self) -> Option<Embedding> {
        if let Self::Embedding(embedding) = self {
            Some(embedding)
        } else {
            None
        }
    }

    /// Returns the text, or `None` if the blob is an embedding or metadata.
    pub fn into_text(self) -> Option<Text> {
        if let Self::Text(text) = self {
            Some(text)
        } else {
            None
        }
    }

    /// Returns the metadata, or `None` if the blob is an embedding or a text.
    pub fn into_metadata(self) -> Option<Metadata> {
        if let Self::Metadata(metadata) = self {
            Some(metadata)
        } else {
            None
        }
    }
}

impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Embedding(embedding) => embedding.serialize(serializer),
            Self::Text(text) => Encoded::Text(text.clone()).serialize(serializer),
            Self::Metadata(metadata) => Encoded::Metadata(metadata.clone()).serialize(serializer),
        }
    }
}

impl TryFrom<Encoded<'_>> for Content {
    type Error = Invalid;

    fn try_from(encoded: Encoded<'_>) -> Result<Self, Invalid> {
        match encoded {
            Encoded::Text(text) => Ok(Self::Text(text)),
            Encoded::Metadata(metadata) => Ok(Self::Metadata(metadata)),
            encoded => encoded.try_into().map(Self::Embedding),
        }
    }
}
