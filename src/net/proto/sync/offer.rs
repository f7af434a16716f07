//! The limit on replicated spaces: which spaces fit, and which are left out.
//!
//! Only application spaces count toward [`SPACES_MAX`]. A tombstone space is left out together with
//! its application space, and the member list is never left out.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::model::SpaceName;
use crate::net::proto::wire::{EARLIER_OFFERED_MAX, HIDDEN_MAX, SPACES_MAX};
use crate::tombstone;

static SETTINGS: LazyLock<SpaceName> = LazyLock::new(SpaceName::settings);

/// The kinds of replicated spaces, most important first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Precedence {
    MemberList,
    Settings,
    Application,
    Tombstones,
}

pub fn precedence(space: &SpaceName) -> Precedence {
    if !space.is_local() {
        Precedence::Application
    } else if space.is_membership_space() {
        Precedence::MemberList
    } else if *space == *SETTINGS {
        Precedence::Settings
    } else {
        Precedence::Tombstones
    }
}

/// The number of further spaces that a node can replicate.
#[derive(Clone, Copy)]
pub struct Room {
    application: usize,
    hidden: usize,
}

impl Room {
    /// The room of a node that offers these spaces.
    pub fn beside<'a>(offered: impl IntoIterator<Item = &'a SpaceName>) -> Self {
        let mut room = Self {
            application: SPACES_MAX,
            hidden: HIDDEN_MAX,
        };
        for space in offered {
            room.take(space);
        }
        room
    }

    /// Whether no further application space fits.
    pub fn is_full(self) -> bool {
        self.application == 0
    }

    /// Splits `spaces` into those that fit and those that do not. Earlier ones are preferred.
    pub fn fit(mut self, mut spaces: Vec<SpaceName>) -> (Vec<SpaceName>, BTreeSet<SpaceName>) {
        spaces.sort_by_cached_key(precedence);

        let mut fitting = Vec::new();
        let mut excess = BTreeSet::new();
        let mut excess_tombstones = BTreeSet::new();
        for space in spaces {
            if !excess_tombstones.contains(&space) && self.take(&space) {
                fitting.push(space);
            } else {
                excess_tombstones.insert(tombstone::space_of(&space));
                excess.insert(space);
            }
        }
        (fitting, excess)
    }

    /// Takes the room for a space. Returns false if there is none.
    fn take(&mut self, space: &SpaceName) -> bool {
        let free = match precedence(space) {
            Precedence::MemberList => return true,
            Precedence::Application => &mut self.application,
            Precedence::Settings | Precedence::Tombstones => &mut self.hidden,
        };
        let fits = *free > 0;
        *free -= usize::from(fits);
        fits
    }
}

/// Removes and returns the offered spaces for which versions of the sync protocol before 7 have no
/// room. The remaining ones are sorted.
pub fn withhold_from_earlier(offered: &mut Vec<SpaceName>) -> Vec<SpaceName> {
    offered.sort_by_cached_key(precedence);
    let withheld = offered.split_off(offered.len().min(EARLIER_OFFERED_MAX));
    offered.sort();
    withheld
}
