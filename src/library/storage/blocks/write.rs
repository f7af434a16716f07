//! Computes the rows that a change to a pattern writes, for the caller to stage.
//!
//! An event changes a large pattern in place, and can only split blocks. Everything else, such as a
//! merge or a snapshot, replaces the whole pattern, and writes the blocks that differ.

use std::io;

use consilience_crdt::model::codec::encoded_length;
use consilience_crdt::model::{DescriptionParts, Digest, Dot, Entry, Event, Parts, Removed, Size};
use consilience_crdt::replica::{InPlace, Places, Position, Stored};
use itertools::{EitherOrBoth, Itertools};

use super::block::{Block, EncodedBlock, LAST_END, Pair, checksum, count_episodes};
use super::head::{Head, Row};
use super::read::PatternRows;
use crate::storage::index::Update;
use crate::storage::index::rows::{BLOCK_GUARD_ROWS, damaged};

/// The effect of an event on a pair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Edit {
    Remove,
    Insert,
}

impl PatternRows<'_> {
    /// Replaces the whole pattern, or removes it. `now` is the end of the log.
    pub fn replace(
        &self,
        stored: Option<&Stored>,
        may_have_blocks: bool,
        now: Position,
        updates: &mut Vec<Update>,
    ) -> io::Result<()> {
        let mut old = Vec::new();
        if may_have_blocks {
            old = self.blocks()?;
        }

        let limits = self.index.block_limits();
        let mut new = Vec::new();
        let row = match stored {
            Some(stored) if stored.entries.memory_size() >= limits.pattern_min => {
                let pairs = sorted_pairs(stored);
                for block in divide(&pairs, &old) {
                    block.encode_into(limits.block_max, &mut new);
                }
                Some(Head::new(stored, count_episodes(&pairs), checksum(&pairs), now).encode())
            }
            small => small.map(Row::encode_small),
        };

        if old.is_empty() && !new.is_empty() {
            updates.extend(BLOCK_GUARD_ROWS.map(|key| (key.into(), Some([].into()))));
        }
        self.replace_blocks(old, new, updates);
        updates.push(self.row_update(row));
        Ok(())
    }

    /// See [`Storage::apply_in_place`](consilience_crdt::replica::Storage::apply_in_place). `now`
    /// is the end of the log.
    pub fn apply_in_place(
        &self,
        event: &Event,
        contents: &Places,
        now: Position,
        updates: &mut Vec<Update>,
    ) -> io::Result<InPlace> {
        let mut head = match self.row()? {
            Some(Row::Head(head)) => head,
            Some(Row::Small(stored)) => return Ok(InPlace::Small(Some(stored))),
            None => return Ok(InPlace::Small(None)),
        };
        let Some(edits) = edits_of(event, &head) else {
            return Ok(InPlace::NeedsWholePattern);
        };

        let mut blocks = Vec::new();
        let mut rest = &edits[..];
        while let Some(((first, _), _)) = rest.first() {
            let block = self.block_of(first.as_bytes())?;
            let count = rest.partition_point(|((episode, _), _)| *episode.as_bytes() < *block.end);
            self.edit_block(block, &rest[..count], &mut head, &mut blocks)?;
            rest = &rest[count..];
        }

        update_head(&mut head, event, contents, now);
        if head.episode_count == 0 && head.entries.is_empty() {
            return Ok(InPlace::NeedsWholePattern);
        }
        updates.append(&mut blocks);
        updates.push(self.row_update(Some(head.encode())));
        Ok(InPlace::Applied(head.leaf()))
    }

    /// Returns the digest and the size of the pattern. If they have to be computed, saves them in
    /// the head.
    pub fn digest(&self, updates: &mut Vec<Update>) -> io::Result<(Digest, Size)> {
        let head = match self.row()? {
            Some(Row::Head(head)) => head,
            Some(Row::Small(stored)) => return Ok((stored.digest, stored.size())),
            None => return Err(damaged("the head of a large pattern is missing")),
        };
        if let Some(digest) = head.digest {
            return Ok((digest, head.size()));
        }

        let Head {
            episode_count,
            checksum,
            editable_since,
            ..
        } = head;
        let stored = self.with_blocks(head)?.into_stored()?;
        let head = Head::new(&stored, episode_count, checksum, editable_since);
        updates.push(self.row_update(Some(head.encode())));
        Ok((stored.digest, head.size()))
    }

    /// Applies one or more sorted edits to the block that covers them, and updates the totals.
    fn edit_block(
        &self,
        old: EncodedBlock,
        edits: &[(Pair<'_>, Edit)],
        head: &mut Head,
        updates: &mut Vec<Update>,
    ) -> io::Result<()> {
        debug_assert!(edits.is_sorted());
        let ((first, _), _) = edits[0];
        let mut block = old.decode(first.as_bytes())?;
        let old_count = count_episodes(&block.pairs);
        for (pair, edit) in edits {
            let bytes = encoded_length(&pair.0);
            match (edit, block.pairs.binary_search(pair)) {
                (Edit::Insert, Err(at)) => {
                    block.pairs.insert(at, pair.clone());
                    head.episode_bytes += bytes;
                }
                (Edit::Remove, Ok(at)) => {
                    block.pairs.remove(at);
                    head.episode_bytes = head.episode_bytes.saturating_sub(bytes);
                }
                // A concurrent event has made the same edit, or this one is being replayed.
                (Edit::Insert, Ok(_)) | (Edit::Remove, Err(_)) => continue,
            }
            head.checksum ^= checksum([pair]);
        }
        head.episode_count =
            (head.episode_count + count_episodes(&block.pairs)).saturating_sub(old_count);

        let mut new = Vec::new();
        block.encode_into(self.index.block_limits().block_max, &mut new);
        self.replace_blocks([old], new, updates);
        Ok(())
    }

    /// Adds the updates that turn one sorted list of blocks into another.
    fn replace_blocks(
        &self,
        old: impl IntoIterator<Item = EncodedBlock>,
        new: Vec<EncodedBlock>,
        updates: &mut Vec<Update>,
    ) {
        for pair in old.into_iter().merge_join_by(new, |a, b| a.end.cmp(&b.end)) {
            let (end, row) = match pair {
                EitherOrBoth::Both(old, new) if old == new => continue,
                EitherOrBoth::Both(_, new) | EitherOrBoth::Right(new) => (new.end, Some(new.row)),
                EitherOrBoth::Left(old) => (old.end, None),
            };
            updates.push((self.block_key(&end).into(), row.map(Into::into)));
        }
    }

    fn row_update(&self, row: Option<Vec<u8>>) -> Update {
        (self.row_key().into(), row.map(Into::into))
    }
}

fn sorted_pairs(stored: &Stored) -> Vec<Pair<'_>> {
    let mut pairs = Vec::new();
    for (dot, entry) in stored.entries.iter() {
        pairs.extend(entry.episodes.iter().map(|id| (id.as_str(), dot.clone())));
    }
    pairs.sort_unstable();
    pairs
}

/// Divides sorted pairs at the boundaries of the `old` blocks, so that few blocks change.
///
/// A boundary is the beginning of an episode id. It stays only while a cited episode begins with
/// it, so that a snapshot leaves nothing of an erased id. That also drops empty blocks.
fn divide<'a>(mut pairs: &[Pair<'a>], old: &'a [EncodedBlock]) -> Vec<Block<'a>> {
    debug_assert!(pairs.is_sorted());
    let mut blocks = Vec::new();
    let mut start: &[u8] = &[];
    for EncodedBlock { end, .. } in old {
        let count = pairs.partition_point(|(episode, _)| *episode.as_bytes() < **end);
        if let Some((next, _)) = pairs.get(count)
            && next.as_bytes().starts_with(end)
            && count > 0
        {
            blocks.push(Block {
                start,
                end,
                pairs: pairs[..count].to_vec(),
            });
            start = end;
            pairs = &pairs[count..];
        }
    }

    blocks.push(Block {
        start,
        end: LAST_END,
        pairs: pairs.to_vec(),
    });
    blocks
}

/// Returns the sorted edits of an event, or `None` if it removes episodes without naming them.
fn edits_of<'a>(event: &'a Event, head: &Head) -> Option<Vec<(Pair<'a>, Edit)>> {
    let mut edits = Vec::new();
    for (dot, removed) in &event.removes {
        match &removed.parts {
            Parts::Some { episodes, .. } => {
                let pairs = episodes.iter().map(|id| (id.as_str(), dot.clone()));
                edits.extend(pairs.map(|pair| (pair, Edit::Remove)));
            }
            Parts::All if head.entries.get(dot).is_some() && !head.citing.contains(dot) => {}
            Parts::All => return None,
        }
    }
    for episode in &event.writes.episodes {
        edits.push(((episode.as_str(), event.dot.clone()), Edit::Insert));
    }

    edits.sort_unstable();
    Some(edits)
}

/// Applies the part of an event that concerns no block.
fn update_head(head: &mut Head, event: &Event, contents: &Places, now: Position) {
    if changes_description(event, head) {
        head.editable_since = now;
    }
    head.digest = None;

    head.entries.apply_removals(event);
    head.citing.retain(|dot| head.entries.get(dot).is_some());
    head.add_entry(&event.dot, &event.writes);
    if !event.writes.episodes.is_empty() {
        head.episode_bytes += encoded_length(&(&event.dot, Entry::default()));
    }

    let referenced = head.entries.contents();
    head.contents.extend(contents);
    head.contents
        .retain(|digest, _| referenced.contains(digest));
}

/// Whether an event writes a description, or may remove a part of one.
fn changes_description(event: &Event, head: &Head) -> bool {
    let removes_description = |(dot, removed): (&Dot, &Removed)| match removed.parts {
        Parts::All => head
            .entries
            .get(dot)
            .is_none_or(|entry| entry.description.is_some()),
        Parts::Some { description, .. } => description != DescriptionParts::NONE,
    };
    event.writes.description.is_some() || event.removes.iter().any(removes_description)
}
