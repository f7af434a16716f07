//! The lead-in of a fact: the lines of a note that govern it, such as "Never:" above a list.
//!
//! An import puts them at the start of the fact's first line, each with a colon. Without them, a
//! prohibition reads as advice, so every excerpt of the fact keeps them.

use itertools::Itertools;

use super::text::shorten;

/// The maximum length of a lead-in, in characters. A hook shows 300 of a fact.
pub const CHARS_MAX: usize = 200;
pub const COLONS: [char; 2] = [':', '：'];
pub const EMPHASIS: [char; 2] = ['*', '_'];
/// Words and signs that turn what follows into a warning. They only decide where the layout of a
/// note does not, and which part of a long line is kept.
const NEGATIONS: &str = "anti avoid bad banned cannot deprecated disallowed don't don'ts dont \
    forbidden incorrect mustn't never no not prohibited shouldn't wrong évitez evita interdit \
    jamais keine mai nicht nie niemals não nunca prohibido verboten запрещено не нельзя никогда";
const NEGATION_SIGNS: [&str; 9] = [
    "❌", "🚫", "⛔", "禁", "不要", "不得", "避免", "ない", "금지",
];
/// An abridged line keeps this many characters before its negation, for "Do" in "Do not".
const CHARS_BEFORE_NEGATION: usize = 12;
/// An excerpt names at most this many enclosing lines.
const PARENTS_MAX: usize = 4;

/// Like [`consilience::excerpt`], but the excerpt follows the lines that govern it. They can add to
/// `length`, so that at least half of it remains for the excerpt.
pub fn excerpt(text: &str, question: &str, length: usize) -> String {
    let whole = one_line(text);
    if whole.chars().count() <= length {
        return whole;
    }

    let (lead_in, body) = split(text);
    let length = length
        .saturating_sub(lead_in.chars().count() + usize::from(!lead_in.is_empty()))
        .max(length / 2);
    with_parents(lead_in, body, &consilience::excerpt(body, question, length))
}

/// Adds the governing lines to a `part` of `text`, which is on one line and may have ellipses. If
/// the part starts within the lead-in, returns about `length` characters from the start instead.
pub fn restore(text: &str, part: &str, length: usize) -> String {
    let (lead_in, body) = split(text);
    if lead_in.is_empty() || one_line(body).contains(part.trim_matches('…')) {
        with_parents(lead_in, body, part)
    } else {
        excerpt(text, "", length)
    }
}

/// Splits a text after the last colon that can end a lead-in.
fn split(text: &str) -> (&str, &str) {
    let start = text
        .char_indices()
        .take(CHARS_MAX)
        .take_while(|(_, letter)| *letter != '\n');
    let ends = start
        .filter(|(_, letter)| COLONS.contains(letter))
        .filter_map(|(at, colon)| {
            let rest = text[at + colon.len_utf8()..].trim_start_matches(EMPHASIS);
            rest.starts_with(char::is_whitespace)
                .then_some(text.len() - rest.len())
        });
    text.split_at(ends.last().unwrap_or(0))
}

fn with_parents(lead_in: &str, body: &str, part: &str) -> String {
    let start = one_line(body).find(part.trim_matches('…')).unwrap_or(0);
    let mut parents = parents(body, start);
    if parents.len() > PARENTS_MAX {
        let last = parents.len() - 1;
        let kept =
            (0..=last).sorted_by_key(|index| (negation(parents[*index]).is_none(), last - index));
        parents = kept
            .take(PARENTS_MAX)
            .sorted()
            .map(|index| parents[index])
            .collect();
    }

    let share = CHARS_MAX / parents.len().max(2);
    let parents = parents
        .iter()
        .map(|line| abridge(&one_line(line), share))
        .join(" ");
    one_line(&format!("{lead_in} {parents} {part}"))
}

/// Returns the lines that govern the byte `start` of `one_line(body)`, outermost first: the parent
/// items in a nested list, and a label or a comment such as `// Bad` above code.
fn parents(body: &str, start: usize) -> Vec<&str> {
    let mut open = Vec::<(usize, &str)>::new();
    let mut offset = 0;
    let mut is_nested = false;
    for (number, line) in body.lines().enumerate() {
        let content = line.trim();
        if content.is_empty() {
            continue;
        }

        // The children of the first line are not indented, because its own list marker was removed.
        let is_label = ends_with_colon(content)
            || ["// ", "# ", "**"]
                .iter()
                .any(|start| content.starts_with(start));
        let indentation = 2 * (line.len() - line.trim_start().len());
        let depth = match (number, is_item(content), is_label) {
            (0, ..) => Some(0),
            (_, true, _) => Some(indentation + 2),
            (_, _, true) => Some(indentation + 1),
            _ => None,
        };
        is_nested |= is_item(content) || content.starts_with("```");
        if let Some(depth) = depth {
            open.truncate(open.partition_point(|(above, _)| *above < depth));
        }

        let end = offset + one_line(content).len() + 1;
        if start < end {
            open.retain(|(depth, _)| is_nested || *depth > 0);
            if start > offset && is_item(content) {
                open.push((0, &content[..content.floor_char_boundary(start - offset)]));
            }
            break;
        }
        open.extend(depth.map(|depth| (depth, content)));
        offset = end;
    }
    open.into_iter().map(|(_, line)| line).collect()
}

fn is_item(line: &str) -> bool {
    let rest = line.trim_start_matches(|letter: char| letter.is_ascii_digit());
    ["- ", "* ", "+ ", ". ", ") "]
        .iter()
        .any(|list_marker| rest.starts_with(list_marker))
}

pub fn ends_with_colon(line: &str) -> bool {
    line.trim_end_matches(EMPHASIS).ends_with(COLONS)
}

/// Returns the byte offset of the first word or sign that negates or forbids.
pub fn negation(line: &str) -> Option<usize> {
    let signs = NEGATION_SIGNS.iter().filter_map(|sign| line.find(sign));
    signs.chain(find_word(line, NEGATIONS)).min()
}

/// Returns the word or sign that [`negation`] finds.
pub fn negating_word(line: &str) -> Option<&str> {
    let rest = &line[negation(line)?..];
    let sign = NEGATION_SIGNS
        .into_iter()
        .find(|sign| rest.starts_with(sign));
    sign.or_else(|| rest.split(is_separator).next())
}

fn is_separator(letter: char) -> bool {
    !letter.is_alphanumeric() && !"'’".contains(letter)
}

/// Returns the byte offset of the first of `words`, a lower-case list with spaces.
pub fn find_word(line: &str, words: &str) -> Option<usize> {
    let mut offset = 0;
    for part in line.split_inclusive(is_separator) {
        let word = part
            .trim_end_matches(is_separator)
            .to_lowercase()
            .replace('’', "'");
        if words.split(' ').contains(&word.as_str()) {
            return Some(offset);
        }
        offset += part.len();
    }
    None
}

/// Shortens a line to `length` characters, of which there must be at least 40. Keeps its end, and
/// its negation or else its start.
pub fn abridge(line: &str, length: usize) -> String {
    let letters = line.chars().collect_vec();
    if letters.len() <= length {
        return line.into();
    }

    let tail = letters.len() - length / 3;
    let negation = negation(line).map_or(0, |at| line[..at].chars().count());
    let mut head = String::new();
    if (length / 3..tail).contains(&negation) {
        head.push('…');
        head.extend(&letters[negation.saturating_sub(CHARS_BEFORE_NEGATION)..tail]);
    } else {
        head.extend(&letters[..tail]);
    }
    let mut abridged = shorten(&head, length - length / 3);
    abridged.extend(&letters[tail..]);
    abridged
}

pub fn one_line(text: &str) -> String {
    text.split_whitespace().join(" ")
}
