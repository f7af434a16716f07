//! Matches the content of an import with the patterns in the space.
//!
//! Nothing is kept for a fact that the space does not have, so a first import needs little more
//! memory than its input.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use consilience::Pattern;
use itertools::Itertools;

use crate::facts::{entity_id, observation_id};
use crate::graph::view::{GraphView, Kind, entity_name, text};
use crate::import::parse::{Import, SourceFile};

/// The facts in the files of an import, with their pattern ids.
pub struct Claims<'a> {
    pub view: &'a GraphView,
    pub parsed: &'a Import,
    /// In the order of the input.
    pub entities: Vec<EntityClaim<'a>>,
    /// The entities and facts in the space, by id.
    pub stored: BTreeMap<&'a str, &'a Pattern>,
    /// The id of the oldest fact in the space with each entity name and text.
    by_text: HashMap<(&'a str, &'a str), &'a str>,
    /// The id of each stored pattern with each file that states it. `None` stands for stdin or a
    /// pipe.
    stated: BTreeSet<(&'a str, Option<&'a Path>)>,
}

/// An entity as one file states it.
pub struct EntityClaim<'a> {
    pub file: &'a SourceFile,
    pub id: String,
    /// The name, spelled like that of an existing entity.
    pub name: String,
    /// The name that earlier versions gave the entity, if it is a different one.
    former_name: Option<String>,
    pub kind: &'a str,
    /// The texts of its facts. See [`Claims::fact_id`].
    pub facts: &'a [String],
}

impl EntityClaim<'_> {
    /// Returns the id under which earlier versions imported a fact, if they named this entity
    /// differently.
    pub fn former_id(&self, fact: &str) -> Option<String> {
        let name = self.former_name.as_ref()?;
        Some(observation_id(name, fact))
    }
}

impl<'a> Claims<'a> {
    pub fn new(view: &'a GraphView, parsed: &'a Import) -> Self {
        let own_patterns = view
            .entities
            .values()
            .filter_map(|entity| entity.entity.as_ref());
        let stored = own_patterns
            .map(|(_, pattern)| &**pattern)
            .chain(view.observations())
            .map(|pattern| (pattern.id.as_str(), pattern))
            .collect();

        let mut by_text = HashMap::new();
        for fact in view.observations() {
            let key = (entity_name(fact), text(fact));
            by_text.entry(key).or_insert(fact.id.as_str());
        }

        let mut claims = Self {
            view,
            parsed,
            entities: entity_claims(view, parsed),
            stored,
            by_text,
            stated: BTreeSet::new(),
        };
        claims.stated = claims.find_stated();
        claims
    }

    fn find_stated(&self) -> BTreeSet<(&'a str, Option<&'a Path>)> {
        let mut stated = BTreeSet::new();
        for entity in &self.entities {
            // A corrected fact is stated by both its original and its current text.
            let facts = entity.facts.iter().flat_map(|fact| {
                let hashed = observation_id(&entity.name, fact);
                [self.stored_id(&hashed), self.id_by_text(entity, fact)]
            });
            let ids = facts.chain([self.stored_id(&entity.id)]).flatten();
            stated.extend(ids.map(|id| (id, entity.file.path.as_deref())));
        }
        stated
    }

    /// Returns the id of the stored fact that has this text, or else the id that the text hashes
    /// to. That pattern may be missing, or have a corrected text.
    pub fn fact_id(&self, entity: &EntityClaim, fact: &str) -> String {
        self.id_by_text(entity, fact)
            .map_or_else(|| observation_id(&entity.name, fact), Into::into)
    }

    fn id_by_text(&self, entity: &EntityClaim, fact: &str) -> Option<&'a str> {
        let by_text: &HashMap<(&str, &str), &'a str> = &self.by_text;
        by_text.get(&(entity.name.as_str(), fact)).copied()
    }

    /// Returns `id`, borrowed from the view, if the space has that pattern.
    pub fn stored_id(&self, id: &str) -> Option<&'a str> {
        self.stored.get(id).map(|pattern| pattern.id.as_str())
    }

    /// Returns whether any file of the import states the stored pattern `id`.
    pub fn contains(&self, id: &str) -> bool {
        let first = self.stated.range((id, None)..).next();
        first.is_some_and(|(stated, _)| *stated == id)
    }

    /// Returns whether the file at `path` states the stored pattern `id`.
    pub fn is_stated_in(&self, id: &str, path: &Path) -> bool {
        self.stated.contains(&(id, Some(path)))
    }
}

fn entity_claims<'a>(view: &GraphView, parsed: &'a Import) -> Vec<EntityClaim<'a>> {
    let mut names = parsed
        .entities
        .iter()
        .map(|entity| entity.name.clone())
        .collect_vec();
    let mut former_names = parsed.former_names.clone();
    view.canonicalize_names(names.iter_mut().chain(former_names.values_mut()));

    let mut entities = Vec::with_capacity(names.len());
    for file in &parsed.files {
        for index in file.entities.clone() {
            let name = std::mem::take(&mut names[index]);
            entities.push(EntityClaim {
                file,
                id: entity_id(&name),
                name,
                former_name: former_names.remove(&index),
                kind: &parsed.entities[index].kind,
                facts: &parsed.entities[index].observations,
            });
        }
    }
    entities
}

/// Returns whether a fact has content that no import writes. Some commands edit a pattern without
/// citing an episode, so its sources do not tell.
pub fn is_edited(pattern: &Pattern) -> bool {
    let is_corrected = Kind::of(pattern) != Some(Kind::Entity)
        && pattern.id.as_str() != observation_id(entity_name(pattern), text(pattern));
    is_corrected || pattern.is_conflict || pattern.metadata.is_some() || pattern.embedding.is_some()
}
