//! Divides the items of a call that adds to the memories among their destinations.
//!
//! A call that names a memory writes only there. In a bound directory, any other call writes to the
//! shared memory, except for the items that [`Privacy`] keeps personal.

use itertools::Itertools;
use serde_json::Value;

use super::arguments::{check_item_memories, memory_name};
use super::output::ToolOutput;
use super::routing::{ClientMemories, Source};
use crate::error::Result;
use crate::facts::requests::Addition;
use crate::graph::pattern::Relation;
use crate::graph::privacy::Privacy;
use crate::graph::view::Entity;
use crate::sync::sharing::PERSONAL;

/// The most entities that the notice of a result names.
const MAX_NAMES: usize = 10;

/// An item of a call that adds to a memory.
pub trait Item {
    /// Returns the names of the entities that the item is about.
    fn names(&self) -> Vec<&str>;

    /// Returns the name and type of the entity that the item creates.
    fn declares(&self) -> Option<(&str, &str)> {
        None
    }
}

impl Item for Entity {
    fn names(&self) -> Vec<&str> {
        vec![&self.name]
    }

    fn declares(&self) -> Option<(&str, &str)> {
        Some((&self.name, &self.kind))
    }
}

impl Item for Relation {
    fn names(&self) -> Vec<&str> {
        vec![&self.from, &self.to]
    }
}

impl Item for Addition {
    fn names(&self) -> Vec<&str> {
        vec![&self.entity_name]
    }
}

/// The items that go to one memory.
pub struct Part<T> {
    pub target: Source,
    pub items: Vec<T>,
}

/// Where the items of a call go.
pub struct Destinations<T> {
    /// One or two parts. The personal one is first.
    pub parts: Vec<Part<T>>,
    /// The bound memory and the names of the private entities, if some items stay personal.
    overridden: Option<(Source, Vec<String>)>,
}

impl<T: Item> Destinations<T> {
    /// Fails if a memory cannot be opened, or if an item names a memory of its own.
    pub fn new(memories: &ClientMemories, arguments: &Value, items: Vec<T>) -> Result<Self> {
        let name = memory_name(arguments)?;
        let target = memories.to_add_to(name)?;
        check_item_memories(arguments, &target)?;

        let is_default = name.is_none() && !memories.is_only_shared();
        let Some(bound) = target.shared.as_ref().filter(|_| is_default) else {
            return Ok(Self::single(target, items));
        };

        let personal = memories.named(Some(PERSONAL))?;
        let declared = items.iter().filter_map(Item::declares);
        let (member, project) = (target.member_name(), bound.memory.project_names()?);
        let privacy = Privacy::new(&personal.view, &target.view, member, project, declared);
        let names = items.iter().flat_map(Item::names).sorted().dedup();
        let private: Vec<String> = names
            .filter(|name| privacy.keeps_personal(name))
            .map(Into::into)
            .collect();
        if private.is_empty() {
            return Ok(Self::single(target, items));
        }

        let (kept, shared): (Vec<T>, Vec<T>) = items.into_iter().partition(|item| {
            let mut names = item.names().into_iter();
            names.any(|name| private.iter().any(|private| private == name))
        });
        let mut destinations = Self::single(personal, kept);
        destinations.overridden = Some((target.clone(), private));
        if !shared.is_empty() {
            destinations.parts.push(Part {
                target,
                items: shared,
            });
        }
        Ok(destinations)
    }

    fn single(target: Source, items: Vec<T>) -> Self {
        Self {
            parts: vec![Part { target, items }],
            overridden: None,
        }
    }

    /// Returns the memory that the directory is bound to, if some items stay personal instead.
    pub fn overridden(&self) -> Option<&Source> {
        self.overridden.as_ref().map(|(bound, _)| bound)
    }

    /// Makes the result of the call say where its items went.
    pub fn describe(&self, mut output: ToolOutput) -> ToolOutput {
        if let Some((bound, private)) = &self.overridden {
            output.kept_personal = Some(notice(private, &bound.name));
        }
        let parts = self.parts.iter();
        parts.fold(output, |output, part| output.written_to(&part.target))
    }
}

fn notice(private: &[String], bound: &str) -> String {
    let shown = private.iter().take(MAX_NAMES);
    let names = shown.map(|name| format!("\"{name}\"")).join(", ");
    let more = match private.len().saturating_sub(MAX_NAMES) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    format!(
        "What this call says about {names}{more} was saved only in the memory \"{PERSONAL}\": \
         facts about the user, and about entities that \"{bound}\" does not have yet, stay \
         personal. Pass \"memory\": \"{bound}\" only if the user wants to share them."
    )
}
