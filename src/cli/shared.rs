//! Access to the shared memories for commands that cover them, and the `--memory` option.

use std::sync::Arc;

use consilience::Store;
use consilience_memory::sharing::{SharedMemories, SharedMemory, is_personal};

use crate::failure::{Code, Result, require};
use crate::options::Cli;
use crate::source::open;
use crate::terminal::say;

/// Points `cli.store` at the store of the shared memory in `--memory`, so that the command works on
/// it like on any other store.
pub fn select_memory(cli: &mut Cli) -> Result<()> {
    let Some(name) = cli.memory.as_deref().filter(|name| !is_personal(name)) else {
        return Ok(());
    };
    let why = "--memory needs a store, not a dump";
    require(!cli.store()?.is_file(), Code::Usage, why)?;

    let memories = SharedMemories::new(&open(cli)?, cli.store()?);
    let directory = memories.open(name)?.directory().to_owned();
    cli.personal_store = cli.store.replace(directory);
    Ok(())
}

/// Returns the shared memories that a command covers besides `store`, which is the one in
/// `cli.store`. There are none if `--memory` has selected a single memory.
pub fn covered(store: &Store, cli: &Cli) -> Result<Option<SharedMemories>> {
    let directory = cli.store()?;
    Ok(cli
        .memory
        .is_none()
        .then(|| SharedMemories::new(store, directory)))
}

/// Opens the memories from [`covered`], and prints a warning for each one that fails.
pub fn open_covered(store: &Store, cli: &Cli) -> Result<Vec<Arc<SharedMemory>>> {
    let opened = covered(store, cli)?.map(|memories| memories.open_all());
    let opened = opened.unwrap_or_default();
    for problem in &opened.problems {
        say!("warning: {problem}");
    }
    Ok(opened.memories)
}
