//! What `serve --http` and `mcp --http` need to serve MCP clients.

use std::sync::Arc;

use consilience::Store;
use consilience_memory::Memory;
use consilience_memory::mcp::Opener;
use consilience_memory::web::Server;

use crate::options::Cli;
use crate::source::space_of_assistant;

/// Returns the opener that gives each client its own handle to the assistants' space. The space is
/// not chosen or created until a client uses it.
pub fn opener(store: &Store, cli: &Cli) -> Opener {
    let store = store.clone();
    let cli = cli.clone();
    Opener::new(move || space_of_assistant(&cli, &store).map(|space| Arc::new(Memory::new(space))))
}

/// Returns a line that tells the user the URL for clients and where to find the token.
pub fn instructions(server: &Server) -> Option<String> {
    let url = server.mcp_url()?;
    let place = match server.token_file() {
        Some(file) => file.display().to_string(),
        None => "the URL above".to_owned(),
    };
    Some(format!("MCP: {url}, with the bearer token in {place}"))
}
