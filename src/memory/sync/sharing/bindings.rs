//! The project directories whose writes go to a shared memory by default.
//!
//! Bindings are kept in the personal store's directory, and never in the project, so that a cloned
//! repository cannot redirect the user's facts. They do not replicate, because paths differ
//! between machines.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::registry::DIRECTORY;
use crate::graph::workspace::git::Repository;
use crate::support::state_files::StateFile;

/// The id of a memory for each canonical path.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Bindings(BTreeMap<PathBuf, String>);

impl Bindings {
    pub fn file(personal_directory: &Path) -> StateFile<Self> {
        let remedy = "delete the file and bind each directory again";
        StateFile::with_checksum(personal_directory, DIRECTORY, "bindings.json", remedy)
    }

    pub fn bind(&mut self, path: &Path, id: &str) {
        self.0.insert(path.into(), id.into());
    }

    /// Returns whether `path` was bound to the memory `id`.
    pub fn unbind(&mut self, path: &Path, id: &str) -> bool {
        let is_bound = self.0.get(path).is_some_and(|bound| bound == id);
        is_bound && self.0.remove(path).is_some()
    }

    pub fn unbind_all(&mut self, id: &str) {
        self.0.retain(|_, bound| bound != id);
    }

    pub fn directories(&self, id: &str) -> Vec<PathBuf> {
        let bound = self.0.iter().filter(|(_, bound)| *bound == id);
        bound.map(|(path, _)| path.clone()).collect()
    }

    /// Returns the id of the memory that `path`, or its nearest ancestor, is bound to. A linked
    /// worktree without a binding of its own has that of the main one.
    pub fn memory_of(&self, path: &Path) -> Option<&str> {
        let find = |path: &Path| path.ancestors().find_map(|ancestor| self.0.get(ancestor));
        let id =
            find(path).or_else(|| find(&Repository::containing(path)?.in_main_worktree(path)?));
        id.map(String::as_str)
    }
}
