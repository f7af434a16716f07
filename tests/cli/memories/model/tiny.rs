//! A complete ONNX sentence model of a few hundred bytes, which counts the words that it knows.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::json;

pub const WORDS: &[&str] = &["cat", "sofa", "revenue", "anna", "tea", "code"];
const SPECIAL_TOKENS: [&str; 4] = ["[PAD]", "[UNK]", "[CLS]", "[SEP]"];

/// The files of a repository, by path.
pub type Files = BTreeMap<&'static str, Vec<u8>>;

/// Builds a model with one dimension for each word.
pub fn repository(words: &[&str]) -> Files {
    let tokens = SPECIAL_TOKENS.iter().chain(words);
    let vocabulary: BTreeMap<_, _> = tokens.zip(0..).collect();
    let tokenizer = json!({
        "model": {"type": "WordPiece", "vocab": vocabulary},
        "normalizer": {"type": "BertNormalizer", "lowercase": true},
        "post_processor": {"cls": ["[CLS]", 2], "sep": ["[SEP]", 3]},
    });
    Files::from([
        ("tokenizer.json", tokenizer.to_string().into()),
        ("onnx/model.onnx", network(words.len())),
    ])
}

pub fn write(files: &Files, directory: &Path) {
    for (name, content) in files {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// Encodes a graph that looks up a one-hot vector for each word. The numbers are those of the
/// fields in `onnx.proto`.
fn network(dimensions: usize) -> Vec<u8> {
    const FLOAT: usize = 1;
    const INT64: usize = 7;

    let rows = SPECIAL_TOKENS.len() + dimensions;
    let mut weights = Vec::new();
    for row in 0..rows {
        for column in 0..dimensions {
            let is_hot = row == SPECIAL_TOKENS.len() + column;
            // Without this, a sum that includes padding would go unnoticed.
            let is_padding = row == 0;
            weights.extend(f32::from(is_hot || is_padding).to_le_bytes());
        }
    }
    let table = [
        number(1, rows),
        number(1, dimensions),
        number(2, FLOAT),
        field(8, "table"),
        field(9, weights),
    ];
    let gather = [
        field(1, "table"),
        field(1, "input_ids"),
        field(2, "last_hidden_state"),
        field(4, "Gather"),
    ];
    let value = |name: &str, kind| [field(1, name), field(2, field(1, number(1, kind)))].concat();
    let graph = [
        field(1, gather.concat()),
        field(5, table.concat()),
        field(11, value("input_ids", INT64)),
        field(11, value("attention_mask", INT64)),
        field(12, value("last_hidden_state", FLOAT)),
    ];
    let operator_set = [field(1, ""), number(2, 14)].concat();
    [
        number(1, 8),
        field(7, graph.concat()),
        field(8, operator_set),
    ]
    .concat()
}

fn number(tag: usize, value: usize) -> Vec<u8> {
    [varint(tag << 3), varint(value)].concat()
}

fn field(tag: usize, content: impl Into<Vec<u8>>) -> Vec<u8> {
    let content = content.into();
    [varint(tag << 3 | 2), varint(content.len()), content].concat()
}

fn varint(value: usize) -> Vec<u8> {
    let low = u8::try_from(value % 128).unwrap();
    match value / 128 {
        0 => vec![low],
        rest => [vec![low | 0x80], varint(rest)].concat(),
    }
}
