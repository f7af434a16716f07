//! Keeps the local copy of a list and the replicated one in step.
//!
//! The local copy is a file, which outlives a change of the personal cluster key, and serves a
//! store that has no cluster. Changes are serialized between processes by the file's lock.

use std::collections::BTreeMap;
use std::path::Path;

use consilience::Store;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::list::ReplicatedList;
use crate::error::Result;
use crate::support::state_files::StateFile;

/// A list that is the same on all of the user's machines. Each `directory` is the personal store's.
pub trait Mirrored: Clone + PartialEq + Default + Serialize + DeserializeOwned {
    type Entry: PartialEq + Serialize + DeserializeOwned;
    /// Whether the replicated copy lacks nothing, so that it can replace a damaged file.
    const IS_FULLY_REPLICATED: bool;

    /// Returns this machine's copy.
    fn file(directory: &Path) -> StateFile<Self>;
    /// Returns the entries that replicate, by id.
    fn for_others(&self) -> BTreeMap<String, Self::Entry>;
    /// Returns the merge of this list and some versions of entries.
    fn merged(&self, versions: Vec<(&str, &Self::Entry)>) -> Self;

    /// Reads this machine's copy. Never waits for a lock.
    fn read_local(directory: &Path) -> Result<Self> {
        Self::file(directory).read()
    }

    /// Returns the merge of both copies, and updates a copy that is behind.
    fn read(personal: &Store, directory: &Path) -> Result<Self> {
        Self::file(directory).remove_leftovers();
        let replicated = ReplicatedList::read(personal, directory)?;
        let (local, is_intact) = local_copy::<Self>(directory, replicated.as_ref())?;
        let merged = merge(&local, replicated.as_ref());

        let is_published = replicated.is_none_or(|list| list.contains(&merged.for_others()));
        let is_current = is_intact && is_published && merged == local;
        if !is_current && let Err(error) = Self::update(personal, directory, |_| Ok(())) {
            // The store may be read-only, or its disk full. The next read tries again.
            tracing::debug!(%error, "cannot update {}", Self::file(directory).path().display());
        }
        Ok(merged)
    }

    /// Changes both copies. Nothing is written if `change` fails.
    fn update<R>(
        personal: &Store,
        directory: &Path,
        change: impl FnOnce(&mut Self) -> Result<R>,
    ) -> Result<R> {
        let file = Self::file(directory);
        let _lock = file.lock()?;
        let replicated = ReplicatedList::read(personal, directory)?;
        let (local, is_intact) = local_copy::<Self>(directory, replicated.as_ref())?;
        let mut list = merge(&local, replicated.as_ref());
        let result = change(&mut list)?;

        // Read again, because `change` may have replaced the cluster key.
        let replicated = ReplicatedList::read(personal, directory)?;
        let list = merge(&list, replicated.as_ref());
        if !is_intact || list != local {
            file.write(&list)?;
        }
        if let Some(replicated) = replicated {
            replicated.publish(&list.for_others())?;
        }
        Ok(result)
    }
}

/// Returns the content of the file, and whether the file is intact.
fn local_copy<L: Mirrored>(
    directory: &Path,
    replicated: Option<&ReplicatedList<L::Entry>>,
) -> Result<(L, bool)> {
    match (L::read_local(directory), replicated) {
        (Err(_), Some(list)) if L::IS_FULLY_REPLICATED && !list.is_empty() => {
            // Merging an older copy is harmless, and the file may have unpublished entries.
            Ok((
                L::file(directory).read_unchecked().unwrap_or_default(),
                false,
            ))
        }
        (local, _) => Ok((local?, true)),
    }
}

fn merge<L: Mirrored>(list: &L, replicated: Option<&ReplicatedList<L::Entry>>) -> L {
    let versions = replicated.into_iter().flat_map(ReplicatedList::versions);
    list.merged(versions.collect())
}
