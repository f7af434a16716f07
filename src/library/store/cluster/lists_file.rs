//! Keeps a store's lists of spaces in a file of their own, and in a copy of that file.
//!
//! A list can name every tenant and rarely changes, whereas the files that hold the rest of
//! [`SavedSpaces`] are rewritten for each added space and each new peer. Those files therefore have
//! only the digest of the lists. New lists are saved beside the current ones, and take effect once
//! their digest is saved. If neither copy has the lists with that digest, reading them fails.

use std::path::Path;

use consilience_crdt::model::codec::{digest, with_encoding};

use crate::directory::PrivateFile;
use crate::error::Result;
use crate::spaces::{SavedSpaces, SpaceLists};

const NAMES: [&str; 2] = ["lists.json", "lists-copy.json"];
const REMEDY: &str = "delete it, and the node restores it from its copy";
const REMEDY_FOR_BOTH: &str = "restore it from a copy of the store, or delete spaces.json and \
                               peers.json beside it, which lifts all limits and forgets the peers";

/// The files with the lists of one store.
#[derive(Clone)]
pub struct ListsFile {
    /// `None` for an in-memory store, whose lists stay in its [`SavedSpaces`].
    copies: Option<[PrivateFile; 2]>,
}

impl ListsFile {
    pub fn of(directory: Option<&Path>) -> Self {
        let in_directory = |path: &Path| NAMES.map(|name| PrivateFile::new(Some(path.join(name))));
        Self {
            copies: directory.map(in_directory),
        }
    }

    /// Completes `stored` with the lists to which it refers.
    pub fn attach(&self, mut stored: SavedSpaces) -> Result<SavedSpaces> {
        if let (Some(copies), Some(wanted)) = (&self.copies, stored.lists_digest.take()) {
            stored.set_lists(read_either(copies, &wanted)?);
        }
        Ok(stored)
    }

    /// Saves the lists of `spaces` if they are new or a copy is missing, and returns the rest,
    /// which refers to them. `current` is the digest to which the stored spaces refer.
    #[cfg(feature = "net")]
    pub fn detach(&self, spaces: &SavedSpaces, current: Option<&str>) -> Result<SavedSpaces> {
        let lists = spaces.lists();
        let mut rest = spaces.clone();
        let Some(copies) = self.copies.as_ref().filter(|_| spaces.list().is_some()) else {
            return Ok(rest);
        };

        let new = digest_of(&lists);
        let is_changed = current != Some(&new);
        if is_changed || !copies.iter().all(|copy| copy.path().exists()) {
            let replaced = current.filter(|_| is_changed);
            let replaced = replaced.and_then(|digest| read_either(copies, digest).ok());
            let content: Vec<_> = [lists].into_iter().chain(replaced).collect();
            for copy in copies {
                copy.write_json(&content)?;
            }
        }

        // A reader that does not know the digest then sends nothing.
        rest.set_lists(SpaceLists {
            chosen: Some(Vec::new()),
            named: None,
        });
        rest.lists_digest = Some(new);
        Ok(rest)
    }

    /// Returns each copy that exists without the lists to which `stored` refers, and the problem.
    #[cfg(feature = "net")]
    pub fn damaged(&self, stored: &SavedSpaces) -> Vec<(std::path::PathBuf, crate::Error)> {
        let (Some(copies), Some(wanted)) = (&self.copies, &stored.lists_digest) else {
            return Vec::new();
        };
        let check = |copy: &PrivateFile| {
            copy.check(|_| {
                read_either(copies, wanted)?;
                read(copy, wanted, REMEDY).map(drop)
            })
        };
        copies.iter().filter_map(check).collect()
    }
}

fn digest_of(lists: &SpaceLists) -> String {
    with_encoding(lists, digest).to_string()
}

fn read_either([file, copy]: &[PrivateFile; 2], wanted: &str) -> Result<SpaceLists> {
    read(file, wanted, REMEDY_FOR_BOTH).or_else(|error| read(copy, wanted, REMEDY).or(Err(error)))
}

fn read(file: &PrivateFile, wanted: &str, remedy: &str) -> Result<SpaceLists> {
    let all: Vec<SpaceLists> = file.read_json(remedy)?;
    let found = all.into_iter().find(|lists| digest_of(lists) == wanted);
    found.ok_or_else(|| file.damaged("it is missing or outdated", remedy))
}
