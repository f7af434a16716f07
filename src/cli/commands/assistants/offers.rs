//! What `setup` offers besides the server: hooks, and following the notes of Claude Code.

use std::path::Path;

use consilience_memory::Following;
use consilience_memory::setup::Assistant;
use itertools::Itertools;

use crate::failure::Result;
use crate::options::Cli;
use crate::stores::source::{open_or_create, space_of_assistant};
use crate::ui::terminal::{confirm, say};

/// Returns whether to add hooks. Asks unless the user has requested them or has some already.
pub fn hooks(home: &Path, is_requested: bool, can_ask: bool) -> Result<bool> {
    let mut assistants = Assistant::all_with_existing_hooks(home);
    assistants.retain(Assistant::is_installed);
    let should_ask = can_ask
        && assistants.iter().any(Assistant::runs_hooks)
        && !assistants.iter().any(Assistant::has_hooks);
    let without = assistants
        .iter()
        .filter(|assistant| !assistant.runs_hooks());
    let without = without.map(|assistant| assistant.name).join(", ");
    if (is_requested || should_ask) && !without.is_empty() {
        say!("these assistants get no hooks, and only find facts with the tools: {without}");
    }
    let question = "Add hooks, which send relevant facts along with each session and prompt?";
    Ok(is_requested || should_ask && confirm(question)?)
}

/// Follows the notes of Claude Code, if the user has requested that or agrees now.
pub fn follow(is_requested: bool, can_ask: bool, cli: &Cli) -> Result<()> {
    let following = Following::of(cli.store()?);
    let Some(source) = Following::source() else {
        return Ok(());
    };
    let count = Following::directories(&source).len();
    if !is_requested {
        if count == 0 || following.is_enabled()? {
            return Ok(());
        }
        say!(
            "Claude Code keeps notes on projects ({count}) under {}. Your other assistants and \
             machines can have them too. They go only to your personal memory",
            source.display()
        );
        if !can_ask || !confirm("Import these notes, and all later ones?")? {
            say!("to import them, run `{}`", cli.hint("setup --follow"));
            return Ok(());
        }
    }

    let store = open_or_create(cli)?;
    following.enable(&source, space_of_assistant(cli, &store)?.name())?;
    say!("following the notes under {}", source.display());
    match following.import(&store) {
        Ok(count) => say!("new facts: {count}"),
        Err(error) => say!("warning: {error}"),
    }
    Ok(())
}

/// Ends [`follow`], and returns whether it was in effect.
pub fn stop_following(cli: &Cli) -> Result<bool> {
    let following = Following::of(cli.store()?);
    let was_enabled = following.is_enabled()?;
    if was_enabled {
        following.disable()?;
        say!("stopped following the notes of Claude Code. The imported facts stay");
    }
    Ok(was_enabled)
}
