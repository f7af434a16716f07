//! The threads and streams that wait for a change, by space, so that a commit wakes only those of
//! its spaces.

use std::collections::BTreeMap;
use std::sync::Mutex;

use consilience_crdt::model::SpaceName;
use event_listener::{Event, EventListener};

use crate::concurrency::lock;

/// An event for each space that has been watched since its last change.
#[derive(Default)]
pub struct Watchers(Mutex<BTreeMap<SpaceName, Event>>);

impl Watchers {
    /// Returns a listener that the next change to the space wakes. Call this before reading the
    /// space, so that no change falls between the read and the wait.
    pub fn subscribe(&self, space: &SpaceName) -> EventListener {
        lock(&self.0).entry(space.clone()).or_default().listen()
    }

    /// Call this after the change has become visible.
    pub fn wake(&self, space: &SpaceName) {
        let event = lock(&self.0).remove(space);
        if let Some(event) = event {
            event.notify(usize::MAX);
        }
    }

    pub fn wake_all(&self) {
        let events = std::mem::take(&mut *lock(&self.0));
        for event in events.values() {
            event.notify(usize::MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use event_listener::Listener;

    use super::*;
    use crate::Store;

    #[test]
    fn a_commit_wakes_only_the_watchers_of_its_spaces() {
        let store = Store::in_memory().unwrap();
        let [busy, _] = ["busy", "idle"].map(|name| store.space(name).unwrap());
        let local = store.local().unwrap();
        let subscribe = |name| local.writer.subscribe(&SpaceName::new(name).unwrap());
        let listeners = ["busy", "idle"].map(|name| subscribe(name).unwrap());

        busy.cite("tea", ["chat"]).unwrap();
        let are_woken = listeners.map(|listener| listener.wait_timeout(Duration::ZERO).is_some());
        assert_eq!(are_woken, [true, false]);
    }
}
