//! Tests that a shared memory refuses secrets.

use std::fs;

use consilience::{Observation, Store};
use serde_json::json;

use super::{assistant, dump, entity, in_memory, refusal, remember};
use crate::assistants::mcp::client::Client;
use crate::shared::team::Team;
use crate::{consilience, fails, ok};

fn token() -> String {
    format!("ghp_{}", "Ab3x".repeat(9))
}

fn assert_refused(message: &str) {
    assert!(message.contains("does not accept secrets"), "{message}");
    assert!(!message.contains("Ab3x"), "{message}");
}

#[test]
#[ignore = "slow"]
fn every_tool_refuses_a_secret_and_stores_nothing_of_the_call() {
    let team = Team::new();
    let token = token();
    remember(&team.anna, "team", "Shop", "Sells tea");
    let before = dump(&team.anna, "team");

    let entities = |name: &str, kind: &str, text: &str| {
        let harmless = json!({ "name": "Wiki", "entityType": "site", "observations": ["Is old"] });
        let entity = json!({ "name": name, "entityType": kind, "observations": [text] });
        ("create_entities", json!({ "entities": [harmless, entity] }))
    };
    let relations = |from: &str, kind: &str, to: &str| {
        let harmless = json!({ "from": "Shop", "to": "Wiki", "relationType": "has" });
        let relation = json!({ "from": from, "to": to, "relationType": kind });
        (
            "create_relations",
            json!({ "relations": [harmless, relation] }),
        )
    };
    let additions = |name: &str, text: &str, replaces: &[&str]| {
        let harmless = json!({ "entityName": "Shop", "contents": ["Is open"] });
        let addition = json!({ "entityName": name, "contents": [text], "replaces": replaces });
        (
            "add_observations",
            json!({ "observations": [harmless, addition] }),
        )
    };
    let calls = [
        entities(&token, "key", "Is new"),
        entities("CI", &token, "Is new"),
        entities("CI", "tool", &token),
        entities("Router password", "note", "Ab3xAb3x9"),
        entities("CI", "tool", &format!("consilience2{}", "Ab3x".repeat(20))),
        relations(&token, "opens", "CI"),
        relations("CI", &token, "Shop"),
        relations("CI", "uses", &token),
        additions("Shop", &token, &[]),
        additions("Shop", &token, &["Sells tea"]),
        additions(&token, "Is new", &[]),
    ];

    let only_team = Client::start(consilience(&team.anna).args(["--memory", "team", "mcp"]));
    for mut client in [only_team, assistant(&team.anna)] {
        for (tool, arguments) in &calls {
            assert_refused(&refusal(
                &mut client,
                tool,
                &in_memory("team", arguments.clone()),
            ));
        }
    }
    assert_eq!(dump(&team.anna, "team"), before);
}

#[test]
fn the_personal_memory_stores_a_secret_that_cannot_be_copied_to_a_shared_one() {
    let team = Team::new();
    let text = format!("Deploys with {}", token());
    let mut client = assistant(&team.anna);
    let data = client.data("create_entities", &entity("CI", &text));
    assert!(data["warnings"].to_string().contains("a GitHub token"));
    client.data("create_entities", &entity("CI", "Is slow"));
    let before = ["personal", "team"].map(|name| dump(&team.anna, name));

    let facts = json!([{ "entityName": "CI", "observations": ["Is slow", text] }]);
    let arguments = json!({ "facts": facts, "to": "team", "move": true });
    assert_refused(&refusal(&mut client, "share_memories", &arguments));
    let copy = ["copy", "deploys", "--to", "team", "--move", "--yes"];
    assert_refused(&fails(&team.anna, 1, &copy));
    assert_eq!(
        ["personal", "team"].map(|name| dump(&team.anna, name)),
        before
    );
}

#[test]
#[ignore = "slow"]
fn commands_refuse_a_secret_and_store_nothing() {
    let team = Team::new();
    let token = token();
    remember(&team.anna, "team", "Shop", "Sells tea");
    let before = dump(&team.anna, "team");

    let notes = team.directory.path().join("notes.md");
    fs::write(
        &notes,
        format!("# CI\n\n- Is slow\n- Deploys with {token}\n"),
    )
    .unwrap();
    // An import writes its relations after its entities.
    let graph = team.directory.path().join("memory.jsonl");
    let entity = json!({ "type": "entity", "name": "CI", "entityType": "tool", "observations": ["Is slow"] });
    let relation = json!({ "type": "relation", "from": "CI", "to": token, "relationType": "uses" });
    fs::write(&graph, format!("{entity}\n{relation}")).unwrap();

    for command in [
        &["remember", "Uses", &token][..],
        &["correct", "Sells tea", &token],
        &["mcp", "--yes", "--import", graph.to_str().unwrap()],
    ] {
        let args = [&["--memory", "team"], command].concat();
        assert_refused(&fails(&team.anna, 1, &args));
    }
    assert_eq!(dump(&team.anna, "team"), before);

    let import = ["mcp", "--yes", "--import", notes.to_str().unwrap()];
    ok(&team.anna, &[&["--memory", "team"], &import[..]].concat());
    let after = dump(&team.anna, "team");
    assert!(after.contains("Is slow") && !after.contains(&token));
}

#[test]
fn a_secret_that_another_program_wrote_can_be_corrected_or_deleted_but_not_restored() {
    let team = Team::new();
    let text = format!("Deploys with {}", token());
    let status = crate::json(&ok(&team.anna, &["status", "--json"]));
    let store = Store::open(status["shared_memories"][0]["store"].as_str().unwrap()).unwrap();
    for id in ["first", "second"] {
        let observation = Observation::new(id).text(&text);
        store
            .space("default")
            .unwrap()
            .observe(observation)
            .unwrap();
    }
    drop(store);
    let mut client = assistant(&team.anna);
    let correction =
        json!({ "entityName": "first", "contents": ["Deploys by hand"], "replaces": [text] });
    client.data(
        "add_observations",
        &json!({ "observations": [correction], "memory": "team" }),
    );
    client.data(
        "delete_entities",
        &json!({ "entityNames": ["second"], "memory": "team" }),
    );

    let restore = json!({ "query": "second", "memory": "team" });
    assert_refused(&refusal(&mut client, "restore_memories", &restore));
    let graph = client.data("read_graph", &json!({})).to_string();
    assert!(
        graph.contains("by hand") && !graph.contains("Ab3x"),
        "{graph}"
    );
}
