//! Tokenization and query parsing for text in any script.
//!
//! Text is normalized, case-folded and split into words. Scripts without spaces are split into
//! character bigrams. Instead of a stemmer per language, two words count as inflections of each
//! other if they share a long enough prefix and have short suffixes.
//!
//! Terms are stored in the index file, so a change to [`terms`] requires a new index format.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::iter;
use std::sync::LazyLock;

use unicode_normalization::{UnicodeNormalization, char::is_combining_mark};

use super::stop_words::STOP_WORDS;

/// Words are truncated to this many bytes.
const WORD_MAX: usize = 100;
/// The shortest common prefix of two inflections of a word, in characters. With a prefix of exactly
/// this length, each suffix may have only one character.
const PREFIX_MIN: usize = 3;
/// The ASCII letters that can inflect such a short word. Any other makes a different word, as in
/// "uses" and "user", or "card" and "cart".
const SHORT_WORD_ENDINGS: &str = "adeinosuy";
/// The suffix limit for inflections whose common prefix is longer than [`PREFIX_MIN`], in
/// characters. Long prefixes raise the limit to `prefix length - 1`.
const SUFFIX_MAX: usize = 3;
/// Weight of a match with another inflection or spelling.
const INFLECTION_WEIGHT: f32 = 0.7;
/// Weight of a match with a word that merely starts with the query term, for search-as-you-type.
const PREFIX_WEIGHT: f32 = 0.2;
/// Only this many terms of a query are used, since a prompt can be a whole file.
const QUERY_TERMS_MAX: usize = 200;
/// Weight of a stop word in a query.
const STOP_WORD_WEIGHT: f32 = 0.1;
/// A query is certainly in another language if it has this many more of its stop words than English
/// ones. A lead of one would let a word such as "AI" vouch for itself.
const CERTAIN_LANGUAGE_LEAD: usize = 2;
/// Weight of a [`TermKind::Pair`], in addition to the weights of its two words.
const PAIR_WEIGHT: f32 = 0.5;
/// Arabic article prefixes: "the", alone or after "and", "with", "so", "like" and "for".
const ARTICLES: [&str; 6] = ["وال", "بال", "فال", "كال", "لل", "ال"];

/// The normalized stop words, one set per language.
static STOP_WORD_SETS: LazyLock<Vec<BTreeSet<String>>> = LazyLock::new(|| {
    STOP_WORDS
        .iter()
        .map(|list| terms(list).into_iter().map(|term| term.text).collect())
        .collect()
});

/// A normalized token: the unit of indexing and matching.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Term {
    pub kind: TermKind,
    pub text: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TermKind {
    /// Two adjacent words not separated by whitespace, as in `tax.go`, `PAY-231` and `maxRetries`.
    Pair,
    /// A word, or a character bigram in Korean and in scripts without spaces.
    Word,
}

/// A weighted term of a query.
pub struct QueryTerm {
    /// Alternative spellings of the term, each with its weight.
    pub spellings: Vec<(f32, Term)>,
    /// Weight of the term within the query.
    pub weight: f32,
    /// Whether the term is certainly a stop word, such as "the", and so is no match on its own.
    pub is_stop_word: bool,
}

/// Tokenizes `text`. Terms are returned in order and may repeat.
pub fn terms(text: &str) -> Vec<Term> {
    let mut tokens = Vec::new();
    visit_terms(text, |kind, text| {
        tokens.push(Term {
            kind,
            text: text.into(),
        });
    });
    tokens
}

/// Like [`terms`], but passes each term to `visit` instead of allocating it.
pub fn visit_terms(text: &str, mut visit: impl FnMut(TermKind, &str)) {
    let text = normalized(text);
    let mut word = String::new();
    let mut last = None;
    // The previous word and a dot, if that word can form a pair with the current one: at most one
    // character, not whitespace, lies between them. Otherwise empty.
    let mut pair = String::new();

    for letter in text.chars().chain(iter::once(' ')) {
        let is_word_char =
            letter.is_alphanumeric() || !letter.is_ascii() && is_combining_mark(letter);
        let starts_word = last.is_some_and(|last: char| {
            // A camel-case boundary, as in `maxRetries`.
            let is_camel_case = letter.is_uppercase() && last.is_lowercase();
            !is_word_char || is_unspaced_script(last) != is_unspaced_script(letter) || is_camel_case
        });
        if starts_word {
            trim_word(&mut word);
            if last.is_some_and(is_unspaced_script) {
                visit_bigrams(&word, &mut visit);
                pair.clear();
            } else {
                if !pair.is_empty() {
                    pair.push_str(&word);
                    visit(TermKind::Pair, &pair);
                    pair.clear();
                }
                visit(TermKind::Word, &word);
                if !letter.is_whitespace() {
                    pair.push_str(&word);
                    pair.push('.');
                }
            }
            word.clear();
        } else if !is_word_char {
            pair.clear();
        }

        last = is_word_char.then_some(letter);
        if is_word_char {
            push_folded(letter, &mut word);
        }
    }
}

/// Parses a query into distinct, weighted terms.
pub fn parse_query(question: &str) -> Vec<QueryTerm> {
    let terms: BTreeSet<Term> = terms(question).into_iter().take(QUERY_TERMS_MAX).collect();
    let count = |stop_words: &&BTreeSet<String>| {
        terms
            .iter()
            .filter(|t| stop_words.contains(&t.text))
            .count()
    };
    // Guess the language from its stop words, because a stop word of one language can be a content
    // word in another.
    let english = &STOP_WORD_SETS[0];
    let language = STOP_WORD_SETS.iter().rev().max_by_key(count);
    let language = language.unwrap_or(english);
    let is_certain = count(&language) >= count(&english) + CERTAIN_LANGUAGE_LEAD;

    let weigh = |term: Term| {
        // A guess is enough to lower the weight of a word, but not to drop its matches.
        let is_listed = language.contains(&term.text);
        let may_be_english_keyword = term.text.is_ascii() && !english.contains(&term.text);
        let is_stop_word = is_listed && (is_certain || !may_be_english_keyword);
        let weight = match term.kind {
            TermKind::Pair => PAIR_WEIGHT,
            TermKind::Word if is_listed => STOP_WORD_WEIGHT,
            TermKind::Word => 1.0,
        };
        let other = term
            .without_umlauts()
            .map(|other| (INFLECTION_WEIGHT, other));
        QueryTerm {
            spellings: [(1.0, term)].into_iter().chain(other).collect(),
            weight,
            is_stop_word,
        }
    };
    terms.into_iter().map(weigh).collect()
}

impl Term {
    /// Returns the prefix shared by all inflections of this term, or `None` if it only matches
    /// exactly.
    pub fn inflection_prefix(&self) -> Option<&str> {
        let letters = self.text.chars().count();
        let has_inflections = self.kind == TermKind::Word
            && if is_unspaced_script(self.text.chars().next()?) {
                // A single character matches every bigram that starts with it.
                letters == 1
            } else {
                letters >= PREFIX_MIN && !self.text.contains(|c: char| c.is_numeric())
            };
        let common = letters
            .saturating_sub(SUFFIX_MAX)
            .min(letters / 2 + 1)
            .max(PREFIX_MIN);
        let end = self
            .text
            .char_indices()
            .nth(common)
            .map_or(self.text.len(), |(end, _)| end);
        has_inflections.then_some(&self.text[..end])
    }

    /// Returns how strongly `other`, an indexed term of the same kind, matches this query term:
    /// from 0 (no match) to 1 (exact match).
    pub fn match_strength(&self, other: &str) -> f32 {
        if self.text == other {
            return 1.0;
        }
        if self
            .inflection_prefix()
            .is_none_or(|start| !other.starts_with(start))
        {
            return 0.0;
        }
        if other.starts_with(is_unspaced_script) {
            return 1.0;
        }

        let same = self
            .text
            .chars()
            .zip(other.chars())
            .take_while(|(a, b)| a == b);
        let common = same.count();
        let suffix_length = |word: &str| word.chars().count() - common;
        let longest = suffix_length(&self.text).max(suffix_length(other));
        let max = if common == PREFIX_MIN {
            1
        } else {
            SUFFIX_MAX.max(common - 1)
        };
        let is_ending = |letter: char| !letter.is_ascii() || SHORT_WORD_ENDINGS.contains(letter);
        let has_ending =
            |word: &str| common > PREFIX_MIN || word.chars().skip(common).all(is_ending);
        let is_inflection = common >= PREFIX_MIN
            && longest <= max
            && has_ending(&self.text)
            && has_ending(other)
            && !other.contains(char::is_numeric);
        if is_inflection {
            INFLECTION_WEIGHT
        } else if other.starts_with(&self.text) {
            PREFIX_WEIGHT
        } else {
            0.0
        }
    }

    /// Returns whether `other` is the same word as this term, or an inflection of it.
    pub fn is_form_of(&self, other: &str) -> bool {
        self.match_strength(other) >= INFLECTION_WEIGHT
    }

    /// Returns the spelling with "ae", "oe" and "ue" reduced to "a", "o" and "u", since these
    /// digraphs may be transliterated umlauts.
    fn without_umlauts(&self) -> Option<Self> {
        let text = self
            .text
            .replace("ae", "a")
            .replace("oe", "o")
            .replace("ue", "u");
        let is_variant = text.len() < self.text.len() && self.text.len() > SUFFIX_MAX + 1;
        is_variant.then_some(Self {
            kind: self.kind,
            text,
        })
    }
}

/// Applies Unicode compatibility normalization and strips diacritics.
fn normalized(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        return text.into();
    }
    let is_kept = |letter: &char| {
        !matches!(letter,
            // Diacritics (including Hebrew, Arabic and Hindi), joiners and separators.
            '\u{300}'..='\u{36f}' | '\u{591}'..='\u{5c7}' | '\u{640}' | '\u{64b}'..='\u{65f}' | '\u{670}'
            | '\u{93c}' | '\u{ad}' | '\u{200c}'..='\u{200f}' | '\u{2060}' | '\u{fe0f}' | '\u{feff}')
    };
    text.nfkd().filter(is_kept).nfc().collect::<String>().into()
}

/// Appends `letter` in lower case, folding special letters to their commonly typed substitutes.
fn push_folded(letter: char, word: &mut String) {
    if letter.is_ascii() {
        return word.push(letter.to_ascii_lowercase());
    }
    for lower in letter.to_lowercase() {
        match lower {
            'ı' => word.push('i'),
            'ø' => word.push('o'),
            'ł' => word.push('l'),
            'đ' | 'ð' => word.push('d'),
            'ς' => word.push('σ'),
            'ى' | 'ی' => word.push('ي'),
            'ة' => word.push('ه'),
            'ک' => word.push('ك'),
            'ß' => word.push_str("ss"),
            'æ' => word.push_str("ae"),
            'œ' => word.push_str("oe"),
            'þ' => word.push_str("th"),
            _ => word.push(lower),
        }
    }
}

/// Whether `letter` belongs to a script written without spaces. Korean is included because its
/// particles attach to nouns.
pub fn is_unspaced_script(letter: char) -> bool {
    !letter.is_ascii()
        && matches!(letter,
        // Thai, Lao, Tibetan and Burmese
        '\u{e00}'..='\u{109f}'
        // Khmer
        | '\u{1780}'..='\u{17ff}'
        // Japanese and Chinese
        | '\u{3005}'..='\u{3007}' | '\u{3040}'..='\u{30ff}' | '\u{3400}'..='\u{9fff}' | '\u{f900}'..='\u{faff}'
        | '\u{20000}'..='\u{3ffff}'
        // Korean
        | '\u{ac00}'..='\u{d7a3}')
}

/// Visits the overlapping character bigrams of `word`, and its last character.
fn visit_bigrams(word: &str, visit: &mut impl FnMut(TermKind, &str)) {
    let starts: Vec<usize> = word.char_indices().map(|(start, _)| start).collect();
    for (at, start) in starts.iter().enumerate() {
        let end = starts.get(at + 2).copied().unwrap_or(word.len());
        visit(TermKind::Word, &word[*start..end]);
    }
}

/// Strips a leading Arabic article and truncates `word` to [`WORD_MAX`] bytes.
fn trim_word(word: &mut String) {
    let is_arabic = word.starts_with(|letter| matches!(letter, '\u{600}'..='\u{6ff}'));
    if is_arabic
        && let Some(article) = ARTICLES.iter().find(|article| word.starts_with(**article))
        && word[article.len()..].chars().count() >= PREFIX_MIN
    {
        word.drain(..article.len());
    }
    // Text without spaces is split into bigrams, so it needs no limit.
    if word.len() > WORD_MAX && !word.starts_with(is_unspaced_script) {
        word.truncate(word.floor_char_boundary(WORD_MAX));
    }
}
