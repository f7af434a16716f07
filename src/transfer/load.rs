//! Loads, restores and opens dumps.
//!
//! A validated dump is opened as a temporary replica from which the store pulls, so loading has the
//! same merge semantics as a sync.

use std::collections::BTreeSet;
use std::io::{self, BufRead};
use std::sync::Arc;
use std::{env, mem};

use super::parse::{Dump, read_all};
use super::spool::Spool;
use super::{Digests, Loaded, count_changed};
use crate::model::codec::{encode, key};
use crate::model::{EpisodeId, Key, Pattern, PatternId, SpaceName, Text};
use crate::process::{Access, Call, Local};
use crate::replica::{Memory, Position, Replica, Stored};
use crate::storage::TemporaryFiles;
use crate::store::{self, Mode, Space, Store};
use crate::tombstone::{Threshold, space_of};
use crate::writer::{Error, ErrorKind, Result};

/// States are restored in batches of about this many bytes.
const RESTORE_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// The number of patterns that [`Store::from_dump`] adds per batch.
const BATCH: usize = 256;

impl Store {
    /// Opens dumps as a temporary store for reading. The store is discarded when it is closed.
    ///
    /// Embeddings and texts are kept in temporary files that the operating system deletes.
    /// Everything else is in memory.
    pub fn from_dump(input: &mut dyn BufRead) -> Result<Self> {
        let local = Local::with_log(TemporaryFiles::on_disk())?;
        let writer = local.writer.clone();
        let store = Self::new(Access::private(local), Mode::ReadWrite);

        let Dumps {
            selected,
            skipped,
            spool,
            ..
        } = store.read_dumps(input, None)?;
        let private = skipped.into_iter().filter(Dump::is_private);
        for dump in selected.into_iter().chain(private) {
            if writer.space(&dump.loaded.space).is_some() {
                store.merge(dump, &spool)?;
                continue;
            }

            let Dump {
                loaded: Loaded { space, .. },
                patterns,
                versions,
                hashes,
                forks,
                ..
            } = dump;
            writer.create_space(&space)?;
            let positions: Vec<Position> = patterns.into_values().map(|(at, _)| at).collect();
            for batch in positions.chunks(BATCH) {
                let batch = batch
                    .iter()
                    .map(|at| spool.state(*at))
                    .collect::<io::Result<_>>()?;
                writer.run(&space, |replica| replica.bulk_load(batch))?;
            }
            writer.run(&space, |replica| {
                replica.finish_bulk_load(versions, hashes)?;
                replica.add_forks(forks)
            })?;
        }
        Ok(store)
    }

    /// Creates a temporary space for settings that must not reach other nodes through a backup.
    /// Loads skip its dump, but [`Dumps::settings`] and [`Store::from_dump`] read it.
    #[doc(hidden)]
    pub fn private_settings() -> Result<Space> {
        let name = SpaceName::private_settings();
        let local = Local::with_log(TemporaryFiles::on_disk())?;
        local.writer.create_space(&name)?;
        Ok(Self::new(Access::private(local), Mode::ReadWrite).handle_of(name))
    }

    /// Merges dumps into their spaces.
    ///
    /// If `space` is given, only its dump is loaded. A dump of a single space can also be loaded
    /// into a space with a different name. Nothing is stored unless the entire input is valid.
    /// Loading is idempotent, and the order of dumps does not matter.
    ///
    /// Until the input has been validated, the patterns are spooled to a temporary file in the
    /// store's directory, or to memory if the disk is full. The file needs about as much disk space
    /// as the patterns will take in the store. The operating system deletes it, even after a crash.
    ///
    /// Anything removed after the dump was written stays removed; see [`Store::restore`].
    pub fn load(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space)?.load()
    }

    /// Restores the patterns, episodes and other values that were removed after the dumps were
    /// written, and the belief threshold of each space that has none.
    ///
    /// Existing data is never replaced, and opinions keep their author and time. An engine can
    /// update its restored opinion. Restored data replicates to other nodes as new writes.
    /// `space` works as in [`Store::load`].
    pub fn restore(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Vec<Loaded>> {
        self.read_dumps(input, space)?.restore()
    }

    /// Creates a spool in the store's directory. The system's temporary directory may be a tmpfs,
    /// so it is only the fallback for a store without a directory.
    pub(super) fn spool(&self) -> Spool {
        Spool::new(self.access().folder().unwrap_or_else(env::temp_dir))
    }

    /// Performs the first step of [`Store::load`] and [`Store::restore`], which stores nothing.
    #[doc(hidden)]
    pub fn read_dumps(&self, input: &mut dyn BufRead, space: Option<&str>) -> Result<Dumps<'_>> {
        let mut spool = self.spool();
        let dumps = read_all(input, space, &mut spool)?;

        let (selected, skipped): (Vec<_>, _) = if let Some(name) = space {
            // Node-local spaces, such as the state of a feed, are not loaded under another name.
            let replicated = dumps
                .iter()
                .map(|dump| &dump.from)
                .filter(|from| !from.starts_with('.'));
            let replicated: BTreeSet<String> = replicated.cloned().collect();
            let from = match replicated.first() {
                _ if dumps.iter().any(|dump| dump.from == name) => name.to_owned(),
                Some(_) if replicated.len() > 1 => {
                    let available = replicated.into_iter().collect::<Vec<_>>().join(", ");
                    let message = format!("no space \"{name}\" in the dump (it has: {available})");
                    return Err(Error::new(ErrorKind::NotFound, message));
                }
                only => only.unwrap_or(&dumps[0].from).clone(),
            };
            dumps.into_iter().partition(|dump| dump.from == from)
        } else {
            // Skip the member list. Older releases do not know that its space is internal, and
            // include it in their dumps.
            dumps
                .into_iter()
                .partition(|dump| !dump.loaded.space.is_membership_space() && !dump.is_private())
        };

        // Refuse before the first space is merged, so that the input is not half loaded.
        for dump in &selected {
            self.check_not_dropping(&dump.loaded.space)?;
        }
        Ok(Dumps {
            store: self,
            selected,
            skipped,
            spool: Arc::new(spool),
        })
    }

    fn merge(&self, dump: Dump, spool: &Arc<Spool>) -> Result<Loaded> {
        let space = self.space(&dump.loaded.space)?;
        let (loaded, patterns, mut replica) = dump.open(spool)?;
        let before = space.digests()?;
        let after = pull_all(&space, &mut replica, &patterns, before.len())?;
        let changed = count_changed(&patterns, &before, &after);
        let removed = patterns
            .iter()
            .filter(|key| !after.contains_key(key))
            .count();
        Ok(Loaded {
            changed,
            removed,
            ..loaded
        })
    }

    fn restore_dump(&self, dump: Dump, spool: &Arc<Spool>) -> Result<Loaded> {
        let space = self.space(&dump.loaded.space)?;
        let (mut loaded, patterns, mut replica) = dump.open(spool)?;
        let readable = space.digests()?.len();
        if readable < space.len()? {
            // Recover lost patterns first. They are corrupted rather than removed, so a regular
            // merge repairs them without new writes.
            let after = pull_all(&space, &mut replica, &patterns, readable)?;
            loaded.changed = after.len().saturating_sub(readable);
        }

        let mut batch = Vec::new();
        let mut size = 0;
        let mut keys = patterns.iter().peekable();
        while let Some(key) = keys.next() {
            if let Some(state) = replica.state(key)? {
                size += encode(&state).len();
                batch.push(state);
            }
            if size > RESTORE_BATCH_BYTES || keys.peek().is_none() {
                size = 0;
                let states = Arc::new(mem::take(&mut batch));
                loaded.changed += space.call(|space| Call::restore(space, states))?;
            }
        }
        Ok(loaded)
    }
}

impl Space {
    /// Replaces the texts of a pattern, if it has any. Readers see the first of `texts`, and the
    /// others as a conflict.
    #[doc(hidden)]
    pub fn set_texts(&self, id: PatternId, texts: Vec<Text>) -> Result<()> {
        self.call(|space| Call::set_texts(space, id, texts))
    }
}

/// The validated dumps of one input, which an application can inspect before it stores them.
pub struct Dumps<'a> {
    store: &'a Store,
    selected: Vec<Dump>,
    skipped: Vec<Dump>,
    spool: Arc<Spool>,
}

impl Dumps<'_> {
    /// Returns the source space, the destination and the version vector of each dump that will be
    /// stored, except for internal spaces.
    pub fn spaces(&self) -> impl Iterator<Item = (&str, &SpaceName, store::Versions)> {
        let visible = self
            .selected
            .iter()
            .filter(|dump| !dump.loaded.space.is_hidden());
        visible.map(|dump| {
            (
                dump.from.as_str(),
                &dump.loaded.space,
                store::Versions(dump.versions.clone()),
            )
        })
    }

    /// Returns the [settings](crate::Cluster::settings) in the input, without texts or embeddings.
    pub fn settings(&self) -> Result<Vec<Pattern>> {
        let name = SpaceName::settings();
        let dumps = self.selected.iter().chain(&self.skipped);
        dumps
            .filter(|dump| dump.from == name.as_str() || dump.is_private())
            .flat_map(|dump| dump.patterns.values())
            .map(|(at, _)| self.pattern(*at))
            .collect()
    }

    /// Calls `visit` with the dumped and the stored state of each pattern that is in both, except
    /// in internal spaces. The dumped state omits the quotes of episodes that were deleted since.
    /// Returns the number of patterns that are missing from the compared spaces.
    pub fn compare(&self, visit: &mut dyn FnMut(&Space, Pattern, Pattern)) -> Result<usize> {
        let mut missing = 0;
        let existing = self.store.spaces()?;
        for Dump {
            loaded, patterns, ..
        } in &self.selected
        {
            if loaded.space.is_internal() || !existing.contains(&loaded.space) {
                continue;
            }

            let space = self.store.existing_space(&loaded.space)?;
            let tombstones = space.tombstone_index()?;
            let is_kept = |id: &str| matches!(EpisodeId::new(id), Ok(id) if !tombstones.erased().contains(&id));
            missing += patterns.len();
            for stored in &space {
                let stored = stored?;
                let Some((at, _)) = patterns.get(&key(space.name(), &stored.id)) else {
                    continue;
                };
                let Stored {
                    pattern,
                    entries,
                    contents,
                    ..
                } = self.spool.get(*at)?;
                let mut dumped = Pattern::read(pattern, entries, |digest| {
                    contents
                        .get(digest)
                        .map(|place| self.spool.get(place.record))
                        .transpose()
                })?;
                dumped.retain_quotes(is_kept);
                visit(&space, dumped, stored);
                missing -= 1;
            }
        }
        Ok(missing)
    }

    /// Keeps [`Dumps::load`] from merging the settings.
    pub fn skip_settings(&mut self) {
        self.skip(|space| *space == SpaceName::settings());
    }

    /// Completes [`Store::load`].
    pub fn load(self) -> Result<Vec<Loaded>> {
        self.store_each(Store::merge)
    }

    /// Completes [`Store::restore`].
    pub fn restore(mut self) -> Result<Vec<Loaded>> {
        // Skip the tombstones, because the removed patterns are being restored.
        self.skip(SpaceName::is_hidden);
        self.store_each(Store::restore_dump)
    }

    fn skip(&mut self, is_skipped: impl Fn(&SpaceName) -> bool) {
        let skipped = self
            .selected
            .extract_if(.., |dump| is_skipped(&dump.loaded.space));
        self.skipped.extend(skipped);
    }

    fn store_each(
        mut self,
        store: fn(&Store, Dump, &Arc<Spool>) -> Result<Loaded>,
    ) -> Result<Vec<Loaded>> {
        let mut results = Vec::new();
        for dump in mem::take(&mut self.selected) {
            let mut thresholds = Vec::new();
            for setting in Threshold::SETTINGS {
                let threshold = self.skipped_threshold(&dump.from, setting)?;
                thresholds.extend(threshold.map(|threshold| (setting, threshold)));
            }
            let loaded = store(self.store, dump, &self.spool)?;
            for (setting, threshold) in thresholds {
                self.store
                    .space(&loaded.space)?
                    .inspect()
                    .init_threshold(setting, threshold)?;
            }
            if !loaded.space.is_hidden() {
                results.push(loaded);
            }
        }
        Ok(results)
    }

    /// Returns a belief threshold of the dumped space `from`, if it is in skipped tombstones.
    fn skipped_threshold(&self, from: &str, setting: &str) -> Result<Option<Threshold>> {
        let Ok(from) = SpaceName::new(from) else {
            return Ok(None);
        };
        let tombstones = space_of(&from);
        let id = PatternId::new(setting)?;
        for dump in self.skipped.iter().rev() {
            if dump.from == tombstones.as_str()
                && let Some((at, _)) = dump.patterns.get(&key(dump.loaded.space.as_str(), &id))
            {
                return Ok(Threshold::stored_in(Some(&self.pattern(*at)?)));
            }
        }
        Ok(None)
    }

    fn pattern(&self, at: Position) -> Result<Pattern> {
        let stored: Stored = self.spool.get(at)?;
        Pattern::read(stored.pattern, stored.entries, |_| Ok(None))
    }
}

/// Pulls from a dump until no more lost patterns are recovered, and returns the resulting digests.
/// `readable` is the number of readable patterns in the space beforehand.
fn pull_all(
    space: &Space,
    replica: &mut Replica<Memory>,
    patterns: &[Key],
    mut readable: usize,
) -> Result<Digests> {
    loop {
        space.pull_from(replica)?;
        let after = space.digests()?;
        // One pull restores only some of the lost patterns.
        if after.len() <= readable || patterns.iter().all(|key| after.contains_key(key)) {
            return Ok(after);
        }
        readable = after.len();
    }
}
