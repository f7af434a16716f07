//! The settings of inference.

use serde::{Deserialize, Serialize};

/// How a model's token vectors are combined into one vector for the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Pooling {
    /// The mean of all token vectors.
    #[default]
    Mean,
    /// The vector of the first token.
    Cls,
}

/// How many CPU cores inference may use.
#[derive(Clone, Copy)]
pub enum Cores {
    All,
    One,
}

/// Whether a text is a query or a passage. Some models treat the two differently.
#[derive(Clone, Copy)]
pub enum Role {
    Query,
    Passage,
}
