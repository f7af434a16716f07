//! Converts CSV and TSV files of observations to the JSON lines that the library loads.
//!
//! The header identifies the delimiter. The whole table is converted before anything is loaded.
//! Rows are numbered as in a spreadsheet, and each observation goes on the line with the number of
//! its first row, so that the library's errors also point into the table.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Cursor, Read};

use consilience_memory::support::text::{bytes, unknown_fields_warning};
use itertools::Itertools;
use serde_json::{Value, json};

use super::cells::{self, Column};
use super::episodes::{self, Braces};
use super::rows::{Row, Rows, check_width, is_blank};
use crate::failure::{Code, Failure, Result, require};
use crate::ui::terminal::say;

/// The most bytes of a table. It is held in memory, because any two rows can belong together.
const BYTES_MAX: u64 = 256_000_000;
/// The header is sought in this many bytes, which leaves room for any title.
const HEADER_BYTES: usize = 64 * 1024;
const DELIMITERS: [u8; 4] = *b",;\t|";
/// A missing value in the default format of PostgreSQL's `COPY`, which has tabs.
const NULL: &str = "\\N";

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
    check_width(&content, delimiter).map_err(invalid)?;
    let lines = convert(&content, delimiter).map_err(invalid)?;
    Ok(Box::new(Cursor::new(lines)))
}

/// Returns the first byte that cannot precede the first object of a JSON file.
fn first_token(content: &[u8]) -> Option<u8> {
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
    if let Some((_, delimiter)) = headers.min() {
        return Ok(delimiter);
    }

    let has_other_columns = DELIMITERS.into_iter().any(|delimiter| {
        let first = Rows::new(start, delimiter).next();
        first.is_some_and(|row| row.columns().flatten().any(|it| it != Column::Pattern))
    });
    let columns = "the columns pattern and text, or pattern, episodes and confidence";
    Err(if has_other_columns {
        format!("row 1: no column is named pattern. A table needs {columns}")
    } else {
        format!(
            "line 1: expected a JSON object, or a table with {columns}, in UTF-8 or in UTF-16 \
             with a byte order mark: save a spreadsheet as CSV, and unpack an archive"
        )
    })
}

fn convert(content: &[u8], delimiter: u8) -> Result<String, String> {
    let mut rows = Rows::new(content, delimiter);
    let header = read_header(&mut rows)?;
    let columns = header.columns().collect_vec();
    let reader = CellReader::new(&header, content, delimiter);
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
                Some(column) => {
                    unpadded(cell, &header.cells[index])
                        .and_then(|cell| reader.read(column, cell, &mut new))
                        .map_err(|why| row.error(&header, index, &why))?;
                }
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

/// Skips the title, and returns the header. Fails if a skipped row has the cells of an observation,
/// as happens when a spreadsheet sorts its header along with the other rows.
fn read_header<'a>(rows: &mut Rows<'a>) -> Result<Row<'a>, String> {
    let mut above = Vec::new();
    let header = loop {
        match rows.next().ok_or("the header is too long")? {
            row if row.is_header() => break row,
            row => above.push(row),
        }
    };

    for row in above {
        let cells = header.columns().zip(&row.cells);
        let filled = cells.filter_map(|(column, cell)| column.filter(|_| !is_blank(cell)));
        let filled = filled.collect_vec();
        let has = |column| filled.contains(&column);
        if has(Column::Pattern) && (has(Column::Text) || has(Column::Confidence)) {
            return Err(format!(
                "row {} is above the header in row {}, but may be an observation: move it below \
                 the header, or delete it",
                row.number, header.number
            ));
        }
    }
    Ok(header)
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

/// Reads the cells of one table.
struct CellReader {
    is_tsv: bool,
    braces: Braces,
}

impl CellReader {
    fn new(header: &Row, content: &[u8], delimiter: u8) -> Self {
        let mut braces = Braces::ProbablyOfList;
        if let Some(index) = header
            .columns()
            .position(|each| each == Some(Column::Episodes))
        {
            let rows = Rows::new(content, delimiter).filter(|row| row.number > header.number);
            let cell = |row: Row| Some(String::from_utf8_lossy(row.cells.get(index)?).into_owned());
            braces = Braces::of_column(rows.filter_map(cell));
        }
        Self {
            is_tsv: delimiter == b'\t',
            braces,
        }
    }

    /// Adds a cell to `observation`.
    fn read(
        &self,
        column: Column,
        cell: &[u8],
        observation: &mut Observation,
    ) -> Result<(), String> {
        let cell = str::from_utf8(cell).or(Err("not valid UTF-8; save the file as CSV UTF-8"))?;
        if column == Column::Episodes {
            let ids = episodes::read(cell.trim(), self.braces)?;
            observation.episodes = ids.into_iter().map(Value::from).collect();
            return Ok(());
        }
        if self.is_tsv && cell == NULL && !matches!(column, Column::Space | Column::Pattern) {
            return Ok(());
        }

        let value = cells::parse(column, cell)?;
        if !value.is_null() {
            observation.fields.insert(column, value.to_string());
        }
        Ok(())
    }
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
