//! Application-defined metadata on a pattern.
//!
//! Metadata is stored as JSON text. The constructors sort object keys, so equal objects have equal
//! bytes and digests. Stored text is never printed again, because how `serde_json` prints a number
//! depends on its version, and on features that any crate of a program can enable.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::invalid::Invalid;

/// A JSON object, like `{"source": "calendar", "tags": ["work"]}`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Metadata(Arc<str>);

impl Metadata {
    /// The maximum size of the JSON text, in bytes.
    pub const MAX: usize = 16 * 1024;

    /// Creates metadata from any value that serializes to a JSON object. Fails for other values, or
    /// if the JSON exceeds [`Metadata::MAX`].
    pub fn new(fields: &impl Serialize) -> Result<Self, Invalid> {
        Self::from_json(&serde_json::to_string(fields).map_err(|error| invalid(&error))?)
    }

    /// Parses a JSON object. Fails for other input, or if the normalized JSON exceeds
    /// [`Metadata::MAX`].
    pub fn from_json(text: &str) -> Result<Self, Invalid> {
        let mut fields =
            Value::Object(serde_json::from_str(text).map_err(|error| invalid(&error))?);
        fields.sort_all_objects();
        Self::within_limit(&fields.to_string())
    }

    /// Takes the text of stored metadata as it is, so that it keeps its digest.
    #[doc(hidden)]
    pub fn from_stored(text: &str) -> Result<Self, Invalid> {
        let metadata = Self::within_limit(text)?;
        // The writer may have had a greater range of numbers.
        #[allow(clippy::zero_sized_map_values)] // Only a map reads a JSON object.
        metadata.get::<BTreeMap<String, IgnoredAny>>()?;
        Ok(metadata)
    }

    fn within_limit(text: &str) -> Result<Self, Invalid> {
        if text.len() > Self::MAX {
            return Err(Invalid::Length {
                what: "metadata",
                length: text.len(),
                max: Self::MAX,
            });
        }
        Ok(Self(text.into()))
    }

    /// The JSON object as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Deserializes the object into `T`, such as a map, a `serde_json::Value` or your own type.
    /// Fails if the object does not match `T`.
    pub fn get<T: DeserializeOwned>(&self) -> Result<T, Invalid> {
        serde_json::from_str(&self.0).map_err(|error| invalid(&error))
    }
}

fn invalid(error: &serde_json::Error) -> Invalid {
    Invalid::Text("metadata", format!("not a JSON object: {error}"))
}

impl Serialize for Metadata {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return self
                .get::<Value>()
                .unwrap_or_default()
                .serialize(serializer);
        }
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Metadata {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let read = if deserializer.is_human_readable() {
            Self::new(&Map::<String, Value>::deserialize(deserializer)?)
        } else {
            Self::from_stored(&String::deserialize(deserializer)?)
        };
        read.map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_objects_have_equal_text() {
        let [a, b] = [
            r#"{"b": 1, "a": {"d": [1.5], "c": null}}"#,
            r#"{"a":{"c":null,"d":[1.5]},"b":1}"#,
        ]
        .map(|text| Metadata::from_json(text).unwrap());
        assert_eq!(a, b);
    }

    #[test]
    fn non_objects_and_oversized_objects_are_rejected() {
        for text in ["", "1", "[]", "null", "{", r#"{"a":1"#, r#"{"a":NaN}"#] {
            assert!(Metadata::from_json(text).is_err(), "{text}");
        }
        let long = |length| Metadata::new(&BTreeMap::from([("a", "x".repeat(length))]));
        assert!(long(Metadata::MAX - 8).is_ok() && long(Metadata::MAX - 7).is_err());
    }
}
