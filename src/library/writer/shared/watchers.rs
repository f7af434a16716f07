//! The threads that wait for a change, by space, so that a commit wakes only those of its spaces.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Instant;

use consilience_crdt::model::SpaceName;

use crate::storage::lock;

/// The signal of each space that has been watched since its last change.
#[derive(Default)]
pub struct Watchers(Mutex<BTreeMap<SpaceName, Arc<Signal>>>);

/// Is raised once, by the next change to a space.
#[derive(Default)]
pub struct Signal {
    is_raised: Mutex<bool>,
    raised: Condvar,
}

impl Watchers {
    /// Call this before reading the space, so that no change falls between the read and the wait.
    pub fn subscribe(&self, space: &SpaceName) -> Arc<Signal> {
        lock(&self.0).entry(space.clone()).or_default().clone()
    }

    /// Call this after the change has become visible.
    pub fn wake(&self, space: &SpaceName) {
        if let Some(signal) = lock(&self.0).remove(space) {
            signal.raise();
        }
    }

    pub fn wake_all(&self) {
        for signal in std::mem::take(&mut *lock(&self.0)).values() {
            signal.raise();
        }
    }
}

impl Signal {
    fn raise(&self) {
        *lock(&self.is_raised) = true;
        self.raised.notify_all();
    }

    /// Blocks until the signal is raised or the deadline passes.
    pub fn wait(&self, deadline: Instant) {
        let timeout = deadline.saturating_duration_since(Instant::now());
        drop(
            self.raised
                .wait_timeout_while(lock(&self.is_raised), timeout, |is_raised| !*is_raised),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Store;

    #[test]
    fn a_commit_wakes_only_the_watchers_of_its_spaces() {
        let store = Store::in_memory().unwrap();
        let [busy, _] = ["busy", "idle"].map(|name| store.space(name).unwrap());
        let local = store.local().unwrap();
        let signals = ["busy", "idle"].map(|name| {
            local
                .writer
                .shared
                .watchers
                .subscribe(&SpaceName::new(name).unwrap())
        });

        busy.cite("tea", ["chat"]).unwrap();
        assert_eq!(
            signals.map(|signal| *lock(&signal.is_raised)),
            [true, false]
        );
    }
}
