//! The limits on names and texts.

use consilience::{Label, Text};

use crate::error::{Result, ensure};
use crate::graph::pattern::Relation;
use crate::graph::view::Entity;

pub fn check_relation(relation: &Relation) -> Result<()> {
    check_name("the relation source", &relation.from)?;
    check_name("the relation target", &relation.to)?;
    check_length("the relation type", &relation.kind, Label::MAX)
}

/// Validates the name and type of an entity. Its observations are not checked.
pub fn check_entity(entity: &Entity) -> Result<()> {
    check_name_and_type(&entity.name, &entity.kind)
}

pub fn check_name_and_type(name: &str, kind: &str) -> Result<()> {
    check_name("the entity name", name)?;
    check_length("the entity type", kind, Text::MAX)
}

fn check_name(field: &str, name: &str) -> Result<()> {
    ensure(!name.is_empty(), format!("{field} is empty"))?;
    check_length(field, name, Label::MAX)
}

/// Validates the text of an observation: not empty, within the size limit, and without NUL.
pub fn check_text(text: &str) -> Result<()> {
    ensure(!text.is_empty(), "the text is empty")?;
    check_length("the text", text, Text::MAX)
}

fn check_length(field: &str, text: &str, max: usize) -> Result<()> {
    ensure(
        !text.contains('\0'),
        format!("{field} contains a NUL character"),
    )?;
    let length = text.len();
    ensure(
        length <= max,
        format!("{field} is {length} bytes long (the maximum is {max})"),
    )
}
