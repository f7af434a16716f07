//! Imports parsed files into the store, and exports facts in the format of the official
//! memory server: one JSON object per entity or relation.
//!
//! A tracked import cites one episode per file on every fact that the file states, and retracts
//! that episode when the file no longer does. A fact moves to the trash with its last episode.
//! An import never restores facts that a user or an assistant deleted.
//!
//! All changes are edits for [`facts`](crate::facts): first revisions, then additions, and then
//! retractions, so that a moved line is never missing.

mod additions;
mod claims;
mod lead_ins;
mod ledger;
mod moves;
mod overlap;
mod presence;
mod retraction;
mod revisions;
mod sources;
mod successors;
mod untracked;
mod verdict;

use std::collections::BTreeSet;
use std::path::Path;

use itertools::Itertools;
use serde::Serialize;
use serde_json::json;

use self::additions::Additions;
use self::claims::{Claims, HasVanished};
use self::lead_ins::ErasedLeadIns;
pub use self::ledger::ImportLedger;
use self::retraction::Changes;
pub use self::retraction::{Outcome, Retraction};
use super::parse::Import;
use crate::error::{Context, Result};
use crate::facts::Memory;
use crate::facts::resolve::Resolver;
use crate::graph::import_episodes::IMPORT_PREFIX;
use crate::graph::pattern::Relation;
use crate::graph::refusal::{refuse_entity_secrets, refuse_relation_secrets};
use crate::graph::view::{Entity, Graph};
use crate::support::files::replace;

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Item {
    Entity(Entity),
    Relation(Relation),
}

/// The result of [`Memory::import`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Imported {
    /// The number of new entities.
    pub entities: usize,
    /// The number of new facts.
    pub observations: usize,
    /// The number of new relations.
    pub relations: usize,
    /// A message for each fact that was skipped because it had been deleted or corrected, and
    /// for each that was not retracted because its source is uncertain.
    pub skipped: Vec<String>,
    /// The facts that their files no longer state.
    pub retracted: Vec<Retraction>,
    /// The number of facts that have taken the new heading or text of their line in place.
    pub revised: usize,
    /// The lines that introduce others, and were erased.
    pub(super) erased_lead_ins: BTreeSet<String>,
}

impl Imported {
    fn new(additions: Additions, changes: Changes) -> Self {
        let messages = [
            additions.messages,
            changes.sources.messages,
            changes.unattributed,
        ];
        Self {
            entities: additions.entities.len(),
            observations: additions.facts,
            relations: additions.relations,
            skipped: messages.into_iter().flatten().collect(),
            retracted: changes.retractions,
            revised: changes.revisions.continued.len(),
            erased_lead_ins: changes.lead_ins.texts,
        }
    }
}

impl Memory {
    /// Adds the facts of `parsed` that are neither present nor deleted. Unless a session has
    /// started, the file name of `path` is recorded as their source.
    ///
    /// Nothing is retracted, by this call or by a later [`Memory::import_tracked`] of another file.
    /// A large input takes several writes. After an error, repeat the call to finish the import.
    #[expect(clippy::needless_pass_by_value, reason = "part of the public API")]
    pub fn import(&self, path: &Path, parsed: Import) -> Result<Imported> {
        self.refuse_imported_secrets(&parsed)?;
        self.start_import(path);
        let resolver = Resolver::new(self.space(), self.view()?)?;
        let claims = Claims::new(&resolver, &parsed, &|_, _| false)?;
        let mut changes = Changes::default();
        changes.lead_ins = ErasedLeadIns::find(&claims, &changes.sources)?;
        let additions = Additions::write(self, &claims, &changes)?;
        Ok(Imported::new(additions, changes))
    }

    /// Like [`Memory::import`], but records each file as the source of its facts, and retracts
    /// those that earlier calls imported from a file that no longer has them. If `path` is a
    /// directory, this includes the files that are gone from it.
    ///
    /// A fact without another source moves to the trash. Files that were skipped or only partly
    /// read retract nothing, and neither does a file that has replaced an unrelated one, unless it
    /// is a note in the directory `path`. Fails if `ledger` cannot be written, before changing the
    /// space. After any other error, repeat the call to finish the import.
    pub fn import_tracked(
        &self,
        path: &Path,
        parsed: &Import,
        ledger: &ImportLedger,
    ) -> Result<Imported> {
        self.import_except(path, parsed, ledger, &|_, _| false)
    }

    /// Like [`Memory::import_tracked`], but creates no fact that the caller has seen vanish.
    pub(super) fn import_except(
        &self,
        path: &Path,
        parsed: &Import,
        ledger: &ImportLedger,
        has_vanished: HasVanished,
    ) -> Result<Imported> {
        self.refuse_imported_secrets(parsed)?;
        self.start_import(path);
        let resolver = Resolver::new(self.space(), self.view()?)?;
        let claims = Claims::new(&resolver, parsed, has_vanished)?;
        let changes = Changes::plan(&claims, ledger)?;
        let sources = &changes.sources;

        ledger.record(&sources.current, |tag| {
            !sources.earlier.pruned.contains_key(tag)
        })?;
        let additions = Additions::write(self, &claims, &changes)?;
        // A path that an erasure has pruned, even during this import, returns once it is cited.
        ledger.record(&sources.current, |tag| {
            additions.tags.contains(tag) || claims.is_cited(tag)
        })?;
        changes.retract(self)?;
        Ok(Imported::new(additions, changes))
    }

    /// Returns what [`Memory::import_tracked`] would retract, without changing anything.
    pub fn preview_retractions(
        &self,
        parsed: &Import,
        ledger: &ImportLedger,
    ) -> Result<Vec<Retraction>> {
        let resolver = Resolver::new(self.space(), self.view()?)?;
        let claims = Claims::new(&resolver, parsed, &|_, _| false)?;
        Ok(Changes::plan(&claims, ledger)?.retractions)
    }

    /// Checks the whole input first, because an import takes several writes.
    fn refuse_imported_secrets(&self, parsed: &Import) -> Result<()> {
        for file in &parsed.files {
            for entity in &parsed.entities[file.entities.clone()] {
                let result = refuse_entity_secrets(self.space(), entity);
                match &file.path {
                    Some(path) => result.context(path.display())?,
                    None => result?,
                }
            }
        }
        for relation in &parsed.relations {
            refuse_relation_secrets(self.space(), relation)?;
        }
        Ok(())
    }

    fn start_import(&self, path: &Path) {
        let name = path.file_name().unwrap_or_default();
        self.start_session(&format!("{IMPORT_PREFIX}{}", name.display()));
    }

    /// Writes all facts to `path` in the format of the official memory server. The file is
    /// replaced atomically.
    pub fn export(&self, path: &Path) -> Result<()> {
        let Graph {
            entities,
            relations,
            ..
        } = self.view()?.graph();
        let items = entities.into_iter().map(Item::Entity);
        let items = items.chain(relations.into_iter().map(Item::Relation));
        let lines = items.map(|item| json!(item)).join("\n");
        replace(path, &lines).context(path.display())
    }
}
