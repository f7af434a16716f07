//! Tool results must reach the model whole: warnings in the structured content, and a size that
//! clients do not truncate.

use serde_json::{Value, json};

use super::client::Client;
use super::open;

/// Gemini CLI truncates longer results.
const CLIENT_LIMIT: usize = 40_000;

fn create(client: &mut Client, name: &str, observations: &[String]) {
    let entity = json!({ "name": name, "entityType": "thing", "observations": observations });
    client.data("create_entities", &json!({ "entities": [entity] }));
}

/// Calls a tool, checks the size and both forms of the result, and returns its warnings.
fn warnings(client: &mut Client, tool: &str, arguments: &Value) -> String {
    let result = client.call(tool, arguments);
    let blocks = result["content"].as_array().unwrap();
    let texts: Vec<&str> = blocks
        .iter()
        .map(|block| block["text"].as_str().unwrap())
        .collect();
    let data = &result["structuredContent"];

    for size in [texts.join("\n").len(), data.to_string().len()] {
        assert!(size <= CLIENT_LIMIT, "{tool} returned {size} bytes");
    }
    assert_eq!(
        data.get("warnings").unwrap_or(&json!([])),
        &json!(texts[1..]),
        "{tool}"
    );
    texts[1..].join("\n")
}

#[track_caller]
fn assert_warns(client: &mut Client, tool: &str, arguments: &Value, expected: &str) {
    let warnings = warnings(client, tool, arguments);
    assert!(
        warnings.contains(expected),
        "{tool}: expected {expected:?} in {warnings:?}"
    );
}

#[test]
fn warnings_are_in_the_structured_content() {
    let directory = tempfile::tempdir().unwrap();
    let client = &mut open(&directory.path().join("store"));
    create(
        client,
        "Garden",
        &["has two trees".into(), "faces south".into()],
    );
    assert!(
        client
            .data("read_graph", &json!({}))
            .get("warnings")
            .is_none()
    );

    let relation = json!({ "from": "Garden", "to": "Shed", "relationType": "is behind" });
    assert_warns(
        client,
        "create_relations",
        &json!({ "relations": [relation] }),
        "Shed",
    );
    for tool in ["open_nodes", "explain_memories"] {
        assert_warns(
            client,
            tool,
            &json!({ "names": ["Garden", "Pond"] }),
            "Pond",
        );
    }
    let recent = json!({ "since": "2020-01-01", "limit": 1 });
    assert_warns(client, "recent_memories", &recent, "1 more facts");
    assert_warns(
        client,
        "delete_entities",
        &json!({ "entityNames": [], "force": 1 }),
        "force",
    );

    let correction = json!({
        "entityName": "Garden", "contents": ["has three trees"], "replaces": ["has two trees"],
    });
    client.data("add_observations", &json!({ "observations": [correction] }));
    let outdated = json!({ "entityName": "Garden", "contents": ["has two trees"] });
    let outdated = json!({ "observations": [outdated] });
    assert_warns(client, "add_observations", &outdated, "was corrected to");
}

#[test]
fn every_output_schema_declares_warnings() {
    let directory = tempfile::tempdir().unwrap();
    let tools = open(&directory.path().join("store")).ask("tools/list", &json!({}));
    for tool in tools["tools"].as_array().unwrap() {
        let schema = &tool["outputSchema"]["properties"]["warnings"];
        assert_eq!(schema["items"]["type"], "string", "{}", tool["name"]);
    }
}

#[test]
fn a_failed_call_names_the_arguments_that_it_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let mut client = open(&directory.path().join("store"));
    let result = client.call("search_nodes", &json!({ "question": "tea" }));
    assert_eq!(result["isError"], true);
    assert!(
        result["content"][1]["text"]
            .as_str()
            .unwrap()
            .ends_with("question"),
        "{result}"
    );
}

#[test]
#[ignore = "slow"]
fn large_results_fit_the_limits_of_clients() {
    let directory = tempfile::tempdir().unwrap();
    let client = &mut open(&directory.path().join("store"));
    // JSON escapes make each of these six times as long.
    let escaped: Vec<String> = (0..60)
        .map(|n| format!("{n} {}", "\u{1}".repeat(300)))
        .collect();
    create(client, "Escapes", &escaped);
    create(client, "Essay", &["word ".repeat(12_000)]);
    let relations: Vec<Value> = (0..200)
        .map(|n| json!({ "from": "Essay", "to": "Escapes", "relationType": format!("{n:0>200}") }))
        .collect();
    client.data("create_relations", &json!({ "relations": relations }));

    let both = json!({ "names": ["Escapes", "Essay"] });
    assert_warns(client, "read_graph", &json!({}), "more relations");
    assert_warns(client, "open_nodes", &both, "more relations");
    assert_warns(
        client,
        "search_nodes",
        &json!({ "query": "Escapes" }),
        "more relations",
    );
    assert_warns(client, "explain_memories", &both, "more facts");
    assert_warns(
        client,
        "explain_memories",
        &json!({ "names": ["Essay"] }),
        "was truncated",
    );
    assert_warns(
        client,
        "recent_memories",
        &json!({ "since": "2020-01-01" }),
        "more facts",
    );

    let unknown: Vec<String> = (0..300).map(|n| format!("{n:0>200}")).collect();
    assert_warns(
        client,
        "open_nodes",
        &json!({ "names": unknown }),
        "more warnings",
    );

    let all = client.data("read_graph", &json!({ "limit": 2 }));
    assert_eq!(all["entities"][0]["observations"], json!(escaped));
}

#[test]
fn an_entity_within_the_limit_is_returned_in_full() {
    let directory = tempfile::tempdir().unwrap();
    let client = &mut open(&directory.path().join("store"));
    let essay = ["a".repeat(30_000)];
    create(client, "Essay", &essay);

    let opened = client.data("open_nodes", &json!({ "names": ["Essay"] }));
    assert_eq!(opened["entities"][0]["observations"], json!(essay));
}
