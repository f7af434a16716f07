//! Splits a text into passages of whole sentences, each of which gets its own vector.

use std::ops::Range;

use unicode_segmentation::UnicodeSegmentation;

/// The most tokens in a passage: two or three sentences. One sentence hardly changes the vector of
/// a longer passage, and so could not be found.
const TOKENS_MAX: usize = 48;
/// A text with up to this many tokens usually has one subject, and is not split.
const WHOLE_TOKENS_MAX: usize = 2 * TOKENS_MAX;

/// Returns byte ranges that cover `text`, at least one. A sentence that is too long for a passage
/// is split between its words.
pub fn split(text: &str, count_tokens: impl Fn(&str) -> usize) -> Vec<Range<usize>> {
    let limit = if count_tokens(text) > WHOLE_TOKENS_MAX {
        TOKENS_MAX
    } else {
        WHOLE_TOKENS_MAX
    };
    let mut passages = Vec::new();
    let mut current = 0..0;
    let mut total = 0;
    let mut add = |part: &str, tokens: usize| {
        if total > 0 && tokens > 0 && total + tokens > limit {
            passages.push(current.clone());
            current.start = current.end;
            total = 0;
        }
        current.end += part.len();
        total += tokens;
    };

    for sentence in text.split_sentence_bounds() {
        match count_tokens(sentence) {
            tokens @ ..=TOKENS_MAX => add(sentence, tokens),
            _ => sentence
                .split_word_bounds()
                .for_each(|word| add(word, count_tokens(word))),
        }
    }
    passages.push(current);
    passages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passages_cover_the_text_and_end_with_a_sentence_if_they_can() {
        let count = |text: &str| text.unicode_words().count();
        let lengths = |text: &str| {
            let passages = split(text, count).into_iter().map(|range| &text[range]);
            assert_eq!(passages.clone().collect::<String>(), text);
            passages.map(count).collect::<Vec<_>>()
        };
        assert_eq!(lengths(""), [0]);
        assert_eq!(
            lengths(&"One two three four five. ".repeat(25)),
            [45, 45, 35]
        );
        assert_eq!(lengths(&"京".repeat(100)), [48, 48, 4]);
    }
}
