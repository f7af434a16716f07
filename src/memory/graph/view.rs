//! The read model of an assistant's memory: an in-memory graph of entities, facts and relations.
//!
//! Updating one pattern, and finding a fact by its entity and text, take logarithmic time.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::num::NonZeroUsize;
use std::sync::Arc;

use consilience::{Pattern, PatternId, Snapshot};
use foldhash::fast::FixedState;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::group::{fact_key, merge};
use super::ids::relation_id;
use super::matcher::{Phrase, Unresolved, resolve, resolve_leniently, search_key, suggestions};
use super::pattern::{
    Kind, Relation, SortKey, entity_name, is_memory, is_person_type, relation, sort_key, text,
};

/// A person, thing or project with its observations, as the MCP tools exchange it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Entity {
    /// The name, which identifies the entity.
    pub name: String,
    /// The type, such as "person". May be empty.
    #[serde(rename = "entityType")]
    pub kind: String,
    /// The facts about the entity, oldest first.
    pub observations: Vec<String>,
    /// The number of observations left out to keep the response within its size budget.
    #[serde(
        rename = "omittedObservations",
        skip_serializing_if = "Option::is_none"
    )]
    pub omitted: Option<NonZeroUsize>,
    /// In search results, the date of each observation. Otherwise empty.
    #[serde(skip_deserializing, skip_serializing_if = "Vec::is_empty")]
    pub dates: Vec<String>,
}

impl Entity {
    /// Creates an entity with no omitted observations.
    pub fn new(name: String, kind: String, observations: Vec<String>) -> Self {
        Self {
            name,
            kind,
            observations,
            omitted: None,
            dates: Vec::new(),
        }
    }
}

/// Entities and relations, oldest first.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Graph {
    pub entities: Vec<Entity>,
    pub relations: Vec<Relation>,
    /// The number of entities left out to keep the response within its size budget.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted: Option<NonZeroUsize>,
}

/// A view of the patterns in a space as entities and relations.
#[derive(Clone, Default)]
pub struct GraphView {
    /// Entities by name.
    pub entities: BTreeMap<String, EntityView>,
    pub relations: BTreeMap<SortKey, Relation>,
    patterns: BTreeMap<PatternId, Arc<Pattern>>,
    /// The [`search_key`] and the name of each entity.
    names: BTreeSet<(String, String)>,
}

/// The hash of a pattern's text, whether another program wrote it, and its id. A key without an id
/// is the start of a range.
type TextKey = (u64, bool, Option<PatternId>);

/// An entity with its patterns.
#[derive(Clone, Default)]
pub struct EntityView {
    /// The entity's own pattern. `None` if another node deleted the entity concurrently and only
    /// observations remain.
    pub entity: Option<(SortKey, Arc<Pattern>)>,
    /// The [merged](merge) facts.
    observations: BTreeMap<SortKey, Arc<Pattern>>,
    /// The stored patterns of those facts.
    patterns: BTreeMap<TextKey, Arc<Pattern>>,
    /// In the view of a search result, the number of further facts that were not read.
    pub unread: usize,
}

impl GraphView {
    /// Builds the graph of a snapshot.
    pub fn of(patterns: &Snapshot) -> Self {
        let mut view = Self::default();
        for pattern in patterns.values() {
            view.insert(pattern);
        }
        view
    }

    /// Adds a pattern, or replaces its earlier state.
    pub fn insert(&mut self, pattern: &Arc<Pattern>) {
        self.remove(&pattern.id);
        if !is_memory(pattern) {
            return;
        }

        self.patterns.insert(pattern.id.clone(), pattern.clone());
        let name = entity_name(pattern);
        match Kind::of(pattern) {
            Some(Kind::Relation) => {
                let entry = relation(pattern).map(|relation| (sort_key(pattern), relation));
                self.relations.extend(entry);
            }
            Some(Kind::Entity) => {
                self.add_name(name).entity = Some((sort_key(pattern), pattern.clone()));
            }
            Some(Kind::Observation) | None => self.add_name(name).update(pattern, |patterns| {
                patterns.insert(text_key(pattern), pattern.clone());
            }),
        }
    }

    /// Removes a pattern, if the graph has it.
    pub fn remove(&mut self, id: &PatternId) {
        let Some(pattern) = self.patterns.remove(id) else {
            return;
        };
        if Kind::of(&pattern) == Some(Kind::Relation) {
            self.relations.remove(&sort_key(&pattern));
            return;
        }

        let name = entity_name(&pattern);
        let entity = self.add_name(name);
        if Kind::of(&pattern) == Some(Kind::Entity) {
            entity.entity = None;
        } else {
            entity.update(&pattern, |patterns| {
                patterns.remove(&text_key(&pattern));
            });
        }
        if entity.entity.is_none() && entity.observations.is_empty() {
            self.entities.remove(name);
            self.names.remove(&(search_key(name), name.into()));
        }
    }

    /// Returns the entity with exactly this name, after adding an empty one if it is missing.
    pub fn add_name(&mut self, name: &str) -> &mut EntityView {
        self.entities.entry(name.into()).or_insert_with(|| {
            self.names.insert((search_key(name), name.into()));
            EntityView::default()
        })
    }

    /// Returns a pattern as it is stored.
    pub fn get(&self, id: &str) -> Option<&Arc<Pattern>> {
        self.patterns.get(id)
    }

    /// Like [`GraphView::get`], but merges a fact's pattern with its other ones.
    pub fn merged(&self, id: &str) -> Option<Arc<Pattern>> {
        let pattern = self.get(id)?;
        match fact_key(pattern) {
            Some((name, _)) => self.entities.get(name)?.fact_of(pattern),
            None => Some(pattern.clone()),
        }
    }

    /// Returns the merged facts and the relations.
    pub fn statements(&self) -> impl Iterator<Item = &Arc<Pattern>> {
        let entities = self.entities.values();
        let relations = self
            .relations
            .keys()
            .filter_map(|(_, id)| self.patterns.get(id));
        entities
            .flat_map(|entity| entity.observations.values())
            .chain(relations)
    }

    /// Returns the stored patterns with exactly this entity and text.
    pub fn patterns_with<'a>(
        &'a self,
        name: &str,
        text: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Pattern>> + use<'a> {
        let entity = self.entities.get(name).into_iter();
        entity.flat_map(move |entity| entity.patterns_with(text))
    }

    /// Looks up an entity in order to delete or overwrite something: see [`resolve`].
    pub fn resolve(&self, name: &str) -> Result<(&str, &EntityView), Unresolved> {
        if let Some((name, entity)) = self.entities.get_key_value(name) {
            return Ok((name, entity));
        }
        resolve(name, self.candidates()).map(|matches| matches[0])
    }

    /// Looks up an entity in order to read it or add to it: see [`resolve_leniently`].
    pub fn resolve_leniently(&self, name: &str) -> Result<(&str, &EntityView), Unresolved> {
        if let Some((name, entity)) = self.entities.get_key_value(name) {
            return Ok((name, entity));
        }
        resolve_leniently(name, self.candidates()).map(|matches| matches[0])
    }

    fn candidates(&self) -> impl Iterator<Item = (&str, (&str, &EntityView))> + Clone {
        self.entities
            .iter()
            .map(|(name, entity)| (&**name, (&**name, entity)))
    }

    /// Returns the names of the entities, without the labels and ids that other programs wrote.
    pub fn entity_names(&self) -> Vec<&str> {
        let entities = self
            .entities
            .iter()
            .filter(|(_, entity)| entity.entity.is_some());
        entities.map(|(name, _)| name.as_str()).collect()
    }

    /// Replaces each name with the spelling of the existing entity that it [resolves](resolve) to,
    /// if there is one.
    pub fn canonicalize_names<'a>(&self, names: impl Iterator<Item = &'a mut String>) {
        for name in names.filter(|name| !self.entities.contains_key(*name)) {
            let similar = self.with_search_key(&search_key(name));
            if let Ok(existing) = resolve(name, similar.map(|(name, _)| (name, name))) {
                existing[0].clone_into(name);
            }
        }
    }

    /// Returns the entities whose names have this [`search_key`].
    pub fn with_search_key(
        &self,
        key: &str,
    ) -> impl Iterator<Item = (&str, &EntityView)> + Clone + use<'_> {
        let [start, end] = [key.into(), format!("{key}\0")].map(|key| (key, String::new()));
        let names = self.names.range(start..end);
        names.filter_map(|(_, name)| Some((name.as_str(), self.entities.get(name)?)))
    }

    /// Returns the pattern of exactly this relation.
    pub fn find_relation(&self, wanted: &Relation) -> Option<&Arc<Pattern>> {
        self.get(&relation_id(wanted))
            .filter(|stored| relation(stored).as_ref() == Some(wanted))
    }

    /// Returns the ids of a relation. Its source, type and target are matched separately, by the
    /// rules of [`resolve`].
    pub fn relation_ids(&self, wanted: &Relation) -> Result<Vec<PatternId>, Unresolved> {
        if let Some(exact) = self.find_relation(wanted) {
            return Ok(vec![exact.id.clone()]);
        }

        let ids = |wanted: &Relation| -> Vec<PatternId> {
            let equal = self
                .relations
                .iter()
                .filter(|(_, relation)| *relation == wanted);
            equal.map(|((_, id), _)| id.clone()).collect()
        };
        let exact = ids(wanted);
        if !exact.is_empty() {
            return Ok(exact);
        }

        // The exact name of an entity never resolves to another entity that differs in case.
        let is_same_endpoint = |wanted: &str, name: &str| {
            wanted == name
                || !self.entities.contains_key(wanted) && Phrase::new(wanted).equals(name)
        };
        let kind = Phrase::new(&wanted.kind);
        let matching = self.relations.values().filter(|relation| {
            kind.equals(&relation.kind)
                && is_same_endpoint(&wanted.from, &relation.from)
                && is_same_endpoint(&wanted.to, &relation.to)
        });
        let matching: Vec<&Relation> = matching.sorted().dedup().collect();

        let wanted = wanted.to_string();
        match matching[..] {
            [only] => Ok(ids(only)),
            [] => {
                let texts = self
                    .relations
                    .values()
                    .map(ToString::to_string)
                    .collect_vec();
                let others = texts
                    .iter()
                    .map(String::as_str)
                    .filter(|text| *text != wanted);
                Err(Unresolved::new(
                    &wanted,
                    suggestions(&wanted, others),
                    false,
                ))
            }
            _ => {
                let texts = matching.iter().map(ToString::to_string).collect();
                Err(Unresolved::new(&wanted, texts, true))
            }
        }
    }

    pub fn observations(&self) -> impl Iterator<Item = &Pattern> {
        self.entities.values().flat_map(EntityView::observations)
    }

    /// Returns the whole graph, including relations whose endpoints do not exist.
    pub fn graph(&self) -> Graph {
        let entities = self
            .entities
            .iter()
            .sorted_by_key(|(_, entity)| entity.sort_keys().next());
        Graph {
            entities: entities
                .map(|(name, entity)| entity.to_entity(name))
                .collect(),
            relations: self.relations.values().cloned().collect(),
            omitted: None,
        }
    }
}

impl EntityView {
    /// The type of the entity.
    pub fn kind(&self) -> &str {
        self.entity
            .as_ref()
            .map_or("", |(_, pattern)| text(pattern))
    }

    /// Returns whether the entity's type says that it is a person.
    pub fn is_person(&self) -> bool {
        is_person_type(self.kind())
    }

    /// Returns the entity's own sort key, followed by those of its observations. The first key
    /// orders the entity among the others.
    pub fn sort_keys(&self) -> impl Iterator<Item = &SortKey> {
        self.entity
            .iter()
            .map(|(key, _)| key)
            .chain(self.observations.keys())
    }

    /// Returns the entity's observations, oldest first.
    pub fn observations(&self) -> impl DoubleEndedIterator<Item = &Pattern> {
        self.observations.values().map(Arc::as_ref)
    }

    /// Returns the stored patterns of the entity's facts, in no particular order.
    pub fn patterns(&self) -> impl Iterator<Item = &Arc<Pattern>> {
        self.patterns.values()
    }

    /// Returns the stored patterns with exactly this text. Those of other programs come last.
    pub fn patterns_with(&self, wanted: &str) -> impl Iterator<Item = &Arc<Pattern>> {
        let hash = text_hash(wanted);
        self.patterns
            .range((hash, false, None)..)
            .take_while(move |((other, ..), _)| *other == hash)
            .map(|(_, pattern)| pattern)
            .filter(move |pattern| text(pattern) == wanted)
    }

    /// Returns the facts with exactly this text. Only other programs can make them more than one.
    fn facts_with(&self, wanted: &str) -> impl Iterator<Item = &Pattern> {
        let facts = self
            .patterns_with(wanted)
            .filter_map(|pattern| self.fact_of(pattern));
        let keys = facts.map(|fact| sort_key(&fact)).dedup();
        keys.filter_map(|key| Some(&**self.observations.get(&key)?))
    }

    /// Returns the fact with exactly this text.
    pub fn find(&self, wanted: &str) -> Option<&Pattern> {
        self.facts_with(wanted).next()
    }

    /// Merges the stored patterns of the fact that `pattern` holds.
    fn fact_of(&self, pattern: &Pattern) -> Option<Arc<Pattern>> {
        let Some((_, text)) = fact_key(pattern) else {
            return self.patterns.get(&text_key(pattern)).cloned();
        };
        merge(
            self.patterns_with(text)
                .take_while(|other| fact_key(other).is_some()),
        )
    }

    /// Lets `change` insert or remove `pattern`, and merges its fact again.
    fn update(
        &mut self,
        pattern: &Pattern,
        change: impl FnOnce(&mut BTreeMap<TextKey, Arc<Pattern>>),
    ) {
        if let Some(old) = self.fact_of(pattern) {
            self.observations.remove(&sort_key(&old));
        }
        change(&mut self.patterns);
        if let Some(new) = self.fact_of(pattern) {
            self.observations.insert(sort_key(&new), new);
        }
    }

    /// Looks up observations by their full text, or else by a conflicting version of it: see
    /// [`resolve`].
    pub fn with_text(&self, observation: &str) -> Result<Vec<&Pattern>, Unresolved> {
        let exact = self.facts_with(observation).collect_vec();
        if !exact.is_empty() {
            return Ok(exact);
        }

        let texts = self.observations().map(|pattern| (text(pattern), pattern));
        resolve(observation, texts).or_else(|error| {
            let other_versions = self.observations().flat_map(|pattern| {
                let texts = pattern.other_texts.iter();
                texts.map(move |text| (text.as_ref(), pattern))
            });
            resolve(observation, other_versions).map_err(|_| error)
        })
    }

    /// Converts the entity to the form that the MCP tools return.
    pub fn to_entity(&self, name: &str) -> Entity {
        let observations = self
            .observations()
            .map(|pattern| text(pattern).into())
            .collect();
        Entity::new(name.into(), self.kind().into(), observations)
    }
}

/// Returns the [`TextKey`] of a pattern that holds a fact.
fn text_key(pattern: &Pattern) -> TextKey {
    (
        text_hash(text(pattern)),
        Kind::of(pattern).is_none(),
        Some(pattern.id.clone()),
    )
}

fn text_hash(text: &str) -> u64 {
    FixedState::default().hash_one(text)
}
