//! The sync protocol between replicas in memory: its wire format, the cost of a sync, and the rules
//! on which convergence depends. `tests/crdt` has the tests that need only the CRDT's crate.

mod costs;
mod rules;
mod wire;
