//! Matches the content of an import with the patterns in the space.
//!
//! Nothing is kept for a fact that the space does not have, so a first import needs little more
//! memory than its input.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use consilience::{Forgotten, Pattern};
use itertools::Itertools;

use crate::error::Result;
use crate::facts::import::parse::{Import, SourceFile};
use crate::facts::resolve::Resolver;
use crate::graph::deleter::Deleter;
use crate::graph::ids::{entity_id, observation_id};
use crate::graph::import_episodes::{ASSISTANT_NOTES, import_episodes, is_edited, line_ids};
use crate::graph::pattern::entity_name;
use crate::graph::view::GraphView;

/// Returns whether the caller has seen the fact with this entity and text disappear.
pub type HasVanished<'a> = &'a dyn Fn(&str, &str) -> bool;

/// The facts in the files of an import, and the stored patterns that they state.
pub struct Claims<'a> {
    pub resolver: &'a Resolver,
    pub view: &'a GraphView,
    pub parsed: &'a Import,
    /// One for each of [`Import::entities`].
    pub entities: Vec<EntityClaim<'a>>,
    pub has_vanished: HasVanished<'a>,
    pub trash: Vec<Forgotten>,
    /// The [`line_ids`] of the deleted facts in the trash, whose ids may not be retired.
    pub deleted_lines: BTreeSet<String>,
    /// The entities and facts in the space that cite each file, by its tag.
    cited: BTreeMap<&'a str, Vec<&'a Pattern>>,
    /// The id of each stored pattern with each file that states it. `None` stands for stdin or a
    /// pipe.
    stated: BTreeSet<(&'a str, Option<&'a Path>)>,
}

/// An entity as one file states it.
pub struct EntityClaim<'a> {
    parsed: &'a Import,
    index: usize,
    pub file: &'a SourceFile,
    pub id: String,
    /// The name, spelled like that of an existing entity.
    pub name: String,
    /// The name under which the entity may already be stored, if it is a different one.
    pub former_name: Option<String>,
    pub kind: &'a str,
}

/// The index of an entity in the input, and that of one of its facts.
pub type Position = (usize, usize);

/// A fact as one file states it.
#[derive(Clone, Copy)]
pub struct Line<'a> {
    pub entity: &'a EntityClaim<'a>,
    pub position: Position,
    pub text: &'a str,
    /// The texts under which the line may already be stored, where they differ from `text`.
    pub former_texts: &'a [String],
}

impl<'a> Line<'a> {
    /// Returns the line as it is in its note, without the lines that govern it.
    pub fn item(self) -> &'a str {
        self.former_texts.last().map_or(self.text, String::as_str)
    }

    /// Returns the text, followed by the former ones.
    pub fn texts(self) -> impl Iterator<Item = &'a str> {
        [self.text]
            .into_iter()
            .chain(self.former_texts.iter().map(String::as_str))
    }
}

impl EntityClaim<'_> {
    /// Returns the scopes in which a removal applies to these lines. `tags` are those of the file.
    pub fn scopes<'t>(&self, tags: &'t [String]) -> impl Iterator<Item = &'t str> + Clone {
        let assistant_notes = self.file.record.map(|_| ASSISTANT_NOTES);
        tags.iter().map(String::as_str).chain(assistant_notes)
    }

    pub fn lines(&self) -> impl Iterator<Item = Line<'_>> {
        let facts = self.parsed.entities[self.index].observations.iter();
        facts.enumerate().map(|(index, text)| {
            let position = (self.index, index);
            let former_texts = self.parsed.former_texts.get(&position);
            Line {
                entity: self,
                position,
                text,
                former_texts: former_texts.map_or(&[], Vec::as_slice),
            }
        })
    }

    /// Returns the lines that only introduce others, but may be stored as facts.
    pub fn introductions(&self) -> impl Iterator<Item = &str> {
        self.parsed
            .introductions
            .get(&self.index)
            .into_iter()
            .flatten()
            .map(String::as_str)
    }

    /// Returns every text that any version has made of this entity's lines.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        self.lines()
            .flat_map(Line::texts)
            .chain(self.introductions())
    }
}

impl<'a> Claims<'a> {
    pub fn new(
        resolver: &'a Resolver,
        parsed: &'a Import,
        has_vanished: HasVanished<'a>,
    ) -> Result<Self> {
        let view = resolver.view();
        let trash = resolver.space().readable().trash().list()?;
        let deleted = trash.iter().filter(|it| Deleter::of(it) != Deleter::Import);
        let mut cited = BTreeMap::<_, Vec<_>>::new();
        for pattern in stored_patterns(view) {
            for tag in import_episodes(pattern).filter_map(|episode| episode.tag) {
                cited.entry(tag).or_default().push(pattern);
            }
        }

        let entities = entity_claims(view, parsed);
        let mut stated = BTreeSet::new();
        for entity in &entities {
            let Some(stored) = view.entities.get(&entity.name) else {
                continue;
            };
            let equal = entity
                .lines()
                .flat_map(|line| stored.patterns_with(line.text));
            // A line matches a corrected fact by either its original or its current text.
            let corrected = entity
                .texts()
                .filter_map(|text| view.get(&observation_id(&entity.name, text)))
                .filter(|holder| entity_name(holder) == entity.name && is_edited(holder));
            for pattern in equal.chain(corrected).chain(view.get(&entity.id)) {
                stated.insert((pattern.id.as_str(), entity.file.path.as_deref()));
            }
        }
        Ok(Self {
            resolver,
            view,
            parsed,
            entities,
            has_vanished,
            deleted_lines: deleted.flat_map(|it| line_ids(&it.pattern)).collect(),
            trash,
            cited,
            stated,
        })
    }

    pub fn entities_of(&self, file: &SourceFile) -> &[EntityClaim<'a>] {
        &self.entities[file.entities.clone()]
    }

    /// Returns the stored entities and facts that cite a file with one of these tags.
    pub fn citing(&self, tags: &[String]) -> Vec<&'a Pattern> {
        let patterns = tags
            .iter()
            .filter_map(|tag| self.cited.get(tag.as_str()))
            .flatten();
        let mut seen = BTreeSet::new();
        patterns
            .copied()
            .filter(|pattern| seen.insert(&pattern.id))
            .collect()
    }

    /// Returns whether a stored pattern cites the file with this tag.
    pub fn is_cited(&self, tag: &str) -> bool {
        self.cited.contains_key(tag)
    }

    /// Returns whether any file of the import states the stored pattern `id`.
    pub fn contains(&self, id: &str) -> bool {
        let first = self.stated.range((id, None)..).next();
        first.is_some_and(|(stated, _)| *stated == id)
    }

    /// Returns whether the file at `path` states the stored pattern `id`.
    pub fn is_stated_in(&self, id: &str, path: &Path) -> bool {
        self.stated.contains(&(id, Some(path)))
    }
}

/// Returns the unmerged patterns of all entities and facts.
pub fn stored_patterns(view: &GraphView) -> impl Iterator<Item = &Pattern> {
    view.entities.values().flat_map(|entity| {
        let own = entity.entity.iter().map(|(_, pattern)| pattern);
        own.chain(entity.patterns()).map(AsRef::as_ref)
    })
}

fn entity_claims<'a>(view: &GraphView, parsed: &'a Import) -> Vec<EntityClaim<'a>> {
    let mut names = parsed
        .entities
        .iter()
        .map(|entity| entity.name.clone())
        .collect_vec();
    let mut former_names = parsed.former_names.clone();
    view.canonicalize_names(names.iter_mut().chain(former_names.values_mut()));

    let mut entities = Vec::with_capacity(names.len());
    for file in &parsed.files {
        for index in file.entities.clone() {
            let name = std::mem::take(&mut names[index]);
            entities.push(EntityClaim {
                parsed,
                index,
                file,
                id: entity_id(&name),
                name,
                former_name: former_names.remove(&index),
                kind: &parsed.entities[index].kind,
            });
        }
    }
    entities
}
