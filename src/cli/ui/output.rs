//! Command output: tables by default, or one JSON object per line with `--json`.
//!
//! Text can come from peers, and must not be able to control the terminal. So [`Stdout`] escapes
//! control characters in all output, in a way that keeps JSON valid. A table also escapes line
//! breaks and tabs, before it measures its cells.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, BufWriter, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use consilience::{Pattern, escape_controls, excerpt, is_control, lock};
use consilience_memory::Kind;
use consilience_memory::support::text::{PREVIEW_CHARS, preview, shorten};
use consilience_memory::support::time;
use indicatif::{ProgressBar, ProgressStyle};
use itertools::Itertools;
use serde_json::{Value, json};

use super::layout::{self, Column};
use crate::failure::Result;
use crate::options::Cli;

/// When stdout is not a terminal, cells after the first column are truncated to this many
/// characters.
pub const CELL_MAX: usize = 60;
/// The most characters of a text that a list shows in a terminal.
pub const TERMINAL_CHARS: usize = 200;
/// The fields that their commands have already shortened.
const UNCUT_FIELDS: [&str; 5] = ["change", "passage", "problem", "first", "second"];

/// The shortest run of hexadecimal digits that counts as a hash. Dates such as 20241220 are
/// shorter.
const HASH_LENGTH_MIN: usize = 10;
/// The number of episodes shown in place of a label.
const PREVIEW_EPISODES: usize = 5;

static IS_CLOSED: AtomicBool = AtomicBool::new(false);
/// The start of a character whose other bytes are in the next write to [`Stdout`].
static INCOMPLETE: Mutex<Vec<u8>> = Mutex::new(Vec::new());

/// Line-buffered standard output for UTF-8 text. It applies [`escape_controls`], and records
/// whether the pipe was closed.
pub struct Stdout;

impl Stdout {
    /// Returns whether the reader has closed the pipe, as `head` does. This is not a failure.
    pub fn is_closed() -> bool {
        IS_CLOSED.load(Ordering::Relaxed)
    }

    /// Prints text without escaping it. This is for files that are neither JSON nor from peers.
    pub fn write_verbatim(text: &str) -> io::Result<()> {
        io::stdout()
            .write_all(text.as_bytes())
            .inspect_err(Self::record_broken_pipe)
    }

    fn record_broken_pipe(error: &io::Error) {
        IS_CLOSED.fetch_or(error.kind() == io::ErrorKind::BrokenPipe, Ordering::Relaxed);
    }
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut incomplete = lock(&INCOMPLETE);
        Self::write_verbatim(&escape_controls(&decode(&mut incomplete, bytes)))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush().inspect_err(Self::record_broken_pipe)
    }
}

/// Decodes the next part of a stream of UTF-8. A character that is cut off stays in `incomplete`.
fn decode<'a>(incomplete: &mut Vec<u8>, bytes: &'a [u8]) -> Cow<'a, str> {
    if incomplete.is_empty()
        && let Ok(text) = str::from_utf8(bytes)
    {
        return text.into();
    }

    incomplete.extend_from_slice(bytes);
    let last = incomplete.utf8_chunks().last();
    let end = incomplete.len() - last.map_or(0, |chunk| chunk.invalid().len());
    let text = String::from_utf8_lossy(&incomplete[..end]).into_owned();
    incomplete.drain(..end);
    text.into()
}

/// Prints lines through a buffer, to save system calls.
fn print(lines: impl IntoIterator<Item = impl Display>) -> Result<()> {
    let mut output = BufWriter::new(Stdout);
    for line in lines {
        writeln!(output, "{line}")?;
    }
    Ok(output.flush()?)
}

impl Cli {
    /// Converts a pattern to an output row.
    ///
    /// In a table, a missing label is replaced by a preview of the text: its start, or the excerpt
    /// that matches `question`. The preview follows the label in search results and for assistant
    /// facts, whose ids are opaque hashes. A pattern that has no text and is named only by a
    /// hash shows its first episodes instead.
    pub fn row(&self, pattern: &Pattern, question: Option<&str>) -> Value {
        let mut row = row(pattern);
        if !self.json {
            row["observed"] = json!(pattern.last_observed().and_then(time::date));
            let text = pattern.text.as_ref().map(|text| match question {
                _ if self.is_for_terminal() => {
                    excerpt(text.as_ref(), question.unwrap_or(""), TERMINAL_CHARS)
                }
                Some(question) => excerpt(text.as_ref(), question, PREVIEW_CHARS),
                None => preview(text.as_ref()),
            });
            let name = pattern
                .label
                .as_ref()
                .map_or(pattern.id.as_str(), AsRef::as_ref);
            let is_opaque = is_hash(name);
            let has_both = is_opaque || question.is_some() || Kind::of(pattern).is_some();
            let is_redundant = self.is_for_terminal() && name == pattern.id.as_str();
            row["label"] = match (pattern.label.as_ref().filter(|_| !is_redundant), text) {
                (_, None) if is_opaque && !pattern.episodes.is_empty() => {
                    json!(episode_preview(pattern))
                }
                (None, text) => json!(text),
                (Some(label), Some(text)) if has_both => json!(format!("{label}: {text}")),
                (label, _) => json!(label),
            };
        }
        row
    }

    /// Prints `row` with `--json`, and `line` otherwise.
    pub fn line(&self, row: &Value, line: impl Display) -> Result<()> {
        if self.json {
            print([row])
        } else {
            print([line])
        }
    }

    /// Prints JSON objects, one per line or as a table. `fields` selects the table's [`columns`].
    pub fn rows(&self, fields: &str, rows: impl IntoIterator<Item = Value>) -> Result<()> {
        if self.json {
            return print(rows);
        }
        print(table(fields, rows))
    }

    /// Encodes what [`Cli::rows`] would print of a row.
    pub fn pack_row(&self, fields: &str, mut row: Value) -> Box<str> {
        if !self.json {
            let cells = columns(fields).into_iter();
            row = cells.map(|(_, field)| row[field].take()).collect();
        }
        row.to_string().into()
    }

    /// Like [`Cli::rows`], for the results of [`Cli::pack_row`].
    pub fn packed_rows(&self, fields: &str, rows: impl Iterator<Item = Box<str>>) -> Result<()> {
        if self.json {
            return print(rows);
        }
        let columns = columns(fields);
        let unpack = |row: Box<str>| {
            let cells: Vec<Value> = serde_json::from_str(&row).expect("it was packed as an array");
            Value::from_iter(columns.iter().map(|(_, field)| *field).zip(cells))
        };
        self.rows(fields, rows.map(unpack))
    }

    /// Like [`Cli::rows`], but shows each row as a block in a terminal.
    pub fn blocks(&self, fields: &str, rows: impl IntoIterator<Item = Value>) -> Result<()> {
        if !self.is_for_terminal() {
            return self.rows(fields, rows);
        }
        for (index, row) in rows.into_iter().enumerate() {
            if index > 0 {
                writeln!(Stdout)?;
            }
            self.block(fields, &row)?;
        }
        Ok(())
    }

    /// Whether the output is text for a terminal, whose layout no script relies on.
    pub fn is_for_terminal(&self) -> bool {
        !self.json && terminal_width().is_some()
    }

    /// Prints one row vertically, one field per line. `fields` has the syntax of [`columns`].
    pub fn block(&self, fields: &str, row: &Value) -> Result<()> {
        if self.json {
            return print([row]);
        }
        let columns = columns(fields);
        let mut lines = Vec::new();
        let width = columns
            .iter()
            .map(|(title, _)| title.len())
            .max()
            .unwrap_or(0);
        for (title, field) in columns {
            let text = match &row[field] {
                Value::Null => continue,
                Value::Array(values) if values.is_empty() => continue,
                Value::String(text) => escaped(&text.replace("\r\n", "\n"), "\n\t"),
                value => text(value),
            };
            lines.extend(layout::labelled(
                &format!("{title:width$}  "),
                &text,
                terminal_width(),
            ));
        }
        print(lines)
    }
}

/// Returns whether `name` is a hash or UUID with at most one other word, such as `pattern_5f3a…`.
fn is_hash(name: &str) -> bool {
    let (numbers, words): (Vec<&str>, Vec<&str>) = name
        .split(|c: char| !c.is_alphanumeric())
        .partition(|part| part.chars().all(|c| c.is_ascii_hexdigit()));
    let has_hash = numbers.iter().any(|part| part.len() >= HASH_LENGTH_MIN);
    has_hash && words.len() <= 1 && !name.contains(char::is_whitespace)
}

/// Lists the first episodes of a pattern, for use in place of its label.
fn episode_preview(pattern: &Pattern) -> String {
    let first = pattern.episodes.iter().take(PREVIEW_EPISODES).join(", ");
    let has_more = pattern.episodes.len() > PREVIEW_EPISODES;
    format!("cites {first}{}", if has_more { ", …" } else { "" })
}

fn terminal_width() -> Option<usize> {
    static WIDTH: OnceLock<Option<usize>> = OnceLock::new();
    *WIDTH.get_or_init(|| {
        terminal_size::terminal_size_of(io::stdout()).map(|(width, _)| width.0.into())
    })
}

/// Returns the lines of a table, or none if there are no rows.
fn table(fields: &str, rows: impl IntoIterator<Item = Value>) -> Vec<String> {
    let width = terminal_width();
    let columns = columns(fields);
    let mut cells = vec![Vec::new(); columns.len()];
    for row in rows {
        for (column, (_, field)) in columns.iter().enumerate() {
            let mut text = text(&row[*field]);
            if column > 0 && !UNCUT_FIELDS.contains(field) && width.is_none() {
                text = shorten(&text, CELL_MAX);
            }
            cells[column].push(text);
        }
    }
    if cells[0].is_empty() {
        return Vec::new();
    }

    let columns = columns.into_iter().zip(cells);
    layout::table(
        columns
            .map(|((title, _), cells)| Column::new(title, cells))
            .collect(),
        width,
    )
}

/// Converts a pattern to JSON with all user-visible fields except the embedding's components.
pub fn row(pattern: &Pattern) -> Value {
    json!({
        "pattern": pattern.id,
        "label": pattern.label,
        "confidence": pattern.confidence.map(|confidence| rounded(confidence.mean)),
        "highest_confidence": pattern.confidence.map(|confidence| rounded(confidence.max)),
        "strength": pattern.strength.map(|strength| rounded(strength.mean)),
        "dimensions": pattern.embedding.as_ref().map(Vec::len),
        "conflict": pattern.is_conflict,
        "last_observed": pattern.last_observed().and_then(time::timestamp),
        "episode_count": pattern.episodes.len(),
        "episodes": pattern.episodes,
        "text": pattern.text,
        "other_texts": pattern.other_texts,
        "metadata": pattern.metadata,
    })
}

/// Rounds to the 9 digits that the store keeps. More digits would only show representation noise.
pub fn rounded(number: f64) -> f64 {
    (number * 1e9).round() / 1e9
}

/// Parses a column list such as `pattern episode_count=episodes` into (title, field name) pairs.
/// The title defaults to the field name.
fn columns(fields: &str) -> Vec<(String, &str)> {
    let column = |field| {
        let (name, title) = str::split_once(field, '=').unwrap_or((field, field));
        (title.replace('_', " "), name)
    };
    fields.split(' ').map(column).collect()
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) => printable(text),
        number if number.is_f64() => format!("{:.3}", number.as_f64().unwrap_or_default()),
        Value::Array(values) => values.iter().map(text).join(", "),
        other => escape_controls(&other.to_string()).into_owned(),
    }
}

/// Escapes control characters. Labels and names can come from peers and must not be able to control
/// the terminal.
pub fn printable(text: &str) -> String {
    escaped(text, "")
}

/// Escapes control and bidirectional formatting characters, except those in `allowed`.
fn escaped(text: &str, allowed: &str) -> String {
    let mut escaped = String::new();
    for letter in text.chars() {
        if is_control(letter) && !allowed.contains(letter) {
            escaped.extend(letter.escape_debug());
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// Shows a progress indicator on a terminal: a percentage if `size` (in bytes) is known, and the
/// elapsed time otherwise.
pub fn progress(what: &str, size: Option<u64>) -> ProgressBar {
    let (bar, template) = match size {
        Some(size) => (
            ProgressBar::new(size),
            "{msg}: {percent}% of {decimal_total_bytes}",
        ),
        None => (ProgressBar::new_spinner(), "{msg}: {elapsed}"),
    };
    start_progress(bar, template, what)
}

/// Like [`progress`], for a known number of items.
pub fn count_progress(what: &str, count: u64) -> ProgressBar {
    start_progress(ProgressBar::new(count), "{msg}: {pos} of {len}", what)
}

/// Like [`progress`], for a position that is a percentage.
pub fn percent_progress(what: &str) -> ProgressBar {
    start_progress(ProgressBar::new(100), "{msg}: {pos}%", what)
}

fn start_progress(bar: ProgressBar, template: &str, what: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    let bar = bar.with_style(style).with_message(printable(what));
    if !bar.is_hidden() {
        bar.enable_steady_tick(Duration::from_secs(1));
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::{decode, escape_controls};

    #[test]
    fn a_character_that_is_split_between_writes_is_escaped() {
        let text = "é\u{9b}😀\u{202e}\n";
        for size in 1..=text.len() {
            let mut incomplete = Vec::new();
            let mut printed = String::new();
            for part in text.as_bytes().chunks(size) {
                printed += &escape_controls(&decode(&mut incomplete, part));
            }
            assert_eq!(printed, "é\\u009b😀\\u202e\n", "{size}");
        }
    }
}
