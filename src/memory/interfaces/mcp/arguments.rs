//! Reads the arguments of a tool call.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::routing::Source;
use crate::error::{Result, ensure};
use crate::support::json::well_formed;

/// Deserializes one argument. It may be missing only if `T` is an `Option`.
pub fn field<T: DeserializeOwned>(arguments: &Value, name: &str) -> Result<T> {
    T::deserialize(&arguments[name]).map_err(|error| match arguments.get(name) {
        None => format!("missing argument \"{name}\"").into(),
        Some(_) => format!("invalid argument \"{name}\": {error}").into(),
    })
}

/// Converts `value` to the type that `schema` asks for, and adds the names of the fields that are
/// not in the schema to `unknown`.
pub fn coerce(value: &mut Value, schema: &Value, unknown: &mut BTreeSet<String>) {
    let kind = schema["type"].as_str().unwrap_or_default();
    if kind != "string"
        && let Some(text) = value.as_str()
        && let Ok(parsed) = serde_json::from_slice::<Value>(&well_formed(text.as_bytes()))
        && (kind != "array" || parsed.is_array())
    {
        *value = parsed;
    }
    if kind == "array" && !value.is_array() && !value.is_null() {
        *value = json!([value.take()]);
    }

    for item in value.as_array_mut().into_iter().flatten() {
        coerce(item, &schema["items"], unknown);
    }
    for (name, value) in value.as_object_mut().into_iter().flatten() {
        match schema["properties"].get(name) {
            Some(schema) => coerce(value, schema, unknown),
            None => drop(unknown.insert(name.clone())),
        }
    }
}

/// Returns the name of the memory that the call asks for.
pub fn memory_name(arguments: &Value) -> Result<Option<&str>> {
    // Fails unless the argument is missing, null or a string.
    field::<Option<String>>(arguments, "memory")?;
    Ok(arguments["memory"].as_str())
}

/// Fails if an item of a list names a memory other than `target`. Results have the field `memory`
/// on each item, so assistants put it there too, and ignoring it could publish a private fact.
pub fn check_item_memories(arguments: &Value, target: &Source) -> Result<()> {
    let mut names = items(arguments).filter_map(|item| item["memory"].as_str());
    ensure(
        target.label().is_none() || names.all(|name| target.is_named(name)),
        "nothing was changed: \"memory\" is an argument of the call, not of an item. Make one call \
         for each memory",
    )
}

/// Returns the items of all lists among the arguments.
fn items(arguments: &Value) -> impl Iterator<Item = &Value> {
    let values = arguments.as_object().into_iter().flatten();
    values.filter_map(|(_, value)| value.as_array()).flatten()
}
