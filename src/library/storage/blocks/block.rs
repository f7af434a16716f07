//! One block of a large pattern: the `(episode, dot)` pairs in a range of episodes.
//!
//! The key of a block ends with the exclusive end of its range, so the first block after an
//! episode holds all pairs of that episode. The row is a `MessagePack` array:
//!
//! ```text
//! start   the inclusive start of the range, which is the end of the previous block
//! actors  the distinct actors of the pairs
//! pairs   sorted arrays of an episode, an index into `actors`, and a counter
//! ```

use std::io;

use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::model::{Actor, Dot};
use itertools::Itertools;
use serde_bytes::Bytes;
use twox_hash::XxHash64;

use crate::storage::index::rows::{BLOCK_PREFIX_LENGTH, damaged};

/// The end of a pattern's last block. It follows every episode, because UTF-8 has no such byte.
pub const LAST_END: &[u8] = &[0xff];
/// The longest end of a range. A checkpoint cannot hold a key of more than 255 bytes.
/// Episodes that agree in this many bytes share one block, however large it gets.
const END_MAX: usize = u8::MAX as usize - BLOCK_PREFIX_LENGTH;
/// About how many bytes a pair takes in addition to its episode.
const PAIR_OVERHEAD: usize = 7;

/// An episode, and the dot of an entry that cites it.
pub type Pair<'a> = (&'a str, Dot);
type Fields<'a> = (&'a Bytes, Vec<Actor>, Vec<(&'a str, usize, u64)>);

/// A block as the index stores it.
#[derive(PartialEq, Eq)]
pub struct EncodedBlock {
    pub end: Vec<u8>,
    pub row: Vec<u8>,
}

/// The sorted pairs whose episodes are in `start..end`.
pub struct Block<'a> {
    pub start: &'a [u8],
    pub end: &'a [u8],
    pub pairs: Vec<Pair<'a>>,
}

impl EncodedBlock {
    /// Decodes a block that has to cover the episodes from `from` on, and fails if it starts later.
    pub fn decode(&self, from: &[u8]) -> io::Result<Block<'_>> {
        let (start, actors, fields): Fields<'_> = read(&self.row).map_err(damaged)?;
        if **start > *from {
            return Err(missing_block());
        }

        let mut pairs = Vec::with_capacity(fields.len() + 1);
        for (episode, index, counter) in fields {
            let Some(&actor) = actors.get(index) else {
                return Err(damaged("a block refers to an unknown actor"));
            };
            pairs.push((episode, Dot { actor, counter }));
        }
        Ok(Block {
            start,
            end: &self.end,
            pairs,
        })
    }
}

/// The checksum of a set of pairs. XOR with the checksum of one pair adds or removes that pair.
pub fn checksum<'a>(pairs: impl IntoIterator<Item = &'a Pair<'a>>) -> u64 {
    pairs.into_iter().fold(0, |sum, (episode, dot)| {
        let seed = XxHash64::oneshot(dot.actor.0, &dot.counter.to_le_bytes());
        sum ^ XxHash64::oneshot(seed, episode.as_bytes())
    })
}

pub fn missing_block() -> io::Error {
    damaged("a block of a large pattern is missing")
}

/// The number of distinct episodes in sorted pairs.
pub fn count_episodes(pairs: &[Pair<'_>]) -> usize {
    pairs.iter().map(|(episode, _)| episode).dedup().count()
}

impl<'a> Block<'a> {
    /// Appends this block to `encoded`, halving it until each part has about `bytes_max` or less.
    pub fn encode_into(mut self, bytes_max: usize, encoded: &mut Vec<EncodedBlock>) {
        let lengths = self.pairs.iter().map(|(episode, _)| episode.len());
        let bytes = lengths.sum::<usize>() + PAIR_OVERHEAD * self.pairs.len();
        if bytes > bytes_max
            && let Some((at, separator)) = self.split_point()
        {
            let upper = Self {
                start: separator,
                end: self.end,
                pairs: self.pairs.split_off(at),
            };
            self.end = separator;
            self.encode_into(bytes_max, encoded);
            upper.encode_into(bytes_max, encoded);
        } else {
            encoded.push(self.encode());
        }
    }

    /// Finds the index nearest to the middle at which the pairs can be split, and the shortest
    /// prefix of the episode there that sorts after the previous one.
    fn split_point(&self) -> Option<(usize, &'a [u8])> {
        let middle = self.pairs.len().div_ceil(2);
        let mut candidates = (middle..self.pairs.len()).interleave((1..middle).rev());
        candidates.find_map(|at| {
            let lower = self.pairs[at - 1].0.as_bytes();
            let upper = self.pairs[at].0.as_bytes();
            let common = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
            // Two pairs of the same episode have no separator.
            let separator = upper.get(..=common)?;
            (separator.len() <= END_MAX).then_some((at, separator))
        })
    }

    fn encode(&self) -> EncodedBlock {
        let is_in_range = |pair: &Pair<'_>| (self.start..self.end).contains(&pair.0.as_bytes());
        debug_assert!(self.pairs.is_sorted() && self.pairs.iter().all(is_in_range));

        let mut actors: Vec<Actor> = self.pairs.iter().map(|(_, dot)| dot.actor).collect();
        actors.sort_unstable();
        actors.dedup();
        let pairs = self.pairs.iter().map(|(episode, dot)| {
            let index = actors.partition_point(|actor| *actor < dot.actor);
            (*episode, index, dot.counter)
        });
        let pairs = pairs.collect();

        EncodedBlock {
            end: self.end.to_vec(),
            row: encode::<Fields<'_>>(&(Bytes::new(self.start), actors, pairs)),
        }
    }
}
