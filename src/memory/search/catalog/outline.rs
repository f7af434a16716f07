//! [`Outline`]: the entries of a catalog, grouped by entity.

use std::borrow::Cow;
use std::collections::BTreeMap;

use foldhash::HashMap;

use super::table::{Entry, Table};
use crate::graph::pattern::{Kind, is_person_type, names_preferences};

/// The shape of the graph, without its patterns.
pub struct Outline<'a> {
    /// The entities that have their own pattern or a fact, by name.
    pub entities: BTreeMap<&'a str, EntityOutline<'a>>,
    pub relations: Vec<Entry<'a>>,
}

#[derive(Default)]
pub struct EntityOutline<'a> {
    /// The entity's own pattern.
    pub own: Option<Entry<'a>>,
    /// Oldest first.
    pub facts: Vec<Entry<'a>>,
    /// The relations that start or end here.
    pub relations: Vec<Entry<'a>>,
}

impl<'a> Outline<'a> {
    pub fn of(table: &'a Table) -> Self {
        let mut entities = HashMap::<&str, EntityOutline>::default();
        let mut relations = Vec::new();
        for entry in table.entries() {
            match entry.kind() {
                Some(Kind::Relation) => relations.push(entry),
                Some(Kind::Entity) => entities.entry(entry.name()).or_default().own = Some(entry),
                _ => entities.entry(entry.name()).or_default().facts.push(entry),
            }
        }
        for relation in &relations {
            for name in relation.endpoints().into_iter().flatten() {
                entities
                    .entry(name)
                    .and_modify(|entity| entity.relations.push(*relation));
            }
        }
        Self {
            entities: entities.into_iter().collect(),
            relations,
        }
    }
}

impl<'a> EntityOutline<'a> {
    /// The type of the entity.
    pub fn kind(&self) -> Cow<'a, str> {
        self.own.map_or_default(Entry::text)
    }

    /// Returns whether the entity's type says that it is a person.
    pub fn is_person(&self) -> bool {
        is_person_type(&self.kind())
    }

    /// Returns whether the type or `name` of the entity says that it lists the user's preferences.
    pub fn is_preferences(&self, name: &str) -> bool {
        names_preferences(name) || names_preferences(&self.kind())
    }
}
