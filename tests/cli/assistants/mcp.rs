//! Tests that compare `consilience mcp` with the official memory server, and that use it from
//! several assistants at once.

pub mod client;
mod protocol;
mod results;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::spawn;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use self::client::Client;
use crate::seeds::seeds;
use crate::{consilience, json as parse, location_of, ok, until};

fn open(store: &Path) -> Client {
    Client::start(consilience(store).arg("mcp"))
}

/// A seeded pseudorandom number generator.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, count: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % count
    }

    fn pick<'a>(&mut self, from: &[&'a str]) -> &'a str {
        from[self.below(from.len())]
    }

    /// Picks up to three distinct items.
    fn sample<'a>(&mut self, from: &[&'a str]) -> Vec<&'a str> {
        let mut found: Vec<&str> = (0..self.below(4)).map(|_| self.pick(from)).collect();
        found.sort_unstable();
        found.dedup();
        found
    }
}

const NAMES: [&str; 6] = ["Anna", "Ben", "東京", "O'Neil \"Jr\"", "a/b\\c", "Ωmega ✨"];
const KINDS: [&str; 3] = ["person", "Stadt", "project"];
const TEXTS: [&str; 7] = [
    "Likes green tea",
    "likes GREEN tea",
    "lives in 東京",
    "has a \"quote\",\n a line\tand a tab",
    "Straße",
    "👩‍👩‍👧 family",
    " spaces around ",
];
const QUERIES: [&str; 7] = ["green", "TEA", "東", "anna", "\n", "nothing", ""];

/// Generates a random call that avoids the known differences listed in docs/assistants/README.md.
/// `entities` are the entities that currently exist.
fn random_call(random: &mut Random, entities: &[Value]) -> (&'static str, Value) {
    let exists = |name: &str| entities.iter().any(|entity| entity["name"] == name);
    let relation = |random: &mut Random| {
        let from = random.pick(&NAMES);
        let to = random.pick(&NAMES);
        json!({ "from": from, "to": to, "relationType": random.pick(&["knows", "lives in"]) })
    };
    let mut relations = vec![relation(random), relation(random)];
    relations.dedup();
    match random.below(11) {
        0..3 => {
            let entity = |name, random: &mut Random| json!({ "name": name, "entityType": random.pick(&KINDS), "observations": random.sample(&TEXTS) });
            let mut names = random.sample(&NAMES);
            names.retain(|name| !exists(name));
            let entities: Vec<Value> = names.into_iter().map(|name| entity(name, random)).collect();
            ("create_entities", json!({ "entities": entities }))
        }
        3 => ("create_relations", json!({ "relations": relations })),
        4..7 => {
            let one = |random: &mut Random| {
                let name = Some(random.pick(&NAMES)).filter(|name| exists(name));
                json!({ "entityName": name.unwrap_or("unknown"), "contents": random.sample(&TEXTS) })
            };
            let all: Vec<Value> = (0..random.below(3)).map(|_| one(random)).collect();
            ("add_observations", json!({ "observations": all }))
        }
        7 => {
            let mut names = random.sample(&NAMES);
            names.retain(|name| exists(name));
            ("delete_entities", json!({ "entityNames": names }))
        }
        8 => {
            let entity = entities.get(random.below(entities.len().max(1)));
            (
                "delete_observations",
                json!({ "deletions": entity.map(deletion).into_iter().collect::<Vec<_>>() }),
            )
        }
        9 => ("search_nodes", json!({ "query": random.pick(&QUERIES) })),
        _ => {
            let mut names = random.sample(&NAMES);
            names.retain(|name| exists(name));
            ("open_nodes", json!({ "names": names }))
        }
    }
}

/// Deletes the first observation of an entity.
fn deletion(entity: &Value) -> Value {
    let first = entity["observations"]
        .as_array()
        .unwrap()
        .iter()
        .take(1)
        .collect::<Vec<_>>();
    json!({ "entityName": entity["name"], "observations": first })
}

/// Normalizes a result by dropping its text formatting and notes. Our results are more compact and
/// carry extra information.
fn normalize(mut answer: Value) -> Value {
    let text = answer["content"][0]["text"].take();
    answer["content"][0]["text"] = serde_json::from_str(text.as_str().unwrap()).unwrap_or(text);
    answer["content"].as_array_mut().unwrap().truncate(1);
    if let Some(data) = answer
        .get_mut("structuredContent")
        .and_then(Value::as_object_mut)
    {
        data.remove("warnings");
        data.remove("similar");
    }
    answer
}

/// The names of the entities in a result.
fn names(answer: &Value) -> BTreeSet<String> {
    let entities = answer["structuredContent"]["entities"].as_array().unwrap();
    entities
        .iter()
        .map(|entity| entity["name"].to_string())
        .collect()
}

/// The official server.
fn official(folder: &Path) -> Command {
    let installed = location_of("the official memory server", "CONSILIENCE_MEMORY_SERVER");
    let mut command = Command::new("node");
    command
        .arg(installed)
        .env("MEMORY_FILE_PATH", folder.join("memory.jsonl"))
        .stderr(Stdio::null());
    command
}

#[test]
#[ignore = "needs the official memory server"]
fn the_same_calls_give_the_same_answers_as_the_official_server() {
    seeds(1, 1).for_each(compare_sequences);
}

/// Sends 50 sequences of calls to the same two servers, which forget everything after each.
fn compare_sequences(seed: u64) {
    let folder = tempfile::tempdir().unwrap();
    let mut theirs = Client::start(&mut official(folder.path()));
    let mut ours = open(&folder.path().join("store"));
    let first = seed.wrapping_sub(1).wrapping_mul(50);
    for sequence in 1..=50 {
        let mut random = Random(first.wrapping_add(sequence));
        let mut calls = Vec::new();
        let mut graph = json!({ "entities": [] });
        for _ in 0..20 {
            let (tool, arguments) = random_call(&mut random, graph["entities"].as_array().unwrap());
            calls.push(format!("{tool} {arguments}"));
            for (tool, arguments) in [(tool, arguments), ("read_graph", json!({}))] {
                let expected = normalize(theirs.call(tool, &arguments));
                let found = normalize(ours.call(tool, &arguments));
                // Our server also matches relations and inflected words, and ranks the entities by
                // relevance.
                let is_right = match tool {
                    "search_nodes" => names(&found).is_superset(&names(&expected)),
                    _ => found == expected,
                };
                let calls = calls.join("\n");
                assert!(
                    is_right,
                    "sequence {sequence}: {found}\ninstead of {expected}\nafter:\n{calls}"
                );
            }
            graph = ours.data("read_graph", &json!({}));
        }
        ours.forget_all();
        let _ = fs::remove_file(folder.path().join("memory.jsonl"));
    }
}

#[test]
#[ignore = "slow"]
fn assistants_on_one_machine_share_their_memory() {
    const CLIENTS: usize = 4;
    const CALLS: usize = 30;
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let mut first = open(&store);
    let entity = json!({ "name": "user", "entityType": "person", "observations": [] });
    first.data("create_entities", &json!({ "entities": [entity] }));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let mut client = open(&store);
            spawn(move || {
                for call in 0..CALLS {
                    let contents = [format!("{number}-{call}"), format!("all-{call}")];
                    let added = json!({ "entityName": "user", "contents": contents });
                    client.data("add_observations", &json!({ "observations": [added] }));
                }
                client
            })
        })
        .collect();
    // This process has the store open. The others must continue without losing a call.
    drop(first);
    let mut clients: Vec<Client> = clients
        .into_iter()
        .map(|client| client.join().unwrap())
        .collect();
    for client in &mut clients {
        let graph = client.data("read_graph", &json!({}));
        let observations = graph["entities"][0]["observations"].as_array().unwrap();
        assert_eq!(observations.len(), (CLIENTS + 1) * CALLS);
    }
    drop(clients);
    let found = ok(&store, &["search", "all-7"]);
    assert!(found.contains("user: all-7"), "{found}");
    // A fact that every assistant wrote lists each of them as a source.
    let found = ok(&store, &["search", "all-7", "--json"]);
    assert_eq!(
        parse(found.lines().next().unwrap())["episodes"]
            .as_array()
            .unwrap()
            .len(),
        CLIENTS
    );
}

#[test]
fn a_client_is_notified_of_changes_elsewhere() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let mut reader = open(&store);
    let mut writer = open(&store);
    let resource = json!({ "uri": "memory://knowledge-graph" });
    reader.ask("resources/subscribe", &resource);
    until("a notification arrives", || {
        let time = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap()
            .as_nanos();
        let entity = json!({ "name": format!("{time}"), "entityType": "time", "observations": [] });
        writer.data("create_entities", &json!({ "entities": [entity] }));
        reader.ask("ping", &json!({}));
        reader
            .notified
            .iter()
            .any(|one| one["method"] == "notifications/resources/updated")
    });
    let read = reader.ask("resources/read", &resource);
    assert_eq!(
        parse(read["contents"][0]["text"].as_str().unwrap()),
        writer.data("read_graph", &json!({}))
    );
}

/// Two machines that are never running at the same time.
#[test]
fn the_last_memories_before_exit_reach_a_shared_folder() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b, shared] = ["a", "b", "shared"].map(|name| folder.path().join(name));
    fs::create_dir(&shared).unwrap();
    let start = |store| Client::start(consilience(store).args(["mcp", "--exchange"]).arg(&shared));
    let entity = json!({ "name": "tea", "entityType": "drink", "observations": ["is green"] });
    let mut first = start(&a);
    first.data("create_entities", &json!({ "entities": [entity] }));
    first.close();
    // The second machine already has a fact and its own key.
    start(&b).close();
    let key = a.join("cluster.key");
    ok(
        &b,
        &[
            "exchange",
            shared.to_str().unwrap(),
            "--cluster-key",
            key.to_str().unwrap(),
        ],
    );
    let mut second = start(&b);
    assert_eq!(
        second.data("read_graph", &json!({}))["entities"],
        json!([entity])
    );
    assert!(
        !b.join("network.key").exists(),
        "nothing listens without a cluster"
    );
}

#[test]
fn memories_have_sources_and_dates() {
    let folder = tempfile::tempdir().unwrap();
    let mut client = open(&folder.path().join("store"));
    let entity =
        |name| json!({ "name": name, "entityType": "person", "observations": ["likes tea"] });
    client.data(
        "create_entities",
        &json!({ "entities": [entity("Anna"), entity("Ben")] }),
    );
    let facts = client.data("explain_memories", &json!({ "names": ["Anna", "unknown"] }));
    let [fact] = &facts["facts"].as_array().unwrap()[..] else {
        panic!("{facts}")
    };
    assert_eq!(
        (&fact["entity"], &fact["observation"]),
        (&json!("Anna"), &json!("likes tea"))
    );
    assert!(
        fact["sources"][0].as_str().unwrap().starts_with("test@"),
        "{fact}"
    );
    assert_eq!(
        fact["firstSaid"].as_str().unwrap()[..10],
        fact["lastConfirmed"].as_str().unwrap()[..10]
    );
    let count = |client: &mut Client, since| {
        let found = client.data("recent_memories", &json!({ "since": since }));
        found["facts"].as_array().unwrap().len()
    };
    assert_eq!(
        (
            count(&mut client, "today"),
            count(&mut client, "2100-01-01")
        ),
        (2, 0)
    );
    let limited = client.data("read_graph", &json!({ "limit": 1 }));
    assert_eq!(
        (&limited["entities"][0]["name"], &limited["omitted"]),
        (&json!("Ben"), &json!(1))
    );
}

#[test]
fn files_of_the_official_server_are_read_and_written() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let file = folder.path().join("memory.jsonl");
    let entity = |name, text| json!({ "type": "entity", "name": name, "entityType": "person", "observations": [text] });
    let relation =
        json!({ "type": "relation", "from": "Anna", "to": "unknown", "relationType": "knows" });
    let anna = entity("Anna", "likes tea");
    let ben = entity("Ben", "likes milk");
    let again = entity("Anna", "hates coffee");
    fs::write(
        &file,
        format!("{anna}{ben}\n{{\"type\":\"entity\",\n{again}\n\n{relation}"),
    )
    .unwrap();
    let import = ["mcp", "--import", file.to_str().unwrap()];
    let output = crate::run(&store, &import);
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(
        errors.contains("line 2 skipped") && output.status.code() == Some(1),
        "{errors}"
    );
    let root = ok(&store, &["root"]);
    crate::run(&store, &import);
    assert_eq!(
        ok(&store, &["root"]),
        root,
        "a second import changes nothing"
    );
    let exported = folder.path().join("exported.jsonl");
    ok(&store, &["mcp", "--export", exported.to_str().unwrap()]);
    let written = fs::read_to_string(&exported).unwrap();
    let mut anna = anna;
    anna["observations"] = json!(["likes tea", "hates coffee"]);
    assert_eq!(
        written.lines().map(parse).collect::<Vec<_>>(),
        [anna, ben, relation]
    );
}
