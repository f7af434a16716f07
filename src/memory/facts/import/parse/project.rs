//! Names and types for the entities of a note.
//!
//! Every project has a `CLAUDE.md` with the same title and similar headings. Entities under such a
//! generic title are named after their project instead, so that the rules of different projects
//! stay apart. The instructions in the user's home directory belong to no project.

use std::path::{Path, PathBuf};
use std::{env, iter};

use itertools::Itertools;

use super::notes::Section;
use super::walk::is_repository;
use crate::graph::workspace::git::Repository;
use crate::platform::assistants::UserDirectory;

/// The entity type of a note with a title of its own.
pub const NOTE: &str = "note";
/// The entity type of a note that is named `PROJECT` or `PROJECT: Heading`.
pub const PROJECT_NOTE: &str = "project note";
/// The entity type of the instructions that apply to all of a user's projects.
pub const PREFERENCES: &str = "preferences";

/// The files from which assistants read instructions. Letter case matters, because `Claude.md` and
/// `Memory.md` can be ordinary notes.
const INSTRUCTION_FILES: [&str; 8] = [
    "AGENT.md",
    "AGENTS.md",
    "AGENTS.override.md",
    "CLAUDE.local.md",
    "CLAUDE.md",
    "GEMINI.md",
    "MEMORY.md",
    "copilot-instructions.md",
];
/// Other files that many projects have, in lower case.
const PROJECT_FILES: [&str; 3] = ["contributing.md", "readme.md", "readme.txt"];
/// A title that consists of these words only says what kind of file it is.
const TITLE_WORDS: &str = "agent agents ai assistant auto claude code coding codex context \
    contributing copilot file for gemini github guidance guide guidelines index instructions \
    local md memory notes override project readme repo repository rules the this txt";
/// A title that also has some of these words is the heading of a first section.
const SECTION_WORDS: &str = "and architecture bash build commands common conventions development \
    git overview setup structure style testing tests workflow";

/// How the sections of one note are named.
pub enum Naming {
    /// By their headings.
    Plain,
    /// By their headings, with the type [`PREFERENCES`].
    User,
    /// By their project where the title is generic.
    Project {
        project: String,
        /// Whether the note has no title of its own, so that all level-1 headings are sections.
        is_untitled: bool,
    },
}

impl Naming {
    /// Chooses the naming for the note at the absolute `path`.
    pub fn of(path: &Path, sections: &[Section]) -> Self {
        let file_name = path.file_name().unwrap_or_default().to_string_lossy();
        let directory = path.parent().unwrap_or(path);
        if is_user_level(directory, &file_name) {
            return Self::User;
        }

        // Text above the first level-1 heading is titled with the name of the file.
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let mut titles = sections
            .iter()
            .filter_map(|section| section.headings.first());
        let title = titles.find(|title| **title != stem);
        let is_generic = is_generic_file(&file_name) || title.is_some_and(|t| is_generic_file(t));
        match is_generic.then(|| project_name(directory)).flatten() {
            Some(project) => Self::Project {
                project,
                is_untitled: title
                    .is_none_or(|title| consists_of(title, &[TITLE_WORDS, SECTION_WORDS])),
            },
            None => Self::Plain,
        }
    }

    /// Returns the entity name and type for the section with these [headings](Section::headings).
    pub fn name_and_type(&self, headings: &[String]) -> (String, &'static str) {
        match (self, headings) {
            (Self::Project { project, .. }, [title, rest @ ..]) if is_generic_title(title) => {
                (iter::once(project).chain(rest).join(": "), PROJECT_NOTE)
            }
            (
                Self::Project {
                    project,
                    is_untitled: true,
                },
                _,
            ) => (iter::once(project).chain(headings).join(": "), PROJECT_NOTE),
            (Self::Project { project, .. }, [title, ..]) if is_same_name(title, project) => {
                (headings.join(": "), PROJECT_NOTE)
            }
            (Self::User, _) => (headings.join(": "), PREFERENCES),
            _ => (headings.join(": "), NOTE),
        }
    }
}

/// Returns whether many projects have a file of this name.
pub fn is_generic_file(name: &str) -> bool {
    INSTRUCTION_FILES.contains(&name) || PROJECT_FILES.contains(&&*name.to_lowercase())
}

/// Returns whether a title only says what kind of file it is.
pub fn is_generic_title(title: &str) -> bool {
    consists_of(title, &[TITLE_WORDS])
}

/// Compares two names, ignoring case and separators.
fn is_same_name(a: &str, b: &str) -> bool {
    let letters = |name: &str| {
        name.to_lowercase()
            .replace(|c: char| !c.is_alphanumeric(), "")
    };
    letters(a) == letters(b)
}

fn consists_of(title: &str, vocabularies: &[&str]) -> bool {
    let title = title.to_lowercase();
    let mut words = title
        .split(|letter: char| !letter.is_alphanumeric())
        .filter(|word| !word.is_empty());
    let known = || vocabularies.iter().flat_map(|words| words.split(' '));
    words.all(|word| known().contains(&word))
}

pub fn home() -> Option<PathBuf> {
    env::home_dir()?.canonicalize().ok()
}

fn is_user_level(directory: &Path, file_name: &str) -> bool {
    let is_instructions = INSTRUCTION_FILES.contains(&file_name);
    if !is_instructions && !directory.iter().any(|part| part == "rules") {
        return false;
    }

    let home = home();
    let standard = home
        .iter()
        .flat_map(|home| UserDirectory::ALL.map(|user| user.standard(home)));
    let configured = UserDirectory::ALL.map(|user| user.configured());
    let mut user_directories = standard
        .chain(configured.into_iter().flatten())
        .filter_map(|directory| directory.canonicalize().ok());
    is_instructions && home.as_deref() == Some(directory)
        || user_directories.any(|user| {
            is_instructions && user == directory || directory.starts_with(user.join("rules"))
        })
}

/// Returns whether a note at `new` can be in the same project as one that was at `old`. Of a
/// repository that is gone, only the name in that path is known.
pub fn may_be_same(old: &Path, new: &Path) -> bool {
    let home = home();
    let repositories = [old, new].map(|path| {
        let mut below_home = path
            .ancestors()
            .skip(1)
            .take_while(|above| Some(*above) != home.as_deref());
        below_home.find(|above| is_repository(above))
    });
    match repositories {
        [Some(before), after] => after == Some(before),
        [None, Some(after)] => old.iter().any(|part| after.file_name() == Some(part)),
        [None, None] => {
            !is_generic_file(&name_of(new).unwrap_or_default())
                || old.parent().and_then(project_name) == new.parent().and_then(project_name)
        }
    }
}

/// Returns the name of the repository that contains `directory`, or else that of the directory. A
/// subdirectory of a repository is named `REPOSITORY: PATH`, because it can have rules of its own.
fn project_name(directory: &Path) -> Option<String> {
    // A repository in the home directory holds configuration files, and is not a project.
    let home = home();
    let mut below_home = directory
        .ancestors()
        .take_while(|ancestor| Some(*ancestor) != home.as_deref());
    let is_tool_directory = |name: &str| name.starts_with('.');
    let Some(repository) = below_home.clone().find(|ancestor| is_repository(ancestor)) else {
        return below_home
            .find_map(|ancestor| name_of(ancestor).filter(|name| !is_tool_directory(name)));
    };

    let name = Repository::at(repository)
        .name()
        .or_else(|| name_of(repository))?;
    let parts = directory.strip_prefix(repository).ok()?.iter();
    let path = parts
        .map(|part| part.to_string_lossy())
        .take_while(|part| !is_tool_directory(part))
        .join("/");
    Some(if path.is_empty() {
        name
    } else {
        format!("{name}: {path}")
    })
}

fn name_of(directory: &Path) -> Option<String> {
    Some(directory.file_name()?.to_string_lossy().into())
}
