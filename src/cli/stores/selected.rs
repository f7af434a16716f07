//! The shared memories that a command runs on: the one that is selected, or those it also reads.

use consilience::{ErrorKind, Store};
use consilience_memory::Reader;
use consilience_memory::sharing::SharedMemory;

use super::shared::covered;
use crate::failure::Result;
use crate::options::Cli;

/// Opens the [`covered`] memories, for commands that only read. If no shared memory has files on
/// this machine, there is nothing to read, and the list is skipped.
pub fn open_to_read(store: &Store, cli: &Cli) -> Result<Reader> {
    let entries = cli.store()?.join("shared").read_dir();
    let mut entries = entries.into_iter().flatten().flatten();
    let has_files = entries.any(|entry| entry.path().is_dir());
    let memories = covered(store, cli)?.filter(|_| has_files);
    Ok(Reader::new(memories.as_ref()))
}

/// Returns `store`, the one in `cli.store`, as a shared memory if it is one. The user may have
/// selected it with `--memory` or by its directory.
pub fn as_shared(store: &Store, cli: &Cli) -> Result<Option<SharedMemory>> {
    match store.cluster().shared_key() {
        // A personal store can be used without access to its key file.
        Err(error) if error.kind() != ErrorKind::Damaged && cli.personal_store.is_none() => {
            Ok(None)
        }
        _ => Ok(SharedMemory::from_store(store, cli.store()?)?),
    }
}

/// Returns the user's name for the result of [`as_shared`]. It differs from the name in the key if
/// two attached memories have the same.
pub fn name<'a>(memory: &'a SharedMemory, cli: &'a Cli) -> &'a str {
    let is_other_name =
        |name: &&str| *name != memory.id() && name.to_lowercase() != memory.name().to_lowercase();
    let typed = cli.shared_memory();
    typed.filter(is_other_name).unwrap_or(memory.name())
}

/// Returns a command for a hint. With `--memory`, it selects the same memory, because it would
/// otherwise act on the personal store.
pub fn command(arguments: &str, cli: &Cli) -> String {
    if cli.personal_store.is_some() {
        cli.hint(arguments)
    } else {
        format!("consilience {arguments}")
    }
}
