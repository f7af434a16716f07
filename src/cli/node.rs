//! What several commands need to run a node or to invite others to it: the spaces that the node
//! shares, the addresses in its tickets, and the services that run beside it.

pub mod mcp_http;
pub mod scope;
pub mod ticket;
