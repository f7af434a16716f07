//! The terms under which the index lists the metadata of a pattern.

use std::collections::BTreeSet;
use std::slice;

use consilience_crdt::model::Metadata;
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
    let whole = value
        .as_f64()
        .filter(|number| number.fract() == 0.0 && number.abs() < 1e15);
    let value = whole.map_or_else(|| value.to_string(), |number| format!("{number:.0}"));
    format!("{}:{value}", Value::from(name))
}

#[cfg(test)]
mod tests {
    use super::*;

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
