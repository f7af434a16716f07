//! Converts the arguments and results of the methods for shared memories and remotes.

use std::sync::Arc;

use consilience::{Store, Ticket};
use consilience_memory::Result;
use consilience_memory::home::Home;
use consilience_memory::remotes::{Location, Report};
use consilience_memory::sharing::{PERSONAL, SharedMemory, describe_upload};
use pyo3::prelude::*;

use crate::calls::detached;
use crate::errors::{not_found, raise, warn};

/// Opens a shared memory, or raises `NotFoundError`.
pub fn open_memory(home: &Home, name: &str) -> PyResult<Arc<SharedMemory>> {
    match detached(|| home.memories().find(name))? {
        Some(memory) if memory.is_attached => detached(|| home.open_shared(name)),
        _ => Err(not_found(format!(
            "no shared memory named {name:?}: call `share` or `join_shared` first"
        ))),
    }
}

/// Returns the id of the shared memory with this name, or else of the personal memory.
pub fn memory_id(home: &Home, shared: Option<&str>) -> PyResult<String> {
    match shared {
        Some(name) => Ok(open_memory(home, name)?.id().into()),
        None => Ok(PERSONAL.into()),
    }
}

/// Parses a ticket, and drops its remote unless the caller accepts it.
pub fn read_ticket(ticket: &str, accept_remote: bool) -> PyResult<Ticket> {
    let ticket: Ticket = ticket.parse().map_err(raise)?;
    match Location::of_ticket(&ticket).map_err(raise)? {
        Some(location) if !accept_remote => {
            warn(&format!(
                "the ticket's remote {location} is not used: pass `accept_remote=True` to sync with it"
            ))?;
            Ok(ticket.with_remote(None))
        }
        _ => Ok(ticket),
    }
}

/// Fails if any remote has failed.
pub fn first_error(reports: Vec<Report>) -> Result<()> {
    reports
        .into_iter()
        .try_for_each(|report| report.result.map(drop))
}

/// Logs the data that joining with `ticket` uploads, unless the store is in that cluster already.
pub fn log_upload(store: &Store, ticket: &Ticket, memories: &[String]) -> Result<()> {
    let cluster = store.cluster();
    if cluster.has_key_family_of(ticket) == Ok(true) {
        return Ok(());
    }

    let policy = cluster.space_policy()?;
    let mut spaces = store.status_without_roots()?.spaces;
    spaces.retain(|space| space.events > 0 && policy.withholds(&space.name).is_none());
    let memories = if policy.sends_settings() {
        memories
    } else {
        &[]
    };
    if let Some(content) = describe_upload(&spaces, memories, None) {
        tracing::warn!("joining uploads to every node of the cluster: {content}");
    }
    Ok(())
}
