//! What several commands need to run a node or to invite others to it: the spaces that the node
//! shares, its remotes and background sync, its tickets, and the MCP endpoint of its HTTP server.

pub mod background;
pub mod mcp_http;
pub mod remotes;
pub mod scope;
pub mod ticket;
