//! Lists the notes in a directory tree, without those that are hidden or that git ignores.
//!
//! The `.gitignore` files inside the tree always apply. Within a repository, so do those above the
//! tree, `.git/info/exclude` and the user's global rules, unless they exclude the tree itself: the
//! user has asked for it by name.

use std::path::{Path, PathBuf};
use std::{fs, io};

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use itertools::Itertools;

use crate::graph::import_episodes::is_note;

/// The notes in a directory tree.
#[derive(Default)]
pub struct Listing {
    /// The canonical path of the directory.
    pub root: PathBuf,
    /// The paths of the notes relative to `root`, sorted.
    pub notes: Vec<PathBuf>,
    /// One message for each subdirectory that cannot be read.
    pub problems: Vec<String>,
    /// The number of notes and directories that git ignores.
    pub ignored: usize,
}

/// Lists the notes under `directory`. Fails if that directory itself cannot be read.
pub fn list_notes(directory: &Path) -> io::Result<Listing> {
    let mut listing = Listing {
        root: directory.canonicalize()?,
        ..Listing::default()
    };
    let rules = inherited_rules(&listing.root);
    listing.visit(Path::new(""), &rules)?;
    Ok(listing)
}

impl Listing {
    fn visit(&mut self, relative: &Path, inherited: &[Gitignore]) -> io::Result<()> {
        let directory = self.root.join(relative);
        let entries = fs::read_dir(&directory)?.collect::<io::Result<Vec<_>>>()?;
        let rules = rules_in(&directory, inherited);

        for name in entries.iter().map(fs::DirEntry::file_name).sorted() {
            let path = directory.join(&name);
            // Skip hidden files, which belong to programs, and symlinked directories, which could
            // form a cycle.
            let is_hidden = name.as_encoded_bytes().starts_with(b".");
            let is_directory = path.is_dir() && !path.is_symlink();
            if is_hidden || !(is_directory || path.is_file() && is_note(&path)) {
                continue;
            }

            if is_ignored(&rules, &path) {
                self.ignored += 1;
            } else if !is_directory {
                self.notes.push(relative.join(name));
            } else if let Err(error) = self.visit(&relative.join(name), &rules) {
                self.problems.push(format!("{}: {error}", path.display()));
            }
        }
        Ok(())
    }
}

/// Returns the rules that the enclosing repository sets for `root`, in ascending precedence.
fn inherited_rules(root: &Path) -> Vec<Gitignore> {
    let Some(depth) = root.ancestors().position(is_repository) else {
        return Vec::new();
    };

    let downwards = root.ancestors().take(depth + 1).collect_vec();
    let mut rules = Vec::new();
    for (parent, child) in downwards.into_iter().rev().tuple_windows() {
        rules = rules_in(parent, &rules);
        if is_ignored(&rules, child) {
            return Vec::new();
        }
    }
    rules
}

/// Returns the rules for the entries of `directory`. As in git, a nested repository inherits none,
/// and invalid patterns have no effect.
fn rules_in(directory: &Path, inherited: &[Gitignore]) -> Vec<Gitignore> {
    let mut rules = if is_repository(directory) {
        let (global, _) = GitignoreBuilder::new(directory).build_global();
        let mut rules = vec![global];
        rules.extend(read_rules(directory, ".git/info/exclude"));
        rules
    } else {
        inherited.to_vec()
    };
    rules.extend(read_rules(directory, ".gitignore"));
    rules
}

fn read_rules(directory: &Path, file: &str) -> Option<Gitignore> {
    let file = Some(directory.join(file)).filter(|file| file.is_file())?;
    let mut builder = GitignoreBuilder::new(directory);
    builder.add(file);
    builder.build().ok()
}

fn is_ignored(rules: &[Gitignore], path: &Path) -> bool {
    let is_directory = path.is_dir();
    let mut matches = rules
        .iter()
        .rev()
        .map(|rules| rules.matched(path, is_directory));
    let deciding = matches.find(|matched| !matched.is_none());
    deciding.is_some_and(|matched| matched.is_ignore())
}

/// Returns whether `directory` is the top of a git working tree.
pub fn is_repository(directory: &Path) -> bool {
    directory.join(".git").exists()
}
