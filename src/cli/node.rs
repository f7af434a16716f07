//! What several commands need to run a node or to invite others to it: the spaces that the node
//! shares, the addresses in its tickets, and the MCP endpoint of its HTTP server.

pub mod mcp_http;
pub mod scope;
pub mod ticket;
