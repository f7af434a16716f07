//! What a memory holds at one moment. This is read from the patterns of its space, so that it does
//! not depend on how the code under test groups them.

use std::collections::BTreeSet;
use std::fmt;

use consilience::{EpisodeId, Pattern, PatternId, Space, Store};
use consilience_memory::{Kind, Pins, entity_name, text};
use itertools::Itertools;

use crate::fault::{Fault, Result};
use crate::history::{ENTITIES, Fact, TEXTS};

pub type Sources = BTreeSet<(PatternId, EpisodeId)>;

/// A live or deleted pattern with a text.
#[derive(Clone)]
pub struct Row {
    pub fact: Fact,
    pub pattern: Pattern,
    pub is_pinned: bool,
}

#[derive(Clone, PartialEq, Default)]
pub struct Rows(Vec<Row>);

#[derive(PartialEq)]
pub struct View {
    pub live: Rows,
    /// The latest deletion is first.
    pub trash: Rows,
    /// The entities that have a pattern of their own.
    pub entities: BTreeSet<String>,
    pub is_shared: bool,
}

impl View {
    pub fn read(space: &Space, personal: &Store) -> Result<Self> {
        let pins = Pins::read(personal)?;
        let rows = |patterns: Vec<Pattern>| -> Result<Rows> {
            let mut rows = Vec::new();
            for pattern in patterns {
                if Kind::of(&pattern) == Some(Kind::Observation) && pattern.text.is_some() {
                    let fact = parse_fact(entity_name(&pattern), text(&pattern))?;
                    rows.push(Row {
                        fact,
                        is_pinned: pins.contains(space, &pattern)?,
                        pattern,
                    });
                }
            }
            Ok(Rows(rows))
        };

        let live: Vec<Pattern> = space.iter().try_collect()?;
        let entities = live
            .iter()
            .filter(|each| Kind::of(each) == Some(Kind::Entity));
        let deleted = space.trash().list()?.into_iter();
        Ok(Self {
            entities: entities.map(|each| entity_name(each).into()).collect(),
            live: rows(live)?,
            trash: rows(deleted.map(|deletion| deletion.pattern).collect())?,
            is_shared: space.inspect().is_shared()?,
        })
    }

    /// Returns the live rows, followed by the deleted ones.
    pub fn held(&self) -> Rows {
        Rows(self.live.iter().chain(self.trash.iter()).cloned().collect())
    }
}

pub fn parse_fact(entity: &str, text: &str) -> Result<Fact> {
    let known_entity = ENTITIES.into_iter().find(|known| *known == entity);
    let known_text = TEXTS.into_iter().find(|known| *known == text);
    Ok(Fact {
        text: known_text.ok_or_else(|| Fault::new("a fact has no text").with(text))?,
        entity: known_entity.ok_or_else(|| Fault::new("a fact loses its entity").with(entity))?,
    })
}

impl Row {
    pub fn id(&self) -> &PatternId {
        &self.pattern.id
    }

    /// Returns the text and its conflicting versions.
    pub fn texts(&self) -> BTreeSet<&str> {
        let others = self
            .pattern
            .other_texts
            .iter()
            .map(consilience::Text::as_str);
        others.chain([self.fact.text]).collect()
    }

    pub fn episodes(&self) -> impl Iterator<Item = &str> + Clone {
        self.pattern.episodes.iter().map(EpisodeId::as_str)
    }

    /// Returns the projects that were recorded since the last assignment.
    pub fn projects(&self) -> BTreeSet<&str> {
        let episodes = self.episodes().filter(|episode| !is_correction(episode));
        let timed = episodes.filter_map(|episode| episode.rsplit_once('/'));
        let assignments = timed
            .clone()
            .filter(|(start, _)| start.contains(" assigned"));
        let since = assignments.map(|(_, time)| time).max();
        let current = timed.filter(|(_, time)| Some(*time) >= since);
        let projects =
            current.map(|(start, _)| start.strip_prefix("[project=")?.split([' ', ']']).next());
        projects
            .map(|project| project.unwrap_or("unknown"))
            .collect()
    }

    /// Returns each episode together with the id of the pattern.
    pub fn sources(&self) -> impl Iterator<Item = (PatternId, EpisodeId)> {
        self.pattern
            .episodes
            .iter()
            .map(|episode| (self.id().clone(), episode.clone()))
    }
}

pub fn is_correction(episode: &str) -> bool {
    episode.contains(" (correction)/")
}

impl PartialEq for Row {
    fn eq(&self, other: &Self) -> bool {
        (self.id(), self.fact, self.is_pinned) == (other.id(), other.fact, other.is_pinned)
            && self.texts() == other.texts()
            && self.pattern.episodes == other.pattern.episodes
    }
}

impl Rows {
    pub fn iter(&self) -> impl Iterator<Item = &Row> {
        self.0.iter()
    }

    pub fn first(&self) -> Option<&Row> {
        self.0.first()
    }

    pub fn get(&self, id: &PatternId) -> Option<&Row> {
        self.iter().find(|row| row.id() == id)
    }

    pub fn of(&self, fact: Fact) -> Self {
        Self(
            self.iter()
                .filter(|row| row.fact == fact)
                .cloned()
                .collect(),
        )
    }

    pub fn has(&self, fact: Fact) -> bool {
        self.iter().any(|row| row.fact == fact)
    }

    pub fn facts(&self) -> BTreeSet<Fact> {
        self.iter().map(|row| row.fact).collect()
    }

    pub fn texts(&self) -> BTreeSet<&str> {
        self.iter().flat_map(Row::texts).collect()
    }

    pub fn projects(&self) -> BTreeSet<&str> {
        self.iter().flat_map(Row::projects).collect()
    }

    pub fn sources(&self) -> Sources {
        self.iter().flat_map(Row::sources).collect()
    }

    pub fn is_pinned(&self) -> bool {
        self.iter().any(|row| row.is_pinned)
    }
}

impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (state, rows) in [("live", &self.live), ("deleted", &self.trash)] {
            for row in rows.iter() {
                let Fact { entity, text } = row.fact;
                let pin = if row.is_pinned { ", pinned" } else { "" };
                let others = &row.pattern.other_texts;
                write!(
                    f,
                    "\n  {} ({state}{pin}) {entity}: {text} {others:?}",
                    row.id()
                )?;
                row.episodes()
                    .try_for_each(|episode| write!(f, "\n    {episode}"))?;
            }
        }
        Ok(())
    }
}
