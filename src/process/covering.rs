//! Finds the tombstones that cover the patterns affected by a removal, in a space whose reports are
//! matched by meaning. `store/coverage.rs` applies the same rules to a whole space.

use crate::model::{Change, Key, Pattern, PatternId, SpaceName};
use crate::search::matrix::{quantize, similarity};
use crate::writer::removed::{Evidence, Tombstone, start_round};
use crate::writer::threshold::Threshold;
use crate::writer::{Result, Writer};

/// The active tombstones of a space.
pub struct ActiveTombstones(Vec<Entry>);

struct Entry {
    pattern: Pattern,
    record: Tombstone,
    /// The quantized embedding.
    embedding: Option<Vec<i16>>,
    /// See [`Tombstone::threshold`].
    threshold: Threshold,
}

impl ActiveTombstones {
    /// Reads the tombstone space `name`, skipping unreadable tombstones. `threshold` is the belief
    /// threshold of the space.
    pub fn read(writer: &Writer, name: &SpaceName, threshold: Threshold) -> Result<Self> {
        let mut entries = Vec::new();
        let mut next = Some(Key::default());
        while let Some(from) = next {
            let (patterns, next_key) = writer.page(name, from)?;
            next = next_key;
            for pattern in patterns {
                let record = Tombstone::read(&pattern);
                if record.is_active() {
                    let embedding = pattern.embedding.as_deref().map(quantize);
                    entries.push(Entry {
                        threshold: record.threshold(&pattern, threshold),
                        pattern,
                        record,
                        embedding,
                    });
                }
            }
        }
        Ok(Self(entries))
    }

    /// Returns the updates that start a new round in the other tombstones that cover `removed`.
    pub fn start_rounds(&self, removed: &Pattern) -> Vec<Change> {
        let mut updates = Vec::new();
        for entry in self.covering(removed) {
            if entry.pattern.id != removed.id {
                let round = entry.record.round.saturating_add(1);
                updates.extend(start_round(&entry.pattern, round, &removed.id));
            }
        }
        updates
    }

    /// Returns the ids of the patterns in `group` that readers of beliefs do not see.
    pub fn hidden(&self, group: &[&Pattern]) -> Vec<PatternId> {
        // A tombstone that covers a manually written pattern hides nothing.
        let manual = group
            .iter()
            .filter(|pattern| pattern.sources.has_manual_writes);
        let overruled: Vec<&PatternId> = manual
            .flat_map(|pattern| self.covering(pattern))
            .map(|entry| &entry.pattern.id)
            .collect();

        let mut hidden = Vec::new();
        for pattern in group {
            let mut tombstones = Vec::new();
            for entry in self.covering(pattern) {
                if !overruled.contains(&&entry.pattern.id) {
                    tombstones.push((&entry.pattern.id, &entry.record));
                }
            }
            // Against the tombstones of earlier versions, the pattern's own episodes count as new.
            let is_tracked = tombstones.iter().any(|(_, record)| record.is_tracked);
            let own = pattern.episodes.iter().filter(|_| !is_tracked);
            if !tombstones.is_empty() && !Evidence::pool(&tombstones, own).is_enough() {
                hidden.push(pattern.id.clone());
            }
        }
        hidden
    }

    fn covering(&self, pattern: &Pattern) -> Vec<&Entry> {
        let embedding = pattern.meaning().map(quantize);
        let is_covering = |entry: &&Entry| {
            let embeddings = entry.embedding.as_ref().zip(embedding.as_ref());
            let threshold = entry.threshold.cosine();
            let is_similar = embeddings.is_some_and(|(a, b)| similarity(a, b, threshold).is_some());
            entry.pattern.id == pattern.id
                || entry.record.is_remainder(pattern)
                || (is_similar && entry.record.covers_similar(pattern))
        };
        self.0.iter().filter(is_covering).collect()
    }
}
