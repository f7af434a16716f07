//! Decides which project a fact is about.
//!
//! A fact is about the project that the user has assigned, or else about the project that is its
//! entity, or else about those that its episodes [record](crate::graph::record).
//!
//! Without a record, names decide. A project is an entity with a type such as "project", and
//! matches a directory of the same name. The fact is about the projects that it mentions, or else
//! about those of its entity. The search words at the end of a fact are not mentions.
//!
//! Facts about the user, facts from the web UI, and imports other than Claude Code's notes do not
//! record the repository in which they were saved.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashSet};

use consilience::{Keywords, Pattern};

use crate::graph::matcher::Phrase;
use crate::graph::pattern::{entity_name, statement};
use crate::graph::record::{Place, Project, Record, current_records, hash};
use crate::graph::stem::split_search_words;
use crate::graph::workspace::{Key, Workspace, entity_key, key, words};
use crate::search::catalog::{EntityOutline, Entry, Outline};

/// An entity is a project if its type contains one of these words.
const PROJECT_TYPES: [&str; 5] = ["codebase", "monorepo", "project", "repo", "repository"];
/// Entities with one of these words in their type are parts of some project, even if nothing says
/// which one.
const COMPONENT_TYPES: [&str; 12] = [
    "api",
    "bug",
    "component",
    "database",
    "feature",
    "infrastructure",
    "library",
    "module",
    "queue",
    "server",
    "service",
    "table",
];
/// A component needs at least this many words in common with a project to be attributed to it.
const MIN_SHARED_WORDS: usize = 2;
/// Only this many of an entity's newest facts are used to guess its project.
const MAX_SAMPLED_FACTS: usize = 200;
/// Mentions of project names with more words than this are not recognized.
const MAX_NAME_WORDS: usize = 4;

/// Where a space comes from.
#[derive(Clone, Copy)]
pub enum Origin<'a> {
    /// The personal store, in which the space has this name.
    Personal(&'a str),
    /// A shared memory, to which the working directory may be bound.
    Shared { name: &'a str, is_bound: bool },
}

/// The subject of a fact, relative to one workspace. The first that applies counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scope {
    /// The workspace's project, or one that the prompt names.
    ThisProject,
    /// No project.
    General,
    OtherProject,
}

/// The projects of one space.
pub struct Projects<'a> {
    outline: &'a Outline<'a>,
    known: BTreeSet<Key>,
    workspace: Option<&'a Workspace>,
    /// The hashes of the other projects that the prompt names.
    named: BTreeSet<u64>,
    /// Caches [`Self::is_current`].
    recorded: RefCell<BTreeMap<Project, bool>>,
    /// `None` if the workspace is unknown, in which case no fact is left out.
    current: Option<BTreeSet<Key>>,
    /// Whether the whole space belongs to the workspace's project.
    is_own_space: bool,
    /// Caches [`Self::of_entity`].
    by_entity: RefCell<BTreeMap<String, BTreeSet<Key>>>,
    /// Caches whether the general facts of an entity are [foreign](Self::is_foreign).
    guesses: RefCell<BTreeMap<String, bool>>,
    /// The words in the facts of each project.
    vocabularies: OnceCell<BTreeMap<Key, HashSet<String>>>,
}

impl<'a> Projects<'a> {
    pub fn new(
        outline: &'a Outline<'a>,
        workspace: Option<&'a Workspace>,
        origin: Origin,
        prompt: &str,
    ) -> Self {
        let mut projects = Self {
            outline,
            known: BTreeSet::new(),
            workspace,
            named: BTreeSet::new(),
            recorded: RefCell::default(),
            current: None,
            is_own_space: false,
            by_entity: RefCell::default(),
            guesses: RefCell::default(),
            vocabularies: OnceCell::new(),
        };
        let Some(workspace) = workspace else {
            return projects;
        };

        // An entity named after the directory or a neighbor is a project, whatever its type.
        let directories: BTreeSet<Key> = workspace.keys().collect();
        let neighbors: BTreeSet<Key> = workspace.neighbors().collect();
        for (name, entity) in &outline.entities {
            let name = entity_key(name);
            let is_project = has_type(entity, &PROJECT_TYPES);
            let is_directory = directories.contains(&name) || neighbors.contains(&name);
            if !name.is_empty() && (is_project || is_directory && !entity.is_person()) {
                projects.known.insert(name);
            }
        }
        projects.is_own_space = match origin {
            Origin::Personal(space) => workspace.owns(space),
            Origin::Shared { name, is_bound } => {
                // A bound memory can cover several projects. If it knows this one by name, a prompt
                // does not get the others.
                let is_scoped = !prompt.is_empty() && !directories.is_disjoint(&projects.known);
                is_bound && !is_scoped || workspace.is_named(name)
            }
        };
        projects.known.extend(workspace.repository.clone());

        let mentioned = projects.mentioned_in(prompt);
        projects.named = mentioned
            .difference(&directories)
            .map(|name| hash(name))
            .collect();
        let current = &(&directories & &projects.known) | &mentioned;
        projects.current = Some(current);
        projects
    }

    /// Returns a superset of the statements about the current project. This is much faster than
    /// asking for the scope of each.
    pub fn candidates(&self) -> Vec<Entry<'a>> {
        let Some(current) = &self.current else {
            return Vec::new();
        };
        let may_mention = |text: &str| {
            let mut letters = text.to_lowercase();
            letters.retain(char::is_alphanumeric);
            current.iter().any(|project| letters.contains(project))
        };

        let mut candidates = self.outline.relations.clone();
        for (name, entity) in &self.outline.entities {
            let own = entity_key(name);
            if self.is_own_space || current.contains(&own) || may_mention(name) {
                candidates.extend(&entity.facts);
            } else if self.known.contains(&own) || current.is_empty() {
                candidates.extend(entity.facts.iter().filter(|fact| fact.has_records()));
            } else {
                let mentions: Vec<Entry> = entity
                    .facts
                    .iter()
                    .copied()
                    .filter(|fact| fact.has_records() || may_mention(&fact.text()))
                    .collect();
                let has_link = !mentions.is_empty() || !entity.relations.is_empty();
                let belongs = has_link && !self.of_entity(name).is_disjoint(current);
                candidates.extend(if belongs { &entity.facts } else { &mentions });
            }
        }
        candidates
    }

    /// Returns the canonical ids of the `former` remotes of the workspace under which facts remain
    /// that it does not get.
    pub fn left_behind(&self, former: &BTreeSet<u64>) -> BTreeSet<u64> {
        let Some(workspace) = self.workspace.filter(|_| !former.is_empty()) else {
            return BTreeSet::new();
        };
        let facts = self
            .outline
            .entities
            .values()
            .flat_map(|entity| &entity.facts);
        facts
            .filter(|fact| fact.has_records() && self.scope(**fact) == Scope::OtherProject)
            .flat_map(|fact| workspace.other_projects(&fact.records()))
            .filter(|project| former.contains(&project.id) || former.contains(&project.canonical))
            .map(|project| project.canonical)
            .collect()
    }

    pub fn scope(&self, entry: Entry) -> Scope {
        let name = entry.name();
        self.by_records(name, &entry.records(), |current| {
            self.by_names(name, &entry.text(), current)
        })
    }

    /// Returns the scope of a statement about the entity `name`. `guess` gets the current projects,
    /// and decides for an episode without a record.
    fn by_records(
        &self,
        name: &str,
        records: &[Record],
        guess: impl Fn(&BTreeSet<Key>) -> Scope,
    ) -> Scope {
        let Some(current) = &self.current else {
            return Scope::General;
        };
        if self.is_own_space {
            return Scope::ThisProject;
        }

        let is_about_another = |project: Project| {
            let own = entity_key(name);
            self.known.contains(&own) && hash(&own) != project.name
        };
        let is_preference = || {
            self.outline
                .entities
                .get(name)
                .is_some_and(|entity| entity.is_preferences(""))
        };
        let scopes = records.iter().map(|record| match record.place {
            Place::Unknown => guess(current),
            Place::Everywhere => Scope::General,
            Place::In(project)
                if !record.is_assigned && (is_about_another(project) || is_preference()) =>
            {
                guess(current)
            }
            Place::In(project) if self.is_current(project) => Scope::ThisProject,
            Place::In(_) => Scope::OtherProject,
        });
        scopes.min().unwrap_or_else(|| guess(current))
    }

    fn is_current(&self, project: Project) -> bool {
        *self
            .recorded
            .borrow_mut()
            .entry(project)
            .or_insert_with(|| {
                self.named.contains(&project.name)
                    || self
                        .workspace
                        .is_some_and(|workspace| workspace.is_project(project))
            })
    }

    fn by_names(&self, name: &str, statement: &str, current: &BTreeSet<Key>) -> Scope {
        let own = entity_key(name);
        let mut projects = if self.known.contains(&own) {
            BTreeSet::from([own])
        } else {
            self.mentioned_in(&format!("{name} {}", self.without_search_words(statement)))
        };
        if projects.is_empty() {
            let mut cache = self.by_entity.borrow_mut();
            let cached = cache.entry(name.into());
            projects.clone_from(cached.or_insert_with(|| self.of_entity(name)));
        }

        if projects.is_empty() {
            Scope::General
        } else if projects.is_disjoint(current) {
            Scope::OtherProject
        } else {
            Scope::ThisProject
        }
    }

    /// Returns whether a fact is certainly or probably about another project. A fact whose
    /// entity the prompt names is only left out if that is certain.
    pub fn is_foreign(&self, pattern: &Pattern, prompt: &str) -> bool {
        let name = entity_name(pattern);
        let guess = |current: &BTreeSet<Key>| {
            let resembles_other = || {
                !Phrase::new(name).occurs_in(prompt) && self.resembles_other_project(name, current)
            };
            match self.by_names(name, &statement(pattern), current) {
                Scope::General
                    if *self
                        .guesses
                        .borrow_mut()
                        .entry(name.into())
                        .or_insert_with(resembles_other) =>
                {
                    Scope::OtherProject
                }
                scope => scope,
            }
        };
        self.by_records(name, &current_records(pattern), guess) == Scope::OtherProject
    }

    /// Returns whether `word` is all or part of the name of a current project.
    pub fn is_in_current_name(&self, word: &str) -> bool {
        let mut names = self.current.iter().flatten();
        names.any(|name| name.starts_with(word) || name.ends_with(word))
    }

    /// Returns the projects that an entity such as a database or service belongs to: those that it
    /// is related to, and those that at least a third of its facts mention. People belong to none.
    fn of_entity(&self, name: &str) -> BTreeSet<Key> {
        let Some(entity) = self.outline.entities.get(name) else {
            return BTreeSet::new();
        };
        if self.known.is_empty() || entity.is_person() || entity.is_preferences(name) {
            return BTreeSet::new();
        }

        let mut mentions = BTreeMap::<Key, usize>::new();
        let sample = || entity.facts.iter().rev().take(MAX_SAMPLED_FACTS);
        for fact in sample() {
            for project in self.mentioned_in(self.without_search_words(&fact.text())) {
                *mentions.entry(project).or_default() += 1;
            }
        }
        let facts = sample().count();
        mentions.retain(|_, count| 3 * *count >= facts);

        let endpoints = entity
            .relations
            .iter()
            .filter_map(|relation| relation.endpoints());
        let related = endpoints
            .flatten()
            .map(entity_key)
            .filter(|other| self.known.contains(other));
        mentions.into_keys().chain(related).collect()
    }

    /// Guesses whether a component with no link to any project belongs to another one: its facts
    /// share more than twice as many words with that project as with the current one.
    fn resembles_other_project(&self, name: &str, current: &BTreeSet<Key>) -> bool {
        let entity = self.outline.entities.get(name);
        let Some(entity) = entity.filter(|entity| has_type(entity, &COMPONENT_TYPES)) else {
            return false;
        };
        let facts = entity.facts.iter().rev().take(MAX_SAMPLED_FACTS);
        let facts: Vec<_> = facts.map(|fact| fact.text()).collect();
        let keywords = Keywords::new(&format!("{name} {}", facts.join(" ")));

        let mut most_with_current = 0;
        let mut most_with_other = 0;
        for (project, vocabulary) in self.vocabularies.get_or_init(|| self.read_vocabularies()) {
            let shared = keywords.iter().filter(|word| vocabulary.contains(*word));
            let most = if current.contains(project) {
                &mut most_with_current
            } else {
                &mut most_with_other
            };
            *most = shared.count().max(*most);
        }
        most_with_other >= MIN_SHARED_WORDS && most_with_other > 2 * most_with_current
    }

    fn read_vocabularies(&self) -> BTreeMap<Key, HashSet<String>> {
        let mut vocabularies = BTreeMap::<Key, HashSet<String>>::new();
        for (name, entity) in &self.outline.entities {
            let project = entity_key(name);
            if self.known.contains(&project) {
                let newest = entity.facts.iter().rev().take(MAX_SAMPLED_FACTS);
                let texts = newest.map(|fact| fact.text()).chain([(*name).into()]);
                let vocabulary = vocabularies.entry(project).or_default();
                vocabulary.extend(texts.flat_map(|text| words(&text)));
            }
        }
        vocabularies
    }

    /// Removes the list in parentheses with which assistants end a fact. Its words are chosen to be
    /// found, and do not say what the fact is about. A single item stays, as does a list of
    /// projects.
    fn without_search_words<'t>(&self, statement: &'t str) -> &'t str {
        let is_project = |item| self.known.contains(&key(item));
        match split_search_words(statement) {
            Some((fact, list)) if !list.split(',').all(is_project) => fact,
            _ => statement,
        }
    }

    fn mentioned_in(&self, text: &str) -> BTreeSet<Key> {
        let mut mentioned = BTreeSet::new();
        if self.known.is_empty() {
            return mentioned;
        }

        let words = words(text);
        for start in 0..words.len() {
            let mut name = Key::new();
            for word in words[start..].iter().take(MAX_NAME_WORDS) {
                name.push_str(word);
                mentioned.extend(self.known.get(&name).cloned());
            }
        }
        mentioned
    }
}

/// Returns the names of the entities whose type says that they are projects.
pub fn project_names<'a>(outline: &Outline<'a>) -> impl Iterator<Item = &'a str> {
    let projects = outline
        .entities
        .iter()
        .filter(|(_, entity)| has_type(entity, &PROJECT_TYPES));
    projects.filter_map(|(name, _)| name.split(": ").find(|part| !key(part).is_empty()))
}

fn has_type(entity: &EntityOutline, types: &[&str]) -> bool {
    let words = words(&entity.kind());
    words.iter().any(|word| types.contains(&word.as_str()))
}
