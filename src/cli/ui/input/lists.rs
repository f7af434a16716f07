//! Reads a list in one cell, as JSON, Python, numpy, PostgreSQL and DuckDB write it.
//!
//! A cell is a list only if one matching pair of brackets encloses it. Commas separate the items.
//! So do spaces, after a quoted item and between numbers, because numpy writes no commas. A list
//! that has lost anything is an error.

/// An item of a list, without its quotes and escapes.
pub struct Item {
    pub text: String,
    pub is_quoted: bool,
}

/// The reason why a list is invalid, worded to continue a sentence about the cell.
type Problem = &'static str;

const BRACKETS: [(char, char); 3] = [('[', ']'), ('{', '}'), ('(', ')')];
/// Python's empty sets, and the missing list in PostgreSQL's text format.
const EMPTY_LISTS: [&str; 3] = ["set()", "frozenset()", "\\N"];
pub const MISSING_VALUES: [&str; 6] = ["NULL", "null", "None", "nan", "NaN", "<NA>"];
/// The collections that Python prints as a call whose first argument is a list.
const COLLECTIONS: [&str; 5] = ["array", "Index", "deque", "dict_keys", "dict_values"];
/// The types of ids that Python prints as a call with a quoted argument.
const SCALARS: [&str; 3] = ["UUID", "ObjectId", "Decimal"];
const MALFORMED: Problem = "is not a valid list: write it as a JSON array";

/// Returns the items of a trimmed cell, or `None` if it is not a list.
pub fn read(cell: &str) -> Result<Option<Vec<Item>>, Problem> {
    if EMPTY_LISTS.contains(&cell) {
        return Ok(Some(Vec::new()));
    }
    let frozen = cell
        .strip_prefix("frozenset(")
        .and_then(|rest| rest.strip_suffix(')'));
    let cell = frozen.unwrap_or(cell);
    let encloses = |(open, close): &(char, char)| cell.starts_with(*open) && cell.ends_with(*close);
    let Some(brackets) = BRACKETS.into_iter().find(encloses) else {
        return Ok(None);
    };

    // Python's tuples have a comma, unless they are empty.
    if brackets.0 == '(' && cell != "()" && !cell.contains(',') {
        return Ok(None);
    }
    let mut items = match split(&cell[1..], brackets) {
        Ok(Some(items)) => items,
        Err(problem) if !closes_early(cell, brackets) => return Err(problem),
        _ => return Ok(None),
    };

    if let [only] = &items[..]
        && !only.is_quoted
        && only
            .text
            .split_whitespace()
            .all(|word| word == "..." || word.parse::<f64>().is_ok())
    {
        items = only.text.split_whitespace().map(bare).collect();
    }
    items.iter().try_for_each(|item| check(item, brackets.0))?;
    Ok(Some(items))
}

/// Returns the list within an array of pandas, or within a collection such as `array([1, 2])`.
pub fn in_printed_object(cell: &str) -> Option<&str> {
    let start = cell.find('[')?;
    let before = cell[..start].trim_end();
    let end = if before.starts_with('<') && before.ends_with("Array>") {
        cell.rfind("Length: ")?
    } else if before.is_empty() {
        cell.rfind("Categories (")?
    } else if COLLECTIONS.contains(&before.strip_suffix('(')?) {
        let arguments = cell.strip_suffix(')')?;
        arguments.rfind("dtype=").unwrap_or(arguments.len())
    } else {
        return None;
    };
    Some(cell.get(start..end)?.trim_end().trim_end_matches(','))
}

/// Returns the id in a text such as `UUID('…')` or `np.int64(7)`.
pub fn in_printed_scalar(text: &str) -> Option<String> {
    let kinds = ["np.int", "np.uint", "np.float", "np.str_"];
    if text.starts_with("np.") && !kinds.iter().any(|kind| text.starts_with(kind)) {
        return None;
    }
    let (item, rest) = scalar(text)?.ok()?;
    (rest.is_empty() && !item.text.is_empty()).then_some(item.text)
}

/// Reads a value that is printed with its type, and returns what follows it. Returns `None` unless
/// `text` starts with one.
fn scalar(text: &str) -> Option<Result<(Item, &str), Problem>> {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '.')?;
    let (kind, wrapped) = (&text[..end], text[end..].strip_prefix('(')?);
    let is_numpy = kind.starts_with("np.") && !wrapped.starts_with("np.");
    let read = || {
        let (item, rest) = next_item(wrapped, ('(', ')'))?;
        Ok((item, rest.strip_prefix(')').ok_or(MALFORMED)?))
    };
    if is_numpy {
        Some(read())
    } else if SCALARS.contains(&kind) && wrapped.starts_with('\'') {
        read().ok().map(Ok)
    } else {
        None
    }
}

/// Reads the items after an opening bracket. Returns `None` unless its match ends the text.
fn split(text: &str, brackets: (char, char)) -> Result<Option<Vec<Item>>, Problem> {
    let mut items = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() && !rest.starts_with(brackets.1) {
        let item;
        (item, rest) = next_item(rest, brackets)?;
        items.push(item);
        rest = rest.trim_start();
        rest = rest.trim_prefix(',').trim_start();
    }
    Ok((rest.len() == 1).then_some(items))
}

/// Whether the first bracket of a cell has its match before the last, if quotes mean nothing.
fn closes_early(cell: &str, (open, close): (char, char)) -> bool {
    let mut depth = 1;
    cell[1..cell.len() - 1].chars().any(|c| {
        depth += i32::from(c == open) - i32::from(c == close);
        depth == 0
    })
}

/// Whether the comma-separated parts of a cell that is no list are the pieces of one.
pub fn is_broken(parts: &[&str]) -> bool {
    let has_quoted_item = |part: &&str| ["['", "{'", "('"].iter().any(|start| part.contains(start));
    let is_unbalanced = |part: &&str| {
        let mut pairs = BRACKETS.iter();
        pairs.any(|(open, close)| part.matches(*open).count() != part.matches(*close).count())
    };
    match parts {
        [first, ..] if first.starts_with('[') => {
            is_unbalanced(first) || first[1..].starts_with(['"', '\''])
        }
        [first, _, ..] if first.starts_with(['{', '(']) => is_unbalanced(first),
        _ => {
            parts.len() > 1
                && parts
                    .iter()
                    .any(|part| has_quoted_item(part) && is_unbalanced(part))
        }
    }
}

fn bare(text: &str) -> Item {
    Item {
        text: text.trim().into(),
        is_quoted: false,
    }
}

/// Reads the item at the start of `text`, and returns what follows it.
fn next_item(text: &str, (open, close): (char, char)) -> Result<(Item, &str), Problem> {
    if let Some(result) = scalar(text) {
        return result;
    }

    if text.starts_with(['"', '\'']) {
        let (text, rest) = unquote(text).ok_or(MALFORMED)?;
        if !rest.starts_with(|c: char| c == ',' || c == close || c.is_whitespace()) {
            return Err(MALFORMED);
        }
        let is_quoted = true;
        return Ok((Item { text, is_quoted }, rest));
    }

    let mut depth = 0_usize;
    let end = text.find(|c: char| {
        let is_end = depth == 0 && (c == ',' || c == close);
        depth = (depth + usize::from(c == open)).saturating_sub(usize::from(c == close));
        is_end
    });
    let (item, rest) = text.split_at(end.unwrap_or(text.len()));
    Ok((bare(item), rest))
}

/// Reads the quoted text at the start of `text`, and returns what follows it.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut json = serde_json::Deserializer::from_str(text).into_iter::<String>();
    if let Some(Ok(unquoted)) = json.next() {
        return Some((unquoted, &text[json.byte_offset()..]));
    }

    let mut chars = text.chars();
    let quote = chars.next()?;
    let mut unquoted = String::new();
    loop {
        unquoted.push(match chars.next()? {
            c if c == quote => return Some((unquoted, chars.as_str())),
            '\\' => unescape(&mut chars)?,
            c => c,
        });
    }
}

/// Reads what follows a backslash.
fn unescape(chars: &mut std::str::Chars<'_>) -> Option<char> {
    let digits = match chars.next()? {
        'n' => return Some('\n'),
        'r' => return Some('\r'),
        't' => return Some('\t'),
        c @ ('\\' | '\'' | '"') => return Some(c),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        _ => return None,
    };
    let code: String = chars.take(digits).collect();
    char::from_u32(u32::from_str_radix(&code, 16).ok()?)
}

/// Fails for an item without quotes that stands for something else than its text.
fn check(item: &Item, open: char) -> Result<(), Problem> {
    let text = item.text.as_str();
    if item.is_quoted {
        Ok(())
    } else if text
        .split_whitespace()
        .any(|word| word == "..." || word == "…")
    {
        Err("is abbreviated: export the whole list, in numpy with tolist()")
    } else if text.is_empty() || MISSING_VALUES.contains(&text) {
        Err("has a missing value: remove it from the list")
    } else if text.starts_with('{') || open != '{' && text.starts_with(['[', '(']) {
        // PostgreSQL quotes only braces.
        Err("is a list of lists: flatten it")
    } else if open != '{' && text.contains(['\'', '"']) {
        Err(MALFORMED)
    } else {
        Ok(())
    }
}
