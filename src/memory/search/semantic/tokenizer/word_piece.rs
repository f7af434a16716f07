//! The `WordPiece` tokenizer of BERT: normalizes a text, splits it at spaces and punctuation, and
//! splits each word into the longest known pieces.

use foldhash::HashMap;
use serde_json::Value;
use unicode_general_category::{GeneralCategory, get_general_category};
use unicode_normalization::UnicodeNormalization;

use crate::error::{Result, ensure};

/// BERT takes a longer word for unknown.
const WORD_CHARS_MAX: usize = 100;

pub struct WordPiece {
    vocabulary: HashMap<String, u32>,
    unknown: u32,
    lowercase: bool,
    strip_accents: bool,
}

impl WordPiece {
    /// `normalizer` is the field of that name in `tokenizer.json`.
    pub fn new(vocabulary: HashMap<String, u32>, normalizer: &Value) -> Result<Self> {
        let kind = &normalizer["type"];
        ensure(
            kind == "BertNormalizer",
            format!("unsupported normalizer {kind} (expected BertNormalizer)"),
        )?;
        let lowercase = normalizer["lowercase"].as_bool().unwrap_or(true);
        let unknown = vocabulary.get("[UNK]").copied();
        Ok(Self {
            vocabulary,
            unknown: unknown.ok_or_else(|| String::from("the vocabulary has no [UNK] token"))?,
            lowercase,
            strip_accents: normalizer["strip_accents"].as_bool().unwrap_or(lowercase),
        })
    }

    /// Appends the tokens of `text` to `ids`.
    pub fn encode(&self, text: &str, ids: &mut Vec<u32>) {
        for word in self.normalize(text).split_whitespace() {
            ids.extend(self.split(word).unwrap_or_else(|| vec![self.unknown]));
        }
    }

    /// Returns the normalized text, with whitespace between all its words.
    fn normalize(&self, text: &str) -> String {
        let mut text = text.replace(is_invisible, "");
        if self.strip_accents {
            let is_kept = |character: &char| {
                get_general_category(*character) != GeneralCategory::NonspacingMark
            };
            text = text.nfd().filter(is_kept).collect();
        }

        let mut normalized = String::with_capacity(text.len());
        for character in text.chars() {
            if stands_alone(character) {
                normalized.extend([' ', character, ' ']);
            } else if self.lowercase {
                normalized.extend(character.to_lowercase());
            } else {
                normalized.push(character);
            }
        }
        normalized
    }

    /// Returns `None` if any part of the word is unknown.
    fn split(&self, mut word: &str) -> Option<Vec<u32>> {
        if word.chars().count() > WORD_CHARS_MAX {
            return None;
        }
        let mut ids = Vec::new();
        while !word.is_empty() {
            let prefix = if ids.is_empty() { "" } else { "##" };
            let piece = [prefix, word].concat();
            let (length, id) = (1..=word.len()).rev().find_map(|length| {
                Some((
                    length,
                    self.vocabulary.get(piece.get(..prefix.len() + length)?)?,
                ))
            })?;
            ids.push(*id);
            word = &word[length..];
        }
        Some(ids)
    }
}

/// Whether BERT deletes a character, such as a soft hyphen or a zero-width space.
fn is_invisible(character: char) -> bool {
    use GeneralCategory::{Control, Format, PrivateUse};
    match character {
        '\t' | '\n' | '\r' => false,
        char::REPLACEMENT_CHARACTER => true,
        _ => matches!(
            get_general_category(character),
            Control | Format | PrivateUse
        ),
    }
}

/// Whether a character is a word of its own: punctuation, or a CJK ideograph.
fn stands_alone(character: char) -> bool {
    character.is_ascii_punctuation()
        || get_general_category(character)
            .abbreviation()
            .starts_with('P')
        || matches!(u32::from(character), 0x3400..=0x4DBF | 0x4E00..=0x9FFF | 0xF900..=0xFAFF | 0x2_0000..=0x2_FA1F)
}
