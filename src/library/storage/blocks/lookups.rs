//! Lookups in a table that go by digests alone: whether an episode is deleted, and who cites it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::{EpisodeId, Key, SpaceName};

use super::counts::Owner;
use super::head::Row;
use super::rows::Rows;
use super::table::Table;
use crate::storage::index::rows::{self, Kind};
use crate::tombstone::{EpisodeDigest, Salt};

/// How many lookups share the rows that they read. A commit waits for at most this many, which take
/// a few milliseconds.
pub const LOOKUPS_PER_BATCH: usize = 512;

/// What a lookup asks about an episode.
#[derive(Clone, Copy)]
pub enum Question {
    /// Whether any pattern that the table lists cites it.
    IsCited,
    /// Whether the table, which is that of a tombstone space, has the marker of its deletion.
    IsDeleted,
}

/// Returns each episode with the digest to look up. In this order, each row is read once.
pub fn lookups<'a>(
    name: &SpaceName,
    question: Question,
    episodes: impl IntoIterator<Item = &'a str>,
) -> Vec<(EpisodeDigest, &'a str)> {
    let salt = Salt::of(name);
    let lookup = |episode| match question {
        Question::IsCited => (salt.digest(episode), episode),
        Question::IsDeleted => (salt.digest(salt.marker(episode).as_str()), episode),
    };
    let mut lookups: Vec<_> = episodes.into_iter().map(lookup).collect();
    lookups.sort_unstable_by_key(|(digest, _)| *digest);
    lookups
}

/// Returns the episodes of those [`lookups`] for which the answer is `wanted`.
pub fn answered<'a>(
    rows: Rows<'_>,
    name: &SpaceName,
    lookups: &[(EpisodeDigest, &'a str)],
    wanted: bool,
) -> io::Result<Vec<&'a str>> {
    let mut table = Table::with_rows_of(rows, name, lookups.iter().map(|(digest, _)| digest))?;
    let mut episodes = Vec::new();
    for (digest, episode) in lookups {
        if table.is_cited(digest)? == wanted {
            episodes.push(*episode);
        }
    }
    Ok(episodes)
}

/// Returns the large patterns that cite an episode with one of `digests`, each with those episodes.
pub fn find_cited(
    rows: Rows<'_>,
    name: &SpaceName,
    digests: &BTreeSet<EpisodeDigest>,
) -> io::Result<BTreeMap<Key, Vec<EpisodeId>>> {
    let mut table = Table::with_rows_of(rows, name, digests)?;
    let mut blocks = BTreeMap::<Owner, BTreeSet<u32>>::new();
    for digest in digests {
        for (owner, block) in table.citations(digest)? {
            blocks.entry(owner).or_default().insert(block);
        }
    }

    let mut cited = BTreeMap::new();
    for (owner, numbers) in blocks {
        let prefix = rows::key(Kind::Pattern, rows.number, &owner);
        let mut found = None;
        rows.scan(&prefix, &[], &mut |key, row| {
            found = Some((rows::digest_of(key)?, Row::decode(row)?));
            Ok(false)
        })?;
        let Some((key, Row::Head(head))) = found else {
            continue;
        };

        let open = head.open_blocks()?.into_iter();
        let open = open.filter(|(number, _)| numbers.contains(number));
        let mut pairs: Vec<_> = open.flat_map(|(_, pairs)| pairs).collect();
        for number in numbers.iter().filter(|number| head.is_sealed(**number)) {
            pairs.append(&mut rows.pattern(key).block(*number)?);
        }
        let episodes = pairs.into_iter().map(|(episode, _)| episode);
        let episodes = episodes.filter(|episode| digests.contains(&table.digest(episode)));
        cited.insert(key, episodes.collect());
    }
    Ok(cited)
}
