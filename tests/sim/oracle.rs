//! The reference model: computes the expected state of a replica from the events alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::codec::{event_hash, unique_dot};
use consilience_crdt::model::{Dot, Entries, Entry, Event, Hash4, Key, PatternId, Versions};
use consilience_crdt::replica::{Replica, Storage};

/// Every event that was ever acknowledged. Each is stored under both its original dot and the dot
/// it gets after a fork.
#[derive(Default)]
pub struct Oracle(BTreeMap<EventId, Arc<Event>>);

/// Identifies an event. A dot alone is ambiguous, because two processes may have used it.
pub type EventId = (Dot, Hash4);

impl Oracle {
    /// Records an acknowledged event.
    pub fn add(&mut self, event: &Event) {
        let id = (event.dot.clone(), event_hash(event));
        let event = Arc::new(event.clone());
        self.0.insert(renamed(&id), event.clone());
        self.0.insert(id, event);
    }

    /// Checks that a replica's state is exactly the result of the events in its version vector, and
    /// describes the first mismatch. Lost patterns are skipped until they are restored.
    pub fn check<S: Storage>(&self, replica: &Replica<S>) -> Result<(), String> {
        // During a merge, the patterns before `next` already contain the events of the peer.
        let merge = replica.merging().map_err(|error| error.to_string())?;
        let ahead = merge
            .as_ref()
            .map_or_default(|(versions, _)| versions.clone());
        let mut events: BTreeMap<_, _> = applied(replica, replica.versions())
            .into_iter()
            .map(|id| (id, false))
            .collect();
        for id in applied(replica, &ahead) {
            events.entry(id).or_insert(true);
        }

        let next = merge.map_or_default(|(_, next)| next);
        let mut shown = BTreeMap::<PatternId, BTreeMap<EventId, Entry>>::new();
        let mut removes = Vec::new();
        for (id, is_ahead) in events {
            let event = self.0.get(&id).ok_or(format!("{id:?} was never written"))?;
            let key = replica.key(&event.pattern);
            if replica.lost().contains_key(&key) || (is_ahead && key >= next) {
                continue;
            }
            removes.extend(
                event
                    .removes
                    .iter()
                    .map(|removed| (&event.pattern, removed)),
            );
            shown
                .entry(event.pattern.clone())
                .or_default()
                .insert(id, event.writes.clone());
        }

        for (pattern, (dot, removed)) in removes {
            let id = (dot.clone(), removed.hash);
            // Two processes can write the same event, one before and one after learning of a fork.
            // The oracle keeps either, so the removal may name an entry by its other dot.
            let original = self.0.get(&id).map(|event| (event.dot.clone(), id.1));
            for id in [renamed(&id), id].into_iter().chain(original) {
                if let Some(entry) = shown
                    .get_mut(pattern)
                    .and_then(|entries| entries.get_mut(&id))
                {
                    entry.remove(&removed.parts);
                }
            }
        }

        for (pattern, entries) in shown {
            let alive = entries.into_iter().filter(|(_, entry)| !entry.is_empty());
            let expected: Entries = alive.map(|((dot, _), entry)| (dot, entry)).collect();
            let stored = replica
                .entries(&pattern)
                .map_err(|error| error.to_string())?;
            if stored != expected {
                return Err(format!(
                    "{pattern} is {stored:?}, but replaying its events gives {expected:?}"
                ));
            }

            let missing = replica
                .missing_contents(&pattern)
                .map_err(|error| error.to_string())?;
            if !missing.is_empty() {
                return Err(format!(
                    "{pattern} is missing the content blobs {missing:?}"
                ));
            }
        }
        Ok(())
    }
}

/// The id of an event after a fork.
pub fn renamed((dot, hash): &EventId) -> EventId {
    (unique_dot(dot, *hash), *hash)
}

/// Returns the events covered by a version vector, identified by the hashes that the replica
/// stores.
pub fn applied<S: Storage>(replica: &Replica<S>, versions: &Versions) -> BTreeSet<EventId> {
    let dots = versions.iter().flat_map(|newest| {
        (1..=newest.counter).map(move |counter| Dot {
            actor: *newest.actor,
            counter,
        })
    });
    let hash = |dot: &Dot| replica.storage().hash(dot).unwrap_or_default();
    dots.map(|dot| (dot.clone(), hash(&dot))).collect()
}

/// The patterns of a replica that are lost.
pub fn lost<S: Storage>(replica: &Replica<S>) -> BTreeSet<Key> {
    replica.lost().keys().copied().collect()
}
