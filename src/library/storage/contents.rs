//! Finds the embeddings and texts in a record of the log.

use std::io;

use consilience_crdt::model::Content;
use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::replica::{Place, Places};
use serde::Deserialize;
use serde::de::IgnoredAny as Skipped;

use super::index::rows::damaged;
use super::log::{Log, RawRecord};

/// Extracts the embedding or text at `place` from its record.
pub fn content(raw: &RawRecord, place: Place) -> io::Result<Content> {
    take(&mut all_contents(raw)?, place)
}

/// Adds the missing offsets to `places`, unless their records cannot be read.
pub(super) fn locate_contents(log: &Log, places: &mut Places) {
    let missing = places.values_mut().filter(|place| place.offset.is_none());
    let mut missing: Vec<_> = missing
        .filter(|place| place.record >= log.start())
        .collect();
    missing.sort_unstable_by_key(|place| place.record);
    for in_record in missing.chunk_by_mut(|a, b| a.record == b.record) {
        let Ok(raw) = log.read(in_record[0].record) else {
            continue;
        };
        let mut contents = all_contents(&raw).unwrap_or_default();
        for place in in_record {
            let content = take(&mut contents, **place).ok();
            place.offset = content.and_then(|content| raw.offset_of(&encode(&content)));
        }
    }
}

pub(super) fn all_contents(raw: &RawRecord) -> io::Result<Vec<Option<Content>>> {
    let contents = match read(raw.body()).map_err(damaged)? {
        Partial::Event(event, _) => event.5.into_iter().chain(event.6).collect(),
        Partial::Fetched(state) | Partial::Snapshot(_, Some(state), _) => state.2,
        Partial::Contents(_, contents) => contents,
        Partial::Snapshot(_, None, _) => Vec::new(),
    };

    Ok(contents.into_iter().map(Some).collect())
}

pub(super) fn take(contents: &mut [Option<Content>], place: Place) -> io::Result<Content> {
    contents
        .get_mut(place.number as usize)
        .and_then(Option::take)
        .ok_or_else(|| damaged("the log record has no such embedding or text"))
}

/// A [`Record`](consilience_crdt::replica::Record) that decodes only embeddings and texts, because
/// the other fields dominate decoding time. Fields are encoded by position, so only their order has
/// to match.
#[derive(Deserialize)]
enum Partial {
    Event(Event, Skipped),
    Fetched(State),
    #[serde(rename = "Embeddings")]
    Contents(Skipped, Vec<Content>),
    Snapshot(Skipped, Option<State>, Skipped),
}

/// The fields of an event and of a state, in encoding order.
#[derive(Deserialize)]
struct Event(
    Skipped,
    Skipped,
    Skipped,
    Skipped,
    Skipped,
    Option<Content>,
    #[serde(default)] Vec<Content>,
    #[serde(default)] (),
);
#[derive(Deserialize)]
struct State(Skipped, Skipped, Vec<Content>);
