//! Creates shared memories and tickets, and replaces keys.

use std::path::Path;
use std::sync::Arc;

use consilience::{Store, Ticket};

use super::handle::Home;
use crate::error::{Error, Result};
use crate::support::store::{default_if_offline, has_key_in_use, saved_peers};
use crate::sync::router::create_ticket;
use crate::sync::sharing::{Member, PERSONAL, SharedMemory, check_name};

/// A ticket for a shared memory.
#[derive(Debug)]
#[non_exhaustive]
pub struct Invitation {
    /// The memory, whose node is running.
    pub memory: Arc<SharedMemory>,
    /// The ticket, which names a remote if the memory has one that others accept.
    pub ticket: Ticket,
    /// Whether the call has created the memory.
    pub is_new: bool,
}

impl Home {
    /// Returns the known names of the user's other machines, which get the key of every shared
    /// memory. Returns `None` if the store has no cluster.
    pub fn other_machines(&self) -> Result<Option<Vec<String>>> {
        let running = default_if_offline(self.store().cluster().peers().map(Some))?;
        let name_or_id = |name: String, id| if name.is_empty() { id } else { name };
        let mut names: Vec<String> = match running {
            Some(peers) => peers.iter().map(ToString::to_string).collect(),
            None => saved_peers(self.directory())
                .into_iter()
                .map(|peer| name_or_id(peer.name, peer.id))
                .collect(),
        };
        names.sort();
        let has_cluster = !names.is_empty() || has_key_in_use(self.directory());
        Ok(has_cluster.then_some(names))
    }

    /// Creates a ticket for another machine of the user, with `addresses` or else the node's own.
    /// With `rotate`, replaces the key first, so that all other machines must join again.
    pub fn invite(&self, addresses: &[String], rotate: bool) -> Result<Ticket> {
        let store = self.store();
        if rotate {
            // Files under the old key are never read after the rotation.
            self.sync_remotes(Some(PERSONAL))?;
        }
        self.connect_for_membership()?;
        let rotation = rotate.then_some(|| Ok(store.cluster().rotate_key()?));
        let ticket = self.ticket_after(rotation, store, self.directory(), addresses)?;
        self.publish_lists();
        self.record_name();

        // A command does not wait for remotes that its ticket cannot use.
        let skips_sync =
            self.options.is_short_lived && self.remotes().of_memory(PERSONAL)?.is_empty();
        if skips_sync {
            return Ok(ticket);
        }
        self.add_remote_to(&ticket, PERSONAL)
    }

    /// Creates a shared memory if necessary, and a ticket for it. `member` is the user's name in
    /// it. For a new memory, `confirm` gets the [other machines](Home::other_machines).
    pub fn share<E: From<Error>>(
        &self,
        name: &str,
        member: Option<&str>,
        addresses: &[String],
        confirm: impl FnOnce(Vec<String>) -> Result<(), E>,
    ) -> Result<Invitation, E> {
        let memories = self.memories();
        let is_new = memories.find(name)?.is_none_or(|found| !found.is_attached);
        let memory = if is_new {
            check_name(name)?;
            self.store()
                .cluster()
                .check_released()
                .map_err(Error::from)?;
            self.other_machines()?.map_or(Ok(()), confirm)?;
            memories.create(name, member)?
        } else {
            let memory = memories.open(name)?;
            member.map_or(Ok(()), |member| memories.rename_user(&memory, member))?;
            memory
        };

        let mut invitation = self.invite_shared(memory.id(), addresses, false)?;
        invitation.is_new = is_new;
        Ok(invitation)
    }

    /// Like [`Home::invite`], for the members of an existing shared memory.
    pub fn invite_shared(
        &self,
        name: &str,
        addresses: &[String],
        rotate: bool,
    ) -> Result<Invitation> {
        let rotation = |memory: &_| self.memories().rotate_key(memory);
        self.invitation(name, addresses, rotate.then_some(rotation))
    }

    /// Removes a member by replacing the key, and creates the ticket for the remaining ones.
    pub fn remove_member(
        &self,
        name: &str,
        member: &Member,
        addresses: &[String],
    ) -> Result<Invitation> {
        let rotation = |memory: &_| self.memories().remove_member(memory, member);
        self.invitation(name, addresses, Some(rotation))
    }

    fn invitation(
        &self,
        name: &str,
        addresses: &[String],
        rotation: Option<impl FnOnce(&SharedMemory) -> Result<()>>,
    ) -> Result<Invitation> {
        let memory = self.memories().open(name)?;
        if rotation.is_some() {
            // Files under the old key are never read after the rotation.
            self.sync_remotes(None)?;
        }
        let memory = self.connect_shared(memory.id())?;
        let rotation = rotation.map(|rotate| || rotate(&memory));
        let ticket = self.ticket_after(rotation, memory.store(), memory.directory(), addresses)?;
        self.memories().add_contact(&ticket)?;
        Ok(Invitation {
            ticket: self.add_remote_to(&ticket, memory.id())?,
            memory,
            is_new: false,
        })
    }

    /// Syncs first, so that the ticket works after this machine has gone offline. The personal
    /// memory syncs too, because it carries the keys of the shared ones.
    fn add_remote_to(&self, ticket: &Ticket, memory: &str) -> Result<Ticket> {
        self.sync_remotes(None)?;
        let location = self.remotes().for_ticket(memory)?;
        Ok(ticket.with_remote(location.map(|location| location.to_string()).as_deref()))
    }

    /// Runs `rotation` only if the addresses are valid, and returns a ticket with the new key.
    fn ticket_after(
        &self,
        rotation: Option<impl FnOnce() -> Result<()>>,
        store: &Store,
        directory: &Path,
        addresses: &[String],
    ) -> Result<Ticket> {
        if let Some(rotate) = rotation {
            create_ticket(store, directory, addresses)?;
            rotate()?;
            // The sync that follows can be slow, or be interrupted.
            self.reporter()(
                "the key has been replaced. If no ticket follows, create one without replacing \
                 the key again",
            );
        }
        Ok(create_ticket(store, directory, addresses)?)
    }
}
