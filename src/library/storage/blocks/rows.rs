//! Addresses the rows of a space and of a pattern, with or without staged changes.

use std::io;
use std::ops::Bound;

use consilience_crdt::model::Key;

use super::block::{EncodedBlocks, Pair, decode_block};
use crate::storage::index::rows::{self, EpisodeRows, Kind, damaged};
use crate::storage::index::{Batch, BlockLimits, Index, Visit, scan_with_changes};

/// The rows of one space in an index.
#[derive(Clone, Copy)]
pub struct Rows<'a> {
    index: &'a dyn Index,
    /// Changes that the index does not have yet.
    staged: &'a Batch,
    pub number: u16,
    limits: BlockLimits,
}

impl<'a> Rows<'a> {
    pub fn new(index: &'a dyn Index, number: u16) -> Self {
        static NOTHING: Batch = Batch::new();
        Self {
            index,
            staged: &NOTHING,
            number,
            limits: index.block_limits(),
        }
    }

    /// Returns the rows of this space in another index, with the limits of this one.
    #[must_use]
    pub(super) fn in_index(self, index: &'a dyn Index) -> Self {
        Self { index, ..self }
    }

    /// Reads the rows as if `staged` had been applied to the index.
    #[must_use]
    pub fn with_staged(self, staged: &'a Batch) -> Self {
        Self { staged, ..self }
    }

    pub fn pattern(self, key: Key) -> PatternRows<'a> {
        PatternRows { space: self, key }
    }

    pub(super) fn limits(self) -> BlockLimits {
        self.limits
    }

    pub(super) fn key(self, kind: EpisodeRows, rest: &[u8]) -> Vec<u8> {
        kind.key(self.number, rest)
    }

    /// Decodes the row with this key, if there is one.
    pub(super) fn decode<T>(
        self,
        key: &[u8],
        decode: impl FnOnce(&[u8]) -> io::Result<T>,
    ) -> io::Result<Option<T>> {
        match self.staged.get(key) {
            Some(staged) => staged.as_deref().map(decode).transpose(),
            None => self.index.get(key)?.as_deref().map(decode).transpose(),
        }
    }

    /// See [`Index::scan`].
    pub(super) fn scan(self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let from = from.max(prefix);
        let staged = self
            .staged
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, row)| (key.clone(), row.clone()));
        let scan = |visit: &mut Visit<'_>| self.index.scan(prefix, from, visit);
        scan_with_changes(scan, staged, visit).map(drop)
    }
}

/// The rows of one pattern in an index.
#[derive(Clone, Copy)]
pub struct PatternRows<'a> {
    pub space: Rows<'a>,
    pub key: Key,
}

impl PatternRows<'_> {
    pub(super) fn row_key(&self) -> Vec<u8> {
        rows::key(Kind::Pattern, self.space.number, &self.key.0)
    }

    pub(super) fn block_key(&self, number: u32) -> Vec<u8> {
        let mut key = self.space.key(EpisodeRows::Blocks, &self.key.0);
        key.extend(number.to_be_bytes());
        key
    }

    pub(super) fn sample_key(&self) -> Vec<u8> {
        self.space.key(EpisodeRows::Samples, &self.key.0)
    }

    pub(super) fn blocks(&self) -> io::Result<EncodedBlocks> {
        let prefix = self.space.key(EpisodeRows::Blocks, &self.key.0);
        let mut blocks = Vec::new();
        self.space.scan(&prefix, &[], &mut |key, row| {
            let number = key[prefix.len()..].try_into().map_err(damaged)?;
            blocks.push((u32::from_be_bytes(number), row.to_vec()));
            Ok(true)
        })?;
        Ok(blocks)
    }

    /// Reads a sealed block to which the table refers.
    pub(super) fn block(&self, number: u32) -> io::Result<Vec<Pair>> {
        let block = self.space.decode(&self.block_key(number), decode_block)?;
        block.ok_or_else(|| damaged("a block of a large pattern is missing"))
    }
}
