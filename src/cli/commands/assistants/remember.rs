//! The `remember` command, which stores one fact where assistants will find it.

use std::sync::Arc;

use consilience::Store;
use consilience_memory::sharing::SharedMemory;
use consilience_memory::support::text::preview;
use consilience_memory::{Memory, NewFact};
use serde_json::json;

use crate::failure::{Code, Context, Result};
use crate::node::remotes::explain_local_write;
use crate::options::Cli;
use crate::stores::client_memories::{binding_directory, command_line_memory, selected_memory};
use crate::stores::shared::covered;
use crate::stores::source::{open_or_create, space, space_of_assistant};
use crate::ui::input::read_stdin;
use crate::ui::output::printable;
use crate::ui::terminal::say;

#[derive(clap::Args)]
pub struct Remember {
    /// The fact. Quote it if it has a word that starts with a dash. - reads it from stdin
    #[arg(required = true, value_name = "TEXT", allow_negative_numbers = true)]
    words: Vec<String>,
    /// The person, project or thing that the fact is about [default: User]
    #[arg(long, value_name = "NAME")]
    about: Option<String>,
    /// The type of a new entity. Hooks show the facts of a "project" only in its directory
    #[arg(long = "type", value_name = "TYPE", requires = "about")]
    kind: Option<String>,
    /// Store the fact in a shared memory although it looks like a secret
    #[arg(long)]
    allow_secret: bool,
}

pub fn remember(options: &Remember, cli: &Cli) -> Result<()> {
    let text = match &options.words[..] {
        [only] if only == "-" => read_stdin()?,
        words => words.join(" "),
    };
    // Validate first, so that invalid input does not create a store.
    let mut fact = NewFact::new(options.about.as_deref(), &text)?;
    if let Some(kind) = &options.kind {
        fact = fact.with_type(kind)?;
    }
    if options.allow_secret {
        fact = fact.allow_secret();
    }

    let store = open_or_create(cli)?;
    let bound = match bound_memory(&store, cli) {
        // Such a fact stays personal, so it does not depend on the shared memory.
        Err(_) if fact.is_about_user() => None,
        bound => bound.context("cannot use the memory of this directory")?,
    };
    let bound = match bound {
        Some(bound) if stays_personal(&fact, &bound, &store, cli)? => {
            let name = bound.name();
            say!(
                "facts about you, and about anything that \"{name}\" does not have yet, \
                 stay in your personal memory. To share this one, use --memory {name}"
            );
            None
        }
        bound => bound,
    };
    let (space, shared_name) = if let Some(bound) = &bound {
        let name = bound.name();
        say!(
            "this directory is bound to the shared memory \"{name}\". For private facts, use \
             --memory personal"
        );
        (bound.space().clone(), Some(name.to_owned()))
    } else {
        let name = selected_memory(&store, cli)?.map(|(name, _)| name);
        (space_of_assistant(cli, &store)?, name)
    };

    let memory = command_line_memory(space);
    memory.work_in(&std::env::current_dir().unwrap_or_default());
    let remembered = memory.remember(&fact)?;

    for message in &remembered.messages {
        say!("{message}");
    }
    let Some(pattern) = &remembered.pattern else {
        let correct = match &bound {
            Some(bound) => cli.hint_for_memory(bound.name(), "correct OLD NEW"),
            None => cli.hint("correct OLD NEW"),
        };
        return Err(format!("nothing was stored. To change a fact, run `{correct}`").into());
    };

    let mut row = json!({
        "space": memory.space().name(),
        "pattern": pattern,
        "about": remembered.about,
        "text": fact.text(),
        "is_new": remembered.is_new,
        "messages": remembered.messages,
    });
    let mut destination = String::new();
    if let Some(name) = shared_name {
        destination = format!(" in the shared memory {name}");
        row["memory"] = name.into();
    }
    let outcome = if remembered.is_new {
        "remembered"
    } else {
        "already known"
    };
    let summary = preview(fact.text());
    // An unquoted `--space` in the text is taken as the option, so show its effect.
    let space = cli
        .space
        .as_ref()
        .map(|name| format!(" in the space {name}"));
    let space = space.unwrap_or_default();
    let line = format!(
        "{outcome}{destination}{space} about {}: {summary}",
        remembered.about
    );
    cli.line(&row, printable(&line))?;

    match &bound {
        Some(bound) => explain_local_write(bound.store(), bound.directory(), cli),
        None => explain_local_write(&store, cli.store()?, cli),
    }
    Ok(())
}

/// Opens the shared memory that the working directory is bound to, unless `--memory` or `--space`
/// names the destination.
fn bound_memory(store: &Store, cli: &Cli) -> Result<Option<Arc<SharedMemory>>> {
    let directory = binding_directory(cli);
    let Some((memories, directory)) = covered(store, cli)?.zip(directory) else {
        return Ok(None);
    };
    match memories.bound_to(&directory)? {
        Some(bound) => Ok(Some(memories.open(&bound.id)?)),
        None => Ok(None),
    }
}

/// Returns whether `fact` stays personal although the working directory is bound to `bound`.
fn stays_personal(fact: &NewFact, bound: &SharedMemory, store: &Store, cli: &Cli) -> Result<bool> {
    if fact.is_about_user() {
        return Ok(true);
    }
    // A user who has only joined a shared memory has no space.
    let personal = match space(cli, store) {
        Ok(space) => Some(Memory::new(space)),
        Err(failure) if matches!(failure.code, Code::Io | Code::Locked) => return Err(failure),
        Err(_) => None,
    };
    Ok(fact.stays_personal(personal.as_ref(), bound)?)
}
