//! Syncs with the remotes in a long-running program.
//!
//! Each location has its own thread, so that a server that hangs delays no other.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use consilience::{Problems, Run, Worker, lock};

use super::handle::Remotes;
use super::link::{Link, Session};
use super::state::Occasion;
use crate::error::Result;
use crate::sync::sharing::claims::Role;

/// How often the thread checks whether a sync is due. A check contacts no remote.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last sync may delay the exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const THREAD_NAME: &str = "consilience-remotes";

/// Syncs with all remotes at once, soon after each write, and periodically, with backoff after a
/// failure. Shared memories are covered while a [`Supervisor`](crate::sync::sharing::Supervisor)
/// keeps them open.
///
/// Dropping it uploads the remaining writes, which blocks for up to about 5 seconds.
#[derive(Debug)]
#[must_use = "dropping this stops the sync"]
pub struct BackgroundSync {
    _worker: Worker,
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
        let cancelled = Arc::<AtomicBool>::default();
        let syncer = Arc::new(Syncer {
            role,
            remotes,
            poll: Occasion::Poll(SystemTime::now()),
            cancelled: cancelled.clone(),
            report: Box::new(report),
            reported: Mutex::default(),
        });
        let builder = Worker::builder(THREAD_NAME)
            .with_last_run()
            .waiting_at_most(EXIT_TIMEOUT)
            .cancelling(cancelled);
        let mut threads = Threads::default();
        // The last run gives a remote that was added a moment ago its last sync too.
        let worker = builder.start(move |_| {
            let failure = syncer.update_threads(&mut threads).err();
            let failure = failure.map(|error| format!("cannot sync with remotes: {error}"));
            syncer.report_new(None, Vec::from_iter(failure));
            Some(POLL_INTERVAL)
        })?;
        Ok(Self { _worker: worker })
    }
}

/// The threads of the locations. Dropping them runs their last syncs in parallel.
#[derive(Default)]
struct Threads {
    by_location: BTreeMap<String, Worker>,
    /// Those of removed remotes, which may still be waiting for a server.
    stopped: Vec<Worker>,
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.by_location.values().for_each(Worker::stop);
    }
}

struct Syncer {
    role: Option<Role>,
    remotes: Remotes,
    poll: Occasion,
    cancelled: Arc<AtomicBool>,
    report: Box<dyn Fn(&str) + Send + Sync>,
    /// The current problems of each link, by its directory, and those that concern all links.
    reported: Mutex<BTreeMap<Option<PathBuf>, Problems>>,
}

impl Syncer {
    /// Keeps one thread for each location id.
    fn update_threads(self: &Arc<Self>, threads: &mut Threads) -> Result<()> {
        let locations = self.remotes.location_ids()?;
        let is_removed = |location: &String, _: &mut Worker| !locations.contains(location);
        for (_, worker) in threads.by_location.extract_if(.., is_removed) {
            worker.stop();
            threads.stopped.push(worker);
        }
        threads.stopped.retain(|worker| !worker.has_ended());

        for location in locations {
            if let Entry::Vacant(entry) = threads.by_location.entry(location.clone()) {
                entry.insert(self.clone().follow(location)?);
            }
        }
        Ok(())
    }

    /// Starts the thread that syncs all memories with the location that has this id.
    fn follow(self: Arc<Self>, location: String) -> Result<Worker> {
        let mut session = Session {
            cancelled: self.cancelled.clone(),
            is_unattended: self.role == Some(Role::Server),
            ..Session::default()
        };
        let builder = Worker::builder(THREAD_NAME).with_last_run();
        Ok(builder.start(move |run| {
            let mut occasion = self.poll;
            if run == Run::Last {
                // The remaining writes are worth one more login.
                session.inaccessible.clear();
                occasion = Occasion::Exit;
            }
            let is_here = |link: &Link| link.remote().location.id() == location;
            // The thread that starts this one reports a list that cannot be read.
            let _ = self
                .remotes
                .sync_due(is_here, &mut session, occasion, |report| {
                    self.report_new(Some(report.link.directory()), report.problems());
                });
            Some(POLL_INTERVAL)
        })?)
    }

    fn report_new(&self, link: Option<PathBuf>, problems: Vec<String>) {
        // A program that has cancelled the sync is closing the store.
        if !self.cancelled.load(Ordering::Relaxed) {
            let mut reported = lock(&self.reported);
            reported
                .entry(link)
                .or_default()
                .update(problems, &self.report);
        }
    }
}
