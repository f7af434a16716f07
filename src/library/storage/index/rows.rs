//! Key and value encodings of the index. Each key starts with the row kind and the space number.

use std::io;

use consilience_crdt::model::codec::read;
use consilience_crdt::model::{Actor, Digest, Hash4, Key};
use consilience_crdt::replica::Position;
use serde::{Deserialize, Serialize};

/// Row kinds, in the order in which a commit writes them.
///
/// The order matters for crash safety. The position comes last, so an interrupted commit is
/// repeated by replaying the log. A lost pattern must be marked before its row is deleted, and a
/// merge must write its patterns before it advances the version vector. The only exception to the
/// order is that a restored pattern is written before its loss record is deleted.
#[derive(Clone, Copy)]
pub enum Kind {
    /// Keyed by actor: the sequence number of its last event that counts as this store's own. Later
    /// events were written by a clone. See `replica/clones.rs`.
    Foreign = 0,
    /// Keyed by pattern key: a lost pattern. The [`EpisodeRows`] follow the rows of this kind.
    Lost,
    /// Keyed by pattern [`Key`](consilience_crdt::model::Key): a small pattern, or the head of a
    /// large one.
    Pattern,
    /// Keyed by actor and row number, with one row for every [`EVENTS`] events: see [`Events`].
    Events,
    /// The merge in progress.
    Merge,
    /// Keyed by pattern key: a state fetched from a peer, to be merged when the catch-up ends.
    Fetched,
    /// Keyed by actor: the log position of the record that marks the actor as forked.
    Fork,
    /// The name of the space, and the version vector of the events that are not in its log.
    Space,
    /// The log position up to which the index is current, for all spaces.
    Position,
    /// Checkpoint only: the log position of the last checkpoint written from the full index.
    LastFullPosition,
}

impl Kind {
    /// The kinds of the rows that belong to a space.
    pub const PER_SPACE: [Self; 8] = [
        Self::Foreign,
        Self::Lost,
        Self::Pattern,
        Self::Events,
        Self::Merge,
        Self::Fetched,
        Self::Fork,
        Self::Space,
    ];
}

/// Number of events per row.
const EVENTS: u64 = 32;
/// Length of the key prefix: the row kind and the space number.
const PREFIX: usize = 3;
/// The keys of the rows that belong to no space.
pub const POSITION: &[u8] = &[Kind::Position as u8, 0, 0];
/// The progress of a rewrite of the log. It sorts after the position, so an index that has this row
/// never replays the records before the cut.
pub const REWRITE: &[u8] = &[Kind::Position as u8, 0, 1];
pub const LAST_FULL_POSITION: &[u8] = &[Kind::LastFullPosition as u8, 0, 0];
/// The two parts of the log's fingerprint: see `storage/binding.rs`. These keys sort before all
/// others, so a commit writes them first. They are too short to match any space.
pub const SEALED_CHECKSUMS: &[u8] = &[0];
pub const ACTIVE_CHECKSUM: &[u8] = &[0, 0];
/// The hash of sled's snapshot file: see `sled/table.rs`.
pub const SLED_SNAPSHOT: &[u8] = &[0, 1];
/// The dropped spaces and retired space numbers: see `storage/drops.rs`.
pub const DROPS: &[u8] = &[0, 2];
/// The drops whose records have left the log: see `storage/drops.rs`.
pub const COMPACTED_DROPS: &[u8] = &[0, 3];
/// The spaces that may have deleted episodes: see `storage/disk/unchecked.rs`.
pub const UNCHECKED: &[u8] = &[0, 4];

/// The first bytes of the keys of all [`EpisodeRows`]. No space has this number, and it puts those
/// rows after the loss records of lost patterns and before the heads: see `blocks/recovery.rs`.
pub const EPISODES: &[u8] = &[Kind::Lost as u8, 0xff, 0xff, 0xff, 0xff];
/// Follows the position in its row. An index without it needs `upgrade/sorted_blocks.rs`, also if a
/// version that does not know this layout has written to the index.
const LAYOUT: u8 = 1;

/// The rows that hold and index episodes, in the order in which a commit writes them: see
/// `blocks.rs`.
#[derive(Clone, Copy)]
pub enum EpisodeRows {
    /// Keyed by the end of a range of records.
    Table = 0,
    /// Keyed by a set of patterns.
    SharedCounts,
    /// Keyed by pattern key and block number.
    Blocks,
    /// Keyed by pattern key.
    Samples,
}

impl EpisodeRows {
    pub const ALL: [Self; 4] = [Self::Table, Self::SharedCounts, Self::Blocks, Self::Samples];

    pub fn key(self, space: u16, rest: &[u8]) -> Vec<u8> {
        [EPISODES, &[self as u8], &space.to_be_bytes(), rest].concat()
    }
}

/// Whether a row is one of the [`EpisodeRows`].
pub fn is_of_episodes(key: &[u8]) -> bool {
    key.starts_with(EPISODES)
}

/// Whether a row is one of those that storing a pattern can write.
pub fn is_of_pattern(key: &[u8]) -> bool {
    key.first() == Some(&(Kind::Pattern as u8)) || is_of_episodes(key)
}

pub fn key(kind: Kind, space: u16, rest: &[u8]) -> Vec<u8> {
    [&[kind as u8], space.to_be_bytes().as_slice(), rest].concat()
}

/// The key of the row that contains this event.
pub fn events_key(space: u16, actor: Actor, event: u64) -> Vec<u8> {
    let row = row_of(event);
    key(
        Kind::Events,
        space,
        [actor.0.to_be_bytes(), row.to_be_bytes()].as_flattened(),
    )
}

/// The index row for up to [`EVENTS`] consecutive events of one actor.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Events {
    /// A lower bound on the log positions of these events. `None` if they came from a catch-up.
    pub position: Option<Position>,
    /// The number of applied events. `hashes` can have more elements than this until a catch-up has
    /// been merged.
    applied: u8,
    hashes: Vec<Hash4>,
}

impl Events {
    pub fn decode(row: Option<Vec<u8>>) -> io::Result<Self> {
        row.map_or(Ok(Self::default()), |row| read(&row).map_err(damaged))
    }

    pub fn hash(&self, event: u64) -> Hash4 {
        self.hashes.get(offset(event)).copied().unwrap_or_default()
    }

    pub fn set_hash(&mut self, event: u64, hash: Hash4) {
        let offset = offset(event);
        self.hashes
            .resize(self.hashes.len().max(offset + 1), Hash4::UNKNOWN);
        self.hashes[offset] = hash;
    }

    /// Marks all events up to and including `event` as applied.
    pub fn set_applied(&mut self, event: u64) {
        self.applied = self
            .applied
            .max(u8::try_from(offset(event) + 1).unwrap_or(u8::MAX));
    }

    /// The sequence number of the last applied event in this row, or `None` if there is none.
    pub fn last_applied(&self, key: &[u8]) -> io::Result<Option<u64>> {
        Ok(self.last_applied_in(u64::from_be_bytes(part(key, PREFIX + 8)?)))
    }

    /// Like [`Events::last_applied`], given the number of this row.
    pub fn last_applied_in(&self, row: u64) -> Option<u64> {
        (self.applied > 0).then(|| row * EVENTS + u64::from(self.applied))
    }
}

/// How far a rewrite of the log has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RewriteCursor {
    /// The position before which the rewrite deletes all files.
    pub cut: Position,
    /// The space number and the key of the first pattern that may not have been copied. `None` if
    /// all have been.
    pub next: Option<(u16, Key)>,
}

/// The number of the row that contains an event.
pub fn row_of(event: u64) -> u64 {
    event.saturating_sub(1) / EVENTS
}

/// The offset of an event within its row.
fn offset(event: u64) -> usize {
    usize::try_from(event.saturating_sub(1) % EVENTS).unwrap_or(0)
}

pub fn position(row: Option<Vec<u8>>) -> io::Result<Option<Position>> {
    row.map(|row| part(&row, 0).map(Position::from_le_bytes))
        .transpose()
}

pub fn encode_position(position: Position) -> Vec<u8> {
    [position.to_le_bytes().as_slice(), &[LAYOUT]].concat()
}

/// Whether the row with the position of an index says that the index needs no conversion.
pub fn has_current_layout(row: Option<Vec<u8>>) -> bool {
    row.is_some_and(|row| row.get(size_of::<Position>()) == Some(&LAYOUT))
}

pub fn space_of(key: &[u8]) -> io::Result<u16> {
    Ok(u16::from_be_bytes(part(key, 1)?))
}

pub fn actor_of(key: &[u8]) -> io::Result<Actor> {
    Ok(Actor(u64::from_be_bytes(part(key, PREFIX)?)))
}

pub fn digest_of(key: &[u8]) -> io::Result<Digest> {
    key_at(key, PREFIX)
}

/// The key of a pattern at an offset in the key of a row.
pub fn key_at(key: &[u8], offset: usize) -> io::Result<Key> {
    Ok(Digest(part(key, offset)?))
}

fn part<const N: usize>(bytes: &[u8], at: usize) -> io::Result<[u8; N]> {
    let part = bytes.get(at..).and_then(<[u8]>::first_chunk);
    part.copied().ok_or_else(|| damaged("a row is truncated"))
}

/// The error for unreadable stored data.
pub fn damaged(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("index: {what}"))
}
