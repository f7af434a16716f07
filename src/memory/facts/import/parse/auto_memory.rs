//! Reads the notes that Claude Code keeps in `projects/SLUG/memory`, or that a repository keeps in
//! `.claude/memory`.
//!
//! `MEMORY.md` is an index of links. Each other file has front matter with a `name`, a
//! `description` and a `type`, and sometimes the time when it was `modified`. The slug is the path
//! of the project with a hyphen for every other character than a letter or digit, so it is
//! ambiguous.

use std::fs;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use serde_json::Value;

use super::introductions::{self, Block, NamedFacts, Quotation, Shape};
use super::notes::{self, Section};
use super::project::{PREFERENCES, PROJECT_NOTE, home, is_generic_title};
use crate::graph::pattern::PROJECT_FEEDBACK;
use crate::graph::record::{Place, Record};
use crate::graph::workspace::{Workspace, words};
use crate::support::files::read_small_file;
use crate::support::lead_in::negation;
use crate::support::text::shorten;
use crate::support::time::timestamp;

pub const DIRECTORY: &str = "memory";
const INDEX: &str = "MEMORY.md";
/// Claude Code cuts a longer slug, and appends a hash.
const SLUG_MAX: usize = 200;
/// Only this many transcripts are searched for the directory, each in its first lines.
const TRANSCRIPTS_MAX: usize = 20;
const TRANSCRIPT_LINES: usize = 50;
/// Titles and headings are cut to this many characters, so that they fit into a label.
const NAME_CHARS: usize = 100;

/// The project that a memory directory belongs to.
#[derive(Clone)]
pub struct Owner {
    name: String,
    place: Place,
}

impl Owner {
    /// Returns `None` unless the absolute path `directory`, which ends in [`DIRECTORY`], is that of
    /// a memory directory.
    pub fn of(directory: &Path) -> Option<Self> {
        let parent = directory.parent()?;
        let above = parent.parent()?;
        let project = if parent.ends_with(".claude") {
            above.canonicalize().ok()?
        } else if above.ends_with("projects") {
            project_of(parent)?
        } else {
            return None;
        };

        if home().is_some_and(|home| home.starts_with(&project)) {
            return Some(Self {
                name: "Notes".into(),
                place: Place::Everywhere,
            });
        }
        let name = project.file_name()?.to_string_lossy().into_owned();
        let project = Workspace::new(&project)
            .project()
            .or_else(|| Workspace::named(&name).project());
        Some(Self {
            name,
            place: project.map_or(Place::Unknown, Place::In),
        })
    }

    pub fn place(&self) -> Place {
        self.place
    }

    /// Returns the record for the facts of a note, and its sections.
    pub fn read(&self, path: &Path, text: &str) -> (Record, Vec<NamedFacts>) {
        let front_matter = &text[..text.len() - notes::without_front_matter(text).len()];
        let field = |name: &str| {
            let value = front_matter
                .lines()
                .find_map(|line| line.trim().strip_prefix(name)?.strip_prefix(':'))?
                .trim();
            let value =
                serde_json::from_str(value).unwrap_or_else(|_| value.trim_matches('\'').to_owned());
            value.contains(char::is_alphanumeric).then_some(value)
        };
        let (owner, place, kind) = match (field("type").as_deref(), self.place) {
            (Some("user"), _) | (Some("feedback"), Place::Everywhere) => {
                ("User", Place::Everywhere, PREFERENCES)
            }
            (_, Place::Everywhere) => (&*self.name, self.place, "note"),
            (Some("feedback"), _) => (&*self.name, self.place, PROJECT_FEEDBACK),
            (Some("reference"), _) => (&*self.name, self.place, "project reference"),
            _ => (&*self.name, self.place, PROJECT_NOTE),
        };
        let date = field("modified").and_then(|time| time.get(.."2026-03-18".len())?.parse().ok());
        let record = Record {
            date: date.or_else(|| modified(path)),
            ..Record::of(place)
        };

        let stem = path
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let is_index = path.ends_with(INDEX);
        let title = (!is_index).then(|| field("name").unwrap_or_else(|| stem.clone()));
        let summary = field("description").map(|text| Section {
            headings: vec![stem.clone()],
            prohibitions: Vec::new(),
            blocks: vec![Block::new(Shape::Paragraph, text, 1)],
        });

        let mut entities = Vec::new();
        for section in summary.into_iter().chain(notes::read(&stem, text).sections) {
            let below = title.iter().chain(section.headings.iter().skip(1));
            let parts = below.clone().map(String::as_str);
            let name = shorten(&[owner].into_iter().chain(parts).join(": "), NAME_CHARS);

            // The facts keep the headings that the name replaces or cuts off.
            let replaced = section
                .headings
                .first()
                .filter(|heading| **heading != stem && adds_to(&name, heading));
            let cut = below.filter(|heading| !name.contains(*heading));
            let missing = replaced
                .into_iter()
                .chain(cut)
                .filter_map(|heading| Quotation::new(heading, 0))
                .chain(section.prohibitions);
            let mut content = introductions::facts(&missing.collect_vec(), section.blocks);

            // The index can hold notes beside its links.
            let is_link = |text: &str| is_index && text.contains("](") && text.contains(".md)");
            content.items.retain(|fact| !is_link(&fact.block.text));
            content.introductions.retain(|line| !is_link(line));
            entities.push(NamedFacts {
                name,
                kind,
                plain_name: section.headings.join(": "),
                content,
            });
        }
        (record, entities)
    }
}

/// Returns whether a heading says something that the name of its entity does not.
fn adds_to(name: &str, heading: &str) -> bool {
    let known = words(name);
    words(heading)
        .iter()
        .any(|word| !known.contains(word) && !is_generic_title(word))
        || negation(heading).is_some() && negation(name).is_none()
}

fn modified(path: &Path) -> Option<Date> {
    Some(
        timestamp(path.metadata().ok()?.modified().ok()?)?
            .to_zoned_datetime(TimeZone::system())
            .date(),
    )
}

/// Returns the path that the name of `directory` stands for, or `None` if that is no slug.
fn project_of(directory: &Path) -> Option<PathBuf> {
    let name = directory.file_name()?.to_str()?;
    // On Windows, the path starts with a drive letter.
    let relative = name
        .strip_prefix('-')
        .or_else(|| name.get(1..)?.strip_prefix("--"))?;
    let root = directory.ancestors().last()?;

    // A deleted checkout is named by all that follows its nearest existing parent. A shorter name,
    // such as `api`, could be that of another project.
    let guess = || {
        let mut hyphens = relative.rmatch_indices('-');
        let parent = hyphens.find(|(end, _)| decode(root, &relative[..*end]).is_some());
        Some(root.join(parent.map_or(relative, |(end, _)| &relative[end + 1..])))
    };
    named_in_transcripts(directory, name)
        .or_else(|| decode(root, relative))
        .or_else(guess)
}

/// Reads only the `cwd` of the transcripts. A session can also start below the project's root.
fn named_in_transcripts(directory: &Path, name: &str) -> Option<PathBuf> {
    let has_slug = |path: &&Path| {
        slug(path)
            .bytes()
            .take(SLUG_MAX)
            .eq(name.bytes().take(SLUG_MAX))
    };
    let paths = fs::read_dir(directory)
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let transcripts = paths.filter(|path| {
        path.extension()
            .is_some_and(|extension| extension == "jsonl")
    });
    transcripts
        .sorted()
        .take(TRANSCRIPTS_MAX)
        .find_map(|transcript| {
            read_small_file(&transcript)?
                .lines()
                .take(TRANSCRIPT_LINES)
                .find_map(|line| {
                    let record: Value = serde_json::from_str(line).ok()?;
                    Path::new(record["cwd"].as_str()?)
                        .ancestors()
                        .find(has_slug)
                        .map(Into::into)
                })
        })
}

fn slug(path: &Path) -> String {
    let encode = |unit| {
        u8::try_from(unit)
            .ok()
            .filter(u8::is_ascii_alphanumeric)
            .map_or('-', char::from)
    };
    path.to_string_lossy().encode_utf16().map(encode).collect()
}

/// Finds the directory under `base` whose relative path has this slug.
fn decode(base: &Path, wanted: &str) -> Option<PathBuf> {
    let entries = fs::read_dir(base).ok()?.flatten();
    entries.map(|entry| entry.path()).sorted().find_map(|path| {
        match wanted.strip_prefix(&slug(path.file_name()?.as_ref()))? {
            "" => path.is_dir().then_some(path),
            rest => decode(&path, rest.strip_prefix('-')?),
        }
    })
}
