//! Keeps deleted episodes, and what engines wrote before an erasure, out of every read.
//!
//! Such data can enter a space at any time: from a peer, the trash, a backup or a manual write.
//! The retractor checks what has changed since its last run, and removes that data with ordinary
//! events. For a space without deletions, this costs one lookup.
//!
//! Until then, reads are redacted, and a dump fails. Redaction takes no lock that is held across a
//! commit, so it also works on a full, read-only or stalled disk.

mod deletions;
mod names;
mod sentinels;
mod space_erasure;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use self::deletions::{Deletions, must_disappear};
use self::names::Names;
use self::sentinels::Sentinels;
pub use self::space_erasure::{EngineWrites, SpaceErasure};
use consilience_crdt::model::{Content, EpisodeId, Pattern, PatternId, SpaceName};
use consilience_crdt::replica::State;

use self::space_erasure::{Plan, RecordsVersion};
use super::continuations::StoredSeries;
use crate::platform::environment;
use crate::search::Search;
use crate::storage::Detail;
use crate::tombstone::{Erased, NewDeletions, space_of};
use crate::writer::{Cursor, Error, ErrorKind, ReadMode, Result, Writer, lock};

/// How long reads skip the retraction after it has failed, for example on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub struct Retractor {
    writer: Writer,
    is_read_only: bool,
    spaces: Mutex<BTreeMap<SpaceName, Arc<Watched>>>,
    /// Those of `spaces` that were erased as a whole.
    erased_spaces: Mutex<BTreeMap<SpaceName, Arc<Watched>>>,
    /// By tombstone space.
    sentinels: Mutex<BTreeMap<SpaceName, Arc<Sentinels>>>,
    names: Arc<Names>,
}

/// An application's space, its tombstones, or the record of one of its feeds.
struct Watched {
    space: SpaceName,
    is_main: bool,
    sentinels: Arc<Sentinels>,
    series: Arc<StoredSeries>,
    /// Held across commits, so a passive read must not lock it.
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The erasure that has been applied to all recorded writes.
    erasure: Option<SpaceErasure>,
    /// The state of those records at that time.
    records: RecordsVersion,
    deletions: Option<Deletions>,
    failed_at: Option<SystemTime>,
}

impl Retractor {
    pub fn new(writer: Writer, is_read_only: bool) -> Self {
        Self {
            writer,
            is_read_only,
            spaces: Mutex::default(),
            erased_spaces: Mutex::default(),
            sentinels: Mutex::default(),
            names: Arc::default(),
        }
    }

    /// Loads the latest deletions of a space, and retracts them if `mode` allows that. A failure to
    /// retract is only logged, so that the store stays readable.
    pub(super) fn before_read(&self, space: &SpaceName, mode: ReadMode) -> Result<()> {
        let Some(watched) = self.load(space, mode)? else {
            return Ok(());
        };
        let mut progress = lock(&watched.progress);
        let is_recent = |at| (at..at + RETRY_DELAY).contains(&environment::now());
        if !progress.failed_at.is_some_and(is_recent) {
            let _ = progress.attempt(&watched, &self.writer);
        }
        Ok(())
    }

    /// Loads the latest deletions of a space. Returns `None` if it has none, or if they cannot be
    /// retracted in this `mode`.
    fn load(&self, space: &SpaceName, mode: ReadMode) -> Result<Option<Arc<Watched>>> {
        let Some(watched) = self.watched(space) else {
            return Ok(None);
        };
        let header = match watched.sentinels.load(&self.writer) {
            // The read fails too, unless it can be finished while the store closes.
            Err(error) if error.is_about_a_drop() || error.is_store_closed() => return Ok(None),
            header => header?,
        };
        let has_work = header.has_deletions || header.erased_at().is_some();
        if !has_work || mode == ReadMode::Passive || self.is_read_only {
            return Ok(None);
        }
        if watched.is_main && header.erased_at().is_some() {
            lock(&self.erased_spaces).insert(space.clone(), watched.clone());
        }
        Ok(Some(watched))
    }

    /// Whether the last retraction in a space has failed, and a later read has to repeat it.
    pub fn has_failed(&self, space: &SpaceName) -> bool {
        matches!(self.watched(space), Some(watched) if lock(&watched.progress).failed_at.is_some())
    }

    /// The erased spaces that a read has to update, although they may not have changed: the records
    /// of all feeds have, or the clock was set back.
    pub fn outdated_erasures(&self) -> Vec<SpaceName> {
        let records = RecordsVersion::read(&self.writer).ok();
        let mut spaces = Vec::new();
        for (space, watched) in &*lock(&self.erased_spaces) {
            if let Ok(progress) = watched.progress.try_lock()
                && let Some(erasure) = progress.erasure
                && (Some(progress.records) != records || erasure.is_in_future())
            {
                spaces.push(space.clone());
            }
        }
        spaces
    }

    /// Prepares all spaces for a rewrite of the log, which copies whatever is still stored. Tries
    /// every space, even one whose retraction has just failed, and returns the first error.
    pub fn before_rewrite(&self) -> Result<()> {
        let retract = |space: &SpaceName| match self.load(space, ReadMode::MayWrite)? {
            Some(watched) => lock(&watched.progress).attempt(&watched, &self.writer),
            None => Ok(()),
        };
        let mut result = Ok(());
        for space in self.writer.spaces() {
            let what = || format!("cannot retract the deleted episodes of space {space}");
            result = result.and(retract(&space).map_err(|error| error.context(&what())));
        }
        result
    }

    /// See [`Maintenance::retract_episodes`](crate::Maintenance::retract_episodes).
    pub fn delete(
        &self,
        space: &SpaceName,
        episodes: BTreeSet<EpisodeId>,
        search: &Search,
    ) -> Result<()> {
        self.writer.create_space(&space_of(space))?;
        let Some(watched) = self.watched(space) else {
            return self.writer.check_not_dropped(space);
        };
        let mut progress = lock(&watched.progress);
        progress.update(&watched, &self.writer)?;
        progress
            .deletions(&watched)
            .delete(episodes, &self.writer, search)
    }

    /// Returns what a read of `space` must not show, as of the start of the last read. Returns
    /// `None` if no episode was deleted.
    pub fn deleted(&self, space: &SpaceName) -> Option<Arc<Erased>> {
        self.watched(space)?.sentinels.deleted()
    }

    /// Whether `space` is known to cite no deleted episode, as of the start of the last read.
    pub fn has_retracted_all(&self, space: &SpaceName) -> bool {
        let Some((watched, deleted)) = self.watched(space).zip(self.deleted(space)) else {
            return true;
        };
        matches!(watched.progress.try_lock().as_deref(),
            Ok(Progress { deletions: Some(all), .. }) if all.are_applied(&deleted, &self.writer))
    }

    /// Returns how little a view may read of a large pattern. Redacting takes all of its episodes.
    pub fn detail_for_view(&self, space: &SpaceName) -> Detail {
        if self.has_retracted_all(space) {
            Detail::Sample
        } else {
            Detail::Episodes
        }
    }

    /// Prepares the deletions in `new` for a reader of `space` who is at the cursor `since`.
    pub fn identify(&self, new: Erased, space: &SpaceName, since: Option<Cursor>) -> NewDeletions {
        match self.watched(space) {
            Some(watched) => watched.sentinels.identify(new, space, since, &self.writer),
            None => NewDeletions::new(new, None, space.is_hidden()),
        }
    }

    /// Returns the continuations of these patterns that are stored or have a tombstone.
    pub fn continuations(&self, space: &SpaceName, ids: &[PatternId]) -> Result<Vec<PatternId>> {
        let mut found = BTreeSet::new();
        for space in [space, &space_of(space)] {
            self.writer.existing(space)?;
            if let Some(watched) = self.watched(space) {
                found.extend(watched.series.continuations(ids, &self.writer)?);
            }
        }
        Ok(found.into_iter().collect())
    }

    /// Loads the erased and deleted episodes of a tombstone space. All readers share the result.
    pub fn erased(&self, tombstones: &SpaceName) -> Result<Arc<Erased>> {
        self.sentinels_of(tombstones).erased(&self.writer)
    }

    fn sentinels_of(&self, tombstones: &SpaceName) -> Arc<Sentinels> {
        let mut all = lock(&self.sentinels);
        let entry = all.entry(tombstones.clone());
        entry
            .or_insert_with(|| Sentinels::new(tombstones.clone(), self.names.clone()).into())
            .clone()
    }

    /// Whether the next retraction that succeeds removes this redacted pattern.
    pub(super) fn removes(&self, space: &SpaceName, pattern: &Pattern, deleted: &Erased) -> bool {
        // A continuation may still have deleted episodes, so all of them have to be read.
        let must_disappear = |watched: &Watched| {
            must_disappear(
                pattern,
                deleted,
                &watched.series,
                Detail::Episodes,
                &self.writer,
            )
        };
        matches!(self.watched(space), Some(watched)
                if watched.is_main && must_disappear(&watched) == Ok(true))
    }

    /// Returns the latest erasure of a whole space, if it has had one. Applies the erasure first,
    /// if `mode` allows that.
    pub fn erasure(&self, space: &SpaceName, mode: ReadMode) -> Result<Option<SpaceErasure>> {
        match self.watched(space) {
            Some(watched) if mode == ReadMode::MayWrite && !self.is_read_only => {
                let mut progress = lock(&watched.progress);
                progress.update(&watched, &self.writer)?;
                Ok(progress.erasure)
            }
            _ => Ok(self.plan_erasure(space)?.map(|plan| plan.erasure)),
        }
    }

    /// Whether this node has yet to undo what its feeds wrote without knowing of an erasure of the
    /// whole space. No redaction can hide those writes.
    pub fn has_unapplied_erasure(&self, space: &SpaceName) -> Result<bool> {
        Ok(matches!(self.plan_erasure(space)?, Some(plan) if plan.undoes_writes()))
    }

    fn plan_erasure(&self, space: &SpaceName) -> Result<Option<Plan>> {
        let Some(watched) = self.watched(space).filter(|watched| watched.is_main) else {
            return Ok(None);
        };
        let time = watched.sentinels.load(&self.writer)?.erased_at();
        time.map(|time| Plan::new(&self.writer, space, time))
            .transpose()
    }

    /// Records the writes of a feed, so that they are undone if it has missed an erasure.
    pub fn record(&self, space: &SpaceName, writes: EngineWrites) -> Result<()> {
        space_erasure::record(&self.writer, space, writes)
    }

    fn watched(&self, space: &SpaceName) -> Option<Arc<Watched>> {
        if let Some(watched) = lock(&self.spaces).get(space) {
            return Some(watched.clone());
        }
        self.writer.space(space)?;

        let tombstones = match space.feed_target() {
            _ if space.is_hidden() => space.clone(),
            Some(target) => space_of(&SpaceName::new(target).ok()?),
            None => space_of(space),
        };
        let watched = Arc::new(Watched {
            space: space.clone(),
            is_main: tombstones == space_of(space),
            sentinels: self.sentinels_of(&tombstones),
            series: StoredSeries::new(space.clone()).into(),
            progress: Mutex::default(),
        });
        Some(
            lock(&self.spaces)
                .entry(space.clone())
                .or_insert(watched)
                .clone(),
        )
    }
}

impl Progress {
    /// Like [`Progress::update`], but records a failure, and logs the first of a series.
    fn attempt(&mut self, watched: &Watched, writer: &Writer) -> Result<()> {
        match self.update(watched, writer) {
            Ok(()) => self.failed_at = None,
            Err(error) if error.is_about_a_drop() || error.is_store_closed() => {}
            Err(error) => {
                if self.failed_at.replace(environment::now()).is_none() {
                    let space = &watched.space;
                    tracing::warn!(%space, %error, "cannot retract deleted episodes yet");
                }
                return Err(error);
            }
        }
        Ok(())
    }

    fn update(&mut self, watched: &Watched, writer: &Writer) -> Result<()> {
        let header = watched.sentinels.load(writer)?;
        let time = header.erased_at().filter(|_| watched.is_main);
        if time.is_some() {
            let records = RecordsVersion::read(writer)?;
            if std::mem::replace(&mut self.records, records) != records {
                self.erasure = None;
            }
        }
        // A cutoff is in the future if this node's clock was the wrong one, and has been corrected.
        self.erasure
            .take_if(|erasure| Some(erasure.time) != time || erasure.is_in_future());
        if let (Some(time), None) = (time, self.erasure) {
            let plan = Plan::new(writer, &watched.space, time)?;
            self.erasure = Some(plan.apply(writer, &watched.space)?);
        }

        if !header.has_deletions {
            self.deletions = None;
            return Ok(());
        }
        self.deletions(watched).retract(writer, None)
    }

    fn deletions(&mut self, watched: &Watched) -> &mut Deletions {
        self.deletions.get_or_insert_with(|| {
            Deletions::new(watched.sentinels.clone(), watched.series.clone())
        })
    }
}

/// Fails with [`ErrorKind::Busy`] if one of `states` still has a deleted episode or a quote of one.
pub fn check_retracted<'a>(
    space: &SpaceName,
    states: impl Iterator<Item = &'a State>,
    deleted: &Erased,
) -> Result<()> {
    for state in states {
        let id = &state.pattern;
        let texts = state.contents.iter().filter_map(|content| match content {
            Content::Text(text) => Some(text),
            _ => None,
        });
        if deleted
            .retraction(id, &state.entries.episodes(), texts, space.is_hidden())
            .is_some()
        {
            let message = format!(
                "pattern \"{id}\" has a deleted episode that cannot be retracted now; try again \
                 after the running sync, or with a copy of the store on a disk that can be written"
            );
            return Err(Error::new(ErrorKind::Busy, message));
        }
    }
    Ok(())
}
