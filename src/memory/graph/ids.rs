//! The pattern ids of entities, facts and relations.
//!
//! Ids are hashes of the content, so two machines that learn the same thing write to the same
//! pattern. They are stored data: no function here may change its results.

use serde_json::{Value, json};

use super::pattern::{ID_HASH_LEN, Relation};

fn id(kind: &str, parts: &Value) -> String {
    let hash = blake3::hash(parts.to_string().as_bytes());
    format!("{kind}-{}", &hash.to_hex()[..ID_HASH_LEN])
}

pub fn entity_id(name: &str) -> String {
    id("entity", &json!([name]))
}

pub fn relation_id(relation: &Relation) -> String {
    id(
        "relation",
        &json!([relation.from, relation.kind, relation.to]),
    )
}

/// Returns the id of the first fact that is created with this entity and text.
pub fn observation_id(name: &str, text: &str) -> String {
    nth_observation_id(name, text, 0)
}

/// Returns the id of a fact that is created after `n` ids for its entity and text have been used.
pub fn nth_observation_id(name: &str, text: &str, n: u64) -> String {
    match n {
        0 => id("observation", &json!([name, text])),
        _ => id("observation", &json!([name, text, n])),
    }
}

/// Identifies a line of the notes in `scope`, whatever its heading. No pattern has this id: it is
/// only ever retired.
pub fn line_id(scope: &str, text: &str) -> String {
    id("line", &json!([scope, text]))
}

/// Returns the id that a correction retires in place of `id`, which the corrected fact keeps.
pub fn correction_id(id: &str) -> String {
    line_id("correction", id)
}

/// Returns the id that a correction retires for a [stem](super::stem) that it replaces. `scope` is
/// the id of the fact that now stands in its place, or that of the entity.
pub fn stem_id(scope: &str, stem: &str) -> String {
    line_id(&format!("stem {scope}"), stem)
}

/// Returns the id that is retired when a correction merges the fact `old` into the fact `new`.
pub fn succession_id(old: &str, new: &str) -> String {
    line_id(&format!("successor {old}"), new)
}
