//! Splits text into words and symbols, and compares them without regard to letter case.
//!
//! Word boundaries are those of Unicode Standard Annex #29, tailored for technical names and
//! numbers. In scripts without spaces, such as Chinese and Thai, each character is a token.

use unicode_normalization::UnicodeNormalization;
use unicode_segmentation::UnicodeSegmentation;

/// Returns the words and symbols of `text` in NFC, without whitespace and a final full stop.
pub fn tokenize(text: &str) -> Vec<String> {
    let text: String = text
        .nfc()
        // Soft hyphens and emoji variation selectors only affect rendering.
        .filter(|letter| !matches!(letter, '\u{ad}' | '\u{fe0f}'))
        .map(|letter| if letter == '’' { '\'' } else { letter })
        .collect();

    let mut tokens = Vec::new();
    let mut start = 0;
    for (offset, segment) in text.split_word_bound_indices() {
        let end = offset + segment.len();
        if continues_word(&text[..start], &text[start..end], &text[end..]) {
            continue;
        }
        push_token(text[start..end].trim(), &mut tokens);
        start = end;
    }

    if tokens.len() > 1
        && tokens
            .last()
            .is_some_and(|last| matches!(&**last, "." | "。" | "।"))
    {
        tokens.pop();
    }
    tokens
}

/// Returns whether `token` extends into `after`, although Unicode puts a boundary between them.
fn continues_word(before: &str, token: &str, after: &str) -> bool {
    let mut following = after.chars();
    let Some(next) = following.next() else {
        return false;
    };
    let second = following.next().unwrap_or(' ');

    if !token.contains(char::is_alphanumeric) {
        let starts_word = before.is_empty()
            || before.ends_with(|last: char| last.is_whitespace() || "([\"'`“".contains(last));
        // `.NET`, `-5`
        return starts_word
            && (token == "." && next.is_alphanumeric() || token == "-" && next.is_numeric());
    }

    // In `Anna+Bob` and `Anna--thanks`, the punctuation separates two words.
    let after_separator = after.strip_prefix('+').or_else(|| after.strip_prefix("--"));
    if token.ends_with(char::is_alphanumeric)
        && after_separator.is_some_and(|rest| rest.starts_with(char::is_alphabetic))
    {
        return false;
    }

    let number_separators = ['-', ':', '/'];
    match next {
        // `C++`, `C#`
        '+' | '#' => true,
        // `A-`, `C--`
        '-' if !second.is_alphanumeric() && !token.ends_with("--") => true,
        // `8:30`, `2024-01-05`
        _ if number_separators.contains(&next) => {
            token.ends_with(char::is_numeric) && second.is_numeric()
        }
        _ => {
            let number = token.strip_suffix(number_separators);
            next.is_numeric() && number.is_some_and(|number| number.ends_with(char::is_numeric))
        }
    }
}

/// Adds a token, splitting off a clitic so that `Anna's`, `d'Anna` and `Ankara'da` contain a name.
fn push_token(token: &str, tokens: &mut Vec<String>) {
    let split = match token.split_once('\'') {
        // `O'Neil` does not mention Neil, and `don't` does not mention Don.
        None | Some(("o" | "O", _) | (_, "t" | "T")) => 0,
        Some((head, tail)) if head.chars().count() == 1 && tail.chars().count() > 2 => {
            head.len() + 1
        }
        Some((head, _)) => head.len(),
    };
    let (head, tail) = token.split_at(split);
    tokens.extend(
        [head, tail]
            .into_iter()
            .filter(|part| !part.is_empty())
            .map(String::from),
    );
}

/// Returns whether two tokens differ at most in letter case.
///
/// Folding both to one form would merge distinct words: German `Maße` and `Masse` are both `MASSE`
/// in upper case, and Turkish `kır` and `kir` can both be `KIR`. Here the upper-case form matches
/// either word, but the words do not match each other.
pub fn same_token(left: &str, right: &str) -> bool {
    if left.is_ascii() && right.is_ascii() {
        return left.eq_ignore_ascii_case(right);
    }
    lowercase(left.chars()).eq(lowercase(right.chars()))
        || turkish_lowercase(left).eq(turkish_lowercase(right))
        || left.chars().flat_map(char::to_uppercase).eq(right.chars())
        || right.chars().flat_map(char::to_uppercase).eq(left.chars())
}

fn lowercase(letters: impl Iterator<Item = char>) -> impl Iterator<Item = char> {
    letters
        .flat_map(char::to_lowercase)
        .map(|letter| if letter == 'ς' { 'σ' } else { letter })
}

fn turkish_lowercase(token: &str) -> impl Iterator<Item = char> {
    lowercase(token.chars().map(|letter| match letter {
        'I' => 'ı',
        'İ' => 'i',
        other => other,
    }))
}
