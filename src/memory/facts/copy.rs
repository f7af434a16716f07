//! Copies and moves facts between memories.
//!
//! A copy is a new fact in the destination, built from three strings: the current text, and the
//! name and type of the entity. Its id is derived from them, and its episodes name only the session
//! that copies it. Earlier texts, sources, times and metadata therefore cannot travel with it. The
//! hashes of its projects do.

use std::collections::{BTreeMap, BTreeSet};

use consilience::{Pattern, PatternId};
use itertools::Itertools;

use super::edit::{Edit, Inherited};
use super::requests::create_entity;
use super::resolve::Resolver;
use crate::error::{Context, Result, ensure};
use crate::facts::{Memory, check_entity, check_text};
use crate::graph::pattern::{Kind, entity_name, text};
use crate::graph::refusal::refuse_entity_secrets;
use crate::graph::view::{Entity, EntityView};

/// Everything that [`Memory::copy_to`] writes for one fact, so that it can be shown first.
#[derive(Clone, Debug)]
pub struct FactCopy {
    original: PatternId,
    /// Has exactly one observation.
    entity: Entity,
}

/// Whether [`Memory::copy_to`] keeps the originals.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyMode {
    /// Keeps them.
    Copy,
    /// Deletes them so that they can be restored, once the copies are durable.
    Move,
}

/// The result of [`Memory::copy_to`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Copied {
    /// The ids of the originals whose text the destination now has.
    pub stored: BTreeSet<PatternId>,
    /// The ids of the originals that were deleted.
    pub deleted: BTreeSet<PatternId>,
    /// Warnings for the user, which also explain each fact that was not stored or not deleted.
    pub messages: Vec<String>,
}

impl FactCopy {
    /// Returns the id of the fact in its own memory. It is not copied.
    pub fn original(&self) -> &PatternId {
        &self.original
    }

    /// Returns the name of the entity.
    pub fn name(&self) -> &str {
        &self.entity.name
    }

    /// Returns the type of the entity, which may be empty. An entity that already exists in the
    /// destination keeps its own type.
    pub fn kind(&self) -> &str {
        &self.entity.kind
    }

    /// Returns the text of the fact.
    pub fn text(&self) -> &str {
        &self.entity.observations[0]
    }

    /// Fails if `destination` would refuse this copy because of a secret.
    pub fn check_for(&self, destination: &Memory) -> Result<()> {
        refuse_entity_secrets(destination.space(), &self.entity)
    }

    /// Returns the patterns of the original. Empty if it has been deleted or has another text by
    /// now.
    fn unchanged_original(&self, source: &Resolver) -> Result<Vec<Pattern>> {
        let mut patterns = source.patterns_of(self.original.as_str())?;
        patterns.retain(|fact| entity_name(fact) == self.name() && text(fact) == self.text());
        Ok(patterns)
    }
}

impl Memory {
    /// Returns what a copy of `fact`, which is in this memory, would consist of. Changes nothing.
    ///
    /// Fails if the pattern is an entity or a relation, or has no text.
    pub fn prepare_copy(&self, fact: &Pattern) -> Result<FactCopy> {
        let is_fact = matches!(Kind::of(fact), None | Some(Kind::Observation));
        ensure(is_fact, "only facts can be copied")?;

        let name = entity_name(fact);
        let view = self.view()?;
        let kind = view.entities.get(name).map_or("", EntityView::kind);
        let entity = Entity::new(name.into(), kind.into(), vec![text(fact).into()]);
        check_entity(&entity)?;
        check_text(text(fact))?;
        Ok(FactCopy {
            original: fact.id.clone(),
            entity,
        })
    }

    /// Stores copies of facts of this memory in `destination`, under the destination's session. A
    /// fact that the destination has already corrected is not stored, and its original is kept. A
    /// moved fact keeps its pin after [`Memory::act_for_user`].
    ///
    /// Fails without writing if an original has changed since [`Memory::prepare_copy`], if a shared
    /// destination refuses a secret, or if a move would discard conflicting versions.
    pub fn copy_to(
        &self,
        destination: &Memory,
        copies: &[FactCopy],
        mode: CopyMode,
    ) -> Result<Copied> {
        let source = Resolver::new(self.space(), self.view()?)?;
        let mut batch = destination.batch()?;
        let mut successors = BTreeMap::new();
        for copy in copies {
            if successors.contains_key(&copy.original) {
                continue;
            }
            let patterns = copy.unchanged_original(&source)?;
            ensure(
                !patterns.is_empty(),
                "a fact was changed concurrently, and nothing was copied: try again",
            )?;
            ensure(
                mode == CopyMode::Copy || !has_conflict(&patterns),
                "a fact has conflicting versions, and nothing was moved: correct it first",
            )?;
            copy.check_for(destination)?;
            let mut inherited = match mode {
                CopyMode::Copy => Inherited::places_of(&patterns),
                CopyMode::Move => self.session.inheritance(self.space(), &patterns)?,
            };
            if self.session.user.get().is_none() && inherited.pinned_in.take().is_some() {
                batch.warn(Some(format!(
                    "\"{}\" was pinned, and only the user can pin it in its new memory",
                    copy.text()
                )));
            }

            let mut name = copy.name().to_owned();
            batch
                .resolver()
                .view()
                .canonicalize_names([&mut name].into_iter());
            create_entity(&mut batch, &name, copy.kind())?;
            let edit = Edit::Succeed {
                entity: &name,
                text: copy.text(),
                inherited,
            };
            if let Some(id) = batch.apply(edit)?.id() {
                successors.insert(&copy.original, (copy, id.to_owned()));
            }
        }

        let mut report = Copied {
            stored: successors.keys().copied().cloned().collect(),
            deleted: BTreeSet::new(),
            messages: batch.commit()?.warnings,
        };
        if mode == CopyMode::Move {
            let successors = successors.into_values().collect_vec();
            self.delete_originals(destination, &successors, &mut report)
                .context("copied, but cannot delete the original")?;
        }
        Ok(report)
    }

    /// Finishes a move. `successors` has each stored copy with its id in `destination`.
    fn delete_originals(
        &self,
        destination: &Memory,
        successors: &[(&FactCopy, String)],
        report: &mut Copied,
    ) -> Result<()> {
        let mut batch = self.batch()?;
        for (copy, _) in successors {
            let patterns = copy.unchanged_original(batch.resolver())?;
            if patterns.is_empty() || has_conflict(&patterns) {
                let message = "an original was changed concurrently, and was not deleted";
                report.messages.push(message.into());
            } else {
                batch.apply(Edit::Delete(copy.original.as_str()))?;
                report.deleted.insert(copy.original.clone());
            }
        }
        batch.commit()?;

        // If both handles are for the same space, the deletion has removed the copies too.
        for (_, id) in successors {
            if destination.space().find(id)?.is_none() {
                self.bring_back(&report.deleted)?;
                return Err("the destination no longer has the copy".to_owned().into());
            }
        }
        Ok(())
    }
}

fn has_conflict(patterns: &[Pattern]) -> bool {
    patterns
        .iter()
        .any(|pattern| !pattern.other_texts.is_empty())
}
