//! Converts CSV and TSV files of observations to the JSON lines that the library loads.
//!
//! The header identifies the delimiter. The whole table is converted before anything is loaded.
//! Rows are numbered as in a spreadsheet, and each observation goes on the line with the number of
//! its first row, so that the library's errors also point into the table.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Cursor, Read};

use consilience_memory::support::text::{bytes, unknown_fields_warning};
use csv::{ByteRecord, Reader, ReaderBuilder};
use itertools::Itertools;
use serde_json::{Value, json};

use super::cells::{self, Column};
use crate::failure::{Code, Failure, Result, require};
use crate::ui::terminal::say;

/// The most bytes of a table. It is held in memory, because any two rows can belong together.
const BYTES_MAX: u64 = 256_000_000;
/// The most rows of a table, as in Excel.
const ROWS_MAX: usize = 1 << 20;
/// The header is sought in this many bytes, which leaves room for any title.
const HEADER_BYTES: usize = 64 * 1024;
const DELIMITERS: [u8; 4] = *b",;\t|";
pub const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Converts `input` if it is a table, and passes JSON through.
pub fn into_json(mut input: Box<dyn BufRead>) -> Result<Box<dyn BufRead>> {
    if first_token(input.fill_buf()?) == Some(b'{') {
        return Ok(input);
    }

    let mut content = Vec::new();
    input
        .by_ref()
        .take(HEADER_BYTES as u64)
        .read_to_end(&mut content)?;
    if matches!(first_token(&content), None | Some(b'{')) {
        return Ok(Box::new(Cursor::new(content).chain(input)));
    }
    let invalid = |why: String| Failure::new(Code::Invalid, why);
    let delimiter = find_delimiter(&content).map_err(invalid)?;

    input.take(BYTES_MAX).read_to_end(&mut content)?;
    let why = format!("a table can have at most {}: split it", bytes(BYTES_MAX));
    require(content.len() as u64 <= BYTES_MAX, Code::Invalid, why)?;
    let lines = convert(Rows::new(&content, delimiter)).map_err(invalid)?;
    Ok(Box::new(Cursor::new(lines)))
}

/// Whether the start of a file has the header of a table of observations.
pub fn has_header(start: &[u8]) -> bool {
    first_token(start) != Some(b'{')
        && find_delimiter(&start[..start.len().min(HEADER_BYTES)]).is_ok()
}

/// Returns the first byte that cannot precede the first object of a JSON file.
fn first_token(content: &[u8]) -> Option<u8> {
    let content = content.strip_prefix(BYTE_ORDER_MARK).unwrap_or(content);
    content
        .iter()
        .copied()
        .find(|byte| !byte.is_ascii_whitespace() && !b"[],".contains(byte))
}

/// Returns the delimiter that yields the earliest header.
fn find_delimiter(start: &[u8]) -> Result<u8, String> {
    let headers = DELIMITERS.into_iter().filter_map(|delimiter| {
        let header = Rows::new(start, delimiter).find(Row::is_header)?;
        Some((header.number, delimiter))
    });
    let (_, delimiter) = headers.min().ok_or(
        "line 1: expected a JSON object, or a table with the columns pattern and text, or \
         pattern, episodes and confidence",
    )?;
    Ok(delimiter)
}

fn convert(mut rows: Rows<'_>) -> Result<String, String> {
    let header = read_header(&mut rows)?;
    let columns = header.columns().collect_vec();
    let mut seen = BTreeSet::new();
    if let Some(twice) = columns
        .iter()
        .flatten()
        .find(|column| !seen.insert(**column))
    {
        return Err(format!(
            "row {}: two columns are named {}",
            header.number,
            twice.name()
        ));
    }
    header.check(&header)?;

    let mut observations = Vec::<Observation>::new();
    let mut latest = BTreeMap::<_, usize>::new();
    let mut ignored = BTreeSet::new();
    for row in rows.filter(|row| !row.cells.iter().all(is_blank)) {
        // Files that were joined repeat their header.
        if row.is_header() && row.columns().eq(header.columns()) {
            continue;
        }
        row.check(&header)?;
        let mut new = Observation {
            row: row.number,
            ..Observation::default()
        };
        for (index, cell) in row
            .cells
            .iter()
            .enumerate()
            .filter(|(_, cell)| !is_blank(cell))
        {
            match columns[index] {
                Some(column) => unpadded(cell, &header.cells[index])
                    .and_then(|cell| new.set(column, cell))
                    .map_err(|why| row.error(&header, index, &why))?,
                None => _ = ignored.insert(header.name(index)),
            }
        }

        let key = [Column::Space, Column::Pattern].map(|column| new.fields.get(&column).cloned());
        match latest.get(&key) {
            Some(&index) if observations[index].agrees_with(&new) => observations[index].add(new),
            _ => {
                latest.insert(key, observations.len());
                observations.push(new);
            }
        }
    }
    if let Some(warning) = unknown_fields_warning(&ignored) {
        say!("{warning}");
    }

    let mut lines = String::new();
    let mut line = 1;
    for observation in observations {
        observation.check_complete(&seen)?;
        lines += &"\n".repeat(observation.row - line);
        lines += &observation.to_json();
        line = observation.row;
    }
    Ok(lines)
}

/// Skips the title, and returns the header.
fn read_header<'a>(rows: &mut Rows<'a>) -> Result<Row<'a>, String> {
    let mut has_table_above = false;
    for row in rows {
        if row.is_header() {
            if has_table_above {
                say!(
                    "warning: the rows above the header in row {} were skipped",
                    row.number
                );
            }
            return Ok(row);
        }
        has_table_above |= row.cells.iter().filter(|cell| !is_blank(cell)).count() > 1;
    }
    Err("the header is too long".into())
}

/// Drops the spaces after the delimiter, if the column's `title` shows that they are padding.
fn unpadded<'a>(cell: &'a [u8], title: &[u8]) -> Result<&'a [u8], String> {
    if !title.starts_with(b" ") || !cell.starts_with(b" ") {
        return Ok(cell);
    }
    match cell.trim_ascii_start() {
        [b'"', ..] => Err("remove the space before the opening quote".into()),
        cell => Ok(cell),
    }
}

fn is_blank(cell: &[u8]) -> bool {
    String::from_utf8_lossy(cell).trim().is_empty()
}

/// Successive rows of one pattern that do not contradict each other.
#[derive(Default)]
struct Observation {
    /// The number of the first row.
    row: usize,
    episodes: Vec<Value>,
    /// The other cells, as JSON.
    fields: BTreeMap<Column, String>,
}

impl Observation {
    fn set(&mut self, column: Column, cell: &[u8]) -> Result<(), String> {
        let cell =
            str::from_utf8(cell).map_err(|_| "not valid UTF-8; save the file as CSV UTF-8")?;
        match (column, cells::parse(column, cell)?) {
            (Column::Episodes, Value::Array(episodes)) => self.episodes = episodes,
            (_, Value::Null) => {}
            (_, value) => _ = self.fields.insert(column, value.to_string()),
        }
        Ok(())
    }

    fn agrees_with(&self, other: &Self) -> bool {
        let mut fields = other.fields.iter();
        fields.all(|(column, value)| self.fields.get(column).unwrap_or(value) == value)
    }

    fn add(&mut self, other: Self) {
        self.episodes.extend(other.episodes);
        self.fields.extend(other.fields);
    }

    /// Names a missing cell. An empty cell of episodes is an empty list, but the column must exist.
    fn check_complete(&self, columns: &BTreeSet<Column>) -> Result<(), String> {
        let has_episodes = columns.contains(&Column::Episodes);
        let has = |column| self.fields.contains_key(&column);
        let problem = if !has(Column::Pattern) {
            "pattern: the cell is empty"
        } else if has(Column::Text) || has_episodes && has(Column::Confidence) {
            return Ok(());
        } else if has_episodes {
            "confidence: a pattern without a text needs a value"
        } else if columns.contains(&Column::Text) {
            "text: a new pattern, or a row that contradicts an earlier one, needs a value"
        } else {
            "episodes: a pattern without a text needs this column"
        };
        Err(format!("row {}, column {problem}", self.row))
    }

    fn to_json(&self) -> String {
        let fields = self.fields.iter();
        let fields = fields
            .map(|(column, value)| format!("\"{}\":{value}", column.name()))
            .join(",");
        format!("{{{fields},\"episodes\":{}}}", json!(self.episodes))
    }
}

struct Row<'a> {
    number: usize,
    cells: ByteRecord,
    /// The table from the start of this row on.
    source: &'a [u8],
}

impl Row<'_> {
    /// Reads the cells as the names of columns.
    fn columns(&self) -> impl Iterator<Item = Option<Column>> {
        Column::named(self.cells.iter().map(String::from_utf8_lossy)).into_iter()
    }

    fn is_header(&self) -> bool {
        self.columns().contains(&Some(Column::Pattern)) && self.columns().flatten().count() > 1
    }

    /// Returns the name of a column of this header, or else its number.
    fn name(&self, index: usize) -> String {
        match self.cells.get(index) {
            Some(name) if !is_blank(name) => String::from_utf8_lossy(name).trim().into(),
            _ => format!("#{}", index + 1),
        }
    }

    fn error(&self, header: &Self, index: usize, why: &str) -> String {
        format!("row {}, column {}: {why}", self.number, header.name(index))
    }

    /// Fails if the cells may not be those that were meant. The parser accepts any input, so a
    /// stray quote would vanish, or swallow the following rows.
    fn check(&self, header: &Self) -> Result<(), String> {
        if self.number > ROWS_MAX {
            return Err(format!(
                "a table can have at most {ROWS_MAX} rows: split it"
            ));
        }
        if self.cells.len() > header.cells.len() {
            let why = "the row has more cells than the header: put quotes around a cell that \
                       contains the delimiter, such as \"0,8\"";
            return Err(self.error(header, header.cells.len(), why));
        }

        let is_all_names = self.columns().all(|column| column.is_some());
        if self.is_header() && is_all_names && !self.columns().eq(header.columns()) {
            return Err(format!(
                "row {}: a second header has other columns: load the tables separately",
                self.number
            ));
        }

        let mut rest = self.source;
        let mut is_at_end = false;
        for (index, cell) in self.cells.iter().enumerate() {
            let mut length = cell.len();
            if rest.starts_with(b"\"") {
                let doubled = cell
                    .split(|byte| *byte == b'"')
                    .collect_vec()
                    .join(&b"\"\""[..]);
                length = doubled.len() + 2;
                if !rest[1..].starts_with(&doubled) || rest.get(length - 1) != Some(&b'"') {
                    let why = "a cell that starts with a quote must end with one, and double \
                               those within it";
                    return Err(self.error(header, index, why));
                }
            }
            is_at_end = rest.len() <= length;
            rest = rest.get(length + 1..).unwrap_or_default();
        }

        // Half a character of UTF-16 is decoded as a replacement character.
        let is_short =
            self.cells.len() < header.cells.len() || self.source.ends_with("\u{fffd}".as_bytes());
        if is_at_end && is_short {
            let why = "the file seems to be cut off here: if it is complete, add a line break";
            return Err(self.error(header, self.cells.len() - 1, why));
        }
        Ok(())
    }
}

/// The rows of a table, except for empty lines.
struct Rows<'a> {
    content: &'a [u8],
    reader: Reader<&'a [u8]>,
    /// The number of the last row.
    number: usize,
}

impl<'a> Rows<'a> {
    fn new(content: &'a [u8], delimiter: u8) -> Self {
        let content = content.strip_prefix(BYTE_ORDER_MARK).unwrap_or(content);
        let reader = ReaderBuilder::new()
            .delimiter(delimiter)
            .has_headers(false)
            .flexible(true)
            .from_reader(content);
        Self {
            content,
            reader,
            number: 0,
        }
    }
}

impl<'a> Iterator for Rows<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Row<'a>> {
        let mut start = usize::try_from(self.reader.position().byte()).expect("it is in a slice");
        let mut cells = ByteRecord::new();
        let has_row = self.reader.read_byte_record(&mut cells);
        if !has_row.expect("a flexible reader of a slice cannot fail") {
            return None;
        }

        // The parser skips empty lines, but a spreadsheet numbers them.
        while let Some(b'\r' | b'\n') = self.content.get(start) {
            start += 1;
            self.number += usize::from(!self.content[..start].ends_with(b"\r\n"));
        }
        self.number += 1;
        Some(Row {
            number: self.number,
            cells,
            source: &self.content[start..],
        })
    }
}
