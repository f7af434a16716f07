//! Edits JSON (with comments) and TOML files without disturbing their formatting.
//!
//! Callers change a plain [`Value`]. [`Syntax::update`] then patches only the nodes of the syntax
//! tree that differ, and checks that the result parses back to that value.

use std::path::Path;

use jsonc_parser::ParseOptions;
use jsonc_parser::cst::{CstArray, CstInputValue, CstNode, CstObject, CstRootNode};
use serde_json::{Map, Value};
use toml_edit::{DocumentMut, InlineTable, Item, Table, TableLike, TomlError};

use crate::support::json::unpaired_surrogates;

const BYTE_ORDER_MARK: &str = "\u{feff}";
/// Stands for the `\u` of an unpaired surrogate while a document is parsed. It is a noncharacter,
/// which Unicode reserves for such internal use.
const SURROGATE_MARK: &str = "\u{fdd0}";

/// The syntax of a configuration file.
#[derive(Clone, Copy)]
pub enum Syntax {
    Json,
    Toml,
}

impl Syntax {
    pub fn of(path: &Path) -> Self {
        if path
            .extension()
            .is_some_and(|extension| extension == "toml")
        {
            Self::Toml
        } else {
            Self::Json
        }
    }

    /// Parses a document into an object. An empty text is an empty object.
    pub fn parse(self, text: &str) -> Result<Value, String> {
        let text = text.trim_start_matches(BYTE_ORDER_MARK);
        match self {
            Self::Json => Ok(parse_json(text)?.1.to_serde_value().unwrap_or_default()),
            Self::Toml => Ok(from_toml(parse_toml(text)?.as_item())),
        }
    }

    /// Returns `text` with the smallest edits that make it parse to `new`.
    pub fn update(self, text: &str, new: &Value) -> Result<String, String> {
        let old = self.parse(text)?;
        if old == *new {
            return Ok(text.to_owned());
        }

        let body = text.trim_start_matches(BYTE_ORDER_MARK);
        let mut updated = text[..text.len() - body.len()].to_owned();
        match self {
            Self::Json => {
                let (root, object) = parse_json(body)?;
                patch_object(&object, &old, new);
                updated += &unmask_surrogates(root.to_string(), body);
            }
            Self::Toml => {
                let mut document = parse_toml(body)?;
                patch_table(document.as_table_mut(), &old, new);
                updated += &document.to_string();
            }
        }
        if self.parse(&updated)? != *new {
            return Err("the file cannot be edited safely; check it for duplicate keys".into());
        }
        Ok(updated)
    }
}

/// Returns the object at `key`, which is created if it is missing.
pub fn object_at<'a>(parent: &'a mut Value, key: &str) -> Result<&'a mut Value, String> {
    let fields = parent.as_object_mut().ok_or("expected an object")?;
    let child = fields.entry(key).or_insert_with(|| Map::new().into());
    if child.is_object() {
        Ok(child)
    } else {
        Err(format!("expected an object at \"{key}\""))
    }
}

/// Iterates over the fields of an object. Any other value has none.
pub fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Removes a field from an object, and returns its value.
pub fn remove_field(value: &mut Value, key: &str) -> Option<Value> {
    value.as_object_mut()?.remove(key)
}

/// Removes the object or array at `key` if it is empty and `original` does not have that key.
pub fn prune(value: &mut Value, key: &str, original: &Value) {
    let is_empty = value[key].as_object().is_some_and(Map::is_empty)
        || value[key].as_array().is_some_and(Vec::is_empty);
    if is_empty && original.get(key).is_none() {
        remove_field(value, key);
    }
}

/// Strips the common prefix and suffix of two arrays. Also returns the length of the prefix.
pub fn changed_range<'a>(old: &'a [Value], new: &'a [Value]) -> (usize, &'a [Value], &'a [Value]) {
    let prefix = old
        .iter()
        .zip(new)
        .take_while(|(old, new)| old == new)
        .count();
    let old = &old[prefix..];
    let new = &new[prefix..];
    let suffix = old
        .iter()
        .rev()
        .zip(new.iter().rev())
        .take_while(|(old, new)| old == new)
        .count();
    (
        prefix,
        &old[..old.len() - suffix],
        &new[..new.len() - suffix],
    )
}

fn parse_json(text: &str) -> Result<(CstRootNode, CstObject), String> {
    let text = if text.trim().is_empty() { "{}\n" } else { text };
    // These extensions of JSON5 would hide mistakes, such as a single backslash in a path.
    let options = ParseOptions {
        allow_bare_decimal_point_numbers: false,
        allow_non_finite_numbers: false,
        allow_extended_string_escapes: false,
        ..ParseOptions::default()
    };
    let root = CstRootNode::parse(&mask_surrogates(text), &options);
    let root = root.map_err(|error| error.to_string())?;
    let object = root.object_value().ok_or("expected a JSON object")?;
    Ok((root, object))
}

/// Hides the unpaired surrogates of a JSON text from the parser. They belong to the assistant, so
/// they must be written back as they were.
fn mask_surrogates(text: &str) -> String {
    if text.contains(SURROGATE_MARK) {
        return text.into();
    }
    let mut masked = String::new();
    let mut copied = 0;
    for index in unpaired_surrogates(text.as_bytes()) {
        masked.extend([&text[copied..index], SURROGATE_MARK]);
        copied = index + r"\u".len();
    }
    masked + &text[copied..]
}

/// Reverses [`mask_surrogates`] in an edited copy of `original`.
fn unmask_surrogates(edited: String, original: &str) -> String {
    if original.contains(SURROGATE_MARK) {
        return edited;
    }
    edited.replace(SURROGATE_MARK, r"\u")
}

fn patch_object(object: &CstObject, old: &Value, new: &Value) {
    for (key, _) in fields(old).filter(|(key, _)| new.get(key).is_none()) {
        if let Some(property) = object.get(key) {
            property.remove();
        }
    }
    for (key, value) in fields(new).filter(|(key, value)| old.get(key) != Some(value)) {
        let Some(property) = object.get(key) else {
            object.append(key, to_json(value));
            continue;
        };
        if !property
            .value()
            .is_some_and(|node| patch_container(&node, &old[key], value))
        {
            property.set_value(to_json(value));
        }
    }
}

fn patch_array(array: &CstArray, old: &[Value], new: &[Value]) {
    let (start, old, new) = changed_range(old, new);
    let elements = array.elements().into_iter().skip(start);
    for (offset, (element, old)) in elements.zip(old).enumerate() {
        match new.get(offset) {
            Some(new) if old == new || patch_container(&element, old, new) => {}
            Some(new) => {
                if let Some(string) = element.as_string_lit() {
                    string.replace_with(to_json(new));
                } else {
                    element.remove();
                    array.insert(start + offset, to_json(new));
                }
            }
            None => element.remove(),
        }
    }
    for (offset, new) in new.iter().enumerate().skip(old.len()) {
        array.insert(start + offset, to_json(new));
    }
}

/// Patches an object or array in place. Returns false if the node has to be replaced instead.
fn patch_container(node: &CstNode, old: &Value, new: &Value) -> bool {
    match (node.as_object(), node.as_array(), old, new) {
        (Some(object), _, _, Value::Object(_)) => patch_object(&object, old, new),
        (_, Some(array), Value::Array(old), Value::Array(new)) => patch_array(&array, old, new),
        _ => return false,
    }
    true
}

fn to_json(value: &Value) -> CstInputValue {
    match value {
        Value::Null => CstInputValue::Null,
        Value::Bool(value) => (*value).into(),
        Value::Number(number) => CstInputValue::Number(number.to_string()),
        Value::String(text) => text.as_str().into(),
        Value::Array(values) => CstInputValue::Array(values.iter().map(to_json).collect()),
        Value::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(name, value)| (name.clone(), to_json(value)));
            CstInputValue::Object(fields.collect())
        }
    }
}

fn parse_toml(text: &str) -> Result<DocumentMut, String> {
    text.parse()
        .map_err(|error: TomlError| error.to_string().trim().replace('\n', " "))
}

fn patch_table(table: &mut dyn TableLike, old: &Value, new: &Value) {
    for (key, _) in fields(old).filter(|(key, _)| new.get(key).is_none()) {
        table.remove(key);
    }
    for (key, value) in fields(new).filter(|(key, value)| old.get(key) != Some(value)) {
        let Some(item) = table.get_mut(key) else {
            table.insert(key, to_toml_item(value));
            continue;
        };
        if let Some(table) = item
            .as_table_mut()
            .filter(|_| fields(value).next().is_none())
        {
            // An implicit table would disappear with its last entry.
            table.set_implicit(false);
        }
        if let Some(child) = item.as_table_like_mut().filter(|_| value.is_object()) {
            patch_table(child, &old[key], value);
        } else if let Some(slot) = item.as_value_mut() {
            patch_toml_value(slot, &old[key], value);
        } else {
            *item = to_toml_item(value);
        }
    }
}

fn patch_toml_value(slot: &mut toml_edit::Value, old: &Value, new: &Value) {
    if let (Some(array), Value::Array(old), Value::Array(new)) = (slot.as_array_mut(), old, new) {
        let (start, old, new) = changed_range(old, new);
        for (offset, value) in new.iter().enumerate() {
            if offset < old.len() {
                array.replace(start + offset, to_toml_value(value));
            } else {
                array.insert(start + offset, to_toml_value(value));
            }
        }
        for _ in new.len()..old.len() {
            array.remove(start + new.len());
        }
    } else {
        // The decor holds the comment at the end of the line.
        let decor = slot.decor().clone();
        *slot = to_toml_value(new);
        *slot.decor_mut() = decor;
    }
}

fn from_toml(item: &Item) -> Value {
    match item {
        Item::None => Value::Null,
        Item::Value(value) => from_toml_value(value),
        Item::Table(table) => from_toml_table(table),
        Item::ArrayOfTables(tables) => tables.iter().map(|table| from_toml_table(table)).collect(),
    }
}

fn from_toml_table(table: &dyn TableLike) -> Value {
    table
        .iter()
        .map(|(key, item)| (key, from_toml(item)))
        .collect()
}

fn from_toml_value(value: &toml_edit::Value) -> Value {
    match value {
        toml_edit::Value::String(text) => text.value().as_str().into(),
        toml_edit::Value::Integer(number) => (*number.value()).into(),
        toml_edit::Value::Float(number) => (*number.value()).into(),
        toml_edit::Value::Boolean(flag) => (*flag.value()).into(),
        toml_edit::Value::Datetime(time) => time.value().to_string().into(),
        toml_edit::Value::Array(values) => values.iter().map(from_toml_value).collect(),
        toml_edit::Value::InlineTable(table) => from_toml_table(table),
    }
}

fn to_toml_item(value: &Value) -> Item {
    if !value.is_object() {
        return Item::Value(to_toml_value(value));
    }
    let mut table = Table::new();
    for (key, value) in fields(value) {
        table.insert(key, to_toml_item(value));
    }
    // Omits the header of a table that only holds other tables.
    table.set_implicit(!table.is_empty());
    Item::Table(table)
}

fn to_toml_value(value: &Value) -> toml_edit::Value {
    match value {
        // TOML has no null. This placeholder fails the round-trip check in `Syntax::update`.
        Value::Null => "".into(),
        Value::Bool(flag) => (*flag).into(),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => integer.into(),
            None => number.as_f64().unwrap_or_default().into(),
        },
        Value::String(text) => text.into(),
        Value::Array(values) => values.iter().map(to_toml_value).collect(),
        Value::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(key, value)| (key, to_toml_value(value)));
            fields.collect::<InlineTable>().into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_numbers_and_escapes_are_refused() {
        assert!(parse_json(r#"{"a": "C:\\venv", /* a comment */ "b": 0.5,}"#).is_ok());
        for text in [r#"{"a": NaN}"#, r#"{"a": .5}"#, r#"{"a": "C:\venv"}"#] {
            assert!(parse_json(text).is_err(), "{text}");
        }
    }
}
