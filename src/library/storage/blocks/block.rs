//! One block of a large pattern: some of its pairs, in order of arrival.
//!
//! The key of a block ends with its number. The row is a `MessagePack` array:
//!
//! ```text
//! actors  the distinct actors of the pairs
//! pairs   arrays of an episode, an index into `actors`, and a counter
//! ```
//!
//! An episode is a string, or 16 bytes if it is a UUID in lower case and with hyphens.

use std::borrow::Borrow;
use std::{fmt, io};

use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::model::{Actor, Dot, EpisodeId};
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use twox_hash::XxHash64;
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use crate::storage::index::rows::damaged;

/// An episode, and the dot of an entry that cites it.
pub type Pair = (EpisodeId, Dot);

/// The sealed blocks of a pattern as the index stores them, each with its number.
pub type EncodedBlocks = Vec<(u32, Vec<u8>)>;

/// Stands for a block if the pair stays in the row of its pattern. Blocks are numbered from 1.
pub const IN_ROW: u32 = 0;

/// An episode in its stored form.
pub struct Packed<T>(pub T);

impl<T: Borrow<EpisodeId>> Serialize for Packed<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = self.0.borrow().as_str();
        if text.len() == Hyphenated::LENGTH
            && !text.bytes().any(|byte| byte.is_ascii_uppercase())
            && let Ok(uuid) = Uuid::try_parse(text)
        {
            return serializer.serialize_bytes(uuid.as_bytes());
        }
        serializer.serialize_str(text)
    }
}

impl<'de> Deserialize<'de> for Packed<EpisodeId> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PackedVisitor).map(Self)
    }
}

struct PackedVisitor;

impl Visitor<'_> for PackedVisitor {
    type Value = EpisodeId;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an episode")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<EpisodeId, E> {
        EpisodeId::new(text).map_err(E::custom)
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<EpisodeId, E> {
        let uuid = Uuid::from_slice(bytes).map_err(E::custom)?.hyphenated();
        self.visit_str(uuid.encode_lower(&mut Uuid::encode_buffer()))
    }
}

pub fn encode_block(pairs: &[Pair]) -> Vec<u8> {
    let mut actors: Vec<Actor> = pairs.iter().map(|(_, dot)| dot.actor).collect();
    actors.sort_unstable();
    actors.dedup();
    let fields = pairs.iter().map(|(episode, dot)| {
        let index = actors.partition_point(|actor| *actor < dot.actor);
        (Packed(episode), index, dot.counter)
    });
    encode(&(&actors, fields.collect::<Vec<_>>()))
}

pub fn decode_block(row: &[u8]) -> io::Result<Vec<Pair>> {
    type Fields = (Vec<Actor>, Vec<(Packed<EpisodeId>, usize, u64)>);
    let (actors, fields): Fields = read(row).map_err(damaged)?;
    let pair = |(Packed(episode), index, counter)| match actors.get::<usize>(index) {
        Some(&actor) => Ok((episode, Dot { actor, counter })),
        None => Err(damaged("a block refers to an unknown actor")),
    };
    fields.into_iter().map(pair).collect()
}

/// The checksum of a set of pairs. XOR with the checksum of one pair adds or removes that pair.
pub fn checksum<'a>(pairs: impl IntoIterator<Item = &'a Pair>) -> u64 {
    pairs.into_iter().fold(0, |sum, (episode, dot)| {
        let seed = XxHash64::oneshot(dot.actor.0, &dot.counter.to_le_bytes());
        sum ^ XxHash64::oneshot(seed, episode.as_str().as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_usual_spelling_of_a_uuid_is_stored_as_bytes() {
        let uuid = "67e55044-10b1-426f-9247-bb680e5fe0c8";
        let length = |text: &str| {
            let dot = Dot {
                actor: Actor(1),
                counter: 1,
            };
            let pairs = [(EpisodeId::new(text).unwrap(), dot)];
            let row = encode_block(&pairs);
            assert_eq!(decode_block(&row).unwrap(), pairs);
            row.len()
        };
        assert_eq!(length(uuid) + 20, length(&uuid.to_uppercase()));
        for other in [
            uuid.replace('-', ""),
            uuid.replace('-', "0"),
            "x".repeat(16),
        ] {
            assert!(length(&other) >= length(uuid) - 1);
        }
    }
}
