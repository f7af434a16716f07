//! The read model of an assistant's memory: an in-memory graph of entities, facts and relations,
//! updated incrementally from snapshots of a space.
//!
//! Patterns written by other programs also appear as facts. Their label, or else their id, serves
//! as the entity name.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;

use consilience::{EpisodeId, Pattern, PatternId, Snapshot};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::matcher::{Phrase, Unresolved, resolve, resolve_leniently, search_key, suggestions};
use super::record::{CORRECTION, Record};
use crate::support::time::timestamp;

/// The length of an episode timestamp such as `2026-12-20T08:00:00.000000Z`.
const TIMESTAMP_LEN: usize = 27;
/// The number of hex digits of the hash in a pattern id. Among a million facts, the probability
/// of a collision is 1 in 10^17.
pub const ID_HASH_LEN: usize = 24;
/// The type of an entity whose facts are standing instructions within one project.
pub const PROJECT_FEEDBACK: &str = "project feedback";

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

/// A directed, typed edge between two entities.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Relation {
    /// The name of the source entity.
    pub from: String,
    /// The name of the target entity.
    pub to: String,
    /// The type, such as "works at".
    #[serde(rename = "relationType")]
    pub kind: String,
}

impl fmt::Display for Relation {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} {} {}", self.from, self.kind, self.to)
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

/// The sort key of a pattern: the time it was first written, then its id. This yields the same
/// creation order on all nodes.
pub type SortKey = (String, PatternId);

/// A view of the patterns in a space as entities and relations.
#[derive(Clone, Default)]
pub struct GraphView {
    /// Entities by name.
    pub entities: BTreeMap<String, EntityView>,
    pub relations: BTreeMap<SortKey, Relation>,
}

/// An entity with its patterns.
#[derive(Clone, Default)]
pub struct EntityView {
    /// The entity's own pattern. `None` if another node deleted the entity concurrently and only
    /// observations remain.
    pub entity: Option<(SortKey, Arc<Pattern>)>,
    observations: BTreeMap<SortKey, Arc<Pattern>>,
    /// In the view of a search result, the number of further facts that were not read.
    pub unread: usize,
}

/// The role of a pattern in the graph, as encoded in its id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A person, thing or project.
    Entity,
    /// A fact about an entity.
    Observation,
    /// An edge between two entities.
    Relation,
}

impl GraphView {
    /// Builds the graph of a snapshot.
    pub fn of(patterns: &Snapshot) -> Self {
        let mut view = Self::default();
        view.update(&Snapshot::default(), patterns);
        view
    }

    /// Applies the difference between two snapshots. Unchanged patterns are skipped.
    pub fn update(&mut self, old: &Snapshot, new: &Snapshot) {
        for pair in old
            .values()
            .merge_join_by(new.values(), |old, new| old.id.cmp(&new.id))
        {
            let (before, after) = pair.left_and_right();
            let is_unchanged = before
                .zip(after)
                .is_some_and(|(before, after)| Arc::ptr_eq(before, after));
            if is_unchanged {
                continue;
            }

            if let Some(pattern) = before {
                self.apply(pattern, false);
            }
            if let Some(pattern) = after {
                self.apply(pattern, true);
            }
        }
    }

    /// Adds a pattern to the graph if `is_insert` is set, and removes it otherwise.
    pub fn apply(&mut self, pattern: &Arc<Pattern>, is_insert: bool) {
        if !is_memory(pattern) {
            return;
        }

        let kind = Kind::of(pattern).unwrap_or(Kind::Observation);
        let name = entity_name(pattern);
        let key = (creation_time(pattern), pattern.id.clone());
        if let Kind::Relation = kind {
            match relation(pattern).filter(|_| is_insert) {
                Some(relation) => drop(self.relations.insert(key, relation)),
                None => drop(self.relations.remove(&key)),
            }
            return;
        }

        let entity = self.entities.entry(name.into()).or_default();
        match (kind, is_insert) {
            (Kind::Entity, true) => entity.entity = Some((key, pattern.clone())),
            (Kind::Entity, false) => entity.entity = None,
            (_, true) => drop(entity.observations.insert(key, pattern.clone())),
            (_, false) => drop(entity.observations.remove(&key)),
        }

        if entity.entity.is_none() && entity.observations.is_empty() {
            self.entities.remove(name);
        }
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
    /// if there is one. Takes one pass over the existing names.
    pub fn canonicalize_names<'a>(&self, names: impl Iterator<Item = &'a mut String>) {
        let mut by_key = BTreeMap::<String, Vec<&str>>::new();
        for name in self.entities.keys() {
            by_key.entry(search_key(name)).or_default().push(name);
        }
        for name in names.filter(|name| !self.entities.contains_key(*name)) {
            let Some(similar) = by_key.get(&search_key(name)) else {
                continue;
            };
            if let Ok(existing) = resolve(name, similar.iter().map(|&name| (name, name))) {
                existing[0].clone_into(name);
            }
        }
    }

    /// Returns the ids of a relation. Its source, type and target are matched separately, by the
    /// rules of [`resolve`].
    pub fn relation_ids(&self, wanted: &Relation) -> Result<Vec<PatternId>, Unresolved> {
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

    /// The observation with exactly this text.
    pub fn find(&self, observation: &str) -> Option<&Pattern> {
        self.observations()
            .find(|pattern| text(pattern) == observation)
    }

    /// Looks up observations by their full text, or else by a conflicting version of it: see
    /// [`resolve`].
    pub fn with_text(&self, observation: &str) -> Result<Vec<&Pattern>, Unresolved> {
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

impl Kind {
    /// Returns the kind of a pattern, or `None` if another program wrote it.
    pub fn of(pattern: &Pattern) -> Option<Self> {
        Self::of_id(pattern.id.as_str())
    }

    /// Like [`Kind::of`], for a pattern id.
    pub fn of_id(id: &str) -> Option<Self> {
        let (kind, hash) = id.split_once('-')?;
        let is_hash =
            hash.len() == ID_HASH_LEN && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        match kind {
            _ if !is_hash => None,
            "entity" => Some(Self::Entity),
            "observation" => Some(Self::Observation),
            "relation" => Some(Self::Relation),
            _ => None,
        }
    }
}

/// Returns whether the type of an entity says that it is a person.
pub fn is_person_type(kind: &str) -> bool {
    let kind = kind.to_lowercase();
    kind.contains("person") || kind == "user"
}

/// Returns whether the name or type of an entity says that it lists the user's preferences.
pub fn names_preferences(name_or_type: &str) -> bool {
    name_or_type.to_lowercase().contains("preference")
}

/// Returns whether the facts of an entity with this type are the user's standing instructions.
pub fn is_instructions_type(kind: &str) -> bool {
    names_preferences(kind) || kind == PROJECT_FEEDBACK
}

/// Returns whether a pattern counts as a fact, which requires a text or a label.
pub fn is_memory(pattern: &Pattern) -> bool {
    pattern.text.is_some() || pattern.label.is_some()
}

/// Returns whether a pattern is a fact or a relation, and not an entity or a pattern without text.
pub fn is_statement(pattern: &Pattern) -> bool {
    is_memory(pattern) && Kind::of(pattern) != Some(Kind::Entity)
}

/// Returns the name of the entity that a pattern belongs to: its label, or else its id.
pub fn entity_name(pattern: &Pattern) -> &str {
    let is_named = pattern.text.is_some() || Kind::of(pattern).is_some();
    if is_named && pattern.label.is_some() {
        label(pattern)
    } else {
        pattern.id.as_str()
    }
}

/// The label of a pattern. Empty if it has none.
pub fn label(pattern: &Pattern) -> &str {
    pattern.label.as_ref().map_or("", |label| label.as_str())
}

/// Returns the text of a pattern. For patterns of other programs, falls back to the label.
pub fn text(pattern: &Pattern) -> &str {
    match &pattern.text {
        Some(text) => text.as_ref(),
        // An entity without a type has no text. Do not fall back to the label, which is its name.
        None if Kind::of(pattern).is_some() => "",
        None => label(pattern),
    }
}

/// Renders a pattern as one readable statement, such as "Anna works at the library".
pub fn statement(pattern: &Pattern) -> Cow<'_, str> {
    let text = text(pattern);
    match Kind::of(pattern) {
        Some(Kind::Relation) => {
            relation(pattern).map_or(text.into(), |relation| relation.to_string().into())
        }
        Some(Kind::Entity) if text.is_empty() => entity_name(pattern).into(),
        Some(Kind::Entity) => format!("{} ({text})", entity_name(pattern)).into(),
        _ => text.into(),
    }
}

/// Returns the entity name and statement of a pattern as one string, for word matching.
pub fn searchable_text(pattern: &Pattern) -> String {
    format!("{} {}", entity_name(pattern), statement(pattern))
}

/// Splits an episode id into its session and timestamp. Episode ids from other programs have no
/// timestamp and are returned whole.
pub fn parse_episode_id(episode: &EpisodeId) -> (&str, Option<&str>) {
    let parts = Record::split(episode.as_str()).1.rsplit_once('/');
    match parts.filter(|(_, time)| time.len() == TIMESTAMP_LEN && time.ends_with('Z')) {
        Some((session, time)) => (session.trim_end_matches(CORRECTION), Some(time)),
        None => (episode.as_str(), None),
    }
}

/// Returns the earliest episode timestamp of a pattern as a string that sorts chronologically.
/// Empty if another program wrote the pattern.
pub fn first_recorded(pattern: &Pattern) -> &str {
    pattern
        .episodes
        .iter()
        .filter_map(|episode| parse_episode_id(episode).1)
        .min()
        .unwrap_or_default()
}

/// Returns the time part of a pattern's [`SortKey`]: its earliest episode timestamp, or the time it
/// was last observed if another program wrote it.
fn creation_time(pattern: &Pattern) -> String {
    let last = || pattern.last_observed().and_then(timestamp);
    match first_recorded(pattern) {
        "" => last().map_or(String::new(), |at| format!("{at:.6}")),
        first => first.into(),
    }
}

/// Parses the pattern of a relation. Returns `None` if another program has overwritten its text.
pub fn relation(pattern: &Pattern) -> Option<Relation> {
    let [kind, to]: [String; 2] = serde_json::from_str(text(pattern)).ok()?;
    Some(Relation {
        from: entity_name(pattern).into(),
        to,
        kind,
    })
}
