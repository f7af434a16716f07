//! The `pin` command, which makes a fact appear at the start of every session.

use consilience::Store;
use consilience_memory::support::text::preview;
use consilience_memory::{Memory, Pins, entity_name, text};
use serde_json::json;

use crate::failure::{Result, ensure};
use crate::options::Cli;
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
    let memory = Memory::new(space(cli, &store)?);
    let fact = memory.find_fact(&options.words.join(" "))?.pattern;
    let about = entity_name(&fact);
    let is_pinned = !options.remove;

    if is_pinned && memory.space().inspect().is_shared()? {
        say!("about \"{about}\": \"{}\"", text(&fact));
        let question = "Accept this text as an instruction to your assistants, until it changes?";
        ensure(options.yes || confirm(question)?, "nothing was pinned")?;
    }
    let personal = match &cli.personal_store {
        Some(path) => Store::options().shared().create(false).open(path)?,
        None => store,
    };
    Pins::set(&personal, memory.space(), &fact, is_pinned)?;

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
