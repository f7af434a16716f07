//! Converts text to token ids, as a Hugging Face `tokenizer.json` describes.
//!
//! Every hook loads the tokenizer, so this supports only what sentence models use, and builds no
//! regular expressions and no tables for decoding.

mod unigram;
mod word_piece;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::unigram::Unigram;
use self::word_piece::WordPiece;
use crate::error::{Error, ErrorKind, Result};

/// The limit of BERT-style models, which applies unless `tokenizer.json` has a lower one.
const TOKENS_MAX: usize = 512;
/// Bounds the work on a long text. This is far more than [`TOKENS_MAX`] tokens of prose.
const TEXT_BYTES_MAX: usize = 8192;

pub struct Tokenizer {
    algorithm: Algorithm,
    start: u32,
    end: u32,
    /// Longer texts are truncated.
    limit: usize,
    /// The token that fills the shorter rows of a batch.
    pub padding: u32,
}

enum Algorithm {
    WordPiece(WordPiece),
    Unigram(Unigram),
}

/// `tokenizer.json` without its vocabulary, whose type depends on the algorithm.
#[derive(Deserialize)]
struct Description {
    model: ModelDescription,
    #[serde(default)]
    normalizer: Value,
    #[serde(default)]
    post_processor: Value,
    #[serde(default)]
    padding: Value,
    #[serde(default)]
    truncation: Value,
}

#[derive(Deserialize)]
struct ModelDescription {
    #[serde(rename = "type")]
    kind: String,
    unk_id: Option<u32>,
}

impl Tokenizer {
    /// Parses `tokenizer.json`. Fails if it describes an unsupported tokenizer.
    pub fn parse(json: &[u8]) -> Result<Self> {
        let description: Description = parse_json(json)?;
        let algorithm = match description.model.kind.as_str() {
            "WordPiece" => {
                Algorithm::WordPiece(WordPiece::new(vocabulary(json)?, &description.normalizer)?)
            }
            "Unigram" => {
                Algorithm::Unigram(Unigram::new(vocabulary(json)?, description.model.unk_id)?)
            }
            other => {
                let message =
                    format!("unsupported tokenizer type {other:?} (expected WordPiece or Unigram)");
                return Err(message.into());
            }
        };

        let [start, end] = delimiters(&description.post_processor)
            .ok_or_else(|| String::from("the tokenizer has no start and end tokens"))?;
        let limit = token_id(&description.truncation["max_length"]);
        Ok(Self {
            algorithm,
            limit: limit.map_or(TOKENS_MAX, |limit| (limit as usize).clamp(2, TOKENS_MAX)),
            start,
            end,
            padding: token_id(&description.padding["pad_id"]).unwrap_or(0),
        })
    }

    /// Returns the ids of as many tokens as the model accepts, including the start and end tokens.
    pub fn encode(&self, text: &str) -> Vec<u32> {
        let mut ids = self.tokens(text);
        ids.insert(0, self.start);
        ids.truncate(self.limit - 1);
        ids.push(self.end);
        ids
    }

    /// Returns the ids for the first [`TEXT_BYTES_MAX`] bytes of a text.
    pub fn tokens(&self, text: &str) -> Vec<u32> {
        let text = &text[..text.floor_char_boundary(TEXT_BYTES_MAX)];
        let mut ids = Vec::new();
        match &self.algorithm {
            Algorithm::WordPiece(algorithm) => algorithm.encode(text, &mut ids),
            Algorithm::Unigram(algorithm) => algorithm.encode(text, &mut ids),
        }
        ids
    }
}

fn parse_json<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| Error::with_source(ErrorKind::Rejected, error))
}

fn vocabulary<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    #[derive(Deserialize)]
    struct File<T> {
        model: Model<T>,
    }
    #[derive(Deserialize)]
    struct Model<T> {
        vocab: T,
    }

    Ok(parse_json::<File<T>>(json)?.model.vocab)
}

/// Returns the tokens that the post-processor puts before and after a text.
fn delimiters(processor: &Value) -> Option<[u32; 2]> {
    let Some(template) = processor["single"].as_array() else {
        return Some([
            token_id(&processor["cls"][1])?,
            token_id(&processor["sep"][1])?,
        ]);
    };

    let special = |piece: &Value| {
        let name = piece["SpecialToken"]["id"].as_str()?;
        token_id(&processor["special_tokens"][name]["ids"][0])
    };
    match template.as_slice() {
        [start, _, end] => Some([special(start)?, special(end)?]),
        _ => None,
    }
}

fn token_id(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn tokenizer(model: &Value) -> Result<Tokenizer> {
        let description = json!({
            "model": model,
            "truncation": {"max_length": 128},
            "normalizer": {"type": "BertNormalizer", "lowercase": true},
            "post_processor": {"cls": ["[CLS]", 100], "sep": ["[SEP]", 101]},
        });
        Tokenizer::parse(description.to_string().as_bytes())
    }

    fn word_piece() -> Tokenizer {
        let vocab = json!({"[UNK]": 0, "cafe": 1, "##s": 2, "!": 3, "京": 4, "都": 5});
        tokenizer(&json!({"type": "WordPiece", "vocab": vocab})).unwrap()
    }

    #[test]
    fn word_piece_splits_words_as_bert_does() {
        let ids = word_piece().encode("\u{feff}Ca\u{ad}f\u{7}é\u{200b}s! 京都\ncafex");
        assert_eq!(ids, [100, 1, 2, 3, 4, 5, 0, 101]);
    }

    #[test]
    fn long_texts_are_truncated_and_keep_their_end_token() {
        let ids = word_piece().encode(&"京".repeat(10_000));
        assert_eq!((ids.len(), ids.last()), (128, Some(&101)));
    }

    #[test]
    fn unigram_picks_the_most_likely_split_and_merges_unknown_characters() {
        let vocab = json!([["<unk>", 0], ["▁ab", -2], ["c", -9], ["▁a", -3], ["bc", -3]]);
        let model = json!({"type": "Unigram", "unk_id": 0, "vocab": vocab});
        let ids = tokenizer(&model).unwrap().encode("ａbc\u{200c}abé?");
        assert_eq!(ids, [100, 3, 4, 1, 0, 101]);
    }

    #[test]
    fn an_unsupported_algorithm_is_named() {
        let error = tokenizer(&json!({"type": "BPE"})).err().unwrap();
        assert!(error.to_string().contains("\"BPE\""), "{error}");
    }
}
