//! Checks the patterns that `observe`, `cite` and `load` are about to write to a shared memory.
//!
//! Messages name the kind of a secret and where it is, and never repeat it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::Read;

use consilience::{Dumps, Space};
use consilience_memory::support::text::bytes;
use consilience_memory::{Content, refused_secret};
use serde_json::{Deserializer, Value};

use crate::failure::{Code, Failure, Result, require};

/// The most bytes of observations that one `load` accepts for a shared memory. They are held in
/// memory between the check and the load.
const LOAD_MAX: u64 = 256_000_000;

/// Fails if `space` refuses `contents` because of a secret. `what` names them in the message.
pub fn refuse_secrets<'a>(
    space: &Space,
    what: impl Display,
    contents: impl IntoIterator<Item = Content<'a>>,
) -> Result<()> {
    match refused_secret(space, contents)? {
        Some(kind) => Err(format!(
            "{what} appears to contain {kind}, which a shared memory refuses. Nothing was stored"
        )
        .into()),
        None => Ok(()),
    }
}

/// Fails if `dumps` would add a secret to the shared memory of `space`. The writes that the memory
/// has accepted and not erased pass, so that its own backup loads.
pub fn check_dumps(space: &Space, dumps: &Dumps<'_>) -> Result<()> {
    let refuse = |what, content: Content<'_>| match refused_secret(space, [content])? {
        Some(kind) => Err(Failure::from(format!(
            "{what} appears to contain {kind}, which a shared memory refuses. Nothing was stored. \
             If all members may read it, add --allow-secret"
        ))),
        None => Ok(()),
    };

    let existing = BTreeSet::from_iter(space.store().spaces()?);
    for (_, to, _) in dumps.spaces().filter(|(_, to, _)| !existing.contains(*to)) {
        refuse("the name of a space", Content::Text(to.as_str()))?;
    }
    dumps.visit_new(|line| refuse("a current or removed pattern", Content::Record(line)))
}

/// Returns observations in JSON. Fails if they are invalid, if `space` refuses one, or if they are
/// too large together with the `earlier_bytes` of other files.
pub fn read_observations(space: &Space, input: impl Read, earlier_bytes: u64) -> Result<Vec<u8>> {
    let limit = LOAD_MAX - earlier_bytes;
    let mut content = Vec::new();
    input.take(limit + 1).read_to_end(&mut content)?;

    let max = bytes(LOAD_MAX);
    let why = format!("at most {max} of observations can be loaded into a shared memory at once");
    require(content.len() as u64 <= limit, Code::Invalid, why)?;
    check_records(space, &content)?;
    Ok(content)
}

/// Checks a sequence of JSON objects, or of arrays of them.
fn check_records(space: &Space, content: &[u8]) -> Result<()> {
    let mut number = 0;
    for value in Deserializer::from_slice(content).into_iter::<Value>() {
        let invalid = |error| Failure::new(Code::Invalid, format!("invalid JSON: {error}"));
        let records = match value.map_err(invalid)? {
            Value::Array(records) => records,
            record => vec![record],
        };
        for record in &records {
            number += 1;
            refuse_secrets(
                space,
                format_args!("record {number}"),
                [Content::Record(record)],
            )?;
        }
    }
    Ok(())
}
