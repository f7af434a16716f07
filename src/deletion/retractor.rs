//! Keeps deleted episodes, and what engines wrote before an erasure, out of every read.
//!
//! Such data can enter a space at any time: from a peer, the trash, a backup or a manual write.
//! Before a read, the retractor therefore checks what has changed since the previous one, and
//! removes that data with ordinary events. For a space without deletions, this costs one lookup.
//!
//! That is not possible on a full disk, in a read-only store, or for what a running merge brings,
//! so the patterns that a read returns are also redacted, and a dump fails.

mod deletions;
mod space_erasure;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use self::deletions::Deletions;
pub use self::space_erasure::{EngineWrites, SpaceErasure};
use crate::model::{Content, EpisodeId, PatternId, SpaceName};
use crate::replica::{Position, State};
use crate::search::Search;
use crate::tombstone::{Erased, ErasedHeader, space_of};
use crate::writer::{Error, ErrorKind, Result, Writer, lock};

/// How long reads skip the check after it has failed, for example on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub struct Retractor {
    writer: Writer,
    is_read_only: bool,
    spaces: Mutex<BTreeMap<SpaceName, Arc<Mutex<Watched>>>>,
}

/// An application's space, its tombstones, or the record of one of its feeds.
struct Watched {
    space: SpaceName,
    tombstones: SpaceName,
    is_read_only: bool,
    /// The number and the end of the tombstone space when its header was last read.
    header_read_at: Option<(u16, Position)>,
    erasure: Option<SpaceErasure>,
    deletions: Option<Deletions>,
    failed_at: Option<Instant>,
}

impl Retractor {
    pub fn new(writer: Writer, is_read_only: bool) -> Self {
        Self {
            writer,
            is_read_only,
            spaces: Mutex::default(),
        }
    }

    /// Prepares a space for a read. A failure is only logged, so that the store stays readable.
    pub(super) fn before_read(&self, space: &SpaceName) {
        let Some(watched) = self.watched(space) else {
            return;
        };
        let mut watched = lock(&watched);
        if watched
            .failed_at
            .is_some_and(|at| at.elapsed() < RETRY_DELAY)
        {
            return;
        }

        match watched.update(&self.writer) {
            Ok(()) => watched.failed_at = None,
            Err(error) if error.is_about_a_drop() || error.is_store_closed() => {}
            Err(error) => {
                if watched.failed_at.replace(Instant::now()).is_none() {
                    tracing::warn!(%space, %error, "cannot retract deleted episodes yet");
                }
            }
        }
    }

    /// Prepares all spaces for a rewrite of the log, which copies whatever is still stored.
    pub fn before_rewrite(&self) {
        for space in self.writer.spaces() {
            self.before_read(&space);
        }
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
        let mut watched = lock(&watched);
        watched.update(&self.writer)?;
        watched.deletions().delete(episodes, &self.writer, search)
    }

    /// Returns what a read of `space` must not show, or `None` if no episode was deleted.
    pub(super) fn deleted(&self, space: &SpaceName) -> Option<Arc<Erased>> {
        let watched = self.watched(space)?;
        Some(lock(&watched).deletions.as_ref()?.erased())
    }

    /// Returns the latest erasure of a whole space, if it has had one.
    pub fn erasure(&self, space: &SpaceName) -> Result<Option<SpaceErasure>> {
        let Some(watched) = self.watched(space) else {
            return Ok(None);
        };
        let mut watched = lock(&watched);
        watched.update(&self.writer)?;
        Ok(watched.erasure)
    }

    /// Records the writes of a feed, so that they are undone if it has missed an erasure.
    pub fn record(&self, space: &SpaceName, writes: EngineWrites) -> Result<()> {
        space_erasure::record(&self.writer, space, writes)?;
        if let Some(watched) = self.watched(space) {
            lock(&watched).header_read_at = None;
        }
        Ok(())
    }

    fn watched(&self, space: &SpaceName) -> Option<Arc<Mutex<Watched>>> {
        if let Some(watched) = lock(&self.spaces).get(space) {
            return Some(watched.clone());
        }
        self.writer.space(space)?;

        let tombstones = match space.feed_target() {
            _ if space.is_hidden() => space.clone(),
            Some(target) => space_of(&SpaceName::new(target).ok()?),
            None => space_of(space),
        };
        let watched = Watched {
            space: space.clone(),
            tombstones,
            is_read_only: self.is_read_only,
            header_read_at: None,
            erasure: None,
            deletions: None,
            failed_at: None,
        };
        let mut spaces = lock(&self.spaces);
        let watched = spaces
            .entry(space.clone())
            .or_insert(Arc::new(watched.into()));
        Some(watched.clone())
    }
}

impl Watched {
    fn update(&mut self, writer: &Writer) -> Result<()> {
        let Some(view) = writer.space(&self.tombstones) else {
            return Ok(());
        };
        if self.header_read_at != Some((view.number, view.end)) {
            let sentinel =
                writer.get_readable(&self.tombstones, &PatternId::new(ErasedHeader::ID)?)?;
            let header = ErasedHeader::read(sentinel.as_ref());
            if header.has_deletions {
                self.deletions();
            } else {
                self.deletions = None;
            }

            let is_main = self.tombstones == space_of(&self.space);
            let time = header.erased_at().filter(|_| is_main && !self.is_read_only);
            let erasure = time.map(|time| space_erasure::apply(writer, &self.space, time));
            self.erasure = erasure.transpose()?;
            self.header_read_at = Some((view.number, view.end));
        }
        if let Some(erasure) = self.erasure.filter(SpaceErasure::is_in_future) {
            // This node's own clock was the wrong one, and has been corrected.
            self.erasure = Some(space_erasure::apply(writer, &self.space, erasure.time)?);
        }

        match &mut self.deletions {
            Some(deletions) if self.is_read_only => deletions.read_sentinels(writer),
            Some(deletions) => deletions.retract(writer),
            None => Ok(()),
        }
    }

    fn deletions(&mut self) -> &mut Deletions {
        self.deletions
            .get_or_insert_with(|| Deletions::new(self.space.clone(), self.tombstones.clone()))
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
