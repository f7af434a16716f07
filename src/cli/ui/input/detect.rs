//! Tells a dump from a file of observations, by its first JSON object.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use consilience_memory::Kind;
use serde_json::{Deserializer, Map, Value};

use crate::failure::{Code, Result, require};

/// The first object is sought in this many bytes.
const DETECTION_BYTES: u64 = 1024 * 1024;
/// The rows that commands print for patterns have one of these. Loading such rows would make the
/// confidences of other nodes this node's own.
const OUTPUT_FIELDS: [&str; 2] = ["highest_confidence", "concurrent_with"];

/// Returns whether the input is to be read as observations, and the whole input. An empty input and
/// a dump without its header are left to the reader of dumps, which refuses them.
pub fn detect_observations(mut input: Box<dyn BufRead>) -> Result<(bool, Box<dyn BufRead>)> {
    let mut start = Vec::new();
    if let Err(error) = input.by_ref().take(DETECTION_BYTES).read_to_end(&mut start) {
        // The reader of dumps says how much of an incomplete one is left.
        let failing = BufReader::new(Failing(Some(error)));
        return Ok((false, Box::new(Cursor::new(start).chain(failing))));
    }

    let text = String::from_utf8_lossy(&start);
    let json = text.trim_start_matches(|c: char| c.is_whitespace() || c == '[');
    let first = Deserializer::from_str(json).into_iter().next();
    let first: Map<String, Value> = first.and_then(Result::ok).unwrap_or_default();
    let is_dump = json.is_empty()
        || json.starts_with("{\"dump\":")
        || first.contains_key("dump") && first.contains_key("space")
        || json.contains("\"events\":[{\"event\":");

    let why =
        "this is the output of a command, which is neither a dump nor observations: use `dump`";
    require(is_dump || !is_output(&first), Code::Invalid, why)?;
    Ok((!is_dump, Box::new(Cursor::new(start).chain(input))))
}

fn is_output(row: &Map<String, Value>) -> bool {
    let id = row.get("pattern").and_then(Value::as_str);
    let is_fact = row.contains_key("about") && id.and_then(Kind::of_id).is_some();
    is_fact || OUTPUT_FIELDS.iter().any(|field| row.contains_key(*field))
}

/// A reader that returns an error once.
struct Failing(Option<io::Error>);

impl Read for Failing {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0.take().map_or(Ok(0), Err)
    }
}
