//! Matches the names and words that a user typed against facts, for the CLI, the MCP server and
//! the web UI.
//!
//! Anything that deletes, overwrites or restores uses [`Phrase`], [`Query`] or [`resolve`]. They
//! compare whole words and ignore only letter case, Unicode normalization, spacing and a final full
//! stop. Accents and all other punctuation are significant: `C`, `C++` and `C#` are three names,
//! and so are `Ma`, `Má` and `Mà`. Only [`Query::matches_prefixes`] accepts abbreviations.
//!
//! [`search_key`], [`contains_fragments`] and [`resolve_leniently`] also ignore accents and most
//! punctuation. They are for non-destructive lookups.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use itertools::Itertools;
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

use super::tokens::{same_token, tokenize};
use crate::error::Error;

/// The maximum number of candidates that an error message lists.
pub const MAX_SUGGESTIONS: usize = 5;

/// A shorter prefix, such as `Al` or `Jan`, is more likely a word of its own than an abbreviation.
const MIN_PREFIX_CHARS: usize = 4;

/// Punctuation that belongs to the sentence around a word, not to the word.
const SENTENCE_PUNCTUATION: &[char] =
    &[',', ';', ':', '!', '?', '"', '(', ')', '“', '”', '、', '，'];

/// A name or text that matches as a sequence of whole words.
pub struct Phrase {
    tokens: Vec<String>,
    /// The number of whitespace-separated parts.
    parts: usize,
    /// Longer names that contain this phrase. An occurrence inside one of them is not a match.
    compounds: Vec<Vec<String>>,
}

impl Phrase {
    pub fn new(text: &str) -> Self {
        Self {
            tokens: tokenize(text),
            parts: text.split_whitespace().count(),
            compounds: Vec::new(),
        }
    }

    /// Excludes matches inside a compound name from `names`, such as `Anna` in `Anna-Lena` or
    /// `京都` in `東京都`. Names that add a separate word, such as `Anna Berg`, still match. In
    /// scripts without spaces, known names are the only evidence of where a word ends.
    pub fn distinct_from(mut self, names: &[&str]) -> Self {
        for name in names
            .iter()
            .filter(|name| name.split_whitespace().count() == self.parts)
        {
            let tokens = tokenize(name);
            if tokens.len() > self.tokens.len() && positions(&self.tokens, &tokens).next().is_some()
            {
                self.compounds.push(tokens);
            }
        }
        self
    }

    /// Returns whether `text` is this phrase and nothing else.
    pub fn equals(&self, text: &str) -> bool {
        same_tokens(&self.tokens, &tokenize(text))
    }

    /// Returns whether `text` contains this phrase. An empty phrase occurs nowhere.
    pub fn occurs_in(&self, text: &str) -> bool {
        self.occurs_in_tokens(&tokenize(text))
    }

    fn occurs_in_tokens(&self, text: &[String]) -> bool {
        positions(&self.tokens, text).any(|start| {
            let end = start + self.tokens.len();
            !self.compounds.iter().any(|compound| {
                positions(compound, text).any(|at| at <= start && end <= at + compound.len())
            })
        })
    }

    /// Returns whether this phrase is an alphabetic prefix of one of the words in `text`.
    fn abbreviates(&self, text: &[String]) -> bool {
        let [prefix] = &self.tokens[..] else {
            return false;
        };
        let length = prefix.chars().count();
        length >= MIN_PREFIX_CHARS
            && prefix.chars().all(char::is_alphabetic)
            && text.iter().any(|word| {
                let start: String = word.chars().take(length).collect();
                word.chars().all(char::is_alphabetic) && same_token(prefix, &start)
            })
    }
}

/// Whole words that must all occur in a text, in any order. An empty query matches nothing.
pub struct Query {
    terms: Vec<Phrase>,
}

impl Query {
    /// `names` are the known entity names: see [`Phrase::distinct_from`].
    pub fn new(words: &str, names: &[&str]) -> Self {
        let terms = words.split_whitespace().map(|word| {
            let trimmed = word.trim_matches(SENTENCE_PUNCTUATION);
            Phrase::new(if trimmed.is_empty() { word } else { trimmed }).distinct_from(names)
        });
        Self {
            terms: terms.collect(),
        }
    }

    pub fn matches(&self, text: &str) -> bool {
        let text = tokenize(text);
        !self.terms.is_empty() && self.terms.iter().all(|term| term.occurs_in_tokens(&text))
    }

    /// Like [`Query::matches`], but also accepts abbreviations such as `postgre` for `PostgreSQL`.
    pub fn matches_prefixes(&self, text: &str) -> bool {
        let text = tokenize(text);
        !self.terms.is_empty()
            && self
                .terms
                .iter()
                .all(|term| term.occurs_in_tokens(&text) || term.abbreviates(&text))
    }
}

/// A name or text that matches no candidate, or several different ones.
#[derive(Debug)]
pub struct Unresolved {
    wanted: String,
    /// The matching candidates if `is_ambiguous`, otherwise similar ones.
    pub candidates: Vec<String>,
    pub is_ambiguous: bool,
}

impl Unresolved {
    pub fn new(wanted: &str, candidates: Vec<String>, is_ambiguous: bool) -> Self {
        Self {
            wanted: wanted.into(),
            candidates,
            is_ambiguous,
        }
    }
}

impl fmt::Display for Unresolved {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let wanted = &self.wanted;
        let shown = self.candidates.iter().take(MAX_SUGGESTIONS);
        let candidates = shown.map(|name| format!("\"{name}\"")).join(" or ");
        if self.is_ambiguous {
            write!(f, "\"{wanted}\" could be {candidates}")
        } else if self.candidates.is_empty() {
            write!(f, "\"{wanted}\" not found")
        } else {
            write!(f, "\"{wanted}\" not found (did you mean {candidates}?)")
        }
    }
}

impl From<Unresolved> for Error {
    fn from(unresolved: Unresolved) -> Self {
        unresolved.to_string().into()
    }
}

/// Returns the values of the candidates that are spelled exactly like `wanted`, or else of those
/// that [equal](Phrase::equals) it. The result is never empty.
///
/// Fails if nothing matches, or if candidates with different spellings do.
pub fn resolve<'a, T>(
    wanted: &str,
    candidates: impl IntoIterator<Item = (&'a str, T)>,
) -> Result<Vec<T>, Unresolved> {
    let phrase = Phrase::new(wanted);
    resolve_by(wanted, candidates, |text| phrase.equals(text))
}

/// Like [`resolve`], but falls back to candidates with the same [`search_key`].
pub fn resolve_leniently<'a, T>(
    wanted: &str,
    candidates: impl Iterator<Item = (&'a str, T)> + Clone,
) -> Result<Vec<T>, Unresolved> {
    resolve(wanted, candidates.clone()).or_else(|_| {
        let key = search_key(wanted);
        resolve_by(wanted, candidates, |text| search_key(text) == key)
    })
}

fn resolve_by<'a, T>(
    wanted: &str,
    candidates: impl IntoIterator<Item = (&'a str, T)>,
    is_match: impl Fn(&str) -> bool,
) -> Result<Vec<T>, Unresolved> {
    let mut by_spelling = BTreeMap::<&str, Vec<T>>::new();
    for (text, value) in candidates {
        by_spelling.entry(text).or_default().push(value);
    }
    if let Some(values) = by_spelling.remove(wanted) {
        return Ok(values);
    }

    let matching: Vec<&str> = by_spelling
        .keys()
        .copied()
        .filter(|text| is_match(text))
        .collect();
    match matching[..] {
        [only] => Ok(by_spelling.remove(only).unwrap_or_default()),
        [] => Err(Unresolved::new(
            wanted,
            suggestions(wanted, by_spelling.into_keys()),
            false,
        )),
        _ => Err(Unresolved::new(
            wanted,
            matching.into_iter().map(Into::into).collect(),
            true,
        )),
    }
}

/// Returns the texts that contain all words of `wanted`, ignoring accents and all punctuation.
pub fn suggestions<'a>(wanted: &str, texts: impl Iterator<Item = &'a str>) -> Vec<String> {
    let words = |text: &str| -> BTreeSet<String> {
        let key = search_key(text);
        let words = key
            .split([' ', '+', '#', '*', '-', '.'])
            .filter(|word| !word.is_empty());
        words.map(Into::into).collect()
    };
    let wanted = words(wanted);
    let similar = texts.filter(|text| !wanted.is_empty() && wanted.is_subset(&words(text)));
    similar.map(Into::into).collect()
}

/// Returns whether every word of `words` is a substring of `text`, comparing [`search_key`]s.
pub fn contains_fragments(text: &str, words: &str) -> bool {
    let text = search_key(text);
    search_key(words).split(' ').all(|word| text.contains(word))
}

/// Returns the words of `text` in lower case, without accents and separated by single spaces.
/// Punctuation is dropped unless it changes the meaning of a word, as in `C++`, `.NET` or `80.5`.
pub fn search_key(text: &str) -> String {
    let letters: Vec<char> = text
        .nfkd()
        .filter(|letter| !matches!(letter, '\u{300}'..='\u{36f}' | '\u{fe0f}'))
        .flat_map(char::to_lowercase)
        .collect();

    let mut key = String::new();
    for (index, &letter) in letters.iter().enumerate() {
        let previous = index.checked_sub(1).map_or(' ', |index| letters[index]);
        let next = letters.get(index + 1).copied().unwrap_or(' ');
        let follows_word = !key.is_empty() && !key.ends_with(' ');
        let is_in_number = previous.is_numeric() && next.is_numeric();
        let starts_word = previous.is_whitespace() && next.is_alphanumeric();
        match letter {
            'ς' => key.push('σ'),
            'ı' => key.push('i'),
            'ß' => key.push_str("ss"),
            '+' | '#' | '*' if follows_word => key.push(letter),
            '-' if follows_word && !next.is_alphanumeric() => key.push(letter),
            '.' | '-' if is_in_number || starts_word => key.push(letter),
            _ if letter.is_alphanumeric() || is_combining_mark(letter) => key.push(letter),
            _ => key.push(' '),
        }
    }

    let key = key.split_whitespace().join(" ");
    // A text without letters, such as an emoji, is its own key.
    if key.is_empty() {
        text.trim().into()
    } else {
        key
    }
}

fn same_tokens(left: &[String], right: &[String]) -> bool {
    left.len() == right.len() && left.iter().zip(right).all(|(a, b)| same_token(a, b))
}

/// Returns the indexes in `text` at which `phrase` starts.
fn positions(phrase: &[String], text: &[String]) -> impl Iterator<Item = usize> {
    text.windows(phrase.len().max(1))
        .positions(move |window| same_tokens(phrase, window))
}
