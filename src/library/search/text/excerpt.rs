//! Snippet extraction: selects the part of a long text that best matches a query.
//!
//! Each word of the text is scored against each query term. The window with the highest total score
//! is then centered in the excerpt and aligned to word boundaries.

use std::ops::Range;

use super::words::{QueryTerm, is_unspaced_script, parse_query, terms};

/// The offset of a word, in bytes and in characters.
#[derive(Clone, Copy)]
struct WordOffset {
    byte: usize,
    char_index: usize,
}

/// A word of the text that matches at least one query term.
struct Match {
    /// Character range from the start of this word to the start of the next.
    chars: Range<usize>,
    /// The word's score for each query term.
    scores: Vec<f32>,
}

/// Returns the part of `text` that best matches `question`, as one line of at most `length`
/// characters. An ellipsis ("…") is added at each end where text was cut off.
pub fn excerpt(text: &str, question: &str, length: usize) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let words = word_offsets(&text);
    let query = parse_query(question);
    let count = words.len() - 1;
    if words[count].char_index <= length {
        return text;
    }

    let scored_words = (0..count).map(|word| Match {
        chars: words[word].char_index..words[word + 1].char_index,
        scores: scores(&query, word_at(&text, &words, word)),
    });
    let matches: Vec<_> = scored_words
        .filter(|word| word.scores.iter().any(|score| *score > 0.0))
        .collect();

    // Center the matches, to give context on both sides.
    let from = best_window(&matches, length).map_or(0, |best| {
        best.start
            .saturating_sub(length.saturating_sub(best.len()) / 2)
    });
    let first = words[words
        .partition_point(|start| start.char_index < from)
        .min(count - 1)];
    let last =
        words[words.partition_point(|start| start.char_index <= first.char_index + length) - 1];

    let rest = &text[first.byte..];
    let part = if last.byte > first.byte {
        text[first.byte..last.byte].trim_end()
    } else {
        // A single word is longer than the excerpt, so cut it.
        rest.char_indices()
            .nth(length)
            .map_or(rest, |(end, _)| &rest[..end])
    };

    let prefix = if first.byte > 0 { "…" } else { "" };
    let suffix = if part.len() < rest.len() { "…" } else { "" };
    [prefix, part, suffix].concat()
}

/// Returns the character range of the highest-scoring run of matches that fits in `length`. Each
/// query term counts once, and the earliest run wins a tie.
fn best_window(matches: &[Match], length: usize) -> Option<Range<usize>> {
    let runs = matches
        .iter()
        .enumerate()
        .map(|(first, Match { chars, scores })| {
            let count =
                matches[first..].partition_point(|word| word.chars.end <= chars.start + length);
            let run = &matches[first..][..count.max(1)];
            let best = |term: usize| run.iter().map(|word| word.scores[term]).fold(0.0, f32::max);
            let score: f32 = (0..scores.len()).map(best).sum();
            (score, chars.start..run[run.len() - 1].chars.end)
        });
    runs.reduce(|best, run| if run.0 > best.0 { run } else { best })
        .map(|(_, chars)| chars)
}

/// Returns the offset of each word, followed by the end of the text. In scripts without spaces,
/// each character is a word.
fn word_offsets(text: &str) -> Vec<WordOffset> {
    let mut offsets = Vec::new();
    let mut last = ' ';
    let mut chars = 0;
    for (byte, letter) in text.char_indices() {
        let follows_boundary = last.is_whitespace() || is_unspaced_script(last);
        if is_unspaced_script(letter) || follows_boundary && !letter.is_whitespace() {
            offsets.push(WordOffset {
                byte,
                char_index: chars,
            });
        }
        last = letter;
        chars += 1;
    }
    offsets.push(WordOffset {
        byte: text.len(),
        char_index: chars,
    });
    offsets
}

fn word_at<'a>(text: &'a str, words: &[WordOffset], word: usize) -> &'a str {
    let start = words[word].byte;
    // Scripts without spaces are matched by character bigrams.
    let next = word + 1 + usize::from(text[start..].starts_with(is_unspaced_script));
    &text[start..words[next.min(words.len() - 1)].byte]
}

/// Scores one word of the text against each query term.
fn scores(query: &[QueryTerm], word: &str) -> Vec<f32> {
    let word_terms = terms(word);
    let scores = query.iter().map(|word| {
        let match_strength = word.spellings.iter().flat_map(|(factor, term)| {
            let same_kind = word_terms.iter().filter(|other| other.kind == term.kind);
            same_kind.map(move |other| factor * term.match_strength(&other.text))
        });
        word.weight * match_strength.fold(0.0, f32::max)
    });
    scores.collect()
}
