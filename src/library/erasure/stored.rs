//! Encodes erasure requests as patterns, and keeps those that a store knows in a local space.
//!
//! A request is a set of **fields**, each of which is one episode. The same fields are used in the
//! local space and in the member list, where other episodes are added to them. Readers ignore
//! episodes that they do not know.
//!
//! Stored requests can also have `by-` for the requesting node in the member list, and `in-` for a
//! member list that contains the request in the local space. Do not reuse these prefixes.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::codec::digest;
use consilience_crdt::model::{Actor, Change, Dot, EpisodeId, Invalid, Key, PatternId, SpaceName};
use consilience_crdt::replica::AnyReplica;

use super::request::{Erasure, ErasureIo, ID_PREFIX};
use crate::tombstone::space_of;

/// Prefixes of the fields that hold a request's pattern keys and removal events.
const KEY: &str = "key-";
const EVENT: &str = "event-";
/// Prefix of the request's time in the local space, in seconds since the Unix epoch.
const AT: &str = "at-";
/// A read ends after this many patterns, or once it has this many episodes. Other jobs of the
/// writer thread wait for each batch.
const READ_BATCH: usize = 256;
const READ_BATCH_EPISODES: usize = 16_384;

/// The episodes of one pattern.
pub type Episodes = BTreeSet<EpisodeId>;

/// A request in the local space.
pub struct Held {
    pub erasure: Erasure,
    /// The episodes that record what this store has done about the request.
    pub marks: Episodes,
}

/// The local space that holds the requests known to this store. Its name has the form of a
/// member list's name, so it is neither replicated nor displayed.
pub fn space() -> SpaceName {
    SpaceName::membership_space(digest(b"consilience 1 requests to erase"))
}

/// The hidden local space in which a node records the writes of its engines: see
/// `deletion/retractor/space_erasure.rs`.
pub fn engine_records() -> SpaceName {
    space_of(&SpaceName::new(".feed/erasures").expect("the name is short"))
}

/// Stores the given requests, skipping those that are already known, invalid or expired.
pub fn add<I: ErasureIo>(io: &mut I, new: &[Erasure]) -> Result<(), I::Error> {
    let changes = plan_additions(&read_held(io)?, new, io.now())?;
    write(io, &space(), changes)
}

/// Plans the changes that store the requests which this node has just made.
pub fn plan_new(requests: &[Erasure]) -> Result<Vec<Change>, Invalid> {
    let now = requests.iter().map(|request| request.at).max();
    plan_additions(&BTreeMap::new(), requests, now.unwrap_or(0))
}

/// Plans the changes for [`add`].
///
/// Nodes can disagree on the time of a request. If it has expired only here, it takes the later
/// time and keeps its marks, so that it is not carried out again.
pub fn plan_additions(
    held: &BTreeMap<PatternId, Held>,
    new: &[Erasure],
    now: u64,
) -> Result<Vec<Change>, Invalid> {
    let mut changes = Vec::new();
    for erasure in new {
        let known = held.get(&erasure.id).map(|known| &known.erasure);
        let is_new = known.is_none_or(|known| known.is_expired(now));
        if is_new && erasure.is_valid() && !erasure.is_expired(now) {
            // Another node's clock may be ahead.
            let time = format!("{AT}{}", erasure.at.min(now));
            let fields = fields(known.unwrap_or(erasure));
            changes.push(cite(&erasure.id, fields.chain([time]))?);
        }
    }
    Ok(changes)
}

/// Returns the requests of the last 90 days, including those from other nodes.
pub fn current<I: ErasureIo>(io: &mut I) -> Result<Vec<Erasure>, I::Error> {
    let now = io.now();
    let erasures = read_held(io)?.into_values().map(|held| held.erasure);
    Ok(erasures.filter(|held| !held.is_expired(now)).collect())
}

/// Returns the requests in `replica`, which is that of the local space, without their times. It
/// includes expired requests, and skips damaged ones.
pub fn readable_in(replica: &AnyReplica) -> Vec<Erasure> {
    let read = |key| {
        let stored = replica.stored(&key).ok()??;
        let episodes = stored.entries.into_episodes();
        decode(&stored.pattern, 0, episodes.iter().map(EpisodeId::as_str))
    };
    replica.keys().filter_map(read).collect()
}

/// Reads all requests in the local space, including expired ones.
pub fn read_held<I: ErasureIo>(io: &mut I) -> Result<BTreeMap<PatternId, Held>, I::Error> {
    let mut requests = BTreeMap::new();
    for (id, mut episodes) in read_patterns(io, &space(), ID_PREFIX)? {
        let at = time(&episodes, AT).unwrap_or_else(|| io.now());
        if let Some(erasure) = decode(&id, at, episodes.iter().map(EpisodeId::as_str)) {
            let is_field = |episode: &EpisodeId| {
                let mut prefixes = [KEY, EVENT, AT].into_iter();
                prefixes.any(|prefix| episode.as_str().starts_with(prefix))
            };
            episodes.retain(|episode| !is_field(episode));
            let marks = episodes;
            requests.insert(id, Held { erasure, marks });
        }
    }
    Ok(requests)
}

/// Reads the patterns of a space whose ids start with `prefix`. The result is not a snapshot.
pub fn read_patterns<I: ErasureIo>(
    io: &mut I,
    space: &SpaceName,
    prefix: &'static str,
) -> Result<Vec<(PatternId, Episodes)>, I::Error> {
    let keys = io.read(space, |replica| Ok(replica.keys().collect::<Vec<Key>>()))?;
    let mut patterns = Vec::new();
    let mut rest = keys.as_deref().unwrap_or_default();
    while !rest.is_empty() {
        let keys: Vec<Key> = rest.iter().take(READ_BATCH).copied().collect();
        let read = move |replica: &AnyReplica| {
            let mut batch = Vec::new();
            let mut size = 0;
            for (count, key) in keys.iter().enumerate() {
                if size >= READ_BATCH_EPISODES {
                    return Ok((batch, count));
                }
                if let Some(stored) = replica.stored(key)?
                    && stored.pattern.as_str().starts_with(prefix)
                {
                    let episodes = stored.entries.into_episodes();
                    size += episodes.len();
                    batch.push((stored.pattern, episodes));
                }
            }
            Ok((batch, keys.len()))
        };
        let Some((batch, count)) = io.read(space, read)? else {
            break;
        };
        patterns.extend(batch);
        rest = &rest[count..];
    }
    Ok(patterns)
}

/// Applies changes, unless there are none. That would create the space.
pub fn write<I: ErasureIo>(
    io: &mut I,
    space: &SpaceName,
    changes: Vec<Change>,
) -> Result<(), I::Error> {
    if changes.is_empty() {
        return Ok(());
    }
    io.write(space, changes)
}

/// Returns the change that adds episodes to a pattern.
pub fn cite(id: &PatternId, episodes: impl IntoIterator<Item = String>) -> Result<Change, Invalid> {
    let episodes = episodes.into_iter().map(|episode| EpisodeId::new(&episode));
    Ok(Change::CiteMissing(
        id.clone(),
        episodes.collect::<Result<_, _>>()?,
    ))
}

/// Encodes the keys and events of a request.
pub fn fields(erasure: &Erasure) -> impl Iterator<Item = String> {
    let keys = erasure.keys.iter().map(|key| format!("{KEY}{key}"));
    let events = erasure.events.iter();
    keys.chain(events.map(|(space, dot)| format!("{EVENT}{space}-{}-{}", dot.actor, dot.counter)))
}

/// Decodes a request from its fields. Returns `None` if they do not form a valid one.
pub fn decode<'a>(
    id: &PatternId,
    at: u64,
    fields: impl IntoIterator<Item = &'a str>,
) -> Option<Erasure> {
    let parse_event = |text: &str| {
        let (space, dot) = text.split_once('-')?;
        Some((space.parse().ok()?, parse_dot(dot)?))
    };

    let mut keys = Vec::new();
    let mut events = Vec::new();
    for field in fields {
        if let Some(key) = field.strip_prefix(KEY) {
            keys.extend(key.parse::<Key>());
        } else if let Some(event) = field.strip_prefix(EVENT) {
            events.extend(parse_event(event));
        }
    }

    let erasure = Erasure {
        id: id.clone(),
        at,
        keys,
        events,
    };
    erasure.is_valid().then_some(erasure)
}

/// Returns what follows `prefix` in each episode that starts with it.
pub fn values<'a>(episodes: &'a Episodes, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    episodes
        .iter()
        .filter_map(move |episode| episode.as_str().strip_prefix(prefix))
}

/// Returns the latest time that follows `prefix` in an episode.
pub fn time(episodes: &Episodes, prefix: &str) -> Option<u64> {
    let times = values(episodes, prefix).filter_map(|time| time.parse().ok());
    times.max()
}

/// Parses a dot written as `ACTOR-COUNTER`, with the actor in hexadecimal.
pub fn parse_dot(text: &str) -> Option<Dot> {
    let (actor, counter) = text.split_once('-')?;
    Some(Dot {
        actor: Actor(u64::from_str_radix(actor, 16).ok()?),
        counter: counter.parse().ok()?,
    })
}
