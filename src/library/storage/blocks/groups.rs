//! Counts the episodes of groups of patterns, if possible without reading them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::{EpisodeId, Key, SpaceName};
use itertools::Itertools;

use super::counts::{Owner, subtract_shared};
use super::head::{Row, is_listed};
use super::rows::Rows;
use super::table::{Table, owner_of};

/// Returns the number of distinct episodes in each group of patterns.
pub fn count_episodes(
    rows: Rows<'_>,
    name: &SpaceName,
    groups: &[Vec<Key>],
) -> io::Result<Vec<usize>> {
    let mut table = Table::new(rows, name);
    let mut sums = Vec::with_capacity(groups.len());
    let mut groups_of = BTreeMap::<Owner, Vec<usize>>::new();
    for (index, group) in groups.iter().enumerate() {
        let mut sum = 0;
        let mut listed = Vec::new();
        let mut unlisted = BTreeSet::<EpisodeId>::new();
        for key in group.iter().sorted().dedup() {
            sum += match rows.pattern(*key).row()? {
                Some(Row::Head(head)) => head.episode_count,
                Some(Row::Small(small)) if is_listed(&small) => small.entries.episodes().len(),
                Some(Row::Small(small)) => {
                    unlisted.extend(small.entries.into_episodes());
                    continue;
                }
                None => continue,
            };
            listed.push(owner_of(key));
            groups_of.entry(owner_of(key)).or_default().push(index);
        }

        for episode in &unlisted {
            sum += usize::from(!table.is_cited_by(&table.digest(episode), &listed)?);
        }
        sums.push(sum);
    }

    match subtract_shared(rows, &groups_of, sums)? {
        Some(counts) => Ok(counts),
        None => groups
            .iter()
            .map(|keys| read_and_count(rows, keys))
            .collect(),
    }
}

fn read_and_count(rows: Rows<'_>, patterns: &[Key]) -> io::Result<usize> {
    let mut episodes = BTreeSet::new();
    for key in patterns {
        if let Some(stored) = rows.pattern(*key).stored()? {
            episodes.append(&mut stored.entries.into_episodes());
        }
    }
    Ok(episodes.len())
}
