//! Syncs with the remotes on a thread of a long-running program.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use super::handle::Remotes;
use super::link::Exchangers;
use super::state::Occasion;
use crate::error::Result;
use crate::support::sync::wait_for_thread;

/// How often the thread checks whether a sync is due. A check contacts no remote.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last sync may delay the exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the thread then gets to kill git. Bounded because a network drive can hang.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(300);

/// Syncs with all remotes at once, soon after each write, and periodically, with backoff after a
/// failure. Shared memories are covered while a [`Supervisor`](crate::sharing::Supervisor) keeps
/// them open.
///
/// Dropping it uploads the remaining writes, which blocks for up to about 5 seconds.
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
    pub fn start(remotes: Remotes, report: impl Fn(&str) + Send + 'static) -> Result<Self> {
        let (stop, stopped) = channel();
        let cancelled = Arc::<AtomicBool>::default();
        let worker = Worker {
            remotes,
            exchangers: Exchangers::new(),
            cancelled: cancelled.clone(),
            report: Box::new(report),
            reported: BTreeMap::new(),
        };
        let thread = thread::Builder::new()
            .name("consilience-remotes".into())
            .spawn(move || worker.run(&stopped))?;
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

struct Worker {
    remotes: Remotes,
    exchangers: Exchangers,
    cancelled: Arc<AtomicBool>,
    report: Box<dyn Fn(&str) + Send>,
    /// The current problems of each link, by its directory, and those that concern all links.
    reported: BTreeMap<Option<PathBuf>, Vec<String>>,
}

impl Worker {
    fn run(mut self, stopped: &Receiver<()>) {
        let poll = Occasion::Poll(SystemTime::now());
        self.sync(poll);
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            self.sync(poll);
        }

        // A remote that is down must not use up the time of the others.
        self.sync(Occasion::Exit { retries: false });
        self.sync(Occasion::Exit { retries: true });
    }

    fn sync(&mut self, occasion: Occasion) {
        let reports = self
            .remotes
            .sync_due(None, &mut self.exchangers, occasion, &self.cancelled);
        if self.cancelled.load(Ordering::Relaxed) {
            // The program is closing the store.
            return;
        }

        let failure = reports.as_ref().err();
        let failure = failure.map(|error| format!("cannot sync with remotes: {error}"));
        self.report_new(None, Vec::from_iter(failure));

        for report in reports.unwrap_or_default() {
            self.report_new(Some(report.link.directory()), report.problems());
        }
    }

    fn report_new(&mut self, link: Option<PathBuf>, problems: Vec<String>) {
        let reported = self.reported.entry(link).or_default();
        for problem in problems
            .iter()
            .filter(|problem| !reported.contains(problem))
        {
            (self.report)(problem);
        }
        *reported = problems;
    }
}
