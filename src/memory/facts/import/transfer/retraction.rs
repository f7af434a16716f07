//! Plans and applies the retraction of facts that their files no longer state.
//!
//! An import only retracts episodes of the files that it follows. A fact is removed only if that
//! leaves it without episodes and it was never edited. Relations are never retracted, because
//! stating an existing relation again leaves no episode.
//!
//! A machine can import a line before it hears that its fact was deleted elsewhere. It then
//! retracts its episode although the line is still there, unless a user has restored the fact or
//! stated it again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consilience::{EpisodeId, Pattern, PatternId};
use itertools::Itertools;

use super::claims::Claims;
use super::lead_ins::ErasedLeadIns;
use super::ledger::ImportLedger;
use super::revisions::Revisions;
use super::sources::Sources;
use super::untracked::UntrackedImports;
use super::verdict::Verdict;
use crate::error::Result;
use crate::facts::Memory;
use crate::facts::edit::Edit;
use crate::facts::import::parse::project::NOTE;
use crate::graph::import_episodes::{ImportEpisode, is_edited, is_only_imported, item_text};
use crate::graph::pattern::{Kind, entity_name, sort_key, statement, text};
use crate::graph::record::{Place, Record};
use crate::graph::secrets::{erase_command, has_secret};
use crate::graph::view::EntityView;

/// The number of patterns that are retracted before those without a source are removed. An
/// interruption leaves at most this many for the next import to look up in the log.
const BATCH_SIZE: usize = 64;

/// A fact that a file no longer states.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Retraction {
    /// The file that the fact was imported from.
    pub file: PathBuf,
    /// The entity name and the fact, or the name and type of an entity. A secret is not repeated.
    pub memory: String,
    /// What becomes of the fact.
    pub outcome: Outcome,
}

/// The effect of a [`Retraction`] on a fact.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// It has no other source, and moves to the trash.
    Removed,
    /// It stays, because it has another source or was edited.
    Kept,
    /// It was stored under a generic title. It now has the name of its project.
    Moved,
}

/// The changes that a tracked import makes apart from adding facts.
#[derive(Default)]
pub struct Changes {
    pub sources: Sources,
    pub revisions: Revisions,
    pub lead_ins: ErasedLeadIns,
    pub retractions: Vec<Retraction>,
    /// See [`UntrackedImports::unattributed`].
    pub unattributed: Vec<String>,
    /// The time at which a pattern was first imported, if its episode is being replaced. The new
    /// episode takes it over, so that renaming a file does not make its facts new.
    pub first_imported: BTreeMap<String, String>,
    /// The facts that move to the trash, although the user has erased their text.
    erased: Vec<PatternId>,
    /// Facts come before their entities.
    steps: Vec<Step>,
}

/// The change to one pattern.
struct Step {
    id: PatternId,
    episodes: BTreeSet<EpisodeId>,
    /// The episode that the pattern takes to the trash. `None` if the pattern stays.
    restored: Option<String>,
}

/// An episode that no longer applies, and the file that it stands for.
type Stale<'a> = (EpisodeId, &'a Path);

struct Planner<'a> {
    claims: &'a Claims<'a>,
    sources: &'a Sources,
    untracked: &'a UntrackedImports<'a>,
    revisions: &'a Revisions,
    /// The ids of [`Revisions::corrected`].
    corrected: BTreeSet<&'a PatternId>,
    changes: Changes,
}

impl Changes {
    /// Compares the files of an import with what they stated before. Changes nothing.
    pub fn plan(claims: &Claims, ledger: &ImportLedger) -> Result<Self> {
        let sources = Sources::new(claims, ledger)?;
        let lead_ins = ErasedLeadIns::find(claims, &sources)?;
        let revisions = Revisions::plan(claims, &sources, &lead_ins.withheld)?;
        let untracked = UntrackedImports::find(claims, &sources, &ledger.replica)?;
        let relations = claims.view.relations.values();
        let related: BTreeSet<_> = relations.flat_map(|edge| [&edge.from, &edge.to]).collect();

        let mut planner = Planner {
            claims,
            sources: &sources,
            untracked: &untracked,
            revisions: &revisions,
            corrected: revisions.corrected.values().map(|fact| &fact.id).collect(),
            changes: Self::default(),
        };
        for (name, entity) in &claims.view.entities {
            planner.plan_entity(entity, related.contains(name))?;
        }

        let changes = planner.changes;
        Ok(Self {
            unattributed: untracked.unattributed,
            sources,
            revisions,
            lead_ins,
            ..changes
        })
    }

    /// Retracts the planned episodes, and moves the facts without a source to the trash.
    pub fn retract(&self, memory: &Memory) -> Result<()> {
        let revisions = self.revisions.by_id.iter();
        let replaced = revisions.map(|(id, revision)| (id, &revision.outdated, None));
        let steps = self
            .steps
            .iter()
            .map(|step| (&step.id, &step.episodes, step.restored.as_deref()));
        for chunk in &replaced.chain(steps).chunks(BATCH_SIZE) {
            let mut batch = memory.batch_in(Arc::default())?;
            for (id, episodes, restored) in chunk {
                batch.apply(Edit::Retract {
                    id,
                    episodes,
                    restored,
                })?;
            }
            batch.commit()?;
        }

        // An erasure drops the history on all machines, so an import does not start one.
        for id in &self.erased {
            let erase = erase_command(memory.space(), &[id.as_str()]);
            tracing::warn!("a line was imported before its erasure arrived: run `{erase}`");
        }
        Ok(())
    }
}

impl<'a> Planner<'a> {
    fn plan_entity(&mut self, entity: &EntityView, has_relations: bool) -> Result<()> {
        let mut has_content = has_relations;
        let mut emptied_by = None;
        for fact in entity
            .patterns()
            .sorted_by_cached_key(|fact| sort_key(fact))
        {
            let removed_by = self.plan_fact(fact)?;
            has_content |= removed_by.is_none();
            emptied_by = removed_by.or(emptied_by);
        }
        let Some((_, pattern)) = &entity.entity else {
            return Ok(());
        };

        let mut stale = self.stale_episodes(pattern, &BTreeSet::new());
        let is_claimed = self.claims.contains(pattern.id.as_str());
        let is_needed = has_content || is_claimed || is_edited(pattern);
        if let Some(file) = emptied_by.filter(|_| !is_needed && text(pattern) == NOTE) {
            // The heading from an untracked import goes with its last fact.
            let untracked = pattern.episodes.iter().filter(|episode| {
                ImportEpisode::parse(episode).is_some_and(|parts| parts.tag.is_none())
            });
            stale.extend(untracked.map(|episode| (episode.clone(), file)));
        }

        // An entity that is still needed keeps its last episode, so that a later import removes it.
        let has_source = is_claimed || has_other_source(pattern, &stale);
        if stale.is_empty() || is_needed && !has_source {
            return Ok(());
        }
        if has_source {
            self.add_step(pattern, &stale, Outcome::Kept);
        } else {
            self.add_step(pattern, &stale, Outcome::Removed);
            if emptied_by.is_none() {
                self.report(pattern, &stale, Outcome::Removed);
            }
        }
        Ok(())
    }

    /// Returns the file that takes the fact from its entity, or `None` if the fact stays there.
    fn plan_fact(&mut self, fact: &Pattern) -> Result<Option<&'a Path>> {
        let id = fact.id.as_str();
        if self.corrected.contains(&fact.id) {
            return Ok(None);
        }
        let early = self.early_episodes(fact)?;
        let mut stale = self.stale_episodes(fact, &early);
        if let Some(revision) = self.revisions.by_id.get(id)
            && !self.claims.contains(id)
        {
            let file = stale.first().map(|(_, file)| *file);
            return Ok(file.filter(|_| revision.entity != entity_name(fact)));
        }

        let is_moved = stale.is_empty();
        for adopted in self.untracked.adopted.get(id).into_iter().flatten() {
            self.keep_time(&adopted.successor, adopted.episode);
            stale.push((adopted.episode.clone(), adopted.file));
        }
        let Some(&(_, file)) = stale.first() else {
            return Ok(None);
        };

        let has_source = has_other_source(fact, &stale);
        // A correction has no project of its own, so the fact keeps the episode that has one.
        let has_place = stale
            .iter()
            .any(|(episode, _)| Record::split(episode.as_str()).0.place != Place::Unknown);
        if (has_place || !has_source) && is_edited(self.revisions.with_history(fact)) {
            return Ok(None);
        }
        let is_claimed = self.claims.contains(id) && !self.revisions.retired.contains(id);
        let outcome = match (has_source || is_claimed, is_moved) {
            (true, _) => Outcome::Kept,
            (false, true) => Outcome::Moved,
            (false, false) => Outcome::Removed,
        };
        self.add_step(fact, &stale, outcome);
        let recorded = || Verdict::recorded(self.claims, [entity_name(fact)], item_text(fact));
        if outcome == Outcome::Removed && recorded()? == Some(Verdict::Erased) {
            self.changes.erased.push(fact.id.clone());
        }
        if !is_claimed {
            self.report(fact, &stale, outcome);
        }
        Ok((outcome != Outcome::Kept).then_some(file))
    }

    /// Returns the episodes that imports have cited on a fact without knowing of its retirement.
    fn early_episodes(&self, fact: &Pattern) -> Result<BTreeSet<EpisodeId>> {
        let mut group = self
            .claims
            .view
            .patterns_with(entity_name(fact), text(fact));
        if !self.revisions.retired.contains(&fact.id) || !group.all(|other| is_only_imported(other))
        {
            return Ok(BTreeSet::new());
        }
        let trash = self.claims.resolver.space().trash();
        Ok(&self.revisions.with_history(fact).episodes - &trash.recorded_episodes(fact)?)
    }

    /// Returns the episodes of followed files that are `early`, or that no longer state `pattern`.
    fn stale_episodes(&self, pattern: &Pattern, early: &BTreeSet<EpisodeId>) -> Vec<Stale<'a>> {
        let followed = &self.sources.followed;
        let episodes = self.revisions.with_history(pattern).episodes.iter();
        let stale = episodes.filter_map(|episode| {
            let file = followed.get(ImportEpisode::parse(episode)?.tag?)?;
            let is_stale =
                early.contains(episode) || !self.claims.is_stated_in(pattern.id.as_str(), file);
            is_stale.then(|| (episode.clone(), file.as_path()))
        });
        stale.collect()
    }

    fn add_step(&mut self, pattern: &Pattern, stale: &[Stale], outcome: Outcome) {
        let id = pattern.id.as_str();
        for (episode, _) in stale {
            self.keep_time(id, episode);
        }

        let episodes = stale
            .iter()
            .filter_map(|(episode, _)| ImportEpisode::parse(episode));
        let first = episodes.min_by_key(|episode| episode.time);
        let restored = first
            .filter(|_| outcome != Outcome::Kept)
            .map(|episode| episode.restored());
        self.changes.steps.push(Step {
            id: pattern.id.clone(),
            episodes: stale.iter().map(|(episode, _)| episode.clone()).collect(),
            restored,
        });
    }

    fn keep_time(&mut self, id: &str, episode: &EpisodeId) {
        if let Some(ImportEpisode { time, .. }) = ImportEpisode::parse(episode) {
            let times = &mut self.changes.first_imported;
            let earliest = times.entry(id.into()).or_insert_with(|| time.into());
            if time < earliest.as_str() {
                time.clone_into(earliest);
            }
        }
    }

    fn report(&mut self, pattern: &Pattern, stale: &[Stale], outcome: Outcome) {
        let memory = if has_secret(pattern) {
            let erase = erase_command(self.claims.resolver.space(), &[pattern.id.as_str()]);
            format!("a line that appears to contain a secret. To erase it, run `{erase}`")
        } else if Kind::of(pattern) == Some(Kind::Entity) {
            statement(pattern).into_owned()
        } else {
            format!("{}: {}", entity_name(pattern), text(pattern))
        };
        for file in stale.iter().map(|(_, file)| *file).sorted().dedup() {
            self.changes.retractions.push(Retraction {
                file: file.into(),
                memory: memory.clone(),
                outcome,
            });
        }
    }
}

fn has_other_source(pattern: &Pattern, stale: &[Stale]) -> bool {
    let stale: BTreeSet<&EpisodeId> = stale.iter().map(|(episode, _)| episode).collect();
    let mut episodes = pattern.episodes.iter();
    episodes.any(|episode| !stale.contains(episode))
}
