//! Semantic search with a local sentence embedding model.
//!
//! [`ModelDirectory::install`] downloads or copies the user's one ONNX model. [`Embeddings`] runs
//! it in this process, and caches the vectors of a space's facts in the store directory. The
//! cache is derived data: it is not replicated, is never on the write path, and is deleted by an
//! erasure in its space.
//!
//! Without the `semantic` feature, the API is the same but no model is ever found.

mod background;
mod baseline;
mod cache;
mod comparison;
#[cfg_attr(not(feature = "semantic"), path = "semantic/download/disabled.rs")]
mod download;
mod embedder;
mod embeddings;
#[cfg_attr(not(feature = "semantic"), path = "semantic/disabled.rs")]
mod encoder;
mod install;
mod model;
mod passages;
mod preserve;
mod settings;
mod source;
#[cfg(feature = "semantic")]
mod tokenizer;
mod vector;

pub use background::{BackgroundEmbedder, embed_in_background};
pub(crate) use comparison::{Comparison, Meaning};
pub(crate) use embeddings::Caller;
pub use embeddings::Embeddings;
pub use install::Installation;
pub use model::{InstalledModel, ModelDirectory};
pub use preserve::preserving_embeddings;
pub use settings::Pooling;
pub use source::{InstallProgress, ModelSource};

/// Loads the user's model into this process, if one is installed. Fails if it is damaged.
pub(crate) fn load_installed_model() -> crate::error::Result<()> {
    let model = ModelDirectory::for_user().map_or(Ok(None), |models| models.installed())?;
    model.map_or(Ok(()), |model| model.embedder().map(drop))
}
