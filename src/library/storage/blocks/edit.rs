//! Adds and removes the pairs of a large pattern.
//!
//! Every change comes here as such pairs, whether from an event, a merge or a snapshot. One step
//! updates the blocks, the head, the sample, the table and through it the shared counts.
//!
//! A new pair goes to the open block in the head, which is **sealed** into a row of its own once it
//! is full. A pair never moves to another block, so only a removal rewrites a sealed one. The
//! [flags](is_flag) of a tombstone stay in the head, because the table cannot find them by prefix.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::codec::encoded_length;
use consilience_crdt::model::{EpisodeId, SpaceName};

use super::block::{IN_ROW, Pair, checksum, decode_block, encode_block};
use super::counts::Owner;
use super::head::Head;
use super::rows::PatternRows;
use super::sample::Sample;
use super::table::{Record, Table, owner_of};
use crate::storage::index::{BlockLimits, Update};
use crate::tombstone::is_flag;

/// The pairs of one large pattern. Each row is read at most once.
pub struct Editor<'a> {
    rows: PatternRows<'a>,
    limits: BlockLimits,
    owner: Owner,
    head: Head,
    table: Table<'a>,
    /// The blocks that have been read, always with those in the head.
    blocks: BTreeMap<u32, Vec<Pair>>,
    changed_blocks: BTreeSet<u32>,
    /// `None` while it is unchanged.
    sample: Option<Sample>,
}

impl<'a> Editor<'a> {
    pub fn new(rows: PatternRows<'a>, name: &SpaceName, head: Head) -> io::Result<Self> {
        let [flags, open] = head.open_blocks()?;
        Ok(Self {
            rows,
            limits: rows.space.limits(),
            owner: owner_of(&rows.key),
            head,
            table: Table::new(rows.space, name),
            blocks: BTreeMap::from([flags, open]),
            changed_blocks: BTreeSet::new(),
            sample: None,
        })
    }

    /// The table, for a caller that changes it along with this pattern.
    pub fn table(&mut self) -> &mut Table<'a> {
        &mut self.table
    }

    /// Returns the pairs of an episode, each with the number of its block.
    pub fn pairs_of(&mut self, episode: &EpisodeId) -> io::Result<Vec<(u32, Pair)>> {
        let digest = self.table.digest(episode);
        let mut pairs = Vec::new();
        for number in self.table.blocks(&digest, self.owner)? {
            let found = self.block(number)?.iter().filter(|(id, _)| id == episode);
            pairs.extend(found.map(|pair| (number, pair.clone())));
        }
        Ok(pairs)
    }

    /// Returns the pairs that stay in the head.
    pub fn flags(&self) -> &[Pair] {
        &self.blocks[&IN_ROW]
    }

    /// Adds a pair, unless its event is being replayed.
    pub fn add(&mut self, pair: Pair) -> io::Result<()> {
        let (episode, _) = &pair;
        let known = self.pairs_of(episode)?;
        if known.iter().any(|(_, old)| *old == pair) {
            return Ok(());
        }

        let number = if is_flag(episode) {
            IN_ROW
        } else {
            self.head.open_number
        };
        let record = self.record(episode, number);
        self.table.insert(record)?;
        self.head.episode_count += usize::from(known.is_empty());
        self.head.manual_pairs += usize::from(!pair.1.actor.is_engine());
        self.head.episode_bytes += encoded_length(episode);
        self.head.checksum ^= checksum([&pair]);

        let block = self.blocks.entry(number).or_default();
        block.push(pair);
        if number != IN_ROW && block.len() >= self.limits.block_max {
            self.seal()?;
        }
        Ok(())
    }

    /// Removes a pair, unless a concurrent event has done that.
    pub fn remove(&mut self, pair: &Pair) -> io::Result<()> {
        let (episode, _) = pair;
        let mut others = self.pairs_of(episode)?;
        let Some(at) = others.iter().position(|(_, old)| old == pair) else {
            return Ok(());
        };
        let (number, _) = others.swap_remove(at);

        self.block(number)?.retain(|old| old != pair);
        if others.iter().all(|(other, _)| *other != number) {
            let record = self.record(episode, number);
            self.table.remove(record)?;
        }
        if self.head.is_sealed(number) {
            self.changed_blocks.insert(number);
            let is_sampled = self.head.sample.include(episode);
            if is_sampled && !others.iter().any(|(other, _)| self.head.is_sealed(*other)) {
                self.sample()?.episodes.remove(episode);
            }
        }

        let head = &mut self.head;
        let reduce = |total: &mut usize, by: usize| *total = total.saturating_sub(by);
        reduce(&mut head.episode_count, others.is_empty().into());
        reduce(&mut head.manual_pairs, (!pair.1.actor.is_engine()).into());
        reduce(&mut head.episode_bytes, encoded_length(episode));
        head.checksum ^= checksum([pair]);
        Ok(())
    }

    /// Adds the changed rows to `updates`, apart from the head, which is returned.
    pub fn finish(mut self, updates: &mut Vec<Update>) -> io::Result<Head> {
        if let Some(mut sample) = self.sample.take() {
            if sample.is_depleted(self.limits.sample) {
                let size = self.limits.sample;
                sample = Sample::of(self.sealed_episodes()?, size);
            }
            let (update, bounds) = sample.encode(&self.rows);
            if bounds != self.head.sample {
                updates.push(update);
            }
            self.head.sample = bounds;
        }

        for number in &self.changed_blocks {
            let pairs = &self.blocks[number];
            let row = (!pairs.is_empty()).then(|| encode_block(pairs).into());
            updates.push((self.rows.block_key(*number).into(), row));
        }
        let open = [IN_ROW, self.head.open_number].map(|number| self.blocks[&number].as_slice());
        self.head.open = encode_block(&open.concat()).into();
        self.table.finish(updates)?;
        Ok(self.head)
    }

    fn record(&self, episode: &EpisodeId, block: u32) -> Record {
        Record::new(&self.table.digest(episode), self.owner, block)
    }

    fn seal(&mut self) -> io::Result<()> {
        let number = self.head.open_number;
        self.head.open_number += 1;
        self.changed_blocks.insert(number);
        self.blocks.insert(self.head.open_number, Vec::new());

        let episodes = self.blocks[&number].iter().map(|(episode, _)| episode);
        let sampled = episodes.filter(|episode| self.head.sample.include(episode));
        let sampled: Vec<_> = sampled.cloned().collect();
        if !sampled.is_empty() {
            let size = self.limits.sample;
            let sample = self.sample()?;
            // The sample may have been trimmed since the head recorded its bounds.
            let floor = sample.episodes.first().cloned();
            let is_inside = |episode: &EpisodeId| match (&floor, sample.is_partial) {
                (_, false) => true,
                (Some(floor), true) => floor <= episode,
                (None, true) => false,
            };
            let sampled: Vec<_> = sampled.into_iter().filter(is_inside).collect();
            sample.episodes.extend(sampled);
            sample.trim(size);
        }
        Ok(())
    }

    fn block(&mut self, number: u32) -> io::Result<&mut Vec<Pair>> {
        Ok(match self.blocks.entry(number) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.rows.block(number)?),
        })
    }

    fn sample(&mut self) -> io::Result<&mut Sample> {
        let sample = match self.sample.take() {
            Some(sample) => sample,
            None => Sample::read(&self.rows, &self.head.sample)?,
        };
        Ok(self.sample.insert(sample))
    }

    /// Reads all sealed blocks.
    fn sealed_episodes(&mut self) -> io::Result<impl Iterator<Item = EpisodeId>> {
        for (number, row) in self.rows.blocks()? {
            if let Entry::Vacant(entry) = self.blocks.entry(number) {
                entry.insert(decode_block(&row)?);
            }
        }
        self.head.check(self.blocks.values().flatten())?;

        let blocks = self.blocks.iter();
        let sealed = blocks.filter(|(number, _)| self.head.is_sealed(**number));
        let pairs = sealed.flat_map(|(_, pairs)| pairs);
        Ok(pairs.map(|(episode, _)| episode.clone()))
    }
}
