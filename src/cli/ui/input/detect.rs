//! Tells a file of observations from a dump, by its start.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use consilience_memory::Kind;
use serde_json::{Deserializer, Map, Value};

use super::table;

/// The first observation must fit into this many bytes.
const DETECTION_BYTES: u64 = 1024 * 1024;
/// The rows that commands print for patterns have one of these. Loading such rows would make the
/// confidences of other nodes this node's own.
const OUTPUT_FIELDS: [&str; 3] = ["highest_confidence", "concurrent_with", "events"];

/// Returns whether the input can only be observations, and the whole input.
pub fn detect_observations(mut input: Box<dyn BufRead>) -> (bool, Box<dyn BufRead>) {
    let mut start = Vec::new();
    if let Err(error) = input.by_ref().take(DETECTION_BYTES).read_to_end(&mut start) {
        // The reader of dumps says how much of an incomplete one is left.
        return (
            false,
            Box::new(Cursor::new(start).chain(BufReader::new(Failing(Some(error))))),
        );
    }

    let text = String::from_utf8_lossy(&start);
    let is_observations = if text.contains("{\"dump\":") || text.contains("\"events\":[{\"event\":")
    {
        false
    } else {
        let json =
            text.trim_start_matches(|c: char| c.is_whitespace() || c == '[' || c == '\u{feff}');
        match Deserializer::from_str(json)
            .into_iter::<Map<String, Value>>()
            .next()
        {
            Some(Ok(first)) => is_observation(&first) || is_misspelled(&first, json),
            _ => table::has_header(&start) || has_broken_first_line(json),
        }
    };
    (is_observations, Box::new(Cursor::new(start).chain(input)))
}

/// Whether the `first` object of `text` lacks an id, but the next line is an observation.
fn is_misspelled(first: &Map<String, Value>, text: &str) -> bool {
    let second = text
        .lines()
        .nth(1)
        .and_then(|line| serde_json::from_str(line).ok());
    !first.contains_key("pattern") && second.is_some_and(|second| is_observation(&second))
}

/// Whether text that does not start with a JSON object was meant as JSON Lines of observations.
fn has_broken_first_line(text: &str) -> bool {
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    let first = lines.next().unwrap_or_default();
    let names = |field: &str| {
        ['"', '\'']
            .iter()
            .any(|quote| first.contains(&format!("{quote}{field}{quote}")))
    };
    match lines.find_map(|line| serde_json::from_str(line).ok()) {
        Some(later) => is_observation(&later),
        None => (names("pattern") || names("id")) && !OUTPUT_FIELDS.into_iter().any(names),
    }
}

/// Whether an object has the fields of an observation, and none that only our output has.
fn is_observation(object: &Map<String, Value>) -> bool {
    let has = |names: &[&str]| {
        let mut fields = object.iter().filter(|(_, value)| !value.is_null());
        fields.any(|(field, _)| names.iter().any(|name| field.eq_ignore_ascii_case(name)))
    };
    let id = object.get("pattern").and_then(Value::as_str);
    let is_fact_row = has(&["about"]) && id.and_then(Kind::of_id).is_some();
    has(&["pattern", "id"])
        && !is_fact_row
        && (has(&["text"]) || has(&["episodes", "source_episodes"]) && has(&["confidence"]))
        && !OUTPUT_FIELDS
            .iter()
            .any(|field| object.contains_key(*field))
}

/// A reader that returns an error once.
struct Failing(Option<io::Error>);

impl Read for Failing {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0.take().map_or(Ok(0), Err)
    }
}
