//! The sample of a large pattern: all episodes of its sealed blocks from some id on.
//!
//! Together with the open block, it gives the pattern's highest episodes. It has a reserve, so that
//! few removals take a read of all blocks. The row is a `MessagePack` array of sorted episodes.

use std::collections::BTreeSet;
use std::io;

use consilience_crdt::model::EpisodeId;
use consilience_crdt::model::codec::{encode, read};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::block::Packed;
use super::rows::PatternRows;
use crate::storage::index::Update;
use crate::storage::index::rows::damaged;

/// What the head of a pattern knows about its sample.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Bounds {
    /// The lowest episode of the sample, unless that has all episodes of the sealed blocks.
    floor: Option<EpisodeId>,
    /// Of the row, which an empty sample does not have.
    checksum: Option<u64>,
}

impl Bounds {
    /// Whether the sample has `episode` if any sealed block does.
    pub fn include(&self, episode: &EpisodeId) -> bool {
        self.floor.as_ref().is_none_or(|floor| floor <= episode)
    }
}

#[derive(Default)]
pub struct Sample {
    pub episodes: BTreeSet<EpisodeId>,
    /// Whether the sealed blocks have further, lower episodes.
    pub is_partial: bool,
}

impl Sample {
    pub fn read(rows: &PatternRows<'_>, bounds: &Bounds) -> io::Result<Self> {
        let Some(expected) = bounds.checksum else {
            return Ok(Self::default());
        };
        let decode = |row: &[u8]| {
            if XxHash64::oneshot(0, row) != expected {
                return Err(mismatch());
            }
            read::<Vec<Packed<EpisodeId>>>(row).map_err(damaged)
        };
        let episodes = rows.space.decode(&rows.sample_key(), decode)?;
        let episodes = episodes.ok_or_else(mismatch)?.into_iter();
        Ok(Self {
            episodes: episodes.map(|Packed(episode)| episode).collect(),
            is_partial: bounds.floor.is_some(),
        })
    }

    /// Samples all episodes of the sealed blocks. `size` is the least that a partial sample has.
    pub fn of(sealed: impl IntoIterator<Item = EpisodeId>, size: usize) -> Self {
        let mut sample = Self {
            episodes: sealed.into_iter().collect(),
            is_partial: false,
        };
        sample.trim(size);
        sample
    }

    /// Drops the lowest episodes that are beyond `size` and its reserve.
    pub fn trim(&mut self, size: usize) {
        while self.episodes.len() > size + size.div_ceil(4) {
            self.episodes.pop_first();
            self.is_partial = true;
        }
    }

    /// Whether removals have left too few episodes, so that the blocks have to be sampled again.
    pub fn is_depleted(&self, size: usize) -> bool {
        self.is_partial && self.episodes.len() < size
    }

    /// Returns the update of the row, and what the head has to record about it.
    pub fn encode(&self, rows: &PatternRows<'_>) -> (Update, Bounds) {
        let packed: Vec<_> = self.episodes.iter().map(Packed).collect();
        let row = (!packed.is_empty()).then(|| encode(&packed));
        let bounds = Bounds {
            floor: self.episodes.first().filter(|_| self.is_partial).cloned(),
            checksum: row.as_ref().map(|row| XxHash64::oneshot(0, row)),
        };
        ((rows.sample_key().into(), row.map(Into::into)), bounds)
    }
}

fn mismatch() -> io::Error {
    damaged("the sample of a large pattern does not match its head")
}
