//! The terms under which the index lists the metadata of a pattern.

use std::collections::BTreeSet;
use std::slice;

use consilience_crdt::model::Metadata;
use itertools::Itertools;
use serde_json::{Map, Value};

/// Returns the index terms: one `name:value` term per field, or per element of an array. A
/// pattern matches a filter if it has all of the filter's terms.
pub fn terms(metadata: &Metadata) -> BTreeSet<String> {
    let fields: Map<String, Value> = metadata.get().unwrap_or_default();
    let terms = fields.iter().flat_map(|(name, value)| {
        let values = value
            .as_array()
            .map_or(slice::from_ref(value), Vec::as_slice);
        values.iter().map(move |value| term(name, value))
    });
    terms.collect()
}

/// Formats an index term. Equal numbers such as 1 and 1.0 produce the same term.
pub fn term(name: &str, value: &Value) -> String {
    format!("{}:{}", Value::from(name), canonical(value))
}

/// Prints a value so that its numbers do not depend on the version or features of `serde_json`.
fn canonical(value: &Value) -> String {
    match value {
        Value::Number(number) => match (number.as_i128(), number.as_f64()) {
            (Some(integer), _) if integer.unsigned_abs() <= u64::MAX.into() => integer.to_string(),
            (_, Some(float)) if float.fract() == 0.0 && float.abs() < 1e15 => format!("{float:.0}"),
            (_, Some(float)) => format!("{float:e}"),
            _ => number.to_string(),
        },
        Value::Array(values) => format!("[{}]", values.iter().map(canonical).join(",")),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| term(name, value));
            format!("{{{}}}", fields.sorted().join(","))
        }
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_does_not_depend_on_the_spelling_of_a_number() {
        for (text, expected) in [
            ("19.90", "1.99e1"),
            ("1.7936064e+18", "1.7936064e18"),
            ("18446744073709551615", "18446744073709551615"),
            (r#"[{"b":2.0,"a":0.50}]"#, r#"[{"a":5e-1,"b":2}]"#),
        ] {
            assert_eq!(canonical(&serde_json::from_str(text).unwrap()), expected);
        }
    }

    #[test]
    fn filters_match_array_elements() {
        let found = terms(&Metadata::from_json(r#"{"tags": ["a", 2.0], "n": 1}"#).unwrap());
        for (wanted, is_found) in [
            (r#"{"tags":"a","n":1.0}"#, true),
            (r#"{"tags":[2,"a"]}"#, true),
            (r#"{"tags":["a","n"]}"#, false),
            ("{}", true),
        ] {
            let wanted = terms(&Metadata::from_json(wanted).unwrap());
            assert_eq!(wanted.is_subset(&found), is_found, "{wanted:?}");
        }
    }
}
