//! Looks up facts and relations without changing them.

use std::sync::Arc;

use consilience::{Pattern, PatternId};

use super::memory::Memory;
use crate::error::Result;
use crate::graph::matcher::Phrase;
use crate::graph::pattern::{Kind, Relation, entity_name, relation, text};
use crate::graph::view::{EntityView, GraphView};

impl Memory {
    /// Returns the entity, fact or relation that the pattern `id` holds. If several patterns hold
    /// the same fact, the result has the id of the oldest and the sources of all.
    pub fn get(&self, id: &str) -> Result<Option<Arc<Pattern>>> {
        Ok(self.view()?.merged(id))
    }

    /// Returns the fact with exactly this entity name and text.
    pub fn get_by_text(&self, about: &str, text: &str) -> Result<Option<Pattern>> {
        let view = self.view()?;
        Ok(view
            .entities
            .get(about)
            .and_then(|entity| entity.find(text))
            .cloned())
    }

    /// Returns each fact and relation once. Fails if the space has lost patterns.
    pub fn statements(&self) -> Result<Vec<Arc<Pattern>>> {
        let statements = self.readable_statements()?;
        self.space().check_complete()?;
        Ok(statements)
    }

    /// Like [`Memory::statements`], for choosing the facts to change during a repair.
    #[doc(hidden)]
    pub fn readable_statements(&self) -> Result<Vec<Arc<Pattern>>> {
        Ok(self.view()?.statements().cloned().collect())
    }
}

/// Returns the relations that are missing from `view`, with their endpoints spelled like its
/// entities.
pub fn missing_relations(view: &GraphView, mut relations: Vec<Relation>) -> Vec<Relation> {
    view.canonicalize_names(
        relations
            .iter_mut()
            .flat_map(|relation| [&mut relation.from, &mut relation.to]),
    );
    relations.retain(|wanted| view.find_relation(wanted).is_none());
    relations
}

/// Returns the pattern ids of an entity, its observations and its relations.
pub fn entity_pattern_ids(view: &GraphView, name: &str) -> Vec<PatternId> {
    let own = view
        .entities
        .get(name)
        .into_iter()
        .flat_map(EntityView::sort_keys);
    let relations = view
        .relations
        .iter()
        .filter(|(_, relation)| relation.from == name || relation.to == name);
    own.chain(relations.map(|(key, _)| key))
        .map(|(_, id)| id.clone())
        .collect()
}

/// Returns whether `is_name` accepts the name of the entity that `pattern` belongs to. A relation
/// belongs to both of its endpoints.
pub fn belongs_to(pattern: &Pattern, is_name: impl Fn(&str) -> bool) -> bool {
    is_name(entity_name(pattern))
        || Kind::of(pattern) == Some(Kind::Relation)
            && relation(pattern).is_some_and(|relation| is_name(&relation.to))
}

/// Returns whether `pattern` is a fact whose text contains `name`.
pub fn mentions(pattern: &Pattern, name: &Phrase) -> bool {
    matches!(Kind::of(pattern), None | Some(Kind::Observation)) && name.occurs_in(text(pattern))
}
