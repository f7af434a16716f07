//! Adds the saved remotes to the health check and the metrics.

use std::fmt::Write;
use std::sync::Mutex;
use std::time::Duration;

use consilience::{Monitor, lock};

use crate::sync::remotes::{Obstacle, Remotes};
use crate::sync::sharing::PERSONAL;

const METRIC: &str = "consilience_remote_failing_seconds";

/// The latest reading of the remotes.
pub struct RemoteMonitor {
    /// How long a remote may fail before the node is unhealthy. `None` disables that.
    alarm_after: Option<Duration>,
    samples: Mutex<String>,
}

impl RemoteMonitor {
    pub fn new(alarm_after: Option<Duration>) -> Self {
        Self {
            alarm_after,
            samples: Mutex::default(),
        }
    }

    /// Takes a new reading, and returns the problems for the health check.
    pub fn update(&self, remotes: &Remotes) -> Vec<String> {
        let Ok(links) = remotes.links() else {
            // The error could quote a file that holds keys.
            let problem = "The list of remotes cannot be read: run `consilience status`.";
            return Vec::from_iter(self.alarm_after.map(|_| problem.into()));
        };

        let mut samples = String::new();
        // The store's own monitor reports the hold of the personal memory.
        let mut held = remotes.obstructed().unwrap_or_default();
        held.retain(|each| each.obstacle == Some(Obstacle::Copy) && each.memory != PERSONAL);
        let describe = |held| format!("A shared memory is offline: {held}.");
        let mut problems: Vec<_> = held.iter().map(describe).collect();
        for link in links {
            let memory = link.memory();
            let remote = link.remote().location.to_string();
            let failing = link
                .state()
                .failing_since
                .map(|since| since.elapsed().unwrap_or_default());
            let seconds = failing.unwrap_or_default().as_secs();
            if self.alarm_after.is_some() && failing >= self.alarm_after {
                problems.push(format!(
                    "The remote {remote} of \"{memory}\" has been failing for {seconds} s."
                ));
            }

            let [memory, remote] = [memory, &remote].map(Monitor::quote_label);
            let _ = writeln!(
                samples,
                "{METRIC}{{memory={memory},remote={remote}}} {seconds}"
            );
        }
        *lock(&self.samples) = samples;
        problems
    }

    /// Returns a metric family, which is valid in both text formats.
    pub fn metrics(&self) -> String {
        let help = "Time for which all syncs with the remote have failed, or 0.";
        format!(
            "# HELP {METRIC} {help}\n# TYPE {METRIC} gauge\n{}",
            lock(&self.samples)
        )
    }
}
