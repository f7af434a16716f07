//! Reads the column of episodes: ids with separators, lists, and objects as programs print them.
//!
//! `{x}` is either PostgreSQL's list of one id, or an id in braces, as Windows writes a GUID. One
//! episode must not get two ids, so the whole column decides: see [`Braces`].

use consilience::EpisodeId;
use itertools::Itertools;

use super::cells::{decimal, intact_id, rejection};
use super::lists;

/// Why an id that was kept may not be the one that was meant. Continues a sentence about the cell.
pub type Doubt = &'static str;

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
    let id = text.strip_prefix('{')?.strip_suffix('}')?;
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
pub fn read(cell: &str, braces: Braces) -> Result<(Vec<String>, Option<Doubt>), String> {
    let (ids, doubt) = read_ids(cell, braces)?;
    ids.iter().try_for_each(|id| check(id))?;
    Ok((ids, doubt))
}

fn check(id: &str) -> Result<(), String> {
    EpisodeId::new(intact_id(id)?).map_err(|error| error.to_string())?;
    Ok(())
}

fn read_ids(cell: &str, braces: Braces) -> Result<(Vec<String>, Option<Doubt>), String> {
    let inner = cell
        .strip_prefix('{')
        .and_then(|rest| rest.strip_suffix('}'));
    let is_placeholder = inner.and_then(in_braces).is_some();
    if braces == Braces::Kept && in_braces(cell).is_some() || is_placeholder {
        return Ok((vec![cell.into()], None));
    }

    if let Some(items) = lists::read(cell).map_err(|why| rejection(cell, why))? {
        let doubt = match in_braces(cell) {
            Some(id) if is_upper_case_guid(id) => Some(LOST_BRACES),
            _ => (cell == "[object Object]").then_some(PRINTED),
        };
        return Ok((items.into_iter().map(listed_id).try_collect()?, doubt));
    }

    // What cannot be unwrapped into valid ids is kept, because stores already cite it in that form.
    let printed = lists::in_printed_object(cell);
    if let Some(Ok(Some(items))) = printed.map(lists::read)
        && let Ok(ids) = items
            .into_iter()
            .map(listed_id)
            .try_collect::<_, Vec<_>, _>()
        && ids.iter().all(|id| check(id).is_ok())
    {
        return Ok((ids, None));
    }

    let mut doubt = printed.map(|_| PRINTED);
    let mut ids = separated_ids(cell)?;
    for id in ids.iter_mut().filter(|_| printed.is_none()) {
        let unbraced = in_braces(id).filter(|_| braces == Braces::OfList);
        if let Some(inner) = lists::in_printed_scalar(id).filter(|inner| check(inner).is_ok()) {
            *id = inner;
        } else if let Some(inner) = unbraced.map(str::trim).filter(|inner| check(inner).is_ok()) {
            *id = inner.into();
            doubt = Some(LOST_BRACES);
        }
        doubt = doubt.or(doubt_about(id));
    }
    Ok((ids, doubt))
}

const LOST_BRACES: Doubt =
    "has lost its braces, because other cells of the column are lists in braces";
const PRINTED: Doubt = "looks like a printed object, and was kept as it is: export a JSON array";

/// Finds what a program leaves of a value that is not the id.
pub fn doubt_about(id: &str) -> Option<Doubt> {
    let call = id
        .split_once('(')
        .filter(|(name, _)| !name.is_empty() && !name.contains(' '));
    let is_object = id.starts_with('<') && id.contains(" at 0x")
        || id.contains("dtype:")
        || id.starts_with("b'") && id.ends_with('\'')
        || matches!(call, Some((_, rest)) if rest.starts_with('\'') || !rest.contains(')'));
    if is_whole_float(id) {
        Some("may be an integer that has become a float, and was kept as it is")
    } else if lists::MISSING_VALUES.contains(&id) || ["NaT", "\\N"].contains(&id) {
        Some("may stand for a missing value, and was kept as an id")
    } else {
        is_object.then_some(PRINTED)
    }
}

/// This is what pandas makes of integers beside a gap.
fn is_whole_float(text: &str) -> bool {
    text.contains('.') && matches!(decimal(text), Some(number) if number.fract() == 0.0)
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
