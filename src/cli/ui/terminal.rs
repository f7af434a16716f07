//! Messages and confirmation prompts, both on stderr.

use std::fmt;
use std::io::{self, IsTerminal, Write};

use itertools::Itertools;

use super::output::{json_escaped, printable};
use crate::failure::{Code, Result, require};

/// Prints a diagnostic message to stderr. Command output goes to [`Stdout`](super::output::Stdout).
macro_rules! say {
    ($($message:tt)*) => { $crate::ui::terminal::print_message(format_args!($($message)*)) };
}
pub(crate) use say;

/// Implements [`say`].
pub fn print_message(message: fmt::Arguments<'_>) {
    // Write errors are ignored: if stderr is closed, the message has no reader.
    let lines = message.to_string().lines().map(printable).join("\n");
    let _ = writeln!(io::stderr(), "consilience: {lines}");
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
        io::stderr().write_all(json_escaped(&String::from_utf8_lossy(record)).as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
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
    write!(io::stderr(), "{} ", json_escaped(question))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().into())
}

/// Asks a yes/no question if `streams` are terminals. Scripts proceed without being asked.
pub fn confirm_if_interactive(question: &str, streams: Streams) -> Result<bool> {
    Ok(!is_interactive(streams) || confirm(question)?)
}
