//! The definitions of the MCP tools, and the dispatch of calls.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::Value;

use super::arguments::coerce;
use super::output::ToolOutput;
use super::routing::ClientMemories;
use super::{reads, writes};
use crate::error::Result;

/// The tool definitions, as sent to clients.
pub const DEFINITIONS_JSON: &str = include_str!("tools.json");
static DEFINITIONS: LazyLock<Vec<Value>> = LazyLock::new(|| {
    serde_json::from_str(DEFINITIONS_JSON).expect("tools.json is validated by a test")
});

fn definition(tool: &str) -> Option<&'static Value> {
    DEFINITIONS
        .iter()
        .find(|definition| definition["name"] == tool)
}

/// Whether the server has a tool with this name.
pub fn exists(tool: &str) -> bool {
    definition(tool).is_some()
}

/// Coerces arguments to the tool's schema, because some clients send lists and numbers as strings.
/// Returns the names of unknown fields.
pub fn prepare(tool: &str, arguments: &mut Value) -> BTreeSet<String> {
    let mut unknown = BTreeSet::new();
    if let Some(tool) = definition(tool) {
        coerce(arguments, &tool["inputSchema"], &mut unknown);
    }
    unknown
}

/// Runs the named tool.
pub fn call(memories: &ClientMemories, tool: &str, arguments: &Value) -> Result<ToolOutput> {
    let run = match tool {
        "create_entities" => writes::create_entities,
        "create_relations" => writes::create_relations,
        "add_observations" => writes::add_observations,
        "delete_entities" => writes::delete_entities,
        "delete_observations" => writes::delete_observations,
        "delete_relations" => writes::delete_relations,
        "restore_memories" => writes::restore,
        "share_memories" => writes::share,
        "read_graph" => reads::read_graph,
        "search_nodes" => reads::search,
        "open_nodes" => reads::open,
        "explain_memories" => reads::explain,
        "recent_memories" => reads::recent,
        "deleted_memories" => reads::deleted,
        "list_memories" => reads::list_memories,
        _ => return Err(format!("unknown tool: {tool}").into()),
    };
    run(memories, arguments)
}
