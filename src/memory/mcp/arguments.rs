//! Reads the arguments of a tool call.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::error::Result;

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
        && let Ok(parsed) = serde_json::from_str::<Value>(text)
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
