//! Server side of the sync protocol: answers the pull and catch-up requests of one peer.
//!
//! The server tracks the client's version vector across requests, so the client sends only changed
//! rows. If the client uses checks, the server forgets the vector with each check, and once it has
//! confirmed all of the client's events. The client then assumes that it is forgotten. Keeping it
//! longer is harmless, because it never includes an event that the client does not have.
//!
//! Responses are produced lazily, about one frame at a time. The exception is `Finish`, whose
//! states must be read atomically with the version vector. While the replica is merging, the server
//! answers `Busy`, because some patterns are ahead of its version vector.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::ops::Range;

use crdts::CmRDT;

use super::abridged::{abridge, id_bytes};
use super::bitmap;
use super::message::{Listing, Next, Outcome, Piece, Request, Response, VersionRow, digest_prefix};
use super::vector::Buckets;
use crate::model::codec::{EVENT_MAX, FRAME_MAX, encode};
use crate::model::merkle::Prefix;
use crate::model::{Actor, Content, Digest, Dot, Entries, Hash4, Key, Versions};
use crate::replica::error::{Error, Result, unless_damaged};
use crate::replica::rules::Rule;
use crate::replica::state::{AnyReplica, includes};
use crate::replica::storage::{EventHashes, Places, Position, Record, State, Stored};

/// Limit on how many more rows a peer's version vector may have than the local one. That many rows
/// take about 23 MB.
const ROWS_MAX: usize = 1 << 19;
/// Limit on the forked actors learned over one connection. If a hostile peer has reported more,
/// honest peers relay them over several connections, so exceeding the limit is not treated as
/// misbehavior.
pub(in crate::replica) const FORKS_MAX: usize = 1 << 16;
/// The bytes of the log that are searched for one `Events` response, which is empty if they hold
/// only snapshots. This bounds how long the response delays a write.
const SCAN_MAX: Position = 4 * 1024 * 1024;
/// The states for a `Finish` request are read atomically up to this many bytes. Beyond that, the
/// server answers `Again`.
const FINISH_MAX: usize = 1024 * 1024;
/// After this many `Again` responses, the states are read atomically regardless of size, so that a
/// catch-up terminates even if large patterns keep changing.
pub(super) const REPETITIONS_MAX: u32 = 3;
/// Maximum number of embeddings and texts in one message.
pub(super) const CONTENTS_MAX: usize = 256;
/// Once a `Contents` response exceeds this many bytes, the rest is left for the next request.
const CONTENTS_SIZE: usize = EVENT_MAX - 128 * 1024;
/// Maximum number of keys, hashes or rows in one message.
pub(super) const LIST_MAX: usize = 8192;

/// Answers the requests of one client. For each request, call [`Server::receive`] and then
/// [`Server::next`] until there is no more response.
#[derive(Default)]
pub struct Server {
    /// The client's version vector.
    client: Versions,
    /// The forked actors that the client knows.
    forks: BTreeSet<Actor>,
    /// How many forked actors this replica knew at the start of the current pull.
    forks_at_start: Option<usize>,
    /// The rows behind the last `Buckets` response, until the client's `Pull` arrives.
    buckets: Option<Buckets>,
    /// The number of forks reported by the client that were new to this replica.
    new_forks: usize,
    /// The hashes of the client's newest events, if this replica could not check them yet.
    pub(in crate::replica) unchecked: BTreeMap<Actor, Hash4>,
    /// The position of the last `Again`, and how many there were in a row.
    again: (Position, u32),
    pending: PendingResponse,
    /// The [generation](crate::replica::Storage::generation) of the replica that this server reads
    /// from.
    generation: Option<u32>,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").finish_non_exhaustive()
    }
}

/// The unsent parts of the current response, which are sent in field order.
#[derive(Default)]
struct PendingResponse {
    /// The log range to send events from. Its end is fixed when the pull arrives, so that the pull
    /// terminates even while this replica keeps writing.
    events: Option<Range<Position>>,
    /// Patterns whose states are read when their turn comes.
    states: VecDeque<RequestedState>,
    /// Pieces of a state that has been read, each with the bytes of episodes that it omits.
    pieces: VecDeque<(Piece, usize)>,
    nothing: Vec<Key>,
    lost: Vec<Key>,
    versions: Vec<VersionRow>,
    /// Event hashes to send, for each actor's counters in `start + 1..=end`.
    hashes: VecDeque<(Actor, Range<u64>)>,
    last: Option<Response>,
}

struct RequestedState {
    key: Key,
    /// Whether to include embeddings and texts, which is done when the client certainly needs them.
    /// A listing has only digests, so the server cannot tell a pattern that is new to the client
    /// from one that differs.
    with_contents: bool,
    may_abridge: bool,
}

impl Server {
    /// Handles a request, discarding any unsent part of the previous response.
    pub fn receive(&mut self, replica: &mut AnyReplica, request: Request) -> Result<()> {
        replica.check_generation(&mut self.generation)?;
        self.pending = PendingResponse::default();
        // The client sends each row only once, so none may be ignored.
        match &request {
            Request::Check { .. } => self.forget_client(),
            Request::Versions(versions) => self.update_client_versions(replica, versions)?,
            Request::Pull {
                versions,
                equal_buckets,
                ..
            } => {
                self.copy_equal_buckets(equal_buckets)?;
                self.update_client_versions(replica, versions)?;
            }
            _ => {}
        }

        let starts_pull = matches!(request, Request::Check { .. } | Request::Pull { .. });
        let last = match request {
            Request::Versions(_) => return Ok(()),
            Request::Doubtful => Response::Doubtful(None),
            // Some patterns are ahead of the version vector.
            _ if replica.is_merging() => Response::Busy,
            Request::Check { versions, root } => self.check(replica, versions, root)?,
            Request::Pull { root, .. } => {
                self.find_forks(replica)?;
                self.pull(replica, root)?
            }
            Request::Compare {
                levels,
                nodes,
                digests,
            } => compare(replica, levels, &nodes, &digests)?,
            Request::Fetch(listings) => self.fetch(replica, &listings, false)?,
            Request::FetchAbridged(listings) => self.fetch(replica, &listings, true)?,
            Request::Get(keys) => {
                self.queue_states(keys.into_iter().collect(), false);
                Response::Unmatched(Vec::new())
            }
            Request::Contents(needed) => contents(replica, needed)?,
            Request::Finish {
                since,
                patterns,
                may_abridge,
            } => {
                self.find_forks(replica)?;
                self.finish(replica, since, patterns, may_abridge)?
            }
        };
        if starts_pull {
            self.forks_at_start = Some(replica.forks.len());
        }
        self.pending.last = Some(last);
        Ok(())
    }

    /// Returns the next response message, or `None` when the response is complete.
    pub fn next(&mut self, replica: &AnyReplica) -> Result<Option<Response>> {
        replica.check_generation(&mut self.generation)?;
        if let Some(mut range) = self.pending.events.take() {
            if range.start < replica.storage.log_start() {
                self.pending = PendingResponse::default();
                return Ok(Some(Response::Busy));
            }
            let mut window = range.start..range.end.min(range.start + SCAN_MAX);
            let (events, is_damaged) = replica.next_events(&self.client, &mut window)?;
            range.start = window.start;
            if is_damaged {
                // Later events could not be applied across the gap. The next pull starts a
                // catch-up.
                self.pending.last = Some(Response::Busy);
            } else if !range.is_empty() {
                self.pending.events = Some(range);
            }
            if !events.is_empty() || self.pending.events.is_some() {
                return Ok(Some(Response::Events(events)));
            }
        }

        // A new fork has renamed dots. The client would not recognize the entries that it has
        // removed, and would log them even if they were erased.
        let has_new_fork =
            matches!(self.forks_at_start, Some(known) if known < replica.forks.len());
        if has_new_fork && !self.pending.states.is_empty() {
            self.pending = PendingResponse::default();
            return Ok(Some(Response::Busy));
        }
        if let Some(states) = self.next_states(replica)? {
            return Ok(Some(states));
        }
        if !self.pending.nothing.is_empty() || !self.pending.lost.is_empty() {
            let nothing = take_list(&mut self.pending.nothing);
            return Ok(Some(Response::Missing {
                nothing,
                lost: take_list(&mut self.pending.lost),
            }));
        }
        if !self.pending.versions.is_empty() {
            return Ok(Some(Response::Versions(take_list(
                &mut self.pending.versions,
            ))));
        }
        if !self.pending.hashes.is_empty() {
            return self
                .next_hashes(replica)
                .map(|hashes| Some(Response::Hashes(hashes)));
        }

        let last = self.pending.last.take();
        if last.as_ref().is_some_and(Response::confirms_client) {
            self.forget_client();
        }
        Ok(last)
    }

    /// The version vector that the client has reported. Empty after a check, and once the server
    /// has confirmed all of its events.
    pub fn client(&self) -> &Versions {
        &self.client
    }

    fn forget_client(&mut self) {
        self.client = Versions::new();
        self.forks.clear();
        self.unchecked.clear();
        self.buckets = None;
    }

    fn check(
        &mut self,
        replica: &AnyReplica,
        versions: u64,
        root: Option<u64>,
    ) -> Result<Response> {
        // The root comes second, because it may have to hash large patterns.
        if versions == replica.vector_digest()?
            && (root.is_none() || root == Some(replica.short_root()?))
        {
            return Ok(Response::Equal);
        }
        // This replica can change before the client replies.
        let buckets = self.buckets.insert(Buckets::new(replica.rows()?));
        Ok(Response::Buckets(buckets.digests()))
    }

    /// Takes the rows that the client has left out from the answer to its check. They have the
    /// hashes that this replica had, so they cannot reveal a fork.
    fn copy_equal_buckets(&mut self, equal: &[u8]) -> Result<()> {
        let buckets = self.buckets.take();
        if equal.is_empty() {
            return Ok(());
        }

        let buckets = buckets.ok_or(Error::Unexpected("buckets without a check"))?;
        for row in buckets.select(equal)? {
            if row.events == 0 {
                self.forks.insert(row.actor);
            } else {
                self.client.apply(row.dot().into());
            }
        }
        Ok(())
    }

    fn update_client_versions(
        &mut self,
        replica: &mut AnyReplica,
        rows: &[VersionRow],
    ) -> Result<()> {
        for row in rows {
            if row.events == 0 {
                self.forks.insert(row.actor);
                self.client.dots.remove(&row.actor);
                self.new_forks += usize::from(!replica.forks.contains(&row.actor));
                check_new_forks(self.new_forks)?;
                replica.record_fork(row.actor)?;
                continue;
            }
            self.client.apply(row.dot().into());
            self.unchecked.insert(row.actor, row.hash);
        }
        check_rows(replica, &self.client)
    }

    /// Finds actors whose history differs at the client.
    fn find_forks(&mut self, replica: &mut AnyReplica) -> Result<()> {
        for (actor, hash) in std::mem::take(&mut self.unchecked) {
            if replica.forks.contains(&actor) {
                continue;
            }
            let newest = Dot {
                actor,
                counter: self.client.get(&actor),
            };
            if !replica.has_applied(&newest) {
                // If this is the local actor, the process was resumed from a memory snapshot and
                // has forgotten events.
                replica.retire_actor(actor);
                self.unchecked.insert(actor, hash);
            } else if replica.storage.hash(&newest)?.differs(hash) {
                replica.record_fork(actor)?;
            }
        }
        Ok(())
    }

    fn pull(&mut self, replica: &AnyReplica, root: Option<Digest>) -> Result<Response> {
        // If there are more, the client pulls again.
        let forks = replica.forks.difference(&self.forks).take(LIST_MAX);
        let forks: Vec<Actor> = forks.copied().collect();
        if !forks.is_empty() {
            return Ok(Response::Forks(forks));
        }

        let has_all = includes(&replica.versions, &self.client);
        let is_equal = has_all && includes(&self.client, &replica.versions);
        // Compare even if this replica's root is suspended. If either side could decline, two busy
        // nodes might never compare their roots.
        let roots_differ = is_equal && root.is_some() && root != Some(replica.root()?);
        // Lost patterns explain different roots. Anything else is silent corruption.
        let is_damaged = roots_differ && replica.lost.is_empty();
        if is_damaged || !replica.is_log_complete_for(&self.client) {
            return Ok(Response::CompareTrees { is_damaged });
        }
        if is_equal && !roots_differ {
            return Ok(Response::Equal);
        }

        let first = replica.storage.first_missing(&self.client);
        self.pending.events = Some(first..replica.storage.log_end());
        Ok(Response::Done { has_all })
    }

    fn queue_states(&mut self, keys: BTreeSet<Key>, may_abridge: bool) {
        let wanted = keys.into_iter().map(|key| RequestedState {
            key,
            with_contents: true,
            may_abridge,
        });
        self.pending.states.extend(wanted);
    }

    fn fetch(
        &mut self,
        replica: &AnyReplica,
        listings: &[Listing],
        may_abridge: bool,
    ) -> Result<Response> {
        // Reject overlapping nodes, or a small request could ask for every state many times.
        if !listings.is_sorted_by(|a, b| a.node < b.node && !a.node.is_prefix_of(&b.node)) {
            return Err(Error::Unexpected("a request for overlapping nodes"));
        }

        let mut unmatched = Vec::new();
        let mut index = 0;
        for Listing { node, digests } in listings {
            let (digests, []) = digests.as_chunks::<8>() else {
                return Err(Error::Unexpected("a truncated list of digests"));
            };
            let own = replica.tree()?.below(node);
            let local_digests: BTreeSet<[u8; 8]> = own
                .iter()
                .map(|(_, digest)| digest_prefix(digest))
                .collect();
            let listed: BTreeSet<&[u8; 8]> = digests.iter().collect();
            for digest in digests {
                if !local_digests.contains(digest) {
                    unmatched.push(index);
                }
                index += 1;
            }

            let is_new = digests.is_empty();
            let wanted = own
                .iter()
                .filter(|(_, digest)| !listed.contains(&digest_prefix(digest)));
            self.pending
                .states
                .extend(wanted.map(|(key, _)| RequestedState {
                    key: *key,
                    with_contents: is_new,
                    may_abridge: may_abridge && !is_new,
                }));
        }
        Ok(Response::Unmatched(unmatched))
    }

    /// Answers `Finish` by reading the changed states atomically with the version vector. If they
    /// are too large, streams them instead and answers `Again`.
    fn finish(
        &mut self,
        replica: &AnyReplica,
        from: Position,
        keys: Vec<Key>,
        may_abridge: bool,
    ) -> Result<Response> {
        if from < replica.storage.log_start() || self.forks != replica.forks {
            return Ok(Response::Busy);
        }

        let mut keys: BTreeSet<Key> = keys.into_iter().collect();
        let end = replica.storage.log_end();
        if Rule::ChangedThere.holds() {
            keys.extend(replica.keys_between(from, end, Record::changed_keys)?);
        }

        let repetitions = if from == self.again.0 {
            self.again.1
        } else {
            0
        };
        let mut size = 0;
        for key in &keys {
            size += self.read_state(
                replica,
                &RequestedState {
                    key: *key,
                    with_contents: true,
                    may_abridge,
                },
            )?;
            if size > FINISH_MAX && repetitions < REPETITIONS_MAX {
                self.again = (end, repetitions + 1);
                self.pending = PendingResponse::default();
                self.queue_states(keys, may_abridge);
                return Ok(Response::Again(end));
            }
        }

        let unknown = self
            .client
            .dots
            .keys()
            .filter(|actor| replica.versions.get(actor) == 0);
        for actor in replica.versions.dots.keys().chain(unknown) {
            let client_counter = self.client.get(actor);
            let newest = replica.newest(*actor);
            if client_counter < newest.counter {
                self.pending
                    .hashes
                    .push_back((*actor, client_counter..newest.counter));
            }
            if client_counter != newest.counter {
                self.pending.versions.push(replica.row(&newest)?);
            }
        }

        Ok(Response::Finished {
            has_lost_records: replica.has_damaged_log(),
        })
    }

    /// Queues the state of a pattern for sending, and returns about how many bytes were read.
    fn read_state(&mut self, replica: &AnyReplica, wanted: &RequestedState) -> Result<usize> {
        let pending = &mut self.pending;
        if replica.has_lost_entries(&wanted.key) {
            pending.lost.push(wanted.key);
            return Ok(0);
        }
        let Some(Stored {
            pattern,
            entries,
            contents,
            digest,
        }) = replica.stored(&wanted.key)?
        else {
            pending.nothing.push(wanted.key);
            return Ok(0);
        };

        let places = if wanted.with_contents {
            contents
        } else {
            Places::default()
        };
        // The client may have the others. If not, they are missing there too.
        let contents = replica.readable_contents(&pattern, &places)?;

        let mut state = State {
            pattern,
            entries,
            contents: contents.into_values().collect(),
        };
        let mut abridgement = None;
        let mut omitted_bytes = 0;
        if wanted.may_abridge
            && let Some((entries, omitted)) = abridge(&state.entries, digest, &self.client)
        {
            omitted_bytes = id_bytes(&state.entries) - id_bytes(&entries);
            abridgement = Some(omitted);
            state.entries = entries;
        }

        let length = encode(&state).len();
        let mut states = if length <= FRAME_MAX {
            vec![state]
        } else {
            split(state)
        };
        let last = states.pop().expect("a state has at least one piece");
        let piece = |state, continues, abridgement| Piece {
            state,
            continues,
            abridgement,
        };
        let earlier = states
            .into_iter()
            .map(|state| (piece(state, true, None), 0));
        pending.pieces.extend(earlier);
        let last = piece(last, false, abridgement);
        pending.pieces.push_back((last, omitted_bytes));
        Ok(length + omitted_bytes)
    }

    /// Returns about one frame of states, counting the episodes that they omit.
    fn next_states(&mut self, replica: &AnyReplica) -> Result<Option<Response>> {
        let mut pieces = Vec::new();
        let mut omitted_bytes = 0;
        while pieces.len() + omitted_bytes < FRAME_MAX {
            let Some((piece, omitted)) = self.pending.pieces.pop_front() else {
                let Some(wanted) = self.pending.states.pop_front() else {
                    break;
                };
                self.read_state(replica, &wanted)?;
                continue;
            };
            let bytes = encode(&piece);
            if !pieces.is_empty() && pieces.len() + bytes.len() > FRAME_MAX {
                self.pending.pieces.push_front((piece, omitted));
                break;
            }
            pieces.extend(bytes);
            omitted_bytes += omitted;
        }

        Ok(if pieces.is_empty() {
            None
        } else if omitted_bytes == 0 {
            Some(Response::States(pieces))
        } else {
            Some(Response::Abridged {
                pieces,
                omitted_bytes,
            })
        })
    }

    fn next_hashes(&mut self, replica: &AnyReplica) -> Result<Vec<EventHashes>> {
        let mut lists = Vec::new();
        let mut count = 0;
        while count < LIST_MAX
            && let Some((actor, range)) = self.pending.hashes.pop_front()
        {
            let Range {
                start: after,
                end: last,
            } = range;
            let until = last.min(after + (LIST_MAX - count) as u64);
            let events = replica.hashes(actor, after, until)?;
            // Each list costs about as much as three hashes.
            count += events.hashes.len() + 3;
            lists.push(events);
            if until < last {
                self.pending.hashes.push_front((actor, until..last));
            }
        }
        Ok(lists)
    }
}

/// Runs a complete pull against an in-process peer. `step` drives the client: it is called with
/// `None` to start the pull, and then with each response.
pub fn pull_with<E: From<Error>>(
    peer: &mut AnyReplica,
    mut step: impl FnMut(Option<Response>) -> Result<Next, E>,
) -> Result<Outcome, E> {
    let mut server = Server::default();
    let mut next = step(None)?;
    loop {
        match next {
            Next::Send(requests) => {
                for request in requests {
                    server.receive(peer, request)?;
                }
            }
            Next::Done(outcome) => return Ok(outcome),
            Next::Wait => {}
        }
        let response = server.next(peer)?.ok_or(Error::Unexpected("no response"))?;
        next = step(Some(response))?;
    }
}

/// Splits a large state into pieces. Entries are never split, since an entry is no larger than its
/// event.
fn split(state: State) -> Vec<State> {
    let State {
        pattern,
        entries,
        contents,
    } = state;
    let piece = |entries, contents| State {
        pattern: pattern.clone(),
        entries,
        contents,
    };

    let mut pieces = Vec::new();
    let mut group = Vec::new();
    let mut size = 0;
    for (dot, entry) in entries.iter() {
        let length = encode(&(dot, entry)).len();
        if size + length > FRAME_MAX && !group.is_empty() {
            pieces.push(piece(group.drain(..).collect(), Vec::new()));
            size = 0;
        }
        size += length;
        group.push((dot.clone(), entry.clone()));
    }
    pieces.push(piece(group.into_iter().collect(), Vec::new()));
    pieces.extend(
        contents
            .into_iter()
            .map(|content| piece(Entries::default(), vec![content])),
    );
    pieces
}

/// Refuses a version vector of a peer that would take too much memory.
pub(super) fn check_rows(replica: &AnyReplica, theirs: &Versions) -> Result<()> {
    let is_long = theirs.dots.len() > replica.versions.dots.len() + ROWS_MAX;
    if is_long {
        Err(Error::Unexpected(
            "a version vector with too many rows: the limit is 524288 new actors",
        ))
    } else {
        Ok(())
    }
}

pub(super) fn check_new_forks(count: usize) -> io::Result<()> {
    let too_many = || io::Error::other("too many new forks on one connection");
    if count > FORKS_MAX {
        Err(too_many())
    } else {
        Ok(())
    }
}

/// Removes and returns up to one message's worth of items from the end of `items`.
pub(super) fn take_list<T>(items: &mut Vec<T>) -> Vec<T> {
    items.split_off(items.len().saturating_sub(LIST_MAX))
}

/// The descendants of `node` that are `levels` (1 or 2) below it.
pub(super) fn descendants(node: &Prefix, levels: u8) -> Vec<Prefix> {
    let children = (0..16).map(|nibble| node.child(nibble));
    if levels < 2 {
        children.collect()
    } else {
        children.flat_map(|child| descendants(&child, 1)).collect()
    }
}

/// Answers `Compare` with a bitmap of the tree nodes whose digests differ.
fn compare(replica: &AnyReplica, levels: u8, nodes: &[Prefix], digests: &[u8]) -> Result<Response> {
    let width = if levels < 2 { 16 } else { 256 };
    let (theirs, rest) = digests.as_chunks::<8>();
    if !rest.is_empty() || theirs.len() != nodes.len() * width {
        return Err(Error::Unexpected(
            "a comparison with the wrong number of digests",
        ));
    }

    let tree = replica.tree()?;
    let below = nodes.iter().flat_map(|node| descendants(node, levels));
    let ours = below.map(|node| digest_prefix(&tree.digest(&node)));
    Ok(Response::Differ {
        position: replica.storage.log_end(),
        nodes: bitmap::pack(ours.zip(theirs).map(|(ours, theirs)| ours != *theirs)),
    })
}

/// Answers `Contents` with as many of the requested embeddings and texts as fit in one message.
fn contents(replica: &AnyReplica, needed: Vec<(Key, Digest)>) -> Result<Response> {
    let mut results = Vec::new();
    let mut size = 0;
    for (key, digest) in needed.into_iter().take(CONTENTS_MAX) {
        if size > CONTENTS_SIZE {
            break; // The client asks again for the rest.
        }
        let mut content = None;
        if let Some(mut stored) = replica.stored_excerpt(&key, &BTreeSet::new())? {
            stored
                .contents
                .retain(|stored_digest, _| *stored_digest == digest);
            let contents = unless_damaged(replica.contents(&stored.pattern, &stored.contents))?;
            content = contents.and_then(|mut contents| contents.remove(&digest));
        }
        size += content.as_ref().map_or(0, Content::size);
        results.push(content);
    }
    Ok(Response::Contents(results))
}
