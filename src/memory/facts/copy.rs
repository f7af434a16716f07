//! Copies and moves facts between memories.
//!
//! A copy is a new fact in the destination, built from three strings: the current text, and the
//! name and type of the entity. Its id is derived from them, and its episodes name only the session
//! that copies it. Earlier texts, sources, times and metadata therefore cannot travel with it. The
//! hashes of its projects do.

use std::collections::{BTreeMap, BTreeSet};

use consilience::{Pattern, PatternId};
use itertools::Itertools;

use crate::error::{Context, Result, ensure};
use crate::facts::{Memory, check_entity, check_text};
use crate::graph::record::{Place, Record, current_records, places_or_unknown};
use crate::graph::refusal::refuse_entity_secrets;
use crate::graph::view::{Entity, EntityView, Kind, entity_name, text};

/// Everything that [`Memory::copy_to`] writes for one fact, so that it can be shown first.
#[derive(Clone, Debug)]
pub struct FactCopy {
    original: PatternId,
    /// Never empty.
    places: Vec<Place>,
    /// Tell which of the places the user has assigned.
    records: Vec<Record>,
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

    /// Returns the original in `source`, unless it has been deleted or has another text by now.
    fn unchanged_original(&self, source: &Memory) -> Result<Option<Pattern>> {
        let current = source.space().get(&self.original)?;
        Ok(current.filter(|fact| entity_name(fact) == self.name() && text(fact) == self.text()))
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
            places: places_or_unknown(fact),
            records: current_records(fact),
            entity,
        })
    }

    /// Stores copies of facts of this memory in `destination`, under the destination's session. A
    /// fact that the destination has already corrected is not stored, and its original is kept.
    ///
    /// Fails without writing if an original has changed since [`Memory::prepare_copy`], if a shared
    /// destination refuses a secret, or if a move would discard conflicting versions.
    pub fn copy_to(
        &self,
        destination: &Memory,
        copies: &[FactCopy],
        mode: CopyMode,
    ) -> Result<Copied> {
        for copy in copies {
            let original = copy.unchanged_original(self)?;
            let original = original.ok_or_else(|| {
                "a fact was changed concurrently, and nothing was copied: try again".to_owned()
            })?;
            ensure(
                mode == CopyMode::Copy || original.other_texts.is_empty(),
                "a fact has conflicting versions, and nothing was moved: correct it first",
            )?;
        }

        copies
            .iter()
            .try_for_each(|copy| copy.check_for(destination))?;
        let existing = destination.find_copies(copies)?;
        let writer = destination.citing(BTreeMap::new());
        let mut messages = Vec::new();
        for place in copies.iter().flat_map(|copy| &copy.places).sorted().dedup() {
            writer.set_place(*place);
            let group = copies.iter().filter(|copy| copy.places.contains(place));
            let entities = group.map(|copy| copy.entity.clone()).collect();
            messages.extend(writer.create_entities(entities)?.1);
        }

        let stored = destination.find_copies(copies)?;
        for copy in copies {
            // An assignment would replace the projects of a fact that the destination already had.
            if let Some(fact) = stored.get(&copy.original)
                && !existing.contains_key(&copy.original)
            {
                let episodes = writer.assignment(fact, &copy.records);
                if !episodes.is_empty() {
                    writer.space().cite(&fact.id, episodes)?;
                }
            }
        }

        let mut report = Copied {
            stored: stored.into_keys().collect(),
            deleted: BTreeSet::new(),
            messages,
        };
        if mode == CopyMode::Move {
            self.delete_originals(destination, copies, &mut report)
                .context("copied, but cannot delete the original")?;
        }
        Ok(report)
    }

    fn delete_originals(
        &self,
        destination: &Memory,
        copies: &[FactCopy],
        report: &mut Copied,
    ) -> Result<()> {
        for copy in copies {
            if !report.stored.contains(&copy.original) {
                continue;
            }
            let original = copy.unchanged_original(self)?;
            if original.is_some_and(|original| original.other_texts.is_empty()) {
                report.deleted.insert(copy.original.clone());
            } else {
                let message = "an original was changed concurrently, and was not deleted";
                report.messages.push(message.into());
            }
        }
        self.forget(&report.deleted)?;

        // If both handles are for the same space, the deletion has removed the copies too.
        let stored = destination.find_copies(copies)?;
        if !report.deleted.iter().all(|id| stored.contains_key(id)) {
            self.bring_back(&report.deleted)?;
            return Err("the destination no longer has the copy".to_owned().into());
        }
        Ok(())
    }

    /// Returns the copies that are in this memory, by the ids of their originals.
    fn find_copies(&self, copies: &[FactCopy]) -> Result<BTreeMap<PatternId, Pattern>> {
        let view = self.view()?;
        let mut names: Vec<String> = copies.iter().map(|copy| copy.name().into()).collect();
        view.canonicalize_names(names.iter_mut());

        let mut present = BTreeMap::new();
        for (copy, name) in copies.iter().zip(&names) {
            let entity = view.entities.get(name);
            if let Some(fact) = entity.and_then(|entity| entity.find(copy.text())) {
                present.insert(copy.original.clone(), Pattern::clone(fact));
            }
        }
        Ok(present)
    }
}
