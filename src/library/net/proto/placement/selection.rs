//! Which spaces this node replicates: its configuration, and the changes made at run time.

use std::collections::BTreeSet;
use std::mem;

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::encode;

use crate::net::proto::wire::{EVERYTHING, SpaceSet, hash64, space_key};
use crate::spaces::{Channel, SavedSpaces, SortedNames, SortedSpaces};
use crate::tombstone;

/// The spaces that [`SavedSpaces`] allows for peers, minus the dropped ones, indexed for lookups.
///
/// The store's saved list applies, unless a temporary node is configured with its own. No list
/// includes the settings space.
pub struct SpaceSelection {
    /// `None` for the saved list.
    configured: Option<Vec<SpaceName>>,
    overrides: SavedSpaces,
    dropped: BTreeSet<SpaceName>,
    /// The selected spaces or, if all spaces are configured, the excluded ones.
    listed: BTreeSet<SpaceName>,
    /// The spaces in `listed`, and their tombstone spaces.
    lookup: BTreeSet<SpaceName>,
    keys: SpaceSet,
    changes: Changes,
}

/// The spaces that may have been selected or deselected.
pub enum Changes {
    /// These application spaces, and their tombstone spaces.
    Only(BTreeSet<SpaceName>),
    All,
}

impl SpaceSelection {
    pub fn new(configured: Option<Vec<SpaceName>>, overrides: SavedSpaces) -> Self {
        let mut selection = Self {
            configured,
            overrides,
            dropped: BTreeSet::new(),
            listed: BTreeSet::new(),
            lookup: BTreeSet::new(),
            keys: EVERYTHING.clone(),
            changes: Changes::All,
        };
        selection.rebuild();
        selection
    }

    /// Returns what has changed since the last call.
    pub fn take_changes(&mut self) -> Changes {
        mem::replace(&mut self.changes, Changes::Only(BTreeSet::new()))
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

    /// Whether only the spaces of a list are selected.
    pub fn is_limited(&self) -> bool {
        self.limit().is_some()
    }

    /// The selected spaces, in the order of the configuration. `None` if every space is selected
    /// unless it is paused or dropped.
    pub fn filter(&self) -> Option<Vec<SpaceName>> {
        let mut remaining = self.listed.clone();
        let named = self.limit()?.iter().chain(&self.overrides.added);
        Some(named.filter_map(|space| remaining.take(space)).collect())
    }

    /// Whether every space is selected, without exception.
    pub fn is_everything(&self) -> bool {
        self.limit().is_none() && self.listed.is_empty()
    }

    /// Whether all spaces are selected, except for few compared to the number that is `offered`.
    /// Receiving the exceptions then costs less than pulling the others. Dropped spaces do not
    /// count, because their names stay even after no node has them.
    pub fn is_nearly_everything(&self, offered: usize) -> bool {
        // An application space is usually offered together with its tombstones.
        self.limit().is_none() && 2 * self.overrides.paused.len() <= offered
    }

    /// The value for [`NodeInfo::spaces`](crate::net::proto::wire::NodeInfo::spaces).
    pub fn group(&self) -> u64 {
        let listed = &self.listed;
        if self.is_everything() {
            0
        } else if self.limit().is_some() {
            hash64(&encode(listed))
        } else {
            hash64(&encode(&("except", listed)))
        }
    }

    /// The selection as a set of keys.
    pub fn keys(&self) -> &SpaceSet {
        &self.keys
    }

    pub fn overrides(&self) -> &SavedSpaces {
        &self.overrides
    }

    pub fn set_overrides(&mut self, overrides: SavedSpaces) {
        let old = mem::replace(&mut self.overrides, overrides);
        if (&old.chosen, &old.limits) != (&self.overrides.chosen, &self.overrides.limits) {
            return self.rebuild();
        }

        let added = &old.added ^ &self.overrides.added;
        let paused = &old.paused ^ &self.overrides.paused;
        for space in added.union(&paused) {
            self.reconsider(space);
        }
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

    /// Records whether a space is dropped. Returns whether that has changed.
    pub fn set_dropped(&mut self, space: &SpaceName, is_dropped: bool) -> bool {
        let has_changed = if is_dropped {
            self.dropped.insert(space.clone())
        } else {
            self.dropped.remove(space)
        };
        if has_changed {
            self.reconsider(space);
        }
        has_changed
    }

    /// The configured or else the saved list. `None` for all spaces.
    fn limit(&self) -> Option<&[SpaceName]> {
        self.configured.as_deref().or(self.overrides.list())
    }

    fn rebuild(&mut self) {
        self.changes = Changes::All;
        self.listed.clear();
        self.lookup.clear();
        let keys = BTreeSet::new();
        let named: Vec<_> = if let Some(limit) = self.limit() {
            let named = limit.iter().chain(&self.overrides.added).cloned().collect();
            self.keys = SpaceSet::Only(keys);
            named
        } else {
            self.keys = SpaceSet::AllExcept(keys);
            let excluded = self.overrides.paused.union(&self.dropped);
            excluded.cloned().collect()
        };

        let saved = SortedSpaces::new(self.overrides.clone());
        let configured = self.configured.clone().map(SortedNames::new);
        for space in &named {
            let excluded = saved.excludes(space, Channel::Peers, configured.as_ref());
            self.update(space, excluded.is_none());
        }
    }

    /// Applies a change to the overrides or the drop of one space.
    fn reconsider(&mut self, space: &SpaceName) {
        let configured = self.configured.as_deref();
        let is_allowed = self.overrides.selects(space, Channel::Peers, configured);
        self.update(space, is_allowed);
        if let Changes::Only(changed) = &mut self.changes {
            changed.insert(space.clone());
        }
    }

    /// Brings the indexes up to date for a space that the overrides allow, or do not.
    fn update(&mut self, space: &SpaceName, is_allowed: bool) {
        let is_selected = is_allowed && !self.dropped.contains(space);
        let is_listed = is_selected == self.is_limited();
        if is_listed == self.listed.contains(space) {
            return;
        }

        let (SpaceSet::Only(keys) | SpaceSet::AllExcept(keys)) = &mut self.keys;
        let key = (!space.is_local()).then(|| space_key(space));
        let tombstones = tombstone::space_of(space);
        if is_listed {
            self.listed.insert(space.clone());
            self.lookup.extend([space.clone(), tombstones]);
            keys.extend(key);
        } else {
            self.listed.remove(space);
            self.lookup.remove(space);
            self.lookup.remove(&tombstones);
            if let Some(key) = key {
                keys.remove(&key);
            }
        }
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
                selection.keys().contains(space_key(&tombstones)),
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
            selection.set_dropped(&name("b"), true);
            steps.push(selected(&selection));
            selection.set_overrides(selection.with_added(&name("a")));
            steps.push(selected(&selection));
            assert_eq!(steps, expected);
        }
    }

    #[test]
    fn updates_give_the_same_selection_as_a_rebuild() {
        let state = |selection: &SpaceSelection| {
            let indexes = (selection.lookup.clone(), selection.keys.clone());
            (selection.group(), selection.filter(), indexes)
        };
        let list = |rng: &mut fastrand::Rng| rng.bool().then(|| vec![name("c"), name("a")]);

        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..50 {
            let mut saved = SavedSpaces::default();
            (saved.chosen, saved.limits.spaces) = (list(&mut rng), list(&mut rng));
            let mut selection = SpaceSelection::new(list(&mut rng), saved);
            for _ in 0..20 {
                let space = name(["a", "b", "c"][rng.usize(..3)]);
                match rng.u8(..4) {
                    0 => selection.set_overrides(selection.with_added(&space)),
                    1 => selection.set_overrides(selection.with_paused(&space)),
                    2 => selection.set_overrides(selection.without_override(&space)),
                    _ => _ = selection.set_dropped(&space, rng.bool()),
                }
                let updated = state(&selection);
                selection.rebuild();
                assert_eq!(updated, state(&selection));
            }
        }
    }

    #[test]
    fn dropped_spaces_do_not_keep_a_node_from_the_shared_topic() {
        let mut selection = SpaceSelection::new(None, SavedSpaces::default());
        selection.set_dropped(&name("a"), true);
        assert!(selection.is_nearly_everything(1));
        selection.set_overrides(selection.with_paused(&name("b")));
        assert!(!selection.is_nearly_everything(1));
    }

    #[test]
    fn a_list_and_its_complement_are_different_groups() {
        let only = SpaceSelection::new(Some(vec![name("a")]), SavedSpaces::default());
        let mut except = SpaceSelection::new(None, SavedSpaces::default());
        assert_eq!(except.group(), 0);
        except.set_dropped(&name("a"), true);
        assert!(![0, only.group()].contains(&except.group()));
    }
}
