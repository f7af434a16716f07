//! The definitions of the MCP tools, and the dispatch of calls.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::Value;

use super::arguments::{coerce, memory_name};
use super::output::ToolOutput;
use super::routing::ClientMemories;
use super::{reads, writes};
use crate::error::Result;

/// The tool definitions, as sent to clients.
pub const DEFINITIONS_JSON: &str = include_str!("tools.json");
static DEFINITIONS: LazyLock<Vec<Value>> = LazyLock::new(|| {
    serde_json::from_str(DEFINITIONS_JSON).expect("tools.json is validated by a test")
});
/// The tools whose default memory depends on a binding.
const ADDING: [&str; 3] = ["create_entities", "create_relations", "add_observations"];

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

/// Runs the named tool. `unknown` is the result of [`prepare`].
pub fn call(
    memories: &ClientMemories,
    tool: &str,
    arguments: &Value,
    unknown: &BTreeSet<String>,
) -> Result<ToolOutput> {
    // A misspelled "memory" must not publish a private fact.
    if ADDING.contains(&tool) && !unknown.is_empty() {
        memories.refuse_binding(memory_name(arguments)?, "the call has unknown fields")?;
    }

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
    let mut output = run(memories, arguments)?;
    output.warnings.splice(..0, memories.sync_warnings());
    Ok(output)
}
