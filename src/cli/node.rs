//! What several commands need to run a node or to invite others to it: the spaces that the node
//! shares, its `Home` and remotes, its tickets, and the MCP endpoint of its HTTP server.

pub mod home;
pub mod last_sync;
pub mod mcp_http;
pub mod remotes;
pub mod scope;
pub mod ticket;
