//! Replaces `download.rs` in builds without the `semantic` feature.

use super::model::{InstalledModel, ModelDirectory};
use super::source::{InstallProgress, ModelSource};
use crate::error::{Error, ErrorKind, Result};

impl ModelDirectory {
    /// Fails, because this build does not include the `semantic` feature.
    pub fn install(
        &self,
        _source: &ModelSource,
        _progress: impl FnMut(InstallProgress<'_>),
    ) -> Result<InstalledModel> {
        let why = "this build cannot run a model: build it with the `semantic` feature";
        Err(Error::new(ErrorKind::Usage, why))
    }
}
