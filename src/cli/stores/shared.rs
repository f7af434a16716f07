//! Access to the shared memories for commands that cover them, and the `--memory` option.

use std::path::Path;

use consilience::Store;
use consilience_memory::home::{Home, HomeOptions};
use consilience_memory::sharing::SharedMemories;
use consilience_memory::support::store::has_key_in_use;

use super::source::open;
use crate::failure::{Code, Result, require};
use crate::options::Cli;
use crate::ui::terminal::say;

/// What a command does with the shared memory in `--memory`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MemoryUse {
    /// It works only on the personal store.
    Refuses,
    /// It uses the lists in the personal store, so it handles the option itself.
    ChangesList,
    /// It works on the memory like on any other store.
    Opens,
    /// It also works on a memory that is damaged or detached, or whose space was dropped.
    OpensFiles,
    /// Like `OpensFiles`, after a damaged key file has been restored.
    RepairsFiles,
    /// It syncs with other members, who should know whose machine this is.
    SyncsOnce,
    /// Like `SyncsOnce`, but until it is interrupted.
    KeepsSyncing,
}

/// Points `cli.store` at the store of the shared memory in `--memory`, so that a command works on
/// it like on any other store. `command` is its name, for messages.
pub fn select_memory(command: &str, usage: MemoryUse, cli: &mut Cli) -> Result<()> {
    let Some(name) = cli
        .shared_memory()
        .filter(|_| usage != MemoryUse::ChangesList)
    else {
        return Ok(());
    };
    let why = format!("`{command}` works on the personal store: omit --memory");
    require(usage != MemoryUse::Refuses, Code::Usage, why)?;
    let why = "--memory needs a store, not a dump";
    require(!cli.store()?.is_file(), Code::Usage, why)?;

    let home = Home::new(&open(cli)?, cli.store()?, HomeOptions::default());
    let memories = home.memories();
    let needs_only_files = matches!(usage, MemoryUse::OpensFiles | MemoryUse::RepairsFiles);
    let directory = match memories.find(name)? {
        Some(listed) if needs_only_files && listed.directory.exists() => {
            if usage == MemoryUse::RepairsFiles && memories.repair_key(&listed)? {
                say!("restored the damaged key file from the list of shared memories");
            }
            listed.directory
        }
        // Opening also applies a new key from the user's other machines.
        _ => {
            let memory = match usage {
                MemoryUse::SyncsOnce | MemoryUse::KeepsSyncing => home.open_shared(name)?,
                _ => memories.open(name)?,
            };
            if usage == MemoryUse::KeepsSyncing && has_key_in_use(cli.store()?) {
                say!(
                    "warning: with --memory, the personal store does not sync, so this machine \
                     does not learn of a removal from your other machines. Omit the option, or \
                     join with each new ticket here too"
                );
            }
            memory.directory().to_owned()
        }
    };
    cli.personal_store = cli.store.replace(directory);
    Ok(())
}

/// Returns the names of the attached memories, for messages. Prints a warning if that fails.
pub fn attached_names(store: &Store, directory: &Path) -> Vec<String> {
    let listed = SharedMemories::new(store, directory).list();
    let listed = listed.inspect_err(|error| say!("cannot list the shared memories: {error}"));
    let attached = listed
        .into_iter()
        .flatten()
        .filter(|memory| memory.is_attached);
    attached.map(|memory| memory.name).collect()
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
