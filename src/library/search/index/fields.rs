//! The fields of metadata, and the index keys by which filters find them.
//!
//! Each value has a hashed key for equality, and an **ordered key** for ranges and existence:
//!
//! ```text
//! kind::ORDERED, digest of the field (16 bytes), type (1), value (sorts like the values)
//! ```
//!
//! Long strings are cut and large integers are rounded, so several values can share an ordered key.

use std::{fmt, slice};

use consilience_crdt::model::Pattern;
use consilience_crdt::model::codec::{digest, encode};
use serde_json::{Map, Value};

use super::keys::{self, kind};
use super::terms::term;

/// The bytes of a string in its ordered key: enough for timestamps and UUIDs.
const STRING_BYTES_MAX: usize = 48;
/// An `f64` represents all integers below this.
const EXACT_INTEGERS_END: f64 = 9_007_199_254_740_992.0;

const OTHER: u8 = 0;
const NUMBER: u8 = 1;
const STRING: u8 = 2;

/// A key of the metadata, or of an object that is nested in it.
#[derive(Clone, PartialEq, Debug)]
pub struct Field {
    /// The keys of the enclosing objects, outermost first.
    pub parents: Vec<String>,
    pub name: String,
}

/// The position of a value among those of its field and type.
pub struct OrderedKey {
    /// What all those values have in common.
    pub prefix: Vec<u8>,
    pub value: Vec<u8>,
    /// Whether only equal values have this key.
    pub is_exact: bool,
}

impl Field {
    pub fn top_level(name: &str) -> Self {
        Self {
            parents: Vec::new(),
            name: name.into(),
        }
    }

    /// Returns the values of this field. A list of objects on its path gives it several.
    pub fn values<'a>(&self, metadata: &'a Map<String, Value>) -> Vec<&'a Value> {
        let mut objects = vec![metadata];
        for parent in &self.parents {
            let children = objects.into_iter().filter_map(|object| object.get(parent));
            objects = children
                .flat_map(elements)
                .filter_map(Value::as_object)
                .collect();
        }
        objects
            .into_iter()
            .filter_map(|object| object.get(&self.name))
            .collect()
    }

    /// Returns a text that is equal for equal values of this field. For a top-level field, it is
    /// one of [`Metadata::terms`].
    pub fn term(&self, value: &Value) -> String {
        let parents = self
            .parents
            .iter()
            .map(|parent| Value::from(parent.as_str()).to_string());
        parents.chain([term(&self.name, value)]).collect()
    }

    /// Returns the start of all ordered keys of this field.
    pub fn prefix(&self) -> Vec<u8> {
        keys::join(
            kind::ORDERED,
            &digest(&encode(&(&self.parents, &self.name))).0,
        )
    }

    pub fn ordered_key(&self, value: &Value) -> OrderedKey {
        let (tag, value, is_exact) = if let Some(number) = value.as_f64() {
            // The addition turns -0 into 0.
            let bits = (number + 0.0).to_bits();
            let ordered = if number < 0.0 { !bits } else { bits | 1 << 63 };
            (
                NUMBER,
                ordered.to_be_bytes().into(),
                number.abs() < EXACT_INTEGERS_END,
            )
        } else if let Some(text) = value.as_str() {
            (
                STRING,
                text.bytes().take(STRING_BYTES_MAX).collect(),
                text.len() < STRING_BYTES_MAX,
            )
        } else {
            (OTHER, Vec::new(), false)
        };

        let mut prefix = self.prefix();
        prefix.push(tag);
        OrderedKey {
            prefix,
            value,
            is_exact,
        }
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.parents.is_empty() {
            write!(f, "$.{}.", self.parents.join("."))?;
        }
        f.write_str(&self.name)
    }
}

impl OrderedKey {
    /// The key of an observation time, in milliseconds since the Unix epoch.
    pub fn observed(milliseconds: u64) -> Self {
        Self {
            prefix: vec![kind::OBSERVED],
            value: milliseconds.to_be_bytes().into(),
            is_exact: true,
        }
    }

    /// The key of a confidence. One byte keeps the number of posting lists small.
    pub fn confidence(mean: f64) -> Self {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // The cast saturates.
        Self {
            prefix: vec![kind::CONFIDENCE],
            value: vec![(mean * 255.0) as u8],
            is_exact: false,
        }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.prefix[..], &self.value].concat()
    }
}

/// Returns the elements of a list, or else the value itself.
pub fn elements(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(slice::from_ref(value), Vec::as_slice)
}

/// Returns the mean confidence as commands show it, without the noise beyond nine digits.
pub fn mean_confidence(pattern: &Pattern) -> Option<f64> {
    Some((pattern.confidence?.mean * 1e9).round() / 1e9)
}

/// Passes the keys for the metadata, the confidence and the time of a pattern to `visit`.
pub fn visit_keys(pattern: &Pattern, visit: &mut dyn FnMut(&[u8])) {
    if let Some(time) = pattern.observed_at {
        visit(&OrderedKey::observed(time).to_bytes());
    }
    if let Some(mean) = mean_confidence(pattern) {
        visit(&OrderedKey::confidence(mean).to_bytes());
    }
    if let Some(metadata) = &pattern.metadata {
        visit_object(&[], &metadata.get().unwrap_or_default(), visit);
    }
}

/// The JSON parser limits the depth of this recursion.
fn visit_object(parents: &[String], object: &Map<String, Value>, visit: &mut dyn FnMut(&[u8])) {
    for (name, value) in object {
        let field = Field {
            parents: parents.to_vec(),
            name: name.clone(),
        };
        if elements(value).is_empty() {
            visit(&field.ordered_key(value).to_bytes());
        }
        for element in elements(value) {
            visit(&keys::metadata(&field.term(element)));
            visit(&field.ordered_key(element).to_bytes());
            if let Some(inner) = element.as_object() {
                visit_object(&[parents, slice::from_ref(name)].concat(), inner, visit);
            }
        }
    }
}
