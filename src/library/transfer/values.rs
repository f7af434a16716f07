//! A streaming reader for JSON values given one per line, pretty-printed, or in an array.
//!
//! A small scanner finds the end of each value by tracking nesting and strings, and `serde_json`
//! then parses it. The reader tracks line and column so that errors point into the file.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::BufRead;

use serde::de::DeserializeOwned;

use crate::error::{Error, ErrorKind, Result};

/// The maximum size of a value in bytes.
const VALUE_MAX: usize = 128 * 1024 * 1024;
/// The most items in the arrays and objects of a value. Parsing takes about 80 bytes for each.
const ITEMS_MAX: usize = 1 << 20;
/// The maximum size of a line after the header of a dump. A merged pattern can exceed the other
/// limits, but its record in the log takes at most half of this.
const DUMP_LINE_MAX: usize = 1024 * 1024 * 1024;
/// Some programs start UTF-8 files with this mark.
const BYTE_ORDER_MARK: [u8; 3] = [0xef, 0xbb, 0xbf];

/// Splits input into JSON values, and reports errors with their position.
pub struct Values<'a> {
    input: &'a mut dyn BufRead,
    /// The position after the last byte read.
    end: Location,
    /// Where the last value starts.
    start: Location,
    /// Set while inside a top-level array.
    is_in_array: bool,
    /// Set once the input has ended where a value or the rest of one was expected.
    pub has_ended: bool,
    /// Set after the header of a dump, whose lines are only limited by [`DUMP_LINE_MAX`].
    pub is_in_dump: bool,
    /// The unknown fields of all values parsed so far.
    pub unknown_fields: BTreeSet<String>,
}

/// A position in the input.
#[derive(Clone, Copy)]
struct Location {
    line: usize,
    /// The byte offset within the line.
    column: usize,
}

impl Location {
    /// Returns the position after advancing over `bytes`.
    fn after(self, bytes: &[u8]) -> Self {
        // Most values have one line, and `contains` is much faster than the loops below.
        if !bytes.contains(&b'\n') {
            return Self {
                column: self.column + bytes.len(),
                ..self
            };
        }
        let mut lines = bytes.rsplit(|byte| *byte == b'\n');
        Self {
            column: lines.next().map_or(0, <[u8]>::len),
            line: self.line + lines.count(),
        }
    }
}

/// The state of the scanner within one value.
#[derive(Default)]
struct Scanner {
    /// The number of open braces and brackets.
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// The number of commas outside strings.
    commas: usize,
}

impl Scanner {
    /// Consumes one byte, and returns `true` if the value ends at or before it.
    fn ends(&mut self, byte: u8, is_in_array: bool) -> bool {
        if self.is_in_string {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => self.is_in_string = false,
                // A JSON string cannot span lines, so the value is truncated.
                b'\n' => return true,
                _ => {}
            }
            return false;
        }
        match byte {
            b'"' => self.is_in_string = true,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                return self.depth == 0;
            }
            b'\n' => return self.depth == 0,
            b',' => {
                self.commas += 1;
                return self.depth == 0 && is_in_array;
            }
            _ => {}
        }
        false
    }
}

impl<'a> Values<'a> {
    pub fn new(input: &'a mut dyn BufRead) -> Self {
        Self {
            input,
            end: Location { line: 1, column: 0 },
            start: Location { line: 0, column: 0 },
            is_in_array: false,
            has_ended: false,
            is_in_dump: false,
            unknown_fields: BTreeSet::new(),
        }
    }

    /// The number of the line on which the last value ends.
    pub fn line(&self) -> usize {
        self.end.line
    }

    /// Creates an error that points to the line of the last value.
    pub fn error(&self, what: impl Display) -> Error {
        Error::new(
            ErrorKind::Invalid,
            format!("line {}: {what}", self.start.line),
        )
    }

    /// Returns the bytes of the next value, or `None` at the end of the input.
    pub fn next_value(&mut self) -> Result<Option<Vec<u8>>> {
        let mut text = Vec::new();
        let mut scanner = Scanner::default();
        loop {
            let buffer = match self.input.fill_buf() {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                // A compressed file can end early too.
                buffer => buffer.inspect_err(|error| {
                    self.has_ended = error.kind() == std::io::ErrorKind::UnexpectedEof;
                })?,
            };
            if buffer.is_empty() {
                self.has_ended = text.is_empty() || scanner.depth > 0;
                if !text.is_empty() {
                    return Ok(Some(text));
                }
                self.start.line += 1;
                return if self.is_in_array {
                    Err(self.error("unterminated JSON array"))
                } else {
                    Ok(None)
                };
            }

            // Before a value, skip the byte order mark, whitespace and array punctuation.
            let mut from = 0;
            if text.is_empty() {
                let is_first = self.end.line == 1 && self.end.column == 0;
                let bom_len = if is_first && buffer.starts_with(&BYTE_ORDER_MARK) {
                    3
                } else {
                    0
                };
                let is_separator = |byte: &&u8| match byte {
                    b'[' | b']' if self.is_in_array == (**byte == b']') => {
                        self.is_in_array = !self.is_in_array;
                        true
                    }
                    b',' => self.is_in_array,
                    _ => byte.is_ascii_whitespace(),
                };
                from = bom_len + buffer[bom_len..].iter().take_while(is_separator).count();
                self.end = self.end.after(&buffer[bom_len..from]);
                if from < buffer.len() {
                    self.start = self.end;
                }
            }

            let last = buffer[from..]
                .iter()
                .position(|byte| scanner.ends(*byte, self.is_in_array));
            let value = &buffer[from..last.map_or(buffer.len(), |last| from + last + 1)];
            // Growing the text past its limit would double its memory.
            let length = text.len() + value.len();
            if self.is_in_dump {
                if length > DUMP_LINE_MAX {
                    return Err(self.error("a line of a dump can have at most 1 GiB"));
                }
            } else if length > VALUE_MAX {
                return Err(self.error("value is larger than 128 MiB"));
            } else if scanner.commas > ITEMS_MAX {
                return Err(self.error(format!("value has more than {ITEMS_MAX} items")));
            }

            text.extend_from_slice(value);
            self.end = self.end.after(value);
            let used = from + value.len();
            self.input.consume(used);
            if last.is_some() {
                return Ok(Some(text));
            }
        }
    }

    /// Parses the value last returned by [`Values::next_value`]. Errors include the position.
    pub fn parse<T: DeserializeOwned>(&mut self, value: &[u8]) -> Result<T> {
        self.parse_except(value, &[], |parsed, _| Ok(parsed))
    }

    /// Like [`Values::parse`], but leaves the `deferred` fields to `finish`, which gets the names
    /// of those that the value has. They do not count as unknown.
    pub fn parse_except<T: DeserializeOwned, U>(
        &mut self,
        value: &[u8],
        deferred: &[&str],
        finish: impl FnOnce(T, BTreeSet<String>) -> Result<U, String>,
    ) -> Result<U> {
        let text = std::str::from_utf8(value)
            .map_err(|_| self.error("not valid UTF-8; save the file as UTF-8"))?;
        // In an array, the scanner includes the comma that follows a literal or a number.
        let text = text.trim_end().trim_end_matches(',');

        let mut reader = serde_json::Deserializer::from_str(text);
        let mut unknown = BTreeSet::new();
        let mut present = BTreeSet::new();
        let read = serde_ignored::deserialize(&mut reader, |field| {
            let field = field.to_string();
            if deferred.contains(&field.as_str()) {
                present.insert(field);
            } else {
                unknown.insert(field);
            }
        });
        let read = read.and_then(|read| finish(read, present).map_err(serde::de::Error::custom));
        let value =
            read.map_err(|error| self.explain(&error, text, &unknown).with_source(error))?;
        self.unknown_fields.append(&mut unknown);
        Ok(value)
    }

    /// Converts a parse error into one with its position in the file and a hint at the cause.
    fn explain(&self, error: &serde_json::Error, text: &str, unknown: &BTreeSet<String>) -> Error {
        let line = error.line().max(1);
        let column = error.column();
        let what = error.to_string();
        let what = what.split(" at line ").next().unwrap_or_default();

        let near = text
            .lines()
            .nth(line - 1)
            .and_then(|l| l.get(column.saturating_sub(2)..));
        let is_at_token = |name| {
            near.is_some_and(|near| {
                near.trim_start_matches([' ', ':', '-', ',', '['])
                    .starts_with(name)
            })
        };
        let hint = if ["NaN", "nan", "Infinity"].into_iter().any(is_at_token) {
            ": JSON has no NaN or infinity, so omit the field or use null"
        } else if text.contains('\0') {
            ": save the file as UTF-8, or as UTF-16 with a byte order mark"
        } else if !text.starts_with('{') {
            ": expected a JSON object"
        } else {
            ""
        };

        let column_offset = if line == 1 { self.start.column } else { 0 };
        let line = self.start.line + line - 1;
        let column = column_offset + column;
        let names = unknown.iter().cloned().collect::<Vec<_>>().join(", ");
        let names = if names.is_empty() {
            names
        } else {
            format!("; unknown fields: {names}")
        };
        // A line of JSON Lines that is not closed is noticed only where the next one starts.
        let mut lines = text.lines().map(str::trim_end).filter(|l| !l.is_empty());
        let is_unclosed = error.line() > 1
            && matches!(lines.next(), Some(first) if first.starts_with('{') && !first.ends_with('['))
            && matches!(lines.next(), Some(next) if next.starts_with('{'));
        let what = if is_unclosed {
            format!("line {}: the object is not closed", self.start.line)
        } else {
            format!("line {line}: {what} at column {column}{hint}{names}")
        };
        Error::new(ErrorKind::Invalid, what)
    }
}
