//! Syncs with the remotes in a long-running program.
//!
//! Each location has its own thread, so that a server that hangs delays no other.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle, Scope};
use std::time::{Duration, SystemTime};

use super::handle::Remotes;
use super::link::{Link, Session};
use super::state::Occasion;
use crate::error::Result;
use crate::support::sync::wait_for_thread;
use crate::sync::sharing::claims::Role;

/// How often the thread checks whether a sync is due. A check contacts no remote.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last sync may delay the exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the thread then gets to kill git. Bounded because a network drive can hang.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(300);

/// Syncs with all remotes at once, soon after each write, and periodically, with backoff after a
/// failure. Shared memories are covered while a [`Supervisor`](crate::sync::sharing::Supervisor)
/// keeps them open.
///
/// Dropping it uploads the remaining writes, which blocks for up to about 5 seconds.
#[derive(Debug)]
#[must_use = "dropping this stops the sync"]
pub struct BackgroundSync {
    /// Dropping this sender starts the last sync.
    stop: Option<Sender<()>>,
    cancelled: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl BackgroundSync {
    /// Starts the thread, and passes each new problem to `report`. Fails only if it cannot create a
    /// thread.
    pub fn start(remotes: Remotes, report: impl Fn(&str) + Send + Sync + 'static) -> Result<Self> {
        Self::start_as(None, remotes, report)
    }

    pub(crate) fn start_as(
        role: Option<Role>,
        remotes: Remotes,
        report: impl Fn(&str) + Send + Sync + 'static,
    ) -> Result<Self> {
        let (stop, stopped) = channel();
        let cancelled = Arc::<AtomicBool>::default();
        let worker = Worker {
            role,
            remotes,
            cancelled: cancelled.clone(),
            report: Box::new(report),
            reported: Mutex::default(),
        };
        let thread = builder().spawn(move || worker.run(&stopped))?;
        Ok(Self {
            stop: Some(stop),
            cancelled,
            thread,
        })
    }
}

impl Drop for BackgroundSync {
    fn drop(&mut self) {
        self.stop = None;
        wait_for_thread(&self.thread, EXIT_TIMEOUT);
        self.cancelled.store(true, Ordering::Relaxed);
        wait_for_thread(&self.thread, CANCEL_TIMEOUT);
    }
}

fn builder() -> thread::Builder {
    thread::Builder::new().name("consilience-remotes".into())
}

/// Waits for the next poll. Returns `false` as soon as the sender is dropped.
fn pause(stopped: &Receiver<()>) -> bool {
    stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout)
}

struct Worker {
    role: Option<Role>,
    remotes: Remotes,
    cancelled: Arc<AtomicBool>,
    report: Box<dyn Fn(&str) + Send + Sync>,
    /// The current problems of each link, by its directory, and those that concern all links.
    reported: Mutex<BTreeMap<Option<PathBuf>, Vec<String>>>,
}

impl Worker {
    fn run(&self, stopped: &Receiver<()>) {
        let poll = Occasion::Poll(SystemTime::now());
        thread::scope(|scope| {
            let mut threads = BTreeMap::new();
            let mut update = || {
                let failure = self.update_threads(&mut threads, scope, poll).err();
                let failure = failure.map(|error| format!("cannot sync with remotes: {error}"));
                self.report_new(None, Vec::from_iter(failure));
            };

            update();
            while pause(stopped) {
                update();
            }
            // A remote that was added a moment ago gets the last sync too.
            update();
        });
    }

    /// Keeps one thread for each location id. Dropping its sender ends a thread.
    fn update_threads<'scope>(
        &'scope self,
        threads: &mut BTreeMap<String, Sender<()>>,
        scope: &'scope Scope<'scope, '_>,
        poll: Occasion,
    ) -> Result<()> {
        let locations = self.remotes.location_ids()?;
        threads.retain(|location, _| locations.contains(location));

        for location in locations {
            if let Entry::Vacant(entry) = threads.entry(location.clone()) {
                let (stop, stopped) = channel();
                builder().spawn_scoped(scope, move || self.follow(&location, poll, &stopped))?;
                entry.insert(stop);
            }
        }
        Ok(())
    }

    /// Syncs all memories with the location that has this id.
    fn follow(&self, location: &str, poll: Occasion, stopped: &Receiver<()>) {
        let is_here = |link: &Link| link.remote().location.id() == location;
        let sync = |session: &mut Session, occasion| {
            // `run` reports a list that cannot be read.
            let _ = self.remotes.sync_due(is_here, session, occasion, |report| {
                self.report_new(Some(report.link.directory()), report.problems());
            });
        };

        let mut session = Session {
            cancelled: self.cancelled.clone(),
            is_unattended: self.role == Some(Role::Server),
            ..Session::default()
        };
        sync(&mut session, poll);
        while pause(stopped) {
            sync(&mut session, poll);
        }
        // The remaining writes are worth one more login.
        session.inaccessible.clear();
        sync(&mut session, Occasion::Exit);
    }

    fn report_new(&self, link: Option<PathBuf>, problems: Vec<String>) {
        if self.cancelled.load(Ordering::Relaxed) {
            // The program is closing the store.
            return;
        }

        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let reported = reported.entry(link).or_default();
        for problem in problems
            .iter()
            .filter(|problem| !reported.contains(problem))
        {
            (self.report)(problem);
        }
        *reported = problems;
    }
}
