//! The Unigram tokenizer of `SentencePiece`, which most multilingual models use.
//!
//! The Viterbi algorithm splits each word into the pieces with the highest total log probability.
//! NFKC stands in for the model's own normalization table, which is derived from NFKC.

use std::collections::HashMap;

use unicode_normalization::UnicodeNormalization;

use crate::error::Result;

/// The symbol for the start of a word.
const WORD_START: char = '▁';
/// How far an unknown character scores below the rarest piece, as in `SentencePiece`.
const UNKNOWN_PENALTY: f64 = 10.0;
/// The longest piece in characters: the default of `SentencePiece`, doubled for safety.
const PIECE_CHARS_MAX: usize = 32;

pub struct Unigram {
    pieces: HashMap<String, Piece>,
    unknown: Piece,
}

#[derive(Clone, Copy)]
struct Piece {
    id: u32,
    score: f64,
}

/// The best split of a prefix of a word.
#[derive(Clone, Copy)]
struct Split {
    score: f64,
    last_id: u32,
    /// The index of the character at which the last piece starts.
    last_start: usize,
}

impl Unigram {
    /// `vocabulary` lists the pieces and their log probabilities, in the order of their ids.
    pub fn new(vocabulary: Vec<(String, f64)>, unknown_id: Option<u32>) -> Result<Self> {
        let scores = vocabulary.iter().map(|(_, score)| *score);
        let unknown = Piece {
            id: unknown_id.ok_or_else(|| String::from("the vocabulary has no unknown token"))?,
            score: scores.fold(0.0, f64::min) - UNKNOWN_PENALTY,
        };
        let pieces = vocabulary
            .into_iter()
            .zip(0..)
            .map(|((text, score), id)| (text, Piece { id, score }))
            .collect();
        Ok(Self { pieces, unknown })
    }

    /// Appends the tokens of `text` to `ids`.
    pub fn encode(&self, text: &str, ids: &mut Vec<u32>) {
        let text: String = text
            .nfkc()
            .filter(|character| !character.is_control() || character.is_whitespace())
            .collect();
        for word in text.split(is_separator).filter(|word| !word.is_empty()) {
            ids.extend(self.split(&format!("{WORD_START}{word}")));
        }
    }

    fn split(&self, word: &str) -> Vec<u32> {
        let starts = word.char_indices().map(|(offset, _)| offset);
        let offsets: Vec<usize> = starts.chain([word.len()]).collect();

        let empty = Split {
            score: 0.0,
            last_id: self.unknown.id,
            last_start: 0,
        };
        let mut splits = vec![empty];
        for end in 1..offsets.len() {
            let candidates = (end.saturating_sub(PIECE_CHARS_MAX)..end).filter_map(|start| {
                let piece = self.pieces.get(&word[offsets[start]..offsets[end]]);
                let piece = piece.or((start + 1 == end).then_some(&self.unknown))?;
                Some(Split {
                    score: splits[start].score + piece.score,
                    last_id: piece.id,
                    last_start: start,
                })
            });
            // Of equal candidates, `max_by` returns the last, which here has the longest piece.
            let best = candidates.rev().max_by(|a, b| a.score.total_cmp(&b.score));
            splits.push(best.expect("a single character is always a candidate"));
        }

        let mut ids = Vec::new();
        let mut end = splits.len() - 1;
        while end > 0 {
            ids.push(splits[end].last_id);
            end = splits[end].last_start;
        }
        ids.reverse();
        ids.dedup_by(|a, b| a == b && *a == self.unknown.id);
        ids
    }
}

/// Whether `SentencePiece` turns a character into a space, as it does with zero-width characters.
fn is_separator(character: char) -> bool {
    character.is_whitespace()
        || matches!(
            character,
            '\u{200b}'..='\u{200f}' | '\u{feff}' | '\u{fffd}' | WORD_START
        )
}
