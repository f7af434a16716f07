//! The shared counts, which give the exact number of episodes in any group of patterns.
//!
//! Each set of two or more patterns has a row with the number of episodes that exactly these
//! patterns cite, unless that is 0. The key ends with the sorted owners. The count of a group is
//! the sum of its members' counts, minus `count × (members in the set − 1)` for each such row.

use std::collections::BTreeMap;
use std::io;

use consilience_crdt::model::codec::{encode, read};
use itertools::Itertools;

use super::rows::Rows;
use crate::storage::index::Update;
use crate::storage::index::rows::{EpisodeRows, damaged};

/// The most owners in the key of a row, which a checkpoint limits to 255 bytes. The episodes with
/// more owners share the row of the empty set, so adding another owner takes constant time.
pub const OWNERS_MAX: usize = 30;
/// Reading a shared count costs about as much as reading this many episodes.
const EPISODES_PER_ROW: usize = 2;
/// This many shared counts are cheap to read for groups of any size.
const CHEAP_ROWS: usize = 64;

/// The start of the key of a pattern that cites an episode.
pub type Owner = [u8; 8];

/// The changes to the shared counts, by the ends of their keys.
#[derive(Default)]
pub struct Changes(BTreeMap<Vec<u8>, i64>);

impl Changes {
    /// Changes the count for an episode with these sorted `owners`.
    pub fn add(&mut self, owners: &[Owner], change: i64) {
        let set = match owners.len() {
            0 | 1 => return,
            2..=OWNERS_MAX => owners.as_flattened(),
            _ => &[],
        };
        *self.0.entry(set.to_vec()).or_default() += change;
    }

    /// Adds the changed rows to `updates`.
    pub fn finish(self, rows: Rows<'_>, updates: &mut Vec<Update>) -> io::Result<()> {
        for (set, change) in self.0.into_iter().filter(|(_, change)| *change != 0) {
            let key = rows.key(EpisodeRows::SharedCounts, &set);
            let old = rows.decode(&key, decode)?.unwrap_or(0);
            let new = old.checked_add_signed(change).ok_or_else(inconsistent)?;
            updates.push((key.into(), (new > 0).then(|| encode(&new).into())));
        }
        Ok(())
    }

    /// Returns the rows of a space that has had no other changes.
    pub fn into_rows(self, rows: Rows<'_>) -> impl Iterator<Item = Update> {
        self.0.into_iter().map(move |(set, count)| {
            let key = rows.key(EpisodeRows::SharedCounts, &set);
            (key.into(), Some(encode(&count).into()))
        })
    }
}

fn decode(row: &[u8]) -> io::Result<u64> {
    read(row).map_err(damaged)
}

fn inconsistent() -> io::Error {
    damaged("a shared count does not match its patterns")
}

/// Counts each episode once in `sums`. Returns `None` if an episode has too many owners for that,
/// or if reading the patterns is cheaper than reading all shared counts.
pub fn subtract_shared(
    rows: Rows<'_>,
    groups_of: &BTreeMap<Owner, Vec<usize>>,
    mut sums: Vec<usize>,
) -> io::Result<Option<Vec<usize>>> {
    let prefix = rows.key(EpisodeRows::SharedCounts, &[]);
    let mut rows_left = CHEAP_ROWS + sums.iter().sum::<usize>() / EPISODES_PER_ROW;
    let mut is_complete = true;
    rows.scan(&prefix, &[], &mut |key, row| {
        let (owners, _) = key[prefix.len()..].as_chunks();
        rows_left -= 1;
        is_complete = !owners.is_empty() && rows_left > 0;

        let count = usize::try_from(decode(row)?).map_err(damaged)?;
        let groups = owners.iter().filter_map(|owner| groups_of.get(owner));
        for (members, group) in groups.flatten().sorted().dedup_with_count() {
            let repeats = count.saturating_mul(members - 1);
            sums[*group] = sums[*group].checked_sub(repeats).ok_or_else(inconsistent)?;
        }
        Ok(is_complete)
    })?;
    Ok(is_complete.then_some(sums))
}
