//! Tells the user when a command that only changes the personal store also matches a shared memory.
//!
//! The lookup runs after the command, whether that has succeeded or not, and only prints messages.

use consilience::Store;
use consilience_memory::support::text::quoted;
use consilience_memory::{ErrorKind, Memory};
use itertools::Itertools;

use crate::options::Cli;
use crate::stores::selected::open_to_read;
use crate::ui::terminal::say;

/// Calls `find` for each shared memory of `store`. If it has matches, `find` returns the arguments
/// of the command that changes them. Does nothing with `--memory`.
pub fn report(
    store: &Store,
    cli: &Cli,
    find: impl Fn(&Memory) -> consilience_memory::Result<Option<String>>,
) {
    for memory in open_to_read(store, cli).unwrap_or_default() {
        let name = memory.name();
        match find(memory.memory()) {
            Ok(None) => {}
            Ok(Some(arguments)) => say!(
                "the shared memory \"{name}\" has matches, which this command leaves unchanged. To \
                 change them for all members, run `{}`",
                cli.hint_for_memory(name, &arguments)
            ),
            Err(error) => say!("warning: cannot search the shared memory \"{name}\": {error}"),
        }
    }
}

/// Converts the result of a selection by name. A name that is rejected as ambiguous has several
/// matches, and a blank one has none.
pub fn is_match(result: consilience_memory::Result<bool>) -> consilience_memory::Result<bool> {
    result.or_else(|error| match error.kind() {
        ErrorKind::Rejected => Ok(true),
        ErrorKind::Usage => Ok(false),
        _ => Err(error),
    })
}

/// Appends quoted positional arguments to `command`. Returns `None` if there are none.
pub fn with_operands(command: &str, operands: &[impl AsRef<str>]) -> Option<String> {
    let words = operands.iter().map(AsRef::as_ref);
    let has_hyphen = words.clone().any(|word| word.starts_with('-'));
    let separator = if has_hyphen { " -- " } else { " " };
    let words = words.map(quoted).join(" ");
    (!operands.is_empty()).then(|| format!("{command}{separator}{words}"))
}
