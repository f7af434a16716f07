//! The calls of a [`Tenant`] that delete episodes, beliefs, or all of it.
//!
//! A call on a belief takes all of its patterns. Each call fails unless its effect can reach the
//! other nodes.

use std::time::Duration;

use consilience_crdt::model::{EpisodeId, PatternId};

use super::Tenant;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::process::{ErasedNode, NetworkCall};
use crate::store::Space;

/// Whom the trash names as the author of a removal.
const REMOVED_BY: &str = "the server";

/// # Deleting
///
/// These calls fail with [`ErrorReason::DeletedOnlyHere`] if they have applied on this node, but
/// may not reach the others. That happens if this node is in a cluster and does not replicate the
/// tenant, or if its log is damaged. With [`ErrorReason::SpaceDropped`], nothing has changed. In
/// both cases, **repeat the call on a healthy node that has the tenant.** Repeating is safe.
///
/// An `id` is that of a belief or of any of its [patterns](crate::BeliefSummary::patterns), also
/// after its removal. An unknown one fails with [`ErrorKind::NotFound`]. While patterns of the
/// tenant are lost, a call takes the others, and then fails with [`ErrorKind::Damaged`].
impl Tenant {
    /// [Retracts](crate::Maintenance::retract_episodes) deleted episodes from all beliefs, on all
    /// nodes and **for good.** Skips the ids that nothing can cite, such as those above 256 bytes.
    /// Never returns `Ok(false)`.
    pub fn forget<E: AsRef<str>>(&self, episodes: impl IntoIterator<Item = E>) -> Result<bool> {
        self.delete(|space| {
            let maintenance = space.store.maintenance();
            maintenance.retract_episodes(&space.name, citable(episodes))
        })
    }

    /// Like [`forget`](Self::forget), and [erases](crate::Maintenance::erase_episodes) the episodes
    /// from the disks of all nodes. Waits up to `timeout` for the connected nodes, and returns all
    /// known ones. The episodes are gone once every node [is done](ErasedNode::is_done).
    pub fn erase_episodes<E: AsRef<str>>(
        &self,
        episodes: impl IntoIterator<Item = E>,
        timeout: Duration,
    ) -> Result<Vec<ErasedNode>> {
        self.delete(|space| {
            // A server names all episodes of a person, whether or not any belief cites them.
            let (nodes, _) = space.erase_episodes(citable(episodes).collect(), timeout)?;
            Ok(nodes)
        })
    }

    /// Removes a belief on all nodes, [until it has more new episodes than old
    /// ones](crate::Feed::report). [`restore`](Self::restore) undoes that for 90 days.
    pub fn remove(&self, id: &str) -> Result<()> {
        self.delete(|space| {
            let patterns = self.patterns_of(id)?;
            space.trash().put(patterns, REMOVED_BY)?;
            space.check_removals_leave()?;
            space.check_deletion_complete()
        })
    }

    /// Removes a belief on all nodes, and keeps its meaning from returning, whatever episodes
    /// arrive. [`restore`](Self::restore) undoes that, but not the loss of the text: see
    /// [`Trash::remove_forever`](crate::Trash::remove_forever).
    pub fn remove_forever(&self, id: &str) -> Result<()> {
        self.delete(|space| {
            space.trash().remove_forever(self.patterns_of(id)?)?;
            space.check_removals_leave()?;
            space.check_deletion_complete()
        })
    }

    /// Undoes the removal of a belief on all nodes. Does nothing to a belief that is listed, and
    /// fails with [`ErrorKind::NotFound`] if nothing of it is left to restore.
    pub fn restore(&self, id: &str) -> Result<()> {
        self.delete(|space| {
            let is_listed = || Result::<_>::Ok(self.caches.space.summaries()?.get(id).is_some());
            let patterns = self.patterns_of(id)?;
            // A belief that has returned by itself keeps its tombstone, with the old episodes.
            if !is_listed()? {
                for pattern in patterns {
                    space.trash().restore(pattern)?;
                }
            }
            if !is_listed()? {
                return Err(self.no_belief(id));
            }
            space.check_removals_leave()
        })
    }

    /// [Erases](Space::erase) a belief from the disks of all nodes. Its episodes form no belief
    /// again, but others can. Waits and reports like [`erase_episodes`](Self::erase_episodes).
    pub fn erase(&self, id: &str, timeout: Duration) -> Result<Vec<ErasedNode>> {
        self.delete(|space| {
            let nodes = match self.patterns_of(id) {
                Err(error)
                    if error.kind() == ErrorKind::NotFound && space.inspect().has_traces(id)? =>
                {
                    space.erase_any([id], timeout)?
                }
                patterns => space.erase_any(patterns?, timeout)?,
            };
            space.check_deletion_complete()?;
            Ok(nodes)
        })
    }

    /// [Erases all that the tenant has held](crate::Maintenance::erase_space) from the disks of all
    /// nodes. Waits and reports like [`erase_episodes`](Self::erase_episodes). Repeat the call
    /// until every node is done.
    ///
    /// Fails with [`ErrorKind::NotFound`] if the tenant has never held anything on this node.
    pub fn erase_all(&self, timeout: Duration) -> Result<Vec<ErasedNode>> {
        self.delete(|space| space.store.maintenance().erase_space(&space.name, timeout))
    }

    /// Runs a deletion, and fails if it stays on this node.
    fn delete<T>(&self, delete: impl FnOnce(&Space) -> Result<T>) -> Result<T> {
        let Space { store, name, .. } = &self.caches.space;
        self.write(|| {
            let result = delete(&store.handle_of(name.clone()));
            if !matches!(&result, Err(error) if error.reason() != Some(ErrorReason::DeletedOnlyHere)) {
                self.caches.feed.discard_cache();
            }
            let done = result?;

            if store.network(&NetworkCall::keeps_local(name.clone()))? {
                let why =
                    "it does not replicate the tenant, so repeat the deletion on one that does";
                return Err(Error::deleted_only_here(ErrorKind::NotConnected, why));
            }
            Ok(done)
        })
    }

    /// Returns the readable patterns of a current or removed belief. Fails if this node is not
    /// ready.
    fn patterns_of(&self, id: &str) -> Result<Vec<PatternId>> {
        match self.caches.feed.complete() {
            // A lost pattern must not keep a wrong belief from being removed.
            Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
            _ => {}
        }
        let patterns = self.caches.space.belief_patterns(id)?;
        if patterns.is_empty() {
            return Err(self.no_belief(id));
        }
        Ok(patterns)
    }

    fn no_belief(&self, id: &str) -> Error {
        let message = format!("tenant \"{}\" has no belief \"{id}\"", self.name());
        Error::new(ErrorKind::NotFound, message)
    }
}

/// Leaves out the ids that no pattern can cite.
fn citable<E: AsRef<str>>(ids: impl IntoIterator<Item = E>) -> impl Iterator<Item = EpisodeId> {
    ids.into_iter().flat_map(|id| EpisodeId::new(id.as_ref()))
}
