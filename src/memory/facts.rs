//! Stores an assistant's knowledge graph in a space. Each entity, observation (a fact about an
//! entity) and relation is one pattern:
//!
//! | | id | label | text |
//! |---|---|---|---|
//! | entity | `entity-` and a hash of its name | the name | the type |
//! | observation | `observation-` and a hash of name and text | the entity name | the fact |
//! | relation | `relation-` and a hash of all three parts | the source | JSON `[type, target]` |
//!
//! Ids are content-addressed, so two assistants that learn the same fact add evidence to the same
//! pattern. An episode id has the form `SESSION/TIME` and records which session wrote the fact and
//! when. Patterns are ordered by their earliest episode time, which is the same on all nodes. A
//! corrected observation keeps its id, so its history contains both texts.
//!
//! This file has [`Memory`] and its writes. The submodules add the requests that users make by name
//! or text, most of which first select what they would change.

pub mod copy;
pub mod lookup;
pub mod project;
pub mod remember;
pub mod restore;
pub mod select;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use consilience::{
    ErrorReason, Forgotten, Label, Observation, Pattern, PatternId, Snapshot, Space, Text,
};
use itertools::Itertools;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::{Context, Result, ensure};
use crate::graph::deleter::deleter_name;
use crate::graph::matcher::{Phrase, Unresolved, contains_fragments};
use crate::graph::privacy::is_about_user;
use crate::graph::provenance::current_episodes;
use crate::graph::record::{CORRECTION, Place, Record, current_records, places_or_unknown};
use crate::graph::refusal::{refuse_entity_secrets, refuse_relation_secrets, refuse_secrets};
use crate::graph::secrets::{correction_warning, labelled, secret_warning};
use crate::graph::view::{
    Entity, EntityView, GraphView, ID_HASH_LEN, Kind, Relation, entity_name, parse_episode_id,
    relation, searchable_text, statement, text,
};
use crate::retrieval::search::Searcher;
use crate::support::store::default_if_too_old;
use crate::support::sync::lock;

/// Ends warnings that reach both assistants and users.
const HOW_TO_CORRECT: &str =
    "To change the text, use add_observations with \"replaces\", or `consilience correct`";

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

/// The facts in one space.
///
/// In a shared store, a write that appears to contain a [secret](crate::find_secret) fails without
/// changing anything.
pub struct Memory {
    space: Space,
    searcher: Searcher,
    /// The session name used in episode ids. Set late, because an MCP client sends its name only
    /// after the server has started.
    session: OnceLock<String>,
    /// The project that new statements record.
    place: Mutex<Place>,
    /// The time of the latest episode, used to keep episode times strictly increasing.
    last_episode_time: Mutex<Timestamp>,
    /// The cached graph and the snapshot it was built from.
    view: Mutex<(Snapshot, Arc<GraphView>)>,
    /// The episodes that writes cite instead of the session, by pattern id.
    episodes: BTreeMap<String, Vec<String>>,
}

/// The pending changes of one request.
#[derive(Default)]
pub(crate) struct Batch {
    /// Writes to commit together, by pattern id.
    writes: BTreeMap<String, Observation>,
    /// Facts to delete after the writes.
    obsolete: Vec<PatternId>,
    /// One message for each fact that was rejected or appears to contain a secret.
    warnings: Vec<String>,
}

impl Memory {
    /// Opens the facts in `space`. Call [`Memory::start_session`] before the first write.
    pub fn new(space: Space) -> Self {
        Self {
            searcher: Searcher::new(space.clone()),
            space,
            session: OnceLock::new(),
            place: Place::Unknown.into(),
            last_episode_time: Mutex::default(),
            view: Mutex::default(),
            episodes: BTreeMap::new(),
        }
    }

    /// Returns a copy whose writes cite `episodes`, keyed by pattern id, instead of the session.
    pub(crate) fn citing(&self, episodes: BTreeMap<String, Vec<String>>) -> Self {
        Self {
            session: self.session.clone(),
            view: Mutex::new(lock(&self.view).clone()),
            episodes,
            ..Self::new(self.space.clone())
        }
    }

    /// Returns the space that holds the facts.
    pub fn space(&self) -> &Space {
        &self.space
    }

    /// Returns the searcher for these facts.
    pub fn searcher(&self) -> &Searcher {
        &self.searcher
    }

    /// Sets the session name for all later writes. Only the first call has an effect.
    ///
    /// A short hash suffix distinguishes sessions of clients with the same name.
    pub fn start_session(&self, name: &str) {
        self.session.get_or_init(|| {
            let seed = format!("{name} {:?}", SystemTime::now());
            let suffix = blake3::hash(seed.as_bytes()).to_hex();

            let name = name.replace(['/', '['], "-");
            let name = name.chars().filter(|letter| !letter.is_control()).take(40);
            format!("{}-{}", name.collect::<String>(), &suffix[..4])
        });
    }

    fn session(&self) -> &str {
        self.session.get().map_or("", String::as_str)
    }

    /// Returns the current graph, including changes from other nodes. The cached graph is updated
    /// incrementally if the space has changed.
    pub(crate) fn view(&self) -> Result<Arc<GraphView>> {
        let (old, view) = &mut *lock(&self.view);
        let patterns = self.space.snapshot()?;
        if !Arc::ptr_eq(old, &patterns) {
            Arc::make_mut(view).update(old, &patterns);
            *old = patterns;
        }
        Ok(view.clone())
    }

    /// Builds a write that sets a pattern's label and, unless `text` is empty, its text.
    fn build_write(
        &self,
        id: &str,
        label: &str,
        text: &str,
        existing: Option<&Pattern>,
    ) -> Observation {
        let place = match self.place() {
            Place::In(_) if Kind::of_id(id) == Some(Kind::Entity) || is_about_user(label) => {
                Place::Unknown
            }
            place => place,
        };
        let observation = self.cite_session(id, existing, Some(place)).label(label);
        if text.is_empty() {
            observation
        } else {
            observation.text(text)
        }
    }

    /// Builds a write that cites this session as evidence. If `existing` already has an episode
    /// from this session, that episode is reused, so a session counts only once.
    /// Without a `place`, the fact stays in its project.
    fn cite_session(
        &self,
        id: &str,
        existing: Option<&Pattern>,
        place: Option<Place>,
    ) -> Observation {
        let place = place
            .or_else(|| Some(current_records(existing?).first()?.place))
            .unwrap_or(Place::Unknown);
        match self.episodes.get(id) {
            Some(episodes) => confirm(id, episodes),
            None => confirm(id, &[self.session_episode(existing, place)]),
        }
    }

    /// Returns the episode by which this session has cited `existing` in `place`, or a new one.
    fn session_episode(&self, existing: Option<&Pattern>, place: Place) -> String {
        let session = self.session();
        let mut episodes = existing.into_iter().flat_map(current_episodes);
        let own_episode = episodes.find(|episode| {
            parse_episode_id(episode).0 == session
                && Record::split(episode.as_str()).0.place == place
        });
        own_episode.map_or_else(
            || {
                format!(
                    "{}{session}/{:.6}",
                    Record::of(place),
                    self.next_episode_time()
                )
            },
            ToString::to_string,
        )
    }

    /// Builds the write for correcting `old` to the text that `kept` already has. It confirms
    /// `kept` in every project in which `old` holds.
    fn build_merge(&self, old: &Pattern, kept: &Pattern) -> Observation {
        let mut episodes = self.assignment(
            kept,
            &[current_records(old), current_records(kept)].concat(),
        );
        if episodes.is_empty() {
            let places = places_or_unknown(old).into_iter();
            episodes.extend(places.map(|place| self.session_episode(Some(kept), place)));
        }
        confirm(kept.id.as_str(), &episodes)
    }

    /// Builds a write that replaces the text of `old` and credits this session with the new text.
    fn build_correction(&self, old: &Pattern, text: &str) -> Observation {
        if self::text(old) == text && old.other_texts.is_empty() {
            return self
                .cite_session(old.id.as_str(), Some(old), None)
                .text(text);
        }

        let time = self.time_after(old);
        let episode = format!("{}{CORRECTION}/{time:.6}", self.session());
        confirm(old.id.as_str(), &[episode]).text(text)
    }

    /// Returns a time for an episode that sorts after those of `old`, whatever their clocks said.
    fn time_after(&self, old: &Pattern) -> Timestamp {
        let times = old
            .episodes
            .iter()
            .filter_map(|episode| parse_episode_id(episode).1);
        let latest = times.max().and_then(|time| time.parse::<Timestamp>().ok());
        let after_latest = latest.and_then(|time| time.checked_add(Duration::from_micros(1)).ok());
        self.next_episode_time()
            .max(after_latest.unwrap_or_default())
    }

    fn next_episode_time(&self) -> Timestamp {
        let mut last = lock(&self.last_episode_time);
        *last = Timestamp::now().max(*last + Duration::from_micros(1));
        *last
    }

    /// Replaces the text of a fact on all nodes. If another fact of the same entity already has
    /// the new text, `old` is deleted instead.
    pub fn correct(&self, old: &Pattern, text: &str) -> Result<()> {
        check_text(text)?;
        refuse_secrets(&self.space, entity_name(old), [text])?;
        let view = self.view()?;
        let duplicate = view
            .entities
            .get(entity_name(old))
            .and_then(|entity| entity.find(text));
        if let Some(duplicate) = duplicate.filter(|duplicate| duplicate.id != old.id) {
            // Probe for trash support with an empty deletion, to fail before anything is written.
            self.move_to_trash(&[])?;
            self.space.observe(self.build_merge(old, duplicate))?;
            return self.forget([&old.id]).map(drop);
        }

        Ok(self.space.observe(self.build_correction(old, text))?)
    }

    /// Creates entities, or adds the new observations of entities that already exist. Returns the
    /// additions, and a warning for each observation that was rejected or has a secret.
    pub fn create_entities(&self, entities: Vec<Entity>) -> Result<(Vec<Entity>, Vec<String>)> {
        let (added, batch) = self.prepare_entities(entities)?;
        Ok((added, self.commit(batch)?))
    }

    /// Validates a request of [`Memory::create_entities`], and writes nothing.
    pub(crate) fn prepare_entities(
        &self,
        mut entities: Vec<Entity>,
    ) -> Result<(Vec<Entity>, Batch)> {
        let view = self.view()?;
        view.canonicalize_names(entities.iter_mut().map(|entity| &mut entity.name));
        for entity in &entities {
            refuse_entity_secrets(&self.space, entity)?;
        }
        self.entity_batch(&view, entities)
    }

    /// Like [`Memory::create_entities`], but takes the names as they are spelled. `view` only needs
    /// the stored patterns of these entities and facts. The caller checks for secrets.
    pub(crate) fn create_entities_in(
        &self,
        view: &GraphView,
        entities: Vec<Entity>,
    ) -> Result<(Vec<Entity>, Vec<String>)> {
        let (added, batch) = self.entity_batch(view, entities)?;
        Ok((added, self.commit(batch)?))
    }

    fn entity_batch(
        &self,
        view: &GraphView,
        entities: Vec<Entity>,
    ) -> Result<(Vec<Entity>, Batch)> {
        let empty_entity = EntityView::default();
        let mut batch = Batch::default();
        let mut added = Vec::new();
        for mut entity in entities {
            check_entity(&entity)?;
            let Entity {
                name,
                kind,
                observations,
                ..
            } = &mut entity;
            let existing = view.entities.get(name).unwrap_or(&empty_entity);
            let id = entity_id(name);
            let is_new = existing.entity.is_none() && !batch.writes.contains_key(&id);
            if is_new {
                batch
                    .writes
                    .insert(id.clone(), self.build_write(&id, name, kind, None));
            }
            if is_new && observations.is_empty() {
                batch
                    .warnings
                    .extend(secret_warning(&self.space, &[&id], name));
            }
            *observations = self.add(&mut batch, existing, name, observations)?;
            if is_new || !observations.is_empty() {
                added.push(entity);
            }
        }
        Ok((added, batch))
    }

    /// Creates the relations that do not exist yet, and returns them.
    pub fn create_relations(&self, relations: Vec<Relation>) -> Result<Vec<Relation>> {
        let (created, batch) = self.prepare_relations(relations)?;
        self.commit(batch)?;
        Ok(created)
    }

    /// Validates a request of [`Memory::create_relations`], and writes nothing.
    pub(crate) fn prepare_relations(
        &self,
        relations: Vec<Relation>,
    ) -> Result<(Vec<Relation>, Batch)> {
        let relations = missing_relations(&*self.view()?, relations);
        let batch = self.relation_batch(&relations)?;
        Ok((relations, batch))
    }

    /// Writes relations atomically, whether or not they exist.
    pub(crate) fn write_relations(&self, relations: &[Relation]) -> Result<()> {
        self.commit(self.relation_batch(relations)?).map(drop)
    }

    fn relation_batch(&self, relations: &[Relation]) -> Result<Batch> {
        let mut batch = Batch::default();
        for relation in relations {
            check_relation(relation)?;
            refuse_relation_secrets(&self.space, relation)?;
            let from = &relation.from;
            let text = json!([relation.kind, relation.to]).to_string();
            batch
                .writes
                .entry(relation_id(relation))
                .or_insert_with_key(|id| self.build_write(id, from, &text, None));
        }
        Ok(batch)
    }

    /// Validates additions to existing entities, and writes nothing. A duplicate observation gains
    /// this session as another source. Returns the observations that the batch adds.
    pub(crate) fn prepare_additions(
        &self,
        additions: Vec<Addition>,
    ) -> Result<(Vec<Added>, Batch)> {
        let view = self.view()?;
        let empty_entity = EntityView::default();

        let mut batch = Batch::default();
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
                &self.space,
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
                    check_name("the entity name", &entity_name)?;
                    (entity_name.as_str(), &empty_entity, kind)
                }
                (Err(error), _) if error.candidates.is_empty() => {
                    // Same wording as the official memory server.
                    return Err(format!("Entity with name {entity_name} not found").into());
                }
                (Err(error), _) => return Err(error.into()),
            };

            if name != entity_name {
                refuse_secrets(&self.space, name, contents.iter().map(String::as_str))?;
            }

            let message = "\"replaces\" has more items than \"contents\": use delete_observations \
                       to delete facts";
            ensure(replaces.len() <= contents.len(), message)?;
            let (corrections, facts) = contents.split_at(replaces.len());
            for (old, new) in replaces.iter().zip(corrections) {
                self.replace(&mut batch, entity, old, new)?;
            }
            let added_texts = [corrections, &self.add(&mut batch, entity, name, facts)?].concat();
            added.push(Added {
                entity_name: name.into(),
                observations: added_texts,
                is_correction: !replaces.is_empty(),
            });

            // Adding an observation also confirms the entity.
            let id = entity_id(name);
            let old = entity.entity.as_ref().map(|(_, old)| &**old);
            batch
                .writes
                .entry(id)
                .or_insert_with_key(|id| self.build_write(id, name, kind, old));
        }

        if !batch.obsolete.is_empty() {
            // Probe for trash support with an empty deletion, to fail before anything is written.
            self.move_to_trash(&[])?;
        }
        Ok((added, batch))
    }

    /// Writes a batch that this memory has prepared. Returns a warning for each observation that
    /// was rejected or has a secret.
    pub(crate) fn commit(&self, mut batch: Batch) -> Result<Vec<String>> {
        // One item of a request can state the text that another one replaces.
        batch
            .obsolete
            .retain(|id| !batch.writes.contains_key(id.as_str()));
        self.space.observe_all(batch.writes.into_values())?;
        self.forget(batch.obsolete)?;
        Ok(batch.warnings)
    }

    /// Replaces the text of a fact. If another fact already has the new text, confirms that fact
    /// and deletes the old one.
    fn replace(&self, batch: &mut Batch, entity: &EntityView, old: &str, new: &str) -> Result<()> {
        check_text(new)?;
        let old = entity.with_text(old)?[0];
        let kept = entity.find(new).unwrap_or(old);
        let id = kept.id.as_str();
        ensure(
            !batch.writes.contains_key(id),
            format!("\"{}\" cannot be replaced twice in one request", text(old)),
        )?;
        let write = if kept.id == old.id {
            self.build_correction(old, new).label(entity_name(old))
        } else {
            batch.obsolete.push(old.id.clone());
            self.build_merge(old, kept)
                .label(entity_name(kept))
                .text(new)
        };
        batch.writes.insert(id.into(), write);
        batch
            .warnings
            .extend(correction_warning(&self.space, old, new));
        Ok(())
    }

    /// Adds facts about an entity to the batch and returns the new ones. A fact that has since been
    /// corrected is rejected, so that repeating it does not undo the correction.
    fn add(
        &self,
        batch: &mut Batch,
        entity: &EntityView,
        name: &str,
        texts: &[String],
    ) -> Result<Vec<String>> {
        let mut added = Vec::new();
        for text in texts {
            check_text(text)?;

            let existing = entity.find(text);
            if let Some(other) = existing.and_then(|fact| fact.other_texts.first()) {
                // Writing the text again would discard versions that the caller may not have seen.
                batch.warnings.push(format!(
                    "\"{text}\" is already stored, but was concurrently corrected to \
                     \"{other}\". {HOW_TO_CORRECT}"
                ));
                continue;
            }
            let id = existing.map_or_else(
                || observation_id(name, text),
                |existing| existing.id.to_string(),
            );
            if existing.is_none() && !batch.writes.contains_key(&id) {
                // The id may exist with the same text if another assistant has just added it.
                let corrected = self
                    .space
                    .get(&id)?
                    .filter(|pattern| self::text(pattern) != text);
                if let Some(corrected) = corrected {
                    let current_text = self::text(&corrected);
                    batch.warnings.push(format!(
                        "\"{text}\" was corrected to \"{current_text}\" and was not added again. \
                         {HOW_TO_CORRECT}"
                    ));
                    continue;
                }
                added.push(text.clone());
                // Every fact has the entity's name as its label.
                let warning = secret_warning(&self.space, &[&id, &entity_id(name)], name)
                    .or_else(|| secret_warning(&self.space, &[&id], &labelled(name, text)));
                batch.warnings.extend(warning);
            }

            batch
                .writes
                .entry(id)
                .or_insert_with_key(|id| self.build_write(id, name, text, existing));
        }
        Ok(added)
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

    /// Deletes patterns so that they can be restored, and returns how many existed.
    ///
    /// Fails without deleting anything if the process that has the store open runs an older version
    /// without trash support.
    pub fn forget<P: AsRef<str>>(&self, ids: impl IntoIterator<Item = P>) -> Result<usize> {
        let ids: Vec<P> = ids.into_iter().collect();
        if ids.is_empty() {
            return Ok(0);
        }
        self.move_to_trash(&ids.iter().map(AsRef::as_ref).collect_vec())
    }

    fn move_to_trash(&self, ids: &[&str]) -> Result<usize> {
        let result = self.space.trash().put(ids, &deleter_name(self.session()));
        match result {
            Err(error) if error.reason() == Some(ErrorReason::ProcessTooOld) => {
                Err(error).context("cannot delete with undo")
            }
            count => Ok(count?),
        }
    }

    /// Searches the facts deleted in the last 90 days, latest first. Parts of words match too,
    /// so use [`Memory::select_deleted`] to decide what to restore.
    pub fn forgotten(&self, words: &str) -> Result<Vec<Forgotten>> {
        let mut deleted = self.space.trash().list()?;
        deleted.retain(|deletion| contains_fragments(&searchable_text(&deletion.pattern), words));
        Ok(deleted)
    }

    /// Restores deleted facts on all nodes, along with the entities that they belong to.
    pub fn bring_back<P: AsRef<str>>(&self, ids: impl IntoIterator<Item = P>) -> Result<()> {
        let ids: Vec<P> = ids.into_iter().collect();
        self.refuse_deleted_secrets(&ids.iter().map(AsRef::as_ref).collect())?;

        for id in ids {
            self.space.trash().restore(&id)?;
            let pattern = self.space.get(&id)?;
            if let Some(fact) =
                pattern.filter(|pattern| Kind::of(pattern) == Some(Kind::Observation))
            {
                self.space.trash().restore(entity_id(entity_name(&fact)))?;
            }
        }
        Ok(())
    }

    /// Fails if restoring `ids` would return a secret to a shared memory. Other programs can write
    /// one there, and deleting it must stay in effect.
    fn refuse_deleted_secrets(&self, ids: &BTreeSet<&str>) -> Result<()> {
        let deleted = default_if_too_old(self.space.trash().list())?;
        let patterns = || deleted.iter().map(|deletion| &deletion.pattern);
        let is_named = |pattern: &Pattern| ids.contains(pattern.id.as_str());
        let entities: BTreeSet<String> = patterns()
            .filter(|pattern| is_named(pattern) && Kind::of(pattern) == Some(Kind::Observation))
            .map(|fact| entity_id(entity_name(fact)))
            .collect();

        for pattern in patterns() {
            if is_named(pattern) || entities.contains(pattern.id.as_str()) {
                let texts = [text(pattern), &statement(pattern)];
                refuse_secrets(&self.space, entity_name(pattern), texts)?;
            }
        }
        Ok(())
    }
}

/// Builds a write that cites `episodes` with full confidence.
fn confirm(id: &str, episodes: &[String]) -> Observation {
    // A newer time makes the store write all fields again, so the pattern survives a concurrent
    // deletion on another node.
    Observation::new(id)
        .episodes(episodes)
        .confidence(1.0)
        .at(SystemTime::now())
}

/// Returns the relations that are missing from `view`, with their endpoints spelled like its
/// entities.
pub fn missing_relations(view: &GraphView, mut relations: Vec<Relation>) -> Vec<Relation> {
    view.canonicalize_names(
        relations
            .iter_mut()
            .flat_map(|relation| [&mut relation.from, &mut relation.to]),
    );
    let existing: BTreeSet<&Relation> = view.relations.values().collect();
    relations.retain(|relation| !existing.contains(relation));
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

fn id(kind: &str, parts: &[&str]) -> String {
    format!(
        "{kind}-{}",
        &blake3::hash(json!(parts).to_string().as_bytes()).to_hex()[..ID_HASH_LEN]
    )
}

pub fn entity_id(name: &str) -> String {
    id("entity", &[name])
}

/// Returns the pattern id of an observation, derived from its original text.
pub fn observation_id(name: &str, text: &str) -> String {
    id("observation", &[name, text])
}

pub fn relation_id(relation: &Relation) -> String {
    id("relation", &[&relation.from, &relation.kind, &relation.to])
}

pub fn check_relation(relation: &Relation) -> Result<()> {
    check_name("the relation source", &relation.from)?;
    check_name("the relation target", &relation.to)?;
    check_length("the relation type", &relation.kind, Label::MAX)
}

/// Validates the name and type of an entity. Its observations are not checked.
pub fn check_entity(entity: &Entity) -> Result<()> {
    check_name("the entity name", &entity.name)?;
    check_length("the entity type", &entity.kind, Text::MAX)
}

fn check_name(field: &str, name: &str) -> Result<()> {
    ensure(!name.is_empty(), format!("{field} is empty"))?;
    check_length(field, name, Label::MAX)
}

/// Validates the text of an observation: not empty, within the size limit, and without NUL.
pub fn check_text(text: &str) -> Result<()> {
    ensure(!text.is_empty(), "the observation is empty")?;
    check_length("the observation", text, Text::MAX)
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
