//! Two people who share a memory, for the tests of the commands that cover shared memories.

use std::fs;
use std::path::PathBuf;

use tempfile::TempDir;

use crate::ok;

/// The personal stores of the members "anna" and "bob" of the shared memory "team". No process is
/// running, and nothing syncs until [`Team::sync`] is called.
pub struct Team {
    pub anna: PathBuf,
    pub bob: PathBuf,
    pub directory: TempDir,
}

impl Team {
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let anna = directory.path().join("anna");
        let bob = directory.path().join("bob");
        fs::create_dir(directory.path().join("folder")).unwrap();

        let ticket = ok(&anna, &["share", "team", "--as", "anna"]);
        ok(&bob, &["join", ticket.trim(), "--as", "bob"]);
        let team = Self {
            anna,
            bob,
            directory,
        };
        team.sync();
        team
    }

    /// Syncs the shared memory in both directions, through a shared folder.
    pub fn sync(&self) {
        let folder = self.directory.path().join("folder");
        let exchange = ["--memory", "team", "exchange", folder.to_str().unwrap()];
        for store in [&self.anna, &self.bob, &self.anna] {
            ok(store, &exchange);
        }
    }
}
