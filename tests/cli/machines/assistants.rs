//! Tests for assistants on two machines that are connected only by their memory servers.

use std::collections::BTreeSet;
use std::process::Command;
use std::thread::scope;

use serde_json::{Value, json};

use super::super::until;
use super::{Machine, machines};
use crate::assistants::mcp::client::Client;

const CLIENTS: usize = 3;
const CALLS: usize = 20;

/// Builds a command for a user who has never chosen a store directory.
fn command(machine: &Machine, line: &str) -> Command {
    let mut command = machine.command(line);
    command
        .env("HOME", machine.folder.path())
        .env_remove("XDG_DATA_HOME");
    command
}

fn run(machine: &Machine, line: &str) -> String {
    let output = command(machine, line).output().unwrap();
    assert!(
        output.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// The facts about the user.
fn facts(client: &mut Client) -> Vec<String> {
    let graph = client.data("open_nodes", &json!({ "names": ["user"] }));
    let facts = graph["entities"][0]["observations"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    facts
        .iter()
        .map(|fact| fact.as_str().unwrap().to_owned())
        .collect()
}

fn add_facts(client: &mut Client, facts: &[String]) -> Value {
    let fact = json!({ "entityName": "user", "contents": facts });
    client.data("add_observations", &json!({ "observations": [fact] }))
}

#[test]
#[ignore = "needs root and iproute2"]
fn assistants_on_two_machines_share_one_memory() {
    let (_networks, machines) = machines(2);
    let start = |machine: &Machine| -> Vec<Client> {
        (0..CLIENTS)
            .map(|_| Client::start(&mut command(machine, "consilience mcp")))
            .collect()
    };
    let mut clients: Vec<Vec<Client>> = machines.iter().map(start).collect();
    let user = json!({ "name": "user", "entityType": "person", "observations": ["wrong"] });
    clients[0][0].data("create_entities", &json!({ "entities": [user] }));
    let ticket = run(&machines[0], "consilience invite");
    run(&machines[1], &format!("consilience join {ticket}"));
    until("the first fact arrives", || {
        facts(&mut clients[1][0]) == ["wrong"]
    });
    let wrong = json!({ "entityName": "user", "observations": ["wrong"] });
    clients[1][0].data("delete_observations", &json!({ "deletions": [wrong] }));

    // All assistants write concurrently. The first on each machine has the store open, and one of
    // those two is killed.
    let mut killed = clients[0].remove(0);
    scope(|scope| {
        for (machine, clients) in clients.iter_mut().enumerate() {
            for (number, client) in clients.iter_mut().enumerate() {
                scope.spawn(move || {
                    for call in 0..CALLS {
                        let own = format!("{machine}-{number}-{call}");
                        add_facts(client, &[own, format!("all know {call}")]);
                    }
                });
            }
        }
        add_facts(&mut killed, &["its last words".into()]);
        drop(killed);
    });
    let all: usize = clients.iter().map(|clients| clients.len() * CALLS).sum();
    let expected = all + CALLS + 1;
    until("all facts are on both machines", || {
        clients
            .iter_mut()
            .all(|clients| facts(&mut clients[0]).len() == expected)
    });
    let [first, second] = [0, 1].map(|machine: usize| facts(&mut clients[machine][0]));
    assert_eq!(first, second, "the order is the same");
    assert_eq!(
        first.iter().collect::<BTreeSet<_>>().len(),
        expected,
        "there are no duplicates"
    );
    assert!(
        !first.contains(&"wrong".to_owned()),
        "the deleted fact is still there"
    );
}
