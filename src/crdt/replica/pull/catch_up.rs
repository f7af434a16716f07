//! Client side of catch-up: Merkle anti-entropy with a peer whose log no longer has the needed
//! events, or that can restore a lost pattern.
//!
//! The client descends both Merkle trees to find the patterns that differ and fetches their states.
//! It then refetches patterns that changed on either side during the comparison, together with the
//! peer's version vector, and commits the result with one `CatchUp` record. `replica/merge.rs`
//! merges it.
//!
//! Fetched states have no effect until that record is written. A catch-up can therefore be
//! interrupted at any point, and the next one, with any peer, reuses the states already fetched.
//! Local writes and remote events continue throughout.
//!
//! A node runs one catch-up at a time, because a second could overwrite the staged states.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use crdts::CmRDT;

use super::abridged::{complete, id_bytes};
use super::bitmap;
use super::message::{
    Listing, Next, Outcome, Request, Response, UNEXPECTED, VersionRow, digest_prefix,
};
use super::peer::{Peer, Received};
use super::server::{CONTENTS_MAX, LIST_MAX, REPETITIONS_MAX, check_rows, descendants, take_list};
use crate::model::codec::{FRAME_MAX, content_digest};
use crate::model::merkle::{Prefix, Tree};
use crate::model::{Actor, Content, Digest, Dot, Event, Key, PatternId, Versions};
use crate::replica::error::{Error, Result};
use crate::replica::repair::damaged_log::Repair;
use crate::replica::rules::Rule;
use crate::replica::state::{AnyReplica, DAMAGED_LOG, includes};
use crate::replica::storage::{CatchUp, EventHashes, Position, Record, State, Theirs};

/// The most abridged states in the answer to one request. Their keys take about 45 MB. An honest
/// peer exceeds this only until it has learned that this replica has removed those patterns.
const ABRIDGED_MAX: usize = 1 << 20;

/// Digests of the embeddings and texts missing from fetched states, each with its pattern.
type MissingContents = BTreeMap<Digest, PatternId>;

/// The state of one catch-up with one peer.
#[derive(Default)]
pub(super) struct CatchUpClient {
    /// Prevents the replica from starting a second catch-up while this one exists.
    _lock: Arc<()>,
    /// The local Merkle tree at the start of the catch-up, overlaid with previously fetched states.
    tree: Tree,
    /// The peer detected silent corruption: equal version vectors but different roots.
    has_diverged: bool,
    /// Whether to ask for abridged states. Not if this replica's own entries are in doubt, nor
    /// after one of the states of a `Finish` could not be completed.
    may_abridge: bool,
    /// Patterns that changed after these positions in the local and the peer's log are refetched.
    local_changes_since: Position,
    remote_changes_since: Option<Position>,
    /// Differing tree nodes still to visit: inner nodes are compared further, leaves are fetched.
    inner: Vec<Prefix>,
    leaves: Vec<Prefix>,
    /// Patterns to refetch in full, because too many changed locally to fit in `Finish`, the peer
    /// no longer had one of their embeddings or texts, or their abridged states could not be
    /// completed.
    refetch: Vec<Key>,
    needed: MissingContents,
    /// The request in flight, and the end of the local log when it was sent.
    requested: PendingRequest,
    requested_at: Position,
    /// The patterns that have arrived abridged for that request.
    abridged: BTreeSet<Key>,
    /// The number of `Again` responses so far.
    repetitions: u32,
    /// For each actor, the last event whose hash is known locally or has arrived from the peer.
    hashed: Versions,
    /// Whether the peer, which has yet to set its damage flag, has reported a pattern as lost
    /// instead of sending its entries.
    has_withheld_entries: bool,
    /// Present if this replica has the damage flag.
    repair: Option<Repair>,
    /// Actors whose history differs at the peer.
    forks: Vec<Actor>,
    result: CatchUp,
}

#[derive(Default)]
enum PendingRequest {
    /// `Compare` for these tree nodes.
    Nodes(Vec<Prefix>),
    /// `Fetch` or `FetchAbridged`, with the keys whose digests were listed in the request.
    Fetch(Vec<Key>),
    /// `Get`, which returns whole states.
    Get,
    /// `Contents` for these embeddings and texts.
    Contents(MissingContents),
    /// `Finish`, which returns the peer's version vector with the matching states and hashes.
    #[default]
    Versions,
}

impl CatchUpClient {
    pub fn new(
        replica: &mut AnyReplica,
        has_diverged: bool,
        is_peer_damaged: bool,
    ) -> Result<Self> {
        debug_assert!(
            !replica.is_catching_up() && !replica.is_merging(),
            "one catch-up at a time"
        );
        let repair = Repair::new(replica, is_peer_damaged);
        if repair.is_some() {
            // States from an earlier attempt may have entries that were removed or erased since.
            replica.drop_fetched()?;
        }

        let end = replica.storage.log_end();
        let lock = Arc::new(());
        replica.catch_up = Arc::downgrade(&lock);
        let mut client = Self {
            _lock: lock,
            tree: replica.tree()?.clone(),
            has_diverged,
            may_abridge: !has_diverged && replica.lost.is_empty(),
            repair,
            local_changes_since: end,
            requested_at: end,
            ..Self::default()
        };

        for (key, fetched) in &replica.fetched {
            if let Some(State {
                pattern, entries, ..
            }) = replica.fetched_state(key)?
            {
                client.tree.set(*key, Some(fetched.digest));
                client
                    .result
                    .patterns
                    .insert(*key, Theirs::Fetched(fetched.position));
                client
                    .needed
                    .extend(missing_contents(replica, &pattern, entries.contents()));
            }
        }
        Ok(client)
    }

    /// Compares the nodes two levels below the root. If this replica has only a few patterns, the
    /// request names no node and only asks for the position of the server's log.
    pub fn start(&mut self) -> Request {
        let root = Prefix::default();
        if self.tree.is_leaf(&root) {
            self.leaves.push(root);
            return self.compare(Vec::new(), 1);
        }
        self.compare(vec![root], 2)
    }

    /// Handles one response. After the last response to a request, returns the next request.
    pub fn receive(
        &mut self,
        replica: &mut AnyReplica,
        response: Response,
        peer: &mut Peer,
    ) -> Result<Next> {
        let is_last = response.is_last();
        // A repair starts from nothing, and every catch-up has its own last step.
        let is_reusable =
            self.repair.is_none() && !matches!(self.requested, PendingRequest::Versions);
        let log_end = replica.storage.log_end();
        match (&mut self.requested, response) {
            (_, Response::States(pieces)) => self.states(replica, &pieces, 0, peer)?,
            (
                PendingRequest::Fetch(_) | PendingRequest::Versions,
                Response::Abridged {
                    pieces,
                    omitted_bytes,
                },
            ) if self.may_abridge => self.states(replica, &pieces, omitted_bytes, peer)?,
            (_, Response::Missing { nothing, lost }) => self.missing(replica, nothing, &lost),
            (PendingRequest::Versions, Response::Versions(rows)) => {
                self.versions(replica, &rows)?;
            }
            (PendingRequest::Versions, Response::Hashes(hashes)) => {
                self.check_hashes(&hashes)?;
                self.result
                    .hashes
                    .push(replica.record(Record::Hashes(hashes))?);
            }
            (PendingRequest::Versions, Response::Finished { .. }) if !self.refetch.is_empty() => {
                // A state that is fetched later would not match the peer's version vector.
                self.refetch.clear();
                self.may_abridge = false;
            }
            (PendingRequest::Versions, Response::Finished { has_lost_records }) => {
                return self.finished(replica, peer, has_lost_records);
            }
            (PendingRequest::Versions, Response::Again(position)) => {
                self.repetitions += 1;
                if self.repetitions > REPETITIONS_MAX {
                    return Err(Error::Unexpected(
                        "too many requests to repeat the catch-up",
                    ));
                }
                self.local_changes_since = self.requested_at;
                self.remote_changes_since = Some(position);
            }
            (
                PendingRequest::Nodes(nodes),
                Response::Differ {
                    position,
                    nodes: differ,
                },
            ) => {
                let nodes = std::mem::take(nodes);
                self.remote_changes_since.get_or_insert(position);
                self.descend(nodes, &differ)?;
            }
            (PendingRequest::Fetch(keys), Response::Unmatched(unmatched)) => {
                let keys = std::mem::take(keys);
                self.mark_missing(&keys, &unmatched)?;
            }
            (PendingRequest::Get, Response::Unmatched(unmatched)) if unmatched.is_empty() => {}
            (PendingRequest::Contents(requested), Response::Contents(received)) => {
                let requested = std::mem::take(requested);
                self.contents(replica, requested, received)?;
            }
            _ => return Err(UNEXPECTED),
        }

        peer.has_fetched |= is_reusable && replica.storage.log_end() > log_end;
        if is_last {
            self.next_request(replica, peer)
        } else {
            Ok(Next::Wait)
        }
    }

    /// Chooses the next request. In order of priority: compare inner nodes, fetch differing leaves
    /// unless a full request of patterns waits to be refetched, fetch missing embeddings and texts,
    /// refetch patterns, and finally read the peer's version vector together with the patterns that
    /// changed there.
    fn next_request(&mut self, replica: &AnyReplica, peer: &mut Peer) -> Result<Next> {
        // With the peer's version vector, this replica would claim to have removed those entries.
        if self.has_withheld_entries {
            return Ok(Next::Done(Outcome::PeerQuarantined));
        }
        self.requested_at = replica.storage.log_end();
        self.abridged.clear();
        if self.local_changes_since < replica.retained_from() {
            return Ok(Next::Done(Outcome::Busy));
        }

        if !self.inner.is_empty() {
            let rest = self.inner.len().saturating_sub(LIST_MAX / 16);
            let nodes = self.inner.split_off(rest);
            return Ok(Next::Send(vec![self.compare(nodes, 1)]));
        }
        if !self.leaves.is_empty() && self.refetch.len() < LIST_MAX {
            return Ok(self.fetch());
        }

        if !self.needed.is_empty() {
            let rest = self.needed.keys().nth(CONTENTS_MAX).copied();
            let rest = rest.map_or_default(|rest| self.needed.split_off(&rest));
            let requested = std::mem::replace(&mut self.needed, rest);
            let referenced = requested
                .iter()
                .map(|(digest, id)| (replica.key(id), *digest));
            let request = Request::Contents(referenced.collect());
            self.requested = PendingRequest::Contents(requested);
            return Ok(Next::Send(vec![request]));
        }

        let mut patterns = Vec::new();
        if self.refetch.is_empty() && Rule::ChangedHere.holds() {
            let since = self.local_changes_since;
            patterns.extend(replica.keys_between(
                since,
                self.requested_at,
                Record::changed_keys,
            )?);
        }
        if patterns.len() > LIST_MAX {
            self.local_changes_since = self.requested_at;
            self.refetch.append(&mut patterns);
        }
        if !self.refetch.is_empty() {
            self.requested = PendingRequest::Get;
            return Ok(Next::Send(vec![Request::Get(take_list(&mut self.refetch))]));
        }

        self.requested = PendingRequest::Versions;
        self.result.versions = replica.versions.clone();
        self.result.hashes.clear();
        self.hashed = replica.versions.clone();
        let finish = Request::Finish {
            since: self.remote_changes_since.unwrap_or_default(),
            patterns,
            may_abridge: self.may_abridge,
        };
        Ok(Next::Send(peer.with_rows(replica, finish)?))
    }

    fn compare(&mut self, nodes: Vec<Prefix>, levels: u8) -> Request {
        let requested: Vec<Prefix> = nodes
            .iter()
            .flat_map(|node| descendants(node, levels))
            .collect();
        let digests = requested
            .iter()
            .flat_map(|node| digest_prefix(&self.tree.digest(node)))
            .collect();
        self.requested = PendingRequest::Nodes(requested);
        Request::Compare {
            levels,
            nodes,
            digests,
        }
    }

    /// Queues the nodes whose bit is set in the bitmap `differ`.
    fn descend(&mut self, nodes: Vec<Prefix>, differ: &[u8]) -> Result<()> {
        let differ = bitmap::unpack(differ, nodes.len())?;
        for (node, differs) in nodes.into_iter().zip(differ) {
            if differs {
                if self.tree.is_leaf(&node) {
                    self.leaves.push(node);
                } else {
                    self.inner.push(node);
                }
            }
        }
        Ok(())
    }

    /// Asks for the patterns below the next leaves.
    fn fetch(&mut self) -> Next {
        // The server requires ascending order, and leaves are popped from the back.
        self.leaves.sort_unstable_by(|a, b| b.cmp(a));

        let mut keys = Vec::new();
        let mut listings = Vec::new();
        while keys.len() < LIST_MAX
            && listings.len() < LIST_MAX
            && let Some(node) = self.leaves.pop()
        {
            let patterns = self.tree.below(&node);
            let digests = patterns
                .iter()
                .flat_map(|(_, digest)| digest_prefix(digest))
                .collect();
            keys.extend(patterns.into_iter().map(|(key, _)| key));
            listings.push(Listing { node, digests });
        }
        self.requested = PendingRequest::Fetch(keys);
        if self.may_abridge {
            Next::Send(vec![Request::FetchAbridged(listings)])
        } else {
            Next::Send(vec![Request::Fetch(listings)])
        }
    }

    /// Handles listed digests that the peer did not match. Unless a state arrived in response to
    /// this request, the peer does not have the pattern.
    fn mark_missing(&mut self, keys: &[Key], unmatched: &[u32]) -> Result<()> {
        for at in unmatched {
            let key = usize::try_from(*at)
                .ok()
                .and_then(|at| keys.get(at))
                .ok_or(UNEXPECTED)?;
            let theirs = self.result.patterns.entry(*key).or_insert(Theirs::Nothing);
            // An older state was fetched from another peer.
            if matches!(theirs, Theirs::Fetched(old) if *old < self.requested_at) {
                *theirs = Theirs::Nothing;
            }
        }
        Ok(())
    }

    /// Stores the states in one response, which claims to omit `omitted_bytes` of episodes.
    fn states(
        &mut self,
        replica: &mut AnyReplica,
        pieces: &[u8],
        omitted_bytes: usize,
        peer: &mut Peer,
    ) -> Result<()> {
        // A short response could otherwise make this replica log all of its patterns in one step.
        const EXCESS: Error = Error::Unexpected("abridged states that omit too much");
        let mut completed_bytes = 0;

        for received in peer.states(pieces) {
            match received? {
                Received::Whole(state) => self.store_fetched(replica, state)?,
                Received::Abridged(..) if completed_bytes >= FRAME_MAX.min(omitted_bytes) => {
                    return Err(EXCESS);
                }
                Received::Abridged(state, abridgement) => {
                    let key = replica.key(&state.pattern);
                    self.count_abridged(key)?;
                    let Some(entries) = complete(replica, &state, &abridgement)? else {
                        self.refetch.push(key);
                        continue;
                    };
                    completed_bytes += id_bytes(&entries).saturating_sub(id_bytes(&state.entries));
                    if completed_bytes > omitted_bytes && Rule::VerifyAbridged.holds() {
                        return Err(EXCESS);
                    }
                    self.store_fetched(replica, State { entries, ..state })?;
                }
            }
        }
        Ok(())
    }

    /// Fails if a pattern arrives abridged twice for one request, or too many do.
    fn count_abridged(&mut self, key: Key) -> Result<()> {
        if !self.abridged.insert(key) {
            return Err(Error::Unexpected("the same abridged state twice"));
        }
        if self.abridged.len() > ABRIDGED_MAX {
            return Err(io::Error::other("too many abridged states for one request").into());
        }
        Ok(())
    }

    /// Records the patterns that the peer reports as absent (`nothing`) or lost.
    fn missing(&mut self, replica: &AnyReplica, nothing: Vec<Key>, lost: &[Key]) {
        for key in nothing {
            if replica.has(&key) || self.result.patterns.contains_key(&key) {
                self.result.patterns.insert(key, Theirs::Nothing);
            }
        }
        if lost.contains(&DAMAGED_LOG) {
            self.result.patterns.insert(DAMAGED_LOG, Theirs::Lost);
        }
        self.has_withheld_entries |= lost.iter().any(|key| *key != DAMAGED_LOG);
    }

    /// Appends a fetched state to the log, where it has no effect until the catch-up is committed.
    fn store_fetched(&mut self, replica: &mut AnyReplica, mut state: State) -> Result<()> {
        let pattern = state.pattern.clone();
        for (dot, entry) in state.entries.iter() {
            replica.mark_if_foreign(dot, entry)?;
        }

        // Removed entries may have been erased. A peer that reports damage has applied the same
        // removals, and the repair needs its whole state.
        if !self.has_diverged && Rule::SkipRemoved.holds() {
            let key = replica.key(&pattern);
            state = replica.without_removed(state)?;
            if let Some(repair) = &mut self.repair {
                let Some(filtered) = repair.filter(replica, state)? else {
                    return Ok(());
                };
                state = filtered;
            }
            if state.entries.is_empty() {
                self.result.patterns.insert(key, Theirs::Nothing);
                return Ok(());
            }
        }

        let digests = state.entries.contents();
        let position = replica.record(Record::Fetched(state))?;

        // When the request listed digests, the server may omit embeddings and texts. Otherwise it
        // has lost those that are missing, and the entries are merged without them.
        if matches!(&self.requested, PendingRequest::Fetch(listed) if !listed.is_empty()) {
            self.needed
                .extend(missing_contents(replica, &pattern, digests));
        }
        let theirs = Theirs::Fetched(position);
        self.result.patterns.insert(replica.key(&pattern), theirs);
        Ok(())
    }

    /// Stores the embeddings and texts received for fetched states, and requeues unanswered ones.
    fn contents(
        &mut self,
        replica: &mut AnyReplica,
        mut requested: MissingContents,
        received: Vec<Option<Content>>,
    ) -> Result<()> {
        if received.is_empty() || received.len() > requested.len() {
            return Err(UNEXPECTED);
        }
        if let Some(rest) = requested.keys().nth(received.len()).copied() {
            self.needed.append(&mut requested.split_off(&rest));
        }
        for ((digest, pattern), content) in requested.into_iter().zip(received) {
            match content.filter(|content| content_digest(&pattern, content) == digest) {
                // A compaction has discarded the state since the request was sent.
                Some(_) if !replica.fetched.contains_key(&replica.key(&pattern)) => {}
                Some(content) => {
                    replica.record(Record::Contents(pattern, vec![content]))?;
                }
                // The pattern has changed at the peer, so its state is fetched again.
                None => self.refetch.push(replica.key(&pattern)),
            }
        }
        Ok(())
    }

    /// Updates the peer's version vector with the rows that differ from the local one, and detects
    /// forks.
    fn versions(&mut self, replica: &AnyReplica, rows: &[VersionRow]) -> Result<()> {
        for row in rows {
            let newest = row.dot();
            if replica.has_applied(&newest) && replica.storage.hash(&newest)?.differs(row.hash) {
                self.forks.push(row.actor);
            }
            self.result.versions.dots.remove(&row.actor);
            self.result.versions.apply(newest.into());
        }
        check_rows(replica, &self.result.versions)
    }

    /// Checks that each actor's hashes are consecutive and within the peer's version vector.
    fn check_hashes(&mut self, hashes: &[EventHashes]) -> Result<()> {
        for EventHashes {
            actor,
            after,
            hashes,
        } in hashes
        {
            let last = after.checked_add(hashes.len() as u64);
            let last = last.filter(|last| {
                self.hashed.get(actor) == *after && *last <= self.result.versions.get(actor)
            });
            let counter = last.ok_or(Error::Unexpected("event hashes that are not consecutive"))?;
            self.hashed.apply(crdts::Dot::new(*actor, counter));
        }
        Ok(())
    }

    /// Handles the end of the answer to `Finish`.
    fn finished(
        &mut self,
        replica: &mut AnyReplica,
        peer: &mut Peer,
        has_lost_records: bool,
    ) -> Result<Next> {
        // With the peer's version vector, this replica would claim to have removed those entries.
        if self.has_withheld_entries {
            return Ok(Next::Done(Outcome::PeerQuarantined));
        }

        // Either replica can have gained the damage flag since the catch-up began.
        let is_peer_damaged =
            has_lost_records || self.result.patterns.get(&DAMAGED_LOG) == Some(&Theirs::Lost);
        match &mut self.repair {
            None if replica.has_damaged_log() => return Ok(Next::Done(Outcome::Busy)),
            None if is_peer_damaged => return Ok(Next::Done(Outcome::PeerQuarantined)),
            None => {}
            Some(repair) => {
                if !repair.is_current(replica, is_peer_damaged) {
                    return Ok(Next::Done(Outcome::Busy));
                }
                self.refetch
                    .extend(repair.on_peer_versions(&self.result.versions));
                if !self.refetch.is_empty() {
                    return self.next_request(replica, peer);
                }
            }
        }
        self.record_result(replica, peer)
    }

    /// Commits the catch-up by writing the `CatchUp` record, which starts the merge. The peer read
    /// its final states and its version vector atomically.
    fn record_result(&mut self, replica: &mut AnyReplica, peer: &mut Peer) -> Result<Next> {
        // A failed write or a requested compaction may have discarded fetched states.
        let has_all_states = self
            .result
            .patterns
            .iter()
            .all(|(key, theirs)| match theirs {
                Theirs::Fetched(at) => replica
                    .fetched
                    .get(key)
                    .is_some_and(|fetched| fetched.position == *at),
                Theirs::Nothing | Theirs::Lost => true,
            });
        // No compaction preserves the hashes received since the last request.
        if self.requested_at < replica.retained_from() || !has_all_states {
            return Ok(Next::Done(Outcome::Busy));
        }

        self.compare_hashes(replica)?;
        replica.add_forks(self.forks.iter().copied())?;
        if !self.forks.is_empty() {
            // The fetched states still use the dots from before the fork.
            return Ok(Next::Done(Outcome::Busy));
        }
        if !includes(&self.hashed, &self.result.versions) {
            return Err(Error::Unexpected("a version vector without hashes"));
        }
        if Rule::ChangedHere.holds() && self.must_repeat(replica)? {
            return self.next_request(replica, peer);
        }

        let narrowed = match &self.repair {
            Some(repair) => repair.conclude(replica, &mut self.result),
            None => None,
        };
        let keeps_both = self.result.versions == replica.versions && !self.result.has_lost_records;
        if self.has_diverged && !keeps_both {
            // With different version vectors, a merge would treat the entries missing on the
            // damaged side as removed.
            return Ok(Next::Done(Outcome::Busy));
        }

        peer.fetched_patterns += self.commit(replica, keeps_both)?;
        if let Some(record) = narrowed {
            replica.record(record)?;
        }
        Ok(Next::Done(Outcome::Merging {
            was_damaged: self.has_diverged,
        }))
    }

    /// Writes the `CatchUp` record, and returns the number of fetched patterns.
    fn commit(&mut self, replica: &mut AnyReplica, keeps_both: bool) -> Result<u64> {
        let mut removed = Vec::new();
        let mut fetched = 0;
        for (key, theirs) in &self.result.patterns {
            match theirs {
                Theirs::Nothing => {
                    removed.extend(replica.stored(key)?.map(|stored| stored.pattern));
                }
                Theirs::Fetched(_) => fetched += 1,
                Theirs::Lost => {}
            }
        }

        let result = CatchUp {
            removed,
            keeps_both,
            ..std::mem::take(&mut self.result)
        };
        replica.record(Record::CatchUp(result))?;
        Ok(fetched)
    }

    /// Finds actors whose history differs at the peer.
    fn compare_hashes(&mut self, replica: &AnyReplica) -> Result<()> {
        for position in &self.result.hashes {
            let (record, _) = replica.storage.read(*position)?;
            let Record::Hashes(lists) = &*record else {
                continue;
            };
            for EventHashes {
                actor,
                after,
                hashes,
            } in lists
            {
                // Compare the newest common event. Hashes are chained, so it covers all earlier
                // ones.
                let counter = replica.versions.get(actor).min(after + hashes.len() as u64);
                let at = counter
                    .checked_sub(after + 1)
                    .and_then(|at| usize::try_from(at).ok());
                let theirs = at.and_then(|at| hashes.get(at));
                let own = replica.storage.hash(&Dot {
                    actor: *actor,
                    counter,
                })?;
                if theirs.is_some_and(|theirs| theirs.differs(own)) {
                    self.forks.push(*actor);
                }
            }
        }
        Ok(())
    }

    /// Whether `Finish` must be repeated because, while it was in flight, this replica applied an
    /// event that the peer already had. A pattern that compared equal before may differ now. A
    /// flagged replica also repeats it after a removal that the merge would undo.
    fn must_repeat(&self, replica: &AnyReplica) -> Result<bool> {
        let flag = replica.lost.get(&DAMAGED_LOG);
        for record in replica.records(self.requested_at, replica.storage.log_end()) {
            let is_missed = match record?.as_deref() {
                Some(Record::Event { event, .. }) => {
                    let Event { dot, removes, .. } = event;
                    if self
                        .result
                        .patterns
                        .contains_key(&replica.key(&event.pattern))
                    {
                        matches!(flag, Some(flag) if removes.keys().any(|dot| flag.spans(dot)))
                    } else {
                        self.result.versions.get(&dot.actor) >= dot.counter
                    }
                }
                Some(Record::CatchUp(_)) | None => true,
                _ => false,
            };
            if is_missed {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The embeddings and texts that a fetched state references and this replica does not have.
fn missing_contents(
    replica: &AnyReplica,
    id: &PatternId,
    referenced: BTreeSet<Digest>,
) -> MissingContents {
    let known = replica
        .fetched
        .get(&replica.key(id))
        .map_or(&[][..], |fetched| &fetched.contents);
    let missing = referenced
        .into_iter()
        .filter(|digest| known.iter().all(|(stored, _)| stored != digest));
    missing.map(|digest| (digest, id.clone())).collect()
}
