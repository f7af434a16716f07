//! What `serve --http` and `mcp --http` need to serve MCP clients.

use std::sync::Arc;

use consilience::Store;
use consilience_memory::mcp::Opener;
use consilience_memory::sharing::SharedMemories;
use consilience_memory::web::Server;

use crate::options::Cli;
use crate::stores::client_memories::client_memories;

/// Returns the opener that gives each client its own handle to the assistants' space. The space is
/// not chosen or created until a client uses it. Bindings do not apply, because the working
/// directory of an HTTP client is unknown.
pub fn opener(store: &Store, shared: Option<Arc<SharedMemories>>, cli: &Cli) -> Opener {
    let store = store.clone();
    let cli = cli.clone();
    Opener::new(move || client_memories(&cli, &store, shared.clone(), None).map(Arc::new))
}

/// Returns a line that tells the user the URL for clients and where to find the token.
pub fn instructions(server: &Server) -> Option<String> {
    let url = server.mcp_url()?;
    let place = match server.token_file() {
        Some(file) => file.display().to_string(),
        None => "--http-token, or else in the URL that a terminal shows".to_owned(),
    };
    Some(format!("MCP: {url}, with the bearer token in {place}"))
}
