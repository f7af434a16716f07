//! Tests of the MCP tools, `remember` and `copy` with a shared memory attached.

mod copying;
mod privacy;
mod reading;
mod secrets;
mod surfaces;
mod writing;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::team::Team;
use crate::assistants::mcp::client::Client;
use crate::{consilience, ok};

fn assistant(store: &Path) -> Client {
    Client::start(consilience(store).arg("mcp"))
}

/// Stores a fact with the command line.
fn remember(store: &Path, memory: &str, about: &str, text: &str) {
    ok(
        store,
        &["--memory", memory, "remember", "--about", about, text],
    );
}

/// Returns everything in a memory, including its episodes and metadata.
fn dump(store: &Path, memory: &str) -> String {
    ok(store, &["--memory", memory, "dump"])
}

/// The arguments of `create_entities` for one fact about a project.
fn entity(name: &str, text: &str) -> Value {
    json!({ "entities": [{ "name": name, "entityType": "project", "observations": [text] }] })
}

fn in_memory(name: &str, mut arguments: Value) -> Value {
    arguments["memory"] = name.into();
    arguments
}

/// Calls a tool that must fail, and returns its message.
fn refusal(client: &mut Client, tool: &str, arguments: &Value) -> String {
    let result = client.call(tool, arguments);
    assert_eq!(result["isError"], true, "{tool} {arguments}: {result}");
    let blocks = result["content"].as_array().unwrap().iter();
    blocks
        .map(|block| block["text"].as_str().unwrap())
        .collect()
}

/// Calls a tool that must succeed, and checks that its output schema declares the result.
fn checked(client: &mut Client, tool: &str, arguments: &Value) -> Value {
    let data = client.data(tool, arguments);
    let tools = client.ask("tools/list", &json!({}));
    let mut tools = tools["tools"].as_array().unwrap().iter();
    let definition = tools.find(|definition| definition["name"] == tool).unwrap();
    assert_declared(&data, &definition["outputSchema"]);
    data
}

fn assert_declared(value: &Value, schema: &Value) {
    let kind = match value {
        Value::Array(items) => {
            for item in items {
                assert_declared(item, &schema["items"]);
            }
            "array"
        }
        Value::Object(fields) => {
            for name in schema["required"].as_array().unwrap() {
                assert!(
                    fields.contains_key(name.as_str().unwrap()),
                    "{name}: {value}"
                );
            }
            for (name, field) in fields {
                assert!(schema["properties"][name].is_object(), "{name}: {value}");
                assert_declared(field, &schema["properties"][name]);
            }
            "object"
        }
        Value::Number(_) if schema["type"] == "integer" => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    assert_eq!(schema["type"], kind, "{value}");
}

/// Creates a directory that is bound to Anna's shared memory, and returns one below it.
fn bound_directory(team: &Team) -> PathBuf {
    let project = team.directory.path().join("shop");
    fs::create_dir_all(project.join("src")).unwrap();
    ok(
        &team.anna,
        &["share", "team", "--bind", project.to_str().unwrap()],
    );
    project.join("src")
}

/// Makes the only shared memory of a store impossible to open.
fn damage_shared_memory(store: &Path) {
    let entries = fs::read_dir(store.join("shared")).unwrap();
    let mut paths = entries.map(|entry| entry.unwrap().path());
    let directory = paths.find(|path| path.is_dir()).unwrap();
    fs::remove_dir_all(&directory).unwrap();
    fs::write(directory, "not a store").unwrap();
}
