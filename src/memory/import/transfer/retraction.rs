//! Plans and applies the retraction of facts that their files no longer state.
//!
//! An import only retracts episodes of the files that it follows. A fact is removed only if that
//! leaves it without episodes and it was never edited. Relations are never retracted, because
//! stating an existing relation again leaves no episode.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use consilience::{EpisodeId, Pattern, PatternId, Space};
use itertools::Itertools;

use super::claims::{Claims, is_edited};
use super::ledger::ImportLedger;
use super::legacy::Legacy;
use super::sources::Sources;
use super::trash::{AUTHOR, remove_sourceless};
use crate::error::{Context, Result};
use crate::graph::import_episodes::{ImportEpisode, restored_episode};
use crate::graph::record::Record;
use crate::graph::view::{EntityView, Kind, entity_name, statement, text};
use crate::import::parse::project::NOTE;
use crate::support::store::default_if_too_old;

/// The number of patterns that are retracted before those without a source are removed. An
/// interruption leaves at most this many for the next import to look up in the log.
const BATCH_SIZE: usize = 64;

/// A fact that a file no longer states.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Retraction {
    /// The file that the fact was imported from.
    pub file: PathBuf,
    /// The entity name and the fact, or the name and type of an entity.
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
    /// An earlier version imported it under a generic title. It now has the name of its project.
    Moved,
}

/// The changes that a tracked import makes apart from adding facts.
#[derive(Default)]
pub struct Changes {
    pub sources: Sources,
    pub retractions: Vec<Retraction>,
    /// See [`Legacy::unattributed`].
    pub unattributed: Vec<String>,
    /// The time at which a pattern was first imported, if its episode is being replaced. The new
    /// episode takes it over, so that renaming a file does not make its facts new.
    pub first_imported: BTreeMap<String, String>,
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
    space: &'a Space,
    claims: &'a Claims<'a>,
    sources: &'a Sources,
    legacy: &'a Legacy<'a>,
    changes: Changes,
}

impl Changes {
    /// Compares the files of an import with what they stated before. Changes nothing.
    pub fn plan(space: &Space, claims: &Claims, ledger: &ImportLedger) -> Result<Self> {
        let sources = Sources::new(space, claims, ledger)?;
        let legacy = Legacy::find(space, claims, &sources, &ledger.replica)?;
        let relations = claims.view.relations.values();
        let related: BTreeSet<_> = relations.flat_map(|edge| [&edge.from, &edge.to]).collect();

        let mut planner = Planner {
            space,
            claims,
            sources: &sources,
            legacy: &legacy,
            changes: Self::default(),
        };
        for (name, entity) in &claims.view.entities {
            planner.plan_entity(entity, related.contains(name))?;
        }

        let changes = planner.changes;
        Ok(Self {
            unattributed: legacy.unattributed,
            sources,
            ..changes
        })
    }

    /// Retracts the planned episodes, and moves the facts without a source to the trash.
    pub fn retract(&self, space: &Space) -> Result<()> {
        // An empty deletion makes the store keep tombstones, even for removals without undo. It
        // fails if the process that has the store open is too old to have a trash.
        let probe = space.trash().put([""; 0], AUTHOR);
        if self.steps.iter().any(|step| step.restored.is_some()) {
            probe.context("cannot retract with undo")?;
        } else {
            default_if_too_old(probe)?;
        }

        for batch in self.steps.chunks(BATCH_SIZE) {
            space.retract_all(batch.iter().map(|step| (&step.id, &step.episodes)))?;
            let sourceless = batch
                .iter()
                .filter_map(|step| Some((step.id.clone(), step.restored.clone()?)));
            remove_sourceless(space, &sourceless.collect())?;
        }
        Ok(())
    }
}

impl<'a> Planner<'a> {
    fn plan_entity(&mut self, entity: &EntityView, has_relations: bool) -> Result<()> {
        let mut has_content = has_relations;
        let mut emptied_by = None;
        for fact in entity.observations() {
            let removed_by = self.plan_fact(fact)?;
            has_content |= removed_by.is_none();
            emptied_by = removed_by.or(emptied_by);
        }
        let Some((_, pattern)) = &entity.entity else {
            return Ok(());
        };

        let mut stale = self.stale_episodes(pattern)?;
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

    /// Returns the file whose retraction removes the fact, or `None` if the fact stays.
    fn plan_fact(&mut self, fact: &Pattern) -> Result<Option<&'a Path>> {
        let id = fact.id.as_str();
        let mut stale = self.stale_episodes(fact)?;
        let is_moved = stale.is_empty();
        for adopted in self.legacy.adopted.get(id).into_iter().flatten() {
            self.keep_time(&adopted.successor, adopted.episode);
            stale.push((adopted.episode.clone(), adopted.file));
        }
        let Some(&(_, file)) = stale.first() else {
            return Ok(None);
        };

        let has_source = has_other_source(fact, &stale);
        if !has_source && is_edited(fact) {
            return Ok(None);
        }
        let is_claimed = self.claims.contains(id);
        let outcome = match (has_source || is_claimed, is_moved) {
            (true, _) => Outcome::Kept,
            (false, true) => Outcome::Moved,
            (false, false) => Outcome::Removed,
        };
        self.add_step(fact, &stale, outcome);
        if !is_claimed {
            self.report(fact, &stale, outcome);
        }
        Ok((outcome != Outcome::Kept).then_some(file))
    }

    /// Returns the episodes of `pattern` whose files no longer state it.
    fn stale_episodes(&self, pattern: &Pattern) -> Result<Vec<Stale<'a>>> {
        let id = pattern.id.as_str();
        let mut episodes = pattern.episodes.clone();
        let may_be_orphan = Kind::of(pattern).is_some() && !self.claims.contains(id);
        if episodes.is_empty() && may_be_orphan && !self.sources.followed.is_empty() {
            // An import was interrupted, or two machines have concurrently retracted their own
            // episodes, each relying on the other's. The log tells whether one was ours.
            let history = self.space.inspect().logged_history(id)?;
            episodes.extend(history.into_iter().flat_map(|change| change.episodes));
        }

        let followed = &self.sources.followed;
        let stale = episodes.into_iter().filter_map(|episode| {
            let file = followed.get(ImportEpisode::parse(&episode)?.tag?)?;
            (!self.claims.is_stated_in(id, file)).then_some((episode, file.as_path()))
        });
        Ok(stale.collect())
    }

    fn add_step(&mut self, pattern: &Pattern, stale: &[Stale], outcome: Outcome) {
        let id = pattern.id.as_str();
        for (episode, _) in stale {
            self.keep_time(id, episode);
        }

        let time = self.changes.first_imported.get(id);
        let restored = stale.first().zip(time).filter(|_| outcome != Outcome::Kept);
        let restored = restored.map(|((episode, file), time)| {
            restored_episode(Some(Record::split(episode.as_str()).0), file, time)
        });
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
        let memory = if Kind::of(pattern) == Some(Kind::Entity) {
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
