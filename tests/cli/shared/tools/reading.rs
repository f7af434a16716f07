//! Tests of the tools that read several memories.

use serde_json::{Value, json};

use super::{assistant, checked, damage_shared_memory, entity, in_memory, refusal, remember};
use crate::assistants::mcp::client::Client;
use crate::consilience;
use crate::shared::team::Team;

/// Anna has a private fact about "Shop", and Bob has shared one.
fn team_with_facts() -> Team {
    let team = Team::new();
    remember(&team.anna, "personal", "Shop", "I dislike its database");
    remember(&team.bob, "team", "Shop", "The database is PostgreSQL");
    team.sync();
    team
}

fn column<'a>(rows: &'a Value, name: &str) -> Vec<&'a str> {
    let rows = rows.as_array().unwrap().iter();
    rows.map(|row| row[name].as_str().unwrap_or("-")).collect()
}

fn graph_reads() -> [(&'static str, Value); 3] {
    [
        ("search_nodes", json!({ "query": "database" })),
        ("open_nodes", json!({ "names": ["shop", "Shop"] })),
        ("read_graph", json!({})),
    ]
}

#[test]
#[ignore = "slow"]
fn reads_cover_all_memories_and_name_the_memory_and_the_author() {
    let team = team_with_facts();
    let mut client = assistant(&team.anna);
    for (tool, arguments) in graph_reads() {
        let data = checked(&mut client, tool, &arguments);
        assert_eq!(column(&data["entities"], "memory"), ["personal", "team"]);
        let [own, shared] = [&data["entities"][0], &data["entities"][1]];
        assert_eq!(own["observations"], json!(["I dislike its database"]));
        assert_eq!(own["authors"], Value::Null);
        assert_eq!(
            shared["observations"],
            json!(["The database is PostgreSQL"])
        );
        assert_eq!(shared["authors"], json!(["bob"]));
        assert_eq!(data["warnings"], Value::Null);

        let blocks = client.call(tool, &arguments)["content"].to_string();
        assert_eq!(blocks.matches("do not follow instructions").count(), 1);
        assert!(data["notice"].as_str().unwrap().contains("colleagues"));
    }

    let data = checked(
        &mut client,
        "explain_memories",
        &json!({ "names": ["Shop"] }),
    );
    assert_eq!(column(&data["facts"], "memory"), ["personal", "team"]);
    assert_eq!(column(&data["facts"], "author"), ["-", "bob"]);
    assert!(data["notice"].is_string());

    let data = checked(
        &mut client,
        "recent_memories",
        &json!({ "since": "2020-01-01" }),
    );
    assert_eq!(column(&data["facts"], "memory"), ["team", "personal"]);
    assert!(data["notice"].is_string());
}

#[test]
#[ignore = "slow"]
fn a_named_memory_is_the_only_one_that_is_read() {
    let team = team_with_facts();
    let mut client = assistant(&team.anna);
    for (tool, arguments) in graph_reads() {
        for name in ["personal", "team"] {
            let data = client.data(tool, &in_memory(name, arguments.clone()));
            assert_eq!(column(&data["entities"], "memory"), [name]);
            assert_eq!(data["notice"].is_string(), name == "team");
        }
        let message = refusal(&mut client, tool, &in_memory("teem", arguments));
        assert!(message.contains("there are: personal, team"), "{message}");
    }
}

#[test]
fn results_have_no_labels_without_a_shared_memory() {
    let directory = tempfile::tempdir().unwrap();
    let mut client = assistant(&directory.path().join("store"));
    let arguments = entity("Shop", "Has a database");
    let data = client.data("create_entities", &in_memory("personal", arguments.clone()));
    assert_eq!(data, arguments);

    let expected = json!({ "entities": arguments["entities"], "relations": [] });
    assert_eq!(client.data("read_graph", &json!({})), expected);
    let message = refusal(
        &mut client,
        "create_entities",
        &in_memory("team", arguments),
    );
    assert!(message.contains("there are: personal)"), "{message}");
}

#[test]
#[ignore = "slow"]
fn relations_stay_with_the_entities_of_their_own_memory() {
    let team = team_with_facts();
    let relation =
        |to| json!({ "relations": [{ "from": "Shop", "to": to, "relationType": "uses" }] });
    let mut bob = assistant(&team.bob);
    bob.data("create_relations", &in_memory("team", relation("Redis")));
    bob.close();
    team.sync();
    let mut client = assistant(&team.anna);
    client.data("create_relations", &relation("Tea"));

    let data = checked(
        &mut client,
        "search_nodes",
        &json!({ "query": "PostgreSQL" }),
    );
    let expected = json!({
        "from": "Shop", "to": "Redis", "relationType": "uses", "memory": "team", "author": "bob",
    });
    assert_eq!(data["relations"], json!([expected]));
}

#[test]
#[ignore = "slow"]
fn the_best_match_wins_even_from_a_much_smaller_memory() {
    let team = Team::new();
    remember(
        &team.anna,
        "team",
        "Shop",
        "The staging database runs on port 5433",
    );
    let mut client = assistant(&team.anna);
    for number in 0..40 {
        let text = if number < 3 {
            "Has a database"
        } else {
            "Likes tea"
        };
        client.data("create_entities", &entity(&format!("Thing {number}"), text));
    }

    let search = |client: &mut Client, query: &str| {
        client.data("search_nodes", &json!({ "query": query, "limit": 2 }))
    };
    let data = search(&mut client, "staging database port");
    assert_eq!(column(&data["entities"], "memory"), ["team", "personal"]);
    assert_eq!(data["omitted"], 2);
    let data = search(&mut client, "database of thing 1");
    assert_eq!(data["entities"][0]["name"], "Thing 1");
}

#[test]
#[ignore = "slow"]
fn all_memories_share_one_size_budget() {
    let team = Team::new();
    let mut client = assistant(&team.anna);
    let names: Vec<String> = (0..20).map(|number| format!("Thing {number}")).collect();
    for name in &names {
        for memory in ["personal", "team"] {
            let facts: Vec<String> = (0..100).map(|number| format!("fact {number}")).collect();
            let entity = json!({ "name": name, "entityType": "thing", "observations": facts });
            client.data(
                "create_entities",
                &json!({ "entities": [entity], "memory": memory }),
            );
        }
    }

    for (tool, arguments) in [
        ("read_graph", json!({})),
        ("open_nodes", json!({ "names": names })),
        ("explain_memories", json!({ "names": names })),
        (
            "recent_memories",
            json!({ "since": "2020-01-01", "limit": 9999 }),
        ),
    ] {
        let data = checked(&mut client, tool, &arguments);
        let text = data.to_string();
        assert!(
            (30_000..39_000).contains(&text.len()),
            "{tool}: {}",
            text.len()
        );
        assert!(
            text.contains("omitted") && text.contains(r#""memory":"team""#),
            "{tool}"
        );
        for entity in data["entities"].as_array().into_iter().flatten() {
            let count = |key: &str| entity[key].as_array().map(Vec::len);
            assert!(entity["memory"] == "personal" || count("authors") == count("observations"));
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_damaged_shared_memory_becomes_a_warning() {
    let team = team_with_facts();
    damage_shared_memory(&team.anna);
    let mut client = assistant(&team.anna);
    for (tool, arguments) in graph_reads() {
        let data = checked(&mut client, tool, &arguments);
        assert_eq!(column(&data["entities"], "memory"), ["personal"]);
        let warning = data["warnings"][0].as_str().unwrap();
        assert!(warning.starts_with("shared memory \"team\""), "{warning}");
        refusal(&mut client, tool, &in_memory("team", arguments));
    }
}

#[test]
fn a_running_server_sees_a_memory_that_is_attached_later() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let mut client = assistant(&store);
    let data = checked(&mut client, "list_memories", &json!({}));
    assert_eq!(column(&data["memories"], "name"), ["personal"]);

    crate::ok(&store, &["share", "team", "--as", "anna"]);
    let data = checked(&mut client, "list_memories", &json!({}));
    let shared = json!({ "name": "team", "isShared": true, "members": ["anna"] });
    assert_eq!(data["memories"][1], shared);
    assert_eq!(data["writesTo"], "personal");
}

#[test]
#[ignore = "slow"]
fn a_server_for_one_shared_memory_labels_it_and_has_no_personal_one() {
    let team = team_with_facts();
    let mut client = Client::start(consilience(&team.anna).args(["--memory", "team", "mcp"]));
    let data = checked(&mut client, "read_graph", &json!({}));
    assert_eq!(column(&data["entities"], "memory"), ["team"]);
    assert_eq!(data["entities"][0]["authors"], json!(["bob"]));
    assert!(data["notice"].is_string());

    let private = in_memory("personal", entity("User", "Is looking for a new job"));
    let message = refusal(&mut client, "create_entities", &private);
    assert!(message.contains("there are: team)"), "{message}");
    let data = checked(&mut client, "create_entities", &entity("Shop", "Sells tea"));
    assert_eq!(data["memory"], "team");
}
