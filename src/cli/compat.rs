//! What earlier versions exported for the Python package.

use std::path::Path;
use std::sync::Arc;

use consilience::Store;
use consilience_memory::home::{Home, HomeOptions, RunOptions};
use consilience_memory::sharing::SharedMemories;

/// Runs the background sync of a store until it is dropped.
pub struct Syncing {
    _home: Home,
}

impl Syncing {
    /// Runs all saved settings of the personal store of `memories`.
    #[deprecated(note = "use `Home::run`")]
    pub fn start_with(
        _store: &Store,
        _directory: &Path,
        memories: Arc<SharedMemories>,
        report: fn(&str),
    ) -> consilience_memory::Result<Self> {
        let mut options = HomeOptions::default();
        options.report = Some(report);
        let home = Home::with_memories(memories, options);
        home.run(RunOptions::default())?;
        Ok(Self { _home: home })
    }
}
