//! Finds the facts that have changed since a session was given them.
//!
//! A session has only hashes, so this hashes the entries of the catalog to find its facts again.

use std::sync::Arc;

use consilience::{Pattern, Space};
use foldhash::HashMap;
use itertools::Itertools;

use super::projects::{Projects, Scope};
use super::relevance::is_showable;
use super::session::{Given, Hash, Session, Source};
use crate::error::Result;
use crate::graph::pins::{Pins, revision};
use crate::search::catalog::{Entry, Table, read_fact};

pub enum Change {
    Corrected,
    /// Has the fact if it is a personal one that can still be restored.
    Deleted(Option<Arc<Pattern>>),
    /// To another project.
    Moved,
    Unpinned,
}

#[derive(Default)]
pub struct Outdated<'a> {
    pub changes: Vec<(Given, Change)>,
    /// The current entries of the facts that have been corrected or restored during the session.
    pub successors: Vec<Entry<'a>>,
}

impl<'a> Outdated<'a> {
    /// Compares what `session` has from `source` with its `table`. Without `pins`, no fact counts
    /// as unpinned.
    pub fn find(
        session: &Session,
        source: &Source,
        table: &'a Table,
        pins: Option<&Pins>,
        projects: &Projects,
    ) -> Result<Self> {
        let mut outdated = Self::default();
        let given = session.given_from(source);
        let pins = pins.map(|pins| pins.of(table.space())).transpose()?;
        let contents = given.iter().map(|fact| fact.content);
        let groups = entries_by(table, contents, |entry| session.hash_content(entry.key()));

        let mut missing = Vec::new();
        for fact in given {
            let group = &groups[&fact.content];
            if group.is_empty() {
                missing.push(fact);
                continue;
            }
            let mut patterns: Vec<_> = group
                .iter()
                .map(|entry| entry.read())
                .flatten_ok()
                .try_collect()?;
            if patterns.is_empty() {
                // The fact is damaged, or the next hook will see its deletion.
                continue;
            }
            // The session has one of the duplicates, or all of them merged.
            if patterns.len() > 1 {
                patterns.extend(read_fact(group, is_showable)?);
            }
            let mut versions = patterns
                .iter()
                .map(|pattern| session.version(source, pattern));
            let mut revisions = patterns
                .iter()
                .map(|pattern| session.hash(revision(pattern)));

            if !versions.contains(&fact.version) {
                // Its conflicting versions have changed.
                outdated.changes.push((fact, Change::Corrected));
                outdated.successors.extend(group);
            } else if !revisions.contains(&fact.revision)
                && group
                    .iter()
                    .all(|entry| projects.scope(*entry) == Scope::OtherProject)
            {
                outdated.changes.push((fact, Change::Moved));
            } else if let Some(pins) = &pins
                && fact.is_pinned
                && !patterns.iter().any(|pattern| pins.contains(pattern))
            {
                outdated.changes.push((fact, Change::Unpinned));
            }
        }

        let ids = missing
            .iter()
            .chain(session.withdrawn_from(source))
            .map(|fact| fact.id);
        let successors = entries_by(table, ids, |entry| session.hash(entry.id()));
        let mut trash = None;
        for fact in missing {
            let change = if successors[&fact.id].is_empty() {
                let trash = trash.get_or_insert_with(|| read_trash(session, source, table.space()));
                Change::Deleted(trash.remove(&fact.version))
            } else {
                Change::Corrected
            };
            outdated.changes.push((fact, change));
        }
        outdated
            .successors
            .extend(successors.into_values().flatten());
        Ok(outdated)
    }
}

/// Returns the statements that have each of the `wanted` hashes.
fn entries_by(
    table: &Table,
    wanted: impl Iterator<Item = Hash>,
    hash: impl Fn(Entry) -> Hash,
) -> HashMap<Hash, Vec<Entry<'_>>> {
    let mut groups: HashMap<_, _> = wanted.map(|hash| (hash, Vec::new())).collect();
    if !groups.is_empty() {
        for entry in table.statements() {
            groups
                .entry(hash(entry))
                .and_modify(|group| group.push(entry));
        }
    }
    groups
}

/// Returns the deleted personal facts by version. Erased facts are not among them.
fn read_trash(session: &Session, source: &Source, space: &Space) -> HashMap<Hash, Arc<Pattern>> {
    if source.shared_id.is_some() {
        return HashMap::default();
    }
    // Without its text, a fact is still named by its tag.
    let deleted = space
        .readable()
        .trash()
        .list()
        .unwrap_or_default()
        .into_iter();
    deleted
        .map(|deletion| {
            (
                session.version(source, &deletion.pattern),
                deletion.pattern.into(),
            )
        })
        .collect()
}
