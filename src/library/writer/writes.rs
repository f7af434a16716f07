//! The writer jobs that change patterns.
//!
//! A batch of changes is atomic: it gets a commit of its own, and is rolled back if any change
//! fails. Manual writes also update the tombstones of the space in the same commit.

pub(super) mod removals;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, OnceLock};

use consilience_crdt::model::{
    Actor, Change, ContentDigests, Dot, Entries, EpisodeId, Event, Pattern, PatternId, Planned,
    ReplicaId, SpaceName, Stamp, Text,
};
use consilience_crdt::replica::{
    self, BatchOutcome, Client, Next, Response, RestoreActors, State, VersionRow,
};

use super::handle::Writer;
use super::shared::{Commit, Identity};
use super::system::{milliseconds, random};
use super::thread::job::{GROUP_COMMIT, JobKind, OWN_COMMIT};
use super::thread::{NOTHING_WRITTEN, WriterThread};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result, closed};
use crate::platform::environment;
use crate::storage::SpaceReplica;
use crate::tombstone::{self, Source};

/// Maximum number of queued non-blocking writes.
const MAX_QUEUED_WRITES: usize = 4096;
/// Number of patterns merged per job after a load.
const LOAD_STEP: usize = 1000;

/// A batch of changes, each with its opinion's timestamp in milliseconds since the Unix epoch.
pub type Writes = Arc<Vec<(Change, u64)>>;

/// A batch whose contents are hashed by whichever thread needs them first.
struct HashedWrites {
    changes: Writes,
    digests: Vec<OnceLock<ContentDigests>>,
}

impl HashedWrites {
    fn new(changes: Writes) -> Self {
        let digests = vec![OnceLock::new(); changes.len()];
        Self { changes, digests }
    }

    fn digests(&self, index: usize) -> ContentDigests {
        // Hashing twice costs less than sleeping while the other thread initializes the cell.
        self.digests[index].get().copied().unwrap_or_else(|| {
            let digests = self.changes[index].0.digests();
            *self.digests[index].get_or_init(|| digests)
        })
    }
}

/// The outcome of one change reported by an engine: the dot of its event, `None` if it contained
/// nothing new, or an error if it was rejected. A rejection does not affect the rest of the batch.
pub type Reported = Result<Option<Dot>>;

/// Selects the writes that only this clone of a store has made.
#[derive(Clone, Debug)]
pub enum Own {
    /// All events not covered by the version vector that both clones have in common, by space.
    NotIn(BTreeMap<SpaceName, Vec<VersionRow>>),
    /// All writes since this time, in milliseconds since the Unix epoch. Used when the other clone
    /// cannot be queried.
    Since(u64),
}

impl Writer {
    /// Applies `changes` atomically: after a crash either all or none are present, and after an
    /// error none are. Returns how many contained something new.
    pub fn write(&self, space: &SpaceName, changes: impl Into<Writes>) -> Result<usize> {
        let space = space.clone();
        let changes = changes.into();
        let kind = JobKind {
            needs_own_commit: changes.len() > 1,
            is_fast_path: true,
        };

        // This thread hashes the contents instead of waiting, and normally stays ahead.
        let batch = Arc::new(HashedWrites::new(changes));
        let shared = batch.clone();
        let run = move |writer: &mut WriterThread| {
            writer.write_hashed(&space, &shared.changes, |index| shared.digests(index))
        };
        let wait = self.start_job(kind, run);
        for index in 0..batch.changes.len() {
            batch.digests(index);
        }
        wait()
    }

    /// Like [`Writer::write`], but returns immediately. Fails with [`ErrorKind::Busy`], without
    /// writing, if too many such writes are queued.
    pub fn try_write(
        &self,
        space: SpaceName,
        changes: Writes,
        done: impl FnOnce(Result<usize>) + Send + 'static,
    ) -> Result<()> {
        let queue_slot = self.shared.queued_writes.clone();
        // Each queued write holds one `Arc` reference. Subtract the two that are not queued writes:
        // `queue_slot` and the original in `Shared`.
        if Arc::strong_count(&queue_slot) - 2 >= MAX_QUEUED_WRITES {
            let message = format!("the write queue is full ({MAX_QUEUED_WRITES} writes)");
            return Err(Error::new(ErrorKind::Busy, message));
        }

        let kind = JobKind {
            needs_own_commit: changes.len() > 1,
            is_fast_path: false,
        };

        let run = move |writer: &mut WriterThread| {
            drop(queue_slot);
            writer.write(&space, &changes)
        };

        self.jobs.send(kind.job(run, done)).map_err(|_| closed())
    }

    /// Like [`Writer::write`], but returns immediately. `choose` runs on the writer thread and
    /// computes the changes from the replica's state at that time.
    pub fn submit_changes(
        &self,
        space: &SpaceName,
        choose: impl FnOnce(&SpaceReplica) -> Result<Vec<(Change, u64)>, replica::Error>
        + Send
        + 'static,
        done: impl FnOnce(Result<usize>) + Send + 'static,
    ) {
        let space = space.clone();
        let run = move |writer: &mut WriterThread| {
            let changes = choose(writer.replica(&space)?)?;
            writer.write(&space, &changes)
        };

        self.send(OWN_COMMIT.job(run, done));
    }

    /// Applies the changes reported by an engine, skipping those that the store rejects. Tombstones
    /// are left unchanged.
    pub fn report(&self, space: SpaceName, changes: Writes) -> Result<Vec<Reported>> {
        self.wait(OWN_COMMIT, move |writer| {
            let mut outcomes = Vec::new();
            writer.write_each(
                &space,
                changes.iter(),
                |replica, (change, at)| match replica.report(change, *at).map_err(Error::from) {
                    Ok(events) => {
                        outcomes.push(Ok(events.first().map(|event| event.dot.clone())));
                        Ok(events)
                    }
                    Err(error) if error.is_about_one_pattern() => {
                        outcomes.push(Err(error));
                        Ok(Vec::new())
                    }
                    result => result,
                },
            )?;

            Ok(outcomes)
        })
    }

    /// Restores the parts of `states` that are missing from the space: see
    /// [`SpaceReplica::bring_back`]. Returns how many states had missing parts.
    pub fn bring_back(&self, space: SpaceName, states: Arc<Vec<State>>) -> Result<usize> {
        self.wait(OWN_COMMIT, move |writer| writer.bring_back(&space, &states))
    }

    /// Replaces the texts of a pattern, if it has any, with `texts` that conflict.
    pub fn set_texts(&self, space: SpaceName, id: PatternId, texts: Vec<Text>) -> Result<()> {
        let at = milliseconds(environment::now());
        self.wait(OWN_COMMIT, move |writer| {
            let entries = writer.replica(&space)?.entries(&id)?;
            let by = writer.author.id;
            let plans = Planned::replace_texts(&id, &entries, &texts, Stamp { at, by });
            let write = |replica: &mut SpaceReplica, plan| replica.write_plan(&id, plan, false);
            writer
                .write_each(&space, plans.into_iter(), write)
                .map(drop)
        })
    }

    /// Removes what engines have written to a pattern, unless it has episodes again.
    pub fn undo_if_without_episodes(&self, space: SpaceName, id: PatternId) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| {
            let entries = writer.replica(&space)?.entries(&id)?;
            if entries.episodes().is_empty() {
                let dots = entries.iter().map(|(dot, _)| dot);
                let dots = dots.filter(|dot| entries.is_from_engine(dot)).cloned();
                writer.write(&space, &[(Change::Undo(id, dots.collect()), 0)])?;
            }
            Ok(())
        })
    }

    /// The actor of an engine's next write to a space.
    pub fn engine_actor(&self, space: SpaceName) -> Result<Actor> {
        self.wait(OWN_COMMIT, move |writer| {
            Ok(writer.replica(&space)?.next_actor(true))
        })
    }

    /// Removes what `actors` have written to these patterns.
    pub fn undo_actors(
        &self,
        space: SpaceName,
        ids: Vec<PatternId>,
        actors: BTreeSet<Actor>,
    ) -> Result<usize> {
        self.wait(OWN_COMMIT, move |writer| {
            writer.write_each(&space, ids.into_iter(), |replica, id| {
                let entries = replica.entries(&id)?;
                let dots = entries.iter().map(|(dot, _)| dot.clone());
                let dots: BTreeSet<_> = dots.filter(|dot| actors.contains(&dot.actor)).collect();
                if dots.is_empty() {
                    return Ok(Vec::new());
                }
                replica.write(&Change::Undo(id, dots), 0)
            })
        })
    }

    /// Applies encoded events from another replica.
    pub fn apply(&self, space: &SpaceName, events: Arc<Vec<u8>>) -> Result<BatchOutcome> {
        self.run_write(space, move |replica| {
            // Finish any pending merge first, because the replica rejects events during one.
            replica.merge_all()?;
            replica.apply_all(&events)
        })
    }

    /// Runs one step of a pull for which the caller supplies the responses, for example from a
    /// dump. Starts a new pull if `response` is `None`.
    pub fn load_step(
        &self,
        space: &SpaceName,
        client: &mut Client,
        response: Option<Response>,
    ) -> Result<Next> {
        let mut pull = if response.is_some() {
            std::mem::take(client)
        } else {
            Client::default()
        };

        let next;
        (*client, next) = self.run_write(space, move |replica| {
            let next = match response {
                None => {
                    // A backup can repair damage that only the roots reveal.
                    replica.resume_root();
                    pull.pull(replica)?
                }
                Some(response) => pull.receive(replica, response)?,
            };

            Ok((pull, next))
        })?;

        // Merge in steps, because a job's changes stay in memory until it is committed.
        while matches!(next, Next::Done(_))
            && self.run(space, |replica| replica.merge_next(LOAD_STEP))?
        {}
        Ok(next)
    }

    /// Like [`Writer::run`], for a job that adds data on behalf of a local caller. Fails if the
    /// space is being dropped.
    fn run_write<T: Send + 'static>(
        &self,
        space: &SpaceName,
        run: impl FnOnce(&mut SpaceReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<T> {
        let space = space.clone();
        self.wait(GROUP_COMMIT, move |writer| {
            writer.check_not_fenced(&space)?;
            Ok(run(writer.replica(&space)?)?)
        })
    }

    /// Switches to a new replica id, and moves the opinions written only by this clone to it: see
    /// [`SpaceReplica::separate`]. Cancels the drops in progress, whose versions would be missing
    /// the moved opinions.
    pub fn separate(&self, from: ReplicaId, new: Identity, own: Own) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| {
            lock(&writer.shared.restrictions).lift_fences();
            let id = new.replica;
            writer.author = id.into();
            *lock(&writer.shared.identity) = new;
            writer.rewrite_opinions(|name, replica| match &own {
                // Local spaces are never shared, so all opinions there move.
                _ if name.is_local() => replica.separate_since(from, id, 0),
                Own::NotIn(common) => {
                    replica.separate(from, id, common.get(name).map_or(&[], Vec::as_slice))
                }
                Own::Since(at) => replica.separate_since(from, id, *at),
            })
        })
    }

    /// Switches a store without opinions to another identity, whose current incarnation has begun
    /// at `since`, in milliseconds since the Unix epoch.
    pub fn set_identity(&self, new: Identity, since: u64) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| {
            writer.author.id = new.replica;
            writer.author.since = since;
            *lock(&writer.shared.identity) = new;
            for replica in writer.replicas.values_mut() {
                replica.set_author(writer.author);
            }
            Ok(())
        })
    }

    /// Like [`Writer::rewrite_hidden_opinions`] for one space, if a predecessor's events have
    /// arrived since. Blocks.
    pub fn outrank_predecessors(&self, space: SpaceName) -> Result<()> {
        self.wait(GROUP_COMMIT, move |writer| {
            if writer.replica(&space)?.may_have_hidden_opinions() {
                let rewrite = |replica: &mut SpaceReplica, ()| replica.rewrite_hidden_opinions();
                writer.write_each(&space, [()].into_iter(), rewrite)?;
            }
            Ok(())
        })
    }

    /// See [`SpaceReplica::remove_opinions`]. Returns the number of patterns that have changed.
    pub fn remove_opinions(
        &self,
        space: SpaceName,
        ids: Vec<PatternId>,
        replicas: BTreeSet<ReplicaId>,
    ) -> Result<usize> {
        self.wait(OWN_COMMIT, move |writer| {
            writer.write_each(&space, ids.iter(), |replica, id| {
                replica.remove_opinions(id, &replicas)
            })
        })
    }

    /// Queues a job that rewrites, in all spaces, this store's opinions that are shadowed by those
    /// of a clone: see [`SpaceReplica::rewrite_hidden_opinions`]. Does not block.
    pub fn rewrite_hidden_opinions(&self) {
        let run = |writer: &mut WriterThread| {
            writer.rewrite_opinions(|_, replica| replica.rewrite_hidden_opinions())
        };
        self.send(OWN_COMMIT.job(run, |result| {
            if let Err(error) = result {
                tracing::warn!(%error, "cannot rewrite hidden opinions");
            }
        }));
    }
}

impl WriterThread {
    /// Applies `changes`, and updates the tombstones of the patterns they remove or restore.
    pub(super) fn write(&mut self, space: &SpaceName, changes: &[(Change, u64)]) -> Result<usize> {
        self.write_hashed(space, changes, |index| changes[index].0.digests())
    }

    /// Like [`WriterThread::write`]. `digests` returns [`Change::digests`] by index.
    fn write_hashed(
        &mut self,
        space: &SpaceName,
        changes: &[(Change, u64)],
        digests: impl Fn(usize) -> ContentDigests,
    ) -> Result<usize> {
        let tombstone_space = tombstone::space_of(space);
        let mut updates = Vec::new();
        if self.replicas.contains_key(&tombstone_space) {
            let is_tracked = self.tracks_removals(space, &tombstone_space)?;
            let nonce = random()?;
            for (change, at) in changes {
                let mut source = Changed {
                    writer: self,
                    space,
                    tombstone_space: &tombstone_space,
                    id: change.pattern(),
                };
                // Another node may have used the trash before the erasure reached it.
                if !is_tracked && source.tombstone(Some(&BTreeSet::new())).is_none() {
                    continue;
                }
                let implied = tombstone::updates_for(change, *at, &mut source, nonce);
                updates.extend(implied.into_iter().map(|update| (update, *at)));
            }
        }

        let count = self.write_each(
            space,
            changes.iter().enumerate(),
            |replica, (index, (change, at))| replica.write_hashed(change, digests(index), *at),
        )?;
        let is_removal =
            |(change, _): &(Change, u64)| matches!(change, Change::Remove(_) | Change::Retract(..));
        match self.update_tombstones(&tombstone_space, updates) {
            Err(error) if changes.iter().any(is_removal) => {
                Err(error.context("cannot record the removal for engines and the trash"))
            }
            result => {
                log_outdated_tombstone(result);
                Ok(count)
            }
        }
    }

    /// See [`Writer::bring_back`].
    fn bring_back(&mut self, space: &SpaceName, states: &[State]) -> Result<usize> {
        // A text that is still stored is not written again, and a removal may yet take it.
        let mut with_new_text = BTreeSet::new();
        let mut actors = RestoreActors::of(states);
        let count = self.write_each(space, states.iter(), |replica, state| {
            if state.entries.has_text() && !replica.entries(&state.pattern)?.has_text() {
                with_new_text.insert(&state.pattern);
            }
            replica.bring_back(state, &mut actors)
        })?;

        let tombstone_space = tombstone::space_of(space);
        if let Some(replica) = self.replicas.get(&tombstone_space) {
            let nonce = random()?;
            let updates = states.iter().flat_map(|state| {
                let has_new_text = with_new_text.contains(&state.pattern);
                match readable(replica, &state.pattern) {
                    Some(tombstone) if has_new_text || !tombstone::keeps_text(&tombstone) => {
                        tombstone::written_again(&tombstone, &state.entries.episodes(), nonce)
                    }
                    Some(tombstone) => Vec::from_iter(tombstone::cited_again(
                        &tombstone,
                        &state.entries.episodes(),
                    )),
                    None => Vec::new(),
                }
            });
            let updates = updates.map(|update| (update, 0)).collect();
            log_outdated_tombstone(self.update_tombstones(&tombstone_space, updates));
        }

        Ok(count)
    }

    /// Applies each tombstone update that is accepted, and returns the first rejection.
    fn update_tombstones(
        &mut self,
        tombstone_space: &SpaceName,
        updates: Vec<(Change, u64)>,
    ) -> Result<()> {
        let mut result = Ok(());
        for (update, at) in updates {
            let written = self.write_each(tombstone_space, [update].iter(), |replica, update| {
                let written = replica.write(update, at);
                for_tombstone(replica, written)
            });
            result = result.and(written.map(drop));
        }
        result
    }

    /// Applies an update that no [`Change`] can express.
    pub(super) fn write_plan(
        &mut self,
        space: &SpaceName,
        id: &PatternId,
        plan: Planned,
    ) -> Result<()> {
        let write = |replica: &mut SpaceReplica, plan| replica.write_plan(id, plan, false);
        self.write_each(space, [plan].into_iter(), write).map(drop)
    }

    /// Calls `write` for each item of `changes`, and returns how many produced events. If one
    /// fails, the batch is rolled back.
    pub(super) fn write_each<T, E: Into<Error>>(
        &mut self,
        space: &SpaceName,
        changes: impl ExactSizeIterator<Item = T>,
        mut write: impl FnMut(&mut SpaceReplica, T) -> Result<Vec<Event>, E>,
    ) -> Result<usize> {
        self.check_not_fenced(space)?;
        if self.replica(space)?.is_merging() {
            self.written_during_merge.insert(space.clone());
        }

        let replica = self.replica(space)?;
        let is_batch = changes.len() > 1;
        let mut events = Vec::with_capacity(changes.len());
        let mut count = 0;
        for change in changes {
            match write(replica, change).map_err(E::into) {
                Ok(new) => {
                    count += usize::from(!new.is_empty());
                    events.extend(new);
                }
                Err(error) => {
                    if is_batch {
                        self.roll_back();
                    }

                    let is_storage = error.kind() == ErrorKind::Storage;
                    return Err(if is_storage {
                        error.context(NOTHING_WRITTEN)
                    } else {
                        error
                    });
                }
            }
        }

        if !events.is_empty() {
            self.pending_commits.push(Commit {
                space: space.clone(),
                events,
            });
        }

        Ok(count)
    }

    /// Rewrites opinions with `rewrite`, in every space that is not being dropped.
    fn rewrite_opinions(
        &mut self,
        rewrite: impl Fn(&SpaceName, &mut SpaceReplica) -> Result<Vec<Event>, replica::Error>,
    ) -> Result<()> {
        for (name, replica) in &mut self.replicas {
            if lock(&self.shared.restrictions)
                .check_not_fenced(name)
                .is_err()
            {
                continue;
            }

            self.touched_spaces.insert(name.clone());
            let events = rewrite(name, replica)?;
            if replica.is_merging() && !events.is_empty() {
                self.written_during_merge.insert(name.clone());
            }
            if !events.is_empty() {
                self.pending_commits.push(Commit {
                    space: name.clone(),
                    events,
                });
            }
        }
        Ok(())
    }
}

/// A pattern that is about to be changed manually.
struct Changed<'a> {
    writer: &'a mut WriterThread,
    space: &'a SpaceName,
    tombstone_space: &'a SpaceName,
    id: &'a PatternId,
}

impl Changed<'_> {
    fn read(&mut self, space: &SpaceName, sought: Option<&BTreeSet<EpisodeId>>) -> Option<Pattern> {
        let replica = self.writer.replica(space).ok()?;
        match sought {
            Some(sought) => for_tombstone(replica, replica.excerpt(self.id, sought)).ok()?,
            None => remainder(replica, self.id),
        }
    }
}

impl Source for Changed<'_> {
    fn pattern(&mut self, sought: Option<&BTreeSet<EpisodeId>>) -> Option<Pattern> {
        self.read(self.space, sought)
    }

    fn entries(&mut self) -> Entries {
        let Ok(replica) = self.writer.replica(self.space) else {
            return Entries::default();
        };
        for_tombstone(replica, replica.entries(self.id)).unwrap_or_default()
    }

    fn tombstone(&mut self, sought: Option<&BTreeSet<EpisodeId>>) -> Option<Pattern> {
        self.read(self.tombstone_space, sought)
    }

    fn may_have_tombstone(&self) -> bool {
        let tombstones = self.writer.replicas.get(self.tombstone_space);
        tombstones.is_some_and(|tombstones| tombstones.has(&tombstones.key(self.id)))
    }
}

/// A write succeeds although its tombstone is outdated, because no tombstone hides a manual write.
fn log_outdated_tombstone(result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot update the tombstone of a pattern that was written again");
    }
}

/// Returns a pattern or tombstone, or `None` if it is missing or unreadable: see [`for_tombstone`].
fn readable(space: &SpaceReplica, id: &PatternId) -> Option<Pattern> {
    for_tombstone(space, space.get(id)).ok().flatten()
}

/// Like [`readable`], but returns what is left of a damaged pattern, whose removal needs a
/// tombstone too.
fn remainder(space: &SpaceReplica, id: &PatternId) -> Option<Pattern> {
    for_tombstone(space, space.get_remainder(id)).ok().flatten()
}

/// Passes on the result of a read or write that keeps a tombstone up to date.
///
/// Callers carry on after an error, because damage must not prevent a change. Any other I/O error
/// may go away, so it fails the whole commit. A removal would otherwise be stored without its undo.
fn for_tombstone<T>(
    space: &SpaceReplica,
    result: Result<T, replica::Error>,
) -> Result<T, replica::Error> {
    if let Err(replica::Error::Storage(error)) = &result
        && error.kind() != io::ErrorKind::InvalidData
    {
        space.storage().fail_commit(error);
    }
    result
}
