//! Finds the memory directory of Claude Code that a note is in.
//!
//! Only the path through which Claude Code reaches a directory names its project, and people make
//! any part of that path a link to sync their notes. Imports identify notes by resolved paths,
//! so a note gets the same owner through the link as through its target.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

use itertools::Itertools;

use super::auto_memory::{DIRECTORY, Owner};
use crate::platform::assistants::UserDirectory;

/// The subdirectory into which Claude Code syncs the notes of colleagues.
const TEAM_DIRECTORY: &str = "team";

/// Whose a note is.
#[derive(Clone, Default)]
pub enum Authorship {
    /// The user's, without a known project.
    #[default]
    Plain,
    Assistant(Owner),
    Team,
}

/// Caches the lookups of one import.
#[derive(Default)]
pub struct MemoryDirectories {
    installed: OnceCell<Vec<MemoryDirectory>>,
    known: BTreeMap<PathBuf, Authorship>,
}

struct MemoryDirectory {
    path: PathBuf,
    resolved: PathBuf,
    resolved_team: Option<PathBuf>,
}

/// Returns the directory under which Claude Code keeps its notes. It need not exist.
pub fn source() -> Option<PathBuf> {
    let claude = UserDirectory::CLAUDE_CODE;
    let base = claude
        .configured()
        .or_else(|| Some(claude.standard(&env::home_dir()?)));
    Some(base?.join("projects"))
}

/// Returns the memory directories under [`source`], one for each project.
pub fn list(source: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(source).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path().join(DIRECTORY));
    paths
        .filter(|path| path.is_dir() && path.to_str().is_some())
        .sorted()
        .collect()
}

impl MemoryDirectories {
    /// Returns the authorship of the note that was `given` to an import, and is in the resolved
    /// `directory`.
    pub fn authorship(&mut self, given: &Path, directory: &Path) -> Authorship {
        if let Some(known) = self.known.get(directory) {
            return known.clone();
        }

        let installed = self.installed.get_or_init(|| {
            let paths = source().into_iter().flat_map(|source| list(&source));
            paths
                .filter_map(|path| MemoryDirectory::at(&path))
                .collect()
        });
        let given = std::path::absolute(given).unwrap_or_default();
        let [given, resolved] = [&given, directory].map(|path| {
            path.ancestors()
                .filter_map(MemoryDirectory::at)
                .collect_vec()
        });

        let mut all = installed.iter().chain(&given).chain(&resolved);
        let authorship = if all.any(|memory| memory.has_team_notes_in(directory)) {
            Authorship::Team
        } else {
            let owner = |memory: &MemoryDirectory| memory.owner_of(directory);
            let owners = installed.iter().filter_map(owner).collect_vec();
            // A directory that several projects link to belongs to none of them in particular.
            let linked = match owners.first() {
                Some(first) => owners
                    .iter()
                    .map(Owner::place)
                    .all_equal()
                    .then(|| first.clone()),
                None => given.iter().find_map(owner),
            };
            linked
                .or_else(|| resolved.iter().find_map(owner))
                .map_or(Authorship::Plain, Authorship::Assistant)
        };
        self.known.insert(directory.into(), authorship.clone());
        authorship
    }
}

impl MemoryDirectory {
    fn at(path: &Path) -> Option<Self> {
        if !path.ends_with(DIRECTORY) {
            return None;
        }
        Some(Self {
            path: path.into(),
            resolved: path.canonicalize().ok()?,
            resolved_team: path.join(TEAM_DIRECTORY).canonicalize().ok(),
        })
    }

    fn owner_of(&self, directory: &Path) -> Option<Owner> {
        directory
            .starts_with(&self.resolved)
            .then(|| Owner::of(&self.path))?
    }

    fn has_team_notes_in(&self, directory: &Path) -> bool {
        let mut team = self.resolved_team.iter();
        team.any(|team| directory.starts_with(team)) && Owner::of(&self.path).is_some()
    }
}
