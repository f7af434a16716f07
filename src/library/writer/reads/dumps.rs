//! The reads that make a dump consistent, although its pages are read while writes continue.
//!
//! The dump remembers the digest of each pattern that it has written, and finally asks which of
//! them differ. The store keeps nothing for it, so a compaction or a restart does not affect it.

use std::collections::BTreeMap;
use std::sync::Arc;

use consilience_crdt::model::{Content, Digest, Key, SpaceName, Versions};
use consilience_crdt::replica::{self, Position, State, Storage};
use itertools::{EitherOrBoth, Itertools};
use serde::{Deserialize, Serialize};

use super::page_bytes;
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result};
use crate::storage::SpaceReplica;
use crate::writer::handle::Writer;

/// The size of one [`DumpChanges`] in pages. It has to fit into a message to another process.
const CHANGED_PAGES_MAX: usize = 128;

/// Identifies the replica with which a dump has begun.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DumpStart {
    /// The end of the log.
    pub position: Position,
    /// See [`Writer::generation`].
    pub generation: u32,
}

/// The differences between a space and the patterns in a dump, at one instant.
#[derive(Default, Serialize, Deserialize)]
pub struct DumpChanges {
    /// The patterns that are new or have changed.
    pub states: Vec<State>,
    /// The patterns that no longer exist.
    pub removed: Vec<Key>,
    /// The version vector and the Merkle root, unless further patterns differ.
    pub end: Option<(Versions, Digest)>,
}

impl Writer {
    /// Fails if a part of the log is missing, because a dump could replace a more complete one.
    pub fn check_no_gap(&self) -> Result<()> {
        let gaps = self.inspect_store(|writer| Ok(lock(&writer.disk).log().known_gaps()?))?;
        if gaps.is_empty() {
            return Ok(());
        }
        let message = "a log file is missing or truncated, so a dump may be incomplete: keep \
                       the earlier backups, and repair the store first";
        Err(Error::new(ErrorKind::Damaged, message))
    }

    /// Finishes any pending merge in the space. Fails if patterns or log files are lost.
    pub fn start_dump(&self, space: &SpaceName) -> Result<DumpStart> {
        // A backup probes for the tombstones of every space, which this answers without a job.
        self.existing(space)?;
        let start = self.inspect_whole(space, |replica| {
            Ok(DumpStart {
                position: replica.storage().log_end(),
                generation: replica.storage().generation(),
            })
        })?;
        self.check_no_gap()?;
        Ok(start)
    }

    /// Compares a space with the `digests` of the patterns in a dump. Fails if patterns are lost,
    /// or if the space was dropped after `start`.
    pub fn dump_changes(
        &self,
        space: &SpaceName,
        start: DumpStart,
        digests: Arc<BTreeMap<Key, Digest>>,
    ) -> Result<DumpChanges> {
        self.inspect_whole(space, move |replica| {
            let storage = replica.storage();
            if !(storage.valid_from()..=storage.log_end()).contains(&start.position)
                || start.generation != storage.generation()
            {
                return Err(replica::Error::Replaced);
            }

            let mut changes = DumpChanges::default();
            let mut size = 0;
            let stored = replica.digests()?.into_iter();
            for pair in stored.merge_join_by(digests.iter(), |(a, _), (b, _)| a.cmp(b)) {
                match pair {
                    EitherOrBoth::Both((_, stored), (_, dumped)) if stored == *dumped => {}
                    EitherOrBoth::Right((key, _)) => changes.removed.push(*key),
                    _ if size > CHANGED_PAGES_MAX * page_bytes() => return Ok(changes),
                    EitherOrBoth::Both((key, _), _) | EitherOrBoth::Left((key, _)) => {
                        let missing = replica::Error::Unexpected("a pattern is not in the index");
                        let state = replica.state(&key)?.ok_or(missing)?;
                        state.check_all_contents()?;
                        size += state.entries.memory_size();
                        size += state.contents.iter().map(Content::size).sum::<usize>();
                        changes.states.push(state);
                    }
                }
            }
            changes.end = Some((replica.versions().clone(), replica.root()?));
            Ok(changes)
        })
    }

    /// Like [`Writer::inspect`], after any pending merge. Fails if patterns are lost, because
    /// loading a dump without them would remove them from other stores.
    fn inspect_whole<T: Send + 'static>(
        &self,
        space: &SpaceName,
        read: impl Fn(&SpaceReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<T> {
        let space = space.clone();
        let result = self.inspect_store(move |writer| {
            if writer.replica(&space)?.is_merging() {
                writer.replica(&space)?.merge_all()?;
                // The commit retracts the deleted episodes that the merge has brought.
                writer.commit()?;
            }
            let replica = writer.replica(&space)?;
            match replica.lost().len() {
                0 => Ok(Ok(read(replica)?)),
                lost => Ok(Err(lost)),
            }
        })?;
        result.map_err(|lost| {
            let message = format!(
                "patterns are lost ({lost}), so no dump or snapshot can leave this node: sync with a \
                 peer that has them, or with a remote that another machine has synced since, or \
                 accept the loss, as `consilience repair` explains"
            );
            Error::new(ErrorKind::Damaged, message)
        })
    }
}
