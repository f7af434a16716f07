//! An immutable set of episode ids that takes about 16 bytes for each UUID.
//!
//! Ids are grouped by length. Each group has a **template**, which says for each position whether
//! all ids have the same byte there, a lowercase hexadecimal digit, or any byte. A **record** holds
//! the 0, 4 or 8 bits of each position. That is lossless and preserves the order, so a group is one
//! sorted set of records of equal width. An id that does not fit widens the template.
//!
//! An unpacked UUID takes about 90 bytes. Patterns stay unpacked if a tombstone applies to them, or
//! once the process has called `snapshot` or `current_beliefs` on their space.

mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use itertools::{EitherOrBoth, Itertools};

use self::records::Records;
use crate::model::ids::{EpisodeId, NAME_MAX};

const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Fits any id or record.
type Buffer = [u8; NAME_MAX];

/// Clones share their records.
#[derive(Clone, PartialEq, Default)]
pub struct PackedEpisodes {
    by_length: BTreeMap<usize, Arc<Group>>,
}

#[derive(PartialEq)]
struct Group {
    template: Vec<Slot>,
    records: Records,
}

#[derive(Clone, Copy, PartialEq)]
enum Slot {
    Constant(u8),
    Hex,
    Byte,
}

impl PackedEpisodes {
    /// Adds episodes, which may be present already.
    pub fn extend(&mut self, episodes: &BTreeSet<EpisodeId>) {
        for (length, ids) in by_length(episodes) {
            let group = match self.by_length.get(&length) {
                Some(old) => old.with(&ids).unwrap_or_else(|| old.widened_with(&ids)),
                None => Group::new(&ids),
            };
            self.by_length.insert(length, group.into());
        }
    }

    /// Removes episodes, which may be absent already.
    pub fn remove(&mut self, episodes: &BTreeSet<EpisodeId>) {
        for (length, ids) in by_length(episodes) {
            let Some(old) = self.by_length.remove(&length) else {
                continue;
            };
            let group = old.without(&ids);
            if group.records.len() > 0 {
                self.by_length.insert(length, group.into());
            }
        }
    }

    pub fn len(&self) -> usize {
        self.groups().map(|group| group.records.len()).sum()
    }

    pub fn contains(&self, id: &str) -> bool {
        let Some(group) = self.by_length.get(&id.len()) else {
            return false;
        };
        matches!(group.encode(id, &mut [0; NAME_MAX]), Some(record) if group.records.contains(record))
    }

    /// Iterates in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = EpisodeId> {
        self.groups().map(Group::ids).kmerge()
    }

    pub fn iter_descending(&self) -> impl Iterator<Item = EpisodeId> {
        self.groups()
            .map(|group| group.ids().rev())
            .kmerge_by(|a, b| a > b)
    }

    /// Returns ids that give `earlier` the same `count` highest ones as this set, and decodes no
    /// others. Returns `None` if such an id may have been removed.
    pub fn added_to_highest(&self, earlier: &Self, count: usize) -> Option<Vec<EpisodeId>> {
        let mut added = Vec::new();
        for groups in self.groups().zip_longest(earlier.groups()) {
            let (new, old) = groups
                .both()
                .filter(|(new, old)| new.template == old.template)?;
            let pairs = new
                .records
                .iter()
                .rev()
                .merge_join_by(old.records.iter().rev(), |a, b| b.cmp(a));
            for pair in pairs.take(count) {
                match pair {
                    EitherOrBoth::Both(..) => {}
                    EitherOrBoth::Left(record) => added.push(new.id(record)),
                    EitherOrBoth::Right(_) => return None,
                }
            }
        }
        Some(added)
    }

    /// Whether any id passes `test`. Allocates nothing.
    pub fn any(&self, mut test: impl FnMut(&str) -> bool) -> bool {
        let mut buffer = [0; NAME_MAX];
        self.groups().any(|group| {
            group
                .records
                .iter()
                .any(|record| test(group.decode(record, &mut buffer)))
        })
    }

    /// Returns the ids that are not in `other`. Decodes only those if the templates are equal.
    pub fn difference(&self, other: &Self) -> Vec<EpisodeId> {
        let mut missing = Vec::new();
        for (length, group) in &self.by_length {
            match other.by_length.get(length) {
                Some(theirs) if theirs.template == group.template => {
                    let pairs = group
                        .records
                        .iter()
                        .merge_join_by(theirs.records.iter(), Ord::cmp);
                    let records = pairs.filter_map(EitherOrBoth::just_left);
                    missing.extend(records.map(|record| group.id(record)));
                }
                _ => missing.extend(group.ids().filter(|id| !other.contains(id.as_str()))),
            }
        }
        missing
    }

    fn groups(&self) -> impl Iterator<Item = &Group> {
        self.by_length.values().map(Arc::as_ref)
    }
}

/// Groups ids by their length, in ascending order.
fn by_length(episodes: &BTreeSet<EpisodeId>) -> BTreeMap<usize, Vec<&str>> {
    let mut by_length = BTreeMap::<usize, Vec<&str>>::new();
    for id in episodes.iter().map(EpisodeId::as_str) {
        by_length.entry(id.len()).or_default().push(id);
    }
    by_length
}

impl fmt::Debug for PackedEpisodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl Group {
    /// Packs at least one id. The ids must be sorted, distinct and equally long.
    fn new(ids: &[&str]) -> Self {
        let mut template: Vec<_> = ids[0].bytes().map(Slot::Constant).collect();
        for id in ids {
            for (slot, byte) in template.iter_mut().zip(id.bytes()) {
                *slot = slot.widened(byte);
            }
        }

        let bits: usize = template.iter().map(|slot| slot.bits()).sum();
        let empty = Self {
            template,
            records: Records::new(bits.div_ceil(8).max(1)),
        };
        empty.with(ids).expect("the template fits all ids")
    }

    /// Returns a copy with further sorted `ids`, or `None` if one does not fit the template.
    fn with(&self, ids: &[&str]) -> Option<Self> {
        let mut new = Vec::with_capacity(ids.len() * self.records.width());
        let mut buffer = [0; NAME_MAX];
        for id in ids {
            new.extend_from_slice(self.encode(id, &mut buffer)?);
        }

        Some(Self {
            template: self.template.clone(),
            records: self.records.with(&new),
        })
    }

    /// Returns a copy without these sorted `ids`.
    fn without(&self, ids: &[&str]) -> Self {
        let mut removed = Vec::with_capacity(ids.len() * self.records.width());
        let mut buffer = [0; NAME_MAX];
        for id in ids {
            removed.extend_from_slice(self.encode(id, &mut buffer).unwrap_or_default());
        }

        Self {
            template: self.template.clone(),
            records: self.records.without(&removed),
        }
    }

    /// Like [`Self::with`], but packs all ids again with a new template.
    fn widened_with(&self, ids: &[&str]) -> Self {
        let old: Vec<_> = self.ids().collect();
        let all = old.iter().map(EpisodeId::as_str).merge(ids.iter().copied());
        Self::new(&all.dedup().collect_vec())
    }

    fn ids(&self) -> impl DoubleEndedIterator<Item = EpisodeId> {
        self.records.iter().map(|record| self.id(record))
    }

    fn id(&self, record: &[u8]) -> EpisodeId {
        EpisodeId::new(self.decode(record, &mut [0; NAME_MAX])).expect("only ids are packed")
    }

    /// Returns the record of an id, or `None` if it does not fit the template.
    fn encode<'a>(&self, id: &str, buffer: &'a mut Buffer) -> Option<&'a [u8]> {
        debug_assert_eq!(id.len(), self.template.len());
        let record = &mut buffer[..self.records.width()];
        record.fill(0);
        let mut bits = 0;
        let mut push = |nibble: u8| {
            record[bits / 8] |= nibble << (4 - bits % 8);
            bits += 4;
        };

        for (slot, byte) in self.template.iter().zip(id.bytes()) {
            match *slot {
                Slot::Constant(constant) if constant == byte => {}
                Slot::Constant(_) => return None,
                Slot::Hex => push(hex_value(byte)?),
                Slot::Byte => {
                    push(byte >> 4);
                    push(byte & 0xf);
                }
            }
        }
        Some(record)
    }

    fn decode<'a>(&self, record: &[u8], buffer: &'a mut Buffer) -> &'a str {
        let mut bits = 0;
        let mut next = || {
            let nibble = (record[bits / 8] >> (4 - bits % 8)) & 0xf;
            bits += 4;
            nibble
        };

        for (slot, byte) in self.template.iter().zip(&mut *buffer) {
            *byte = match *slot {
                Slot::Constant(constant) => constant,
                Slot::Hex => HEX_DIGITS[usize::from(next())],
                Slot::Byte => (next() << 4) | next(),
            };
        }
        str::from_utf8(&buffer[..self.template.len()]).expect("packing is lossless")
    }
}

impl Slot {
    fn bits(self) -> usize {
        match self {
            Self::Constant(_) => 0,
            Self::Hex => 4,
            Self::Byte => 8,
        }
    }

    /// Returns the narrowest slot that also fits `byte`.
    fn widened(self, byte: u8) -> Self {
        let is_hex = |byte| hex_value(byte).is_some();
        match self {
            Self::Constant(constant) if constant == byte => self,
            Self::Constant(constant) if is_hex(constant) && is_hex(byte) => Self::Hex,
            Self::Hex if is_hex(byte) => self,
            _ => Self::Byte,
        }
    }
}

fn hex_value(digit: u8) -> Option<u8> {
    // The digits of ids are random, so a branch between numbers and letters would be slow.
    let value = ((digit & 0xf) + 9 * (digit >> 6)) & 0xf;
    (HEX_DIGITS[usize::from(value)] == digit).then_some(value)
}

#[cfg(test)]
#[allow(clippy::duplicate_mod)]
#[path = "../../../../tests/support/seeds.rs"]
mod seeds;

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    fn uuid(random: &mut Rng) -> String {
        let mut digits = |count| (0..count).map(|_| random.digit(16)).collect::<String>();
        [8, 4, 4, 4, 12].map(&mut digits).join("-")
    }

    fn any_id(random: &mut Rng, kinds: usize) -> EpisodeId {
        let id = match random.usize(..kinds) {
            0 => uuid(random),
            1 => format!("ep_{:08x}", random.u32(..300)),
            2 => format!("mem_{:08x}", random.u32(..)),
            3 => (0..random.usize(1..4))
                .filter_map(|_| random.choice(['\0', '/', '9', 'a', 'g', 'é', '語']))
                .collect(),
            4 => (0..NAME_MAX).map(|_| random.alphanumeric()).collect(),
            _ => uuid(random).to_uppercase(),
        };
        EpisodeId::new(&id).unwrap()
    }

    #[test]
    fn a_packed_set_agrees_with_a_btree_set() {
        for seed in seeds::seeds(12, 500) {
            let mut random = Rng::with_seed(seed);
            let mut sets = <[(PackedEpisodes, BTreeSet<EpisodeId>); 2]>::default();
            for round in 0..24 {
                let count = random.usize(..12);
                let ids: BTreeSet<_> = (0..count)
                    .map(|_| any_id(&mut random, 1 + round / 4))
                    .collect();
                for (packed, expected) in &mut sets {
                    if random.u8(..4) == 0 {
                        continue;
                    }
                    assert!(
                        ids.iter()
                            .all(|id| packed.contains(id.as_str()) == expected.contains(id))
                    );
                    packed.extend(&ids);
                    expected.extend(ids.clone());

                    let share = random.choice([0, 0, 10, 90]).unwrap();
                    let absent = any_id(&mut random, 1 + round / 4);
                    let removed = expected.iter().filter(|_| random.u8(..100) < share);
                    let removed: BTreeSet<_> = removed.cloned().chain([absent]).collect();
                    packed.remove(&removed);
                    *expected = &*expected - &removed;
                }

                let [(packed, expected), (other, others)] = &sets;
                assert_eq!(packed.len(), expected.len());
                if let Some(added) = packed.added_to_highest(other, 3) {
                    let updated: BTreeSet<_> = others.iter().chain(&added).collect();
                    assert!(
                        updated
                            .into_iter()
                            .rev()
                            .take(3)
                            .eq(expected.iter().rev().take(3))
                    );
                }
                assert!(packed.iter().eq(expected.iter().cloned()));
                assert!(packed.iter_descending().eq(expected.iter().rev().cloned()));
                assert!(expected.iter().all(|id| packed.contains(id.as_str())));
                assert_eq!(
                    packed.any(|id| ids.contains(id)),
                    !ids.is_disjoint(expected)
                );
                assert!(
                    packed
                        .difference(other)
                        .iter()
                        .sorted()
                        .eq(expected.difference(others))
                );
            }
        }
    }

    #[test]
    fn a_uuid_takes_16_bytes() {
        let mut random = Rng::with_seed(1);
        let mut packed = PackedEpisodes::default();
        for _ in 0..100 {
            packed.extend(&[any_id(&mut random, 1)].into());
        }
        assert_eq!(packed.by_length[&36].records.iter().flatten().count(), 1600);
    }
}
