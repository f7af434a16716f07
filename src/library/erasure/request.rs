//! An erasure request and its limits, and the access to a store that carrying it out needs.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{Change, Digest, Dot, Invalid, Key, PatternId, SpaceName, Versions};
use consilience_crdt::replica::{ALL_PATTERNS, AnyReplica, Erased, ErasedPatterns, Result};
use serde::{Deserialize, Serialize};

use crate::tombstone::is_sentinel;

/// How long a request is in force: 90 days. A node that is offline for longer is dropped from the
/// roster anyway.
pub const RETENTION_SECS: u64 = 90 * DAY_SECS;
pub(super) const DAY_SECS: u64 = 24 * 3600;
/// Maximum number of events in a request. Each takes about 100 bytes on every node.
pub const EVENTS_MAX: usize = 500;
/// Maximum number of patterns erased at once, so that a request fits in one pattern along with the
/// acknowledgements of all nodes.
pub const PATTERNS_MAX: usize = 25_000;
/// Maximum number of keys in a request. A pattern that has a tombstone takes two.
pub const KEYS_MAX: usize = 2 * PATTERNS_MAX;
/// A key that marks a request for a whole space, whose digest is another key: see `whole.rs`.
pub(super) const WHOLE_SPACE: Key = Digest([0xff; 16]);

/// Prefix of a request id, followed by a random number.
pub(super) const ID_PREFIX: &str = "erased-";
/// Maximum length of a request id in bytes. An archive repeats the id in each episode.
const ID_MAX: usize = 32;

/// A request to erase removed patterns.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Erasure {
    /// A random id.
    pub id: PatternId,
    /// Creation time, in seconds since the Unix epoch.
    pub at: u64,
    /// The Merkle tree keys of the patterns to erase.
    pub keys: Vec<Key>,
    /// The removal events, each with the digest of its space name. A node that has applied them has
    /// seen the removals, even if a pattern was restored later. Empty if unknown.
    pub events: Vec<(Digest, Dot)>,
}

impl Erasure {
    /// Creates a request without events. `number` must be random, and `at` is the current time in
    /// seconds since the Unix epoch.
    pub fn numbered(number: u64, at: u64, keys: Vec<Key>) -> Result<Self, Invalid> {
        Ok(Self {
            id: PatternId::new(&format!("{ID_PREFIX}{number:016x}"))?,
            at,
            keys,
            events: Vec::new(),
        })
    }

    /// The digest by which the events of a request refer to their space.
    pub fn space_digest(space: &SpaceName) -> Digest {
        digest(space.as_str().as_bytes())
    }

    /// Adds the latest event of each actor that has written to a space between two versions.
    pub fn add_events(&mut self, space: &SpaceName, before: &Versions, after: &Versions) {
        let name = Self::space_digest(space);
        let latest = after.dots.iter();
        let advanced = latest.filter(|(actor, counter)| **counter > before.get(actor));
        self.events
            .extend(advanced.map(|(&actor, &counter)| (name, Dot { actor, counter })));
    }

    /// Whether the patterns may belong to the space with this digest.
    pub fn concerns(&self, space: Digest) -> bool {
        self.events.is_empty() || self.events.iter().any(|(named, _)| *named == space)
    }

    /// Whether the request may erase anything from `space`.
    pub fn may_affect(&self, space: &SpaceName) -> bool {
        self.concerns(Self::space_digest(space)) || self.covers_whole(space)
    }

    /// The keys of a request that erases everything that a space has held. `versions` are those of
    /// the emptied space and of its tombstone space.
    pub fn keys_for_whole<'a>(
        space: &SpaceName,
        versions: impl Iterator<Item = &'a Versions>,
    ) -> Vec<Key> {
        let mut keys = vec![ALL_PATTERNS, Self::space_digest(space)];
        keys.extend(versions.map(|versions| digest(&encode(versions))));
        keys.push(WHOLE_SPACE);
        keys
    }

    /// The keys of a request that erases the deleted episodes of a space. Unlike the erasure of a
    /// fact, it keeps no removed pattern from being restored.
    pub fn keys_for_deleted(space: &SpaceName) -> Vec<Key> {
        vec![ALL_PATTERNS, Self::space_digest(space)]
    }

    /// Returns the events of `space` that a request for its deleted episodes covers, or `None` for
    /// any other request.
    pub(crate) fn versions_of_deleted(&self, space: &SpaceName) -> Option<Versions> {
        let name = Self::space_digest(space);
        let events = self.events.iter().filter(|(named, _)| *named == name);
        let dots = events.map(|(_, dot)| dot.clone().into());
        (self.keys == Self::keys_for_deleted(space)).then(|| dots.collect())
    }

    /// Whether the node that made this request for a whole space had exactly these events.
    pub(super) fn was_made_at(&self, versions: &Versions) -> bool {
        self.keys.contains(&digest(&encode(versions)))
    }

    /// Whether this request is for a whole space. Keys are stored in ascending order.
    pub(super) fn is_whole(&self) -> bool {
        self.keys.last() == Some(&WHOLE_SPACE)
    }

    /// Whether this request is for all of `space`, or of the space whose feed keeps records there.
    pub(crate) fn covers_whole(&self, space: &SpaceName) -> bool {
        let mut names = [space.as_str()].into_iter().chain(space.feed_target());
        self.is_whole() && names.any(|name| self.keys.contains(&digest(name.as_bytes())))
    }

    /// Whether this request is for all of `space`, and has events of `part` that are not in
    /// `versions`. `part` is the space itself, or its tombstone space.
    pub(crate) fn erases_after(
        &self,
        space: &SpaceName,
        part: &SpaceName,
        versions: &Versions,
    ) -> bool {
        self.covers_whole(space) && self.has_events_after(part, versions)
    }

    /// Whether this request has events of `space` that are not in `versions`.
    pub(crate) fn has_events_after(&self, space: &SpaceName, versions: &Versions) -> bool {
        let name = Self::space_digest(space);
        let mut events = self.events.iter().filter(|(named, _)| *named == name);
        events.any(|(_, dot)| versions.get(&dot.actor) < dot.counter)
    }

    /// Returns what a repair of `space` must not restore, or `None` if this request names nothing
    /// there. A request for the history of a space names no pattern, and stands for the `facts`.
    pub fn erased_in(
        &self,
        space: &SpaceName,
        facts: impl FnOnce() -> ErasedPatterns,
    ) -> Option<Erased> {
        let name = Self::space_digest(space);
        if !self.concerns(name) {
            return None;
        }

        let patterns = if self.is_anonymous_in(space) {
            facts()
        } else if !self.is_whole() {
            ErasedPatterns::Keys(self.keys.iter().copied().collect())
        } else if space.is_of_removed() {
            // The record of the erasure itself is among these.
            ErasedPatterns::Selected(Arc::new(|id| !is_sentinel(id)))
        } else {
            ErasedPatterns::Selected(Arc::new(|_| true))
        };
        let events = self.events.iter().filter(|(named, _)| *named == name);
        let events = events.map(|(_, dot)| dot.clone()).collect();
        Some(Erased { patterns, events })
    }

    /// Whether this request erases patterns of `space` without naming them, as that of a fact does.
    pub(crate) fn is_anonymous_in(&self, space: &SpaceName) -> bool {
        self.keys == [ALL_PATTERNS] && self.concerns(Self::space_digest(space))
    }

    /// Returns the keys of those requests that concern a space.
    pub fn keys_in(requests: &[Self], space: &SpaceName) -> BTreeSet<Key> {
        let concerned = requests.iter().filter(|erasure| erasure.may_affect(space));
        concerned
            .flat_map(|erasure| &erasure.keys)
            .copied()
            .collect()
    }

    /// Whether the request is well-formed and within the limits. Peers can send anything.
    pub(super) fn is_valid(&self) -> bool {
        let id = self.id.as_str();
        let is_alphanumeric = |suffix: &str| suffix.chars().all(char::is_alphanumeric);
        let has_valid_id =
            id.len() <= ID_MAX && id.strip_prefix(ID_PREFIX).is_some_and(is_alphanumeric);
        has_valid_id && (1..=KEYS_MAX).contains(&self.keys.len()) && self.events.len() <= EVENTS_MAX
    }

    pub(super) fn is_expired(&self, now: u64) -> bool {
        now.saturating_sub(self.at) > RETENTION_SECS
    }
}

/// Access to the spaces of one store, including its hidden ones.
pub trait ErasureIo {
    /// A failure of the store.
    type Error: From<Invalid>;

    /// The number of recent requests that have a pattern of their own in the member list. Every
    /// node holds that list, so the other requests share archives.
    const NOTICES_MAX: usize = 256;

    /// The current time, in seconds since the Unix epoch.
    fn now(&self) -> u64;
    /// A time that has certainly passed, even if the clock is ahead at the moment.
    fn confirmed_time(&self) -> u64 {
        self.now()
    }
    /// Whether the store keeps files that it cannot clean up. It then acknowledges no request.
    fn has_stray_files(&self) -> bool {
        false
    }
    fn spaces(&self) -> Vec<SpaceName>;
    /// Reads the replica of a space. Returns `None` if the store does not have the space.
    fn read<T: Send + 'static>(
        &mut self,
        space: &SpaceName,
        read: impl Fn(&AnyReplica) -> Result<T> + Send + 'static,
    ) -> Result<Option<T>, Self::Error>;
    /// Like [`Self::read`] for each of `spaces`, which a store can do in one job.
    fn read_each<T: Send + 'static>(
        &mut self,
        spaces: Vec<SpaceName>,
        read: impl Fn(&SpaceName, &AnyReplica) -> Result<T> + Clone + Send + 'static,
    ) -> Result<Vec<T>, Self::Error> {
        let mut results = Vec::new();
        for space in spaces {
            let read = read.clone();
            results.extend(self.read(&space.clone(), move |replica| read(&space, replica))?);
        }
        Ok(results)
    }
    /// Applies changes atomically, and creates the space if it is missing.
    fn write(&mut self, space: &SpaceName, changes: Vec<Change>) -> Result<(), Self::Error>;
    /// Returns the space and generation of each dropped replica that may still be in a file, in
    /// the order of the drops.
    fn dropped_replicas(&mut self) -> Result<Vec<(SpaceName, u32)>, Self::Error>;
    /// Returns the keys that the log's records of dropped spaces refer to, among those of the
    /// requests. The result may contain [`ALL_PATTERNS`].
    fn find_in_dropped_spaces(&mut self, requests: &[Erasure]) -> Result<Vec<Key>, Self::Error>;
}
