//! Tells whether accepting a store's losses can harm other nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use consilience_crdt::model::{Digest, SpaceName};

use super::Maintenance;
use crate::directory::Heard;
use crate::erasure;
use crate::process::Call;
use crate::writer::{Loss, Result};

/// What a store has lost, and whom it has asked for it since.
pub struct Losses {
    spaces: BTreeMap<SpaceName, Loss>,
    heard: Heard,
}

impl fmt::Debug for Losses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Losses")
            .field("spaces", &self.spaces.keys())
            .finish_non_exhaustive()
    }
}

impl Losses {
    /// Whether any pattern of `space` may be incomplete, so that healthy nodes do not merge it.
    pub fn has_damaged_log(&self, space: &str) -> bool {
        matches!(self.spaces.get(space), Some(loss) if loss.has_damaged_log)
    }

    /// Whether the peer with this id has sent what it has of all that is lost.
    pub fn has_heard_peer(&self, id: &str) -> bool {
        self.has_heard(|space, loss| self.heard.has_peer(id, space, loss))
    }

    /// Whether all that is lost was sought in a folder below `parent`, or in any if that is `None`.
    pub fn has_heard_folder(&self, parent: Option<&Path>) -> bool {
        self.has_heard(|space, loss| {
            // Only peers replicate the member list.
            is_member_list(space) || self.heard.has_folder(parent, space, loss)
        })
    }

    /// Whether `has_answered` holds for each loss of a space that other nodes may have.
    fn has_heard(&self, has_answered: impl Fn(&SpaceName, Digest) -> bool) -> bool {
        self.spaces.iter().all(|(space, loss)| {
            let is_shared = !space.is_local() || space.is_of_removed() || is_member_list(space);
            !is_shared || !loss.has_events || loss.id.is_some_and(|id| has_answered(space, id))
        })
    }
}

fn is_member_list(space: &SpaceName) -> bool {
    space.is_membership_space() && *space != erasure::space()
}

#[doc(hidden)]
impl Maintenance<'_> {
    /// Returns what the store has lost.
    pub fn losses(&self) -> Result<Losses> {
        let spaces = self.store.call(&Call::losses())?;
        let heard = match self.store.access().folder() {
            Some(directory) if !spaces.is_empty() => Heard::read(&directory),
            _ => Heard::default(),
        };
        Ok(Losses { spaces, heard })
    }

    /// Deletes the record of who was asked, if nothing is lost any more.
    pub(super) fn forget_heard(&self) {
        if let Some(directory) = self.store.access().folder()
            && matches!(self.store.call(&Call::losses()), Ok(spaces) if spaces.is_empty())
        {
            Heard::clear(&directory);
        }
    }
}
