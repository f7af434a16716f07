//! A cluster of processes in which each space has two replicas, and spaces move under writes.
//!
//! Each node is this test binary, running [`node`]. It executes one command per line of input, and
//! writes to its spaces continuously, like an application that serves its tenants.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use consilience::ErrorReason;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const NODES: usize = 30;
const NEW_NODES: usize = 5;
const SPACES: usize = 300;
const MOVES: usize = SPACES / 10;
/// The pause between two writes of one node.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// Separates a node's replies from the output of the test harness.
const REPLY: &str = "reply: ";

/// Pattern ids by space.
type Patterns = BTreeMap<String, BTreeSet<String>>;

/// Runs one node. `setup` holds its directory and its initial spaces, as JSON.
fn node(setup: &str) {
    let (directory, spaces): (String, Vec<String>) = serde_json::from_str(setup).unwrap();
    let store = Store::open(directory).unwrap();
    let spaces = Some(spaces);
    store
        .cluster()
        .connect(Config { spaces, ..config() })
        .unwrap();

    let is_writing = AtomicBool::new(true);
    let acknowledged = Mutex::new(Patterns::new());
    thread::scope(|scope| {
        let mut writer = Some(scope.spawn(|| write(&store, &is_writing, &acknowledged)));
        for line in std::io::stdin().lines() {
            let line = line.unwrap();
            let reply = if line == "stop" {
                is_writing.store(false, Ordering::Relaxed);
                writer.take().unwrap().join().unwrap();
                json!(*acknowledged.lock().unwrap())
            } else {
                execute(&store, &line).unwrap_or_else(|error| json!({"error": error.to_string()}))
            };
            println!("{REPLY}{reply}");
        }
        is_writing.store(false, Ordering::Relaxed);
    });
}

/// Writes new patterns to all replicated spaces in turn, and records those that were acknowledged.
fn write(store: &Store, is_writing: &AtomicBool, acknowledged: &Mutex<Patterns>) {
    let mut number = 0;
    while is_writing.load(Ordering::Relaxed) {
        thread::sleep(WRITE_INTERVAL);
        let spaces = store
            .cluster()
            .space_filter()
            .unwrap_or_default()
            .unwrap_or_default();
        if spaces.is_empty() {
            continue;
        }

        number += 1;
        let name = spaces[number % spaces.len()].to_string();
        let id = format!("{} {number}", std::process::id());
        match store.space(&name).and_then(|space| space.cite(&id, ["e"])) {
            Ok(()) => drop(
                acknowledged
                    .lock()
                    .unwrap()
                    .entry(name)
                    .or_default()
                    .insert(id),
            ),
            Err(error) if error.kind() == ErrorKind::Busy => {}
            Err(error) => assert_eq!(error.reason(), Some(ErrorReason::SpaceDropped), "{error}"),
        }
    }
}

fn execute(store: &Store, line: &str) -> Result<Value, consilience::Error> {
    let cluster = store.cluster();
    let (command, argument) = line.split_once(' ').unwrap_or((line, ""));
    Ok(match command {
        "invite" => json!(cluster.invite(&[])?.to_string()),
        "join" => json!(cluster.join(&argument.parse()?)?.peer),
        "add" => json!(cluster.add_space(argument)?),
        "wait" => json!(cluster.wait(LIMIT)?),
        "drop" => {
            // These writes race with the drop, and most have not reached any peer when it starts.
            let space = store.space(argument)?;
            thread::scope(|scope| {
                let burst = scope.spawn(|| {
                    let ids = (0..200).map(|number| format!("burst {number}"));
                    ids.take_while(|id| space.cite(id, ["e"]).is_ok())
                        .collect::<Vec<_>>()
                });
                thread::sleep(Duration::from_millis(10));
                cluster
                    .drop_space(argument, LIMIT)
                    .map(|()| json!(burst.join().unwrap()))
            })?
        }
        "replicas" => {
            let placements = cluster.placement()?.into_iter();
            placements
                .map(|entry| (entry.space.to_string(), entry.replicas))
                .collect()
        }
        "patterns" => {
            let mut patterns = Patterns::new();
            for name in store.spaces()? {
                let ids = patterns.entry(name.to_string()).or_default();
                for pattern in &store.space(&name)? {
                    ids.insert(pattern?.id.to_string());
                }
            }
            json!(patterns)
        }
        _ => panic!("unknown command {line}"),
    })
}

struct Process {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    /// The spaces that the node should have.
    spaces: BTreeSet<String>,
    _directory: TempDir,
}

impl Process {
    fn start(spaces: BTreeSet<String>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut child = child::command(json!([directory.path(), spaces]).to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Self {
            input: child.stdin.take().unwrap(),
            output: BufReader::new(child.stdout.take().unwrap()),
            child,
            spaces,
            _directory: directory,
        }
    }

    fn send(&mut self, command: &str) {
        writeln!(self.input, "{command}").unwrap();
    }

    fn receive(&mut self) -> Value {
        for line in (&mut self.output).lines() {
            if let Some((_, reply)) = line.unwrap().split_once(REPLY) {
                let reply: Value = serde_json::from_str(reply).unwrap();
                assert_eq!(reply.get("error"), None);
                return reply;
            }
        }
        panic!("the node has exited");
    }

    fn call(&mut self, command: &str) -> Value {
        self.send(command);
        self.receive()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn space(number: usize) -> String {
    format!("tenant-{number}")
}

/// The two nodes that a space starts on. No two nodes get the same set of spaces.
fn initial_replicas(space: usize) -> [usize; 2] {
    [space % NODES, (space + 1 + space / NODES) % NODES]
}

/// Starts a node, and joins it through the previous one, which usually shares no space with it.
fn add_node(nodes: &mut Vec<Process>, spaces: BTreeSet<String>) {
    let mut node = Process::start(spaces);
    if let Some(last) = nodes.last_mut() {
        let ticket = last.call("invite");
        node.call(&format!("join {}", ticket.as_str().unwrap()));
    }
    nodes.push(node);
}

#[test]
#[ignore = "slow"]
fn spaces_move_to_new_nodes_without_losing_an_acknowledged_write() {
    if let Some(setup) = child::input() {
        return node(&setup);
    }

    let start = Instant::now();
    let mut nodes = Vec::new();
    for index in 0..NODES {
        let own = (0..SPACES).filter(|number| initial_replicas(*number).contains(&index));
        add_node(&mut nodes, own.map(space).collect());
    }
    for _ in 0..NEW_NODES {
        add_node(&mut nodes, BTreeSet::new());
    }
    println!("started after {:?}", start.elapsed());

    // All moves run at once, and each old node gives up one space.
    let moves: Vec<_> = (0..MOVES)
        .map(|old| (old, space(old + NODES * (old % 10))))
        .collect();
    for (old, space) in &moves {
        let new = &mut nodes[NODES + old % NEW_NODES];
        new.call(&format!("add {space}"));
        new.spaces.insert(space.clone());
        nodes[*old].send(&format!("drop {space}"));
        assert!(nodes[*old].spaces.remove(space));
    }
    let mut acknowledged = Patterns::new();
    for (old, space) in moves {
        acknowledged.insert(space, serde_json::from_value(nodes[old].receive()).unwrap());
    }
    println!("moved after {:?}", start.elapsed());

    // Keep writing until every node has seen the final placement, and each space has been written.
    for node in &mut nodes {
        until("each space has two replicas and a pattern", || {
            let replicas = node.call("replicas");
            let patterns = node.call("patterns");
            let is_settled = |space: &String| replicas[space] == 2 && !patterns[space][0].is_null();
            let is_done = node.spaces.iter().all(is_settled);
            if !is_done {
                thread::sleep(WRITE_INTERVAL);
            }
            is_done
        });
    }
    for node in &mut nodes {
        let written: Patterns = serde_json::from_value(node.call("stop")).unwrap();
        for (space, ids) in written {
            acknowledged.entry(space).or_default().extend(ids);
        }
    }
    assert_eq!(acknowledged.len(), SPACES);
    let writes: usize = acknowledged.values().map(BTreeSet::len).sum();
    println!("{writes} writes after {:?}", start.elapsed());

    // The barriers alone must ensure that all writes have arrived.
    for node in &mut nodes {
        node.send("wait");
    }
    for node in &mut nodes {
        node.receive();
    }
    println!("in sync after {:?}", start.elapsed());
    for node in &mut nodes {
        let stored: Patterns = serde_json::from_value(node.call("patterns")).unwrap();
        assert!(stored.keys().eq(&node.spaces), "{:?}", stored.keys());
        for (space, ids) in &stored {
            assert_eq!(*ids, acknowledged[space], "{space}");
        }
    }
}
