//! Starts, kills and suspends `serve` and two assistants in a seeded order.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use consilience::platform::is_suspended;
use fastrand::Rng;
use serde_json::json;

use crate::assistants::mcp::client::Client;
use crate::seeds::seeds;
use crate::{SERVE, Served, child, consilience, ok, signal, until};

const MEMORIES: [&str; 2] = ["personal", "team"];
const STEPS: usize = 20;

/// A command that can be suspended like a shell job.
fn job(store: &Path, arguments: &[&str]) -> Command {
    let mut command = consilience(store);
    command.args(arguments).process_group(0);
    command
}

/// Presses Ctrl-Z, or continues a suspended process.
fn toggle(process: &Child) {
    let was_suspended = is_suspended(process.id());
    signal(process, if was_suspended { "-CONT" } else { "-TSTP" });
    until("the signal takes effect", || {
        is_suspended(process.id()) != was_suspended
    });
}

/// Returns the hexadecimal IP address of each listening socket in this network namespace.
fn listeners() -> Vec<String> {
    let tables = ["tcp", "tcp6"]
        .map(|name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default());
    let rows = tables
        .iter()
        .flat_map(|table| table.lines())
        .map(|row| row.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[3] == "0A")
        .map(|row| row[1].split(':').next().unwrap().into())
        .collect()
}

struct Assistant(Client);

impl Drop for Assistant {
    fn drop(&mut self) {
        let _ = self.0.process.kill();
        let _ = self.0.process.wait();
    }
}

fn run(seed: u64) {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    let serve = || Served::run(&mut job(store, &SERVE), Stdio::inherit());
    let assistant = || Assistant(Client::start(&mut job(store, &["mcp"])));
    let mut server = Some(serve());
    ok(store, &["share", "team", "--as", "ada"]);
    let mut assistants = [assistant(), assistant()];

    let mut random = Rng::with_seed(seed);
    let mut acknowledged = BTreeSet::new();
    for step in 0..STEPS {
        let action = random.u8(0..6);
        let chosen = random.usize(0..2);
        println!("seed {seed}, step {step}: action {action}, assistant {chosen}");
        // These writes race with the action.
        let mut pending = Vec::new();
        for (number, Assistant(client)) in assistants.iter_mut().enumerate() {
            if !is_suspended(client.process.id()) && (action > 1 || number != chosen) {
                let memory = MEMORIES[random.usize(0..2)];
                let name = format!("n{}x", random.u64(..));
                let entity = json!({ "name": name, "entityType": "test", "observations": [] });
                let call = json!({ "name": "create_entities", "arguments": { "entities": [entity], "memory": memory } });
                pending.push((number, client.request("tools/call", &call), (memory, name)));
            }
        }

        match (action, &server) {
            (0, _) => assistants[chosen] = assistant(),
            (1, _) => toggle(&assistants[chosen].0.process),
            (_, None) => server = Some(serve()),
            (2 | 3, Some(server)) => toggle(&server.process),
            (_, Some(_)) => server = None,
        }
        for (number, request, write) in pending {
            let response = assistants[number].0.response(request);
            assert!(
                response["result"]["structuredContent"].is_object(),
                "{response}"
            );
            acknowledged.insert(write);
        }

        if matches!(&server, Some(server) if !is_suspended(server.process.id())) {
            until("only the server listens", || listeners() == ["0100007F"; 2]);
        } else if assistants
            .iter()
            .any(|each| !is_suspended(each.0.process.id()))
        {
            until("an assistant runs the nodes", || {
                listeners().iter().filter(|ip| *ip == "00000000").count() == 2
            });
        }
    }

    drop((server, assistants));
    assert!(!acknowledged.is_empty());
    for (memory, name) in acknowledged {
        ok(store, &["--memory", memory, "ls", "--match", &name]);
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn no_write_is_lost_and_a_running_server_has_its_stores() {
    if let Some(seed) = child::input() {
        return run(seed.parse().unwrap());
    }

    for seed in seeds(1, 6) {
        let test = child::command(seed.to_string());
        let mut isolated = Command::new("unshare");
        isolated.args([
            "--net",
            "sh",
            "-c",
            r#"ip link set lo up && exec "$0" "$@""#,
        ]);
        isolated.arg(test.get_program()).args(test.get_args());
        isolated.envs(test.get_envs().map(|(name, value)| (name, value.unwrap())));
        let output = isolated.output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        );
    }
}
