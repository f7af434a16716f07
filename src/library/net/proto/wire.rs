//! The messages of sync streams, and their limits.
//!
//! Structs are encoded as arrays and enum variants by name, so the order of fields and the
//! serialized variant names are part of the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::codec::{digest, encode, encoded_length};
use consilience_crdt::model::{Actor, Digest, ReplicaId, SpaceName};
use consilience_crdt::replica::{Request, Response};
use libp2p::{Multiaddr, PeerId};
use serde::{Deserialize, Serialize};

use super::links::address::is_dialable;
use super::links::overlay::NodeKey;
use super::membership::roster::Heartbeat;
use crate::net::error::invalid;
use crate::tombstone;
use crate::writer::{ReplicaCheck, SpaceVersions};

/// The longest node name, in bytes.
pub const NAME_MAX: usize = 256;
/// The longest zone name, in bytes.
pub const ZONE_MAX: usize = 64;
/// The most spaces that a node offers, which is as many as its log can number.
pub const OFFERED_MAX: usize = 65_535;
/// The changes that a node puts into one [`Offer`]. With the longest names, they fit in one frame.
pub const OFFER_PAGE: usize = 512;
/// The most names in the answer to a poll. The longest ones then take half of a message.
pub const CHANGED_MAX: usize = 8192;
/// The most requests in a [`StreamMessage::Batch`], which one job of the writer thread handles.
pub const BATCH_SPACES_MAX: usize = 256;
/// A [`StreamMessage::Batch`] is answered at most until the responses have reached this total
/// [`response_size`]. Both nodes hold them in memory.
pub const BATCH_BYTES: usize = 1024 * 1024;
/// The memory that a decoded response takes in addition to its data, rounded up.
const RESPONSE_OVERHEAD: usize = 256;
/// The most neighbors that a [`Hello`] lists.
pub const CONTACTS_MAX: usize = 64;
/// The most addresses in a [`NodeInfo`].
pub const INFO_ADDRESSES_MAX: usize = 4;
/// The most [`NodeInfo`]s in one message.
pub const INFOS_MAX: usize = 64;
/// The most keys in an [`Announcement`]. A full directory then takes about 100 MB.
pub const SET_KEYS_MAX: usize = 2048;

/// Fails if a zone name is too long.
pub fn check_zone(zone: &str) -> crate::error::Result<()> {
    let length = zone.len();
    if length > ZONE_MAX {
        return Err(invalid(format!(
            "zone name has {length} bytes, but the limit is {ZONE_MAX}"
        )));
    }
    Ok(())
}

/// A message from the node that opened a sync stream.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum StreamMessage {
    /// Sent first, and again after each change.
    #[serde(rename = "g")]
    Hello(Hello),
    /// Sent after the first hello, and after each change.
    #[serde(rename = "o")]
    Offer(Offer),
    /// A step of a pull. The other node replies with [`Response`]s.
    #[serde(rename = "r")]
    Request(SpaceName, Request),
    /// A message that has no response on this stream.
    #[serde(rename = "n")]
    Control(ControlMessage),
    /// One step of the pulls of several distinct spaces.
    ///
    /// The other node answers one or more of the requests, in order, and ignores the rest. It sends
    /// a list with the number of [`Response`]s to each, and then those responses. If it has stopped
    /// within a request, the remaining responses to that request follow uncounted.
    #[serde(rename = "b")]
    Batch(Vec<(SpaceName, Request)>),
    /// Asks which spaces have changed since they were last pulled on this stream. The other node
    /// replies with a list of names, which is incomplete if it has [`CHANGED_MAX`].
    #[serde(rename = "p")]
    Poll,
    /// Asks whether the other node has replicas of spaces in which this one has lost data. It
    /// replies with one [`Holding`] for each. Only nodes from revision 3 on know this message.
    #[serde(rename = "i")]
    Inquiry(Vec<SoughtSpace>),
}

/// A space in a [`StreamMessage::Inquiry`], which may be one that its node withholds.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SoughtSpace {
    /// The digest of its name.
    pub name: Digest,
    /// Its actors, unless they are too many. A space with none of them is an unrelated one.
    pub actors: Option<Vec<Actor>>,
}

/// What a node has of a [`SoughtSpace`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Holding {
    /// None of its events.
    #[serde(rename = "n")]
    Nothing,
    /// A replica that may be pulled.
    #[serde(rename = "o")]
    Offered,
    /// A replica that the node does not replicate at present.
    #[serde(rename = "w")]
    Withheld,
}

/// The bytes that a response counts toward [`BATCH_BYTES`].
pub fn response_size(response: &Response) -> usize {
    let omitted_bytes = match response {
        Response::Abridged { omitted_bytes, .. } => BATCH_BYTES.min(*omitted_bytes),
        _ => 0,
    };
    RESPONSE_OVERHEAD + encoded_length(response) + omitted_bytes
}

/// The description of itself that a node sends to its neighbors.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Hello {
    /// The name chosen by the node's operator.
    pub name: String,
    /// Whether the node also replicates any space that others create.
    pub all_spaces: bool,
    /// The node's neighbors.
    pub peers: Vec<Contact>,
}

/// Changes to the list of spaces that a node has and replicates. On each stream, that list is empty
/// at first.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Offer {
    /// The current state of each space that has changed.
    pub changes: Vec<(SpaceName, Availability)>,
    /// Whether the receiver now has the whole list. Otherwise another offer follows at once.
    pub is_complete: bool,
}

/// Whether a node offers a space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Availability {
    /// Neighbors may pull the space, and create it if they select it.
    #[serde(rename = "u")]
    Used,
    /// Neighbors may pull the space, but should not create it, because it has no events.
    #[serde(rename = "n")]
    Unused,
    /// The node does not offer the space.
    #[serde(rename = "w")]
    Withdrawn,
}

/// A node and its addresses.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Contact {
    /// The node's peer id.
    #[serde(with = "peer_id_as_text")]
    pub id: PeerId,
    /// Where the node can be dialed.
    pub addresses: Vec<Multiaddr>,
}

/// A message of the heartbeat, overlay, barrier, placement or handoff protocol.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum ControlMessage {
    /// Heartbeats of the sender and of other nodes.
    #[serde(rename = "s")]
    Heartbeats {
        /// The number of nodes for which the sender has a recent heartbeat.
        live_nodes: u64,
        /// At most one per node.
        heartbeats: Vec<Heartbeat>,
    },
    /// Requests the descriptions of these nodes.
    #[serde(rename = "w")]
    InfoRequest(Vec<NodeKey>),
    /// The requested descriptions that the sender has.
    #[serde(rename = "c")]
    InfoReply(Vec<NodeInfo>),
    /// The sender has more connections than it needs, and asks the receiver to close this one. A
    /// connection that ends without this message has failed.
    #[serde(rename = "e")]
    Prune,
    /// Asks the receiver to reply once all nodes behind it have its events.
    #[serde(rename = "q")]
    BarrierRequest {
        /// Identifies this round of the barrier on all nodes.
        id: u64,
        /// The time within which the receiver must reply.
        timeout_ms: u64,
        /// Whether to involve only nodes that replicate the same spaces as the receiver.
        same_spaces_only: bool,
    },
    /// The reply to a [`BarrierRequest`](Self::BarrierRequest) or a
    /// [`SpaceBarrierRequest`](Self::SpaceBarrierRequest).
    #[serde(rename = "a")]
    BarrierReply {
        /// The id of the request.
        id: u64,
        /// The names of the nodes that did not sync in time. `None` if the result is unknown.
        lagging: Option<Vec<String>>,
    },

    /// The version of each announcement that the sender has.
    #[serde(rename = "v")]
    PlacementSummary(BTreeMap<NodeKey, u64>),
    /// Announcements that the receiver may be missing.
    #[serde(rename = "p")]
    Announcements(Vec<Arc<Announcement>>),
    /// Asks the receiver to reply once all replicas of some spaces behind it have its events.
    #[serde(rename = "b")]
    SpaceBarrierRequest {
        /// Identifies the request in the reply.
        id: u64,
        /// Identifies this round of the barrier on all nodes. A node can receive several requests
        /// of one wave, each for other spaces.
        wave: u64,
        /// The time within which the receiver must reply.
        timeout_ms: u64,
        /// The spaces to follow.
        spaces: BTreeSet<SpaceKey>,
    },
    /// The sender is dropping a space, and asks whether the receiver has all of these events.
    #[serde(rename = "d")]
    HandoffRequest {
        /// Identifies the drop.
        id: u64,
        /// The application space.
        space: SpaceName,
        /// The sender's events when it stopped writing.
        versions: Arc<SpaceVersions>,
    },
    /// The reply to a [`HandoffRequest`](Self::HandoffRequest).
    #[serde(rename = "k")]
    HandoffReply {
        /// The id of the request.
        id: u64,
        /// Whether the sender can take over.
        check: ReplicaCheck,
    },
}

/// The description of a node, for those that are not connected to it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node's id and addresses.
    pub contact: Contact,
    /// The name chosen by the node's operator.
    pub name: String,
    /// The node's zone.
    pub zone: String,
    /// The id under which the node writes opinions.
    pub replica: ReplicaId,
    /// The node's group: a hash of its set of spaces, or 0 if it replicates all spaces.
    pub spaces: u64,
}

impl NodeInfo {
    /// A short hash, which heartbeats carry so that receivers notice a change.
    pub fn checksum(&self) -> u16 {
        (hash64(&encode(self)) & 0xffff) as u16
    }

    /// Whether all fields are within their limits.
    pub fn is_valid(&self) -> bool {
        let addresses = &self.contact.addresses;
        self.name.len() <= NAME_MAX
            && self.zone.len() <= ZONE_MAX
            && addresses.len() <= INFO_ADDRESSES_MAX
            && addresses.iter().all(is_dialable)
    }
}

/// A short hash that identifies an application space together with its tombstone space.
pub type SpaceKey = u64;

/// The key of an application space or a tombstone space.
pub fn space_key(space: &SpaceName) -> SpaceKey {
    if space.is_of_removed() {
        hash64(space.as_str().as_bytes())
    } else {
        hash64(tombstone::space_of(space).as_str().as_bytes())
    }
}

/// The spaces that a node replicates.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SpaceSet {
    /// Only these spaces.
    #[serde(rename = "o")]
    Only(BTreeSet<SpaceKey>),
    /// All spaces except these, including spaces that are created later.
    #[serde(rename = "x")]
    AllExcept(BTreeSet<SpaceKey>),
}

/// The set of a node that replicates every space.
pub static EVERYTHING: SpaceSet = SpaceSet::AllExcept(BTreeSet::new());

impl SpaceSet {
    /// Whether the set includes a space.
    pub fn contains(&self, space: SpaceKey) -> bool {
        match self {
            Self::Only(keys) => keys.contains(&space),
            Self::AllExcept(keys) => !keys.contains(&space),
        }
    }

    /// Whether the two sets have a space in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Only(keys), set) | (set, Self::Only(keys)) => {
                keys.iter().any(|key| set.contains(*key))
            }
            (Self::AllExcept(_), Self::AllExcept(_)) => true,
        }
    }

    /// Returns the set with as many of its keys as an [`Announcement`] has room for.
    #[must_use]
    pub fn truncated(&self) -> Self {
        let keys = self.listed().iter().copied().take(SET_KEYS_MAX).collect();
        match self {
            Self::Only(_) => Self::Only(keys),
            Self::AllExcept(_) => Self::AllExcept(keys),
        }
    }

    /// The keys that the set lists, either as its members or as its exceptions.
    pub fn listed(&self) -> &BTreeSet<SpaceKey> {
        match self {
            Self::Only(keys) | Self::AllExcept(keys) => keys,
        }
    }
}

/// A node's directory entry, which advertises the spaces that the node replicates.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Announcement {
    /// The node's id and addresses.
    pub contact: Contact,
    /// Orders the announcements of one node. The time in milliseconds since the Unix epoch, unless
    /// a higher number was needed to replace an earlier announcement.
    pub version: u64,
    /// The same hash as [`NodeInfo::spaces`].
    pub group: u64,
    /// The spaces that the node replicates, unless there are too many: see
    /// [`Announcement::complete_spaces`].
    pub spaces: SpaceSet,
}

impl Announcement {
    /// The spaces that the node replicates. `None` if the set is full, and so may be truncated.
    pub fn complete_spaces(&self) -> Option<&SpaceSet> {
        (self.spaces.listed().len() < SET_KEYS_MAX).then_some(&self.spaces)
    }

    /// Whether the node replicates a space. `None` if the truncated part of the set would tell. A
    /// truncated set keeps its lowest keys.
    pub fn includes(&self, space: SpaceKey) -> Option<bool> {
        let is_known =
            self.complete_spaces().is_some() || self.spaces.listed().last() >= Some(&space);
        is_known.then(|| self.spaces.contains(space))
    }

    /// Whether all fields are within their limits.
    pub fn is_valid(&self) -> bool {
        let addresses = &self.contact.addresses;
        self.spaces.listed().len() <= SET_KEYS_MAX
            && addresses.len() <= INFO_ADDRESSES_MAX
            && addresses.iter().all(is_dialable)
    }
}

/// The short id by which heartbeats refer to a node.
pub fn node_key(peer: &PeerId) -> NodeKey {
    hash64(&peer.to_bytes())
}

/// The first 64 bits of the digest of `bytes`.
pub fn hash64(bytes: &[u8]) -> u64 {
    digest(bytes)
        .0
        .first_chunk()
        .map_or(0, |prefix| u64::from_le_bytes(*prefix))
}

/// Serializes a peer id as base58 text.
pub(in crate::net) mod peer_id_as_text {
    use libp2p::PeerId;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(id: &PeerId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&id.to_string())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PeerId, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use consilience_crdt::model::codec::decode;

    use super::*;

    /// Each expected encoding is written as the map and tuples that peers send.
    #[test]
    fn control_messages_keep_their_encoding() {
        fn check<T: Serialize>(message: &ControlMessage, tag: &str, fields: T) {
            let expected = encode(&std::collections::BTreeMap::from([(tag, fields)]));
            assert_eq!(encode(message), expected, "{message:?}");
            assert_eq!(decode::<ControlMessage>(&expected).as_ref(), Ok(message));
        }

        let heartbeats = ControlMessage::Heartbeats {
            live_nodes: 9,
            heartbeats: vec![Heartbeat {
                node: 1,
                age: 2,
                events: 3,
                info_checksum: 4,
                is_lost: true,
            }],
        };
        check(&heartbeats, "s", (9, [(1, 2, 3, 4, true)]));
        check(&ControlMessage::InfoRequest(vec![7]), "w", [7]);
        check(&ControlMessage::InfoReply(Vec::new()), "c", [0; 0]);
        assert_eq!(encode(&ControlMessage::Prune), encode(&"e"));

        let request = ControlMessage::BarrierRequest {
            id: 1,
            timeout_ms: 2,
            same_spaces_only: true,
        };
        check(&request, "q", (1, 2, true));
        let reply = ControlMessage::BarrierReply {
            id: 1,
            lagging: Some(vec!["b".into()]),
        };
        check(&reply, "a", (1, ["b"]));
    }
}
