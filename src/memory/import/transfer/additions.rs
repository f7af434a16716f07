//! Writes the entities, facts and relations of an import, and decides which episodes they cite.
//!
//! A file is cited even on a fact that exists, so that the fact survives when another source
//! retracts it. Each file is cited once, so repeating an import writes nothing.
//!
//! The input is written in batches, to bound the memory of a write. Each batch reads its own
//! patterns from the space, and so sees what earlier batches and other processes have written.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use consilience::{ErrorKind, Observation, Pattern, Snapshot, Space};
use jiff::Timestamp;

use super::claims::{Claims, EntityClaim, is_edited};
use super::retraction::Changes;
use super::trash::Deletions;
use crate::error::Result;
use crate::facts::{Memory, missing_relations, relation_id};
use crate::graph::import_episodes::{import_episodes, is_only_imported, tracked_episode};
use crate::graph::view::{Entity, EntityView, GraphView, entity_name, is_memory, text};
use crate::import::parse::project::{NOTE, PREFERENCES};

/// About this many facts are written at once. A write takes a few kilobytes for each.
const BATCH_SIZE: usize = 1024;

/// The additions of an import.
#[derive(Default)]
pub struct Additions {
    /// The names of the new entities.
    pub entities: BTreeSet<String>,
    /// The number of new facts.
    pub facts: usize,
    /// The number of new relations.
    pub relations: usize,
    /// A message for each fact that was deleted or corrected, or appears to contain a secret.
    pub messages: Vec<String>,
}

/// An entity with up to [`BATCH_SIZE`] of the facts that one file states about it.
struct Part<'a> {
    entity: &'a EntityClaim<'a>,
    /// The pattern id and text of each fact.
    facts: Vec<(String, &'a str)>,
}

/// The writes for some [`Part`]s.
#[derive(Default)]
struct Batch<'a> {
    /// The patterns of the parts that the space has, by id.
    stored: BTreeMap<&'a str, Stored<'a>>,
    /// The entities and facts to create or confirm.
    entities: Vec<Entity>,
    /// The episodes to cite on them, by pattern id. Untracked files cite the session instead.
    episodes: BTreeMap<String, Vec<String>>,
    /// Writes that cite files on an existing entity, by pattern id.
    entity_updates: BTreeMap<String, Observation>,
    /// The pattern ids and file tags that have been given an episode.
    cited: BTreeSet<(String, String)>,
}

/// A pattern with a summary of its episodes, which is made once because many files can state it.
struct Stored<'a> {
    pattern: &'a Pattern,
    /// The tags of the files that it cites. `None` stands for an untracked import.
    tags: BTreeSet<Option<&'a str>>,
    is_only_imported: bool,
}

struct Writer<'a> {
    memory: &'a Memory,
    claims: &'a Claims<'a>,
    changes: &'a Changes,
    deletions: Deletions<'a>,
    /// The time of the latest episode. It advances with each one, to keep the order of the input.
    clock: Timestamp,
    additions: Additions,
}

impl Additions {
    /// Writes the facts of `claims` that are neither present nor deleted. After an error, the
    /// earlier batches stay.
    pub fn write(memory: &Memory, claims: &Claims, changes: &Changes) -> Result<Self> {
        let mut writer = Writer {
            memory,
            claims,
            changes,
            deletions: Deletions::read(memory.space())?,
            clock: Timestamp::now(),
            additions: Self::default(),
        };

        let mut parts = Vec::new();
        let mut size = 0;
        for part in Part::all(claims) {
            size += 1 + part.facts.len();
            parts.push(part);
            if size >= BATCH_SIZE {
                writer.write_parts(&std::mem::take(&mut parts))?;
                size = 0;
            }
        }
        writer.write_parts(&parts)?;
        writer.write_relations()?;
        Ok(writer.additions)
    }

    fn skip_deleted(&mut self, memory: impl Display) {
        self.messages
            .push(format!("skipped deleted fact: {memory}"));
    }
}

impl<'a> Part<'a> {
    /// Splits the entities of an import. One without facts is one part.
    fn all(claims: &'a Claims) -> impl Iterator<Item = Self> {
        claims.entities.iter().flat_map(move |entity| {
            let starts = (0..entity.facts.len().max(1)).step_by(BATCH_SIZE);
            starts.map(move |start| {
                let facts = entity.facts[start..].iter().take(BATCH_SIZE);
                let facts = facts.map(|fact| (claims.fact_id(entity, fact), fact.as_str()));
                Self {
                    entity,
                    facts: facts.collect(),
                }
            })
        })
    }

    fn ids(&self) -> impl Iterator<Item = &String> {
        let facts = self.facts.iter().map(|(id, _)| id);
        facts.chain([&self.entity.id])
    }
}

impl<'a> Stored<'a> {
    fn new(pattern: &'a Pattern) -> Self {
        let tags = import_episodes(pattern).map(|episode| episode.tag);
        Self {
            pattern,
            tags: tags.collect(),
            is_only_imported: is_only_imported(pattern),
        }
    }

    /// Returns whether the file with these tags needs no further episode on the pattern.
    fn cites(&self, tags: &[String]) -> bool {
        if tags.is_empty() {
            // An untracked file has no identity. Any source that is never retracted serves for it.
            return !self.is_only_imported || self.tags.contains(&None);
        }
        tags.iter().any(|tag| self.tags.contains(&Some(tag)))
    }
}

impl<'a> Writer<'a> {
    fn write_parts(&mut self, parts: &[Part]) -> Result<()> {
        let patterns = read_patterns(self.memory.space(), parts)?;
        let stored = patterns
            .iter()
            .map(|(id, pattern)| (id.as_str(), Stored::new(pattern)));
        let mut batch = Batch {
            stored: stored.collect(),
            ..Batch::default()
        };
        for part in parts {
            self.plan_part(&mut batch, part)?;
        }

        let memory = self.memory.citing(batch.episodes);
        let (added, messages) =
            memory.create_entities_in(&GraphView::of(&patterns), batch.entities)?;
        let updates = batch.entity_updates.into_values();
        memory.space().observe_all(updates)?;

        self.additions.messages.extend(messages);
        for entity in added {
            self.additions.facts += entity.observations.len();
            if !self.claims.view.entities.contains_key(&entity.name) {
                self.additions.entities.insert(entity.name);
            }
        }
        Ok(())
    }

    fn write_relations(&mut self) -> Result<()> {
        let view = self.claims.view;
        let mut candidates = self.claims.parsed.relations.clone();
        let endpoints = candidates
            .iter_mut()
            .flat_map(|relation| [&mut relation.from, &mut relation.to]);
        view.canonicalize_names(endpoints);

        let mut relations = Vec::new();
        for relation in candidates {
            if self.deletions.contains(&relation_id(&relation))? {
                self.additions.skip_deleted(&relation);
            } else {
                relations.push(relation);
            }
        }
        if relations.is_empty() {
            return Ok(());
        }

        // A full view would load every fact that has just been written.
        let names = view.entities.keys().chain(&self.additions.entities);
        let without_facts = GraphView {
            entities: names
                .map(|name| (name.clone(), EntityView::default()))
                .collect(),
            relations: view.relations.clone(),
        };
        let mut relations = missing_relations(&without_facts, relations);
        let mut seen = BTreeSet::new();
        relations.retain(|relation| seen.insert(relation_id(relation)));

        for batch in relations.chunks(BATCH_SIZE) {
            self.memory.write_relations(batch)?;
        }
        self.additions.relations = relations.len();
        Ok(())
    }

    fn plan_part(&mut self, batch: &mut Batch, part: &Part) -> Result<()> {
        let entity = part.entity;
        let is_stored = batch.stored.contains_key(entity.id.as_str());
        if is_stored {
            self.update_entity(batch, entity);
        } else {
            self.cite(batch, &entity.id, entity);
        }

        let mut facts = Vec::new();
        for (id, fact) in &part.facts {
            let should_write = match batch.stored.get(id.as_str()) {
                // A corrected fact is passed on, to be rejected with a message. Writing a fact that
                // has concurrent texts would discard the others.
                Some(stored) => {
                    text(stored.pattern) != *fact
                        || !stored.pattern.is_conflict && !stored.cites(self.tags(entity))
                }
                None => self.should_create(entity, id, fact)?,
            };
            if should_write {
                self.cite(batch, id, entity);
                facts.push((*fact).to_owned());
            }
        }

        if facts.is_empty() {
            if !is_stored && self.deletions.contains(&entity.id)? {
                self.additions.skip_deleted(&entity.name);
                return Ok(());
            }
            // A heading is not a fact of its own.
            if is_stored || entity.file.is_note {
                return Ok(());
            }
        }
        let entity = Entity::new(entity.name.clone(), entity.kind.into(), facts);
        batch.entities.push(entity);
        Ok(())
    }

    /// Returns whether to write a fact that is missing from the space, and adds a message if not.
    fn should_create(&mut self, entity: &EntityClaim, id: &str, fact: &str) -> Result<bool> {
        let mut is_deleted = self.deletions.contains(id)?;
        if let Some(former_id) = entity.former_id(fact)
            && !self.deletions.is_removed(id)?
        {
            let former = self.claims.stored.get(former_id.as_str());
            if let Some(former) = former.filter(|former| text(former) != fact)
                && import_episodes(former).any(|episode| episode.tag.is_none())
            {
                self.additions.messages.push(format!(
                    "\"{fact}\" was corrected to \"{}\" under \"{}\" and was not added again",
                    text(former),
                    entity_name(former)
                ));
                return Ok(false);
            }
            is_deleted = match entity.file.record {
                Some(_) => self.deletions.contains(&former_id)?,
                None => self.deletions.contains_untracked(&former_id)?,
            };
        }

        if is_deleted {
            let memory = format_args!("{}: {fact}", entity.name);
            self.additions.skip_deleted(memory);
        }
        Ok(!is_deleted)
    }

    /// Cites a tracked file on a stored entity that only imports have written.
    fn update_entity(&mut self, batch: &mut Batch, entity: &EntityClaim) {
        let id = entity.id.as_str();
        let stored = &batch.stored[id];
        let pattern = stored.pattern;
        if !stored.is_only_imported || is_edited(pattern) {
            return;
        }

        // Earlier versions gave preferences the type `note`, and merged project rules into them.
        let is_from_elsewhere =
            |fact: &Pattern| !self.claims.contains(fact.id.as_str()) && is_only_imported(fact);
        let is_retyped = entity.kind == PREFERENCES
            && text(pattern) == NOTE
            && self
                .claims
                .view
                .entities
                .get(&entity.name)
                .is_some_and(|existing| !existing.observations().any(is_from_elsewhere));
        let episode = if stored.cites(self.tags(entity)) {
            None
        } else {
            self.new_episode(batch, id, entity)
        };
        if episode.is_none() && !is_retyped {
            return;
        }

        // All fields are written, so that the entity survives a concurrent retraction elsewhere.
        let mut update = batch.entity_updates.remove(id).unwrap_or_else(|| {
            let update = Observation::new(id).label(&entity.name).confidence(1.0);
            match text(pattern) {
                "" => update,
                kind => update.text(kind),
            }
        });
        if is_retyped {
            update = update.text(PREFERENCES);
        }
        let update = update.episodes(episode).at(SystemTime::now());
        batch.entity_updates.insert(id.into(), update);
    }

    fn cite(&mut self, batch: &mut Batch, id: &str, entity: &EntityClaim) {
        if let Some(episode) = self.new_episode(batch, id, entity) {
            batch.episodes.entry(id.into()).or_default().push(episode);
        }
    }

    /// Builds the episode that cites the file of `entity` on the pattern `id`. Returns `None` if
    /// the file is not tracked, or if this batch has already cited it there.
    fn new_episode(&mut self, batch: &mut Batch, id: &str, entity: &EntityClaim) -> Option<String> {
        let path = entity.file.path.as_deref()?;
        let tag = self.tags(entity).first()?;
        if !batch.cited.insert((id.into(), tag.clone())) {
            return None;
        }

        self.clock += Duration::from_micros(1);
        let now = format!("{:.6}", self.clock);
        let time = self.changes.first_imported.get(id).unwrap_or(&now);
        Some(tracked_episode(entity.file.record, path, tag, time))
    }

    fn tags(&self, entity: &EntityClaim) -> &'a [String] {
        self.changes.sources.tags(entity.file.path.as_deref())
    }
}

/// Reads the entities and facts of `parts`. As in a snapshot, damaged patterns are left out.
fn read_patterns(space: &Space, parts: &[Part]) -> Result<Snapshot> {
    let ids: BTreeSet<&String> = parts.iter().flat_map(Part::ids).collect();
    let mut patterns = BTreeMap::new();
    for id in ids {
        let pattern = match space.get(id) {
            Err(error) if error.kind() == ErrorKind::Damaged => None,
            pattern => pattern?.filter(is_memory),
        };
        patterns.extend(pattern.map(|pattern| (pattern.id.clone(), Arc::new(pattern))));
    }
    Ok(Arc::new(patterns))
}
