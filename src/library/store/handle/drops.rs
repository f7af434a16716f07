//! How handles notice that their space is being dropped, or was dropped and added again. The drop
//! itself is in `writer/drops.rs`.

use consilience_crdt::model::SpaceName;

use super::Store;
use crate::error::{ErrorReason, Result};
use crate::process::Call;

impl Store {
    /// Returns a number that changes when the space is dropped and added again. Fails if the space
    /// is missing, dropped or being dropped.
    pub(crate) fn generation(&self, space: &SpaceName) -> Result<u32> {
        self.call(&Call::generation(space.clone()))
    }

    /// Fails if the space is missing or was dropped. A space that is being dropped passes.
    pub(crate) fn check_exists(&self, space: &SpaceName) -> Result<()> {
        match self.generation(space) {
            Err(error) if error.reason() == Some(ErrorReason::SpaceDropping) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Fails if the space was dropped or is being dropped. A missing space passes.
    pub(crate) fn check_not_dropping(&self, space: &SpaceName) -> Result<()> {
        match self.generation(space) {
            Err(error) if error.is_about_a_drop() => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(feature = "internals")]
#[doc(hidden)]
impl Store {
    /// Returns the writer if this process has the store open, so that tests can drop spaces without
    /// a network. Drop it before the store.
    pub fn writer(&self) -> Option<crate::writer::Writer> {
        Some(self.local()?.writer.clone())
    }
}
