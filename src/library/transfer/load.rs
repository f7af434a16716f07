//! Merges a dump into a store, or opens it as one.
//!
//! A validated dump is opened as a temporary replica from which the store pulls, so loading has the
//! same merge semantics as a sync.

use std::env;
use std::io::{self, BufRead};
use std::sync::Arc;

use consilience_crdt::model::{Key, PatternId, SpaceName, Text};
use consilience_crdt::replica::{Memory, Position, Replica};

use super::parse::{Dump, read_all};
use super::spool::Spool;
use super::{Digests, Loaded, count_changed};
use crate::error::Result;
use crate::process::{Access, Call, Local};
use crate::storage::TemporaryFiles;
use crate::store::{Mode, Space, Store};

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

        let mut spool = store.spool();
        let mut dumps = read_all(input, None, &mut spool)?;
        let spool = Arc::new(spool);
        dumps.retain(|dump| !dump.is_member_list());
        for dump in dumps {
            if dump.is_withheld {
                store.keep_mark(&dump.loaded.space)?;
            }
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

    /// Creates a spool in the store's directory. The system's temporary directory may be a tmpfs,
    /// so it is only the fallback for a store without a directory.
    #[doc(hidden)]
    pub fn spool(&self) -> Spool {
        Spool::new(self.access().folder().unwrap_or_else(env::temp_dir))
    }

    /// Merges one dump into its destination.
    pub(super) fn merge(&self, dump: Dump, spool: &Arc<Spool>) -> Result<Loaded> {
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
}

impl Space {
    /// Replaces the texts of a pattern, if it has any. Readers see the first of `texts`, and the
    /// others as a conflict.
    #[doc(hidden)]
    pub fn set_texts(&self, id: PatternId, texts: Vec<Text>) -> Result<()> {
        self.call(|space| Call::set_texts(space, id, texts))
    }
}

/// Pulls from a dump until no more lost patterns are recovered, and returns the resulting digests.
/// `readable` is the number of readable patterns in the space beforehand.
pub fn pull_all(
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
