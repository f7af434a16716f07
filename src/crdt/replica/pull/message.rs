//! Wire messages between a [`Client`](super::client::Client) and a peer's
//! [`Server`](super::server::Server).
//!
//! A request is answered by a stream of responses, the last of which ends the exchange. Decoders
//! reject unknown fields and variants, so changing a message requires a new protocol version.

use std::collections::BTreeMap;
use std::ops::{Not, Range};

use serde::{Deserialize, Serialize};

use crate::model::merkle::Prefix;
use crate::model::{Actor, Content, Digest, Dot, Hash4, Key};
use crate::replica::error::Error;
use crate::replica::storage::{EventHashes, Position, State};

/// A peer sent a response that does not belong to the last request.
pub(super) const UNEXPECTED: Error = Error::Unexpected("a response to another request");

/// The first 8 bytes of a digest, as sent in checks and tree comparisons.
pub(super) fn digest_prefix(digest: &Digest) -> [u8; 8] {
    digest.0.first_chunk().copied().unwrap_or_default()
}

/// One actor's entry in a version vector. A row with zero events marks a forked actor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct VersionRow {
    /// The actor whose events this row counts.
    pub actor: Actor,
    /// The number of the actor's events that have been applied.
    pub events: u64,
    /// The hash of the last applied event. Hashes are chained, so equal hashes imply equal
    /// histories.
    pub hash: Hash4,
}

impl VersionRow {
    /// The dot of the actor's last applied event.
    pub fn dot(&self) -> Dot {
        Dot {
            actor: self.actor,
            counter: self.events,
        }
    }
}

/// For each actor, the events with counters in `start + 1..=end`, whose effects may be missing.
pub type DoubtfulEvents = BTreeMap<Actor, Range<u64>>;

/// A message from the client to the server.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Asks whether both replicas are equal. The server forgets what it knew about the client's
    /// version vector.
    ///
    /// Responses: `Equal`, or `Buckets`, or `Busy`.
    #[serde(rename = "k")]
    Check {
        /// The digest of the client's version vector: see `vector.rs`.
        versions: u64,
        /// The first 8 bytes of the root of the client's tree, little-endian, unless the root is
        /// suspended: see `replica/digests.rs`.
        root: Option<u64>,
    },
    /// Rows of the client's version vector that the server does not know. A row without events
    /// names a forked actor. Precedes another request, and has no response.
    #[serde(rename = "v")]
    Versions(Vec<VersionRow>),
    /// Requests the events that the client is missing.
    ///
    /// Responses: `Equal`, or `Events` and then `Done`, or `CompareTrees`, or `Forks`, or `Busy`.
    #[serde(rename = "p")]
    Pull {
        /// The root of the client's tree, unless it is suspended.
        root: Option<Digest>,
        /// The final chunk of the rows that the server does not know.
        versions: Vec<VersionRow>,
        /// After `Buckets`, one bit for each bucket, set if the client has the same rows in it.
        /// Otherwise omitted.
        #[serde(default, skip_serializing_if = "Vec::is_empty", with = "serde_bytes")]
        equal_buckets: Vec<u8>,
    },
    /// Asks which Merkle tree nodes differ, and for the server's log end position. Response:
    /// `Differ`.
    #[serde(rename = "c")]
    Compare {
        /// The depth of the compared descendants below `nodes`: 1 or 2.
        levels: u8,
        /// Nodes that are known to differ.
        nodes: Vec<Prefix>,
        /// The first 8 bytes of the digest of each node below them, in order.
        #[serde(with = "serde_bytes")]
        digests: Vec<u8>,
    },
    /// Requests the state of each pattern under these tree nodes whose digest is not in the
    /// client's listing.
    ///
    /// Responses: `States`, `Missing` for lost ones, and then `Unmatched`.
    #[serde(rename = "f")]
    Fetch(Vec<Listing>),
    /// Like `Fetch`, but `Abridged` can take the place of `States`.
    #[serde(rename = "a")]
    FetchAbridged(Vec<Listing>),
    /// Asks for the states of patterns. Responses: `States`, `Missing`, and then `Unmatched`.
    #[serde(rename = "g")]
    Get(Vec<Key>),
    /// Asks for embeddings and texts of patterns. Response: `Contents`.
    #[serde(rename = "e")]
    Contents(Vec<(Key, Digest)>),
    /// Requests the server's version vector, and the states needed to be consistent with it.
    ///
    /// Responses: `States` and `Missing` for `patterns` and for the patterns that changed on the
    /// server after `since`. Then `Versions`, `Hashes` and `Finished`, or `Again`.
    #[serde(rename = "x")]
    Finish {
        /// Where the server's log ended before the comparison.
        since: Position,
        /// Patterns that have changed at the client.
        patterns: Vec<Key>,
        /// Whether `Abridged` can take the place of `States`. Omitted if false.
        #[serde(default, skip_serializing_if = "Not::not")]
        may_abridge: bool,
    },
    /// Asks which events a server with a damaged log doubts. The client here never sends this, but
    /// it is part of the protocol, so a peer that does must not be blocked. Response: `Doubtful`.
    #[serde(rename = "d")]
    Doubtful,
}

impl Request {
    /// Whether the request compares version vectors, and so may end a pull as up to date.
    pub fn compares_versions(&self) -> bool {
        matches!(self, Self::Check { .. } | Self::Pull { .. })
    }
}

/// The patterns of a client below one node of the tree.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// The path to the node, with which the keys of all listed patterns start.
    pub node: Prefix,
    /// The first 8 bytes of the digest of each pattern, ordered by key.
    #[serde(with = "serde_bytes")]
    pub digests: Vec<u8>,
}

/// A message from the server to the client.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// Both replicas have the same version vector, and the same root if the client has sent one.
    #[serde(rename = "=")]
    Equal,
    /// The answer to a `Check` that has found a difference: 8 bytes of digest for each bucket of
    /// the server's version vector. The client continues with a `Pull`.
    #[serde(rename = "u")]
    Buckets(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Concatenated encoded events that the client is missing.
    #[serde(rename = "e")]
    Events(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The end of the answer to a `Pull`.
    #[serde(rename = "d")]
    Done {
        /// Whether the server has all events of the client.
        has_all: bool,
    },
    /// Forked actors that the client has not reported. The client renames their events and pulls
    /// again.
    #[serde(rename = "k")]
    Forks(Vec<Actor>),
    /// The client should start a catch-up: the server's log no longer has all the events it needs,
    /// or the Merkle roots differ unexpectedly.
    #[serde(rename = "c")]
    CompareTrees {
        /// The version vectors are equal but the Merkle roots differ.
        is_damaged: bool,
    },
    /// The server is merging, has compacted its log, knows different or new forks, or hit a
    /// damaged record. The client should retry later.
    #[serde(rename = "b")]
    Busy,
    /// The answer to a `Compare`.
    #[serde(rename = "n")]
    Differ {
        /// The end position of the server's log.
        position: Position,
        /// One bit for each compared node, set if it differs.
        #[serde(with = "serde_bytes")]
        nodes: Vec<u8>,
    },
    /// [`Piece`] values, encoded one after the other.
    #[serde(rename = "s")]
    States(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Like `States`, if any of the pieces ends an abridged state: see `abridged.rs`.
    #[serde(rename = "o")]
    Abridged {
        /// [`Piece`] values, encoded one after the other.
        #[serde(with = "serde_bytes")]
        pieces: Vec<u8>,
        /// The total length of the omitted episode ids. They count toward the limits on the size of
        /// responses, because the client writes them to its log.
        omitted_bytes: usize,
    },
    /// Requested patterns for which the server cannot send a state.
    #[serde(rename = "m")]
    Missing {
        /// The server has no such patterns.
        nothing: Vec<Key>,
        /// Patterns that are lost on the server.
        lost: Vec<Key>,
    },
    /// Ends the response to `Fetch` or `Get`. Identifies the client's digests that the server does
    /// not have, by their index across all listings of the request.
    #[serde(rename = "f")]
    Unmatched(Vec<u32>),
    /// The response to `Contents`, in request order. If the list is shorter than the request, the
    /// client requests the rest again. An item is `None` if the server has removed the description
    /// that it belongs to.
    #[serde(rename = "i")]
    Contents(Vec<Option<Content>>),
    /// The rows in which the server's version vector differs from the client's.
    #[serde(rename = "v")]
    Versions(Vec<VersionRow>),
    /// Hashes of the events that the client is missing.
    #[serde(rename = "h")]
    Hashes(Vec<EventHashes>),
    /// The states, versions and hashes before this message were read atomically.
    #[serde(rename = "x")]
    Finished {
        /// See [`crate::replica::CatchUp::has_lost_records`].
        has_lost_records: bool,
    },
    /// Too much had changed to read the states atomically. The client repeats
    /// `Finish` with this position.
    #[serde(rename = "a")]
    Again(Position),
    /// The events whose entries the server may have lost. The server here always answers `None`,
    /// which puts all events in doubt.
    #[serde(rename = "l")]
    Doubtful(Option<DoubtfulEvents>),
}

impl Response {
    /// Whether this ends a pull in which the server had all of the client's events. The server
    /// then forgets the client's version vector.
    pub(super) fn confirms_client(&self) -> bool {
        matches!(self, Self::Equal | Self::Done { has_all: true })
    }

    /// Whether this is the last response to a request.
    pub(super) fn is_last(&self) -> bool {
        use Response::{Abridged, Events, Hashes, Missing, States, Versions};
        !matches!(
            self,
            Events(_) | States(_) | Abridged { .. } | Missing { .. } | Versions(_) | Hashes(_)
        )
    }
}

/// A pattern state, or one chunk of a large state.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Piece {
    /// The pattern's id, with the entries and contents that this piece carries.
    pub state: State,
    /// Whether the next piece belongs to the same pattern.
    pub continues: bool,
    /// Set in the last piece of an abridged state, and otherwise omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abridgement: Option<Abridgement>,
}

/// The data with which a client completes and verifies an abridged state.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Abridgement {
    /// The digest of the entries with all of their episodes.
    pub digest: Digest,
    /// One bit for each entry of all pieces, set if its episodes are omitted.
    #[serde(with = "serde_bytes")]
    pub omitted: Vec<u8>,
}

/// The action that the caller of a client must take next.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Next {
    /// Send these requests. The last one has a response.
    Send(Vec<Request>),
    /// Receive the next response.
    Wait,
    /// The pull has ended.
    Done(Outcome),
}

/// How a pull ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// This replica has all events that the peer had.
    UpToDate {
        /// Whether the peer had all events of this replica too.
        has_all: bool,
    },
    /// A catch-up has been committed. The writer thread calls
    /// [`Replica::merge_next`](crate::replica::Replica::merge_next) until
    /// its states are merged.
    Merging {
        /// The Merkle roots differed although the version vectors were equal. The caller must log
        /// this: it indicates corruption that no checksum caught, or a forged event.
        was_damaged: bool,
    },
    /// The pull should be retried later. One of the replicas is merging or catching up, compacted
    /// its log during the pull or found a fork, or some events could not be applied.
    Busy,
    /// The peer may lack entries, so its events were not fetched. They can be once its repair has
    /// ended.
    PeerQuarantined,
    /// This replica has all events that the peer had, but its own log is damaged, and the peer
    /// lacks some of its events. A healthy peer may refuse those until the repair has ended.
    Quarantined,
}
