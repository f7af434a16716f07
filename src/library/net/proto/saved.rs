//! The state that survives a restart. Field names are the keys of `peers.json`.

use std::collections::BTreeMap;
use std::time::SystemTime;

use consilience_crdt::model::{ReplicaId, SpaceName};
use libp2p::{Multiaddr, PeerId};
use serde::{Deserialize, Serialize};

use super::links::overlay::NodeKey;
use super::wire::peer_id_as_text;
use crate::process::{Admission, Decision};
use crate::spaces::SavedSpaces;

/// The persistent state of a node, apart from its keys.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Saved {
    /// The port on which the node last listened, or 0.
    pub port: u16,
    /// The policy for which peers may connect.
    pub admission: Admission,
    /// Peers that have been connected, were reported by a neighbor, or are on the member list.
    pub peers: Vec<SavedPeer>,
    /// The node's zone.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Nodes that the operator has forgotten, and when.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forgotten: Vec<(NodeKey, SystemTime)>,
    /// The configured peers, except for this node itself.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub configured: SavedEntries,
    /// The nodes that were forgotten because another one has taken their place.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Replaced>,
    /// Whether the node started without knowing any peer, and has not synced with one since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
    /// The run-time changes to the configured set of spaces. They have a file of their own.
    #[serde(skip)]
    pub spaces: SavedSpaces,
}

impl Saved {
    /// Whether the node has never synced with a peer. A file without `is_new` shows that by having
    /// no contacts.
    pub fn has_never_synced(&self) -> bool {
        let has_contact = self.peers.iter().any(|peer| peer.last_contact.is_some());
        self.is_new || (!has_contact && self.forgotten.is_empty())
    }
}

/// The persistent state of one peer.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SavedPeer {
    /// The peer's id.
    #[serde(with = "peer_id_as_text")]
    pub id: PeerId,
    /// The name chosen by the peer's operator.
    #[serde(default)]
    pub name: String,
    /// Where the peer can be dialed, starting with the address that worked last.
    #[serde(default)]
    pub addresses: Vec<Multiaddr>,
    /// When data last arrived from the peer.
    pub last_contact: Option<SystemTime>,
    /// Whether the peer has been admitted or revoked.
    pub decision: Option<Decision>,
    /// The member list that contains the decision, if it has been written to one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listed_in: Option<SpaceName>,
    /// The id under which the peer writes opinions, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
}

/// The last answer at each configured address or host name.
pub type SavedEntries = BTreeMap<Multiaddr, Option<Answer>>;

/// The node that was found at a configured address, and when it was last reachable.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Answer {
    #[serde(with = "peer_id_as_text")]
    pub peer: PeerId,
    pub at: SystemTime,
}

/// A node whose place another one has taken, and when that was noticed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Replaced {
    #[serde(with = "peer_id_as_text")]
    pub id: PeerId,
    pub name: String,
    pub replica: Option<ReplicaId>,
    /// Each ends in the peer id.
    pub addresses: Vec<Multiaddr>,
    pub at: SystemTime,
}
