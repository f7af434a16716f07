//! Derives the table, the shared counts and the samples of a space from its patterns.
//!
//! Recovery and the upgrade write the result, and `verify` compares it. How the rows are divided
//! and the reserve of a sample depend on the history, so only their contents are compared.

use std::collections::BTreeSet;
use std::io;

use consilience_crdt::model::{EpisodeId, SpaceName};
use itertools::Itertools;

use super::block::{IN_ROW, decode_block};
use super::counts::Changes;
use super::head::{Head, Row, listed_episodes};
use super::rows::{PatternRows, Rows};
use super::sample::Sample;
use super::table::{Record, Table, all_records, owner_of, rows_with};
use crate::storage::index::Batch;
use crate::storage::index::rows::{self, EpisodeRows, Kind};

/// Returns the updates after which the derived rows of a space are right. Takes time in proportion
/// to its episodes, and fails if any blocks do not match their head.
pub fn corrections(rows: Rows<'_>, name: &SpaceName) -> io::Result<Batch> {
    let table = Table::new(rows, name);
    let mut batch = Batch::new();
    let mut records = Vec::new();
    let mut samples = BTreeSet::new();

    let prefix = rows::key(Kind::Pattern, rows.number, &[]);
    rows.scan(&prefix, &[], &mut |key, row| {
        let pattern = rows.pattern(rows::digest_of(key)?);
        let owner = owner_of(&pattern.key);
        let mut list = |id: &_, block| records.push(Record::new(&table.digest(id), owner, block));
        match Row::decode(row)? {
            Row::Small(small) => {
                for episode in listed_episodes(Some(&small)) {
                    list(episode, IN_ROW);
                }
            }
            Row::Head(head) => {
                derive_large(&pattern, head, list, &mut batch)?;
                samples.insert(pattern.sample_key());
            }
        }
        Ok(true)
    })?;
    for key in read_all(rows, EpisodeRows::Samples)?.into_keys() {
        if !samples.contains(&*key) {
            batch.insert(key, None);
        }
    }

    records.sort_unstable();
    records.dedup();
    if unless_damaged(all_records(rows))?.as_ref() != Some(&records) {
        delete_all(rows, EpisodeRows::Table, &mut batch)?;
        batch.extend(rows_with(rows, &records));
    }

    let mut counts = Changes::default();
    for citations in records.chunk_by(|a, b| a.digest() == b.digest()) {
        counts.add(
            &citations.iter().map(Record::owner).dedup().collect_vec(),
            1,
        );
    }
    let counts: Batch = counts.into_rows(rows).collect();
    if read_all(rows, EpisodeRows::SharedCounts)? != counts {
        delete_all(rows, EpisodeRows::SharedCounts, &mut batch)?;
        batch.extend(counts);
    }
    Ok(batch)
}

/// Calls `list` with each episode and its block, and corrects the sample and the head's counts.
fn derive_large(
    rows: &PatternRows<'_>,
    mut head: Head,
    mut list: impl FnMut(&EpisodeId, u32),
    batch: &mut Batch,
) -> io::Result<()> {
    let mut blocks = Vec::from(head.open_blocks()?);
    for (number, row) in rows.blocks()? {
        blocks.push((number, decode_block(&row)?));
    }
    let pairs = || blocks.iter().flat_map(|(_, pairs)| pairs);
    head.check(pairs())?;

    let mut sealed = Vec::new();
    for (number, pairs) in &blocks {
        for (episode, _) in pairs {
            list(episode, *number);
            sealed.extend(head.is_sealed(*number).then(|| episode.clone()));
        }
    }

    let stored = head.encode();
    head.episode_count = pairs().map(|(id, _)| id).sorted_unstable().dedup().count();
    head.manual_pairs = pairs().filter(|(_, dot)| !dot.actor.is_engine()).count();

    let expected = sealed.iter().filter(|episode| head.sample.include(episode));
    let expected: BTreeSet<_> = expected.cloned().collect();
    let sample = unless_damaged(Sample::read(rows, &head.sample))?;
    if sample.is_none_or(|sample| sample.episodes != expected) {
        let (update, bounds) = Sample::of(sealed, rows.space.limits().sample).encode(rows);
        batch.extend([update]);
        head.sample = bounds;
    } else if expected.is_empty() && rows.space.decode(&rows.sample_key(), |_| Ok(()))?.is_some() {
        batch.insert(rows.sample_key().into(), None);
    }

    let derived = head.encode();
    if derived != stored {
        batch.extend([rows.row_update(Some(derived))]);
    }
    Ok(())
}

fn read_all(rows: Rows<'_>, kind: EpisodeRows) -> io::Result<Batch> {
    let mut all = Batch::new();
    rows.scan(&rows.key(kind, &[]), &[], &mut |key, row| {
        all.insert(key.into(), Some(row.into()));
        Ok(true)
    })?;
    Ok(all)
}

fn delete_all(rows: Rows<'_>, kind: EpisodeRows, batch: &mut Batch) -> io::Result<()> {
    rows.scan(&rows.key(kind, &[]), &[], &mut |key, _| {
        batch.insert(key.into(), None);
        Ok(true)
    })
}

fn unless_damaged<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        result => result.map(Some),
    }
}
