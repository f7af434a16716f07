//! Compares the latency and memory use of `consilience mcp` with the official memory server.
//!
//! First run `cargo build --release --package consilience-cli`, and install the official server
//! with npm. See benches/README.md.
#![allow(clippy::unwrap_used)]

#[path = "../src/cli/tests/assistants/mcp/client.rs"]
#[allow(dead_code)]
mod client;

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use client::Client;
use serde_json::{Value, json};

const ENTITIES: usize = 200;
const OBSERVATIONS: usize = 50;
const CALLS: usize = 101;

fn main() {
    // Paths are relative to the repository, but Cargo starts a benchmark in its package.
    std::env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).unwrap();

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("memory.jsonl");
    let entity = |number| {
        let fact = |index| {
            format!("observation {index} about entity {number}, which is as long as most are")
        };
        let facts: Vec<String> = (0..OBSERVATIONS).map(fact).collect();
        json!({ "type": "entity", "name": format!("entity {number}"), "entityType": "thing", "observations": facts })
    };
    let lines: Vec<String> = (0..ENTITIES)
        .map(|number| entity(number).to_string())
        .collect();
    fs::write(&file, lines.join("\n")).unwrap();

    let command =
        std::env::var("CONSILIENCE_COMMAND").unwrap_or("target/release/consilience".into());
    let mut ours = Command::new(&command);
    ours.args(["mcp", "--store"])
        .arg(folder.path().join("store"));
    let imported = Command::new(&command)
        .args(["mcp", "--import"])
        .arg(&file)
        .arg("--store")
        .arg(folder.path().join("store"))
        .stdout(Stdio::null())
        .status();
    assert!(imported.unwrap().success());

    println!("| | first response after startup | a write | a search | peak memory |");

    println!("|---|---:|---:|---:|---:|");
    measure("`consilience mcp`", &mut ours);

    let official = std::env::var("CONSILIENCE_MEMORY_SERVER").expect("the official server");
    let mut theirs = Command::new("node");
    theirs
        .arg(official)
        .env("MEMORY_FILE_PATH", &file)
        .stderr(Stdio::null());
    measure("official server", &mut theirs);
}

fn measure(name: &str, command: &mut Command) {
    let start = Instant::now();
    let mut client = Client::start(command);
    client.data("open_nodes", &json!({ "names": ["entity 7"] }));
    let first = start.elapsed();

    let write = median(|call| {
        let added = json!({ "entityName": "entity 7", "contents": [format!("new {call}")] });
        time_call(
            &mut client,
            "add_observations",
            &json!({ "observations": [added] }),
        )
    });
    let search = median(|call| {
        time_call(
            &mut client,
            "search_nodes",
            &json!({ "query": format!("entity {call}, which") }),
        )
    });

    let status = fs::read_to_string(
        Path::new("/proc")
            .join(client.process.id().to_string())
            .join("status"),
    );
    let status = status.unwrap();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    let peak: u64 = peak.trim().trim_end_matches(" kB").parse().unwrap();

    let ms = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1000.0);
    println!(
        "| {name} | {} | {} | {} | {} MB |",
        ms(first),
        ms(write),
        ms(search),
        peak / 1000
    );
}

fn time_call(client: &mut Client, tool: &str, arguments: &Value) -> Duration {
    let start = Instant::now();
    client.data(tool, arguments);
    start.elapsed()
}

fn median(call: impl FnMut(usize) -> Duration) -> Duration {
    let mut times: Vec<Duration> = (0..CALLS).map(call).collect();
    times.sort();
    times[CALLS / 2]
}
