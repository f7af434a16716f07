//! [`Space`], with the methods that write and read individual patterns.
//!
//! A write is validated here and sent to the writer thread as a batch of changes. Except for
//! [`Space::queue`], it is durable when the method returns. Reads do not wait for the writer.

pub(super) mod ids;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex};

use consilience_crdt::model::{Change, Digest, EpisodeId, Invalid, Pattern, PatternId, SpaceName};
use serde::de::DeserializeOwned;

use super::handle::Store;
use super::observation::{Observation, warn_about_dropped};
use crate::concurrency::lock;
use crate::deletion::Shows;
use crate::error::{Error, ErrorKind, Result};
use crate::platform::environment;
use crate::process::{Call, Local, Removal, Request};
use crate::tombstone::{BY_MEANING, space_of};
use crate::writer::{ReadMode, Reported, Writes, milliseconds};

/// A named set of patterns, and the unit of replication. Cheap to clone.
///
/// Write with [`Space::observe`], read with [`Space::get`] and search with [`Space::query`].
/// [`Space::trash`], [`Space::inspect`] and [`Space::replication`] return handles for the other
/// operations.
#[derive(Clone)]
pub struct Space {
    pub(crate) store: Store,
    pub(crate) name: SpaceName,
    /// The first error from a queued write since the last flush.
    pub(crate) queued_error: Arc<Mutex<Option<Error>>>,
    pub(super) read_mode: ReadMode,
    /// See [`Space::readable`].
    pub(super) skips_lost: bool,
}

impl fmt::Debug for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Space")
            .field("name", &self.name())
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

impl Store {
    /// Returns a handle to a space that may not exist.
    pub(crate) fn handle_of(&self, name: SpaceName) -> Space {
        Space {
            store: self.clone(),
            name,
            queued_error: Arc::default(),
            read_mode: ReadMode::MayWrite,
            skips_lost: false,
        }
    }

    /// Returns the space with this name, creating it if necessary. Fails if the name is invalid,
    /// if the space is missing and the store is read-only, or if it was dropped from this node.
    ///
    /// Spaces are replicated to peers, except those whose name starts with a dot.
    pub fn space(&self, name: impl AsRef<str>) -> Result<Space> {
        let name = SpaceName::new(name.as_ref())?;
        let space = self.handle_of(name);

        match self.check_mode() {
            Ok(()) => space.call(Call::create_space)?,
            Err(read_only) => {
                space.len().map_err(|error| match error.kind() {
                    ErrorKind::NotFound => {
                        read_only.context(&format!("cannot create space \"{}\"", space.name))
                    }
                    _ => error,
                })?;
            }
        }
        Ok(space)
    }

    /// Like [`Store::space`], but fails if the space does not exist.
    pub fn existing_space(&self, name: impl AsRef<str>) -> Result<Space> {
        let name = SpaceName::new(name.as_ref())?;
        if name.is_hidden() {
            self.check_not_dropping(&name)?;
            return Err(Error::no_space(&name));
        }

        self.check_exists(&name)?;
        Ok(self.handle_of(name))
    }
}

impl Space {
    /// Returns the name of the space.
    pub fn name(&self) -> &str {
        self.name.as_str()
    }

    /// Returns the store that the space belongs to.
    #[doc(hidden)]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Writes an observation, creating the pattern if necessary.
    ///
    /// The write is durable when this returns. Fails if any value of the observation is invalid.
    ///
    /// An observation that only repeats what this node already holds is not recorded, so it loses
    /// to a concurrent removal on another node. Values that only an engine has reported count as
    /// new.
    pub fn observe(&self, observation: Observation) -> Result<()> {
        self.observe_all([observation]).map(drop)
    }

    /// Writes several observations atomically, and returns how many of them added something new.
    ///
    /// After a crash, either all of them are stored or none. After an error, nothing has changed.
    pub fn observe_all(
        &self,
        observations: impl IntoIterator<Item = Observation>,
    ) -> Result<usize> {
        self.change_all(self.changes_for(&mut observations.into_iter())?)
    }

    /// Converts observations into changes to this space, and logs the fields that they drop.
    pub(super) fn changes_for(
        &self,
        observations: &mut dyn Iterator<Item = Observation>,
    ) -> Result<Writes> {
        let mut dropped = BTreeSet::new();
        let mut changes = Vec::new();
        for mut observation in observations {
            dropped.extend(observation.dropped_fields());
            if let Some(id) = self.normalized_id(&observation.pattern)? {
                observation.pattern = id;
            }
            changes.push(observation.into_change()?);
        }
        warn_about_dropped(dropped);
        Ok(Arc::new(changes))
    }

    /// Like [`Space::observe`], but returns without waiting for the disk, unless another process
    /// has the store open. Use [`Space::flush`] to wait for queued writes and collect their errors.
    ///
    /// If the queue is full, fails with [`ErrorKind::Busy`](crate::ErrorKind::Busy) and writes
    /// nothing.
    pub fn queue(&self, observation: Observation) -> Result<()> {
        let changes = self.changes_for(&mut [observation].into_iter())?;
        let Some(local) = self.store.local() else {
            return self.change_all(changes).map(drop);
        };
        self.store.check_mode()?;
        local.check_writable()?;
        let queued_error = self.queued_error.clone();
        local
            .writer
            .try_write(self.name.clone(), changes, move |result| {
                if let Err(error) = result {
                    lock(&queued_error).get_or_insert(error);
                }
            })
    }

    /// Waits until all previously queued writes are durable.
    ///
    /// Returns the first error of any write queued through this `Space` or its clones that has
    /// failed since the last flush.
    pub fn flush(&self) -> Result<()> {
        // Jobs are committed in order, so an empty job acts as a barrier.
        let written = self
            .store
            .local()
            .map_or(Ok(()), |local| local.writer.run(&self.name, |_| Ok(())));
        lock(&self.queued_error).take().map_or(written, Err)
    }

    /// Adds episodes to a pattern without changing its other fields, creating it if necessary.
    ///
    /// Every call is a write, even if the pattern already cites the episodes. They therefore
    /// survive a concurrent removal or retraction on another node (add-wins). Repeating a call
    /// does not grow the pattern.
    pub fn cite<E: AsRef<str>>(
        &self,
        pattern: impl AsRef<str>,
        episodes: impl IntoIterator<Item = E>,
    ) -> Result<()> {
        let pattern = self.stored_id(pattern.as_ref())?;
        let episodes = parse_ids(episodes)?;
        self.change(Change::CiteAgain(pattern, episodes)).map(drop)
    }

    /// Like [`Space::cite`], but writes nothing for the episodes that are cited manually already.
    #[doc(hidden)]
    pub fn cite_missing<E: AsRef<str>>(
        &self,
        pattern: impl AsRef<str>,
        episodes: impl IntoIterator<Item = E>,
    ) -> Result<()> {
        let pattern = self.stored_id(pattern.as_ref())?;
        self.change(Change::CiteMissing(pattern, parse_ids(episodes)?))
            .map(drop)
    }

    /// Removes episodes from a pattern. Returns `true` if the pattern cited any of them.
    ///
    /// The rest of the pattern is kept; if nothing remains, the pattern disappears. An episode that
    /// another replica adds concurrently survives (add-wins).
    pub fn retract<E: AsRef<str>>(
        &self,
        pattern: impl AsRef<str>,
        episodes: impl IntoIterator<Item = E>,
    ) -> Result<bool> {
        let pattern = self.stored_id(pattern.as_ref())?;
        let episodes = parse_ids(episodes)?;
        let mut retractions = Vec::new();
        for id in self.continuations(vec![pattern.clone()])? {
            if let Some(continuation) = self.excerpt(&id, episodes.clone())?
                && !continuation.episodes.is_disjoint(&episodes)
            {
                retractions.push(Change::Retract(id, episodes.clone()));
            }
        }
        retractions.push(Change::Retract(pattern, episodes));
        Ok(self.remove_once(retractions, Call::write)? > 0)
    }

    /// Like [`Space::retract`], for several patterns in one atomic write. Returns how many of them
    /// cited any of their episodes. Ignores continuations.
    #[doc(hidden)]
    pub fn retract_all<'a>(
        &self,
        retractions: impl IntoIterator<Item = (&'a PatternId, &'a BTreeSet<EpisodeId>)>,
    ) -> Result<usize> {
        let changes = retractions
            .into_iter()
            .map(|(pattern, episodes)| Change::Retract(pattern.clone(), episodes.clone()));
        self.remove_once(changes, Call::write)
    }

    /// Withdraws this replica's opinion (its confidence and strength) on a pattern. Returns `true`
    /// if it had one.
    pub fn withdraw(&self, pattern: impl AsRef<str>) -> Result<bool> {
        let withdrawal = Change::Withdraw(self.stored_id(pattern.as_ref())?);
        Ok(self.remove_once([withdrawal], Call::write)? > 0)
    }

    /// Removes a pattern. Returns `true` if it existed. To be able to undo the removal, use
    /// [`Space::trash`].
    ///
    /// Concurrent writes by other replicas survive the removal (add-wins).
    pub fn remove(&self, pattern: impl AsRef<str>) -> Result<bool> {
        Ok(self.remove_all([pattern])? > 0)
    }

    /// Removes several patterns atomically, and returns how many of them existed. After a crash,
    /// either all of them are removed or none.
    pub fn remove_all<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
    ) -> Result<usize> {
        let ids = self.with_continuations(self.stored_ids(patterns)?)?;
        self.remove_once(ids.into_iter().map(Change::Remove), Call::write)
    }

    /// Makes the `call` that applies `removals`, so that it takes effect once even if the process
    /// that has the store open dies.
    pub(super) fn remove_once(
        &self,
        removals: impl IntoIterator<Item = Change>,
        call: impl Fn(SpaceName, Writes) -> Request<usize>,
    ) -> Result<usize> {
        self.store.check_mode()?;
        let removal = Removal::new(&self.name, timestamped(removals), &call);
        self.store.access().remove(removal)
    }

    /// Adds the continuations of these patterns: see [`Feed::by_meaning`](crate::Feed::by_meaning).
    pub(super) fn with_continuations(
        &self,
        mut ids: BTreeSet<PatternId>,
    ) -> Result<BTreeSet<PatternId>> {
        ids.extend(self.continuations(ids.iter().cloned().collect())?);
        Ok(ids)
    }

    /// Returns the continuations of these patterns, including removed ones.
    pub(super) fn continuations(&self, ids: Vec<PatternId>) -> Result<Vec<PatternId>> {
        match self.tombstone_space().find(BY_MEANING) {
            Ok(None) => Ok(Vec::new()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            _ => self.call(|space| Call::continuations(space, ids)),
        }
    }

    /// Returns a handle to this space's tombstone space, which may not exist.
    pub(crate) fn tombstone_space(&self) -> Self {
        Self {
            name: space_of(&self.name),
            ..self.clone()
        }
    }

    /// Reads a tombstone or a sentinel, without leaving the fast open path.
    pub(crate) fn tombstone(&self, id: &str) -> Result<Option<Pattern>> {
        match self.tombstone_space().find(id) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            tombstone => tombstone,
        }
    }

    /// Like [`Store::call`], for a call that takes the name of this space.
    pub(crate) fn call<T: DeserializeOwned>(
        &self,
        call: impl FnOnce(SpaceName) -> Request<T>,
    ) -> Result<T> {
        let request = call(self.name.clone());
        if self.read_mode == ReadMode::Passive
            && let Some(local) = self.store.local()
        {
            match request.read_passively(&local) {
                // Another process may have taken over.
                Err(error) if error.is_store_closed() => {}
                result => return result,
            }
        }
        self.store.call(&request)
    }

    /// Returns a handle that only reads, and does so [passively](ReadMode::Passive) while this
    /// process has the store open.
    pub(crate) fn passive(&self) -> Self {
        Self {
            read_mode: ReadMode::Passive,
            ..self.clone()
        }
    }

    /// Removes the patterns that deletions have emptied and applies an erasure, unless this handle
    /// is passive.
    pub(crate) fn apply_deletions(&self) {
        if self.read_mode == ReadMode::MayWrite {
            self.read_locally(Shows::state, |_| Ok(()));
        }
    }

    /// Like [`Space::apply_deletions`], and returns whether that has succeeded.
    pub(crate) fn try_apply_deletions(&self) -> bool {
        let has_failed = |local: &Local| Ok(local.retractor.has_failed(&self.name));
        matches!(
            self.read_locally(Shows::state, has_failed),
            None | Some(Ok(false))
        )
    }

    /// Returns those `episodes` that were deleted and are not in the `erased` of this space.
    pub(crate) fn deleted_among(&self, episodes: Vec<String>) -> Result<BTreeSet<String>> {
        self.call(|space| Call::deleted_among(space, episodes))
    }

    /// Whether the space exists. Never waits for the writer thread.
    pub(crate) fn exists(&self) -> Result<bool> {
        match self.store.local() {
            Some(local) => Ok(local.writer.space(&self.name).is_some()),
            None => match self.store.check_exists(&self.name) {
                Err(error) if error.kind() == ErrorKind::NotFound || error.is_about_a_drop() => {
                    Ok(false)
                }
                result => result.map(|()| true),
            },
        }
    }

    pub(crate) fn change(&self, change: Change) -> Result<bool> {
        Ok(self.change_all(timestamped([change]))? > 0)
    }

    pub(crate) fn change_all(&self, changes: impl Into<Writes>) -> Result<usize> {
        self.call(|space| Call::write(space, changes.into()))
    }

    /// Applies automatic writes from an engine, skipping any that the store rejects. Returns one
    /// result per change.
    pub(crate) fn report_all(&self, changes: Writes) -> Result<Vec<Reported>> {
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        self.call(|space| Call::report(space, changes))
    }

    /// Reads a pattern, or returns `None` if it does not exist.
    ///
    /// Does not wait for pending writes: a queued write becomes visible once it is durable. Fails
    /// with [`ErrorKind::Damaged`] if the pattern is lost, or is absent and may have been lost.
    pub fn get(&self, pattern: impl AsRef<str>) -> Result<Option<Pattern>> {
        let id = pattern.as_ref();
        let found = self.find(self.stored_id(id)?)?;
        if found.is_none() && self.call(Call::may_lack_patterns)? {
            let message = format!(
                "pattern \"{id}\" is absent, but may have been lost, because the log is damaged: \
                 run `consilience repair`"
            );
            return Err(Error::new(ErrorKind::Damaged, message));
        }
        Ok(found)
    }

    /// Like [`Space::get`], but takes the id literally and trusts an absence. For the reads that
    /// prepare a write, which has to work during a repair.
    #[doc(hidden)]
    pub fn find(&self, pattern: impl AsRef<str>) -> Result<Option<Pattern>> {
        let id = PatternId::new(pattern.as_ref())?;
        self.call(|space| Call::get(space, id))
    }

    /// Like [`Space::get`], but may leave out opinions and the episodes that are not `sought`,
    /// unless the pattern is nearly full. Waits for the writer thread, so it only pays off for a
    /// large pattern.
    pub(crate) fn excerpt(
        &self,
        id: &PatternId,
        sought: BTreeSet<EpisodeId>,
    ) -> Result<Option<Pattern>> {
        let excerpt = self.read_locally(Shows::state, |Local { writer, .. }| {
            let id = id.clone();
            writer.inspect(&self.name, move |replica| replica.excerpt(&id, &sought))
        });
        excerpt.unwrap_or_else(|| self.find(id))
    }

    /// Returns the number of patterns.
    pub fn len(&self) -> Result<usize> {
        self.call(Call::pattern_count)
    }

    /// Returns `true` if the space has no patterns.
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Runs a read that has no [`Call`]. Returns `None` unless this process has the store open, and
    /// keeps it until the read ends.
    pub(crate) fn read_locally<T>(
        &self,
        shows: fn(&SpaceName) -> Shows<T>,
        read: impl FnOnce(&Local) -> Result<T>,
    ) -> Option<Result<T>> {
        let local = self.store.local()?;
        match shows(&self.name).read(&local.retractor, self.read_mode, || read(&local)) {
            Err(error) if error.is_store_closed() => None,
            result => Some(result),
        }
    }

    pub(crate) fn root_and_len(&self) -> Result<(Digest, usize)> {
        self.call(Call::view)
    }
}

/// Parses strings into a set of pattern or episode ids.
pub(crate) fn parse_ids<I, T>(texts: impl IntoIterator<Item = T>) -> Result<BTreeSet<I>>
where
    I: Ord + for<'a> TryFrom<&'a str, Error = Invalid>,
    T: AsRef<str>,
{
    Ok(texts
        .into_iter()
        .map(|text| I::try_from(text.as_ref()))
        .collect::<Result<_, _>>()?)
}

/// Timestamps changes with the current time.
pub(crate) fn timestamped(changes: impl IntoIterator<Item = Change>) -> Writes {
    let now = milliseconds(environment::now());
    Arc::new(changes.into_iter().map(|change| (change, now)).collect())
}
