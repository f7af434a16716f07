//! Reads the column of episodes: ids with separators, lists, and objects as programs print them.
//!
//! `{x}` is either PostgreSQL's list of one id, or an id in braces, as Windows writes a GUID. One
//! episode must not get two ids, so the whole column decides: see [`Braces`].

use consilience::EpisodeId;
use consilience_memory::support::text::preview;
use itertools::Itertools;
use serde_json::json;

use super::cells::{PRINTED, decimal, intact_id, is_whole_float, misprint, rejection};
use super::lists;

/// What braces around a single id mean in a column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Braces {
    /// They are part of the id.
    Kept,
    /// They make a list, because a cell of the column is clearly one.
    OfList,
    /// They make a list, although no cell shows that.
    ProbablyOfList,
}

impl Braces {
    /// Decides by all cells of a column.
    pub fn of_column(cells: impl Iterator<Item = impl AsRef<str>>) -> Self {
        let mut braces = Self::ProbablyOfList;
        for cell in cells {
            let cell = cell.as_ref().trim();
            if let Some(id) = in_braces(cell) {
                // PostgreSQL prints a UUID in lower case.
                if is_upper_case_guid(id) {
                    braces = Self::Kept;
                }
            } else if cell.contains('{') {
                let ids = match lists::read(cell) {
                    Ok(Some(_)) if cell.starts_with('{') => return Self::OfList,
                    Ok(Some(items)) => items.into_iter().map(|item| item.text).collect(),
                    Ok(None) => separated_ids(cell).unwrap_or_default(),
                    Err(_) => Vec::new(),
                };
                if ids.iter().any(|id| in_braces(id).is_some()) {
                    braces = Self::Kept;
                }
            }
        }
        braces
    }
}

/// Returns the id in a text such as `{id}`, which has nothing else of a list.
fn in_braces(text: &str) -> Option<&str> {
    let id = text.strip_circumfix('{', '}')?;
    let is_plain = !id.trim().is_empty() && !id.contains(['{', '}', ',', ';', '\n', '"', '\'']);
    is_plain.then_some(id)
}

fn is_upper_case_guid(id: &str) -> bool {
    let is_digit = |c: char| c == '-' || c.is_ascii_digit() || ('A'..='F').contains(&c);
    id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && id.chars().all(is_digit)
        && id.contains(|c: char| c.is_ascii_uppercase())
}

/// Returns the ids in a trimmed cell.
pub fn read(cell: &str, braces: Braces) -> Result<Vec<String>, String> {
    let ids = read_ids(cell, braces)?;
    ids.iter().try_for_each(|id| check(id))?;
    Ok(ids)
}

fn check(id: &str) -> Result<(), String> {
    EpisodeId::new(intact_id(id)?).map_err(|error| error.to_string())?;
    Ok(())
}

fn read_ids(cell: &str, braces: Braces) -> Result<Vec<String>, String> {
    let inner = cell
        .strip_prefix('{')
        .and_then(|rest| rest.strip_suffix('}'));
    let is_placeholder = inner.and_then(in_braces).is_some();
    if braces == Braces::Kept && in_braces(cell).is_some() || is_placeholder {
        return Ok(vec![cell.into()]);
    }

    if let Some(items) = lists::read(cell).map_err(|why| rejection(cell, why))? {
        return match in_braces(cell) {
            Some(id) if is_upper_case_guid(id) => Err(doubt(cell, LOST_BRACES)),
            _ if cell == "[object Object]" => Err(doubt(cell, PRINTED)),
            _ => items.into_iter().map(listed_id).collect(),
        };
    }

    if let Some(printed) = lists::in_printed_object(cell) {
        let Ok(Some(items)) = lists::read(printed) else {
            return Err(doubt(cell, PRINTED));
        };
        return items.into_iter().map(listed_id).collect();
    }

    let unwrap = |id: String| {
        if let Some(inner) = lists::in_printed_scalar(&id) {
            Ok(inner)
        } else if braces == Braces::OfList && in_braces(&id).is_some() {
            Err(doubt(&id, LOST_BRACES))
        } else if let Some(why) = misprint(intact_id(&id)?) {
            Err(doubt(&id, why))
        } else {
            Ok(id)
        }
    };
    separated_ids(cell)?.into_iter().map(unwrap).collect()
}

const LOST_BRACES: &str =
    "may be a list like other cells of the column, or an id with braces: remove the braces";

/// Returns the error for an id that may not be the one that was meant.
fn doubt(id: &str, why: &str) -> String {
    let as_list = json!([preview(id)]);
    rejection(id, &format!("{why}, or write {as_list} if it is the id"))
}

/// Fails for an item without quotes that is probably not the id.
fn listed_id(item: lists::Item) -> Result<String, String> {
    let lists::Item { text, is_quoted } = item;
    if !is_quoted && is_whole_float(&text) {
        return Err(rejection(
            &text,
            "may be an integer that has become a float: put the id in quotes",
        ));
    }
    if !is_quoted && text.contains(';') {
        let why = "is ambiguous, because it may be several ids: use commas, or put it in quotes";
        return Err(rejection(&text, why));
    }
    Ok(text)
}

/// Reads ids without brackets around them.
fn separated_ids(cell: &str) -> Result<Vec<String>, String> {
    let has_thousands = cell.split(',').skip(1).all(|digits| digits.len() == 3)
        && cell
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b',');
    if cell.contains(',') && (has_thousands || decimal(cell).is_some()) {
        let why = "is ambiguous, because it may be one number or two ids: remove the comma, or \
                   put a space after it";
        return Err(rejection(cell, why));
    }

    let ids = cell.split([',', ';', '\n']).map(str::trim);
    let ids = ids.filter(|id| !id.is_empty()).collect_vec();
    if lists::is_broken(&ids) {
        return Err(rejection(
            cell,
            "is part of a list, or a list in an unknown form: write it as a JSON array",
        ));
    }
    Ok(ids.into_iter().map(Into::into).collect())
}
