//! The shared memories and remotes of a store. `Store` documents the methods.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::{ErrorKind, Ticket};
use consilience_memory::Result;
use consilience_memory::remotes::{Location, Remote, Remotes, Report};
use consilience_memory::router::create_ticket;
use consilience_memory::sharing::{PERSONAL, SharedMemories, SharedMemory};
use pyo3::prelude::*;

use crate::calls::{detached, wait};
use crate::errors::{not_found, raise, warn};

/// How long the background sync gets to start the node of a new memory.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub struct Sharing(pub Arc<SharedMemories>);

impl Sharing {
    pub fn remotes(&self) -> Remotes {
        Remotes::new(self.0.clone())
    }

    /// Opens a shared memory, and lists this machine among its members.
    pub fn open(&self, name: &str) -> PyResult<Arc<SharedMemory>> {
        if !detached(|| self.is_attached(name))? {
            return Err(not_found(format!(
                "no shared memory named {name:?}: call `share` or `join_shared` first"
            )));
        }
        let memory = detached(|| self.0.open(name))?;
        detached(|| self.0.register(&memory))?;
        Ok(memory)
    }

    fn is_attached(&self, name: &str) -> Result<bool> {
        Ok(self.0.find(name)?.is_some_and(|memory| memory.is_attached))
    }

    /// Returns the id of the shared memory with this name, or else of the personal memory.
    pub fn id(&self, shared: Option<&str>) -> PyResult<String> {
        shared.map_or(Ok(PERSONAL.into()), |name| Ok(self.open(name)?.id().into()))
    }

    pub fn share(&self, name: &str, member: Option<&str>, addresses: &[String]) -> Result<Ticket> {
        let memory = if self.is_attached(name)? {
            let memory = self.0.open(name)?;
            member.map_or(Ok(()), |member| self.0.rename_user(&memory, member))?;
            memory
        } else {
            self.0.create(name, member)?
        };
        self.wait_for_node(&memory)?;

        let ticket = create_ticket(memory.store(), memory.directory(), addresses)?;
        self.0.add_contact(&ticket)?;
        self.add_remote_to(&ticket, memory.id())
    }

    /// Adds a memory's remote to its ticket, and syncs, so that the ticket works after this machine
    /// has gone offline. The personal memory syncs too, because it carries the keys of shared ones.
    pub fn add_remote_to(&self, ticket: &Ticket, memory: &str) -> Result<Ticket> {
        log_problems(&self.remotes().sync(None)?);
        let location = self.remotes().for_ticket(memory)?;
        Ok(ticket.with_remote(location.map(|location| location.to_string()).as_deref()))
    }

    /// Returns the peer id of the ticket's issuer, or `None` if only its remote was reached.
    pub fn join(&self, ticket: &Ticket, leave: bool) -> Result<Option<String>> {
        let remotes = self.remotes();
        let joined = remotes.join(ticket, leave)?;
        if let Some(location) = Location::of_ticket(ticket)? {
            remotes.accept(PERSONAL, &location)?;
            log_problems(&remotes.sync(None)?);
        }
        Ok(joined.map(|joined| joined.peer))
    }

    /// Returns the name of the memory on this user's machines.
    pub fn join_shared(&self, ticket: &Ticket, member: Option<&str>) -> Result<String> {
        let memory = self.0.attach(ticket, member)?;
        let remotes = self.remotes();
        if let Some(location) = Location::of_ticket(ticket)? {
            remotes.accept(memory.id(), &location)?;
        }
        self.wait_for_node(&memory)?;

        let reports = remotes.sync(None)?;
        log_problems(&reports);
        if !reports
            .iter()
            .any(|report| report.link.remote().memory == memory.id() && report.result.is_ok())
        {
            memory.dial(ticket)?;
            memory.wait_for_first_sync()?;
        }
        Ok(memory.name().into())
    }

    /// Waits for the background sync to connect a memory.
    pub fn wait_for_node(&self, memory: &SharedMemory) -> Result<()> {
        let start = Instant::now();
        while let Err(error) = memory.store().cluster().peer_id() {
            if error.kind() != ErrorKind::NotConnected || start.elapsed() > START_TIMEOUT {
                return Err(error.into());
            }
            sleep(POLL_INTERVAL);
        }
        self.0.register(memory)
    }

    pub fn add_remote(
        &self,
        location: Location,
        shared: Option<&str>,
        branch: bool,
    ) -> PyResult<()> {
        let mut remote = Remote::new(&self.id(shared)?, location);
        remote.carries_shared = shared.is_none();
        remote.uses_branch = branch;

        let remotes = self.remotes();
        wait(move || {
            // A program cannot see a typo in the list of remotes, so fail before saving one.
            remote.location.check(branch)?;
            remotes.check_access(&remote.location)?;

            let mut reports = remotes.add_and_sync(&remote)?;
            reports.retain(|report| *report.link.remote() == remote);
            first_error(reports)
        })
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

/// Logs the problems of a sync, and fails if any remote has failed.
pub fn first_error(reports: Vec<Report>) -> Result<()> {
    log_problems(&reports);
    reports
        .into_iter()
        .try_for_each(|report| report.result.map(drop))
}

fn log_problems(reports: &[Report]) {
    for problem in reports.iter().flat_map(Report::problems) {
        tracing::warn!("{problem}");
    }
}
