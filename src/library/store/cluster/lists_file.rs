//! Keeps a store's lists of spaces in a file of their own.
//!
//! A list can name every tenant and rarely changes, whereas the files that hold the rest of
//! [`SavedSpaces`] are rewritten for each added space and each new peer. Those files therefore have
//! only the revision of the lists, and an empty list. If the lists are lost or outdated, that empty
//! list applies, so nothing leaves the machine by accident.

use std::path::Path;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

use crate::directory::PrivateFile;
use crate::spaces::{SavedSpaces, SpaceLists};
use crate::writer::{ErrorKind, Result};

const NAME: &str = "lists.json";
const REMEDY: &str = "only added spaces are replicated until you name the spaces again, or run \
                      `consilience serve --lift-limits`";

#[derive(Default, Serialize, Deserialize)]
struct Content {
    /// The number of changes so far.
    revision: u64,
    #[serde(flatten)]
    lists: SpaceLists,
}

/// The file with the lists of one store.
#[derive(Clone)]
pub struct ListsFile {
    /// `None` for an in-memory store, whose lists stay in its [`SavedSpaces`].
    file: Option<PrivateFile>,
    /// The lists that were last saved, which need not be read to see that they are unchanged.
    #[cfg_attr(not(feature = "net"), expect(dead_code))]
    saved: Arc<Mutex<Option<Content>>>,
}

impl ListsFile {
    pub fn of(directory: Option<&Path>) -> Self {
        Self {
            file: directory.map(|directory| PrivateFile::new(Some(directory.join(NAME)))),
            saved: Arc::default(),
        }
    }

    /// Completes `stored` with the lists to which it refers.
    pub fn attach(&self, mut stored: SavedSpaces) -> Result<SavedSpaces> {
        if let (Some(file), Some(revision)) = (&self.file, stored.lists_revision.take()) {
            stored.set_lists(read_or_empty(file, revision)?);
        }
        Ok(stored)
    }

    /// Saves the lists of `spaces` if they have changed, and returns the rest, which refers to
    /// them. `current` is the revision to which the stored spaces refer.
    #[cfg(feature = "net")]
    pub fn detach(&self, spaces: &SavedSpaces, current: Option<u64>) -> Result<SavedSpaces> {
        let lists = spaces.lists();
        let has_lists = lists != SpaceLists::default();
        let mut rest = spaces.clone();
        let Some(file) = self
            .file
            .as_ref()
            .filter(|_| has_lists || current.is_some())
        else {
            return Ok(rest);
        };

        let mut saved = crate::writer::lock(&self.saved);
        let is_unchanged = match (saved.take(), current) {
            (Some(saved), Some(current)) if saved.revision == current => saved.lists == lists,
            (_, Some(current)) => read_or_empty(file, current)? == lists,
            (_, None) => false,
        };
        let mut content = Content {
            revision: current.unwrap_or(0),
            lists,
        };
        if !is_unchanged {
            let in_file = read(file, 0).map_or(0, |content| content.revision);
            content.revision = content.revision.max(in_file).saturating_add(1);
            file.write_json(&content)?;
        }

        if has_lists {
            rest.set_lists(empty_list());
            rest.lists_revision = Some(content.revision);
        }
        *saved = Some(content);
        Ok(rest)
    }

    /// Returns the path and the problem if the lists to which `stored` refers are unusable.
    #[cfg(feature = "net")]
    pub fn check(&self, stored: &SavedSpaces) -> Option<(std::path::PathBuf, crate::Error)> {
        let file = self.file.as_ref()?;
        let error = read(file, stored.lists_revision?).err()?;
        (error.kind() == ErrorKind::Damaged).then(|| (file.path().into(), error))
    }
}

/// Accepts a later revision too, because the file is written before those that refer to it.
fn read(file: &PrivateFile, revision: u64) -> Result<Content> {
    let content: Content = file.read_json(REMEDY)?;
    if content.revision < revision {
        return Err(file.damaged("it is missing or outdated", REMEDY));
    }
    Ok(content)
}

fn read_or_empty(file: &PrivateFile, revision: u64) -> Result<SpaceLists> {
    match read(file, revision) {
        Err(error) if error.kind() == ErrorKind::Damaged => Ok(empty_list()),
        result => Ok(result?.lists),
    }
}

fn empty_list() -> SpaceLists {
    SpaceLists {
        chosen: Some(Vec::new()),
        named: None,
    }
}
