//! Starts, kills and suspends `serve` and two assistants in a seeded order, beside a peer.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use consilience::platform::is_suspended;
use fastrand::Rng;
use serde_json::json;

use crate::assistants::mcp::client::Client;
use crate::seeds::seeds;
use crate::{SERVE, Served, child, consilience, ok, signal, until};

const MEMORIES: [&str; 2] = ["personal", "team"];
const LOOPBACK: &str = "0100007F";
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
    let serve = || Served::run(job(store, &SERVE).arg("--replicate=work"), Stdio::inherit());
    let assistant = || Assistant(Client::start(&mut job(store, &["mcp", "--space=default"])));
    let mut server = Some(serve());
    ok(store, &["share", "team", "--as", "ada"]);
    let peer = &folder.path().join("peer");
    let _peer = Served::run(&mut job(peer, &SERVE), Stdio::inherit());
    ok(peer, &["join", ok(store, &["invite"]).trim()]);
    let mut assistants = [assistant(), assistant()];

    let (stop, stopped) = channel::<()>();
    let observer = thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
            assert!(listeners().iter().all(|ip| ip == LOOPBACK));
        }
    });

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
                let name = format!("private{}x", random.u64(..));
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

        let is_running = |process: &Child| !is_suspended(process.id());
        let server = server
            .as_ref()
            .map(|server| &server.process)
            .filter(|process| is_running(process));
        if let Some(server) = server {
            let shared = fs::read_dir(store.join("shared"))
                .unwrap()
                .map(|entry| entry.unwrap().path());
            for directory in shared.filter(|path| path.is_dir()).chain([store.clone()]) {
                until("the server has its stores", || {
                    fs::read_to_string(directory.join("LOCK")).unwrap().trim()
                        == server.id().to_string()
                });
            }
        }
        if server.is_some() || assistants.iter().any(|each| is_running(&each.0.process)) {
            until("all three nodes run", || listeners() == [LOOPBACK; 3]);
            let episode = format!("step{step}");
            ok(store, &["--space=work", "cite", "plan", &episode]);
            until("the peer is in sync", || {
                ok(peer, &["dump", "--all"]).contains(&episode)
            });
        }
        assert!(!ok(peer, &["dump", "--all"]).contains("private"));
    }

    drop((server, assistants, stop));
    observer.join().unwrap();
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
