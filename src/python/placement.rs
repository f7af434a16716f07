//! The `Placement` class, which `Store.placement` returns.

use consilience::SpacePlacement;
use pyo3::prelude::*;

/// Where a space is replicated, as seen by this node.
#[pyclass(frozen, get_all, module = "consilience")]
pub struct Placement {
    /// The name of the space.
    space: String,
    /// The state of the space on this node: "replicated", "not replicated", "dropping" or
    /// "dropped".
    state: String,
    /// The number of reachable nodes that replicate the space, including this one if it does. A
    /// node counts as soon as it has added the space, even if it is still catching up.
    replicas: usize,
    /// The number of unreachable nodes that are known to replicate the space.
    unreachable_replicas: usize,
    /// The number of other nodes that may replicate the space, and are in neither count. They are
    /// not connected to this node, and have too many spaces to announce them all.
    unknown_replicas: usize,
}

impl From<SpacePlacement> for Placement {
    fn from(placement: SpacePlacement) -> Self {
        Self {
            space: placement.space.to_string(),
            state: placement.state.to_string(),
            replicas: placement.replicas,
            unreachable_replicas: placement.unreachable,
            unknown_replicas: placement.unknown,
        }
    }
}

#[pymethods]
impl Placement {
    fn __repr__(&self) -> String {
        format!(
            "<Placement {:?}: {}, replicas: {}>",
            self.space, self.state, self.replicas
        )
    }
}
