//! Splits a table into rows, which are numbered as in a spreadsheet.

use csv::{ByteRecord, Reader, ReaderBuilder};
use itertools::Itertools;

use super::cells::Column;

/// The most rows of a table, as in Excel.
const ROWS_MAX: usize = 1 << 20;
/// The most cells of a row, as in Excel.
const CELLS_MAX: usize = 1 << 14;

pub fn is_blank(cell: &[u8]) -> bool {
    String::from_utf8_lossy(cell).trim().is_empty()
}

/// Fails if a row has too many cells. Parsing it would take many times its size in memory.
pub fn check_width(content: &[u8], delimiter: u8) -> Result<(), String> {
    let mut row = 1;
    let mut cells = 1;
    // A quote opens a cell only at its start. Two in a row close it, and open it again.
    let mut is_quoted = false;
    let mut may_open = true;
    for (at, &byte) in content.iter().enumerate() {
        match byte {
            b'"' if is_quoted || may_open => is_quoted = !is_quoted,
            _ if is_quoted => {}
            b'\r' | b'\n' => {
                row += usize::from(!content[..=at].ends_with(b"\r\n"));
                (cells, may_open) = (1, true);
            }
            _ if byte == delimiter => (cells, may_open) = (cells + 1, true),
            _ => may_open = false,
        }
        if cells > CELLS_MAX {
            return Err(format!(
                "row {row}: a row can have at most {CELLS_MAX} cells"
            ));
        }
    }
    Ok(())
}

pub struct Row<'a> {
    pub number: usize,
    pub cells: ByteRecord,
    /// The table from the start of this row on.
    source: &'a [u8],
}

impl Row<'_> {
    /// Reads the cells as the names of columns.
    pub fn columns(&self) -> impl Iterator<Item = Option<Column>> {
        Column::named(self.cells.iter().map(String::from_utf8_lossy)).into_iter()
    }

    pub fn is_header(&self) -> bool {
        self.columns().contains(&Some(Column::Pattern)) && self.columns().flatten().count() > 1
    }

    /// Returns the name of a column of this header, or else its number.
    pub fn name(&self, index: usize) -> String {
        match self.cells.get(index) {
            Some(name) if !is_blank(name) => String::from_utf8_lossy(name).trim().into(),
            _ => format!("#{}", index + 1),
        }
    }

    pub fn error(&self, header: &Self, index: usize, why: &str) -> String {
        format!("row {}, column {}: {why}", self.number, header.name(index))
    }

    /// Fails if the cells may not be those that were meant. The parser accepts any input, so a
    /// stray quote would vanish, or swallow the following rows.
    pub fn check(&self, header: &Self) -> Result<(), String> {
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
pub struct Rows<'a> {
    content: &'a [u8],
    reader: Reader<&'a [u8]>,
    /// The number of the last row.
    number: usize,
}

impl<'a> Rows<'a> {
    pub fn new(content: &'a [u8], delimiter: u8) -> Self {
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
