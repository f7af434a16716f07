//! Semantic search with a local sentence embedding model.
//!
//! [`ModelDirectory::install`] downloads or copies the user's one ONNX model. [`Embeddings`] runs
//! it in this process, and caches the vectors of a space's memories in the store directory. The
//! cache is derived data: it is not replicated, is never on the write path, and is deleted by an
//! erasure.
//!
//! Without the `semantic` feature, the API is the same but no model is ever found.

mod background;
mod cache;
#[cfg_attr(not(feature = "semantic"), path = "semantic/download/disabled.rs")]
mod download;
mod embeddings;
#[cfg_attr(not(feature = "semantic"), path = "semantic/disabled.rs")]
mod encoder;
mod install;
mod model;
mod settings;
mod source;
#[cfg(feature = "semantic")]
mod tokenizer;
mod vector;

pub use background::{BackgroundEmbedder, embed_in_background};
pub use embeddings::{Embeddings, MAX_PATTERNS};
pub use install::Installation;
pub use model::{InstalledModel, ModelDirectory};
pub use settings::Pooling;
pub use source::{InstallProgress, ModelSource};

/// Loads the user's model into this process, if one is installed. A search reports any error when
/// it tries again.
pub(crate) fn load_installed_model() {
    if let Some(Ok(Some(model))) = ModelDirectory::for_user().map(|models| models.installed()) {
        let _ = model.encoder();
    }
}
