//! Parses a public [`Ticket`], and reads and changes its parts.

use std::path::Path;
use std::str::FromStr;

use libp2p::PeerId;

use super::error::invalid;
use super::proto::{self, ClusterKey, Invitation, TicketKind};
use crate::error::{Error, Result};
use crate::keys::{Keyring, SharedKey};
use crate::store::Ticket;

/// The issuer of a ticket that no node has made: an empty multihash.
const NO_ISSUER: &[u8] = &[0, 0];

impl FromStr for Ticket {
    type Err = Error;

    /// Fails with [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) unless `text` is a complete
    /// ticket.
    fn from_str(text: &str) -> Result<Self> {
        Ok(Self(text.parse::<Invitation>()?.to_string()))
    }
}

impl Ticket {
    /// Makes a ticket for [`Cluster::join_offline`](crate::Cluster::join_offline) from a copy of
    /// another store's `cluster.key`. The ticket has no issuer.
    pub fn from_key_file(path: &Path) -> Result<Self> {
        let ticket = proto::Ticket {
            key: ClusterKey(Keyring::read_file(path)?.bytes),
            peer: PeerId::from_bytes(NO_ISSUER).map_err(invalid)?,
            addresses: Vec::new(),
        };
        Ok(Self(ticket.to_string()))
    }

    /// Returns the key in a ticket of a shared store, or `None` for an ordinary ticket.
    pub fn shared_key(&self) -> Option<SharedKey> {
        match self.content()?.kind {
            TicketKind::Shared(ticket) => Some(ticket.key),
            TicketKind::Ordinary(_) => None,
        }
    }

    /// Returns the ticket of a shared store without its key rotations. That is shorter, and still
    /// enough for a member to find the node. Returns an ordinary ticket unchanged.
    #[must_use]
    pub fn without_rotations(&self) -> Self {
        self.changed(|content| {
            if let TicketKind::Shared(ticket) = &mut content.kind {
                ticket.key = ticket.key.original();
            }
        })
    }

    /// Returns the peer id of the node that created the ticket.
    pub fn issuer(&self) -> Option<String> {
        Some(match self.content()?.kind {
            TicketKind::Ordinary(ticket) if ticket.peer.to_bytes() == NO_ISSUER => return None,
            TicketKind::Ordinary(ticket) => ticket.peer.to_string(),
            TicketKind::Shared(ticket) => ticket.peer.to_string(),
        })
    }

    /// Returns the text from [`Ticket::with_remote`]. It is not validated, and comes from whoever
    /// made the ticket.
    pub fn remote(&self) -> Option<String> {
        self.content()?.remote
    }

    /// Sets or removes the name of a place through which the cluster also syncs, such as a git URL.
    /// The library only carries the text.
    #[must_use]
    pub fn with_remote(&self, remote: Option<&str>) -> Self {
        self.changed(|content| content.remote = remote.map(Into::into))
    }

    /// Returns `None` if the ticket is in an unknown format.
    pub(super) fn content(&self) -> Option<Invitation> {
        self.0.parse().ok()
    }

    fn changed(&self, change: impl FnOnce(&mut Invitation)) -> Self {
        let Some(mut content) = self.content() else {
            return self.clone();
        };
        change(&mut content);
        Self(content.to_string())
    }
}
