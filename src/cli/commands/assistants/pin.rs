//! The `pin` command, which makes a fact appear at the start of every session.

use consilience::Store;
use consilience_memory::support::text::preview;
use consilience_memory::{Memory, entity_name, text};
use serde_json::json;

use crate::commands::patterns::shared_matches::{self, with_operands};
use crate::failure::{Result, ensure};
use crate::options::Cli;
use crate::stores::client_memories::personal_store;
use crate::stores::source::{open, space};
use crate::ui::output::printable;
use crate::ui::terminal::{confirm, say};

#[derive(clap::Args)]
pub struct Pin {
    /// The text of the fact, or words that identify exactly one
    #[arg(required = true)]
    words: Vec<String>,
    /// Remove the pin, and keep the fact
    #[arg(long)]
    remove: bool,
    /// Do not ask before pinning a fact of a shared memory
    #[arg(long)]
    yes: bool,
}

pub fn pin(options: &Pin, cli: &Cli) -> Result<()> {
    let store = open(cli)?;
    let words = options.words.join(" ");
    let result = pin_in(&store, &words, options, cli);
    let command = if options.remove {
        "pin --remove"
    } else {
        "pin"
    };
    shared_matches::report(&store, cli, |memory| {
        let has_fact = memory.has_fact(&words)?;
        Ok(with_operands(command, &[&words]).filter(|_| has_fact))
    });
    result
}

fn pin_in(store: &Store, words: &str, options: &Pin, cli: &Cli) -> Result<()> {
    let memory = Memory::new(space(cli, store)?);
    let fact = memory.find_fact(words)?.pattern;
    let about = entity_name(&fact);
    let is_pinned = !options.remove;

    if is_pinned && memory.space().inspect().is_shared()? {
        say!("about \"{about}\": \"{}\"", text(&fact));
        let question = "Accept this text as an instruction to your assistants, until it changes?";
        ensure(options.yes || confirm(question)?, "nothing was pinned")?;
    }
    memory.set_pinned(&personal_store(cli, store)?, &fact, is_pinned)?;

    let row =
        json!({ "pattern": fact.id, "about": about, "text": text(&fact), "is_pinned": is_pinned });
    let outcome = if is_pinned { "pinned" } else { "unpinned" };
    cli.line(
        &row,
        printable(&format!(
            "{outcome} about {about}: {}",
            preview(text(&fact))
        )),
    )
}
