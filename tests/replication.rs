//! The pattern CRDT and the sync protocol, tested on replicas in memory without threads or a
//! network: merge laws, pulls, forks, the wire format and the cost of a sync.

mod abridged;
mod checks;
mod costs;
pub mod crdt_laws;
mod forks;
mod nested_map;
mod orswot;
mod pulls;
mod regressions;
mod rules;
mod wire;
