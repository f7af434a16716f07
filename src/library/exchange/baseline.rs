//! What the last exchange has left behind, so that the next one can skip the spaces in which
//! nothing has changed on either side.
//!
//! A space is **settled** if its exchange has ended without a problem. The baseline has the files
//! that were in the folder *after* that exchange. A file that vanishes again, as it does when a push
//! to git fails, therefore counts as a change.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Instant;

use consilience_crdt::model::SpaceName;

use super::folder::{Folder, Listing, Name, Scan, SharedFile, Writer};
use super::outcome::Exchanged;
use crate::erasure;
use crate::store::Versions;

/// The spaces that an exchange visits.
pub enum Scope {
    All,
    /// These application spaces and their tombstones, but not the settings.
    Only(BTreeSet<SpaceName>),
}

impl Scope {
    /// Whether the application space `space` is visited.
    pub fn contains(&self, space: &SpaceName) -> bool {
        match self {
            Self::All => true,
            Self::Only(spaces) => spaces.contains(space),
        }
    }

    /// Whether the files with this name in their headers are visited.
    pub fn covers(&self, name: &Name) -> bool {
        match self {
            Self::All => true,
            Self::Only(spaces) => spaces.contains(&name.space) && !name.is_settings(),
        }
    }
}

/// The result of an exchange of one space that had no problem.
pub struct Settled {
    versions: Versions,
    files: Listing,
}

impl Settled {
    pub fn new(versions: Versions, files: &[Arc<SharedFile>]) -> Self {
        let mut files: Listing = files.iter().map(|file| file.listing_entry()).collect();
        files.sort();
        Self { versions, files }
    }

    /// `files` must be in the order of their names.
    fn has_files(&self, files: &[Arc<SharedFile>]) -> bool {
        let files = files.iter().map(|file| file.listing_entry());
        files.eq(self.files.iter().cloned())
    }
}

pub struct Baseline {
    /// When all spaces were last exchanged.
    pub began: Instant,
    /// This node's pseudonym and incarnations at that time.
    identity: (String, Writer),
    /// The files under other keys, which only an exchange of all spaces may delete.
    other_files: Vec<OsString>,
    settled: BTreeMap<Name, Settled>,
    unsettled: BTreeSet<SpaceName>,
}

impl Baseline {
    /// Begins a baseline for an exchange of all spaces.
    pub fn new(folder: &Folder, scan: &Scan) -> Self {
        Self {
            began: Instant::now(),
            identity: (folder.node.clone(), folder.own.clone()),
            other_files: scan.other_names().cloned().collect(),
            settled: BTreeMap::new(),
            unsettled: BTreeSet::new(),
        }
    }

    /// Whether `folder` still writes under the identity that it had.
    pub fn has_identity_of(&self, folder: &Folder) -> bool {
        (&self.identity.0, &self.identity.1) == (&folder.node, &folder.own)
    }

    /// Chooses the spaces of the next exchange, given those that have `changed` in the store, and
    /// forgets their results.
    pub fn next_scope(&mut self, mut changed: BTreeSet<SpaceName>, scan: &Scan) -> Scope {
        let is_global = |space| changed.contains(&space);
        if is_global(erasure::space())
            || is_global(SpaceName::settings())
            || !scan.other_names().eq(&self.other_files)
        {
            return Scope::All;
        }

        let settled = self.settled.iter();
        let differing = settled.filter(|(name, settled)| !settled.has_files(scan.files_of(name)));
        let unknown = scan.by_space.keys();
        let unknown = unknown.filter(|name| !self.settled.contains_key(name));
        for name in differing.map(|(name, _)| name).chain(unknown) {
            if name.is_settings() {
                return Scope::All;
            }
            changed.insert(name.space.clone());
        }
        changed.append(&mut self.unsettled);

        let scope = Scope::Only(changed);
        self.settled.retain(|name, _| !scope.covers(name));
        scope
    }

    /// Adds the settled spaces to `outcome`, as if they had been exchanged again.
    pub fn add_to(&self, outcome: &mut Exchanged) {
        for (name, Settled { versions, files }) in &self.settled {
            let space = name.local_name().clone();
            outcome.versions.insert(space, versions.clone());
            outcome.files += files.len();
            outcome.bytes += files.iter().map(|(_, size, _)| size).sum::<u64>();
        }
    }

    /// Records the result of exchanging a space, which is `None` unless the space is settled.
    pub fn record(&mut self, name: Name, result: Option<Settled>) {
        match result {
            Some(settled) => _ = self.settled.insert(name, settled),
            None => _ = self.unsettled.insert(name.space),
        }
    }
}
