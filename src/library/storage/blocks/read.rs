//! Reads a pattern from the index, as a whole or in part.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;

use consilience_crdt::model::codec::entries_digest;
use consilience_crdt::model::{Entries, EpisodeId, Key};
use consilience_crdt::replica::{Excerpt, Leaf, Stored};

use super::block::{EncodedBlock, LAST_END, Pair, checksum, missing_block};
use super::head::{Head, Row};
use crate::storage::index::rows::{self, Kind, damaged};
use crate::storage::index::{Batch, Index, Visit, scan_with_changes};

/// Looking up an episode costs about as much as reading this many in sequence.
const EPISODES_PER_LOOKUP: usize = 8;
/// This many lookups are cheap in a pattern of any size.
const CHEAP_LOOKUPS: usize = 16;

/// How much of a large pattern a reader needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Detail {
    /// Everything but the episodes.
    Head,
    /// Also the episodes, and whether each was cited manually or by an engine. The episodes of each
    /// kind are pooled in one entry, which is faster and resolves to the same
    /// [`Pattern`](crate::Pattern).
    Episodes,
    /// Like `Head` for more than [`large_episodes`](consilience_crdt::model::large_episodes), and
    /// otherwise like `Episodes`.
    FewEpisodes,
    /// The exact entries.
    Entries,
}

/// The rows of one pattern in an index.
pub struct PatternRows<'a> {
    pub(super) index: &'a dyn Index,
    /// Changes that the index does not have yet.
    staged: &'a Batch,
    space: u16,
    key: Key,
}

/// A copy of all rows of a large pattern.
pub struct LargePattern {
    head: Head,
    blocks: Vec<EncodedBlock>,
}

impl<'a> PatternRows<'a> {
    pub fn new(index: &'a dyn Index, space: u16, key: Key) -> Self {
        static NOTHING: Batch = Batch::new();
        Self {
            index,
            staged: &NOTHING,
            space,
            key,
        }
    }

    /// Reads the rows as if `staged` had been applied to the index.
    pub fn with_staged(self, staged: &'a Batch) -> Self {
        Self { staged, ..self }
    }

    pub(super) fn row_key(&self) -> Vec<u8> {
        rows::key(Kind::Pattern, self.space, &self.key.0)
    }

    pub(super) fn block_key(&self, end: &[u8]) -> Vec<u8> {
        rows::block_key(self.space, &self.key, end)
    }

    /// Reads a small pattern, or the head of a large one.
    pub fn row(&self) -> io::Result<Option<Row>> {
        self.decode_row(Row::decode)
    }

    pub fn leaf(&self) -> io::Result<Option<Leaf>> {
        self.decode_row(Row::decode_leaf)
    }

    fn decode_row<T>(&self, decode: fn(&[u8]) -> io::Result<T>) -> io::Result<Option<T>> {
        let key = self.row_key();
        let decode = |row: Option<&[u8]>| row.map(decode).transpose();
        match self.staged.get(&*key) {
            Some(staged) => decode(staged.as_deref()),
            None => decode(self.index.get(&key)?.as_deref()),
        }
    }

    /// Reads the whole pattern.
    pub fn stored(&self) -> io::Result<Option<Stored>> {
        match self.row()? {
            Some(Row::Head(head)) => self.with_blocks(head)?.into_stored().map(Some),
            Some(Row::Small(stored)) => Ok(Some(stored)),
            None => Ok(None),
        }
    }

    /// See [`Storage::excerpt`](consilience_crdt::replica::Storage::excerpt).
    pub fn excerpt(&self, sought: &BTreeSet<EpisodeId>) -> io::Result<Option<Excerpt>> {
        let mut head = match self.row()? {
            Some(Row::Head(head)) => head,
            row => return Ok(row.map(Row::into_excerpt)),
        };
        if sought.len() > CHEAP_LOOKUPS.max(head.episode_count / EPISODES_PER_LOOKUP) {
            return self.with_blocks(head)?.decode(Detail::Entries).map(Some);
        }

        for episode in sought {
            self.add_first_from(episode.as_str(), &mut head)?;
        }
        Ok(Some(head.into_excerpt()))
    }

    /// Adds the first episode at or after `sought`, if there is one, to the entries of `head`.
    fn add_first_from(&self, sought: &str, head: &mut Head) -> io::Result<()> {
        let mut from = sought.as_bytes().to_vec();
        while from != LAST_END {
            let encoded = self.block_of(&from)?;
            let pairs = encoded.decode(&from)?.pairs;
            let later = &pairs[pairs.partition_point(|(episode, _)| *episode < sought)..];
            if let Some(first) = later.chunk_by(|a, b| a.0 == b.0).next() {
                head.citing.extend(first.iter().map(|(_, dot)| dot.clone()));
                return add_pairs(&mut head.entries, first.to_vec());
            }
            from = encoded.end;
        }
        Ok(())
    }

    /// Copies the blocks that belong to `head`, without decoding or verifying them.
    pub fn with_blocks(&self, head: Head) -> io::Result<LargePattern> {
        let blocks = self.blocks()?;
        Ok(LargePattern { head, blocks })
    }

    pub(super) fn blocks(&self) -> io::Result<Vec<EncodedBlock>> {
        self.blocks_after(&[], usize::MAX)
    }

    /// Reads the only block that can hold an episode.
    pub(super) fn block_of(&self, episode: &[u8]) -> io::Result<EncodedBlock> {
        let block = self.blocks_after(episode, 1)?.pop();
        block.ok_or_else(missing_block)
    }

    /// Reads the first `count` blocks that end after `episode`.
    fn blocks_after(&self, episode: &[u8], count: usize) -> io::Result<Vec<EncodedBlock>> {
        let prefix = self.block_key(&[]);
        let from = [&prefix, episode, &[0]].concat();
        let staged = self
            .staged
            .range::<[u8], _>((Bound::Included(&*from), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(&prefix))
            .map(|(key, row)| (key.clone(), row.clone()));

        let mut blocks = Vec::new();
        let scan = |visit: &mut Visit<'_>| self.index.scan(&prefix, &from, visit);
        scan_with_changes(scan, staged, &mut |key, row| {
            blocks.push(EncodedBlock {
                end: key[prefix.len()..].to_vec(),
                row: row.to_vec(),
            });
            Ok(blocks.len() < count)
        })?;
        Ok(blocks)
    }
}

impl LargePattern {
    /// Verifies the blocks, and adds their episodes to the entries of the head.
    pub fn decode(self, detail: Detail) -> io::Result<Excerpt> {
        let mut pairs = pairs_of(&self.blocks)?;
        if checksum(&pairs) != self.head.checksum {
            let message = "the blocks of a large pattern do not match its head";
            return Err(damaged(message));
        }

        if detail != Detail::Entries {
            let mut pools = [None, None];
            for (_, dot) in &mut pairs {
                let pool = &mut pools[usize::from(dot.actor.is_engine())];
                *dot = pool.get_or_insert_with(|| dot.clone()).clone();
            }
        }

        let mut excerpt = self.head.into_excerpt();
        add_pairs(&mut excerpt.entries, pairs)?;
        excerpt.omitted = None;
        Ok(excerpt)
    }

    /// Like [`LargePattern::decode`] for the exact entries, and hashes them if necessary.
    pub fn into_stored(self) -> io::Result<Stored> {
        let digest = self.head.digest;
        let whole = self.decode(Detail::Entries)?;
        Ok(Stored {
            digest: digest.unwrap_or_else(|| entries_digest(&whole.entries)),
            pattern: whole.pattern,
            entries: whole.entries,
            contents: whole.contents,
        })
    }
}

/// Decodes all blocks of a pattern, and fails unless they cover every episode. Where two ranges
/// overlap after an interrupted split, the first block counts.
pub(super) fn pairs_of(blocks: &[EncodedBlock]) -> io::Result<Vec<Pair<'_>>> {
    let mut pairs = Vec::new();
    let mut covered: &[u8] = &[];
    for block in blocks {
        let decoded = block.decode(covered)?.pairs.into_iter();
        pairs.extend(decoded.skip_while(|(episode, _)| episode.as_bytes() < covered));
        covered = &block.end;
    }

    if covered != LAST_END {
        return Err(missing_block());
    }
    Ok(pairs)
}

/// Adds each episode to the entry with its dot.
pub(super) fn add_pairs(entries: &mut Entries, mut pairs: Vec<Pair<'_>>) -> io::Result<()> {
    // The sort is stable, so the episodes of each entry stay sorted.
    pairs.sort_by(|(_, a), (_, b)| a.cmp(b));
    for entry in pairs.chunk_by(|(_, a), (_, b)| a == b) {
        let episodes = entry.iter().map(|(episode, _)| EpisodeId::new(episode));
        let episodes: Vec<_> = episodes.collect::<Result<_, _>>().map_err(damaged)?;
        entries.add_episodes(entry[0].1.clone(), episodes);
    }
    Ok(())
}
