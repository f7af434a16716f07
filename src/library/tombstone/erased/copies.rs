//! Plans the removal of the copies that were made before an erasure arrived.
//!
//! An erasure is an add-wins removal, so it misses what other nodes write concurrently. Two kinds
//! of such writes only repeat what was erased:
//!
//! - A removal copies the pattern to its tombstone, along with the dots of some of its entries. The
//!   tombstone goes if the erasure has removed one of those entries. Otherwise it only loses an
//!   engine's quote of an erased episode.
//! - An engine cites or quotes erased episodes. They are retracted unless the pattern is exempt,
//!   and what only engines have written goes with the last of them.
//!
//! Manual writes to the pattern always stay. Telling them from wanted ones would take clocks.

use std::collections::BTreeSet;

use consilience_crdt::model::{
    Dot, Entries, Entry, EpisodeId, Parts, Pattern, PatternId, Planned, Quote, Text,
};

use super::Erased;
use crate::tombstone::marker::{is_marker, source_of};

/// What engines have added to a pattern without knowing of its erasure.
pub struct EngineCopy {
    pub pattern: PatternId,
    pub episodes: BTreeSet<EpisodeId>,
    quotes: Vec<Text>,
    /// Whether a continuation keeps episodes, and so needs the description of this pattern.
    pub is_continued: bool,
}

impl Erased {
    /// Finds the erased episodes that only engines cite or quote in a pattern, unless it is exempt.
    /// What engines have left of an erased pattern is a copy even without any episode.
    pub fn engine_copy(&self, pattern: &Pattern) -> Option<EngineCopy> {
        if !self.has_erasures {
            return None;
        }
        let exemption = self.exemptions.of(&pattern.id);
        let is_erased = |episode: &&EpisodeId| {
            !pattern.sources.is_cited_manually(episode)
                && self.contains(episode)
                && !exemption.contains(episode)
        };
        let in_texts = pattern.quoted_episodes();
        let named = pattern.episodes.iter().chain(&in_texts);
        let episodes: BTreeSet<_> = named.filter(is_erased).cloned().collect();
        // A pattern that deletions have emptied may only be catching up: see `writer/deletions.rs`.
        let is_remainder = pattern.episodes.is_empty()
            && !pattern.sources.has_manual_writes
            && self.marks.names(&pattern.id)
            && !self.had_episodes_deleted(&pattern.id);
        let is_quote = |text: &&Text| !Quote::is_allowed(text, |id| !episodes.contains(id));
        let quotes = pattern.texts().filter(is_quote).cloned().collect();
        (is_remainder || !episodes.is_empty()).then(|| EngineCopy {
            pattern: pattern.id.clone(),
            episodes,
            quotes,
            is_continued: false,
        })
    }

    /// Plans the event that removes `copy` from its pattern, which has these `entries`.
    pub fn retract_copy(&self, copy: &EngineCopy, entries: &Entries) -> Option<Planned> {
        let id = &copy.pattern;
        // The removal of the other entries is on its way.
        let remaining = entries.iter();
        let remaining = remaining.filter(|(dot, _)| !self.marks.is_erasing(id, dot));
        let (automatic, manual): (Vec<_>, Vec<_>) =
            remaining.partition(|(dot, _)| dot.actor.is_engine());
        let cloned = |(dot, entry): (&Dot, &Entry)| (dot.clone(), entry.clone());
        let automatic: Entries = automatic.into_iter().map(cloned).collect();

        let cited = automatic.episodes();
        let has_content =
            |(_, entry): &(&Dot, &Entry)| !entry.episodes.is_empty() || entry.description.is_some();
        let is_needed = manual.iter().any(has_content) && !self.marks.names(id);
        let plan = if cited.is_subset(&copy.episodes) && !copy.is_continued && !is_needed {
            removing(automatic.iter().map(|(dot, _)| dot))
        } else {
            Planned::retract(id, &automatic, &copy.episodes, &copy.quotes)
        };
        (!plan.removes.is_empty()).then_some(plan)
    }

    /// Returns the quotes of erased episodes in a tombstone, unless its pattern is exempt or had
    /// manual writes.
    pub fn trashed_quotes(&self, tombstone: &Pattern) -> Vec<Text> {
        let mut sources = tombstone.episodes.iter().filter_map(source_of);
        if !sources.all(|dot| dot.actor.is_engine()) {
            return Vec::new();
        }
        let exemption = self.exemptions.of(&tombstone.id);
        let is_kept = |episode: &str| !self.contains(&episode) || exemption.contains(&episode);
        let texts = tombstone.texts();
        texts
            .filter(|text| !Quote::is_allowed(text, is_kept))
            .cloned()
            .collect()
    }

    /// Plans the event that removes erased content from the tombstone with these `entries` and
    /// [`quotes`](Self::trashed_quotes). A concurrent removal of what was written after the erasure
    /// keeps its copy.
    pub fn purge_tombstone(
        &self,
        id: &PatternId,
        entries: &Entries,
        quotes: &[Text],
    ) -> Option<Planned> {
        let mut stale = BTreeSet::new();
        let mut current = BTreeSet::new();
        for (dot, entry) in entries.iter() {
            let sources: Vec<Dot> = entry.episodes.iter().filter_map(source_of).collect();
            if sources.is_empty() {
                continue;
            }
            let is_erased = sources.iter().any(|dot| self.marks.has_erased(id, dot))
                || sources.iter().all(|dot| dot.actor.is_engine())
                    && self.has_only_erased_evidence(id, entry);
            let actors = if is_erased { &mut stale } else { &mut current };
            actors.insert(dot.actor);
        }
        if stale.is_empty() {
            let plan = Planned::retract(id, entries, &BTreeSet::new(), quotes);
            return (!plan.removes.is_empty()).then_some(plan);
        }

        let current = &current - &stale;
        let dots = entries.iter().map(|(dot, _)| dot);
        Some(removing(dots.filter(|dot| !current.contains(&dot.actor))))
    }

    fn has_only_erased_evidence(&self, id: &PatternId, entry: &Entry) -> bool {
        let mut evidence = entry.episodes.iter().filter(|id| !is_marker(id)).peekable();
        self.marks.names(id) && evidence.peek().is_some() && evidence.all(|id| self.contains(id))
    }
}

fn removing<'a>(dots: impl Iterator<Item = &'a Dot>) -> Planned {
    Planned {
        removes: dots.map(|dot| (dot.clone(), Parts::All)).collect(),
        ..Planned::default()
    }
}
