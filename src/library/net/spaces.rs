//! The methods of [`Cluster`] that read and change which spaces leave the machine. They go through
//! the node if one is running, and otherwise straight to the store's files.

use std::path::Path;

use consilience_crdt::model::SpaceName;

use super::persist::Files;
use crate::error::{ErrorKind, Result};
use crate::keys::Keyring;
use crate::process::NetworkCall;
use crate::spaces::{SavedSpaces, ServerLimits, SpaceLists};
use crate::store::{Cluster, SpacePolicy};

impl Cluster<'_> {
    /// Saves the spaces that the store replicates, in place of any list that was named before. They
    /// apply again if a later [`Config::spaces`](crate::Config::spaces) is lifted. `None` only
    /// withdraws the choice.
    ///
    /// The choice also applies to a running node.
    pub fn choose_spaces(&self, spaces: Option<&[SpaceName]>) -> Result<()> {
        let choose = |lists: &mut SpaceLists| {
            lists.chosen = spaces.map(<[_]>::to_vec);
            lists.named.take_if(|_| spaces.is_some());
        };
        self.change_lists(choose).map(drop)
    }

    /// Changes the saved lists, and returns the previous ones.
    #[doc(hidden)]
    pub fn change_lists(&self, change: impl FnOnce(&mut SpaceLists)) -> Result<SpaceLists> {
        let previous = self.saved_spaces()?.lists();
        let mut new = previous.clone();
        change(&mut new);

        match self.store.network(&NetworkCall::set_lists(new.clone())) {
            Err(error) if error.kind() == ErrorKind::NotConnected => {
                self.files().change_lists(|lists| *lists = new)
            }
            result => result.map(|()| previous),
        }
    }

    /// Changes the added and paused spaces of a store whose node is not running.
    pub(crate) fn change_spaces(&self, change: impl FnOnce(&mut SavedSpaces)) -> Result<()> {
        let mut saved = self.saved_spaces()?;
        change(&mut saved);
        self.files().save_spaces(&saved)
    }

    /// Reads the effects of [`Config::spaces`](crate::Config::spaces), [`Cluster::choose_spaces`],
    /// [`Cluster::add_space`] and [`Cluster::pause_space`]. The store need not be connected.
    pub fn saved_spaces(&self) -> Result<SavedSpaces> {
        if self.store.access().folder().is_none()
            && let Some(saved) = self.store.local().and_then(|local| local.saved_spaces())
        {
            return saved;
        }
        self.files().read_spaces()
    }

    /// Like [`Cluster::saved_spaces`], without opening the store in `directory`.
    #[doc(hidden)]
    pub fn saved_spaces_in(directory: &Path) -> Result<SavedSpaces> {
        Files::new(Keyring::of(Some(directory))).read_spaces()
    }

    /// Gathers all that decides which spaces leave this machine. The store need not be connected.
    #[doc(hidden)]
    pub fn space_policy(&self) -> Result<SpacePolicy> {
        SpacePolicy::of(self.store)
    }

    /// Saves the limits of a store that has never been connected. Leaves any other store alone.
    #[doc(hidden)]
    pub fn set_first_limits(&self, limits: impl FnOnce() -> Result<ServerLimits>) -> Result<()> {
        let files = self.files();
        if files.keyring.directory().is_none() || self.membership().has_used_network() {
            return Ok(());
        }
        let mut saved = files.read_spaces()?;
        saved.limits = ServerLimits {
            spaces: saved.limits.spaces,
            ..limits()?
        };
        files.save_spaces(&saved)
    }
}
