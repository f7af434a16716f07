//! `correct remote:ID --project .`, which a hook suggests after the remote of a clone has changed.

use std::env;

use consilience_memory::{entity_name, text};
use serde_json::json;

use crate::failure::{Result, ensure};
use crate::options::Cli;
use crate::stores::client_memories::command_line_memory;
use crate::stores::source::{open, space};
use crate::ui::terminal::{confirm, say};

/// Lists the facts of a former remote, and moves them to the repository of the working directory.
pub fn move_here(remote: &str, yes: bool, cli: &Cli) -> Result<()> {
    let memory = command_line_memory(space(cli, &open(cli)?)?);
    let directory = env::current_dir()?;
    let facts = memory.facts_of_remote(remote, &directory)?;
    ensure(
        !facts.is_empty(),
        format!("no facts are left under {remote}"),
    )?;

    let rows = facts
        .iter()
        .map(|fact| json!({ "pattern": fact.id, "about": entity_name(fact), "text": text(fact) }));
    cli.rows("about text=fact", rows)?;
    let question = format!("Move these facts to this repository ({})?", facts.len());
    ensure(yes || confirm(&question)?, "nothing was changed")?;

    for warning in memory.add_to_project(&facts, &directory)? {
        say!("{warning}");
    }
    say!("the facts now hold in this repository, and still in clones with the former remote");
    Ok(())
}
