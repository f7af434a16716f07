//! Selects the memories that an assistant or a command uses, from the options and the working
//! directory.

use std::env;
use std::path::PathBuf;
use std::sync::Arc;

use consilience::{Space, Store};
use consilience_memory::mcp::ClientMemories;
use consilience_memory::sharing::{SharedMemories, SharedMemory};
use consilience_memory::support::system::host_name;
use consilience_memory::{COMMAND_LINE, Memory};

use super::source::{named_space, space_of_assistant};
use crate::failure::Result;
use crate::options::Cli;

/// Opens the memory in `space`, and records the command line as the author of what it writes and
/// deletes there.
pub fn command_line_memory(space: Space) -> Memory {
    let memory = Memory::new(space);
    memory.start_session(&format!("{COMMAND_LINE}@{}", host_name()));
    memory
}

/// Opens the store that holds the user's pins. `store` is the selected one, which `--memory` can
/// make a shared store.
pub fn personal_store(cli: &Cli, store: &Store) -> Result<Store> {
    Ok(match &cli.personal_store {
        Some(path) => Store::options().shared().create(false).open(path)?,
        None => store.clone(),
    })
}

/// Opens the memories of one MCP client. `store` is the one in `cli.store`. `directory` is the
/// client's working directory, if it is known.
pub fn client_memories(
    cli: &Cli,
    store: &Store,
    shared: Option<Arc<SharedMemories>>,
    directory: Option<PathBuf>,
) -> Result<ClientMemories> {
    let memory = Memory::new(space_of_assistant(cli, store)?);
    Ok(match selected_memory(store, cli)? {
        Some((name, selected)) => ClientMemories::only_shared(memory, name, selected),
        None => ClientMemories::new(memory, shared, directory),
    })
}

/// Returns the shared memory that `--memory` or `--store` has selected, with its name, or `None` if
/// `store` is a personal one.
pub fn selected_memory(store: &Store, cli: &Cli) -> Result<Option<(String, SharedMemory)>> {
    let Some(selected) = SharedMemory::from_store(store, cli.store()?)? else {
        return Ok(None);
    };
    // The user's name for the memory differs from its own if two memories have the same.
    let name = cli.shared_memory();
    Ok(Some((name.unwrap_or(selected.name()).into(), selected)))
}

/// Returns the directory whose binding selects the memory for new facts. A space that the user has
/// named takes precedence over any binding.
pub fn binding_directory(cli: &Cli) -> Option<PathBuf> {
    env::current_dir()
        .ok()
        .filter(|_| named_space(cli).is_none())
}
