//! Finds the spaces and patterns of an input that the store has erased or dropped since.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Key, PatternId, SpaceName};
use consilience_crdt::replica::{ALL_PATTERNS, Stored};

use super::{Dumps, Unit};
use crate::erasure::{ErasedSpaces, Erasure};
use crate::process::Call;
use crate::tombstone::{ErasedHeader, space_of};
use crate::transfer::parse::Dump;
use crate::writer::{ErrorKind, Result};

/// The way in which a whole space was deleted after it was dumped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Deletion {
    /// It was erased on all nodes.
    Erased,
    /// It was dropped from this node, or is being dropped.
    Dropped,
}

/// What has been erased from a space since it was dumped, other than the whole space.
#[derive(Default)]
pub(super) struct ErasedSince {
    /// The patterns of the dump that a request names.
    pub patterns: BTreeSet<PatternId>,
    /// Whether a request names no pattern.
    pub has_unnamed: bool,
}

impl Dumps<'_> {
    /// The erasure requests that are in force.
    pub(super) fn requests(&self) -> Result<&[Erasure]> {
        if let Some(requests) = self.requests.get() {
            return Ok(requests);
        }
        let requests = self.store.erasures()?;
        Ok(self.requests.get_or_init(|| requests))
    }

    /// Finds the erasures whose events a dump lacks. Reads its ids if any of them names patterns.
    pub(super) fn erased_since(&self, dump: &Dump) -> Result<ErasedSince> {
        let mut erased = ErasedSince::default();
        let Ok(from) = SpaceName::new(&dump.from) else {
            return Ok(erased);
        };

        let mut keys = BTreeSet::<Key>::new();
        for request in self.requests()? {
            if request.has_events_after(&from, &dump.versions) && !request.covers_whole(&from) {
                erased.has_unnamed |= request.is_anonymous_in(&from);
                keys.extend(request.keys.iter().filter(|key| **key != ALL_PATTERNS));
            }
        }
        if !keys.is_empty() {
            for (at, _) in dump.patterns.values() {
                let id = self.spool.get::<Stored>(*at)?.pattern;
                if keys.contains(&key(&dump.from, &id)) {
                    erased.patterns.insert(id);
                }
            }
        }
        Ok(erased)
    }

    /// Returns the spaces that were dropped from the store, or erased after they were dumped. An
    /// erased space has its name in the input.
    pub fn deleted_spaces(&self) -> Result<BTreeMap<SpaceName, Deletion>> {
        let requests = self.requests()?;
        let mut deleted = BTreeMap::new();
        for unit in &self.units {
            let to = &unit.dump.loaded.space;
            if to.is_internal() {
                continue;
            }
            if self.store.check_not_dropping(to).is_err() {
                deleted.insert(to.clone(), Deletion::Dropped);
            } else if let Ok(from) = SpaceName::new(&unit.dump.from)
                && self.is_erased_since(&from, unit, requests)?
            {
                deleted.insert(from, Deletion::Erased);
            }
        }
        Ok(deleted)
    }

    /// A request also reaches the nodes that do not have the space, but it expires. The marker
    /// lasts, but an old erasure may have left none.
    fn is_erased_since(&self, name: &SpaceName, unit: &Unit, requests: &[Erasure]) -> Result<bool> {
        let hidden = space_of(name);
        for (part, dump) in [name, &hidden].into_iter().zip(unit.dumps()) {
            let is_later = |request: &Erasure| request.erases_after(name, part, &dump.versions);
            if requests.iter().any(is_later) {
                return Ok(true);
            }
        }

        let header = match self
            .store
            .handle_of(name.clone())
            .tombstone(ErasedHeader::ID)
        {
            // A load is also the way to repair a damaged store.
            Err(error) if error.kind() == ErrorKind::Damaged || error.is_about_a_drop() => None,
            header => header?,
        };
        let Some(header) =
            header.filter(|each| ErasedHeader::read(Some(each)).erased_at().is_some())
        else {
            return Ok(false);
        };
        let Some(Dump { versions, .. }) = &unit.tombstones else {
            // Any request that is left precedes the dump.
            return Ok(!ErasedSpaces::of(requests).contains_whole(name));
        };

        // Only a page of states has the dots, which tell whether the dump knows of the erasure.
        let first = key(hidden.as_str(), &header.id);
        let (states, _) = self.store.call(&Call::states(hidden, first))?;
        let mut states = states.iter().take_while(|state| state.pattern == header.id);
        Ok(states.any(|state| ErasedHeader::has_erasure_after(&state.entries, versions)))
    }
}
