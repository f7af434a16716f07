//! The items of the list that every view of a pattern or of a change renders.

use std::fmt;

use crate::model::description::Content;
use crate::model::ids::{Label, Text};
use crate::model::metadata::Metadata;

/// A part of a pattern for which each replica can write its own value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum Field {
    /// How sure a replica is of the pattern.
    Confidence,
    /// The short name.
    Label,
    /// The embedding vector.
    Embedding,
    /// The full text.
    Text,
    /// The application's JSON object.
    Metadata,
    /// How well the episodes agree.
    Strength,
}

/// The value of a [`Field`]. It is displayed in full: a label or a text verbatim, and any other
/// value as JSON.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub enum FieldValue {
    /// A confidence, from 0 to 1.
    Confidence(f64),
    /// A short name.
    Label(Label),
    /// An embedding as it was written, not the mean of several.
    Embedding(Vec<f32>),
    /// A full text.
    Text(Text),
    /// A JSON object.
    Metadata(Metadata),
    /// A strength, from 0 to 1. It is listed only if it differs from its default, the confidence.
    Strength(f64),
}

/// A value and its author. Returned by [`Pattern::values`](super::Pattern::values) and by
/// the library's `PastChange::values`.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct WrittenValue {
    /// The field and its value.
    pub value: FieldValue,
    /// The id of the replica that wrote the value, or `None` if that is not recorded.
    pub replica: Option<String>,
}

// This constructor serves the library, and is not part of its API.
#[doc(hidden)]
impl WrittenValue {
    pub fn new(value: FieldValue, replica: Option<String>) -> Self {
        Self { value, replica }
    }
}

impl Field {
    /// Returns the name in lower case, such as `"metadata"`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Confidence => "confidence",
            Self::Label => "label",
            Self::Embedding => "embedding",
            Self::Text => "text",
            Self::Metadata => "metadata",
            Self::Strength => "strength",
        }
    }
}

impl FieldValue {
    /// Returns the field to which the value belongs.
    pub fn field(&self) -> Field {
        match self {
            Self::Confidence(_) => Field::Confidence,
            Self::Label(_) => Field::Label,
            Self::Embedding(_) => Field::Embedding,
            Self::Text(_) => Field::Text,
            Self::Metadata(_) => Field::Metadata,
            Self::Strength(_) => Field::Strength,
        }
    }

    pub(super) fn from_content(content: &Content) -> Self {
        match content {
            Content::Embedding(embedding) => Self::Embedding(embedding.to_f32()),
            Content::Text(text) => Self::Text(text.clone()),
            Content::Metadata(metadata) => Self::Metadata(metadata.clone()),
        }
    }
}

impl fmt::Display for FieldValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Confidence(number) | Self::Strength(number) => write!(f, "{number:?}"),
            Self::Label(label) => f.write_str(label.as_str()),
            Self::Embedding(vector) => write!(f, "{vector:?}"),
            Self::Text(text) => f.write_str(text.as_str()),
            Self::Metadata(metadata) => f.write_str(metadata.as_str()),
        }
    }
}
