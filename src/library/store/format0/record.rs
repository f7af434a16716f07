//! Decodes the row values of format 0.
//!
//! The values are protected by checksums, so the decoder only rejects input that it cannot parse.
//!
//! A *number* is encoded as LEB128. *Bytes* are a length (a number) followed by the data. *Actors*
//! are a count (a number) followed by that many actors of 8 bytes each. A *dot* is two numbers: an
//! index into the preceding list of actors, and the event counter.
//!
//! - record: the byte 1; id (bytes); context: a number, and that many actors (8 bytes), each with a
//!   number; episodes, as bytes; actors; a number and that many opinions; a number and that many
//!   descriptions.
//! - episodes: actors; a number, and for each episode: the length of the prefix that its id shares
//!   with the previous id (number), the remaining suffix (bytes), and a dot.
//! - opinion: a dot; replica (8 bytes); confidence and strength (4 bytes each, in units of 2^-30);
//!   weight (number); twice the milliseconds since 1970 (number), odd before 1970.
//! - description: a dot, and the hash of a label with its embedding (32 bytes).
//! - label with embedding: a byte for the encoding; dimensions (number); label (bytes); the values.
//! - encodings: 0: 32-bit floats. 1: 16-bit floats. 2: a 32-bit float, and signed bytes that are
//!   multiples of it.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{
    Actor, Dot, Embedding, EpisodeId, Opinion, PatternId, Ratio, ReplicaId, TIME_MAX,
};

/// The only version of the record encoding.
const VERSION: u8 = 1;

/// The stored state of one pattern.
pub struct Pattern {
    pub id: PatternId,
    /// The surviving part of each event.
    pub events: BTreeMap<Dot, Event>,
}

/// The surviving part of one event. Multiple opinions or descriptions indicate a fork: two
/// processes used the same actor.
#[derive(Clone, Default)]
pub struct Event {
    pub episodes: BTreeSet<EpisodeId>,
    pub opinions: Vec<Opinion>,
    /// The hashes of descriptions, each of which is a label with its embedding.
    pub descriptions: Vec<[u8; 32]>,
}

impl Pattern {
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        if reader.array()? != [VERSION] {
            return None;
        }
        let id = PatternId::new(&reader.text()?).ok()?;
        let mut pattern = Self {
            id,
            events: BTreeMap::new(),
        };
        // Skip the causal context: this pattern's events beyond the common version vector.
        for _ in 0..reader.varint()? {
            reader.take(8)?;
            reader.varint()?;
        }
        pattern.read_episodes(reader.bytes()?)?;
        let actors = reader.actors()?;
        for _ in 0..reader.varint()? {
            let dot = reader.dot(&actors)?;
            let opinion = reader.opinion()?;
            pattern
                .events
                .entry(dot)
                .or_default()
                .opinions
                .push(opinion);
        }
        for _ in 0..reader.varint()? {
            let dot = reader.dot(&actors)?;
            let description = reader.array()?;
            pattern
                .events
                .entry(dot)
                .or_default()
                .descriptions
                .push(description);
        }
        reader.0.is_empty().then_some(pattern)
    }

    /// Decodes and adds a list of episodes. Large patterns store these lists in separate rows.
    pub fn read_episodes(&mut self, bytes: &[u8]) -> Option<()> {
        let mut reader = Reader(bytes);
        let actors = reader.actors()?;
        let mut id = Vec::new();
        for _ in 0..reader.varint()? {
            // Ids are prefix-compressed against the previous id.
            id.truncate(usize::try_from(reader.varint()?).ok()?);
            id.extend(reader.bytes()?);
            let dot = reader.dot(&actors)?;
            let episode = EpisodeId::new(str::from_utf8(&id).ok()?).ok()?;
            self.events.entry(dot).or_default().episodes.insert(episode);
        }
        reader.0.is_empty().then_some(())
    }
}

/// Reads a label and its embedding.
pub fn read_description(bytes: &[u8]) -> Option<(String, Embedding)> {
    let mut reader = Reader(bytes);
    let [encoding] = reader.array()?;
    let dimensions = reader.varint()?;
    let label = reader.text()?;
    let embedding = match encoding {
        0 => Embedding::from_f32(values(reader.0, f32::from_le_bytes)),
        1 => Embedding::from_f32(values(reader.0, |half| from_f16(u16::from_le_bytes(half)))),
        2 => {
            // An all-zero vector has a scale of 0, which format 1 does not allow.
            let scale = f32::from_le_bytes(reader.array()?).max(f32::MIN_POSITIVE);
            Embedding::from_int8(scale, values(reader.0, i8::from_le_bytes))
        }
        _ => return None,
    };
    let embedding = embedding.ok()?;
    (embedding.dimensions() as u64 == dimensions).then_some((label, embedding))
}

fn values<const N: usize, T>(bytes: &[u8], read: fn([u8; N]) -> T) -> Vec<T> {
    bytes
        .as_chunks()
        .0
        .iter()
        .map(|value| read(*value))
        .collect()
}

/// Converts a finite half-precision float.
fn from_f16(half: u16) -> f32 {
    let exponent = u32::from(half >> 10 & 0x1f);
    let fraction = u32::from(half & 0x3ff);
    let magnitude = if exponent == 0 {
        // Subnormal: the fraction is in units of 2^-24.
        f32::from(half & 0x3ff) / 16_777_216.0
    } else {
        f32::from_bits((exponent + 112) << 23 | fraction << 13)
    };
    if half >> 15 == 0 {
        magnitude
    } else {
        -magnitude
    }
}

/// The bytes that have not been read yet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: u64) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(usize::try_from(count).ok()?)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N as u64)?.try_into().ok()
    }

    /// Reads an unsigned LEB128 integer.
    fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let [byte] = self.array()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.varint()?;
        self.take(length)
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.into()).ok()
    }

    fn actors(&mut self) -> Option<Vec<Actor>> {
        (0..self.varint()?)
            .map(|_| Some(Actor(u64::from_le_bytes(self.array()?))))
            .collect()
    }

    /// Reads a dot whose actor is encoded as an index into `actors`.
    fn dot(&mut self, actors: &[Actor]) -> Option<Dot> {
        let actor = *actors.get(usize::try_from(self.varint()?).ok()?)?;
        Some(Dot {
            actor,
            counter: self.varint()?,
        })
    }

    fn ratio(&mut self) -> Option<Ratio> {
        Ratio::try_from(u32::from_le_bytes(self.array()?)).ok()
    }

    fn opinion(&mut self) -> Option<Opinion> {
        let replica = ReplicaId(u64::from_le_bytes(self.array()?));
        let confidence = self.ratio()?;
        let strength = self.ratio()?;
        let weight = u32::try_from(self.varint()?).ok()?;
        // The time is zigzag-encoded. Format 1 has no times before 1970, so clamp those to 0.
        let at = self.varint()?;
        let at = if at % 2 == 0 {
            (at / 2).min(TIME_MAX)
        } else {
            0
        };
        Some(Opinion {
            replica,
            confidence: Some(confidence),
            strength,
            weight,
            at,
        })
    }
}
