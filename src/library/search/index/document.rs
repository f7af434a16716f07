//! Turns a pattern into what the search index stores about it. This step does not depend on the
//! index, so it runs on many threads.

use std::iter;

use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{Digest, Pattern, PatternId, Text};
use serde::{Deserialize, Serialize};

use super::{fields, keys};
use crate::search::text::words::{TermKind, visit_terms};

/// The most episodes per pattern that are used for ranking.
const EPISODES_MAX: usize = 64;
/// The shortest id suffix that is recognized as a hash: the length of a UUID's last group.
const HASH_MIN: usize = 12;

/// A tokenized pattern that has no document number yet.
pub struct Document {
    /// The keys of its posting lists, each preceded by its length in one byte.
    keys: Vec<u8>,
    /// Its encoded [`Row`].
    pub row: Vec<u8>,
    /// The word count plus 1, capped at 65,535.
    pub length: u16,
    pub embedding: Option<Vec<f32>>,
}

/// The stored fields of a document.
#[derive(Serialize, Deserialize)]
pub struct Row {
    pub pattern: PatternId,
    /// Digests of up to [`EPISODES_MAX`] episodes that the pattern cites.
    pub episodes: Vec<Digest>,
}

impl Document {
    pub fn new(mut pattern: Pattern) -> Self {
        let mut document = Self::with_terms(&searchable_text(&pattern, |_| true));
        document.add_key(&keys::pattern(&pattern.id), &[]);

        let mut episodes = Vec::new();
        if pattern.is_large() {
            // The table of episodes already lists it. Without its time and confidence either, the
            // document stays valid while the pattern grows.
            document.add_key(keys::LARGE, &[]);
            pattern.episodes.clear();
            pattern.observed_at = None;
            pattern.confidence = None;
        }
        for episode in &pattern.episodes {
            let episode = digest(episode.as_str().as_bytes());
            document.add_key(&keys::episode(episode), &[]);
            if episodes.len() < EPISODES_MAX {
                episodes.push(episode);
            }
        }
        fields::visit_keys(&pattern, &mut |key| document.add_key(key, &[]));

        document.row = encode(&Row {
            pattern: pattern.id,
            episodes,
        });
        document.embedding = pattern.embedding;
        document
    }

    /// Creates a document that only the words of `text` find.
    pub fn of_words(pattern: PatternId, text: &str) -> Self {
        let episodes = Vec::new();
        Self {
            row: encode(&Row { pattern, episodes }),
            ..Self::with_terms(text)
        }
    }

    fn with_terms(text: &str) -> Self {
        let mut document = Self {
            keys: Vec::with_capacity(2 * text.len()),
            row: Vec::new(),
            length: 1,
            embedding: None,
        };
        visit_terms(text, |kind, term| {
            let words = u16::from(kind == TermKind::Word);
            document.length = document.length.saturating_add(words);
            document.add_key(&[keys::term_prefix(kind)], term.as_bytes());
        });
        document
    }

    fn add_key(&mut self, prefix: &[u8], rest: &[u8]) {
        let length = u8::try_from(prefix.len() + rest.len());
        let length = length.expect("the longest key is a pair of truncated words");
        self.keys.push(length);
        self.keys.extend_from_slice(prefix);
        self.keys.extend_from_slice(rest);
    }

    /// Returns the keys of the posting lists that the document belongs in. Keys may repeat.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let mut packed = self.keys.as_slice();
        iter::from_fn(move || {
            let length = packed.split_off_first()?;
            packed.split_off(..usize::from(*length))
        })
    }
}

/// The text indexed for a pattern: its id (unless it ends in a hash), its label, and the texts that
/// pass `is_shown`.
pub fn searchable_text(pattern: &Pattern, is_shown: impl Fn(&Text) -> bool) -> String {
    let label = pattern.label.as_ref().map_or("", |label| label.as_str());
    let id = if is_hashed(&pattern.id) {
        ""
    } else {
        pattern.id.as_str()
    };

    let mut combined = format!("{id} {label}");
    for text in pattern.texts().filter(|text| is_shown(text)) {
        combined.push('\n');
        combined.push_str(text.as_str());
    }
    combined
}

/// Whether `id` ends in a hexadecimal hash, which makes it useless as search text.
fn is_hashed(id: &PatternId) -> bool {
    let suffix = id
        .as_str()
        .rsplit(|c: char| !c.is_ascii_alphanumeric())
        .next()
        .unwrap_or_default();
    let contains = |class: fn(&u8) -> bool| suffix.as_bytes().iter().any(class);
    let is_hex = suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
    suffix.len() >= HASH_MIN
        && is_hex
        && contains(u8::is_ascii_digit)
        && contains(u8::is_ascii_alphabetic)
}
