//! The outcome of a link's recent syncs, and when the next one is due. Performs no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use consilience::exchange::Exchanged;
use consilience::{SpaceName, Versions};
use serde::{Deserialize, Serialize};

use super::folder::FolderId;
use super::stale::Deliveries;

/// Uploads that are closer together than this count as one run of writes.
const QUIET: Duration = Duration::from_mins(1);

/// The seconds between two syncs in the background. The last value of a list repeats.
pub struct Pace {
    /// While nothing changes.
    idle: u64,
    /// With changes, by the number of uploads in a row. A burst of writes becomes one upload.
    pauses: &'static [u64],
    /// By the number of failures in a row.
    backoff: &'static [u64],
}

impl Pace {
    /// GitHub recommends at most 6 pushes a minute, and each login may ask the user for approval.
    pub const GIT: Self = Self {
        idle: 180,
        pauses: &[3, 3, 6, 12, 24, 30],
        backoff: &[20, 60, 180, 540, 900],
    };
    pub const FOLDER: Self = Self {
        idle: 15,
        pauses: &[3],
        backoff: &[10, 20, 40, 80, 160, 320, 640, 900],
    };
    /// New files count as changes here, so an idle sync only deletes obsolete ones.
    pub const UNSAVED: Self = Self {
        idle: 300,
        pauses: &[2],
        backoff: &[2, 4, 8, 16, 32, 60],
    };
}

/// A cause of a failed sync that only the user can remove.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Obstacle {
    /// The server refuses the login, or does not show the repository.
    Login,
    /// The other machines use another key.
    Key,
    /// The store was copied or restored, and has not been [released](consilience::Cluster::release).
    Copy,
}

/// The outcome of the recent syncs of one memory with one remote, by any process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkState {
    /// When a sync last succeeded.
    pub last_success: Option<SystemTime>,
    /// Why the latest sync failed, or `None` if it succeeded. The text can come from the server.
    pub last_error: Option<String>,
    /// Set if waiting will not cure `last_error`.
    pub obstacle: Option<Obstacle>,
    /// When the first of the failures since the last success happened.
    pub(crate) failing_since: Option<SystemTime>,
    /// Whether the askpass program has failed when a sync last allowed it.
    pub(super) has_askpass_failed: bool,
    pub(super) first_attempt: Option<SystemTime>,
    last_attempt: Option<SystemTime>,
    /// The number of failures since the last success.
    failures: usize,
    /// The number of uploads in the background since the last quiet minute.
    uploads: usize,
    /// The digest that the store had when the last successful sync began.
    pub(super) synced_digest: String,
    /// The changes that the remote had after the last success. An old state file lacks them.
    pub(super) versions: Option<BTreeMap<SpaceName, Versions>>,
    /// The erasures that the remote has missed.
    pub(super) deliveries: Deliveries,
    /// The id of the key under which the remote has `versions`.
    pub(super) key_id: [u8; 8],
    /// The folder in which the last successful sync left files.
    pub(super) folder: Option<FolderId>,
}

/// Why a process considers a sync.
#[derive(Clone, Copy, PartialEq)]
pub enum Occasion {
    /// The user has asked for one.
    Request,
    /// The periodic check of a process that has started at this time.
    Poll(SystemTime),
    /// The process is about to exit.
    Exit,
}

impl LinkState {
    pub(super) fn is_due(
        &self,
        occasion: Occasion,
        has_changes: bool,
        pace: &Pace,
        now: SystemTime,
    ) -> bool {
        match (occasion, self.last_attempt) {
            (Occasion::Request, _) => true,
            (Occasion::Exit, _) => has_changes,
            // The first poll of a process. `started` is in the future if the clock was set back.
            (Occasion::Poll(started), Some(last)) if last < started && started <= now => true,
            (Occasion::Poll(_), _) => !self.is_waiting(has_changes, pace, now),
        }
    }

    /// Whether the pause or the backoff after the last attempt is still running.
    pub(super) fn is_waiting(&self, has_changes: bool, pace: &Pace, now: SystemTime) -> bool {
        let step = |steps: &[u64], index: usize| steps[index.min(steps.len() - 1)];
        let seconds = match self.failures {
            0 if has_changes => step(pace.pauses, self.uploads),
            0 => pace.idle,
            failures => step(pace.backoff, failures - 1),
        };
        self.since_attempt(now) < Duration::from_secs(seconds)
    }

    /// An attempt in the future counts as long ago, because the clock was set back.
    fn since_attempt(&self, now: SystemTime) -> Duration {
        let elapsed = self
            .last_attempt
            .and_then(|last| now.duration_since(last).ok());
        elapsed.unwrap_or(Duration::MAX)
    }

    /// Records the outcome or the error of a sync.
    pub(super) fn record(
        &mut self,
        result: Result<&Exchanged, String>,
        occasion: Occasion,
        now: SystemTime,
    ) {
        if self.since_attempt(now) > QUIET {
            self.uploads = 0;
        }
        self.first_attempt.get_or_insert(now);
        self.last_attempt = Some(now);
        self.failing_since = result.is_err().then(|| self.failing_since.unwrap_or(now));
        match result {
            Ok(outcome) => {
                self.last_success = Some(now);
                self.last_error = None;
                self.failures = 0;
                let held = outcome.skipped.iter().chain(&outcome.versions);
                let held = held.map(|(space, versions)| (space.clone(), versions.clone()));
                self.versions = Some(held.collect());
                if outcome.written > 0 && occasion != Occasion::Request {
                    self.uploads = self.uploads.saturating_add(1);
                }
            }
            Err(error) => {
                self.last_error = Some(error);
                self.failures = self.failures.saturating_add(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// The seconds from the time 100 until a process that started at `started` syncs.
    fn wait(state: &LinkState, has_changes: bool, started: u64) -> u64 {
        let poll = Occasion::Poll(at(started));
        let is_due = |wait: &u64| state.is_due(poll, has_changes, &Pace::GIT, at(100 + wait));
        (0..10_000).find(is_due).unwrap()
    }

    /// The times of the syncs of a process that writes in each of these seconds.
    fn syncs(seconds: impl Iterator<Item = u64>, result: &Result<&Exchanged, String>) -> Vec<u64> {
        let poll = Occasion::Poll(at(0));
        let mut state = LinkState::default();
        let mut times = Vec::new();
        for now in seconds {
            if state.is_due(poll, true, &Pace::GIT, at(now)) {
                state.record(result.clone(), poll, at(now));
                times.push(now);
            }
        }
        times
    }

    #[test]
    fn a_sync_is_due_at_the_start_soon_after_a_write_and_periodically() {
        let mut state = LinkState::default();
        assert_eq!(wait(&state, false, 0), 0);

        state.record(Ok(&Exchanged::default()), Occasion::Request, at(100));
        assert_eq!(wait(&state, false, 101), 1);
        assert_eq!(wait(&state, true, 0), 3);
        assert_eq!(wait(&state, false, 0), 180);

        state.record(Ok(&Exchanged::default()), Occasion::Request, at(5000));
        assert_eq!(wait(&state, false, 0), 0, "the clock was set back");
    }

    #[test]
    fn the_pause_grows_while_writes_continue() {
        let mut upload = Exchanged::default();
        upload.written = 1;
        let times = syncs((0..110).chain(200..205), &Ok(&upload));
        assert_eq!(times, [0, 3, 9, 21, 45, 75, 105, 200, 203]);
    }

    #[test]
    fn failures_back_off_up_to_a_limit_even_with_new_writes() {
        let times = syncs(0..3000, &Err("refused".into()));
        assert_eq!(times, [0, 20, 80, 260, 800, 1700, 2600]);
    }
}
