//! The `copy` command, which copies or moves one fact to another memory.

use consilience::{Space, Store};
use consilience_memory::sharing::{PERSONAL, SharedMemories, is_personal};
use consilience_memory::support::text::{preview, quoted};
use consilience_memory::{CopyMode, FactCopy, Memory};
use serde_json::json;

use crate::failure::{Code, Result, ensure, require};
use crate::options::Cli;
use crate::stores::client_memories::command_line_memory;
use crate::stores::source::{open, space, space_of_assistant};
use crate::ui::output::printable;
use crate::ui::terminal::{confirm, say};

#[derive(clap::Args)]
pub struct CopyFact {
    /// The text of the fact, or words that identify exactly one
    #[arg(required = true)]
    words: Vec<String>,
    /// The destination: a shared memory, or "personal"
    #[arg(long, value_name = "NAME")]
    to: String,
    /// Delete the original afterwards. It can be restored for 90 days
    #[arg(long = "move")]
    is_move: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The source or the destination.
struct Side {
    name: String,
    memory: Memory,
}

pub fn copy(options: &CopyFact, cli: &Cli) -> Result<()> {
    let mut personal = cli.clone();
    personal.store = Some(cli.personal_store()?.into());
    let store = open(&personal)?;
    let memories = SharedMemories::new(&store, personal.store()?);
    let side = |name: &str, personal_space: fn(&Cli, &Store) -> Result<Space>| -> Result<Side> {
        if is_personal(name) {
            return Ok(Side::new(PERSONAL, personal_space(&personal, &store)?));
        }
        let shared = memories.open(name)?;
        Ok(Side::new(shared.name(), shared.space().clone()))
    };
    let target = side(&options.to, space_of_assistant)?;
    let source = side(cli.memory.as_deref().unwrap_or(PERSONAL), space)?;
    let why = format!(
        "the source and the destination are both \"{}\": select the source with --memory",
        source.name
    );
    require(source.name != target.name, Code::Usage, why)?;

    source.memory.act_for_user(&store);
    let found = source.memory.find_fact(&options.words.join(" "))?;
    ensure(
        !found.is_other_version,
        "these words are in a conflicting version of a fact: choose it with `correct` first",
    )?;
    let copy = source.memory.prepare_copy(&found.pattern)?;
    copy.check_for(&target.memory)?;
    let mode = if options.is_move {
        CopyMode::Move
    } else {
        CopyMode::Copy
    };
    say!("{}", describe(&copy));
    let is_confirmed = options.yes || confirm(&question(&source, &target, mode))?;
    ensure(is_confirmed, "nothing was copied")?;

    let copies = [copy];
    let report = source.memory.copy_to(&target.memory, &copies, mode)?;
    let [copy] = copies;
    for message in &report.messages {
        say!("{message}");
    }
    ensure(!report.stored.is_empty(), "nothing was copied")?;

    let is_moved = !report.deleted.is_empty();
    if is_moved {
        let id = quoted(copy.original().as_str());
        let space = cli.space.as_ref().filter(|_| is_personal(&source.name));
        let space = space.map(|name| format!(" --space {}", quoted(name)));
        let restore = format!("removed {id} --bring-back{}", space.unwrap_or_default());
        say!(
            "to restore the original within 90 days, run `{}`",
            cli.hint(&restore)
        );
        if !is_personal(&source.name) {
            let erase = cli.hint(&format!("erase {id}"));
            say!("until then, all members can still read it. To end that, run `{erase}`");
        }
    }
    let row = json!({
        "from": source.name,
        "to": target.name,
        "about": copy.name(),
        "type": copy.kind(),
        "text": copy.text(),
        "is_moved": is_moved,
    });
    let outcome = if is_moved { "moved" } else { "copied" };
    let summary = preview(copy.text());
    let line = format!(
        "{outcome} to {} about {}: {summary}",
        target.title(),
        copy.name()
    );
    cli.line(&row, printable(&line))?;
    ensure(is_moved == options.is_move, "")
}

/// Returns everything that the destination will receive.
fn describe(copy: &FactCopy) -> String {
    let kind = match copy.kind() {
        "" => String::new(),
        kind => format!(" ({kind})"),
    };
    format!("about \"{}\"{kind}: \"{}\"", copy.name(), copy.text())
}

fn question(source: &Side, target: &Side, mode: CopyMode) -> String {
    let target = target.title();
    match mode {
        CopyMode::Copy => format!("Copy this to {target}?"),
        CopyMode::Move => format!(
            "Copy this to {target}, and delete it from {}?",
            source.title()
        ),
    }
}

impl Side {
    fn new(name: &str, space: Space) -> Self {
        let memory = command_line_memory(space);
        Self {
            name: name.into(),
            memory,
        }
    }

    fn title(&self) -> String {
        if is_personal(&self.name) {
            "the personal memory".into()
        } else {
            format!("the shared memory {}", self.name)
        }
    }
}
