//! Writes the entities, facts and relations of an import, and decides which episodes they cite.
//!
//! A file is cited even on a fact that exists, so that the fact survives when another source
//! retracts it. Each file is cited once, so repeating an import writes nothing.
//!
//! The input is written in batches, to bound the memory of a write. Each batch reads its own
//! patterns from the space, and so sees what earlier batches and other processes have written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use consilience::Pattern;
use itertools::Itertools;
use jiff::Timestamp;

use super::claims::{Claims, EntityClaim, Line};
use super::retraction::Changes;
use super::verdict::Verdict;
use crate::error::Result;
use crate::facts::apply::{Applied, Batch};
use crate::facts::edit::{Edit, Source};
use crate::facts::import::parse::project::{NOTE, PREFERENCES};
use crate::facts::resolve::{Resolver, refusal};
use crate::facts::{Memory, missing_relations};
use crate::graph::deleter::Deleter;
use crate::graph::group::fact_key;
use crate::graph::ids::{observation_id, relation_id};
use crate::graph::import_episodes::{Citation, import_episodes, is_edited, is_only_imported};
use crate::graph::pattern::{entity_name, text};
use crate::graph::view::GraphView;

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
    /// The tags of the files that were cited.
    pub tags: BTreeSet<String>,
    /// A message for each fact that was deleted or corrected, or appears to contain a secret.
    pub messages: Vec<String>,
}

struct Writer<'a> {
    memory: &'a Memory,
    claims: &'a Claims<'a>,
    changes: &'a Changes,
    /// The revised facts that imports have moved to the trash, by the first id for their text.
    retracted: BTreeMap<String, &'a Pattern>,
    batch: Batch,
    /// The files that each pattern of the batch cites, by its id. They are collected once, because
    /// many files can state one pattern.
    cited: BTreeMap<String, Cited>,
    /// The time of the latest episode. It advances with each one, to keep the order of the input.
    clock: Timestamp,
    additions: Additions,
}

/// The tags of the files that a fact or an entity cites. `None` stands for any source that is never
/// retracted, which serves for an untracked file.
type Cited = BTreeSet<Option<String>>;

impl Additions {
    /// Writes the revisions, and then the facts of `claims` that are neither present nor deleted.
    /// After an error, the earlier batches stay.
    pub fn write(memory: &Memory, claims: &Claims, changes: &Changes) -> Result<Self> {
        write_revisions(memory, claims, changes)?;
        let mut writer = Writer {
            memory,
            claims,
            changes,
            retracted: BTreeMap::new(),
            batch: memory.batch()?,
            cited: BTreeMap::new(),
            clock: Timestamp::now(),
            additions: Self::default(),
        };
        writer.read_trash();

        let mut size = 0;
        for entity in &claims.entities {
            let mut lines = entity.lines().peekable();
            loop {
                let part = lines.by_ref().take(BATCH_SIZE).collect_vec();
                writer.plan_part(entity, &part)?;
                size += 1 + part.len();
                if size >= BATCH_SIZE {
                    writer.commit()?;
                    size = 0;
                }
                if lines.peek().is_none() {
                    break;
                }
            }
        }
        writer.commit()?;
        writer.write_relations()?;
        Ok(writer.additions)
    }
}

fn write_revisions(memory: &Memory, claims: &Claims, changes: &Changes) -> Result<()> {
    for chunk in &changes.revisions.by_id.iter().chunks(BATCH_SIZE) {
        let mut batch = memory.batch_in(Arc::default())?;
        for (id, revision) in chunk {
            let Some(fact) = claims
                .view
                .get(id.as_str())
                .filter(|_| !revision.episodes.is_empty())
            else {
                continue;
            };
            let (entity, text, episodes) =
                (&revision.entity, &revision.text, revision.episodes.clone());
            batch.apply(match fact_key(fact) {
                Some(_) => Edit::Revise {
                    fact,
                    entity,
                    text,
                    episodes,
                },
                None => Edit::Entity {
                    name: entity,
                    kind: text,
                    source: Source::Import(episodes),
                },
            })?;
        }
        batch.commit()?;
    }
    Ok(())
}

impl<'a> Writer<'a> {
    fn read_trash(&mut self) {
        for deletion in &self.claims.trash {
            let fact = &deletion.pattern;
            if let Some(first_id) = fact_key(fact).map(|(name, text)| observation_id(name, text))
                && Deleter::of(deletion) == Deleter::Import
                && fact.id.as_str() != first_id
            {
                self.retracted.entry(first_id).or_insert(fact);
            }
        }
    }

    fn resolver(&self) -> &Resolver {
        self.batch.resolver()
    }

    fn commit(&mut self) -> Result<()> {
        // A newer view would load every fact that has just been written.
        let next = self.memory.batch_in(self.resolver().view().clone())?;
        let committed = std::mem::replace(&mut self.batch, next).commit()?;
        self.additions.messages.extend(committed.warnings);
        self.cited.clear();
        Ok(())
    }

    fn write_relations(&mut self) -> Result<()> {
        if self.claims.parsed.relations.is_empty() {
            return Ok(());
        }
        let view = self.claims.view;
        let mut without_facts = GraphView::default();
        for name in view.entities.keys().chain(&self.additions.entities) {
            without_facts.add_name(name);
        }
        for relation in view
            .relations
            .keys()
            .filter_map(|(_, id)| view.get(id.as_str()))
        {
            without_facts.insert(relation);
        }

        let mut seen = BTreeSet::new();
        let missing = missing_relations(&without_facts, self.claims.parsed.relations.clone());
        for chunk in &missing
            .into_iter()
            .filter(|relation| seen.insert(relation_id(relation)))
            .chunks(BATCH_SIZE)
        {
            for relation in chunk {
                if self.resolver().was_deleted(&relation_id(&relation))? {
                    self.skip_deleted(&relation.to_string());
                } else {
                    self.batch.apply(Edit::Relation(&relation))?;
                    self.additions.relations += 1;
                }
            }
            self.commit()?;
        }
        Ok(())
    }

    /// Plans an entity with some of the lines that one file has about it.
    fn plan_part(&mut self, entity: &EntityClaim, lines: &[Line]) -> Result<()> {
        // An entity is older than its facts.
        let time = self.next_time();
        let mut has_new_facts = false;
        for &line in lines {
            has_new_facts |= self.plan_line(line)?;
        }

        if let Some(stored) = self.resolver().read(&entity.id)? {
            return self.update_entity(entity, &stored, time);
        }
        if !has_new_facts {
            if self.resolver().was_deleted(&entity.id)? {
                self.skip_deleted(&entity.name);
                return Ok(());
            }
            // A heading is not a fact of its own.
            if entity.file.is_note && !self.claims.view.entities.contains_key(&entity.name) {
                return Ok(());
            }
        }

        // The first file that states an entity gives it its type.
        let kind = if self.cited.contains_key(&entity.id) {
            ""
        } else {
            entity.kind
        };
        if let Some(episodes) = self.cite(entity, &entity.id, None, &[], time) {
            self.batch.apply(Edit::Entity {
                name: &entity.name,
                kind,
                source: Source::Import(episodes),
            })?;
        }
        if !self.claims.view.entities.contains_key(&entity.name) {
            self.additions.entities.insert(entity.name.clone());
        }
        Ok(())
    }

    /// Returns whether the import writes the fact of `line`.
    fn plan_line(&mut self, line: Line) -> Result<bool> {
        if self.changes.revisions.continued.contains(&line.position) {
            return Ok(true);
        }

        let (entity, text) = (line.entity.name.as_str(), line.text);
        let time = self.next_time();
        let tags = self.tags(line.entity);
        let judge = |holder| Verdict::of(self.resolver(), self.claims, tags, line, holder);
        let verdict = match (
            judge(None)?,
            self.changes.revisions.corrected.get(&line.position),
        ) {
            (Verdict::Live(stored), _) => Verdict::Live(stored),
            (_, Some(fact)) => Verdict::Corrected(fact.clone().into()),
            (verdict, None) => verdict,
        };
        let episodes = match &verdict {
            Verdict::Live(stored) => {
                // Writing a fact that has concurrent texts would discard the others.
                if stored.iter().any(|fact| fact.is_conflict) || judge(stored.first())?.is_removal()
                {
                    return Ok(false);
                }
                self.cite(line.entity, stored[0].id.as_str(), Some(line), stored, time)
            }
            _ if self.changes.lead_ins.withheld.contains(&line.position) => {
                self.batch.warn(Some(format!(
                    "skipped, because its introduction was erased: {entity}: {}",
                    line.item()
                )));
                None
            }
            Verdict::New(id) => {
                if let Some(&fact) = self.retracted.get(&observation_id(entity, text))
                    && !tags.is_empty()
                    && !self.resolver().is_retired(fact.id.as_str())?
                {
                    if judge(Some(fact))?.is_removal() {
                        return Ok(false);
                    }
                    return self.bring_back(fact, line, time);
                }
                self.cite(line.entity, id, Some(line), &[], time)
            }
            Verdict::Corrected(fact) => {
                self.skip_corrected(line, fact);
                None
            }
            Verdict::Deleted | Verdict::Erased => {
                self.skip_deleted(&format!("{entity}: {text}"));
                None
            }
        };
        let Some(episodes) = episodes else {
            return Ok(false);
        };

        let applied = self.batch.apply(Edit::State {
            entity,
            text,
            source: Source::Import(episodes),
        })?;
        self.additions.facts += usize::from(matches!(applied, Applied::Created(_)));
        Ok(applied.id().is_some())
    }

    /// Writes a retracted fact again under its id, which does not follow from its line.
    fn bring_back(&mut self, fact: &Pattern, line: Line, time: Timestamp) -> Result<bool> {
        let id = fact.id.as_str();
        let stored = self.resolver().read(id)?;
        self.additions.facts += usize::from(stored.is_none() && !self.cited.contains_key(id));
        if let Some(episodes) = self.cite(line.entity, id, Some(line), stored.as_slice(), time) {
            self.batch.apply(Edit::Revise {
                fact,
                entity: &line.entity.name,
                text: line.text,
                episodes,
            })?;
        }
        Ok(true)
    }

    fn skip_corrected(&mut self, line: Line, fact: &Pattern) {
        let place = format!(" under \"{}\"", entity_name(fact));
        self.batch.warn(Some(refusal(line.text, fact, &place)));
    }

    fn skip_deleted(&mut self, fact: &str) {
        self.batch
            .warn(Some(format!("skipped deleted fact: {fact}")));
    }

    /// Cites a tracked file on a stored entity that only imports have written.
    fn update_entity(
        &mut self,
        entity: &EntityClaim,
        stored: &Pattern,
        time: Timestamp,
    ) -> Result<()> {
        if !is_only_imported(stored) || is_edited(stored) {
            return Ok(());
        }

        // Stored preferences can have the type `note`, with project rules merged into them.
        let is_from_elsewhere = |fact: &Arc<Pattern>| {
            is_only_imported(fact)
                && !self.claims.contains(fact.id.as_str())
                && !self.changes.revisions.by_id.contains_key(&fact.id)
        };
        let existing = self.claims.view.entities.get(&entity.name);
        let is_retyped = entity.kind == PREFERENCES
            && text(stored) == NOTE
            && existing.is_some_and(|existing| !existing.patterns().any(is_from_elsewhere));
        let kind = if is_retyped {
            PREFERENCES
        } else {
            text(stored)
        };

        let mut episodes = self
            .cite(entity, &entity.id, None, std::slice::from_ref(stored), time)
            .unwrap_or_default();
        if episodes.is_empty() && is_retyped {
            episodes.extend(stored.episodes.first().map(ToString::to_string));
        }
        if !episodes.is_empty() {
            self.batch.apply(Edit::Entity {
                name: &entity.name,
                kind,
                source: Source::Import(episodes),
            })?;
        }
        Ok(())
    }

    /// Returns the episodes that cite the file of `entity` on the pattern `id`: none if the file is
    /// not tracked. Returns `None` if this batch or one of the `stored` patterns already cites it.
    fn cite(
        &mut self,
        entity: &EntityClaim,
        id: &str,
        line: Option<Line>,
        stored: &[Pattern],
        time: Timestamp,
    ) -> Option<Vec<String>> {
        let tags = self.tags(entity);
        let cited = self.cited.entry(id.into()).or_insert_with(|| {
            let imports = stored
                .iter()
                .flat_map(import_episodes)
                .map(|episode| episode.tag.map(Into::into));
            imports
                .chain((!stored.iter().all(is_only_imported)).then_some(None))
                .collect()
        });
        if tags.iter().any(|tag| cited.contains(&Some(tag.clone())))
            || !cited.insert(tags.first().cloned())
        {
            return None;
        }
        let (Some(file), Some(tag)) = (&entity.file.path, tags.first()) else {
            return Some(Vec::new());
        };

        self.additions.tags.insert(tag.clone());
        let now = format!("{time:.6}");
        let time = self.changes.first_imported.get(id).unwrap_or(&now);
        let citation = Citation {
            record: entity.file.record,
            file,
            tag,
            time,
        };
        let (text, item) = line.map_or_default(|line| (line.text, line.item()));
        Some(vec![citation.episode(id, &entity.name, text, item)])
    }

    fn next_time(&mut self) -> Timestamp {
        self.clock += Duration::from_micros(1);
        self.clock
    }

    fn tags(&self, entity: &EntityClaim) -> &'a [String] {
        self.changes.sources.tags(entity.file.path.as_deref())
    }
}
