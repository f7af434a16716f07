//! Decides which erasure requests are due, and carries them out.
//!
//! A request is not done once and for all. When a store completes one, it records a **stamp**: a
//! digest of the replicas that the request concerns, and of how they stand to its events. The
//! request is due again whenever the stamp changes, which happens when:
//!
//! - the store gets a replica that it did not have, for example because the space is placed on it;
//! - the replica learns of a fork, which changes the dots of events;
//! - one of the patterns is damaged, or restored by a peer. For [`ALL_PATTERNS`], any pattern
//!   counts.
//!
//! A space that is added and dropped again leaves that stamp as it was, although the log may have
//! gained records. So the last drop of a space that the request concerns has a stamp of its own.
//!
//! Writes do not change the stamp, so they never cause another rewrite.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{Change, Digest, Key, PatternId, SpaceName};
use consilience_crdt::replica::{ALL_PATTERNS, AnyReplica, Position, Rule};
use serde::{Deserialize, Serialize};

use super::request::{Erasure, ErasureIo, RETENTION_SECS, WHOLE_SPACE};
use super::standings::{Requests, Standings};
use super::stored::{Episodes, Held, cite, read_held, space, values, write};
use super::{records, whole};

/// Prefix of the mark that holds the stamp of a completed request.
const STAMP: &str = "stamp-";
/// Marks a request for which the log held something.
const FOUND: &str = "found";
/// Marks a request for a whole space that was completed while the space was vacant.
const VACATED: &str = "vacated";
/// Marks a stored request that was completed without a stamp. It is read, but never written.
const DONE_WITHOUT_STAMP: &str = "done-here";

/// The work that a due request causes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cleanup {
    /// Delete the files that are derived from the log, which can outlast its records.
    PurgeDerived,
    /// Rewrite the log, which drops the history of all patterns, and delete the derived files.
    RewriteLog,
}

/// How far a store is with one request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// The id of the request.
    pub id: PatternId,
    /// Whether the files of the store hold nothing that the request covers.
    pub is_complete: bool,
    /// Whether the log has ever held something about the patterns.
    pub has_found: bool,
}

/// The state of all requests of a store at one time.
#[derive(Default)]
pub struct Review {
    requests: Vec<Reviewed>,
    /// Whether the requests are in the local space.
    is_stored: bool,
    /// What the stamps were computed from.
    index: Arc<Requests>,
    standings: BTreeMap<SpaceName, Standings>,
}

struct Reviewed {
    held: Held,
    /// The current stamp, or `None` while a replica is missing events of the request.
    stamp: Option<Digest>,
    /// The stamp of the last drop, for as long as a file may have data of that replica.
    drop_stamp: Option<Digest>,
    /// The time of the review.
    now: u64,
}

impl Held {
    /// Whether the store has completed the request at some time.
    pub(super) fn was_completed(&self) -> bool {
        values(&self.marks, STAMP).next().is_some()
    }

    /// Whether the store has completed a request for a whole space, and had nothing left of it.
    pub(super) fn was_vacated(&self) -> bool {
        self.marks.contains(VACATED)
    }
}

impl Reviewed {
    fn is_complete(&self) -> bool {
        let is_marked = |stamp| self.held.marks.contains(&*format!("{STAMP}{stamp}"));
        self.stamp.is_some_and(is_marked) && self.drop_stamp.is_none_or(is_marked)
            || !Rule::Stamp.holds() && self.held.was_completed()
    }

    fn is_expired(&self) -> bool {
        self.held.erasure.is_expired(self.now)
    }

    fn is_due(&self) -> bool {
        if self.is_expired() {
            // By now, its events have arrived or never will.
            return !self.held.was_completed();
        }
        self.stamp.is_some() && !self.is_complete()
    }

    /// An expired request is kept for another period, because other nodes can have a later time for
    /// it and send it again. Deleting it cannot be undone, so that takes a confirmed time.
    fn is_obsolete(&self, confirmed_time: u64) -> bool {
        let now = confirmed_time.min(self.now).saturating_sub(RETENTION_SECS);
        self.held.erasure.is_expired(now)
    }
}

impl Review {
    /// Reviews the requests that the store holds. Reads all of them, but not the log.
    pub fn of_stored<I: ErasureIo>(io: &mut I) -> Result<Self, I::Error> {
        let held: Vec<Held> = read_held(io)?.into_values().collect();
        if held.is_empty() {
            return Ok(Self::default());
        }

        let erasures = held.iter().map(|held| held.erasure.clone());
        let index = Arc::new(Requests::new(erasures.collect()));
        let mut spaces = io.spaces();
        spaces.retain(|space| index.concern(space));
        let standings = index.read_standings(io, spaces)?;
        Ok(Self {
            requests: stamp(io, held, &standings)?,
            is_stored: true,
            index,
            standings,
        })
    }

    /// Whether a new review could find other stamps or requests, given all the spaces that have
    /// `changed` since this one began. Reads only those of them that a request concerns.
    pub fn is_outdated<I: ErasureIo>(
        &self,
        io: &mut I,
        mut changed: Vec<SpaceName>,
    ) -> Result<bool, I::Error> {
        if changed.contains(&space()) {
            return Ok(true);
        }

        changed.retain(|space| self.index.concern(space));
        let current = self.index.read_standings(io, changed.clone())?;
        // A space that has changed and does not exist was dropped.
        Ok(changed.iter().any(|space| match current.get(space) {
            Some(standings) => self.standings.get(space) != Some(standings),
            None => true,
        }))
    }

    /// Makes one request due without storing it, for patterns that no other node can have.
    pub fn of_private(erasure: Erasure) -> Self {
        let marks = Episodes::new();
        let request = Reviewed {
            now: erasure.at,
            held: Held { erasure, marks },
            stamp: Some(Digest::default()),
            drop_stamp: None,
        };
        Self {
            requests: vec![request],
            ..Self::default()
        }
    }

    /// Whether [`Review::carry_out`] would clean up the files.
    pub fn is_due(&self) -> bool {
        self.requests.iter().any(Reviewed::is_due)
    }

    /// Iterates over the requests that are due.
    pub fn due(&self) -> impl Iterator<Item = &Erasure> {
        let due = self.requests.iter().filter(|request| request.is_due());
        due.map(|request| &request.held.erasure)
    }

    /// Returns a function that tells whether a request that is due may concern a space.
    pub fn erased_spaces(&self) -> impl Fn(&SpaceName) -> bool + use<> {
        let due: Vec<_> = self.due().cloned().collect();
        move |space| due.iter().any(|erasure| erasure.may_affect(space))
    }

    /// Whether a request is waiting for its events to arrive.
    pub fn is_waiting(&self) -> bool {
        let is_waiting = |request: &Reviewed| request.stamp.is_none() && !request.is_expired();
        self.requests.iter().any(is_waiting)
    }

    /// Returns the progress of each request that has not expired.
    pub fn progress(&self) -> Vec<Progress> {
        let current = self.requests.iter().filter(|request| !request.is_expired());
        let progress = current.map(|request| {
            let Held { erasure, marks } = &request.held;
            Progress {
                id: erasure.id.clone(),
                is_complete: request.is_complete(),
                has_found: marks.contains(FOUND) || marks.contains(DONE_WITHOUT_STAMP),
            }
        });
        progress.collect()
    }

    /// Completes the requests that are due with one call of `clean_up`, and deletes the obsolete
    /// ones. Scans the log if any request is due.
    pub fn carry_out<I: ErasureIo>(
        &self,
        io: &mut I,
        clean_up: impl FnOnce(&mut I, Cleanup) -> Result<(), I::Error>,
    ) -> Result<(), I::Error> {
        let due = self.requests.iter().filter(|request| request.is_due());
        let mut vacated = BTreeSet::new();
        for Reviewed { held, .. } in due.clone() {
            if held.erasure.is_whole() && !held.was_vacated() && whole::prepare(io, &held.erasure)?
            {
                vacated.insert(&held.erasure.id);
            }
        }

        let due: Vec<Erasure> = due.map(|request| request.held.erasure.clone()).collect();
        let mut found = BTreeSet::new();
        if !due.is_empty() {
            let had_records = records::remove_marked(io, &due)?;
            found = find_traces(io, &due)?;
            let needed = if found.is_empty() && !had_records {
                Cleanup::PurgeDerived
            } else {
                Cleanup::RewriteLog
            };
            clean_up(io, needed)?;
        }
        if !self.is_stored {
            return Ok(());
        }

        let mut changes = Vec::new();
        for request in &self.requests {
            let Held { erasure, marks } = &request.held;
            if request.is_obsolete(io.confirmed_time()) {
                changes.push(Change::Remove(erasure.id.clone()));
            } else if request.is_due() {
                let stamp = request.stamp.unwrap_or_default();
                let old = marks.iter().filter(|mark| mark.as_str().starts_with(STAMP));
                changes.push(Change::Retract(erasure.id.clone(), old.cloned().collect()));

                let mut marks = vec![format!("{STAMP}{stamp}")];
                marks.extend(request.drop_stamp.map(|stamp| format!("{STAMP}{stamp}")));
                if erasure.keys.iter().any(|key| found.contains(key))
                    || found.contains(&ALL_PATTERNS)
                {
                    marks.push(FOUND.into());
                }
                if vacated.contains(&erasure.id) {
                    marks.push(VACATED.into());
                }
                changes.push(cite(&erasure.id, marks)?);
            }
        }
        write(io, &space(), changes)
    }
}

/// Computes the current stamp of each request.
fn stamp<I: ErasureIo>(
    io: &mut I,
    held: Vec<Held>,
    standings: &BTreeMap<SpaceName, Standings>,
) -> Result<Vec<Reviewed>, I::Error> {
    // A request for a whole space is due again if its stored stamp lacks this seed.
    let seed = |held: &Held| {
        if held.erasure.is_whole() {
            WHOLE_SPACE
        } else {
            Digest::default()
        }
    };
    let mut stamps: Vec<_> = held.iter().map(seed).map(Some).collect();
    for (space, standings) in standings {
        let name = Erasure::space_digest(space);
        for (&at, standing) in standings {
            let parts = stamps[at].zip(standing.as_ref());
            stamps[at] = parts.map(|(stamp, standing)| digest(&encode(&(stamp, name, standing))));
        }
    }

    let dropped = io.dropped_replicas()?.into_iter();
    let dropped: Vec<_> = dropped
        .map(|(space, generation)| (Erasure::space_digest(&space), generation))
        .collect();
    let now = io.now();
    let reviewed = held.into_iter().zip(stamps).map(|(held, stamp)| {
        let last_drop = dropped
            .iter()
            .rfind(|(name, _)| held.erasure.concerns(*name));
        let drop_stamp = last_drop.map(|replica| digest(&encode(replica)));
        Reviewed {
            held,
            stamp,
            drop_stamp,
            now,
        }
    });
    Ok(reviewed.collect())
}

/// Returns the keys of the requests about which the log holds removed data.
fn find_traces<I: ErasureIo>(io: &mut I, requests: &[Erasure]) -> Result<BTreeSet<Key>, I::Error> {
    let mut found = BTreeSet::new();
    for space in io.spaces() {
        let keys = Arc::new(Erasure::keys_in(requests, &space));
        let mut rest = 0..Position::MAX;
        while !rest.is_empty() && !keys.is_subset(&found) && !found.contains(&ALL_PATTERNS) {
            let keys = keys.clone();
            let scan = move |replica: &AnyReplica| replica.find_traces(&keys, rest.clone());
            let traces;
            (traces, rest) = io.read(&space, scan)?.unwrap_or_default();
            found.extend(traces);
        }
    }

    // This comes last, because a space can be dropped during its scan.
    found.extend(io.find_in_dropped_spaces(requests)?);
    Ok(found)
}
