//! Arranges tables and labelled values in lines of a given width, without cutting anything.
//!
//! If a table is too wide, its widest column is wrapped. If too little space is left for that, the
//! column moves to a line of its own below each row. An id that fits into a line is not broken.

use textwrap::core::display_width;
use textwrap::{Options, WordSplitter};

/// The spaces between two columns.
const GAP: usize = 2;
/// A column is not wrapped to less than this width, which holds about four words.
const WRAPPED_MIN: usize = 28;
/// A column up to this width, such as a date, stays in the table even beside a long id.
const NARROW_MAX: usize = 12;

/// One column of a table.
pub struct Column {
    title: String,
    cells: Vec<String>,
    width: usize,
    is_below: bool,
}

impl Column {
    pub fn new(title: String, cells: Vec<String>) -> Self {
        let widths = cells.iter().chain([&title]).map(|text| display_width(text));
        Self {
            width: widths.max().unwrap_or(0),
            title,
            cells,
            is_below: false,
        }
    }

    /// The width to which the column can be wrapped.
    fn width_min(&self) -> usize {
        let lines = self.cells.iter().flat_map(|cell| wrap(cell, WRAPPED_MIN));
        lines
            .map(|line| display_width(&line))
            .fold(WRAPPED_MIN, usize::max)
    }
}

/// Returns the lines of a table. With a `width`, leaves out empty columns and fits the others.
pub fn table(mut columns: Vec<Column>, width: Option<usize>) -> Vec<String> {
    if let Some(width) = width {
        let rest = columns.split_off(1).into_iter();
        columns.extend(rest.filter(|column| !column.cells.iter().all(|cell| is_empty(cell))));
        fit(&mut columns, width);
    }
    let (below, beside): (Vec<_>, Vec<_>) = columns.into_iter().partition(|column| column.is_below);

    let titles = beside.iter().map(|column| column.title.to_uppercase());
    let mut lines = vec![line(&beside, titles)];
    for row in 0..beside[0].cells.len() {
        let cells = beside
            .iter()
            .map(|column| wrap(&column.cells[row], column.width));
        let mut cells: Vec<_> = cells.collect();
        if cells[0]
            .iter()
            .any(|id| display_width(id) > beside[0].width)
        {
            for id in cells[0].drain(..) {
                lines.extend(
                    textwrap::wrap(&id, width.unwrap_or(usize::MAX))
                        .into_iter()
                        .map(Into::into),
                );
            }
        }
        for at in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
            let parts = cells
                .iter()
                .map(|cell| cell.get(at).cloned().unwrap_or_default());
            lines.push(line(&beside, parts));
        }

        for Column { title, cells, .. } in &below {
            if !is_empty(&cells[row]) {
                lines.extend(labelled(&format!("  {title}: "), &cells[row], width));
            }
        }
    }
    lines
}

/// Returns the lines of `text`, with `label` before the first and an indentation before the others.
pub fn labelled(label: &str, text: &str, width: Option<usize>) -> Vec<String> {
    let indent = display_width(label);
    let available = width
        .unwrap_or(usize::MAX)
        .saturating_sub(indent)
        .max(NARROW_MAX);
    let lines = text.split('\n').flat_map(|line| wrap(line, available));
    let labels = [label].into_iter().chain(std::iter::repeat(""));
    labels
        .zip(lines)
        .map(|(label, line)| format!("{label:indent$}{line}").trim_end().into())
        .collect()
}

/// Narrows or moves columns until the rest fits into `width`. The first column never moves.
fn fit(columns: &mut [Column], width: usize) {
    loop {
        let beside = columns.iter().filter(|column| !column.is_below);
        let total = beside.map(|column| column.width + GAP).sum::<usize>() - GAP;
        if total <= width {
            return;
        }

        let available = |column: &Column| column.width.saturating_sub(total - width);
        let (first, others) = columns.split_first_mut().expect("a table has a column");
        let others = others.iter_mut().filter(|column| !column.is_below);
        let Some(widest) = others.max_by_key(|column| column.width) else {
            first.width = width;
            return;
        };

        if available(widest) >= widest.width_min() {
            widest.width = available(widest);
        } else if available(first) >= first.width_min()
            || widest.width <= NARROW_MAX && available(first) >= NARROW_MAX
        {
            first.width = available(first);
        } else {
            widest.is_below = true;
        }
    }
}

/// Breaks a line at spaces. Scripts that have no spaces break anywhere.
fn wrap(text: &str, width: usize) -> Vec<String> {
    if display_width(text) <= width {
        return vec![text.into()];
    }
    let options = Options::new(width)
        .word_splitter(WordSplitter::NoHyphenation)
        .break_words(!text.is_ascii());
    textwrap::wrap(text, options)
        .into_iter()
        .map(Into::into)
        .collect()
}

fn line(columns: &[Column], cells: impl Iterator<Item = String>) -> String {
    let mut line = String::new();
    for (column, cell) in columns.iter().zip(cells) {
        line += &cell;
        line += &" ".repeat(column.width.saturating_sub(display_width(&cell)) + GAP);
    }
    line.trim_end().into()
}

fn is_empty(cell: &str) -> bool {
    matches!(cell, "" | "-")
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;

    #[test]
    fn every_combination_of_columns_fits_and_keeps_its_characters() {
        let values = [
            "0.5".into(),
            "2026-12-01".into(),
            "7".repeat(52),
            "123 ".repeat(40),
            "東".repeat(70),
        ];
        for cells in
            (1..=4).flat_map(|count| itertools::repeat_n(&values, count).multi_cartesian_product())
        {
            let columns = cells
                .iter()
                .map(|cell: &&String| Column::new("title".into(), vec![(*cell).clone()]));
            let lines = table(columns.collect(), Some(80));
            assert!(
                lines.iter().all(|line| display_width(line) <= 80),
                "{lines:#?}"
            );

            let shown = lines.concat();
            let given = cells.iter().join("");
            for part in ["0.5", &values[1], &values[2], "123", "東"] {
                assert_eq!(
                    shown.matches(part).count(),
                    given.matches(part).count(),
                    "{lines:#?}"
                );
            }
        }
    }
}
