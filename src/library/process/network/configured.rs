//! The state of a peer in a node's configuration.

use std::fmt;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// One entry of the peers in a node's configuration: see
/// [`Cluster::configured_peers`](crate::Cluster::configured_peers).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConfiguredPeer {
    /// The entry as a multiaddress, such as `/dns/node-1/tcp/4747`.
    pub address: String,
    /// Whether a node answers there.
    pub state: ConfiguredState,
    /// The peer id of the node that has answered last.
    pub peer: Option<String>,
    /// When that node was last reachable.
    pub last_answer: Option<SystemTime>,
    /// Why the last lookup or connection has failed, unless a node answers now.
    pub failure: Option<String>,
}

/// Whether a node answers at a configured address.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ConfiguredState {
    /// The address leads to this node only.
    Itself,
    /// The node that has answered last is reachable, directly or through others.
    Reached,
    /// A node has answered before, possibly before a restart.
    Unreachable,
    /// No other node of this cluster has ever answered.
    NeverReached,
}

/// Shows the state in words.
impl fmt::Display for ConfiguredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Itself => "this node",
            Self::Reached => "reached",
            Self::Unreachable => "unreachable",
            Self::NeverReached => "never reached",
        })
    }
}
