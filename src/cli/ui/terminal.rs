//! Messages and confirmation prompts, both on stderr.

use std::fmt;
use std::io::{self, IsTerminal, Write};

use consilience::escape_controls;
use consilience_memory::support::relay::{self, relay};
use itertools::Itertools;

use super::output::printable;
use crate::failure::{Code, Result, require};

/// Prints a diagnostic message to stderr. Command output goes to [`Stdout`](super::output::Stdout).
macro_rules! say {
    ($($message:tt)*) => { $crate::ui::terminal::print_message(format_args!($($message)*)) };
}
pub(crate) use say;

/// Implements [`say`].
pub fn print_message(message: fmt::Arguments<'_>) {
    let lines = message.to_string().lines().map(printable).join("\n");
    write_to_stderr(format!("consilience: {lines}\n"));
}

/// Neither a closed stderr nor a full one stops the caller, because the text then has no reader.
fn write_to_stderr(text: String) {
    relay(move || drop(io::stderr().write_all(text.as_bytes())));
}

/// Warns that the options with these clap ids have no effect. Prints nothing if there are none.
pub fn warn_about_options<'a>(options: impl IntoIterator<Item = &'a str>, reason: &str) {
    let flags = options
        .into_iter()
        .map(|id| format!("--{}", id.replace('_', "-")))
        .collect_vec();
    match flags.as_slice() {
        [] => {}
        [flag] => say!("warning: {flag} has no effect: {reason}"),
        flags => say!("warning: {} have no effect: {reason}", flags.join(", ")),
    }
}

/// Writes log records to stderr. They can quote peers, so control characters are escaped.
pub struct Log;

impl Write for Log {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        write_to_stderr(escape_controls(&String::from_utf8_lossy(record)).into());
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The streams that must be terminals for a command to count as interactive.
#[derive(Clone, Copy)]
pub enum Streams {
    /// The user can answer, even if stderr is redirected.
    Stdin,
    /// The user can also see the prompt. A script that captures stderr would otherwise hang.
    StdinAndStderr,
}

/// Returns whether `streams` are connected to a terminal.
pub fn is_interactive(streams: Streams) -> bool {
    match streams {
        Streams::Stdin => io::stdin().is_terminal(),
        Streams::StdinAndStderr => io::stdin().is_terminal() && io::stderr().is_terminal(),
    }
}

/// Asks a yes/no question. Without a terminal, fails with a hint to pass `--yes`.
pub fn confirm(question: &str) -> Result<bool> {
    require(
        is_interactive(Streams::Stdin),
        Code::Usage,
        "cannot ask for confirmation without a terminal: use --yes",
    )?;
    let answer = ask(&format!("{question} [y/N]"))?;
    Ok(matches!(answer.to_lowercase().as_str(), "y" | "yes"))
}

/// Asks for a line of text. The caller must have checked that the command is interactive.
pub fn ask(question: &str) -> Result<String> {
    // The user must have seen what the question is about.
    relay::flush();
    write!(io::stderr(), "{} ", escape_controls(question))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().into())
}

/// Asks a yes/no question if `streams` are terminals. Scripts proceed without being asked.
pub fn confirm_if_interactive(question: &str, streams: Streams) -> Result<bool> {
    Ok(!is_interactive(streams) || confirm(question)?)
}
