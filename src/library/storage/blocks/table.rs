//! The table of a space: which patterns cite an episode, and in which of their blocks.
//!
//! The table is a sorted set of **records**, each of 24 bytes:
//!
//! | bytes | content |
//! |---|---|
//! | 12 | the digest of an episode, with the salt of the space |
//! | 8 | the **owner**: the start of the key of a pattern that cites the episode |
//! | 4 | the number of a block of that pattern with a pair of the episode, or `IN_ROW` |
//!
//! The key of a row ends with the exclusive end of its range of records, so the first row after a
//! digest has that digest. The row holds the length of the range's inclusive start, that start, and
//! the records. A change to the owners of an episode also changes the shared counts.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;

use consilience_crdt::model::{EpisodeId, Key, SpaceName};
use consilience_crdt::replica::Rule;
use itertools::Itertools;

use super::counts::{Changes, OWNERS_MAX, Owner};
use super::rows::Rows;
use crate::storage::index::Update;
use crate::storage::index::rows::{EpisodeRows, damaged};
use crate::tombstone::{EpisodeDigest, Salt};

const DIGEST_LENGTH: usize = size_of::<EpisodeDigest>();
const OWNER_LENGTH: usize = size_of::<Owner>();
const RECORD_LENGTH: usize = DIGEST_LENGTH + OWNER_LENGTH + size_of::<u32>();
/// A seek costs about as much as passing this many rows in a scan.
const ROWS_PER_SEEK: u64 = 4;
/// The end of the last row, which follows every record.
const LAST_END: &[u8] = &[0xff; RECORD_LENGTH + 1];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Record([u8; RECORD_LENGTH]);

impl Record {
    pub fn new(digest: &EpisodeDigest, owner: Owner, block: u32) -> Self {
        let mut bytes = [0; RECORD_LENGTH];
        bytes[..DIGEST_LENGTH].copy_from_slice(digest);
        bytes[DIGEST_LENGTH..][..OWNER_LENGTH].copy_from_slice(&owner);
        bytes[DIGEST_LENGTH + OWNER_LENGTH..].copy_from_slice(&block.to_be_bytes());
        Self(bytes)
    }

    pub fn digest(&self) -> EpisodeDigest {
        part(&self.0, 0)
    }

    pub fn owner(&self) -> Owner {
        part(&self.0, DIGEST_LENGTH)
    }

    fn block(&self) -> u32 {
        u32::from_be_bytes(part(&self.0, DIGEST_LENGTH + OWNER_LENGTH))
    }
}

fn part<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}

pub fn owner_of(pattern: &Key) -> Owner {
    part(&pattern.0, 0)
}

/// Whether the table of a space has any row. It keeps its last row even if it becomes empty.
pub fn has_table(rows: Rows<'_>) -> io::Result<bool> {
    let mut has_row = false;
    rows.scan(&rows.key(EpisodeRows::Table, &[]), &[], &mut |_, _| {
        has_row = true;
        Ok(false)
    })?;
    Ok(has_row)
}

/// The records in one row.
#[derive(Default)]
struct Range {
    start: Vec<u8>,
    records: Vec<Record>,
    is_changed: bool,
}

impl Range {
    fn decode(row: &[u8]) -> io::Result<Self> {
        let parts = row.split_first();
        let parts = parts.and_then(|(length, rest)| rest.split_at_checked(usize::from(*length)));
        match parts.map(|(start, rest)| (start, rest.as_chunks())) {
            Some((start, (records, []))) => Ok(Self {
                start: start.to_vec(),
                records: records.iter().copied().map(Record).collect(),
                is_changed: false,
            }),
            _ => Err(damaged("a row of the table of episodes is truncated")),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(1 + self.start.len() + RECORD_LENGTH * self.records.len());
        row.push(u8::try_from(self.start.len()).expect("a start is part of a record"));
        row.extend_from_slice(&self.start);
        for record in &self.records {
            row.extend_from_slice(&record.0);
        }
        row
    }

    /// Moves the lower half of the records to a new range, and returns that with its end. Keeps the
    /// records of an episode together if possible, so that no key holds a whole digest.
    fn split_off_lower(&mut self) -> (Vec<u8>, Self) {
        let count = self.records.len();
        let middle = count / 2;
        let is_boundary = |at: &usize| self.records[at - 1].digest() != self.records[*at].digest();
        let mut candidates = (middle..count).interleave((1..middle).rev());
        let at = candidates.find(is_boundary).unwrap_or(middle);

        let [below, above] = [at - 1, at].map(|index| self.records[index].0);
        let common = below.iter().zip(&above).take_while(|(a, b)| a == b).count();
        let end = above[..=common].to_vec();
        let lower = Self {
            start: std::mem::replace(&mut self.start, end.clone()),
            records: self.records.drain(..at).collect(),
            is_changed: true,
        };
        (end, lower)
    }
}

/// Reads and changes the table of a space. Each row is read at most once.
pub struct Table<'a> {
    rows: Rows<'a>,
    salt: Salt,
    records_max: usize,
    /// The rows that have been read, by their end.
    ranges: BTreeMap<Vec<u8>, Range>,
    counts: Changes,
}

impl<'a> Table<'a> {
    pub fn new(rows: Rows<'a>, name: &SpaceName) -> Self {
        Self {
            rows,
            salt: Salt::of(name),
            records_max: rows.limits().block_max,
            ranges: BTreeMap::new(),
            counts: Changes::default(),
        }
    }

    pub fn digest(&self, episode: &EpisodeId) -> EpisodeDigest {
        self.salt.digest(episode.as_str())
    }

    /// Returns a table that has read the rows of these sorted `digests`. Where they are dense, one
    /// scan reads many.
    pub fn with_rows_of<'d>(
        rows: Rows<'a>,
        name: &SpaceName,
        digests: impl IntoIterator<Item = &'d EpisodeDigest>,
    ) -> io::Result<Self> {
        let mut table = Self::new(rows, name);
        let prefix = rows.key(EpisodeRows::Table, &[]);
        let mut digests = digests.into_iter().peekable();
        while let Some(&first) = digests.peek() {
            let from = [&prefix, &first[..], &[0]].concat();
            let mut reach = 0;
            rows.scan(&prefix, &from, &mut |key, row| {
                let end = &key[prefix.len()..];
                if digests.peeking_take_while(|each| each[..] < *end).count() > 0 {
                    let range = Range::decode(row)?;
                    let width = position(end).saturating_sub(position(&range.start));
                    reach = position(end).saturating_add(width.saturating_mul(ROWS_PER_SEEK));
                    table.ranges.insert(end.to_vec(), range);
                }
                Ok(matches!(digests.peek(), Some(next) if position(&next[..]) <= reach))
            })?;
            // No row follows. A lookup finds out whether that is damage.
            if digests.peek() == Some(&first) {
                break;
            }
        }
        Ok(table)
    }

    /// Returns the blocks of a pattern that have an episode.
    pub fn blocks(&mut self, digest: &EpisodeDigest, owner: Owner) -> io::Result<Vec<u32>> {
        let first = Record::new(digest, owner, 0);
        let mut blocks = Vec::new();
        self.visit(&first.0[..DIGEST_LENGTH + OWNER_LENGTH], |record| {
            blocks.push(record.block());
            true
        })?;
        Ok(blocks)
    }

    /// Returns the patterns that cite an episode, with each of their blocks that has it.
    pub fn citations(&mut self, digest: &EpisodeDigest) -> io::Result<Vec<(Owner, u32)>> {
        let mut citations = Vec::new();
        self.visit(digest, |record| {
            citations.push((record.owner(), record.block()));
            true
        })?;
        Ok(citations)
    }

    /// Returns whether any pattern cites an episode.
    pub fn is_cited(&mut self, digest: &EpisodeDigest) -> io::Result<bool> {
        let mut is_cited = false;
        self.visit(digest, |_| {
            is_cited = true;
            false
        })?;
        Ok(is_cited)
    }

    /// Returns whether any of the sorted `owners` cites an episode.
    pub fn is_cited_by(&mut self, digest: &EpisodeDigest, owners: &[Owner]) -> io::Result<bool> {
        let mut is_cited = false;
        self.visit(digest, |record| {
            is_cited = owners.binary_search(&record.owner()).is_ok();
            !is_cited
        })?;
        Ok(is_cited)
    }

    /// Adds a record, which may be there already.
    pub fn insert(&mut self, record: Record) -> io::Result<()> {
        self.change(record, true)
    }

    /// Removes a record, which may be gone already.
    pub fn remove(&mut self, record: Record) -> io::Result<()> {
        self.change(record, false)
    }

    fn change(&mut self, record: Record, is_present: bool) -> io::Result<()> {
        let before = self.owners(&record.digest())?;
        let records_max = self.records_max;
        let (_, range) = self.range_of(&record.0)?;
        match (range.records.binary_search(&record), is_present) {
            (Err(at), true) => range.records.insert(at, record),
            (Ok(at), false) => _ = range.records.remove(at),
            _ => return Ok(()),
        }
        range.is_changed = true;
        if range.records.len() > records_max {
            let (end, lower) = range.split_off_lower();
            self.ranges.insert(end, lower);
        }

        // Most episodes have one owner, and are in no shared count.
        if !before.is_empty() && Rule::SharedCounts.holds() {
            let after = self.owners(&record.digest())?;
            self.counts.add(&before, -1);
            self.counts.add(&after, 1);
        }
        Ok(())
    }

    /// Returns the owners of an episode in order, but only one more than a shared count can have.
    fn owners(&mut self, digest: &EpisodeDigest) -> io::Result<Vec<Owner>> {
        let mut owners = Vec::new();
        self.visit(digest, |record| {
            if owners.last() != Some(&record.owner()) {
                owners.push(record.owner());
            }
            owners.len() <= OWNERS_MAX
        })?;
        Ok(owners)
    }

    /// Visits the records that start with `prefix`, as long as `visit` returns `true`.
    fn visit(&mut self, prefix: &[u8], mut visit: impl FnMut(&Record) -> bool) -> io::Result<()> {
        let mut next: Option<Vec<u8>> = None;
        loop {
            let (end, range) = self.range_of(next.as_deref().unwrap_or(prefix))?;
            let first = range
                .records
                .partition_point(|record| record.0[..] < *prefix);
            let later = range.records[first..].iter();
            let mut matches = later.take_while(|record| record.0.starts_with(prefix));
            if !matches.all(&mut visit) || end == LAST_END || !end.starts_with(prefix) {
                return Ok(());
            }
            next = Some(end.to_vec());
        }
    }

    /// Returns the range that includes `position`, with its end.
    fn range_of(&mut self, position: &[u8]) -> io::Result<(&[u8], &mut Range)> {
        let later = (Bound::Excluded(position), Bound::Unbounded);
        let known = self.ranges.range::<[u8], _>(later).next();
        if !matches!(known, Some((_, range)) if *range.start <= *position) {
            let (end, range) = self.read_range(position)?;
            self.ranges.insert(end, range);
        }
        let found = self.ranges.range_mut::<[u8], _>(later).next();
        let (end, range) = found.expect("the range has just been read");
        Ok((end, range))
    }

    fn read_range(&self, position: &[u8]) -> io::Result<(Vec<u8>, Range)> {
        let prefix = self.rows.key(EpisodeRows::Table, &[]);
        let from = [&prefix, position, &[0]].concat();
        let mut found = None;
        self.rows.scan(&prefix, &from, &mut |key, row| {
            found = Some((key[prefix.len()..].to_vec(), Range::decode(row)?));
            Ok(false)
        })?;

        match found {
            Some((end, range)) if *range.start <= *position => Ok((end, range)),
            None if !has_table(self.rows)? => Ok((LAST_END.to_vec(), Range::default())),
            _ => Err(missing_row()),
        }
    }

    /// Adds the changed rows of the table and of the shared counts to `updates`.
    pub fn finish(mut self, updates: &mut Vec<Update>) -> io::Result<()> {
        while let Some((end, range)) = self.ranges.pop_first() {
            if !range.is_changed {
                continue;
            }

            let key = self.rows.key(EpisodeRows::Table, &end).into();
            if range.records.is_empty() && end != LAST_END {
                let (_, next) = self.range_of(&end)?;
                next.start = range.start;
                next.is_changed = true;
                updates.push((key, None));
            } else {
                updates.push((key, Some(range.encode().into())));
            }
        }
        self.counts.finish(self.rows, updates)
    }
}

/// Maps the start of a record to a number, in the same order.
fn position(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|index| {
        bytes.get(index).copied().unwrap_or(0)
    }))
}

fn missing_row() -> io::Error {
    damaged("a row of the table of episodes is missing")
}

/// Reads all records of a space, and fails unless their rows cover every digest once.
pub fn all_records(rows: Rows<'_>) -> io::Result<Vec<Record>> {
    let prefix = rows.key(EpisodeRows::Table, &[]);
    let mut records = Vec::new();
    let mut covered = Vec::new();
    rows.scan(&prefix, &[], &mut |key, row| {
        let range = Range::decode(row)?;
        if range.start != covered {
            return Err(missing_row());
        }
        covered = key[prefix.len()..].to_vec();
        records.extend(range.records);
        Ok(true)
    })?;

    if !covered.is_empty() && covered != LAST_END {
        return Err(missing_row());
    }
    Ok(records)
}

/// Returns the keys and rows of a table with these sorted records.
pub fn rows_with(rows: Rows<'_>, records: &[Record]) -> Vec<Update> {
    let records_max = rows.limits().block_max;
    let update = |end: &[u8], range: &Range| -> Update {
        let key = rows.key(EpisodeRows::Table, end);
        (key.into(), Some(range.encode().into()))
    };

    let mut updates = Vec::new();
    let mut last = Range::default();
    for record in records {
        last.records.push(*record);
        // Splitting in the middle then leaves rows that are three quarters full.
        if 2 * last.records.len() > 3 * records_max {
            let (end, lower) = last.split_off_lower();
            updates.push(update(&end, &lower));
        }
    }
    updates.push(update(LAST_END, &last));
    updates
}
