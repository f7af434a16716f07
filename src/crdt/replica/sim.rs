//! Replica APIs for the simulator and tests.

use std::collections::BTreeSet;
use std::sync::Weak;

use super::error::Result;
use super::memory::{Index, Memory};
use super::pull::server::Server;
use super::rewrite::Rewrite;
use super::state::{Random, Replica};
use super::storage::{Loaded, Position, Record, Storage};
use crate::model::{Digest, Key, PatternId, Versions};

impl<S: Storage> Replica<S> {
    /// Compacts a log that no other replica shares, by dropping the records before `until`. Keeps
    /// the states fetched by an unfinished catch-up, and does nothing during a merge.
    pub fn truncate(&mut self, until: Position) -> Result<()> {
        let fetched = self.fetched.values().map(|fetched| fetched.position);
        let until = fetched.fold(until.min(self.storage.log_end()), Position::min);
        if self.is_merging() || until <= self.storage.log_start() {
            return Ok(());
        }

        // On disk, a position can lie inside a record.
        let mut cut = self.storage.log_start();
        while cut < until {
            (_, cut) = self.read_record(cut)?;
        }
        let mut rewrite = self.begin_rewrite(cut)?;
        self.truncate_during(&mut rewrite, cut)
    }

    /// Advances a rewrite of a log that no other replica shares, until it can drop the records
    /// before `until`, which must not exceed its cut.
    pub fn truncate_during(&mut self, rewrite: &mut Rewrite, until: Position) -> Result<()> {
        self.select_until(rewrite, until)?;
        while self.rewrite_next(rewrite)? {}
        self.drop_records(until)
    }

    /// Rewrites a log that no other replica shares, all at once.
    pub fn rewrite_log(&mut self) -> Result<()> {
        let mut rewrite = self.cut_log()?;
        self.truncate_during(&mut rewrite, self.cut)
    }

    /// Starts a new file of a log that no other replica shares, and begins a rewrite there. The
    /// rewrite has selected no ordinary pattern yet.
    pub fn cut_log(&mut self) -> Result<Rewrite> {
        self.merge_all()?;
        self.storage.start_file()?;
        let end = self.storage.log_end();
        self.begin_rewrite(end)
    }

    /// Runs one step of a rewrite from [`Replica::cut_log`], and returns whether work remains. The
    /// last step drops the records before the cut.
    pub fn step_rewrite(&mut self, rewrite: &mut Rewrite) -> Result<bool> {
        self.select_until(rewrite, rewrite.cut())?;
        if self.rewrite_next(rewrite)? {
            return Ok(true);
        }
        self.drop_records(rewrite.cut()).map(|()| false)
    }

    fn drop_records(&mut self, until: Position) -> Result<()> {
        self.storage.sync_index()?;
        Ok(self.storage.truncate(until)?)
    }

    /// Whether the cached digest of the version vector, if any, is that of the current rows.
    pub fn is_vector_digest_current(&self) -> Result<bool> {
        match self.vector_digest.take() {
            Some(cached) => Ok(cached == self.vector_digest()?),
            None => Ok(true),
        }
    }

    /// Mutable access to the storage.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    /// Closes the replica and returns its storage.
    pub fn into_storage(self) -> S {
        self.storage
    }

    /// The version vector that the merge in progress will adopt, and the key of the next pattern to
    /// merge.
    pub fn merging(&self) -> Result<Option<(Versions, Key)>> {
        let Some(merge) = self.merge else {
            return Ok(None);
        };
        match &*self.storage.read(merge.record)?.0 {
            Record::CatchUp(catch_up) => Ok(Some((catch_up.versions.clone(), merge.next))),
            _ => Ok(None),
        }
    }

    /// The embeddings and texts that a pattern's entries reference but that cannot be read.
    pub fn missing_contents(&self, pattern: &PatternId) -> Result<BTreeSet<Digest>> {
        let mut missing = self.entries(pattern)?.contents();
        for (digest, place) in self.places(&self.key(pattern))? {
            if self.storage.content(place)?.is_some() {
                missing.remove(&digest);
            }
        }
        Ok(missing)
    }

    /// Simulates a second process resumed from a memory and disk snapshot of this one.
    #[must_use]
    pub fn clone_process(&self, random: Random) -> Self
    where
        S: Clone,
    {
        Self {
            space: self.space.clone(),
            author: self.author,
            random,
            storage: self.storage.clone(),
            actor: self.actor,
            versions: self.versions.clone(),
            vector_digest: self.vector_digest.clone(),
            digests: self.digests.clone(),
            is_fast_path: self.is_fast_path,
            lost: self.lost.clone(),
            erased: self.erased.clone(),
            merge: self.merge,
            merge_record: None,
            fetched: self.fetched.clone(),
            cut: self.cut,
            forks: self.forks.clone(),
            foreign: self.foreign.clone(),
            clone_id: self.clone_id,
            outranked_foreign: self.outranked_foreign,
            has_failed: self.has_failed,
            catch_up: Weak::new(),
        }
    }
}

impl Memory {
    /// The index.
    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Replaces the index, as if the process had crashed. With `None`, the log must rebuild it.
    pub fn set_index(&mut self, index: Option<Index>) {
        self.index = index.unwrap_or_else(|| {
            let versions = self.dropped.clone();
            let position = self.log_start;
            let rest = Loaded {
                versions,
                position,
                ..Loaded::default()
            };
            Index {
                rest,
                ..Index::default()
            }
        });
    }
}

impl Server {
    /// Whether the client's last pull reported events that this replica was missing. If so, this
    /// replica should pull too.
    pub fn is_behind(&self) -> bool {
        !self.unchecked.is_empty()
    }
}
