//! The search index on the command line: background builds, and the progress of a build.

use std::io::{self, IsTerminal};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use consilience::Space;

use super::output::percent_progress;

/// How often the progress is polled. Faster queries show none.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs `query`. On a terminal, shows the progress of the index build that it waits for, if any.
pub fn with_progress<T>(space: &Space, query: impl FnOnce() -> T) -> T {
    if !io::stderr().is_terminal() {
        return query();
    }

    thread::scope(|scope| {
        let (_running, finished) = channel();
        let show = move || show_progress(space, &finished);
        drop(thread::Builder::new().spawn_scoped(scope, show));
        query()
    })
}

/// Updates a progress indicator until `finished` disconnects.
fn show_progress(space: &Space, finished: &Receiver<()>) {
    let mut bar = None;
    while finished.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        match space.inspect().indexing_progress() {
            Ok(Some(percent)) => {
                let bar = bar.get_or_insert_with(|| percent_progress("building the search index"));
                bar.set_position(percent.into());
            }
            Ok(None) => {}
            // The query is failing too, and reports the error.
            Err(_) => break,
        }
    }
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
}
