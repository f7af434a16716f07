//! Converts one space from format 0 into current pattern states and a version vector.
//!
//! Events keep their dots. Format 1 needs a single version vector that holds for all patterns, so
//! that a missing event counts as removed rather than unseen. In format 0, individual patterns can
//! be ahead of the common vector, or behind it after damage. The surviving parts of events outside
//! the common vector are converted into new events.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{
    Actor, Content, Digest, Dot, Embedding, Entries, Entry, Invalid, Label, NewDescription,
    PatternId, ReplicaId, SpaceName, Stamp, Text, Versions,
};
use consilience_crdt::replica::{Memory, Replica, State};
use crdts::CmRDT;

use super::record::{Event, Pattern, read_description};
use super::rows::{Rows, checksum};
use crate::error::Result;

/// The maximum number of events per actor in a dump.
const EVENTS_MAX: u64 = 1 << 20;
/// The weight of every description. Format 0 does not store one, and all nodes must agree on it.
const WEIGHT: u32 = 1;
/// The time and author of every text, which format 0 does not store either.
const STAMP: Stamp = Stamp {
    at: 0,
    by: ReplicaId(0),
};
/// Offsets in row `a` of the pattern count, the sum of the checksums of the version rows, and a
/// copy of row `s`.
const COUNT_OFFSET: usize = 32;
const SUM_OFFSET: usize = 48;
const DESCRIPTOR_OFFSET: usize = 56;
/// The offset of the space name in row `s`.
const NAME_OFFSET: usize = 6;

/// The converted state of one pattern.
struct ConvertedPattern {
    pattern: PatternId,
    /// The surviving parts of its events. Entries without a dot become new events.
    entries: Vec<(Option<Dot>, Entry)>,
    contents: BTreeMap<Digest, Content>,
}

/// The rows of one space.
struct Source<'a> {
    rows: &'a Rows,
    number: &'a [u8],
}

/// Returns the numbers of all spaces, and whether the list is complete.
pub fn numbers(rows: &Rows) -> io::Result<(BTreeSet<Vec<u8>>, bool)> {
    // Each space is listed under both `s` (descriptor) and `a` (totals), so one complete scan is
    // enough.
    let (spaces, is_complete) = rows.key_suffixes(b"s")?;
    let (totals, has_all_totals) = rows.key_suffixes(b"a")?;
    Ok((
        spaces.into_iter().chain(totals).collect(),
        is_complete || has_all_totals,
    ))
}

/// Reads a space into a replica. Also returns the number of unreadable or incomplete patterns.
pub fn read(rows: &Rows, number: &[u8]) -> Result<(SpaceName, Replica<Memory>, usize)> {
    let source = Source { rows, number };
    let name = source.name()?;
    let (mut versions, is_verified) = source.versions()?;
    let (patterns, mut damaged) = source.patterns()?;
    damaged = damaged.max(usize::from(!is_verified));
    if damaged > 0 {
        // Unreadable events must not count as removed.
        versions.clear();
    }

    let mut converted = Vec::new();
    for Pattern { id, events } in patterns {
        let mut new = ConvertedPattern {
            pattern: id,
            entries: Vec::new(),
            contents: BTreeMap::new(),
        };
        let mut is_damaged = false;
        for (dot, event) in events {
            if !source.add(&dot, event, &mut new)? {
                // A peer may still have this event.
                let known = versions.entry(dot.actor).or_default();
                *known = (*known).min(dot.counter.saturating_sub(1));
                is_damaged = true;
            }
        }
        damaged += usize::from(is_damaged);
        converted.push(new);
    }
    let replica = replica(&name, &versions, converted)?;
    Ok((name, replica, damaged))
}

impl Source<'_> {
    fn key(&self, letter: u8, name: &[u8]) -> Vec<u8> {
        [&[letter], self.number, name].concat()
    }

    fn name(&self) -> Result<SpaceName> {
        for (letter, at) in [(b's', NAME_OFFSET), (b'a', DESCRIPTOR_OFFSET + NAME_OFFSET)] {
            let row = self.rows.get(&self.key(letter, &[]))?.unwrap_or_default();
            let name = row.get(at..).and_then(|name| str::from_utf8(name).ok());
            if let Some(name) = name.filter(|name| !name.is_empty()) {
                return Ok(SpaceName::new(name)?);
            }
        }
        let number = self
            .number
            .iter()
            .fold(0, |all, byte| all << 8 | u64::from(*byte));
        Ok(SpaceName::new(&format!("space-{number}"))?)
    }

    /// Returns the version vector common to all patterns, and whether its checksum confirms it.
    fn versions(&self) -> io::Result<(BTreeMap<Actor, u64>, bool)> {
        let mut versions = BTreeMap::new();
        let mut sum = 0_u64;
        // `k` rows hold the common version vector, and `o` rows the vectors of damaged patterns.
        // `h` rows mark those patterns, and only contribute to the checksum.
        for letter in *b"koh" {
            for name in self.rows.key_suffixes(&self.key(letter, &[]))?.0 {
                let Some(value) = self.rows.get(&self.key(letter, &name))? else {
                    continue;
                };
                // The sum is computed over keys with the space number set to zero.
                let key = [&[letter, 0, 0, 0, 0], &name[..]].concat();
                sum = sum.wrapping_add(u64::from_le_bytes(checksum(&key, &value)));
                let actor = name
                    .last_chunk()
                    .map(|actor| Actor(u64::from_be_bytes(*actor)));
                let events = value.try_into().ok().map(u64::from_le_bytes);
                if let (Some(actor), Some(events)) = (actor, events)
                    && letter != b'h'
                {
                    let known = versions.entry(actor).or_insert(events);
                    *known = events.min(*known);
                }
            }
        }
        // A space that was never written to has no totals row.
        let is_verified = self
            .total(SUM_OFFSET)?
            .map_or(versions.is_empty(), |expected| expected == sum);
        Ok((versions, is_verified))
    }

    /// Reads the number at offset `at` of the totals row `a`.
    fn total(&self, at: usize) -> io::Result<Option<u64>> {
        let row = self.rows.get(&self.key(b'a', &[]))?;
        Ok(row.and_then(|row| row.get(at..)?.first_chunk().map(|n| u64::from_le_bytes(*n))))
    }

    /// Returns all readable patterns and the number of unreadable ones.
    fn patterns(&self) -> io::Result<(Vec<Pattern>, usize)> {
        let (digests, has_digests) = self.rows.key_suffixes(&self.key(b'd', &[]))?;
        let (records, has_records) = self.rows.key_suffixes(&self.key(b'r', &[]))?;
        // Strip the chunk number from the key, because a record can span several rows.
        let records = records
            .into_iter()
            .map(|name| name[..name.len().min(16)].to_vec());
        let names: BTreeSet<Vec<u8>> = digests.into_iter().chain(records).collect();

        let mut patterns = Vec::new();
        let mut damaged = 0;
        for name in names {
            match self.pattern(&name)? {
                Some(pattern) => patterns.push(pattern),
                None => damaged += 1,
            }
        }

        let readable = patterns
            .iter()
            .filter(|pattern| !pattern.events.is_empty())
            .count() as u64;
        let missing = self
            .total(COUNT_OFFSET)?
            .unwrap_or(0)
            .saturating_sub(readable);
        let missing = usize::try_from(missing).unwrap_or(usize::MAX);
        Ok((
            patterns,
            damaged
                .max(missing)
                .max(usize::from(!has_digests || !has_records)),
        ))
    }

    /// Reads one pattern, or returns `None` if it is damaged.
    fn pattern(&self, name: &[u8]) -> io::Result<Option<Pattern>> {
        let Some(digest) = self.rows.get(&self.key(b'd', name))? else {
            return Ok(None);
        };
        let key = self.key(b'r', name);
        let Some(record) = self.rows.get_chunked(&key)? else {
            return Ok(None);
        };
        let mut sums = checksum(&key, &record).to_vec();
        let Some((has_rows, record)) = record.split_first() else {
            return Ok(None);
        };
        let Some(mut pattern) = Pattern::read(record) else {
            return Ok(None);
        };
        if *has_rows == 1 {
            // Large patterns store their episodes in separate values, each spanning several rows.
            let (rows, _) = self.rows.key_suffixes(&self.key(b'e', name))?;
            let values: BTreeSet<&[u8]> = rows.iter().map(|row| &row[..row.len().min(2)]).collect();
            for value in values {
                let key = self.key(b'e', &[name, value].concat());
                let Some(episodes) = self.rows.get_chunked(&key)? else {
                    return Ok(None);
                };
                sums.extend(checksum(&key, &episodes));
                let Some(()) = pattern.read_episodes(&episodes) else {
                    return Ok(None);
                };
            }
        }
        // The combined checksum detects rows that are individually valid but out of date.
        Ok(digest.ends_with(&checksum(name, &sums)).then_some(pattern))
    }

    /// Converts the surviving part of an event. Returns `false` if a description is unreadable.
    fn add(&self, dot: &Dot, event: Event, converted: &mut ConvertedPattern) -> Result<bool> {
        let mut descriptions = Vec::new();
        let mut is_complete = true;
        for name in &event.descriptions {
            let row = self.rows.get_chunked(&self.key(b'b', name))?;
            let Some((label, embedding)) = row.and_then(|row| read_description(&row)) else {
                is_complete = false;
                continue;
            };
            let new = convert_description(&converted.pattern, &label, embedding)?;
            let (description, contents) =
                new.to_stored(new.digests(&converted.pattern), WEIGHT, STAMP, true);
            descriptions.push(description);
            converted.contents.extend(contents);
        }
        let entries = Entry::pack(event.episodes, event.opinions, descriptions);
        let mut dot = Some(dot.clone());
        converted
            .entries
            .extend(entries.into_iter().map(|entry| (dot.take(), entry)));
        Ok(is_complete)
    }
}

/// Converts a format 0 label, which can be empty or up to 1,024 bytes long. A label that exceeds
/// the current limit is truncated, and stored in full as the text of the pattern.
fn convert_description(
    id: &PatternId,
    label: &str,
    embedding: Embedding,
) -> Result<NewDescription, Invalid> {
    let embedding = Some(embedding);
    if label.len() <= Label::MAX {
        let label = if label.is_empty() { id.as_str() } else { label };
        let label = Some(Label::new(label)?);
        return Ok(NewDescription {
            label,
            embedding,
            ..NewDescription::default()
        });
    }
    let end = label.floor_char_boundary(Label::MAX - '…'.len_utf8());
    let short = Label::new(&format!("{}…", &label[..end]))?;
    // Texts cannot contain NUL characters.
    let text = Text::new(&label.replace('\0', "\u{fffd}"))?;
    Ok(NewDescription {
        label: Some(short),
        embedding,
        text: Some(text),
        metadata: None,
    })
}

fn replica(
    name: &SpaceName,
    known: &BTreeMap<Actor, u64>,
    patterns: Vec<ConvertedPattern>,
) -> Result<Replica<Memory>> {
    let is_known = |dot: &Dot| {
        known
            .get(&dot.actor)
            .is_some_and(|known| *known >= dot.counter)
    };
    // Derive the actor from the content, so that new events get the same dots when the migration is
    // repeated or runs on a clone.
    let mut content = blake3::Hasher::new();
    for ConvertedPattern {
        pattern, entries, ..
    } in &patterns
    {
        for (dot, entry) in entries
            .iter()
            .filter(|(dot, _)| !dot.as_ref().is_some_and(is_known))
        {
            content.update(&encode(&(pattern, dot, entry)));
        }
    }
    let new_actor = actor(content.finalize().as_bytes());

    let mut new_events = 0;
    let mut states = Vec::new();
    for ConvertedPattern {
        pattern,
        entries,
        contents,
    } in patterns
    {
        let assign_dot = |(dot, entry): (Option<Dot>, Entry)| {
            let dot = dot.filter(is_known).unwrap_or_else(|| {
                new_events += 1;
                Dot {
                    actor: new_actor,
                    counter: new_events,
                }
            });
            (map_dot(dot), entry)
        };
        let entries: Entries = entries.into_iter().map(assign_dot).collect();
        if !entries.is_empty() {
            states.push(State {
                pattern,
                entries,
                contents: contents.into_values().collect(),
            });
        }
    }
    let versions = versions(known.iter().chain([(&new_actor, &new_events)]));
    Ok(Replica::from_states(name.as_str(), versions, states, [])?)
}

/// Builds the format 1 version vector from each actor's last event counter.
fn versions<'a>(known: impl Iterator<Item = (&'a Actor, &'a u64)>) -> Versions {
    let mut versions = Versions::new();
    for (actor, events) in known {
        let full = (1..events.div_ceil(EVENTS_MAX)).map(|actors| actors * EVENTS_MAX);
        for counter in full.chain([*events]) {
            versions.apply(
                map_dot(Dot {
                    actor: *actor,
                    counter,
                })
                .into(),
            );
        }
    }
    versions
}

/// Maps a dot to format 1. A format 0 actor can have more events than dumps allow, so the excess
/// moves to derived actors, which are the same on all nodes.
fn map_dot(
    Dot {
        actor: old,
        counter,
    }: Dot,
) -> Dot {
    let overflows = counter.saturating_sub(1) / EVENTS_MAX;
    let actor = if overflows == 0 {
        old
    } else {
        actor(&encode(&(old, overflows)))
    };
    Dot {
        actor,
        counter: counter - overflows * EVENTS_MAX,
    }
}

fn actor(bytes: &[u8]) -> Actor {
    Actor(
        digest(bytes)
            .0
            .first_chunk()
            .map_or(0, |actor| u64::from_le_bytes(*actor)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_actor_exceeds_the_event_limit_of_dumps() {
        for last in [
            1,
            EVENTS_MAX,
            EVENTS_MAX + 1,
            3 * EVENTS_MAX,
            3 * EVENTS_MAX + 7,
        ] {
            let versions = versions([(&Actor(7), &last)].into_iter());
            assert!(
                versions.iter().all(|dot| dot.counter <= EVENTS_MAX),
                "{last}"
            );
            // The mapping is injective, so the vector covers exactly `last` events.
            assert_eq!(versions.iter().map(|dot| dot.counter).sum::<u64>(), last);
            let includes = |number| {
                let Dot { actor, counter } = map_dot(Dot {
                    actor: Actor(7),
                    counter: number,
                });
                versions.get(&actor) >= counter
            };
            assert!(
                (1..=last).step_by(99_991).chain([last]).all(includes),
                "{last}"
            );
            assert!(!includes(last + 1), "{last}");
        }
        let last = Dot {
            actor: Actor(7),
            counter: EVENTS_MAX,
        };
        assert_eq!(map_dot(last.clone()), last);
    }

    /// If these bytes changed, nodes migrated by different versions would assign different dots to
    /// the same new event.
    #[test]
    fn the_hashed_encoding_of_a_new_event_is_stable() {
        let id = PatternId::new("p").unwrap();
        let opinion = consilience_crdt::model::Opinion {
            replica: ReplicaId(1 << 40),
            confidence: Some(consilience_crdt::model::Ratio::ONE),
            strength: consilience_crdt::model::Ratio::default(),
            weight: 3,
            at: 4,
        };
        let long = "x".repeat(300);
        let short = long[..253].to_owned() + "…";
        for (label, text) in [("rain", false), (long.as_str(), true)] {
            let new = convert_description(&id, label, Embedding::f32(&[1.0]).unwrap()).unwrap();
            let (description, contents) = new.to_stored(new.digests(&id), WEIGHT, STAMP, true);
            let entry = Entry::pack(BTreeSet::new(), [opinion], [description]).remove(0);
            let dot = Some(Dot {
                actor: Actor(7),
                counter: 8,
            });
            let vector = contents[0].0;
            let opinion = (1_u64 << 40, 1 << 30, 0, 3, 4);
            let empty = BTreeSet::<String>::new();
            let expected = if text {
                let description = (&short, vector, 1, (0, 0), contents[1].0);
                encode(&("p", Some((7, 8)), (empty, Some(opinion), Some(description))))
            } else {
                encode(&(
                    "p",
                    Some((7, 8)),
                    (empty, Some(opinion), Some((label, vector, 1))),
                ))
            };
            assert_eq!(encode(&(&id, dot, entry)), expected);
        }
    }

    #[test]
    fn long_labels_are_truncated_at_a_char_boundary() {
        let convert_description = |label: &str| {
            let embedding = Embedding::f32(&[1.0]).unwrap();
            let id = PatternId::new("id").unwrap();
            let new = convert_description(&id, label, embedding).unwrap();
            (
                new.label.unwrap().to_string(),
                new.text.map(|text| text.to_string()),
            )
        };
        assert_eq!(convert_description(""), ("id".into(), None));
        let longest = "x".repeat(Label::MAX);
        assert_eq!(convert_description(&longest), (longest, None));
        let long = "é".repeat(200);
        assert_eq!(
            convert_description(&long),
            ("é".repeat(126) + "…", Some(long))
        );
        assert!(
            convert_description(&"\0".repeat(Label::MAX + 1))
                .1
                .is_some()
        );
    }
}
