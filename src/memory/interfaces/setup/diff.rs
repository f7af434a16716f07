//! The difference between two versions of a configuration, as shown before it is written.
//!
//! The diff compares values instead of lines. A configuration can be one very long line, and the
//! context of a line diff would print the API keys of other servers.

use std::collections::BTreeSet;

use serde_json::Value;

use super::document::changed_range;

/// Returns `- path: value` for every value that is removed, and `+ path: value` for every new one.
pub fn lines(old: &Value, new: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    compare("", Some(old), Some(new), &mut lines);
    lines
}

fn compare(path: &str, old: Option<&Value>, new: Option<&Value>, lines: &mut Vec<String>) {
    match (old, new) {
        _ if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            for key in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let path = if path.is_empty() {
                    key.clone()
                } else {
                    format!("{path}.{key}")
                };
                compare(&path, old.get(key), new.get(key), lines);
            }
        }
        // Arrays of strings are command lines, which are easier to read whole.
        (Some(Value::Array(old)), Some(Value::Array(new))) if old.iter().all(Value::is_object) => {
            let (start, old, new) = changed_range(old, new);
            for offset in 0..old.len().max(new.len()) {
                let path = format!("{path}[{}]", start + offset);
                compare(&path, old.get(offset), new.get(offset), lines);
            }
        }
        _ => {
            lines.extend(old.map(|old| format!("- {path}: {old}")));
            lines.extend(new.map(|new| format!("+ {path}: {new}")));
        }
    }
}
