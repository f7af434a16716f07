//! [`Selection`]: what one space offers for the output of a hook.

use std::cmp::Reverse;

use consilience::{Pattern, Space};
use foldhash::{HashMap, HashSet};
use jiff::tz::TimeZone;

use super::projects::{Origin, Projects, Scope};
use super::relevance::{is_somebodys_preference, preferences};
use crate::error::Result;
use crate::graph::pattern::{entity_name, is_statement};
use crate::graph::pins::Pins;
use crate::graph::secrets::has_secret;
use crate::search::catalog::{Entry, Outline, Table, content_key, group_entries, read_fact};
use crate::search::copies::Copies;
use crate::search::searcher::SearchResult;

/// More facts than this never fit into the output.
const MAX_FACTS: usize = 100;

/// Each list is ordered best first.
#[derive(Default)]
pub struct Selection {
    pub pinned: Vec<SearchResult>,
    pub instructions: Vec<SearchResult>,
    pub facts: Vec<SearchResult>,
    /// The number of further facts that apply, but were not read.
    pub unread: usize,
    /// The commands that move the facts of the workspace's former remotes.
    pub moves: Vec<String>,
}

/// The selection from one shared memory.
pub struct SharedSelection {
    pub id: String,
    pub name: String,
    pub is_bound: bool,
    pub membership: crate::sync::sharing::Membership,
    pub copies: Copies,
    pub selection: Selection,
}

impl Selection {
    /// Adds the pinned facts that are not about another project. Call this first.
    pub fn add_pinned(
        &mut self,
        pins: &Pins,
        space: &Space,
        table: &Table,
        projects: &Projects,
    ) -> Result<()> {
        if pins.is_empty() {
            return Ok(());
        }
        let pins = pins.of(space)?;
        let pinned = table.statements().filter(|entry| {
            pins.has_id(entry.id()) && projects.scope(*entry) != Scope::OtherProject
        });
        // Unpinned duplicates stay out, or a colleague could add a version to an accepted text.
        for group in group_entries(pinned) {
            let fact = read_fact(&group, |fact| pins.contains(fact) && is_showable(fact))?;
            self.pinned.extend(fact.map(SearchResult::unranked));
        }
        Ok(())
    }

    /// Adds the standing instructions, and the facts about the current project.
    pub fn add_for_project(
        &mut self,
        outline: &Outline,
        projects: &Projects,
        origin: Origin,
    ) -> Result<()> {
        let mut facts = projects.candidates();
        facts.retain(|entry| projects.scope(*entry) == Scope::ThisProject);
        if !matches!(origin, Origin::Shared { .. }) {
            let mut instructions = preferences(outline);
            instructions.retain(|entry| projects.scope(*entry) != Scope::OtherProject);
            let ids: HashSet<&str> = instructions.iter().map(|entry| entry.id()).collect();
            facts.retain(|entry| !ids.contains(entry.id()));
            self.instructions = self.read_newest(instructions)?;
        }
        self.add_newest(facts, outline, origin)
    }

    /// Adds the newest of `facts`, for an output that no prompt has asked for.
    pub fn add_newest(
        &mut self,
        mut facts: Vec<Entry>,
        outline: &Outline,
        origin: Origin,
    ) -> Result<()> {
        if let Origin::Shared { .. } = origin {
            // Authors can be forged. A rule that is shown at the start of every session would act
            // as a standing preference, whatever its heading says.
            facts.retain(|entry| !is_somebodys_preference(*entry, outline));
        }
        self.facts = self.read_newest(facts)?;
        Ok(())
    }

    /// Reads the newest of the entries that are not pinned. The facts of each entity must be in
    /// their order, so that the start of every imported note goes before the details of any.
    fn read_newest(&mut self, mut entries: Vec<Entry>) -> Result<Vec<SearchResult>> {
        let pinned = self.pinned.iter().map(|fact| &fact.pattern);
        let pinned: HashSet<_> = pinned
            .map(|fact| (entity_name(fact), content_key(fact)))
            .collect();
        entries.retain(|entry| !pinned.contains(&(entry.name(), entry.key())));
        let zone = TimeZone::system();
        let mut lengths = HashMap::<_, usize>::default();
        let mut position_in_note = |entry: &Entry| {
            let note: Vec<String> = entry.name().split(": ").take(2).map(Into::into).collect();
            let length = lengths.entry(note).or_default();
            std::mem::replace(length, *length + 1)
        };
        let rank = |entry: Entry| {
            let is_from_note =
                entry.has_records() && entry.records().iter().any(|record| record.date.is_some());
            let position = if is_from_note {
                position_in_note(&entry)
            } else {
                0
            };
            (position, Reverse((entry.date(&zone), entry.recency())))
        };
        let mut ranked: Vec<_> = entries.iter().copied().map(rank).zip(&entries).collect();
        ranked.sort_unstable_by(|(a, first), (b, second)| {
            a.cmp(b).then_with(|| first.id().cmp(second.id()))
        });

        let mut ranked = group_entries(ranked.into_iter().map(|(_, entry)| *entry)).into_iter();
        let mut facts = Vec::new();
        while facts.len() < MAX_FACTS
            && let Some(group) = ranked.next()
        {
            facts.extend(read_fact(&group, is_showable)?.map(SearchResult::unranked));
        }
        self.unread += ranked.len();
        Ok(facts)
    }
}

pub fn is_showable(pattern: &Pattern) -> bool {
    is_statement(pattern) && !has_secret(pattern)
}
