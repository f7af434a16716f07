//! Checks whether this store can take over a space from a node that wants to drop it.
//!
//! The check compares version vectors, and then reads every pattern with its contents to find
//! latent corruption. That scan runs on the writer thread, where it cannot race with compaction, in
//! short jobs between which other jobs run. The last job repeats the comparison, so the answer
//! holds at one instant.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use consilience_crdt::model::{Key, SpaceName};
use consilience_crdt::replica::VersionRow;
use serde::{Deserialize, Serialize};

use super::handle::{FollowUps, Writer};
use super::restrictions::SpaceVersions;
use super::thread::WriterThread;
use super::thread::job::{Job, OWN_COMMIT};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result, closed};
use crate::storage::Detail;
use crate::tombstone::space_of;

/// One job of the scan reads up to this many patterns, and stops early after this many bytes.
const STEP_PATTERNS: usize = 256;
const STEP_BYTES: u64 = 1024 * 1024;

/// Whether a store can take over a space: see [`Writer::check_replica`]. Sent to peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicaCheck {
    /// All events are durable on an undamaged replica that is not being dropped.
    Confirmed,
    /// Some events are missing, or a catch-up is being merged. A later check may succeed.
    Behind,
    /// The store is dropping the space too.
    Dropping,
    /// Patterns are lost or unreadable, a log record is damaged, or the disk has failed.
    Damaged,
    /// The store is in memory.
    NotDurable,
    /// The store does not have the space, or never replicates it.
    NotReplicated,
}

/// The state of a check in progress.
struct Check {
    space: SpaceName,
    versions: Arc<SpaceVersions>,
    /// The spaces left to scan, each with the key at which its scan continues. `None` until the
    /// first comparison has passed.
    unread: Option<Vec<(SpaceName, Key)>>,
    follow_ups: FollowUps,
    done: Box<dyn FnOnce(Result<ReplicaCheck>) + Send>,
}

impl Writer {
    /// Checks whether this store has `versions` of a space durably and undamaged, and passes the
    /// answer to `done`. Does not block.
    ///
    /// Confirming reads the whole space, so jobs that are submitted later may finish earlier. Fails
    /// with [`ErrorKind::Invalid`] if `versions` lists an actor twice.
    pub fn check_replica(
        &self,
        space: SpaceName,
        versions: Arc<SpaceVersions>,
        done: impl FnOnce(Result<ReplicaCheck>) + Send + 'static,
    ) {
        let check = Check {
            space,
            versions,
            unread: None,
            follow_ups: self.follow_ups(),
            done: Box::new(done),
        };
        self.send(check.into_job());
    }
}

impl Check {
    /// Creates the job for the next step, which submits the job for the step after it.
    fn into_job(mut self) -> Job {
        Job {
            run: Box::new(move |writer| {
                let answer = self.step(writer);
                Box::new(move |_| match answer.transpose() {
                    Some(answer) => (self.done)(answer),
                    None if self.follow_ups.is_closing() => (self.done)(Err(closed())),
                    None => self.follow_ups.clone().send(self.into_job()),
                })
            }),
            // With no uncommitted changes, everything that a step sees is in the log.
            kind: OWN_COMMIT,
        }
    }

    /// Returns the answer, or `None` if more steps are needed.
    fn step(&mut self, writer: &mut WriterThread) -> Result<Option<ReplicaCheck>> {
        let Some(unread) = &mut self.unread else {
            check_rows(&self.versions.patterns)?;
            check_rows(&self.versions.tombstones)?;
            let spaces = [self.space.clone(), space_of(&self.space)];
            self.unread = Some(spaces.map(|name| (name, Key::default())).into());
            return writer.objection(&self.space, &self.versions);
        };

        let Some((name, from)) = unread.pop() else {
            let objection = writer.objection(&self.space, &self.versions)?;
            return Ok(Some(objection.unwrap_or_else(|| writer.confirm())));
        };

        match writer.scan(&name, &from) {
            Ok(next) => {
                unread.extend(next.map(|from| (name, from)));
                Ok(None)
            }
            Err(error) => {
                tracing::error!(%error, space = %self.space, "cannot read a pattern; repair the store");
                Ok(Some(ReplicaCheck::Damaged))
            }
        }
    }
}

impl WriterThread {
    /// The reason why this store cannot take over the space, as far as it is known without a scan.
    fn objection(
        &self,
        space: &SpaceName,
        versions: &SpaceVersions,
    ) -> Result<Option<ReplicaCheck>> {
        if self.failure.is_some() {
            return Ok(Some(ReplicaCheck::Damaged));
        }
        let Some(replica) = self.replicas.get(space).filter(|_| !space.is_local()) else {
            return Ok(Some(ReplicaCheck::NotReplicated));
        };
        if self.check_not_fenced(space).is_err() {
            return Ok(Some(ReplicaCheck::Dropping));
        }
        if !self.files.is_durable() {
            return Ok(Some(ReplicaCheck::NotDurable));
        }

        let tombstones = self.replicas.get(&space_of(space));
        let replicas = || std::iter::once(replica).chain(tombstones);
        let is_damaged = replicas().any(|replica| !replica.lost().is_empty())
            || lock(&self.disk).describe_damage()?.is_some()
            || lock(&self.shared.write_failure).is_some();
        if is_damaged {
            return Ok(Some(ReplicaCheck::Damaged));
        }

        let has_tombstones = match tombstones {
            Some(tombstones) => tombstones.has_events(&versions.tombstones)?,
            None => versions.tombstones.is_empty(),
        };
        let is_complete = has_tombstones
            && replica.has_events(&versions.patterns)?
            && replicas().all(|replica| !replica.is_merging());
        Ok((!is_complete).then_some(ReplicaCheck::Behind))
    }

    /// Syncs the log before confirming. If an earlier process was killed during a commit, its last
    /// write may be readable without being durable.
    fn confirm(&self) -> ReplicaCheck {
        let end = lock(&self.disk).log().durable_end();
        match self.files.write(end, &[]) {
            Ok(()) => ReplicaCheck::Confirmed,
            Err(error) => {
                tracing::error!(%error, "cannot sync the log");
                ReplicaCheck::Damaged
            }
        }
    }

    /// Reads some patterns of a space with their contents. Returns the key at which to continue.
    fn scan(&self, name: &SpaceName, from: &Key) -> io::Result<Option<Key>> {
        let Some(replica) = self.replicas.get(name) else {
            return Ok(None);
        };

        let reader = lock(&self.disk).reader();
        let mut patterns = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        let number = replica.storage().number();
        let listed = reader.patterns(number, from, Detail::Episodes, |key, excerpt| {
            if patterns.len() == STEP_PATTERNS || bytes > STEP_BYTES {
                next = Some(key);
                return Ok(false);
            }
            let sizes = excerpt.contents.values().map(|place| u64::from(place.size));
            bytes += sizes.sum::<u64>() + excerpt.entries.memory_size() as u64;
            patterns.push(excerpt);
            Ok(true)
        });
        // The commit after this job rebuilds a damaged index.
        listed.inspect_err(|_| lock(&self.disk).invalidate_index())?;

        for excerpt in patterns {
            reader.state(excerpt)?;
        }
        Ok(next)
    }
}

/// Validates the version vector of a peer.
fn check_rows(rows: &[VersionRow]) -> Result<()> {
    let mut actors = BTreeSet::new();
    for row in rows {
        if !actors.insert(row.actor) {
            let message = format!("the version vector lists actor {} twice", row.actor);
            return Err(Error::new(ErrorKind::Invalid, message));
        }
    }
    Ok(())
}
