//! A Model Context Protocol (MCP) memory server.
//!
//! It offers the tools, the knowledge graph as a resource, and notifications when the graph
//! changes. The protocol layer is rmcp. [`start`] serves one client on stdin and stdout. To serve
//! clients over HTTP, pass an [`Opener`] in [`web::Options`](crate::interfaces::web::Options).
//!
//! The resource and its notifications cover only the personal memory, or the one in `--memory`.

mod arguments;
mod clients;
mod destination;
mod graph;
mod handler;
pub(crate) mod http;
mod lines;
mod matches;
mod output;
mod prompts;
mod reads;
mod roots;
mod routing;
mod sessions;
mod stdio;
mod tools;
mod writes;

pub use self::clients::Opener;
pub use self::routing::ClientMemories;
pub use self::stdio::start;
