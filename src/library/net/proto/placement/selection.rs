//! Which spaces this node replicates: its configuration, and the changes made at run time.

use std::collections::BTreeSet;

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::encode;

use crate::net::proto::wire::{SpaceSet, hash64, space_key};
use crate::spaces::{Channel, SavedSpaces};
use crate::tombstone;

/// The spaces that [`SavedSpaces`] allows for peers, minus the dropped ones, indexed for lookups.
///
/// Without configured spaces, the store's saved choice applies, within the limits of the last
/// server. Unlike a configuration or those limits, that choice always includes the settings space.
pub struct SpaceSelection {
    /// `None` for the saved choice.
    configured: Option<Vec<SpaceName>>,
    overrides: SavedSpaces,
    dropped: BTreeSet<SpaceName>,
    /// The selected spaces or, if all spaces are configured, the excluded ones.
    listed: Vec<SpaceName>,
    /// The spaces in `listed`, and their tombstone spaces.
    lookup: BTreeSet<SpaceName>,
}

impl SpaceSelection {
    pub fn new(configured: Option<Vec<SpaceName>>, overrides: SavedSpaces) -> Self {
        let mut selection = Self {
            configured,
            overrides,
            dropped: BTreeSet::new(),
            listed: Vec::new(),
            lookup: BTreeSet::new(),
        };
        selection.rebuild();
        selection
    }

    /// Whether `space` is a selected application space, or holds the tombstones of one.
    pub fn contains(&self, space: &SpaceName) -> bool {
        if space.is_local() && !space.is_of_removed() {
            return false;
        }
        self.lookup.contains(space) == self.limit().is_some()
    }

    /// Whether the configuration or a later change names `space`, to select or to exclude it.
    pub fn names(&self, space: &SpaceName) -> bool {
        self.lookup.contains(space)
            || self.overrides.paused.contains(space)
            || self.dropped.contains(space)
    }

    /// The selected spaces. `None` if every space is selected unless it is paused or dropped.
    pub fn filter(&self) -> Option<&[SpaceName]> {
        self.limit().is_some().then_some(&self.listed)
    }

    /// Whether every space is selected, without exception.
    pub fn is_everything(&self) -> bool {
        self.limit().is_none() && self.listed.is_empty()
    }

    /// Whether all spaces are selected, except for few compared to the number that is `offered`.
    /// Receiving the exceptions then costs less than pulling the others.
    pub fn is_nearly_everything(&self, offered: usize) -> bool {
        // An application space is usually offered together with its tombstones.
        self.limit().is_none() && 2 * self.listed.len() <= offered
    }

    /// The value for [`NodeInfo::spaces`](crate::net::proto::wire::NodeInfo::spaces).
    pub fn group(&self) -> u64 {
        let listed: BTreeSet<_> = self.listed.iter().cloned().chain(self.settings()).collect();
        if self.is_everything() {
            0
        } else if self.limit().is_some() {
            hash64(&encode(&listed))
        } else {
            hash64(&encode(&("except", listed)))
        }
    }

    /// The selection as a set of keys.
    pub fn to_set(&self) -> SpaceSet {
        let shared = self.listed.iter().filter(|space| !space.is_local());
        let settings = self.settings();
        let keys = settings.iter().chain(shared).map(space_key).collect();
        if self.limit().is_some() {
            SpaceSet::Only(keys)
        } else {
            SpaceSet::AllExcept(keys)
        }
    }

    pub fn overrides(&self) -> &SavedSpaces {
        &self.overrides
    }

    pub fn set_overrides(&mut self, overrides: SavedSpaces) {
        self.overrides = overrides;
        self.rebuild();
    }

    /// Returns a copy of the overrides in which `space` is added and not paused.
    pub fn with_added(&self, space: &SpaceName) -> SavedSpaces {
        let mut overrides = self.without_override(space);
        overrides.added.insert(space.clone());
        overrides
    }

    /// Returns a copy of the overrides in which `space` is paused.
    pub fn with_paused(&self, space: &SpaceName) -> SavedSpaces {
        let mut overrides = self.without_override(space);
        overrides.paused.insert(space.clone());
        overrides
    }

    /// The overrides of all spaces other than `space`.
    pub fn without_override(&self, space: &SpaceName) -> SavedSpaces {
        let mut overrides = self.overrides.clone();
        overrides.added.remove(space);
        overrides.paused.remove(space);
        overrides
    }

    pub fn dropped(&self) -> &BTreeSet<SpaceName> {
        &self.dropped
    }

    pub fn set_dropped(&mut self, dropped: BTreeSet<SpaceName>) {
        if dropped != self.dropped {
            self.dropped = dropped;
            self.rebuild();
        }
    }

    /// The configured or else the chosen spaces. `None` for all spaces.
    fn limit(&self) -> Option<&Vec<SpaceName>> {
        self.configured_or_inherited()
            .or(self.overrides.chosen.as_ref())
    }

    fn configured_or_inherited(&self) -> Option<&Vec<SpaceName>> {
        self.configured
            .as_ref()
            .or(self.overrides.limits.spaces.as_ref())
    }

    /// The settings space, if it is selected in addition to a list of spaces.
    fn settings(&self) -> Option<SpaceName> {
        let is_chosen = self.configured_or_inherited().is_none() && self.overrides.chosen.is_some();
        is_chosen.then(SpaceName::settings)
    }

    fn rebuild(&mut self) {
        let is_selected = |space: &SpaceName| {
            let configured = self.configured.as_deref();
            self.overrides.selects(space, Channel::Peers, configured)
                && !self.dropped.contains(space)
        };
        let mut listed: Vec<_> = match self.limit() {
            None => self
                .overrides
                .paused
                .union(&self.dropped)
                .cloned()
                .collect(),
            Some(limit) => limit.iter().chain(&self.overrides.added).cloned().collect(),
        };
        let mut seen = BTreeSet::new();
        listed.retain(|space| {
            is_selected(space) == self.limit().is_some() && seen.insert(space.clone())
        });
        self.listed = listed;

        let tombstones = self.listed.iter().map(tombstone::space_of);
        self.lookup = tombstones.chain(self.listed.iter().cloned()).collect();
        self.lookup.extend(self.settings());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(name: &str) -> SpaceName {
        SpaceName::new(name).unwrap()
    }

    fn selected(selection: &SpaceSelection) -> String {
        let mut names = String::new();
        for space in ["a", "b", "c"] {
            let is_selected = selection.contains(&name(space));
            let tombstones = tombstone::space_of(&name(space));
            assert_eq!(selection.contains(&tombstones), is_selected);
            assert_eq!(
                selection.to_set().contains(space_key(&tombstones)),
                is_selected
            );
            if is_selected {
                names += space;
            }
        }
        names
    }

    #[test]
    fn run_time_changes_override_the_configuration() {
        for (configured, expected) in [
            (Some(vec![name("a")]), ["a", "ab", "b", "", "a"]),
            (None, ["abc", "abc", "bc", "c", "ac"]),
        ] {
            let mut selection = SpaceSelection::new(configured, SavedSpaces::default());
            let mut steps = vec![selected(&selection)];
            selection.set_overrides(selection.with_added(&name("b")));
            steps.push(selected(&selection));
            selection.set_overrides(selection.with_paused(&name("a")));
            steps.push(selected(&selection));
            selection.set_dropped([name("b")].into());
            steps.push(selected(&selection));
            selection.set_overrides(selection.with_added(&name("a")));
            steps.push(selected(&selection));
            assert_eq!(steps, expected);
        }
    }

    #[test]
    fn a_list_and_its_complement_are_different_groups() {
        let only = SpaceSelection::new(Some(vec![name("a")]), SavedSpaces::default());
        let mut except = SpaceSelection::new(None, SavedSpaces::default());
        assert_eq!(except.group(), 0);
        except.set_dropped([name("a")].into());
        assert!(![0, only.group()].contains(&except.group()));
    }
}
