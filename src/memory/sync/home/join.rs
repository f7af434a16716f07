//! Joins a personal cluster or a shared memory, through a ticket's issuer or its remote.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consilience::{Joined, NamedBy, SpaceLists, SpaceName, Ticket};

use super::handle::Home;
use crate::error::{Error, Result};
use crate::sync::remotes::{Location, Report};
use crate::sync::sharing::{PERSONAL, SharedMemory};

/// How long a short-lived process waits for the initial sync.
const FIRST_SYNC: Duration = Duration::from_mins(1);

/// The options of [`Home::join`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct JoinOptions {
    /// Whether to leave the store's current cluster. Its patterns are kept.
    pub replace: bool,
    /// Saves these as the only spaces that the store shares.
    pub spaces: Option<Vec<SpaceName>>,
}

/// The result of [`Home::join`].
#[derive(Debug)]
#[non_exhaustive]
pub struct JoinedCluster {
    /// The ticket's issuer, or `None` if only a remote was reachable.
    pub issuer: Option<Joined>,
    /// The outcome of the first sync with the issuer, if the call has waited for it.
    pub first_sync: Option<Result<(), consilience::Error>>,
    /// The syncs with all remotes, if the personal memory has one.
    pub remotes: Vec<Report>,
    /// The remotes that stay with the old cluster.
    pub former_remotes: Vec<Location>,
    /// The spaces that had been added for the old cluster.
    pub former_spaces: BTreeSet<SpaceName>,
}

/// The result of [`Home::join_shared`].
#[derive(Debug)]
#[non_exhaustive]
pub struct JoinedMemory {
    /// The memory, which stays attached even if it has not synced.
    pub memory: Arc<SharedMemory>,
    /// The ticket's issuer, if it was dialed and has answered.
    pub issuer: Option<Joined>,
    /// The error from the issuer, unless it or a remote has synced the memory.
    pub first_sync: Result<()>,
    /// Whether the ticket lacks a rotation that this machine knows, so its sender needs a ticket.
    pub is_ticket_behind: bool,
}

impl Home {
    /// Joins a cluster of the user's own machines, and uploads the store to it. The user must have
    /// agreed to the ticket's remote, which [`Ticket::with_remote`] can otherwise remove.
    pub fn join<E: From<Error>>(
        &self,
        ticket: &Ticket,
        options: &JoinOptions,
        confirm: impl FnOnce() -> Result<(), E>,
    ) -> Result<JoinedCluster, E> {
        confirm()?;
        Ok(self.enter_cluster(ticket, options)?)
    }

    fn enter_cluster(&self, ticket: &Ticket, options: &JoinOptions) -> Result<JoinedCluster> {
        let cluster = self.store().cluster();
        let before = cluster.saved_spaces()?;
        // The choice must be in force before the first connection.
        let mut previous_lists = None;
        if let Some(spaces) = &options.spaces {
            let chosen = SpaceLists {
                chosen: Some(spaces.clone()),
                named: None,
            };
            previous_lists = Some(cluster.change_lists(|lists| *lists = chosen)?);
        } else if before.limits.spaces.is_some() && !cluster.has_key_family_of(ticket)? {
            // The user has agreed to these spaces only, so returning to the choice adds none.
            previous_lists = Some(cluster.change_lists(|lists| {
                if let Some((spaces, NamedBy::Call)) = &lists.named {
                    lists.chosen = Some(spaces.clone());
                }
            })?);
        }
        let entered = self.change_cluster(|remotes| {
            if self.options.is_short_lived {
                self.connect()?;
            }
            remotes.join(ticket, options.replace)
        });
        // A join can fail after the store has taken the key. The choice must then stay.
        if let (Err(_), Some(previous)) = (&entered, previous_lists)
            && !cluster.has_key_of(ticket)?
        {
            cluster.change_lists(|lists| *lists = previous)?;
        }
        let (issuer, former_remotes) = entered?;
        self.record_name();

        let mut remotes = Vec::new();
        if let Some(location) = Location::of_ticket(ticket)? {
            self.remotes().accept(PERSONAL, &location)?;
        }
        if !self.remotes().of_memory(PERSONAL)?.is_empty() {
            remotes = self.sync_remotes(None)?;
        }
        // Without this wait, the store would stay empty until the issuer is next online.
        let is_node_ending = self.options.is_short_lived && !self.store().is_attached();
        Ok(JoinedCluster {
            first_sync: (is_node_ending && issuer.is_some()).then(|| cluster.wait(FIRST_SYNC)),
            issuer,
            remotes,
            former_remotes,
            former_spaces: &before.added - &cluster.saved_spaces()?.added,
        })
    }

    /// Attaches the shared memory of a ticket, or merges a new key into it, and syncs it. `member`
    /// and `confirm` are as for [`Home::share`], and the ticket's remote as for [`Home::join`].
    pub fn join_shared<E: From<Error>>(
        &self,
        ticket: &Ticket,
        member: Option<&str>,
        confirm: impl FnOnce(Vec<String>) -> Result<(), E>,
    ) -> Result<JoinedMemory, E> {
        self.other_machines()?.map_or(Ok(()), confirm)?;
        let memory = self.memories().attach(ticket, member)?;
        memory.store().cluster().release().map_err(Error::from)?;
        if let Some(location) = Location::of_ticket(ticket)? {
            self.remotes().accept(memory.id(), &location)?;
        }
        let memory = self.connect_shared(memory.id())?;

        // The personal memory syncs too, because it carries the key to the user's other machines.
        let mut reports = self.sync_remotes(None)?;
        reports.retain(|report| report.link.remote().memory == memory.id());
        let is_synced = reports.iter().any(|report| report.result.is_ok());

        let (mut issuer, mut direct) = (None, Ok(()));
        if !is_synced || self.options.is_short_lived {
            direct = memory.dial(ticket).and_then(|joined| {
                issuer = Some(joined);
                memory.wait_for_first_sync()
            });
        }
        let key = memory.key()?;
        Ok(JoinedMemory {
            memory,
            issuer,
            first_sync: if is_synced { Ok(()) } else { direct },
            is_ticket_behind: ticket.shared_key().is_some_and(|its| !its.includes(&key)),
        })
    }
}
