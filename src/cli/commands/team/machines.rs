//! Tells the user which of their machines get a shared memory, and whether this one syncs it.

use consilience_memory::home::Home;
use consilience_memory::sharing::SharedMemory;

use crate::failure::{Result, ensure};
use crate::node::scope::serve_again;
use crate::options::Cli;
use crate::ui::terminal::{Streams, confirm_if_interactive, say};

/// Says which other machines get the key, and fails if the user declines.
pub fn confirm(names: &[String], is_confirmed: bool) -> Result<()> {
    say!("{}", describe(names));
    ensure(
        is_confirmed || confirm_if_interactive("Continue?", Streams::StdinAndStderr)?,
        "nothing was changed",
    )
}

/// Describes the result of [`Home::other_machines`].
pub fn describe(names: &[String]) -> String {
    let start = "every machine of your personal cluster gets the key of this memory";
    if names.is_empty() {
        return format!(
            "{start}. None is known, but machines that sync only through a shared folder or a \
             remote are not listed"
        );
    }
    format!("{start}: {}", names.join(", "))
}

/// Tells the user how to keep the memory in sync, unless another process already does.
pub fn explain_if_not_served(memory: &SharedMemory, home: &Home, cli: &Cli) {
    if memory.store().is_attached() {
        return;
    }
    let name = memory.name();
    if home.store().is_attached() {
        say!(
            "the running process does not sync \"{name}\" yet. An assistant without --memory \
             does so within seconds"
        );
    } else {
        let serve = cli.hint_for_store(&serve_again(home.store()));
        say!("\"{name}\" syncs only while an assistant or `{serve}` is running, or with `sync`");
    }
}
