//! Tests of which memory a write goes to.

use std::fs;
use std::path::Path;
use std::process::Output;

use serde_json::{Value, json};

use super::{
    assistant, bound_directory, checked, damage_shared_memory, dump, entity, in_memory, refusal,
    remember,
};
use crate::assistants::mcp::client::Client;
use crate::shared::team::Team;
use crate::{consilience, json as parse, ok};

pub fn assistant_in(directory: &Path, team: &Team) -> Client {
    Client::start(consilience(&team.anna).current_dir(directory).arg("mcp"))
}

pub fn run_in(directory: &Path, team: &Team, args: &[&str]) -> Output {
    let mut command = consilience(&team.anna);
    command.current_dir(directory).args(args).output().unwrap()
}

#[test]
#[ignore = "slow"]
fn writes_are_personal_unless_the_call_names_a_shared_memory() {
    let team = Team::new();
    let mut client = assistant(&team.anna);
    let data = checked(
        &mut client,
        "create_entities",
        &entity("Shop", "PRIVATE deploys are slow"),
    );
    assert_eq!(
        (&data["memory"], &data["notice"]),
        (&Value::Null, &Value::Null)
    );

    let shop = json!({ "name": "shop", "entityType": "", "observations": ["Deploys are slow"] });
    let data = checked(
        &mut client,
        "create_entities",
        &json!({ "entities": [shop], "memory": "Team" }),
    );
    assert_eq!(data["memory"], "team");
    assert!(
        data["notice"]
            .as_str()
            .unwrap()
            .contains("shared memory \"team\"")
    );
    assert_eq!(data["similar"], Value::Null);
    client.close();
    team.sync();

    let shared = dump(&team.bob, "team");
    assert!(
        shared.contains("Deploys are slow") && shared.contains("test@"),
        "{shared}"
    );
    for private in ["PRIVATE", "project", "Shop"] {
        assert!(!shared.contains(private), "{private}: {shared}");
    }
}

#[test]
fn each_client_cites_its_own_session_in_a_shared_memory() {
    let team = Team::new();
    let mut clients = ["first", "second"]
        .map(|name| Client::start_stateless(consilience(&team.anna).arg("mcp"), name));
    for client in &mut clients {
        client.data(
            "create_entities",
            &in_memory("team", entity("Shop", "Sells tea")),
        );
    }
    let data = clients[0].data("explain_memories", &json!({ "names": ["Shop"] }));
    let sources = data["facts"][0]["sources"].as_array().unwrap().iter();
    let names = sources.map(|source| source.as_str().unwrap().split('@').next().unwrap());
    assert_eq!(names.collect::<Vec<_>>(), ["first", "second"]);
}

#[test]
fn a_bound_directory_takes_new_facts_unless_the_call_names_the_personal_memory() {
    let team = Team::new();
    remember(&team.anna, "team", "Redis", "Runs on port 6379");
    let mut client = assistant_in(&bound_directory(&team), &team);
    assert_eq!(client.data("list_memories", &json!({}))["writesTo"], "team");

    let addition = json!({ "entityName": "Shop", "contents": ["Sells green tea"] });
    let relation = json!({ "from": "Shop", "to": "Redis", "relationType": "uses" });
    for (tool, arguments) in [
        ("create_entities", entity("Shop", "Sells tea")),
        ("add_observations", json!({ "observations": [addition] })),
        ("create_relations", json!({ "relations": [relation] })),
    ] {
        assert_eq!(checked(&mut client, tool, &arguments)["memory"], "team");
    }

    let mut private = entity("User", "PRIVATE");
    client.data("create_entities", &in_memory("personal", private.clone()));
    private["entities"][0]["memory"] = "personal".into();
    let message = refusal(&mut client, "create_entities", &private);
    assert!(message.contains("unknown fields"), "{message}");
    let message = refusal(&mut client, "create_entities", &in_memory("team", private));
    assert!(message.contains("not of an item"), "{message}");

    let [personal, shared] = ["personal", "team"].map(|name| dump(&team.anna, name));
    assert!(personal.contains("PRIVATE") && !personal.contains("Shop"));
    assert!(shared.contains("green tea") && !shared.contains("PRIVATE"));
}

#[test]
fn a_write_never_falls_back_to_another_memory() {
    let team = Team::new();
    remember(&team.anna, "personal", "User", "Likes coffee");
    let directory = bound_directory(&team);
    damage_shared_memory(&team.anna);

    let mut client = assistant_in(&directory, &team);
    let message = refusal(&mut client, "create_entities", &entity("Shop", "Sells tea"));
    assert!(message.contains("shared memory \"team\""), "{message}");
    assert!(
        !run_in(
            &directory,
            &team,
            &["remember", "--about", "Shop", "Sells tea"]
        )
        .status
        .success()
    );

    fs::write(team.anna.join("shared/bindings.json"), "{").unwrap();
    let message = refusal(&mut client, "create_entities", &entity("Shop", "Sells tea"));
    assert!(message.contains("cannot tell which memory"), "{message}");
    assert!(!dump(&team.anna, "personal").contains("Sells tea"));
}

#[test]
fn deleting_and_restoring_stay_personal_in_a_bound_directory_and_report_shared_matches() {
    let team = Team::new();
    let mut client = assistant_in(&bound_directory(&team), &team);
    let relations =
        json!({ "relations": [{ "from": "Shop", "to": "Redis", "relationType": "uses" }] });
    for memory in ["personal", "team"] {
        client.data(
            "create_entities",
            &in_memory(memory, entity("Shop", "Sells tea")),
        );
        client.data("create_relations", &in_memory(memory, relations.clone()));
    }
    let graph =
        |client: &mut Client, memory| client.data("read_graph", &json!({ "memory": memory }));
    let names_team = |data: &Value| {
        data["warnings"]
            .to_string()
            .contains(r#"memory \"team\" has matches"#)
    };
    let shared = graph(&mut client, "team");

    let entities = json!({ "entityNames": ["Shop"] });
    let facts = json!({ "deletions": [{ "entityName": "Shop", "observations": ["Sells tea"] }] });
    for (tool, arguments) in [
        ("delete_relations", &relations),
        ("delete_observations", &facts),
        ("delete_entities", &entities),
    ] {
        let data = checked(&mut client, tool, arguments);
        assert!(
            data["success"] == true && names_team(&data),
            "{tool}: {data}"
        );
    }
    assert_eq!(graph(&mut client, "personal")["entities"], json!([]));
    assert_eq!(graph(&mut client, "team"), shared);

    let data = checked(&mut client, "delete_entities", &in_memory("team", entities));
    assert_eq!(data["memory"], "team");
    let query = json!({ "query": "Sells tea" });
    for tool in ["deleted_memories", "restore_memories"] {
        let data = checked(&mut client, tool, &query);
        assert!(
            data["facts"][0]["memory"] == "personal" && names_team(&data),
            "{data}"
        );
    }
    assert_eq!(graph(&mut client, "team")["entities"], json!([]));

    let message = refusal(&mut client, "restore_memories", &query);
    assert!(message.contains("\"team\" has matches"), "{message}");
    checked(&mut client, "restore_memories", &in_memory("team", query));
    assert_eq!(graph(&mut client, "team")["entities"], shared["entities"]);
}

#[test]
#[ignore = "slow"]
fn a_fact_or_entity_in_another_memory_is_located_and_left_alone() {
    let team = Team::new();
    remember(&team.anna, "personal", "Shop", "Is my favourite");
    remember(&team.anna, "personal", "Diary", "Is blue");
    remember(&team.anna, "team", "Shop", "Uses PostgreSQL 14");
    let before = ["personal", "team"].map(|name| dump(&team.anna, name));
    let mut client = assistant(&team.anna);

    let correction = json!({ "observations": [{
        "entityName": "Shop", "contents": ["Uses PostgreSQL 17"], "replaces": ["Uses PostgreSQL 14"],
    }] });
    let message = refusal(&mut client, "add_observations", &correction);
    assert!(
        message.contains("to replace is in the memory \"team\""),
        "{message}"
    );
    let addition = json!({ "observations": [{ "entityName": "Diary", "contents": ["Is full"] }] });
    let message = refusal(
        &mut client,
        "add_observations",
        &in_memory("team", addition),
    );
    assert!(
        message.contains("entity is in the memory \"personal\""),
        "{message}"
    );
    assert_eq!(
        ["personal", "team"].map(|name| dump(&team.anna, name)),
        before
    );

    let mut vague = in_memory("team", correction.clone());
    vague["observations"][0]["replaces"] = json!(["PostgreSQL"]);
    let message = refusal(&mut client, "add_observations", &vague);
    assert!(
        message.contains("PostgreSQL 14") && message.contains("It is data"),
        "{message}"
    );

    client.data("add_observations", &in_memory("team", correction));
    assert!(dump(&team.anna, "team").contains("PostgreSQL 17"));
}

#[test]
#[ignore = "slow"]
fn remember_follows_the_binding_and_names_a_shared_destination() {
    let team = Team::new();
    let directory = bound_directory(&team);
    let stdout = |args: &[&str]| {
        let output = run_in(&directory, &team, args);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    let line = stdout(&["remember", "--about", "Shop", "Sells tea"]);
    assert_eq!(
        line,
        "remembered in the shared memory team about Shop: Sells tea\n"
    );
    assert_eq!(
        parse(&stdout(&[
            "remember", "--json", "--about", "Shop", "Is bound"
        ]))["memory"],
        "team"
    );
    let row = ok(
        &team.anna,
        &["remember", "--memory", "team", "--json", "Is named"],
    );
    assert_eq!(parse(&row)["memory"], "team");

    for option in [["--memory", "personal"], ["--space", "diary"]] {
        let row = stdout(&[
            "remember", "--json", "--about", "Shop", option[0], option[1], "PRIVATE",
        ]);
        assert_eq!(parse(&row).get("memory"), None);
    }
    stdout(&["remember", "PRIVATE and about the user"]);
    ok(
        &team.anna,
        &["remember", "--about", "Shop", "PRIVATE and elsewhere"],
    );
    let shared = dump(&team.anna, "team");
    assert!(
        shared.contains("Sells tea") && !shared.contains("PRIVATE"),
        "{shared}"
    );
}

#[test]
fn an_assistant_with_a_local_space_ignores_the_binding() {
    let team = Team::new();
    let mut command = consilience(&team.anna);
    command.current_dir(bound_directory(&team));
    let mut client = Client::start(command.args(["--space", ".private", "mcp"]));
    client.data("create_entities", &entity("Shop", "PRIVATE"));
    assert!(ok(&team.anna, &["--space", ".private", "dump"]).contains("PRIVATE"));
    assert!(!dump(&team.anna, "team").contains("PRIVATE"));
}
