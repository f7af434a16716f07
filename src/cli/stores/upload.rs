//! Checks the patterns that `observe`, `cite` and `load` are about to write to a shared memory.
//!
//! Messages name the kind of a secret and where it is, and never repeat it.

use std::io::Read;
use std::path::{Path, PathBuf};

use consilience::Space;
use consilience_memory::find_secret;
use consilience_memory::support::files::display_name;
use consilience_memory::support::text::bytes;
use serde_json::{Deserializer, Value};

use crate::failure::{Code, Context, Failure, Result, ensure, require};
use crate::ui::input;

/// The most bytes that one `load` accepts for a shared memory. They are held in memory, so that
/// what is loaded is what was checked, even from a pipe.
const LOAD_MAX: u64 = 256_000_000;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Fails if `space` belongs to a shared memory and one of `texts` appears to contain a secret.
pub fn refuse_secrets<'a>(space: &Space, texts: impl IntoIterator<Item = &'a str>) -> Result<()> {
    match texts.into_iter().find_map(find_secret) {
        Some(kind) => ensure(!space.inspect().is_shared()?, refusal("the pattern", kind)),
        None => Ok(()),
    }
}

/// Like [`refuse_secrets`], for the values in a JSON text.
pub fn refuse_secrets_in_json(space: &Space, json: &str) -> Result<()> {
    match secret_in(&serde_json::from_str(json).unwrap_or_default()) {
        Some(kind) => ensure(!space.inspect().is_shared()?, refusal("the metadata", kind)),
        None => Ok(()),
    }
}

/// Returns the decoded content of dumps or files of observations. Fails if one is not JSON or
/// appears to contain a secret, or if they are too large.
pub fn read_checked(paths: &[PathBuf]) -> Result<Vec<Vec<u8>>> {
    let mut files = Vec::new();
    let mut remaining = LOAD_MAX;
    for path in paths {
        let content = read(path, remaining)?;
        check_records(&content).context(display_name(path))?;
        remaining -= content.len() as u64;
        files.push(content);
    }
    Ok(files)
}

fn read(path: &Path, limit: u64) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    let mut input = input::open(path)?.take(limit + 1);
    input
        .read_to_end(&mut content)
        .context(display_name(path))?;

    let max = bytes(LOAD_MAX);
    let why = format!("at most {max} can be loaded into a shared memory at once");
    require(content.len() as u64 <= limit, Code::Invalid, why)?;
    Ok(content)
}

/// Checks a sequence of JSON objects, or of arrays of them.
fn check_records(content: &[u8]) -> Result<()> {
    let content = content.strip_prefix(BYTE_ORDER_MARK).unwrap_or(content);
    let mut number = 0;
    for value in Deserializer::from_slice(content).into_iter::<Value>() {
        let invalid = |error| Failure::new(Code::Invalid, format!("invalid JSON: {error}"));
        let records = match value.map_err(invalid)? {
            Value::Array(records) => records,
            record => vec![record],
        };
        for record in &records {
            number += 1;
            if let Some(kind) = secret_in(record).or_else(|| secret_after_name(record)) {
                return Err(refusal(&format!("record {number}"), kind).into());
            }
        }
    }
    Ok(())
}

/// Searches all keys and strings. A key can announce a secret, as in `{"password": "…"}`.
fn secret_in(value: &Value) -> Option<&'static str> {
    match value {
        Value::String(text) => find_secret(text),
        Value::Array(values) => values.iter().find_map(secret_in),
        Value::Object(fields) => fields.iter().find_map(|(key, value)| match value {
            Value::String(text) => find_secret(&format!("{key} {text}")),
            _ => find_secret(key).or_else(|| secret_in(value)),
        }),
        _ => None,
    }
}

/// Finds a text that is a secret because the label or id of its pattern announces one.
fn secret_after_name(record: &Value) -> Option<&'static str> {
    let string = |field| record[field].as_str();
    let name = ["label", "Label", "pattern", "Pattern"]
        .into_iter()
        .find_map(string)?;
    let in_dump = record["texts"].as_object().into_iter().flatten();
    let in_dump = in_dump.filter_map(|(_, text)| text.as_str());
    let texts = ["text", "Text"].into_iter().filter_map(string);
    texts
        .chain(in_dump)
        .find_map(|text| find_secret(&format!("{name} {text}")))
}

fn refusal(what: &str, kind: &str) -> String {
    format!("{what} appears to contain {kind}, which a shared memory refuses. Nothing was stored")
}
