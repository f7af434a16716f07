//! A [`RecallSelection`] holds the facts that one space offers for the output of a hook.

use std::cmp::Reverse;

use foldhash::{HashMap, HashSet};
use jiff::tz::TimeZone;

use super::outdated::Change;
use super::projects::{Projects, Scope};
use super::relevance::{is_showable, is_somebodys_preference, preferences};
use super::session::{Given, Hash, Session, Source};
use crate::error::Result;
use crate::graph::pattern::entity_name;
use crate::graph::pins::Pins;
use crate::search::catalog::{Entry, Outline, Table, content_key, group_entries, read_fact};
use crate::search::copies::Copies;
use crate::search::searcher::SearchResult;

/// More facts than this never fit into the output.
const MAX_FACTS: usize = 100;

/// Each list is ordered best first.
#[derive(Default)]
pub struct RecallSelection {
    pub source: Source,
    /// The state of the space with which the session is up to date once it has `changes`, `pinned`,
    /// `instructions`, and the `facts` that a new session gets. `None` if they were not selected.
    pub state: Option<Hash>,
    pub changes: Vec<(Given, Change)>,
    pub pinned: Vec<SearchResult>,
    pub instructions: Vec<SearchResult>,
    pub facts: Vec<SearchResult>,
    /// The facts that match the prompt, until they are put before the other `facts`.
    pub relevant: Vec<SearchResult>,
    /// How many of `facts`, from the start, were `relevant`.
    pub matching: usize,
    /// The number of further facts that apply, but were not read.
    pub unread: usize,
    /// The commands that move the facts of the workspace's former remotes.
    pub moves: Vec<String>,
}

/// The selection from one shared memory.
pub struct SharedSelection {
    pub name: String,
    pub is_bound: bool,
    pub membership: crate::sync::sharing::Membership,
    pub copies: Copies,
    pub selection: RecallSelection,
}

impl RecallSelection {
    /// Whether `fact` is one of the entries of `facts` that match the prompt.
    pub fn matches_prompt(&self, fact: &SearchResult) -> bool {
        let mut matching = self.facts.iter().take(self.matching);
        matching.any(|entry| std::ptr::eq(entry, fact))
    }

    /// Adds the pinned facts that are not about another project. Call this first.
    pub fn add_pinned(&mut self, pins: &Pins, table: &Table, projects: &Projects) -> Result<()> {
        if pins.is_empty() {
            return Ok(());
        }
        let pins = pins.of(table.space())?;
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

    /// Adds the standing instructions and the `successors` of outdated facts, and returns
    /// their entries. A shared memory adds none, or a colleague could send any text unasked.
    pub fn add_instructions<'a>(
        &mut self,
        outline: &Outline<'a>,
        projects: &Projects,
        session: Option<&Session>,
        successors: Vec<Entry<'a>>,
    ) -> Result<Vec<Entry<'a>>> {
        if self.source.shared_id.is_some() {
            return Ok(Vec::new());
        }
        let mut instructions = preferences(outline);
        instructions.extend(successors);
        instructions.retain(|entry| projects.scope(*entry) != Scope::OtherProject);
        // Those that the session has seen must not keep it from getting the others.
        let seen = session.map_or(0, |session| session.given_from(&self.source).len());
        self.instructions = self.read_newest(instructions.clone(), seen + MAX_FACTS)?;
        Ok(instructions)
    }

    /// Adds the facts about the current project, other than its `instructions`.
    pub fn add_for_project(
        &mut self,
        outline: &Outline,
        projects: &Projects,
        instructions: &[Entry],
    ) -> Result<()> {
        let ids: HashSet<&str> = instructions.iter().map(|entry| entry.id()).collect();
        let mut facts = projects.candidates();
        facts.retain(|entry| {
            projects.scope(*entry) == Scope::ThisProject && !ids.contains(entry.id())
        });
        self.add_newest(facts, outline)
    }

    /// Adds the newest of `facts`, for an output that no prompt has asked for.
    pub fn add_newest(&mut self, mut facts: Vec<Entry>, outline: &Outline) -> Result<()> {
        if self.source.shared_id.is_some() {
            // Authors can be forged. A rule that is shown at the start of every session would act
            // as a standing preference, whatever its heading says.
            facts.retain(|entry| !is_somebodys_preference(*entry, outline));
        }
        self.facts = self.read_newest(facts, MAX_FACTS)?;
        Ok(())
    }

    /// Reads the newest of the entries that are not pinned. The facts of each entity must be in
    /// their order, so that the start of every imported note goes before the details of any.
    fn read_newest(&mut self, mut entries: Vec<Entry>, limit: usize) -> Result<Vec<SearchResult>> {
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
        while facts.len() < limit
            && let Some(group) = ranked.next()
        {
            facts.extend(read_fact(&group, is_showable)?.map(SearchResult::unranked));
        }
        self.unread += ranked.len();
        Ok(facts)
    }
}
