//! Which spaces are fenced or dropped, along with their companions. `drops.rs` defines these terms.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::VersionRow;
use serde::{Deserialize, Serialize};

use crate::erasure;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::tombstone::space_of;

/// The events of a space and of its tombstone space. Sent to peers.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct SpaceVersions {
    pub patterns: Vec<VersionRow>,
    pub tombstones: Vec<VersionRow>,
}

/// The spaces that are being dropped, and those that have been dropped.
#[derive(Default)]
pub struct Restrictions {
    pub fenced: SpaceSet,
    /// The events that each fenced space had when its drop last began.
    pub fenced_versions: BTreeMap<SpaceName, SpaceVersions>,
    pub dropped: SpaceSet,
}

/// A set of application spaces that also recognizes the names of their companions.
#[derive(Default)]
pub struct SpaceSet {
    pub names: BTreeSet<SpaceName>,
    by_tombstone_space: BTreeMap<SpaceName, SpaceName>,
}

impl SpaceSet {
    /// Returns whether `name` is new.
    pub fn insert(&mut self, name: &SpaceName) -> bool {
        let is_new = self.names.insert(name.clone());
        if is_new {
            self.by_tombstone_space.insert(space_of(name), name.clone());
        }
        is_new
    }

    /// Returns whether `name` was in the set.
    pub fn remove(&mut self, name: &SpaceName) -> bool {
        self.by_tombstone_space.remove(&space_of(name));
        self.names.remove(name)
    }

    /// The member that is `name`, or that has `name` as a companion.
    pub fn owner_of(&self, name: &SpaceName) -> Option<&SpaceName> {
        match name.feed_target() {
            Some(target) => self.names.get(target),
            None => self.names.get(name).or(self.by_tombstone_space.get(name)),
        }
    }
}

impl Restrictions {
    /// Fails if `name` is a dropped space, or a companion of one.
    pub fn check_not_dropped(&self, name: &SpaceName) -> Result<()> {
        let Some(owner) = self.dropped.owner_of(name) else {
            return Ok(());
        };
        let message =
            format!("space \"{owner}\" was dropped from this node: add it again to use it here");
        Err(Error::new(ErrorKind::Closed, message).with_reason(ErrorReason::SpaceDropped))
    }

    /// Fails if `name` is a fenced space, or a companion of one.
    pub fn check_not_fenced(&self, name: &SpaceName) -> Result<()> {
        let Some(owner) = self.fenced.owner_of(name) else {
            return Ok(());
        };
        let message =
            format!("space \"{owner}\" is being dropped from this node, and accepts no writes");
        Err(Error::new(ErrorKind::Busy, message).with_reason(ErrorReason::SpaceDropping))
    }

    /// Cancels all drops in progress.
    pub fn lift_fences(&mut self) {
        self.fenced = SpaceSet::default();
        self.fenced_versions.clear();
    }
}

/// Converts the error for a dropped space to `None`, for loops over spaces that can race with a
/// drop.
pub fn unless_dropped<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.reason() == Some(ErrorReason::SpaceDropped) => Ok(None),
        result => result.map(Some),
    }
}

/// The hidden local space whose damage flag says that any space may have lost its newest writes, or
/// may be missing. It has no patterns. The flag ends with a whole sync, or the load of a backup.
pub fn unknown_spaces() -> SpaceName {
    static NAME: LazyLock<SpaceName> =
        LazyLock::new(|| space_of(&SpaceName::new(".feed/lost").expect("the name is short")));
    NAME.clone()
}

/// Whether only other nodes can restore a space.
pub fn is_shared(space: &SpaceName) -> bool {
    !space.is_local()
        || space.is_of_removed()
        || space.is_membership_space() && *space != erasure::space()
        || *space == unknown_spaces()
}

/// The space of `drops/awaited.rs`. The tombstone space of a local space is hidden.
pub fn awaited_space() -> Result<SpaceName> {
    Ok(space_of(&SpaceName::new(".feed/awaited")?))
}
