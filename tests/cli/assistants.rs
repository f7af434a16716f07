//! How assistants reach the store: the MCP server over stdio and HTTP, and the configuration files
//! and hooks that `setup` writes.

pub mod mcp;
mod mcp_http;
mod setup;
