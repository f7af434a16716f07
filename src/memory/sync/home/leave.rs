//! Leaves the personal cluster, or a shared memory.

use super::handle::Home;
use crate::error::{Error, Result};
use crate::sync::remotes::{Link, Location, Remotes};
use crate::sync::sharing::{Listed, PERSONAL};

/// The result of [`Home::leave`].
#[derive(Debug)]
#[non_exhaustive]
pub struct LeftCluster {
    /// The remotes that stay with the old cluster.
    pub former_remotes: Vec<Location>,
    /// Whether a join had limited the store to some spaces, which no longer applies.
    pub was_limited: bool,
}

impl Home {
    /// Disconnects this machine from the user's other ones. Keeps its patterns and shared memories.
    pub fn leave(&self) -> Result<LeftCluster> {
        self.connect_for_membership()?;
        let cluster = self.store().cluster();
        let leave = |remotes: &Remotes| remotes.change_cluster(None, || Ok(cluster.leave()?));
        let ((), former_remotes) = self.change_cluster(leave)?;

        let was_limited = cluster.saved_spaces()?.chosen.is_some();
        if was_limited {
            cluster.choose_spaces(None)?;
        }
        Ok(LeftCluster {
            former_remotes,
            was_limited,
        })
    }

    /// Detaches a shared memory on all of the user's machines, and deletes its files on this one.
    /// Returns the memory, and its links to personal remotes, which keep an encrypted copy.
    pub fn leave_shared<E: From<Error>>(
        &self,
        name: &str,
        confirm: impl FnOnce(&Listed) -> Result<(), E>,
    ) -> Result<(Listed, Vec<Link>), E> {
        // The memory is not opened, so that a damaged one can be left too.
        let missing = || Error::from(format!("no shared memory named \"{name}\""));
        let memory = self.memories().find(name)?.ok_or_else(missing)?;
        confirm(&memory)?;

        let mut copies = self.remotes().links().unwrap_or_default();
        copies.retain(|link| link.memory_id() == memory.id && !link.is_own());
        self.memories().leave(&memory)?;
        Ok((memory, copies))
    }

    /// Runs `change`, which moves the store to another cluster. Returns the remotes left behind.
    pub(super) fn change_cluster<T>(
        &self,
        change: impl FnOnce(&Remotes) -> Result<T>,
    ) -> Result<(T, Vec<Location>)> {
        let remotes = self.remotes();
        let before = remotes.of_memory(PERSONAL)?;
        let result = change(&remotes)?;
        self.publish_lists();

        let mut former = Vec::new();
        for remote in before {
            if remotes.find(PERSONAL, &remote.location)?.is_none() {
                former.push(remote.location);
            }
        }
        Ok((result, former))
    }
}
