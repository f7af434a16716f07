//! Tests that the command line, hooks, the MCP tools and the web UI show the same facts.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use consilience::{Observation, Store};
use consilience_memory::{Hook, Pins, Searcher};
use serde_json::{Value, json};

use super::{assistant, checked, entity, remember};
use crate::monitoring::{ANY_PORT, get};
use crate::{Served, consilience, fails, json as parse, ok, run};

const MARK: &str = "shared copy was corrected";

fn hook(store: &Path, input: &Value) -> String {
    let mut command = consilience(store);
    command.arg("recall").stdin(Stdio::piped());
    let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
    write!(process.stdin.take().unwrap(), "{input}").unwrap();
    String::from_utf8(process.wait_with_output().unwrap().stdout).unwrap()
}

fn page(served: &Served, name: &str, fields: &[(&str, &str)]) -> Value {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let path = format!("/{name}.json?{}", query.extend_pairs(fields).finish());
    parse(&get(served, &path).1)
}

fn id(number: usize) -> String {
    format!("observation-{number:024x}")
}

/// A pattern about "Shop" without a text, which was stated on a day in March.
fn stated(number: usize, source: &str, day: u8) -> Observation {
    let episode = format!("{source}/2024-03-{day:02}T15:00:00.000000Z");
    Observation::new(id(number))
        .label("Shop")
        .episodes([episode])
}

#[test]
fn duplicates_are_one_fact_and_a_textless_pattern_is_none() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let store = Store::open(&path).unwrap();
    let space = store.space("default").unwrap();
    let newer = stated(1, "cursor", 2).text("Sells tea");
    let older = stated(2, "claude", 1).text("Sells tea");
    space
        .observe_all([newer, older, stated(3, "codex", 3)])
        .unwrap();
    Pins::set(&store, &space, &space.get(id(1)).unwrap().unwrap(), true).unwrap();
    store.close();

    let row = parse(&ok(&path, &["search", "shop", "--json"]));
    assert_eq!(row["pattern"], id(2));
    assert_eq!(row["episode_count"], 2);
    assert_eq!(ok(&path, &["ls", "--json"]).lines().count(), 3);
    for (prompt, heading) in [("", "Pinned"), ("tea", "Saved")] {
        let text = hook(&path, &json!({ "prompt": prompt }));
        assert!(text.starts_with(heading), "{text}");
        assert_eq!(text.lines().count(), 2, "{text}");
    }

    let mut client = assistant(&path);
    let found = &client.data("search_nodes", &json!({ "query": "shop" }))["entities"][0];
    assert_eq!(found["observations"], json!(["Sells tea"]));
    assert_eq!(found["omittedObservations"], Value::Null);
    client.close();

    let served = Served::start(&path, &ANY_PORT);
    for (field, number) in [
        (("query", ""), 2),
        (("query", "shop"), 2),
        (("source", "cursor"), 1),
    ] {
        let rows = &page(&served, "memories", &[field])["memories"];
        assert_eq!(rows[0]["pattern"], id(number), "{field:?}");
        assert_eq!(rows[1], Value::Null, "{field:?}");
    }
    let details = page(
        &served,
        "memory",
        &[("space", "default"), ("pattern", &id(2))],
    );
    assert_eq!(details["is_pinned"], true);
}

#[test]
fn duplicates_do_not_displace_other_facts() {
    let space = Store::in_memory().unwrap().space("default").unwrap();
    let duplicates = (0..120).map(|number| stated(number, "a", 1).text("Sells tea"));
    let other = stated(120, "a", 1).text("Imports tea");
    space.observe_all(duplicates.chain([other])).unwrap();

    let results = Searcher::new(space.clone()).search("tea", 2, None).unwrap();
    assert_eq!(results.len(), 2);
    for prompt in ["", "tea"] {
        let text = Hook::for_prompt(prompt)
            .recall(std::slice::from_ref(&space), None)
            .unwrap();
        assert_eq!(text.lines().count(), 3, "{text}");
    }
}

#[test]
fn a_fact_whose_shared_copy_was_corrected_is_marked_and_stays() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    remember(&store, "personal", "Shop", "Uses MySQL");
    ok(&store, &["share", "team", "--as", "anna"]);
    remember(&store, "team", "SHOP", "Sells tea");
    ok(&store, &["copy", "MySQL", "--to", "team", "--yes"]);
    let prompt = json!({ "prompt": "MySQL" });
    let before = hook(&store, &prompt);
    assert!(!before.contains(MARK), "{before}");

    ok(
        &store,
        &["--memory", "team", "correct", "Uses MySQL", "Uses Redis"],
    );
    let line = format!("{} [{MARK}]", before.lines().nth(1).unwrap());
    assert_eq!(hook(&store, &prompt).lines().nth(1), Some(&*line));
    assert_eq!(ok(&store, &["search", "shop"]).matches(MARK).count(), 1);

    let mut client = assistant(&store);
    let found = checked(&mut client, "search_nodes", &json!({ "query": "MySQL" }));
    assert!(found["warnings"].to_string().contains(MARK), "{found}");
    let recent = checked(
        &mut client,
        "recent_memories",
        &json!({ "since": "2024-01-01" }),
    );
    assert_eq!(recent.to_string().matches("hasCorrectedCopy").count(), 1);
    client.close();

    let served = Served::start(&store, &ANY_PORT);
    let list = page(&served, "memories", &[("query", "MySQL")]);
    assert_eq!(list["memories"][0]["has_corrected_copy"], true);
}

#[test]
fn the_preview_follows_bindings_and_mcp_configuration_like_the_hook() {
    let folder = tempfile::tempdir().unwrap();
    let [store, project] = ["store", "bakery"].map(|name| folder.path().join(name));
    std::fs::create_dir_all(project.join(".git")).unwrap();
    let entry = json!({ "command": "consilience", "args": ["mcp", "--space", "work"] });
    let configuration = json!({ "mcpServers": { "memory": entry } });
    std::fs::write(project.join(".mcp.json"), configuration.to_string()).unwrap();
    let project = project.to_str().unwrap();
    ok(&store, &["--space", "work", "remember", "Bakes rye"]);
    ok(&store, &["share", "team", "--as", "anna"]);
    ok(&store, &["share", "team", "--bind", project]);
    remember(&store, "team", "Oven", "Burns wood");

    let text = hook(&store, &json!({ "cwd": project }));
    assert!(text.contains("rye") && text.contains("wood"), "{text}");
    let served = Served::start(&store, &ANY_PORT);
    for name in [project, "Bakery"] {
        assert_eq!(page(&served, "preview", &[("project", name)])["text"], text);
    }
}

#[test]
fn a_command_names_the_other_personal_spaces_that_match() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    remember(&store, "personal", "Ben", "Likes tea");
    ok(&store, &["--space", "home", "remember", "Has a cat"]);
    let row = parse(&ok(
        &store,
        &["--space", "work", "remember", "--json", "Reports to Ben"],
    ));
    let id = row["pattern"].as_str().unwrap();

    let said = run(&store, &["remove", "--about", "Ben", "--yes"]).stderr;
    let said = String::from_utf8(said).unwrap();
    assert!(said.contains("--space work remove --about Ben"), "{said}");
    assert_eq!(said.matches("has matches").count(), 1, "{said}");
    let said = fails(&store, 1, &["remove", id]);
    assert!(
        said.contains(&format!("--space work remove {id}")),
        "{said}"
    );
    ok(&store, &["--space", "work", "remove", id]);
}

#[test]
fn an_old_fact_of_a_large_entity_is_named_as_similar() {
    let folder = tempfile::tempdir().unwrap();
    let mut client = assistant(&folder.path().join("store"));
    let mut request = entity("Shop", "The database is MySQL");
    client.data("create_entities", &request);
    request["entities"][0]["observations"] = (0..210).map(|n| format!("Item {n}")).collect();
    client.data("create_entities", &request);

    let added = client.data("create_entities", &entity("Shop", "The database is Redis"));
    assert_eq!(added["similar"][0]["existing"][0], "The database is MySQL");
    client.close();
}
