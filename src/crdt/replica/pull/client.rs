//! Client side of the sync protocol: a state machine that brings the local replica up to date with
//! one peer.
//!
//! A pull begins with a check, which costs a few bytes if both replicas are equal. Otherwise the
//! server learns the client's version vector, and replies with the missing events from its log. If
//! the log no longer has them, the client falls back to a Merkle catch-up. Only one pull of a space
//! runs on a connection at a time.
//!
//! ```text
//! Check -> Equal                                    -> restore lost patterns -> Done
//!       -> Buckets -> Pull
//! Pull  -> Equal                                    -> restore lost patterns -> Done
//!       -> Events*, Done -> [Contents, pull again] -> restore lost patterns -> Done
//!       -> CompareTrees -> Get(damage flag) -> see `catch_up.rs` -> merge
//!       -> Forks or Busy                             -> pull again
//! ```
//!
//! The server keeps the client's vector until it has all of the client's events. Until then, pulls
//! skip the check and send only the changed rows. A check would fail, and would send a server that
//! is far behind most of the vector every time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::catch_up::CatchUpClient;
use super::message::{Next, Outcome, Request, Response, UNEXPECTED, VersionRow};
use super::peer::{Peer, Received};
use super::server::{CONTENTS_MAX, check_new_forks};
use super::vector::compare_buckets;
use crate::model::codec::content_digest;
use crate::model::{Content, Digest, Key, PatternId};
use crate::replica::apply::{Applied, Verified};
use crate::replica::error::{Error, Result};
use crate::replica::repair::{LossId, RESTORE_MAX};
use crate::replica::state::{AnyReplica, DAMAGED_LOG};

/// The most pulls that carry a root after it was resumed and suspended again. Roots are compared
/// only while no event is in flight, and each attempt hashes what has changed since the last.
const ROOT_ATTEMPTS: u8 = 4;

/// Pulls missing events from one peer. Start with [`Client::pull`], and pass each response to
/// [`Client::receive`].
#[derive(Default)]
pub struct Client {
    stage: Stage,
    peer: Peer,
    /// Embeddings and texts referenced by received events, each with its pattern and, once it has
    /// arrived, its content.
    needed: BTreeMap<Digest, (PatternId, Option<Content>)>,
    /// Some events could not be applied.
    is_incomplete: bool,
    /// How many forked actors the peer has reported that this replica did not know.
    new_forks: usize,
    /// The number of forked actors known when the pull began.
    known_forks: usize,
    /// Whether the pull in progress carries the Merkle root.
    sends_root: bool,
    /// The root that was sent with the request for events.
    root: Option<Digest>,
    /// How often the replica had resumed its root when the last pull began.
    resumptions: Option<u64>,
    /// How many more pulls carry the root even if it is suspended.
    root_attempts: u8,
    /// Whether this replica, whose log is damaged, has just merged the peer's state. The next pull
    /// then ends without another catch-up.
    has_merged: bool,
    /// The [generation](crate::replica::Storage::generation) of the replica that this client pulls
    /// into.
    generation: Option<u32>,
    /// The loss at the start of the last round of restore requests, which cover no later loss.
    asked: Option<LossId>,
    answer: Option<Answer>,
}

/// Confirms that a peer has sent all that it has of the lost data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// The [`Replica::loss_id`](crate::replica::Replica::loss_id) of the remaining loss.
    pub loss: LossId,
    /// Whether the peer's log is damaged too, so that it may have lost data that it sent to others.
    pub is_peer_damaged: bool,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    /// Waits for the answer to a check.
    Check,
    /// Waits for events.
    Pull,
    /// Waits for embeddings and texts that some of the events need.
    Contents,
    /// Waits for states of lost patterns.
    Restore(Restore),
    /// Waits to learn whether the peer has the damage flag, before a catch-up.
    Probe {
        reason: Reason,
        is_peer_damaged: bool,
    },
    CatchUp(Box<CatchUpClient>),
    /// The pull was abandoned, and the rest of the peer's responses are discarded.
    Ignore,
}

/// A round of requests for all lost patterns.
#[derive(Clone, Copy, Default)]
struct Restore {
    /// The first key of the next request, or `None` after the last one.
    next: Option<Key>,
    /// Whether the peer has all events of this replica.
    has_all: bool,
    /// Whether the peer's state of some pattern differs from the lost one.
    has_diverged: bool,
    /// Whether the peer is in quarantine, and its events were refused.
    is_refused: bool,
}

/// Why a pull falls back to a catch-up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    /// The peer cannot send its changes as events.
    MissingEvents,
    /// The version vectors are equal, but the roots differ.
    DifferentRoots,
    /// This replica has all events of the peer, which may have what is lost here.
    Losses { has_all: bool },
}

impl Client {
    /// Returns the peer's answer about this replica's losses, if the last pull has ended with one.
    pub fn take_answer(&mut self) -> Option<Answer> {
        self.answer.take()
    }

    /// Whether no pull is in progress, so that [`Client::pull`] can start one. A client that is
    /// still discarding the responses to an abandoned pull is not idle.
    pub fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// Whether the pull in progress has fallen back to a catch-up.
    pub fn is_catching_up(&self) -> bool {
        matches!(self.stage, Stage::CatchUp(_))
    }

    /// Returns how many new events this client has applied since the last call.
    pub fn take_new_events(&mut self) -> u64 {
        std::mem::take(&mut self.peer.new_events)
    }

    /// Returns how many fetched patterns catch-ups have committed since the last call.
    pub fn take_fetched_patterns(&mut self) -> u64 {
        std::mem::take(&mut self.peer.fetched_patterns)
    }

    /// Returns whether a catch-up has stored states or contents since the last call, which the next
    /// catch-up need not fetch again if this one is interrupted.
    pub fn take_has_fetched(&mut self) -> bool {
        std::mem::take(&mut self.peer.has_fetched)
    }

    /// Starts a pull, if none is in progress.
    pub fn pull(&mut self, replica: &AnyReplica) -> Result<Next> {
        replica.check_generation(&mut self.generation)?;
        if !self.is_idle() {
            return Ok(Next::Wait);
        }
        if replica.is_merging() {
            return Ok(Next::Done(Outcome::Busy));
        }
        self.peer.partial = None;
        self.answer = None;
        self.is_incomplete = false;

        // A busy replica can suspend its root again before a pull has carried it.
        let resumptions = replica.digests.resumptions();
        if self.resumptions.replace(resumptions).unwrap_or(resumptions) < resumptions {
            self.root_attempts = ROOT_ATTEMPTS;
        }
        self.sends_root = self.root_attempts > 0 || !replica.is_root_suspended();
        self.root_attempts = self.root_attempts.saturating_sub(1);

        if let Some(rows) = self.peer.changed_rows(replica)? {
            return self.request_events(replica, &rows, Vec::new());
        }
        // An empty vector is shorter than its digest, so a new replica saves a round trip.
        if replica.versions.is_empty() {
            return self.request_events(replica, &replica.rows()?, Vec::new());
        }

        let check = Request::Check {
            versions: replica.vector_digest()?,
            root: self.sends_root.then(|| replica.short_root()).transpose()?,
        };
        self.peer.forget_vector();
        self.stage = Stage::Check;
        Ok(Next::Send(vec![check]))
    }

    /// Sends a [`Request::Pull`], with the rows that the server does not know.
    fn request_events(
        &mut self,
        replica: &AnyReplica,
        rows: &[VersionRow],
        equal_buckets: Vec<u8>,
    ) -> Result<Next> {
        self.root = self.sends_root.then(|| replica.root()).transpose()?;
        self.stage = Stage::Pull;
        self.known_forks = replica.forks.len();

        let mut chunks = self.peer.send_rows(replica, rows);
        let pull = Request::Pull {
            root: self.root,
            versions: chunks.pop().unwrap_or_default(),
            equal_buckets,
        };
        let earlier = chunks.into_iter().map(Request::Versions);
        Ok(Next::Send(earlier.chain([pull]).collect()))
    }

    /// Handles a response from the peer. After an error, the caller must close the connection.
    pub fn receive(&mut self, replica: &mut AnyReplica, response: Response) -> Result<Next> {
        replica.check_generation(&mut self.generation)?;
        if matches!(response, Response::Equal) {
            self.root_attempts = 0;
        }
        match (std::mem::take(&mut self.stage), response) {
            (Stage::Idle, _) => Err(Error::Unexpected("a response without a request")),
            (Stage::Ignore, response) if !response.is_last() => Ok(self.wait(Stage::Ignore)),
            (Stage::Ignore, _) | (_, Response::Busy) => Ok(Next::Done(Outcome::Busy)),
            (Stage::Check, response) => self.receive_checked(replica, response),
            (Stage::Pull, response) => self.receive_pulled(replica, response),
            (Stage::Contents, Response::Contents(received)) => self.retry(replica, received),
            (Stage::Restore(mut restore), Response::States(pieces)) => {
                for received in self.peer.states(&pieces) {
                    match received? {
                        Received::Whole(state) => {
                            // A catch-up would not get the contents that the peer has lost too.
                            let is_usable = state.check_all_contents().is_ok();
                            restore.has_diverged |= !replica.restore_lost(state)? && is_usable;
                        }
                        Received::Abridged(..) => return Err(UNEXPECTED),
                    }
                }
                Ok(self.wait(Stage::Restore(restore)))
            }
            (Stage::Restore(mut restore), Response::Missing { nothing, .. }) => {
                restore.has_diverged |= !nothing.is_empty();
                Ok(self.wait(Stage::Restore(restore)))
            }
            (Stage::Restore(restore), Response::Unmatched(_)) => match restore.next {
                Some(from) => Ok(self.request_lost_from(from, replica, restore)),
                None => self.end_restore(replica, restore),
            },
            (Stage::Probe { reason, .. }, Response::Missing { lost, .. }) => {
                Ok(self.wait(Stage::Probe {
                    reason,
                    is_peer_damaged: lost.contains(&DAMAGED_LOG),
                }))
            }
            (
                Stage::Probe {
                    reason,
                    is_peer_damaged,
                },
                Response::Unmatched(_),
            ) => self.catch_up(replica, reason, is_peer_damaged),
            (Stage::CatchUp(_), response)
                if replica.is_merging() || replica.forks.len() > self.known_forks =>
            {
                // Either the replica was reopened after an error and another catch-up finished
                // first, or a new fork means that the peer may have sent states with outdated dots.
                self.stage = Stage::Ignore;
                self.receive(replica, response)
            }
            (Stage::CatchUp(mut catch_up), response) => {
                let next = catch_up.receive(replica, response, &mut self.peer)?;
                match next {
                    Next::Done(Outcome::Merging { .. }) => {
                        self.has_merged = replica.has_damaged_log();
                    }
                    Next::Done(_) => {}
                    Next::Send(_) | Next::Wait => self.stage = Stage::CatchUp(catch_up),
                }
                Ok(next)
            }
            _ => Err(UNEXPECTED),
        }
    }

    /// Like [`Client::receive`], for a [`Response::Events`] that the caller has decoded.
    pub fn receive_verified(
        &mut self,
        replica: &mut AnyReplica,
        events: Vec<Verified>,
    ) -> Result<Next> {
        // An empty frame passes through the same checks of the stage and the replica.
        let next = self.receive(replica, Response::Events(Vec::new()))?;
        if matches!(self.stage, Stage::Pull) {
            for event in events {
                self.apply(replica, event)?;
            }
        }
        Ok(next)
    }

    /// Handles the response to [`Request::Check`].
    fn receive_checked(&mut self, replica: &mut AnyReplica, response: Response) -> Result<Next> {
        match response {
            Response::Equal => self.request_lost(replica, true),
            Response::Buckets(_) if replica.is_merging() => Ok(Next::Done(Outcome::Busy)),
            Response::Buckets(digests) => {
                let (equal_buckets, rows) = compare_buckets(replica.rows()?, &digests)?;
                self.request_events(replica, &rows, equal_buckets)
            }
            _ => Err(UNEXPECTED),
        }
    }

    /// Handles a response to [`Request::Pull`].
    fn receive_pulled(&mut self, replica: &mut AnyReplica, response: Response) -> Result<Next> {
        if response.confirms_client() {
            self.peer.forget_vector();
        }
        match response {
            Response::Events(events) => {
                for event in Verified::sequence(&events) {
                    self.apply(replica, event?)?;
                }
                Ok(self.wait(Stage::Pull))
            }
            Response::Equal => self.request_lost(replica, true),
            Response::Forks(forks) => {
                let before = replica.forks.len();
                replica.add_forks(forks)?;
                let new = replica.forks.len() - before;
                self.new_forks += new;
                check_new_forks(self.new_forks)?;
                if new > 0 {
                    self.pull(replica)
                } else {
                    Ok(Next::Done(Outcome::Busy))
                }
            }
            Response::Done { has_all } => {
                let missing = self
                    .needed
                    .iter()
                    .filter(|(_, (_, content))| content.is_none());
                let missing: Vec<(Key, Digest)> = missing
                    .map(|(digest, (id, _))| (replica.key(id), *digest))
                    .collect();
                if missing.is_empty() {
                    return self.request_lost(replica, has_all);
                }
                self.stage = Stage::Contents;
                Ok(Next::Send(vec![Request::Contents(missing)]))
            }
            Response::CompareTrees { is_damaged: true } if self.root.is_none() => Err(UNEXPECTED),
            // A pull from another peer may already have repaired the difference.
            Response::CompareTrees { is_damaged: true } if replica.known_root() != self.root => {
                Ok(Next::Done(Outcome::Busy))
            }
            // Lost patterns explain why the trees differ.
            Response::CompareTrees { is_damaged: true } if !replica.lost.is_empty() => {
                self.request_lost(replica, true)
            }
            Response::CompareTrees { is_damaged: true } => {
                Ok(self.probe(replica, Reason::DifferentRoots))
            }
            Response::CompareTrees { .. } => Ok(self.probe(replica, Reason::MissingEvents)),
            _ => Err(UNEXPECTED),
        }
    }

    fn wait(&mut self, stage: Stage) -> Next {
        self.stage = stage;
        Next::Wait
    }

    /// Applies an event if it is causally ready, or records the embedding or text that it needs.
    fn apply(&mut self, replica: &mut AnyReplica, mut verified: Verified) -> Result<()> {
        if !self.needed.is_empty() {
            let mut event = verified.event;
            event.add_contents(|digest| self.needed.get(digest)?.1.as_ref());
            // The content may have been fetched for another pattern.
            verified = Verified::new(event)?;
        }

        let pattern = verified.event.pattern.clone();
        match replica.apply_verified(verified)? {
            Applied::New => self.peer.new_events += 1,
            Applied::Known => {}
            Applied::NeedsContent(digest) if self.needed.len() < CONTENTS_MAX => {
                self.needed.insert(digest, (pattern, None));
            }
            _ => self.is_incomplete = true,
        }
        Ok(())
    }

    /// Stores the requested embeddings and texts, and repeats the pull so that the events waiting
    /// for them can be applied.
    fn retry(&mut self, replica: &mut AnyReplica, received: Vec<Option<Content>>) -> Result<Next> {
        let missing = self
            .needed
            .iter_mut()
            .filter(|(_, (_, content))| content.is_none());
        for ((digest, (pattern, needed)), received) in missing.zip(received) {
            *needed = received.filter(|content| content_digest(pattern, content) == *digest);
        }

        if self.needed.values().all(|(_, content)| content.is_some()) {
            self.pull(replica)
        } else {
            // The peer has since removed the description, or not everything fit in the response. A
            // catch-up transfers states, which do not depend on removed contents.
            Ok(self.probe(replica, Reason::MissingEvents))
        }
    }

    /// Finishes a pull, or first requests the lost patterns.
    fn request_lost(&mut self, replica: &mut AnyReplica, has_all: bool) -> Result<Next> {
        self.needed.clear();
        if self.is_incomplete {
            return Ok(Next::Done(Outcome::Busy));
        }
        if replica.lost.is_empty() {
            self.has_merged = false;
            // States of an abandoned catch-up are not needed any more.
            replica.forget_fetched()?;
            return Ok(Next::Done(Outcome::UpToDate { has_all }));
        }

        let restore = Restore {
            has_all,
            ..Restore::default()
        };
        Ok(self.begin_restore(replica, restore))
    }

    fn begin_restore(&mut self, replica: &AnyReplica, restore: Restore) -> Next {
        self.asked = replica.loss_id();
        self.request_lost_from(Key::default(), replica, restore)
    }

    fn request_lost_from(&mut self, from: Key, replica: &AnyReplica, restore: Restore) -> Next {
        let mut lost_keys = replica.lost.range(from..).map(|(key, _)| *key);
        let keys = lost_keys.by_ref().take(RESTORE_MAX).collect();
        let next = lost_keys.next();
        self.stage = Stage::Restore(Restore { next, ..restore });
        Next::Send(vec![Request::Get(keys)])
    }

    /// Ends a pull in which the peer has sent all that it has of the lost patterns.
    fn answered(&mut self, replica: &AnyReplica, outcome: Outcome) -> Next {
        let asked = self.asked.take().unwrap_or_default();
        let asked = BTreeSet::from_iter(asked.iter());
        let loss = replica.loss_id();
        let loss = loss.filter(|loss| loss.iter().all(|part| asked.contains(part)));
        self.answer = loss.map(|loss| Answer {
            loss,
            is_peer_damaged: self.peer.is_damaged,
        });
        Next::Done(outcome)
    }

    /// Finishes a pull that has asked for lost patterns, or continues it with a catch-up.
    fn end_restore(&mut self, replica: &mut AnyReplica, restore: Restore) -> Result<Next> {
        let Restore {
            has_all,
            has_diverged,
            is_refused,
            ..
        } = restore;
        if is_refused && !replica.has_damaged_log() {
            return Ok(self.answered(replica, Outcome::PeerQuarantined));
        }

        // Only a peer with all events of a lost pattern knows its current state. If entries may be
        // missing, any peer can help.
        let has_merged = std::mem::take(&mut self.has_merged);
        let can_help = if replica.has_damaged_log() {
            !has_merged
        } else {
            has_diverged && has_all
        };
        if can_help || replica.patterns_with_lost_entries().next().is_some() {
            return Ok(self.probe(replica, Reason::Losses { has_all }));
        }

        replica.forget_fetched()?;
        if replica.has_damaged_log() && !has_all {
            return Ok(self.answered(replica, Outcome::Quarantined));
        }
        Ok(self.answered(replica, Outcome::UpToDate { has_all }))
    }

    /// Asks whether the peer's log is damaged.
    fn probe(&mut self, replica: &AnyReplica, reason: Reason) -> Next {
        self.needed.clear();
        self.peer.partial = None;
        if replica.is_merging() || replica.is_catching_up() {
            return Next::Done(Outcome::Busy);
        }

        self.stage = Stage::Probe {
            reason,
            is_peer_damaged: false,
        };
        Next::Send(vec![Request::Get(vec![DAMAGED_LOG])])
    }

    /// Starts a catch-up, unless the peer is in quarantine: see `repair/damaged_log.rs`.
    fn catch_up(
        &mut self,
        replica: &mut AnyReplica,
        reason: Reason,
        is_peer_damaged: bool,
    ) -> Result<Next> {
        if replica.is_merging() || replica.is_catching_up() {
            return Ok(Next::Done(Outcome::Busy));
        }
        // The store has to tell a newly flagged replica about erasures before its first catch-up.
        if replica.flag_lost_entries()? {
            return Ok(Next::Done(Outcome::Busy));
        }
        self.peer.is_damaged = is_peer_damaged;
        if is_peer_damaged && !replica.has_damaged_log() {
            return Ok(match reason {
                Reason::Losses { has_all } => self.answered(replica, Outcome::UpToDate { has_all }),
                _ if replica.lost.is_empty() => Next::Done(Outcome::PeerQuarantined),
                // Contents are verified by their digests, so any peer may supply them.
                Reason::MissingEvents | Reason::DifferentRoots => {
                    let restore = Restore {
                        is_refused: true,
                        ..Restore::default()
                    };
                    self.begin_restore(replica, restore)
                }
            });
        }
        // A pull from another peer may have repaired a difference of the roots by now.
        let roots_differ = reason == Reason::DifferentRoots;
        if roots_differ && replica.known_root() != self.root {
            return Ok(Next::Done(Outcome::Busy));
        }

        let catch_up = CatchUpClient::new(replica, roots_differ, is_peer_damaged)?;
        let mut catch_up = Box::new(catch_up);
        let first = catch_up.start();
        self.stage = Stage::CatchUp(catch_up);
        if self.peer.knows_vector() {
            Ok(Next::Send(vec![first]))
        } else {
            Ok(Next::Send(self.peer.with_rows(replica, first)?))
        }
    }
}
