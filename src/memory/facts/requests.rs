//! The requests of the MCP tools, which name entities and texts, as edits.

use std::collections::BTreeSet;

use consilience::{Pattern, PatternId};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::apply::{Applied, Batch};
use super::edit::{Edit, Source};
use super::lookup::{entity_pattern_ids, missing_relations};
use super::memory::Memory;
use super::validate::check_entity;
use crate::error::{Result, ensure};
use crate::graph::matcher::Unresolved;
use crate::graph::pattern::Relation;
use crate::graph::refusal::{refuse_entity_secrets, refuse_secrets};
use crate::graph::secrets::secret_warning;
use crate::graph::view::{Entity, EntityView};

/// A request to add observations to one entity.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Addition {
    pub entity_name: String,
    pub contents: Vec<String>,
    /// Outdated observations. Each is replaced by the element of `contents` at the same index.
    #[serde(default)]
    pub replaces: Vec<String>,
    /// If set, a missing entity is created with this type, instead of failing the request.
    #[serde(skip)]
    pub new_entity_type: Option<&'static str>,
}

/// The observations of an [`Addition`] that were actually added.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Added {
    pub entity_name: String,
    #[serde(rename = "addedObservations")]
    pub observations: Vec<String>,
    /// Whether the request named outdated observations.
    #[serde(skip)]
    pub is_correction: bool,
}

/// A request to delete observations from one entity.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Deletion {
    pub entity_name: String,
    pub observations: Vec<String>,
}

impl Memory {
    /// Creates entities, or adds the new observations of entities that already exist. Returns the
    /// additions, and a warning for each observation that was rejected or has a secret.
    pub fn create_entities(&self, entities: Vec<Entity>) -> Result<(Vec<Entity>, Vec<String>)> {
        let (added, batch) = self.prepare_entities(entities)?;
        Ok((added, batch.commit()?.warnings))
    }

    /// Validates a request of [`Memory::create_entities`], and writes nothing.
    pub(crate) fn prepare_entities(
        &self,
        mut entities: Vec<Entity>,
    ) -> Result<(Vec<Entity>, Batch)> {
        let mut batch = self.batch()?;
        let names = entities.iter_mut().map(|entity| &mut entity.name);
        batch.resolver().view().canonicalize_names(names);

        let mut seen = BTreeSet::new();
        let mut added = Vec::new();
        for mut entity in entities {
            // The type of an existing entity is not stored, but is validated all the same.
            refuse_entity_secrets(self.space(), &entity)?;
            check_entity(&entity)?;
            let created = if seen.insert(entity.name.clone()) {
                create_entity(&mut batch, &entity.name, &entity.kind)?
            } else {
                None
            };
            if let Some(id) = &created
                && entity.observations.is_empty()
            {
                batch.warn(secret_warning(self.space(), &[id], &entity.name));
            }
            entity.observations = state(&mut batch, &entity.name, &entity.observations)?;
            if created.is_some() || !entity.observations.is_empty() {
                added.push(entity);
            }
        }
        Ok((added, batch))
    }

    /// Creates the relations that do not exist yet, and returns them.
    pub fn create_relations(&self, relations: Vec<Relation>) -> Result<Vec<Relation>> {
        let (created, batch) = self.prepare_relations(relations)?;
        batch.commit()?;
        Ok(created)
    }

    /// Validates a request of [`Memory::create_relations`], and writes nothing.
    pub(crate) fn prepare_relations(
        &self,
        relations: Vec<Relation>,
    ) -> Result<(Vec<Relation>, Batch)> {
        let mut batch = self.batch()?;
        let relations = missing_relations(batch.resolver().view(), relations);
        for relation in &relations {
            batch.apply(Edit::Relation(relation))?;
        }
        Ok((relations, batch))
    }

    /// Validates additions to existing entities, and writes nothing. A duplicate observation gains
    /// this session as another source. Returns the observations that the batch adds.
    pub(crate) fn prepare_additions(
        &self,
        additions: Vec<Addition>,
    ) -> Result<(Vec<Added>, Batch)> {
        let mut batch = self.batch()?;
        let view = batch.resolver().view().clone();
        let empty_entity = EntityView::default();

        let mut added = Vec::new();
        for Addition {
            entity_name,
            contents,
            replaces,
            new_entity_type,
        } in additions
        {
            // Checked before the lookup, whose errors repeat the name.
            refuse_secrets(
                self.space(),
                &entity_name,
                contents.iter().map(String::as_str),
            )?;
            let entity = if replaces.is_empty() {
                view.resolve_leniently(&entity_name)
            } else {
                view.resolve(&entity_name)
            };
            let (name, entity, kind) = match (entity, new_entity_type) {
                (Ok((name, entity)), _) => (name, entity, entity.kind()),
                (Err(error), Some(kind)) if !error.is_ambiguous => {
                    (entity_name.as_str(), &empty_entity, kind)
                }
                (Err(error), _) if error.candidates.is_empty() => {
                    // Same wording as the official memory server.
                    return Err(format!("Entity with name {entity_name} not found").into());
                }
                (Err(error), _) => return Err(error.into()),
            };

            let message = "\"replaces\" has more items than \"contents\": use delete_observations \
                       to delete facts";
            ensure(replaces.len() <= contents.len(), message)?;
            let (corrections, facts) = contents.split_at(replaces.len());
            for (old, text) in replaces.iter().zip(corrections) {
                let fact = entity.with_text(old)?[0];
                batch.apply(Edit::Correct { fact, text })?;
            }
            added.push(Added {
                entity_name: name.into(),
                observations: [corrections, &state(&mut batch, name, facts)?].concat(),
                is_correction: !replaces.is_empty(),
            });

            // Adding an observation also confirms the entity.
            let source = Source::Session;
            batch.apply(Edit::Entity { name, kind, source })?;
        }
        Ok((added, batch))
    }

    /// Deletes entities with their observations and relations. Returns a message for each name that
    /// could not be resolved.
    pub(crate) fn delete_entities(&self, names: &[String]) -> Result<Vec<String>> {
        let view = self.view()?;
        self.delete(
            names
                .iter()
                .map(|name| Ok(entity_pattern_ids(&view, view.resolve(name)?.0))),
        )
    }

    /// Deletes observations. Returns a message for each one that could not be resolved.
    pub(crate) fn delete_observations(&self, deletions: &[Deletion]) -> Result<Vec<String>> {
        let view = self.view()?;
        let ids =
            |patterns: Vec<&Pattern>| patterns.iter().map(|pattern| pattern.id.clone()).collect();
        self.delete(deletions.iter().flat_map(|deletion| {
            match view.resolve(&deletion.entity_name) {
                Ok((_, entity)) => deletion
                    .observations
                    .iter()
                    .map(|text| entity.with_text(text).map(ids))
                    .collect(),
                Err(error) => vec![Err(error)],
            }
        }))
    }

    /// Deletes relations. Returns a message for each one that could not be resolved.
    pub(crate) fn delete_relations(&self, relations: &[Relation]) -> Result<Vec<String>> {
        let view = self.view()?;
        self.delete(relations.iter().map(|relation| view.relation_ids(relation)))
    }

    /// Deletes the patterns of the successful lookups, and returns the failed lookups as messages.
    fn delete(
        &self,
        lookups: impl Iterator<Item = Result<Vec<PatternId>, Unresolved>>,
    ) -> Result<Vec<String>> {
        let (ids, problems): (Vec<_>, Vec<_>) = lookups.partition_result();
        self.forget(ids.concat())?;
        Ok(problems.iter().map(ToString::to_string).collect())
    }
}

/// Creates an entity and returns its id, unless it exists.
pub fn create_entity(batch: &mut Batch, name: &str, kind: &str) -> Result<Option<String>> {
    if let Some(EntityView {
        entity: Some(_), ..
    }) = batch.resolver().view().entities.get(name)
    {
        return Ok(None);
    }
    let source = Source::Session;
    Ok(match batch.apply(Edit::Entity { name, kind, source })? {
        Applied::Created(id) => Some(id),
        _ => None,
    })
}

/// States facts about an entity, and returns the new ones.
fn state(batch: &mut Batch, entity: &str, texts: &[String]) -> Result<Vec<String>> {
    let mut added = Vec::new();
    for text in texts {
        let source = Source::Session;
        if let Applied::Created(_) = batch.apply(Edit::State {
            entity,
            text,
            source,
        })? {
            added.push(text.clone());
        }
    }
    Ok(added)
}
