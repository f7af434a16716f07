//! Brings the patterns that cite a file up to date in place, so that they keep their ids and pins.
//!
//! A revision gives an unedited fact the entity and text that its line has now, and replaces the
//! episode of the file. It requires that no other source states the fact. So if two machines import
//! copies of a note, the first to see a change adds a fact, and the second revises the old one.
//! Readers merge the two, and neither machine ever undoes what the other has written.
//!
//! The exception is a text that was stored without its context, which is just as wrong in every
//! copy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use consilience::{EpisodeId, Pattern, PatternId};
use itertools::Itertools;

use super::claims::{Claims, EntityClaim, Line, Position, stored_patterns};
use super::sources::Sources;
use super::successors;
use super::verdict::Verdict;
use crate::error::Result;
use crate::graph::group::fact_key;
use crate::graph::import_episodes::{
    Citation, ImportEpisode, is_edited, is_restored_episode, item_text, was_imported_as,
};
use crate::graph::pattern::{Kind, entity_name, text};
use crate::graph::pins::{Pins, SpacePins};
use crate::graph::record::{Place, Record, is_correction, is_merged};

/// What has become of the patterns that the files of an import stated before.
#[derive(Default)]
pub struct Revisions {
    pub by_id: BTreeMap<PatternId, Revision>,
    /// The lines whose facts are revised to another entity or text.
    pub continued: BTreeSet<Position>,
    /// The facts that were corrected, by the position of a line that does not hash to their id.
    pub corrected: BTreeMap<Position, Pattern>,
    /// The facts that are live although their lines were removed.
    pub retired: BTreeSet<PatternId>,
    /// The patterns without episodes, each with the episodes of imports that the log has for it.
    orphans: BTreeMap<PatternId, Pattern>,
}

/// The new state of a pattern.
#[derive(Default)]
pub struct Revision {
    pub entity: String,
    pub text: String,
    /// Empty if an interrupted import has already written the revision.
    pub episodes: Vec<String>,
    /// The episodes to retract afterwards.
    pub outdated: BTreeSet<EpisodeId>,
}

/// A file that was read in full.
struct File<'a> {
    claims: &'a Claims<'a>,
    entities: &'a [EntityClaim<'a>],
    path: &'a Path,
    tags: &'a [String],
    record: Option<Record>,
    withheld: &'a BTreeSet<Position>,
    sources: &'a Sources,
}

impl Revisions {
    /// Changes nothing. No fact is revised to a `withheld` line.
    pub fn plan(claims: &Claims, sources: &Sources, withheld: &BTreeSet<Position>) -> Result<Self> {
        let mut revisions = Self::default();
        if sources.followed.is_empty() {
            return Ok(revisions);
        }
        let orphans = find_orphans(claims)?;
        let pins = Pins::read(claims.resolver.space().store())?;
        let pins = pins.of(claims.resolver.space())?;

        for source in claims.parsed.files.iter().filter(|file| file.is_intact) {
            let Some(path) = source.path.as_deref() else {
                continue;
            };
            let file = File {
                claims,
                entities: claims.entities_of(source),
                path,
                tags: sources.tags(Some(path)),
                record: source.record,
                withheld,
                sources,
            };
            let mut cited = claims.citing(file.tags);
            cited.extend(orphans.values().filter(|orphan| file.is_cited_on(orphan)));
            if cited.is_empty() {
                continue;
            }

            let new_lines = revisions.check_lines(&file)?;
            let mut unstated = Vec::new();
            for pattern in cited {
                if !claims.is_stated_in(pattern.id.as_str(), path) {
                    unstated.extend(fact_key(pattern).map(|_| pattern));
                } else if !is_edited(pattern)
                    && !revisions.retired.contains(&pattern.id)
                    && !orphans.contains_key(&pattern.id)
                {
                    revisions.revise(&file, pattern, None);
                }
            }
            if source.is_note && !unstated.is_empty() {
                revisions.continue_facts(&file, unstated, new_lines, &pins)?;
            }
        }
        Ok(Self {
            orphans,
            ..revisions
        })
    }

    /// Returns `pattern`, with the episodes that it last had if it has none.
    pub fn with_history<'a>(&'a self, pattern: &'a Pattern) -> &'a Pattern {
        self.orphans.get(&pattern.id).unwrap_or(pattern)
    }

    /// Notes the live facts of retired lines. Returns the lines whose facts do not cite the file.
    fn check_lines<'a>(&mut self, file: &File<'a>) -> Result<Vec<Line<'a>>> {
        let mut new_lines = Vec::new();
        for line in file.lines() {
            let mut is_cited = false;
            for fact in file.claims.view.patterns_with(&line.entity.name, line.text) {
                is_cited |= file.is_cited_on(fact) && !is_edited(fact);
                if file.is_removed(fact, line)? {
                    self.retired.insert(fact.id.clone());
                }
            }
            if !is_cited {
                new_lines.push(line);
            }
        }
        Ok(new_lines)
    }

    /// Finds the lines that continue the facts which a note no longer states as they are.
    fn continue_facts<'a>(
        &mut self,
        file: &File<'a>,
        facts: Vec<&Pattern>,
        mut lines: Vec<Line<'a>>,
        pins: &SpacePins,
    ) -> Result<()> {
        let (edited, facts): (Vec<_>, Vec<_>) = facts.into_iter().partition(|fact| is_edited(fact));
        let mut reworded = BTreeMap::new();
        for (line, fact) in lines.iter().cartesian_product(&edited) {
            if file.claims.resolver.has_replaced(fact, line.text)? {
                reworded.insert(line.position, fact);
            }
        }
        lines.retain(|line| {
            // A line can also state the result of a correction.
            let holder = edited.iter().find(|fact| {
                let is_current = text(fact) == line.text
                    || fact
                        .other_texts
                        .iter()
                        .any(|other| other.as_str() == line.text);
                line.texts().any(|text| was_imported_as(fact, text))
                    && !(is_current && fact.episodes.iter().any(is_correction))
            });
            let holder = holder.or(reworded.get(&line.position).copied());
            self.corrected
                .extend(holder.map(|&fact| (line.position, fact.clone())));
            holder.is_none() || facts.iter().any(|fact| text(fact) == line.text)
        });

        // The line of an orphan is no longer new, and only an equal text identifies it.
        let (orphans, facts): (Vec<_>, Vec<_>) =
            facts.into_iter().partition(|fact| file.is_orphan(fact));
        let mut pairs = successors::pair(&facts, &lines, |fact| pins.contains(fact));
        if !orphans.is_empty() {
            pairs.extend(successors::pair(
                &orphans,
                &file.lines().collect_vec(),
                |_| false,
            ));
        }

        for (fact, line) in pairs {
            if !self.by_id.contains_key(&fact.id) && file.may_revise(fact, line)? {
                self.continued.insert(line.position);
                self.revise(file, fact, Some(line));
            }
        }
        Ok(())
    }

    /// Plans the writes after which `pattern` cites the file as it is now, and has the entity and
    /// text of `successor`, if any. Plans none if that is already so.
    fn revise(&mut self, file: &File, pattern: &Pattern, successor: Option<Line>) {
        let (entity, new_text, item) = match successor {
            Some(line) => (line.entity.name.as_str(), line.text, line.item()),
            None => (entity_name(pattern), text(pattern), item_text(pattern)),
        };
        let is_renamed = entity != entity_name(pattern);
        let mut current = None;
        let mut outdated = BTreeSet::new();
        let mut is_written = false;
        for (episode, parts, tag) in file.episodes(pattern) {
            // A fact stays in its project, whatever the repository's remote is now. Only a new
            // `type` of its note, which renames the entity, makes it global or local.
            let is_placed_anew = match (parts.record.place, file.record.map(|record| record.place))
            {
                (Place::Unknown, _) => true,
                (Place::In(_), Some(Place::Everywhere))
                | (Place::Everywhere, Some(Place::In(_))) => is_renamed,
                _ => false,
            };
            let record = if is_placed_anew {
                file.record
            } else {
                Some(parts.record)
            };
            let later = parts.time_after_rename().filter(|_| is_renamed);
            let citation = Citation {
                record,
                file: file.path,
                tag,
                time: later.as_deref().unwrap_or(parts.time),
            };
            let renewed = citation.episode(pattern.id.as_str(), entity, new_text, item);
            if renewed == episode.as_str() {
                is_written = !is_renamed && new_text == text(pattern);
            } else {
                outdated.insert(episode.clone());
            }
            current.get_or_insert(renewed);
        }
        if let Some(current) = current.as_deref().filter(|_| !is_written) {
            outdated.remove(current);
        }
        if is_written && outdated.is_empty() {
            return;
        }

        let revision = self.by_id.entry(pattern.id.clone()).or_default();
        revision.entity = entity.into();
        revision.text = new_text.into();
        revision.episodes.extend(current.filter(|_| !is_written));
        revision.outdated.extend(outdated);
        let deleted = pattern
            .episodes
            .iter()
            .filter(|it| file.sources.is_deleted(it));
        revision.outdated.extend(deleted.cloned());
    }
}

impl<'a> File<'a> {
    fn lines(&self) -> impl Iterator<Item = Line<'a>> {
        let lines = self.entities.iter().flat_map(EntityClaim::lines);
        let mut seen = BTreeSet::new();
        lines.filter(move |line| seen.insert((&line.entity.name, line.text)))
    }

    /// Returns the episodes that cite this file on `pattern`, each with its parts and its tag.
    fn episodes<'b>(
        &self,
        pattern: &'b Pattern,
    ) -> impl Iterator<Item = (&'b EpisodeId, ImportEpisode<'b>, &'b str)> {
        pattern.episodes.iter().filter_map(|episode| {
            let (session, _time) = episode.as_str().rsplit_once('/')?;
            self.tags.iter().find(|tag| session.ends_with(*tag))?;
            let parts = ImportEpisode::parse(episode)?;
            Some((episode, parts, parts.tag?))
        })
    }

    fn is_cited_on(&self, pattern: &Pattern) -> bool {
        self.episodes(pattern).next().is_some()
    }

    fn is_orphan(&self, fact: &Pattern) -> bool {
        let stored = self.claims.view.get(fact.id.as_str());
        stored.is_some_and(|stored| stored.episodes.is_empty())
    }

    /// Returns whether `fact` can take the entity and text of `line`, without taking anything from
    /// another source or undoing what the user has done.
    fn may_revise(&self, fact: &Pattern, line: Line) -> Result<bool> {
        let name = &line.entity.name;
        let is_same_line = line.text == text(fact) || line.item() == item_text(fact);
        let is_reparsed = line.item() == text(fact) && name == entity_name(fact);
        let agrees = |episode: &EpisodeId| match ImportEpisode::parse(episode) {
            Some(_) if self.sources.is_deleted(episode) => true,
            Some(other) => self.episodes(fact).any(|(_, own, _)| {
                own.tag == other.tag || is_reparsed && other.tag.is_some() && own.name == other.name
            }),
            None if is_restored_episode(episode) || is_merged(episode) => line.text == text(fact),
            None => is_same_line && Record::split(episode.as_str()).0.is_assigned,
        };
        Ok(!self.claims.contains(fact.id.as_str())
            && (line.text == text(fact) || !self.withheld.contains(&line.position))
            && (self.is_orphan(fact) || fact.episodes.iter().all(agrees))
            && !self.is_removed(fact, line)?)
    }

    fn is_removed(&self, fact: &Pattern, line: Line) -> Result<bool> {
        let claims = self.claims;
        Ok(Verdict::of(claims.resolver, claims, self.tags, line, Some(fact))?.is_removal())
    }
}

/// Looks up the patterns without episodes in the log. An import was interrupted, or two machines
/// have concurrently retracted their own episodes, each relying on the other's.
fn find_orphans(claims: &Claims) -> Result<BTreeMap<PatternId, Pattern>> {
    let mut orphans = BTreeMap::new();
    for pattern in stored_patterns(claims.view) {
        if pattern.episodes.is_empty() && Kind::of(pattern).is_some() {
            let history = claims
                .resolver
                .space()
                .inspect()
                .logged_history(pattern.id.as_str())?;
            let episodes = history.into_iter().flat_map(|change| change.episodes);
            let mut orphan = pattern.clone();
            orphan
                .episodes
                .extend(episodes.filter(|episode| ImportEpisode::parse(episode).is_some()));
            orphans.insert(orphan.id.clone(), orphan);
        }
    }
    Ok(orphans)
}
