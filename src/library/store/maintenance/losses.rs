//! Tells whether accepting a store's losses can harm other nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use consilience_crdt::model::SpaceName;
use itertools::Itertools;
use serde::Deserialize;

use super::Maintenance;
use crate::directory::{Heard, PrivateFile, Source};
use crate::error::{Error, ErrorKind, Result};
use crate::keys::PEERS;
use crate::process::{Call, Decision};
use crate::writer::{Loss, unknown_spaces};

/// What a store has lost, and whom it has asked for it since.
pub struct Losses {
    spaces: BTreeMap<SpaceName, Loss>,
    heard: Heard,
    peers: Vec<KnownPeer>,
}

/// The part of the network's saved state that names the other nodes.
#[derive(Default, Deserialize)]
#[serde(default)]
struct KnownPeers {
    peers: Vec<KnownPeer>,
}

#[derive(Deserialize)]
struct KnownPeer {
    id: String,
    #[serde(default)]
    name: String,
    decision: Option<Decision>,
}

impl fmt::Debug for Losses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Losses")
            .field("spaces", &self.spaces.keys())
            .finish_non_exhaustive()
    }
}

impl Losses {
    /// Names the known peers that may have some of what `space` has lost.
    pub fn unheard_peers(&self, space: &SpaceName) -> Vec<&str> {
        let Some(loss) = self.shared_loss(space) else {
            return Vec::new();
        };
        let peers = self.peers.iter();
        let unheard = peers.filter(|peer| !self.heard.has_peer(&peer.id, space, &loss.id));
        unheard
            .map(|peer| {
                if peer.name.is_empty() {
                    &*peer.id
                } else {
                    &*peer.name
                }
            })
            .collect()
    }

    /// Whether what `space` has lost was sought in a folder below `parent`, or in any if that is
    /// `None`.
    pub fn has_heard_folder(&self, space: &SpaceName, parent: Option<&Path>) -> bool {
        match self.shared_loss(space) {
            // Only peers replicate the member list.
            Some(loss) if !space.is_membership_space() => {
                self.heard.has_folder(parent, space, &loss.id)
            }
            _ => true,
        }
    }

    fn shared_loss(&self, space: &SpaceName) -> Option<&Loss> {
        self.spaces.get(space).filter(|loss| loss.concerns_others)
    }
}

#[doc(hidden)]
impl Maintenance<'_> {
    /// Returns what the store has lost. Fails if it has lost any shared data, and its list of peers
    /// cannot be read.
    pub fn losses(&self) -> Result<Losses> {
        let mut losses = Losses {
            spaces: self.store.call(&Call::losses())?,
            heard: Heard::default(),
            peers: Vec::new(),
        };
        if let Some(directory) = self.store.access().folder()
            && losses.spaces.values().any(|loss| loss.concerns_others)
        {
            losses.heard = Heard::read(&directory);
            let file = PrivateFile::new(Some(directory.join(PEERS)));
            let KnownPeers { mut peers } = file.read_json("delete it to forget all peers")?;
            peers.retain(|peer| peer.decision != Some(Decision::Revoked));
            losses.peers = peers;
        }
        Ok(losses)
    }

    /// Whether any pattern of `space` may be incomplete, so that healthy nodes do not merge it.
    pub fn has_damaged_log(&self, space: &str) -> Result<bool> {
        self.store
            .call(&Call::has_damaged_log(SpaceName::new(space)?))
    }

    /// Like [`Maintenance::accept_loss`], for many spaces. Accepts nothing if any is refused.
    pub fn accept_losses(&self, spaces: &[SpaceName]) -> Result<()> {
        let losses = self.losses()?;
        for space in spaces {
            let unheard = losses.unheard_peers(space);
            if !unheard.is_empty() {
                let message = format!(
                    "cannot accept the loss in space \"{space}\", because this node has not heard \
                     from these peers since the damage: {}. Sync with them, or forget those that \
                     are gone",
                    unheard.iter().join(", ")
                );
                return Err(Error::new(ErrorKind::Unreachable, message));
            }
        }
        for space in spaces {
            self.store.call(&Call::accept_loss(space.clone()))?;
        }
        self.forget_heard();
        Ok(())
    }

    /// Whether the log has lost its end, and with it perhaps whole spaces.
    pub fn may_lack_spaces(&self) -> Result<bool> {
        self.store.call(&Call::may_lack_patterns(unknown_spaces()))
    }

    /// Notes that the store has merged all spaces of a backup or a folder.
    pub(crate) fn note_whole_source(&self) -> Result<()> {
        if self.has_damaged_log(unknown_spaces().as_str())? {
            self.store.call(&Call::accept_loss(unknown_spaces()))?;
        }
        Ok(())
    }

    /// Stops waiting for the answer of a peer, even if other nodes make it known again.
    pub(crate) fn note_forgotten(&self, peer: String) -> Result<()> {
        if let Some(directory) = self.store.access().folder() {
            let losses = self.store.call(&Call::losses())?.into_iter();
            let losses: Vec<_> = losses.map(|(space, loss)| (space, loss.id)).collect();
            Heard::try_record(&directory, &Source::Forgotten(peer), &losses)?;
        }
        Ok(())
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
