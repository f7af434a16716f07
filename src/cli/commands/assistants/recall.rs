//! The `recall` command, which assistants run as a hook.

use std::io::{self, Read, Write};

use consilience::{Space, Store};
use consilience_memory::Hook;
use consilience_memory::sharing::SharedMemories;

use crate::failure::{Code, Failure, Result};
use crate::node::remotes;
use crate::options::Cli;
use crate::platform;
use crate::stores::selected::as_shared;
use crate::stores::source::{named_space, read, space};
use crate::ui::output::Stdout;
use crate::ui::terminal::say;

/// Maximum number of bytes read from stdin.
const MAX_PROMPT_BYTES: u64 = 1024 * 1024;

#[derive(clap::Args)]
pub struct Recall {
    /// The output format
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Format {
    /// Plain text
    Text,
    /// A JSON object with the text in `hookSpecificOutput.additionalContext`, or in
    /// `additional_context` for Cursor
    Json,
}

/// Prints the facts relevant to the prompt on stdin. Errors in reading the input or the store
/// are ignored, because the assistant can work without the result.
pub fn recall(options: &Recall, cli: &Cli) -> Result<()> {
    if matches!(options.format, Format::Json) {
        // At its timeout, an assistant kills only the hook's shell. It may then wait for the output
        // of this process to end.
        platform::exit_with_parent();
    }

    let mut bytes = Vec::new();
    drop(io::stdin().take(MAX_PROMPT_BYTES).read_to_end(&mut bytes));
    let input = String::from_utf8_lossy(&bytes);
    if bytes.len() as u64 == MAX_PROMPT_BYTES && input.trim_start().starts_with('{') {
        // Truncated JSON does not tell which project the prompt belongs to.
        return Ok(());
    }

    let mut hook = Hook::parse(&input);
    let mut missed = cli
        .personal_store()
        .ok()
        .and_then(|store| hook.missed_start(store));
    let hooks = missed.iter_mut().chain([&mut hook]);
    let mut output: String = hooks
        .flat_map(|hook| memories(hook, cli).inspect_err(report_if_locked))
        .collect();
    if matches!(options.format, Format::Json) && !output.is_empty() {
        output = format!("{}\n", hook.to_json(&output));
    }
    Ok(Stdout.write_all(output.as_bytes())?)
}

/// Names the process that keeps the hook from the store, which only the user can restart or resume.
fn report_if_locked(failure: &Failure) {
    if matches!(failure.code, Code::Locked) {
        say!("{}", failure.message);
    }
}

/// Reads the personal spaces and the shared memories, or the one memory that `--memory` selects.
fn memories(hook: &mut Hook, cli: &Cli) -> Result<String> {
    hook.prepare();
    let path = cli.personal_store()?;
    let store = read(path)?;
    hook.read_pins(&store);
    let directory = path.is_dir().then_some(path);

    if let Some(name) = cli.shared_memory() {
        let attached = SharedMemories::new(&store, path);
        let memory = attached.open(name)?;
        hook.check_sync(remotes::covered(memory.store(), memory.directory(), cli));
        return Ok(hook.recall_shared(&memory, Some(&attached), directory)?);
    }
    hook.check_sync(remotes::covered(&store, path, cli));
    if let Some(memory) = as_shared(&store, cli)? {
        return Ok(hook.recall_shared(&memory, None, directory)?);
    }

    let spaces = personal_spaces(hook, &store, cli);
    if cli.memory.is_some() || directory.is_none() {
        return Ok(hook.recall(&spaces, directory)?);
    }
    let output = hook.recall_all(&spaces, &store, path);
    store.close();
    Ok(output?)
}

/// Returns the space that the user has named, or else the project's own space and the general one.
/// A user who has only joined a shared memory has none.
fn personal_spaces(hook: &Hook, store: &Store, cli: &Cli) -> Vec<Space> {
    let mut spaces = Vec::new();
    if named_space(cli).is_none() {
        // The usual choice can be another project's space, if that is the only one in use.
        spaces = hook.spaces(store);
    }
    if spaces.is_empty() {
        spaces.extend(space(cli, store));
    }
    spaces
}
