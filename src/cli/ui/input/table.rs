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
use super::rows::{BYTE_ORDER_MARK, Row, Rows, check_width, is_blank};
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

fn convert(content: &[u8], delimiter: u8) -> Result<String, String> {
    let mut rows = Rows::new(content, delimiter);
    let header = read_header(&mut rows)?;
    let mut columns = header.columns().collect_vec();
    let mut reader = CellReader::new(&header, &mut columns, content, delimiter);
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
                    let place = |why: &str| row.error(&header, index, why);
                    let cell = unpadded(cell, &header.cells[index]);
                    reader.read(column, cell, &place, &mut new)?;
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
    for mut observation in observations {
        reader.complete(&mut observation, &seen)?;
        lines += &"\n".repeat(observation.row - line);
        lines += &observation.to_json();
        line = observation.row;
    }
    reader.print_warnings();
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

/// Reads the cells of one table, and collects the warnings about them.
struct CellReader {
    is_tsv: bool,
    braces: Braces,
    /// Whether the episodes are in a column that such a table may use for something else, so that
    /// it must not fail a row that has a text.
    are_episodes_optional: bool,
    /// For each kind of warning, its text for the first cell, and the number of cells.
    warnings: BTreeMap<&'static str, (String, usize)>,
}

impl CellReader {
    /// Also removes all but the first column of optional episodes from `columns`.
    fn new(header: &Row, columns: &mut [Option<Column>], content: &[u8], delimiter: u8) -> Self {
        let find = |column| columns.iter().position(|each| *each == Some(column));
        let is_alias =
            |column: Column| find(column).is_some_and(|at| column.is_alias(&header.name(at)));
        let are_episodes_optional = is_alias(Column::Episodes) && !is_alias(Column::Pattern);

        let mut braces = Braces::ProbablyOfList;
        if let Some(index) = find(Column::Episodes) {
            let rows = Rows::new(content, delimiter).filter(|row| row.number > header.number);
            let cell = |row: Row| Some(String::from_utf8_lossy(row.cells.get(index)?).into_owned());
            braces = Braces::of_column(rows.filter_map(cell));
            for column in &mut columns[index + 1..] {
                column.take_if(|column| are_episodes_optional && *column == Column::Episodes);
            }
        }
        Self {
            is_tsv: delimiter == b'\t',
            braces,
            are_episodes_optional,
            warnings: BTreeMap::new(),
        }
    }

    /// Adds a cell to `observation`. `place` puts the row and the column before a message.
    fn read(
        &mut self,
        column: Column,
        cell: Result<&[u8], String>,
        place: &dyn Fn(&str) -> String,
        observation: &mut Observation,
    ) -> Result<(), String> {
        let not_text = |_| "not valid UTF-8; save the file as CSV UTF-8".into();
        let cell = cell.and_then(|cell| str::from_utf8(cell).map_err(not_text));
        let result = cell.and_then(|cell| {
            if let Some(doubt) = self.set(column, cell, observation)? {
                self.warn(doubt, || place(&cells::rejection(cell.trim(), doubt)));
            }
            Ok(())
        });
        match result {
            Err(why) if column == Column::Episodes && self.are_episodes_optional => {
                observation.skipped_episodes = Some(place(&why));
                Ok(())
            }
            result => result.map_err(|why| place(&why)),
        }
    }

    fn set(
        &self,
        column: Column,
        cell: &str,
        observation: &mut Observation,
    ) -> Result<Option<episodes::Doubt>, String> {
        if column == Column::Episodes {
            let (ids, doubt) = episodes::read(cell.trim(), self.braces)?;
            observation.episodes = ids.into_iter().map(Value::from).collect();
            return Ok(doubt);
        }
        if self.is_tsv && cell == NULL && !matches!(column, Column::Space | Column::Pattern) {
            observation.has_null_text |= column == Column::Text;
            return Ok(None);
        }

        let value = cells::parse(column, cell)?;
        if !value.is_null() {
            observation.fields.insert(column, value.to_string());
        }
        Ok(episodes::doubt_about(cell.trim())
            .filter(|_| matches!(column, Column::Space | Column::Pattern)))
    }

    /// Checks that an observation has what it needs, given the `columns` of its table.
    fn complete(
        &mut self,
        observation: &mut Observation,
        columns: &BTreeSet<Column>,
    ) -> Result<(), String> {
        let needs_text =
            observation.skipped_episodes.is_some() || observation.check_complete(columns).is_err();
        if needs_text
            && observation.has_null_text
            && !observation.fields.contains_key(&Column::Text)
        {
            observation
                .fields
                .insert(Column::Text, json!(NULL).to_string());
            let why = "was kept as the text, because the pattern needs one";
            self.warn(why, || {
                format!("row {}, column text: {NULL} {why}", observation.row)
            });
        }

        if let Some(error) = observation.skipped_episodes.take() {
            if !observation.fields.contains_key(&Column::Text) {
                return Err(error);
            }
            self.warn("skipped", || format!("{error}. The cell was skipped"));
        }
        observation.check_complete(columns)
    }

    fn warn(&mut self, kind: &'static str, text: impl FnOnce() -> String) {
        self.warnings.entry(kind).or_insert_with(|| (text(), 0)).1 += 1;
    }

    fn print_warnings(&self) {
        for (text, count) in self.warnings.values() {
            match count {
                1 => say!("warning: {text}"),
                _ => say!("warning: {text} (such cells: {count})"),
            }
        }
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
    /// Why a cell of optional episodes was skipped.
    skipped_episodes: Option<String>,
    /// Whether a cell of texts was [`NULL`].
    has_null_text: bool,
}

impl Observation {
    fn agrees_with(&self, other: &Self) -> bool {
        let mut fields = other.fields.iter();
        fields.all(|(column, value)| self.fields.get(column).unwrap_or(value) == value)
    }

    fn add(&mut self, other: Self) {
        self.episodes.extend(other.episodes);
        self.fields.extend(other.fields);
        self.skipped_episodes = self.skipped_episodes.take().or(other.skipped_episodes);
        self.has_null_text |= other.has_null_text;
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
