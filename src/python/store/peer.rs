//! The `Peer` class.

use std::time::SystemTime;

use consilience::PeerStatus;
use pyo3::prelude::*;

/// The status of another node.
#[pyclass(frozen, get_all, module = "consilience")]
pub struct Peer {
    /// The peer id.
    id: String,
    /// The name chosen by the peer's operator. May be empty.
    name: String,
    /// The last address that worked.
    address: Option<String>,
    /// "in sync", or the reason why the peer is not in sync.
    state: String,
    /// When the last message from the peer arrived.
    last_contact: Option<SystemTime>,
    /// Whether the state was relayed by other nodes, because there is no direct connection.
    through_others: bool,
    /// The peer's zone.
    zone: String,
}

impl From<PeerStatus> for Peer {
    fn from(peer: PeerStatus) -> Self {
        let PeerStatus {
            id,
            name,
            address,
            state,
            last_contact,
            through_others,
            zone,
            ..
        } = peer;
        Self {
            id,
            name,
            address,
            state: state.to_string(),
            last_contact,
            through_others,
            zone,
        }
    }
}

#[pymethods]
impl Peer {
    fn __repr__(&self) -> String {
        let name = if self.name.is_empty() {
            &self.id
        } else {
            &self.name
        };
        format!("<Peer {name:?}: {}>", self.state)
    }
}
