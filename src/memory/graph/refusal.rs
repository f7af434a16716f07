//! Keeps [secrets](super::secrets) out of shared memories.
//!
//! [`refused_secret`] decides for every write, whether it comes from an assistant, the web UI or
//! the command line. A refusal names the kind of a secret and where it is, and never repeats it.

use consilience::Space;
use serde_json::Value;

use super::pattern::Relation;
use super::secrets::{find_secret, labelled};
use super::view::Entity;
use crate::error::Result;

/// Something that is about to be written to a space.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Content<'a> {
    /// A text on its own, such as a name, a pattern id or an episode id.
    Text(&'a str),
    /// A text with the name of its subject.
    Named {
        /// The name, which can announce a secret, as in "Router password".
        name: &'a str,
        /// The text about it.
        text: &'a str,
    },
    /// A new label or text for a pattern. The stored pattern supplies the other of the two.
    Update {
        /// The pattern, which need not exist.
        id: &'a str,
        /// The new label, if any.
        label: Option<&'a str>,
        /// The new text, if any.
        text: Option<&'a str>,
    },
    /// The metadata of a pattern.
    Metadata(&'a Value),
    /// One record of a dump, or of a file of observations.
    Record(&'a Value),
}

/// Returns the kind of the first secret in `contents`, if `space` is shared with other people and
/// must therefore refuse the write. Fails if the store cannot be read.
pub fn refused_secret<'a>(
    space: &Space,
    contents: impl IntoIterator<Item = Content<'a>>,
) -> Result<Option<&'static str>> {
    for content in contents {
        if let Some(kind) = content.secret(space)? {
            return Ok(space.inspect().is_shared()?.then_some(kind));
        }
    }
    Ok(None)
}

/// Fails if `space` refuses the entity `name` or one of the `texts` about it.
pub fn refuse_secrets<'a>(
    space: &Space,
    name: &'a str,
    texts: impl IntoIterator<Item = &'a str>,
) -> Result<()> {
    let texts = texts.into_iter().map(|text| Content::Named { name, text });
    let (place, kind) = if let Some(kind) = refused_secret(space, [Content::Text(name)])? {
        ("an entity name".into(), kind)
    } else if let Some(kind) = refused_secret(space, texts)? {
        (format!("a text about \"{name}\""), kind)
    } else {
        return Ok(());
    };
    Err(format!(
        "{place} appears to contain {kind}, and a shared memory does not accept secrets: nothing \
         was stored"
    )
    .into())
}

/// Applies [`refuse_secrets`] to the name, the type and the facts of an entity.
pub fn refuse_entity_secrets(space: &Space, entity: &Entity) -> Result<()> {
    let texts = entity.observations.iter().chain([&entity.kind]);
    refuse_secrets(space, &entity.name, texts.map(String::as_str))
}

/// Applies [`refuse_secrets`] to all parts of a relation.
pub fn refuse_relation_secrets(space: &Space, relation: &Relation) -> Result<()> {
    let text = format!("{} {}", relation.kind, relation.to);
    refuse_secrets(space, &relation.from, [text.as_str()])
}

impl Content<'_> {
    fn secret(self, space: &Space) -> Result<Option<&'static str>> {
        Ok(match self {
            Self::Text(text) => find_secret(text),
            Self::Named { name, text } => secret_in_named(name, text),
            Self::Update { id, label, text } => secret_in_update(space, id, label, text)?,
            Self::Metadata(value) => secret_in_json(value),
            Self::Record(record) => {
                secret_in_json(record).or_else(|| secret_in_record_text(record))
            }
        })
    }
}

fn secret_in_named(name: &str, text: &str) -> Option<&'static str> {
    find_secret(&labelled(name, text))
}

/// A new label can turn the stored text into a secret, and the stored label can announce a new one.
fn secret_in_update(
    space: &Space,
    id: &str,
    label: Option<&str>,
    text: Option<&str>,
) -> Result<Option<&'static str>> {
    // Writes to a personal store skip the lookup, and work without access to its key file.
    let is_shared = space.inspect().is_shared().unwrap_or_default();
    let stored = if is_shared { space.find(id)? } else { None };
    let stored = stored.as_ref();

    let name = label.or_else(|| Some(stored?.label.as_ref()?.as_str()));
    let text = text.or_else(|| label.and(Some(stored?.text.as_ref()?.as_str())));
    Ok(secret_in_named(
        name.unwrap_or(id),
        text.unwrap_or_default(),
    ))
}

/// Searches all keys and strings. A key can announce a secret, as in `{"password": "…"}`.
fn secret_in_json(value: &Value) -> Option<&'static str> {
    match value {
        Value::String(text) => find_secret(text),
        Value::Array(values) => values.iter().find_map(secret_in_json),
        Value::Object(fields) => fields.iter().find_map(|(key, value)| match value {
            Value::String(text) => secret_in_named(key, text),
            _ => find_secret(key).or_else(|| secret_in_json(value)),
        }),
        _ => None,
    }
}

/// Finds a text that is a secret because the label or id of its pattern announces one.
fn secret_in_record_text(record: &Value) -> Option<&'static str> {
    let string = |field| record[field].as_str();
    let name = ["label", "Label", "pattern", "Pattern"]
        .into_iter()
        .find_map(string)?;
    let in_dump = record["texts"].as_object().into_iter().flatten();
    let in_dump = in_dump.filter_map(|(_, text)| text.as_str());
    let texts = ["text", "Text"].into_iter().filter_map(string);
    texts
        .chain(in_dump)
        .find_map(|text| secret_in_named(name, text))
}
