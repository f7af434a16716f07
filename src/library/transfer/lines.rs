//! The dump format: the CRDT state of a space as JSON lines.
//!
//! Each line holds one JSON object. Equal replicas produce byte-identical dumps, apart from the
//! version in the header, which can depend on the other spaces of the store.
//!
//! ```text
//! {"dump":1,"space":…}
//! {"pattern":…,"label":…,"text":…,"episodes":[…],"confidence":{…},"strength":{…},
//!     "events":[…],"embeddings":{…},"texts":{…}}
//! {"actor":…,"hashes":…}
//! {"patterns":…,"root":…,"versions":{ACTOR:EVENTS,…},"hash":…}
//! ```
//!
//! The pattern line is wrapped here only for display. Its fields from `label` to `strength` are
//! derived, for use by people and scripts, and `text` is only in a [plain](Form::Plain) dump.
//! Loading reports edits to them but reads only `events`, each of which is the surviving part of
//! one change, identified by its dot and hash. A pattern that changes during the dump gets a second
//! line at the end that replaces the first. A line without events means that the pattern was
//! removed.
//!
//! An actor gets a `hashes` line, with 8 hex digits per event, if some of its events appear in no
//! pattern. The hashes detect forks, in which two processes have used the same actor. An empty
//! `hashes` marks a known fork; see `replica/forks.rs`.
//!
//! A backup is a series of such dumps. Each but the last ends with `"more":true`, so that a reader
//! notices if the rest is missing. The header of a space that the store does not replicate has
//! `"withheld":true`; see `withheld.rs`. If a whole store has written opinions, the last line of
//! its backup has `"store"`, with its replica id and incarnations.
//!
//! Future releases may add new kinds of lines, and new fields anywhere except inside `events`.
//! Readers ignore and report both.
//!
//! The number in the header is 1. Stored dumps can also have 3, which means the same format.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;

use consilience_crdt::model::codec::{content_digest, encode};
use consilience_crdt::model::{
    Actor, Content, Description, Digest, Dot, Embedding, Entries, Entry, EpisodeId, Hash4, Invalid,
    Label, Metadata, Opinion, Pattern, PatternId, Ratio, ReplicaId, Stamp, Summary, TIME_MAX, Text,
};
use consilience_crdt::replica::State;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::directory::Incarnation;
use crate::process::Incarnations;

/// The numbers that the header of a dump may have. Both mean the same format, and the first is
/// written.
pub const FORMATS: [u32; 2] = [1, 3];
/// The maximum number of events per actor. A store switches to a new actor long before reaching it.
/// The limit bounds the memory used by event hashes, which take 4 bytes per event.
pub const EVENTS_MAX: u64 = 1 << 20;
/// A derived number may be off by this much without an edit, because versions round differently.
const TOLERANCE: f64 = 1e-8;

/// Who reads a dump.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// People and scripts, so each pattern repeats its current text.
    Plain,
    /// Only stores, as with a backup or a shared folder.
    Compact,
}

/// The first line.
#[derive(Serialize, Deserialize)]
pub struct Header {
    pub dump: u32,
    pub space: String,
    /// Whether the store did not replicate the space. Only a backup records this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withheld: bool,
}

#[derive(Serialize, Deserialize)]
pub struct PatternLine {
    pub pattern: PatternId,
    label: Option<String>,
    /// Null for a pattern without a text, and absent in the compact form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[allow(clippy::option_option)]
    text: Option<Option<String>>,
    episodes: BTreeSet<String>,
    confidence: Option<Summary>,
    strength: Option<Summary>,
    events: Vec<EventLine>,
    embeddings: BTreeMap<String, EmbeddingLine>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    texts: BTreeMap<String, Text>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
}

/// An entry: what one event wrote to the pattern, minus the parts removed since.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EventLine {
    /// `ACTOR:NUMBER:HASH`. Older dumps have no hash.
    event: String,
    episodes: BTreeSet<EpisodeId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    opinion: Option<OpinionLine>,
    #[serde(skip_serializing_if = "Option::is_none")]
    description: Option<DescriptionLine>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OpinionLine {
    replica: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    confidence: Option<f64>,
    strength: f64,
    weight: u32,
    at: jiff::Timestamp,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct DescriptionLine {
    #[serde(skip_serializing_if = "Option::is_none")]
    label: Option<Label>,
    #[serde(skip_serializing_if = "Option::is_none")]
    embedding: Option<String>,
    weight: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    replica: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<jiff::Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum EmbeddingLine {
    F32(Vec<f32>),
    Int8(QuantizedLine),
}

#[derive(Serialize, Deserialize)]
struct QuantizedLine {
    scale: f32,
    int8: Vec<i8>,
}

/// A derived implementation would buffer each number as an `f64`. Rounding twice changes some
/// values, such as 7.038531e-26, and with them the digest.
impl<'de> Deserialize<'de> for EmbeddingLine {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct EmbeddingVisitor;

        impl<'de> Visitor<'de> for EmbeddingVisitor {
            type Value = EmbeddingLine;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("an embedding")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, numbers: A) -> Result<Self::Value, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(numbers)).map(EmbeddingLine::F32)
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Self::Value, A::Error> {
                QuantizedLine::deserialize(MapAccessDeserializer::new(fields))
                    .map(EmbeddingLine::Int8)
            }
        }

        deserializer.deserialize_any(EmbeddingVisitor)
    }
}

/// The hashes of all events of one actor. An empty string marks the actor as forked.
#[derive(Serialize, Deserialize)]
pub struct HashesLine {
    pub actor: String,
    pub hashes: String,
}

/// The last line.
#[derive(Serialize, Deserialize)]
pub struct Trailer {
    pub patterns: u64,
    pub root: String,
    pub versions: BTreeMap<String, u64>,
    /// See [`EventHasher`]. Older dumps have none.
    pub hash: Option<String>,
    /// Whether the dump of another space follows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// The store that has written the backup, in its last line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreLine>,
}

/// The identity of a store. Its numbers are hexadecimal, because many JSON tools round large ones.
#[derive(Serialize, Deserialize)]
pub struct StoreLine {
    replica: String,
    /// The start of each incarnation in milliseconds since the Unix epoch, and its number.
    incarnations: Vec<(u64, String)>,
}

impl StoreLine {
    pub fn new(store: &Incarnations) -> Self {
        let start = |start: &Incarnation| (start.at, format!("{:016x}", start.number));
        Self {
            replica: store.replica.to_string(),
            incarnations: store.starts.iter().map(start).collect(),
        }
    }

    /// Returns `None` if the line is invalid.
    pub fn read(&self) -> Option<Incarnations> {
        let start = |(at, number): &(u64, String)| {
            let number = parse_hex_id(number).filter(|_| *at <= TIME_MAX)?;
            Some(Incarnation { at: *at, number })
        };
        Some(Incarnations {
            replica: ReplicaId(parse_hex_id(&self.replica)?),
            starts: self.incarnations.iter().map(start).collect::<Option<_>>()?,
        })
    }
}

/// Computes the hash in the last line, which covers the identifiers of all events in line order,
/// followed by the version vector.
#[derive(Default)]
pub struct EventHasher(blake3::Hasher);

impl EventHasher {
    pub fn add_pattern(&mut self, line: &PatternLine) {
        for event in &line.events {
            self.0.update(event.event.as_bytes());
        }
    }

    pub fn add_hashes(&mut self, line: &HashesLine) {
        self.0
            .update(line.actor.as_bytes())
            .update(line.hashes.as_bytes());
    }

    pub fn finish(&mut self, versions: &BTreeMap<String, u64>) -> String {
        self.0.update(&encode(versions)).finalize().to_string()
    }
}

impl HashesLine {
    /// Parses the line into dots and their hashes. Returns `None` if it is invalid.
    pub fn read(&self) -> Option<Vec<(Dot, Hash4)>> {
        let actor = Actor(parse_hex_id(&self.actor)?);
        let hashes = Hash4::from_digits(&self.hashes)?;
        let with_dot = |(counter, hash)| (Dot { actor, counter }, hash);
        (hashes.len() as u64 <= EVENTS_MAX).then(|| (1..).zip(hashes).map(with_dot).collect())
    }
}

impl PatternLine {
    pub fn new(state: &State, hashes: &BTreeMap<Dot, Hash4>, form: Form) -> Self {
        let mut embeddings = BTreeMap::new();
        let mut texts = BTreeMap::new();
        let mut metadata = BTreeMap::new();
        for content in &state.contents {
            let digest = content_digest(&state.pattern, content).to_string();
            match content.clone() {
                Content::Text(text) => _ = texts.insert(digest, text),
                Content::Metadata(fields) => _ = metadata.insert(digest, fields.as_str().into()),
                Content::Embedding(Embedding::F32(values)) => {
                    embeddings.insert(digest, EmbeddingLine::F32(values.to_vec()));
                }
                Content::Embedding(Embedding::Int8 { scale, numbers }) => {
                    let line = QuantizedLine {
                        scale,
                        int8: numbers,
                    };
                    embeddings.insert(digest, EmbeddingLine::Int8(line));
                }
            }
        }

        let event = |(dot, entry): (&Dot, &Entry)| {
            EventLine::new(dot, hashes.get(dot).copied().unwrap_or_default(), entry)
        };
        let events = state.entries.iter().map(event).collect();
        let pattern = state.pattern.clone();
        let (label, episodes, confidence, strength) = derived_fields(&pattern, &state.entries);
        let text = || {
            Some(
                texts
                    .get(&state.entries.shown_text()?.to_string())?
                    .to_string(),
            )
        };
        Self {
            pattern,
            label,
            text: (form == Form::Plain).then(text),
            episodes,
            confidence,
            strength,
            events,
            embeddings,
            texts,
            metadata,
        }
    }

    /// Converts the line into a state, and also returns whether its derived fields were edited.
    /// Adds the hashes of its events to `hashes`.
    pub fn into_state(self, hashes: &mut BTreeMap<Dot, Hash4>) -> Result<(State, bool), Invalid> {
        let embeddings = self
            .embeddings
            .into_values()
            .map(|embedding| match embedding {
                EmbeddingLine::F32(values) => Embedding::from_f32(values),
                EmbeddingLine::Int8(line) => Embedding::from_int8(line.scale, line.int8),
            });
        let embeddings = embeddings.map(|embedding| embedding.map(Content::Embedding));
        let texts = self.texts.into_values().map(|text| Ok(Content::Text(text)));
        let metadata = self.metadata.values();
        let metadata = metadata.map(|fields| Metadata::from_stored(fields).map(Content::Metadata));
        let entries = self.events.into_iter().map(|event| {
            let (dot, hash, entry) = event.into_entry()?;
            hashes.insert(dot.clone(), hash);
            Ok((dot, entry))
        });
        let state = State {
            pattern: self.pattern,
            entries: entries.collect::<Result<_, Invalid>>()?,
            contents: embeddings
                .chain(texts)
                .chain(metadata)
                .collect::<Result<_, _>>()?,
        };

        let digests = state
            .contents
            .iter()
            .map(|content| content_digest(&state.pattern, content));
        let digests: Vec<Digest> = digests.collect();
        if BTreeSet::from_iter(digests.iter().copied()) != state.entries.contents() {
            return Err(Invalid::Text("content", "does not match its digest".into()));
        }

        let (label, episodes, confidence, strength) =
            derived_fields(&state.pattern, &state.entries);
        let has_other_text = self.text.flatten().is_some_and(|text| {
            let shown = state.entries.shown_text();
            let mut contents = state.contents.iter().zip(&digests);
            !contents.any(|(content, digest)| {
                Some(*digest) == shown
                    && matches!(content, Content::Text(each) if each.as_str() == text)
            })
        });
        let is_edited = label != self.label
            || has_other_text
            || episodes != self.episodes
            || !are_close(confidence, self.confidence)
            || !are_close(strength, self.strength);
        Ok((state, is_edited))
    }
}

impl EventLine {
    fn new(dot: &Dot, hash: Hash4, entry: &Entry) -> Self {
        let opinion = entry.opinion.as_ref().map(|opinion| OpinionLine {
            replica: opinion.replica.to_string(),
            confidence: opinion.confidence.map(Ratio::get),
            strength: opinion.strength.get(),
            weight: opinion.weight,
            at: timestamp(opinion.at),
        });
        let description = entry
            .description
            .as_ref()
            .map(|description| DescriptionLine {
                label: description.label.clone(),
                embedding: description.embedding.map(|digest| digest.to_string()),
                weight: description.weight,
                replica: description.stamp.map(|stamp| stamp.by.to_string()),
                at: description.stamp.map(|stamp| timestamp(stamp.at)),
                text: description.text.map(|digest| digest.to_string()),
                metadata: description.metadata.map(|digest| digest.to_string()),
            });
        Self {
            event: format!("{}:{}:{:08x}", dot.actor, dot.counter, hash.0),
            episodes: entry.episodes.clone(),
            opinion,
            description,
        }
    }

    /// Parses the identifier of the event into its dot and hash.
    fn parse_id(&self) -> Result<(Dot, Hash4), Invalid> {
        let mut parts = self.event.split(':');
        let mut read = || {
            let actor = parse_hex_id(parts.next()?)?;
            let counter = parts.next()?.parse().ok()?;
            let hash = parts
                .next()
                .map_or(Some(0), |hash| u32::from_str_radix(hash, 16).ok())?;
            let dot = Dot {
                actor: Actor(actor),
                counter,
            };
            parts.next().is_none().then_some((dot, Hash4(hash)))
        };
        read().ok_or_else(|| Invalid::Text("event", format!("\"{}\"", self.event)))
    }

    fn into_entry(self) -> Result<(Dot, Hash4, Entry), Invalid> {
        let invalid = |what: &'static str, text: &str| Invalid::Text(what, format!("\"{text}\""));
        let (dot, hash) = self.parse_id()?;
        let replica = |id: &str| {
            parse_hex_id(id)
                .map(ReplicaId)
                .ok_or(invalid("replica", id))
        };
        let milliseconds = |at: jiff::Timestamp| u64::try_from(at.as_millisecond()).unwrap_or(0);
        let opinion = self.opinion.map(|opinion| {
            Ok(Opinion {
                replica: replica(&opinion.replica)?,
                confidence: opinion.confidence.map(Ratio::new).transpose()?,
                strength: Ratio::new(opinion.strength)?,
                weight: opinion.weight,
                at: milliseconds(opinion.at),
            })
        });
        let description = self.description.map(|description| {
            let digest = |text: &Option<String>| text.as_deref().map(str::parse).transpose();
            let stamp = match (description.at, &description.replica) {
                (Some(at), Some(by)) => Some(Stamp {
                    at: milliseconds(at),
                    by: replica(by)?,
                }),
                _ => None,
            };
            let description = Description {
                label: description.label,
                embedding: digest(&description.embedding)?,
                weight: description.weight,
                stamp,
                text: digest(&description.text)?,
                metadata: digest(&description.metadata)?,
            };
            if description.is_well_formed() {
                Ok(description)
            } else {
                Err(invalid("description", ""))
            }
        });
        let entry = Entry {
            episodes: self.episodes,
            opinion: opinion.transpose()?,
            description: description.transpose()?.map(Box::new),
        };
        Ok((dot, hash, entry))
    }
}

/// Computes the derived fields of a pattern line: label, episodes, confidence and strength.
fn derived_fields(
    id: &PatternId,
    entries: &Entries,
) -> (
    Option<String>,
    BTreeSet<String>,
    Option<Summary>,
    Option<Summary>,
) {
    if entries.is_empty() {
        return Default::default();
    }
    let Ok(read) = Pattern::read(id.clone(), entries.clone(), |_| Ok::<_, Infallible>(None));
    let episodes = read.episodes.iter().map(ToString::to_string).collect();
    (
        read.label.map(|label| label.to_string()),
        episodes,
        read.confidence,
        read.strength,
    )
}

fn are_close(first: Option<Summary>, second: Option<Summary>) -> bool {
    match (first, second) {
        (Some(a), Some(b)) => (a.max - b.max).abs().max((a.mean - b.mean).abs()) <= TOLERANCE,
        (a, b) => a == b,
    }
}

fn timestamp(milliseconds: u64) -> jiff::Timestamp {
    let at = i64::try_from(milliseconds).ok();
    at.and_then(|at| jiff::Timestamp::from_millisecond(at).ok())
        .unwrap_or(jiff::Timestamp::MAX)
}

/// Parses an actor or replica id from hexadecimal.
pub fn parse_hex_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}
