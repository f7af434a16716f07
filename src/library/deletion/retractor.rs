//! Does the writes that follow from a deletion or from the erasure of a space, before a read.
//!
//! The writer retracts deleted episodes by itself. What remains is to remove the patterns that this
//! has emptied, to undo what engines wrote before the erasure of a space, and to remove the copies
//! of erased patterns. For a space without deletions and erasures, this costs one lookup.
//!
//! A passive read does none of that, and takes no lock that is held across a commit. It therefore
//! also works on a full, read-only or stalled disk.

mod citations;
mod copies;
mod emptied;
mod sentinels;
mod space_erasure;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use self::copies::{Copies, erase_former_copies, erase_late_citations};
use self::emptied::{Emptied, must_disappear};
use self::sentinels::Sentinels;
pub use self::space_erasure::{EngineWrites, SpaceErasure};
use consilience_crdt::model::{EpisodeId, Pattern, PatternId, Quote, SpaceName};

use self::space_erasure::{Plan, RecordsVersion};
use super::continuations::StoredSeries;
use crate::concurrency::lock;
use crate::erasure::Review;
use crate::error::{Error, Result};
use crate::keys::Keyring;
use crate::platform::environment;
use crate::tombstone::{Erased, space_of, tombstones_of};
use crate::writer::{JournalCursor, PastChange, ReadMode, Writer, unless_dropped};

/// How long reads skip the writes after one has failed, for example on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub struct Retractor {
    pub(super) writer: Writer,
    is_read_only: bool,
    spaces: Mutex<BTreeMap<SpaceName, Arc<Watched>>>,
    /// Those of `spaces` that were erased as a whole.
    erased_spaces: Mutex<BTreeMap<SpaceName, Arc<Watched>>>,
    /// By tombstone space.
    sentinels: Mutex<BTreeMap<SpaceName, Arc<Sentinels>>>,
    /// The spaces that have not changed after this position of the log count as free of copies. It
    /// begins as the end of the log.
    checked_until: AtomicU64,
    followed: Mutex<Followed>,
}

/// How far [`Retractor::erase_copies`] has read the changes of all spaces.
#[derive(Default)]
struct Followed {
    cursor: JournalCursor,
    /// The replicated spaces, by their tombstone space.
    owners: BTreeMap<SpaceName, SpaceName>,
}

/// An application's space, its tombstones, or the record of one of its feeds.
struct Watched {
    space: SpaceName,
    is_main: bool,
    sentinels: Arc<Sentinels>,
    series: StoredSeries,
    /// Held across commits, so a passive read must not lock it.
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The erasure that has been applied to all recorded writes.
    erasure: Option<SpaceErasure>,
    /// The state of those records at that time.
    records: RecordsVersion,
    emptied: Emptied,
    copies: Copies,
    failed_at: Option<SystemTime>,
}

impl Retractor {
    pub fn new(writer: Writer, is_read_only: bool) -> Self {
        Self {
            checked_until: writer.end().into(),
            followed: Mutex::default(),
            writer,
            is_read_only,
            spaces: Mutex::default(),
            erased_spaces: Mutex::default(),
            sentinels: Mutex::default(),
        }
    }

    /// Does the pending writes of a space, if `mode` allows that. A failure is only logged, so that
    /// the store stays readable.
    pub(super) fn before_read(&self, space: &SpaceName, mode: ReadMode) -> Result<()> {
        let Some(watched) = self.load(space, mode)? else {
            return Ok(());
        };
        let mut progress = lock(&watched.progress);
        let is_recent = |at| (at..at + RETRY_DELAY).contains(&environment::now());
        if !progress.failed_at.is_some_and(is_recent) {
            // A command on the fast open path must not have to read the whole space.
            let seeks_copies = !self.writer.is_fast_path() || self.has_changed(space);
            let _ = progress.attempt(&watched, &self.writer, seeks_copies);
        }
        Ok(())
    }

    /// Whether a space or its tombstones have changed since the store was opened. Otherwise, the
    /// process that changed them last has looked for copies, unless it was killed.
    fn has_changed(&self, space: &SpaceName) -> bool {
        let checked_until = self.checked_until.load(Ordering::Relaxed);
        let views = [space, &space_of(space)].map(|space| self.writer.space(space));
        matches!(views, [Some(first), Some(second)]
            if first.unchanged_since.max(second.unchanged_since) > checked_until)
    }

    /// Looks for copies in all spaces from now on, because the last process may have been killed.
    pub fn suspect_all(&self) {
        self.checked_until.store(0, Ordering::Relaxed);
        lock(&self.followed).cursor = JournalCursor::default();
    }

    /// Removes the copies of erased patterns from the spaces that have changed since the last call.
    /// Tries every space, and returns the first error.
    pub fn erase_copies(&self) -> Result<()> {
        let mut followed = lock(&self.followed);
        let mut spaces = BTreeSet::new();
        let changed = self.writer.changed_spaces(&mut followed.cursor);
        for space in changed.iter().filter(|space| !space.is_local()) {
            followed.owners.insert(space_of(space), space.clone());
            spaces.insert(space_of(space));
        }
        spaces.extend(changed.into_iter().filter(SpaceName::is_of_removed));

        let erase = |space: &SpaceName| -> Result<()> {
            if self.has_changed(space)
                && let Some(watched) = self.watched(space)
                && watched.may_have_copies(&self.writer)?
            {
                let copies = &mut lock(&watched.progress).copies;
                copies.erase(&watched.series, &watched.sentinels, &self.writer)?;
            }
            Ok(())
        };
        let mut result = Ok(());
        for tombstones in &spaces {
            if let Some(space) = followed.owners.get(tombstones) {
                result = result.and(unless_dropped(erase(space)).map(drop));
            }
        }
        if result.is_err() {
            followed.cursor = JournalCursor::default();
        }
        result
    }

    /// Returns `None` if a space can have no pending writes, or if `mode` does not allow them.
    fn load(&self, space: &SpaceName, mode: ReadMode) -> Result<Option<Arc<Watched>>> {
        if mode == ReadMode::Passive || self.is_read_only {
            return Ok(None);
        }
        let Some(watched) = self.watched(space) else {
            return Ok(None);
        };
        let header = match watched.sentinels.header(&self.writer) {
            // The read fails too, unless it can be finished while the store closes.
            Err(error) if error.is_about_a_drop() || error.is_store_closed() => return Ok(None),
            header => header?,
        };
        let has_work = header.has_deletions || header.has_marks || header.erased_at().is_some();
        if !(watched.is_main && has_work) && self.writer.check_retracted(space).is_ok() {
            return Ok(None);
        }
        if watched.is_main && header.erased_at().is_some() {
            lock(&self.erased_spaces).insert(space.clone(), watched.clone());
        }
        Ok(Some(watched))
    }

    /// Whether the last write in a space has failed, and a later read has to repeat it.
    pub fn has_failed(&self, space: &SpaceName) -> bool {
        matches!(self.watched(space), Some(watched) if lock(&watched.progress).failed_at.is_some())
    }

    /// The erased spaces that a read has to update, although they may not have changed: the records
    /// of all feeds have, or the clock was set back.
    pub fn outdated_erasures(&self) -> Vec<SpaceName> {
        let records = RecordsVersion::read(&self.writer);
        let mut spaces = Vec::new();
        for (space, watched) in &*lock(&self.erased_spaces) {
            if let Ok(progress) = watched.progress.try_lock()
                && let Some(erasure) = progress.erasure
                && (progress.records != records || erasure.is_in_future())
            {
                spaces.push(space.clone());
            }
        }
        spaces
    }

    /// Asks for another erasure of the spaces whose log has a copy of what the due requests erase,
    /// made before they arrived. Call this before the rewrite that drops those events.
    pub fn erase_former_copies(&self, review: &Review) -> Result<()> {
        let erase = |space: &SpaceName| -> Result<()> {
            if let Some(watched) = self.watched(space)
                && watched.may_have_copies(&self.writer)?
            {
                let erased = watched.sentinels.erased(&self.writer)?;
                erase_former_copies(space, &erased, &self.writer)?;
            }
            for known in review
                .due()
                .filter_map(|due| due.versions_of_deleted(space))
            {
                erase_late_citations(space, &known, &self.writer)?;
            }
            Ok(())
        };
        let is_erased = review.erased_spaces();
        for space in self.writer.spaces().iter().filter(|space| is_erased(space)) {
            unless_dropped(erase(space))?;
        }
        Ok(())
    }

    /// Prepares all spaces for a rewrite of the log, which copies whatever is still stored. Tries
    /// every space, even one whose write has just failed, and returns the first error.
    pub fn before_rewrite(&self) -> Result<()> {
        let retract = |space: &SpaceName| {
            let Some(watched) = self.load(space, ReadMode::MayWrite)? else {
                return Ok(());
            };
            lock(&watched.progress).attempt(&watched, &self.writer, true)
        };
        let mut result = Ok(());
        for space in self.writer.spaces() {
            let what = || format!("cannot remove the deleted data of space {space}");
            result = result.and(retract(&space).map_err(|error| error.context(&what())));
        }
        result
    }

    /// See [`Maintenance::retract_episodes`](crate::Maintenance::retract_episodes).
    pub fn delete_episodes(&self, space: &SpaceName, episodes: BTreeSet<EpisodeId>) -> Result<()> {
        self.writer.delete_episodes(space.clone(), episodes)?;
        self.before_read(space, ReadMode::MayWrite)
    }

    /// Removes the deleted episodes and their quotes from changes that were read from the log.
    pub fn hide_deleted(&self, space: &SpaceName, changes: &mut [PastChange]) -> Result<()> {
        let Some(watched) = self.watched(space) else {
            return Ok(());
        };
        if !watched.sentinels.header(&self.writer)?.has_deletions {
            return Ok(());
        }

        let mut named = Vec::new();
        for change in &*changes {
            let episodes = change.episodes.iter().chain(&change.removed);
            named.extend(episodes.map(ToString::to_string));
            let quote = change.text.as_ref().and_then(Quote::parse);
            named.extend(quote.map(|quote| quote.episode));
        }
        let named = Vec::from_iter(named.iter().map(String::as_str));
        let deleted = self.writer.deleted_among(space, &named)?;
        let erased = watched.sentinels.erased(&self.writer)?;
        let is_kept = |episode: &str| !deleted.contains(episode) && !erased.is_deleted(episode);
        for change in changes {
            change.episodes.retain(|id| is_kept(id.as_str()));
            change.removed.retain(|id| is_kept(id.as_str()));
            change
                .text
                .take_if(|text| !Quote::is_allowed(text, is_kept));
        }
        Ok(())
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

    /// Loads the sentinels that the table of a tombstone space does not replace. All readers share
    /// the result.
    pub fn erased(&self, tombstones: &SpaceName) -> Result<Arc<Erased>> {
        self.sentinels_of(tombstones).erased(&self.writer)
    }

    fn sentinels_of(&self, tombstones: &SpaceName) -> Arc<Sentinels> {
        let mut all = lock(&self.sentinels);
        let entry = all.entry(tombstones.clone());
        entry
            .or_insert_with(|| Sentinels::new(tombstones.clone()).into())
            .clone()
    }

    /// Whether a pattern is emptied, and goes as soon as the space can be written.
    pub(super) fn removes(&self, space: &SpaceName, pattern: &Pattern) -> bool {
        if pattern.episode_count() > 0 || pattern.sources.is_described_manually() {
            return false;
        }
        let must_disappear = |watched: &Watched| -> Result<bool> {
            if !watched.is_main || !watched.sentinels.header(&self.writer)?.has_deletions {
                return Ok(false);
            }
            let erased = watched.sentinels.erased(&self.writer)?;
            must_disappear(pattern, &erased, &watched.series, &self.writer)
        };
        matches!(self.watched(space), Some(watched) if must_disappear(&watched) == Ok(true))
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
    /// whole space.
    pub fn has_unapplied_erasure(&self, space: &SpaceName) -> Result<bool> {
        Ok(matches!(self.plan_erasure(space)?, Some(plan) if plan.undoes_writes()))
    }

    fn plan_erasure(&self, space: &SpaceName) -> Result<Option<Plan>> {
        let Some(watched) = self.watched(space).filter(|watched| watched.is_main) else {
            return Ok(None);
        };
        Plan::new(&self.writer, space, &watched.sentinels, ReadMode::Passive)
    }

    /// Records the writes of a feed, so that they are undone if it has missed an erasure.
    pub fn record(&self, space: &SpaceName, writes: EngineWrites, keys: &Keyring) -> Result<()> {
        space_erasure::record(&self.writer, space, writes, keys)
    }

    fn watched(&self, space: &SpaceName) -> Option<Arc<Watched>> {
        if let Some(watched) = lock(&self.spaces).get(space) {
            return Some(watched.clone());
        }
        self.writer.space(space)?;

        let tombstones = tombstones_of(space);
        let watched = Arc::new(Watched {
            space: space.clone(),
            is_main: tombstones == space_of(space),
            sentinels: self.sentinels_of(&tombstones),
            series: StoredSeries::new(space.clone()),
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

impl Watched {
    /// Whether this is a replicated space in which an erasure has left a mark.
    fn may_have_copies(&self, writer: &Writer) -> Result<bool> {
        Ok(self.is_main && !self.space.is_local() && self.sentinels.header(writer)?.has_marks)
    }
}

impl Progress {
    /// Like [`Progress::update`], but records a failure, and logs the first of a series. With
    /// `seeks_copies`, also removes the copies of erased patterns.
    fn attempt(&mut self, watched: &Watched, writer: &Writer, seeks_copies: bool) -> Result<()> {
        let mut update = || {
            self.update(watched, writer)?;
            if seeks_copies && watched.may_have_copies(writer)? {
                self.copies
                    .erase(&watched.series, &watched.sentinels, writer)?;
            }
            Ok::<_, Error>(())
        };
        match update() {
            Ok(()) => self.failed_at = None,
            Err(error) if error.is_about_a_drop() || error.is_store_closed() => {}
            Err(error) => {
                if self.failed_at.replace(environment::now()).is_none() {
                    let space = &watched.space;
                    tracing::warn!(%space, %error, "cannot remove deleted data yet");
                }
                return Err(error);
            }
        }
        Ok(())
    }

    fn update(&mut self, watched: &Watched, writer: &Writer) -> Result<()> {
        writer.retry_retractions(&watched.space)?;
        let header = watched.sentinels.header(writer)?;
        let time = header.erased_at().filter(|_| watched.is_main);
        if time.is_some() {
            let records = RecordsVersion::read(writer);
            if std::mem::replace(&mut self.records, records) != records {
                self.erasure = None;
            }
        }
        // A cutoff is in the future if this node's clock was the wrong one, and has been corrected.
        self.erasure
            .take_if(|erasure| Some(erasure.time) != time || erasure.is_in_future());
        if time.is_some()
            && self.erasure.is_none()
            && let Some(plan) = Plan::new(
                writer,
                &watched.space,
                &watched.sentinels,
                ReadMode::MayWrite,
            )?
        {
            self.erasure = Some(plan.apply(writer, &watched.space)?);
        }

        if !watched.is_main || !header.has_deletions {
            self.emptied = Emptied::default();
            return Ok(());
        }
        let erased = watched.sentinels.erased(writer)?;
        self.emptied.remove(&watched.series, erased, writer)
    }
}
