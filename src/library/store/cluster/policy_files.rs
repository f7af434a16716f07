//! The two copies of the spaces that a store shares, and of the peers that may have them.
//!
//! The default [`Policy`] shares everything, so a file that is missing or outdated must not decide
//! it. The files of the spaces and of the peers both hold a numbered copy, and the newer copy
//! restores the other file. The content of a file without a copy counts as it is.

use serde::{Deserialize, Serialize};

use crate::directory::PrivateFile;
use crate::error::Result;
use crate::process::Admission;
use crate::spaces::SavedSpaces;

/// The spaces that the node shares, and the peers that may have them.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Policy {
    /// The number of changes so far.
    pub revision: u64,
    pub admission: Admission,
    pub spaces: SavedSpaces,
}

impl Policy {
    /// Returns the newest of `copies`, or the default if there is none.
    pub fn newest(copies: [Option<&Self>; 2]) -> Self {
        let copies = copies.into_iter().flatten();
        copies
            .max_by_key(|copy| copy.revision)
            .cloned()
            .unwrap_or_default()
    }

    /// Returns the policy with these values, under a new revision if they have changed.
    #[must_use]
    pub fn with(&self, admission: Admission, spaces: SavedSpaces) -> Self {
        let has_changed = self.admission != admission || self.spaces != spaces;
        Self {
            revision: self.revision.saturating_add(has_changed.into()),
            admission,
            spaces,
        }
    }
}

/// The content of one of the two files.
#[derive(Serialize, Deserialize)]
pub struct WithPolicy<T> {
    #[serde(flatten)]
    pub content: T,
    pub policy: Option<Policy>,
}

/// A missing file has the oldest policy.
impl<T: Default> Default for WithPolicy<T> {
    fn default() -> Self {
        Self {
            content: T::default(),
            policy: Some(Policy::default()),
        }
    }
}

impl WithPolicy<SavedSpaces> {
    pub fn read(file: &PrivateFile) -> Result<Self> {
        file.read_json(
            "delete it; unless peers.json has a copy, all spaces are then replicated until you \
             add or pause spaces again",
        )
    }

    /// Returns the spaces that apply, given the copy in the `other` file.
    pub fn spaces(&self, other: Option<&Policy>) -> SavedSpaces {
        let mut spaces = self.content.clone();
        match (&self.policy, other) {
            (Some(own), Some(other)) if other.revision > own.revision => {
                spaces.clone_from(&other.spaces);
            }
            // Resuming a space rewrites both files, so the pauses in the other copy still hold.
            (None, Some(other)) => spaces.paused.extend(other.spaces.paused.iter().cloned()),
            _ => {}
        }
        spaces.upgraded()
    }
}

/// A build without the network has no peers, but obeys the limits of the other programs.
#[cfg(not(feature = "net"))]
mod without_network {
    use serde::de::IgnoredAny;

    use super::super::Cluster;
    use super::super::lists_file::ListsFile;
    use super::{Policy, PrivateFile, Result, SavedSpaces, WithPolicy};
    use crate::keys::PEERS;
    use crate::spaces::SPACES_FILE;

    impl Cluster<'_> {
        pub(crate) fn saved_spaces(&self) -> Result<SavedSpaces> {
            let lists = ListsFile::of(self.store.access().folder().as_deref());
            let spaces = WithPolicy::read(&self.file(SPACES_FILE))?;
            lists.attach(spaces.spaces(self.copy_among_peers().as_ref()))
        }

        /// Changes the added and paused spaces.
        pub(crate) fn change_spaces(&self, change: impl FnOnce(&mut SavedSpaces)) -> Result<()> {
            let file = self.file(SPACES_FILE);
            let old = WithPolicy::read(&file)?;
            let other = self.copy_among_peers();
            let mut content = old.spaces(other.as_ref());
            change(&mut content);

            let newest = Policy::newest([other.as_ref(), old.policy.as_ref()]);
            let policy = Some(newest.with(newest.admission, content.clone()));
            Ok(file.write_json(&WithPolicy { content, policy })?)
        }

        fn copy_among_peers(&self) -> Option<Policy> {
            let peers: WithPolicy<IgnoredAny> = self.file(PEERS).read_json("").ok()?;
            peers.policy
        }

        fn file(&self, name: &str) -> PrivateFile {
            match (self.store.access().folder(), self.store.local()) {
                (None, Some(local)) if name == SPACES_FILE => local.spaces_in_memory.clone(),
                (directory, _) => PrivateFile::new(directory.map(|path| path.join(name))),
            }
        }
    }
}
