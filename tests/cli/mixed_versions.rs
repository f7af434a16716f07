//! Runs this version together with the command of fd9031db, which `.ci/full versions` builds.
//!
//! The library in this process is the current one. It would upgrade a store of the earlier version,
//! and cannot attach to its server, so the tests reach such a node only through its own command.

mod deletions;
mod gossip;
mod keys;
mod limits;
mod losses;
mod placement;
mod processes;
mod rolling_upgrade;
mod stores;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};

use itertools::Itertools;
use serde_json::Value;

use crate::monitoring::{ANY_PORT, get};
use crate::sync::cluster::contains;
use crate::{SERVE, Served, command_of, json, location_of, signal, until};

/// A store, and the version of the command that uses it.
struct Node {
    program: PathBuf,
    store: PathBuf,
}

/// The episodes of each pattern, by the names of its space and of the pattern.
type Contents = BTreeMap<(String, String), Vec<String>>;

/// This version and the earlier one, with the same store.
fn both_versions(store: &Path) -> [Node; 2] {
    let current = PathBuf::from(env!("CARGO_BIN_EXE_consilience"));
    let earlier = location_of("an earlier command", "CONSILIENCE_EARLIER_VERSION").into();
    [current, earlier].map(|program| Node {
        program,
        store: store.into(),
    })
}

/// A node of this version and one of the earlier version, each with its own store in `folder`.
fn one_of_each(folder: &Path) -> [Node; 2] {
    let [current, _] = both_versions(&folder.join("current"));
    let [_, earlier] = both_versions(&folder.join("earlier"));
    [current, earlier]
}

/// Runs a test twice, so that both versions play both roles.
fn in_both_orders(test: fn(&Node, &Node)) {
    for [first, second] in [[0, 1], [1, 0]] {
        let folder = tempfile::tempdir().unwrap();
        let nodes = one_of_each(folder.path());
        println!("first: {}", nodes[first].program.display());
        test(&nodes[first], &nodes[second]);
    }
}

impl Node {
    /// `line` is split at spaces.
    fn command(&self, line: &str) -> Command {
        let mut command = command_of(&self.program, &self.store);
        command
            .args(line.split(' '))
            .env("GIT_CONFIG_GLOBAL", "/dev/null");
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its stdout.
    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn serve(&self) -> Served {
        self.serve_with([])
    }

    fn serve_with(&self, options: impl IntoIterator<Item = String>) -> Served {
        let log = File::create(self.store.with_extension("log")).unwrap();
        let mut command = self.command(&SERVE.join(" "));
        Served::run(command.args(ANY_PORT).args(options), log.into())
    }

    fn join(&self, other: &Self, served: &Served) {
        let ticket = other.ok(&format!("invite --address {}", served.address()));
        self.ok(&format!("join {} --yes", ticket.trim()));
    }

    fn wait(&self) {
        until("the node is in sync", || self.run("wait").status.success());
    }

    fn has(&self, pattern: &str) -> bool {
        self.run(&format!("get {pattern}")).status.success()
    }

    /// The sorted ids of the patterns that a command lists.
    fn patterns(&self, line: &str) -> Vec<String> {
        let id = |row: &str| json(row)["pattern"].as_str().unwrap().to_owned();
        let rows = self.ok(&format!("--json {line}"));
        let mut ids: Vec<_> = rows.lines().map(id).collect();
        ids.sort();
        ids
    }

    /// The patterns of all spaces but the hidden ones.
    fn contents(&self) -> Contents {
        let mut contents = Contents::new();
        let mut space = String::new();
        for row in self.ok("dump --all").lines().map(json) {
            if let Some(name) = row["space"].as_str() {
                name.clone_into(&mut space);
            }
            if let Some(pattern) = row["pattern"].as_str()
                && !space.starts_with('.')
            {
                let episodes = serde_json::from_value(row["episodes"].clone()).unwrap();
                contents.insert((space.clone(), pattern.into()), episodes);
            }
        }
        contents
    }

    /// The Merkle root of each space, but for the local state of feeds.
    fn roots(&self) -> BTreeMap<String, String> {
        let status = json(&self.ok("--json status"));
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let spaces = status["spaces"].as_array().unwrap().iter();
        spaces
            .map(|space| (text(&space["space"]), text(&space["root"])))
            .filter(|(space, _)| !space.starts_with(".feed/"))
            .collect()
    }

    /// The disk format that the store records.
    fn format(&self) -> u32 {
        let file = fs::read_to_string(self.store.join("FORMAT")).unwrap();
        let number = file.lines().find_map(|line| line.strip_prefix("format "));
        number.unwrap().parse().unwrap()
    }

    /// Writes observations, in the form that `load` reads.
    fn load(&self, observations: impl IntoIterator<Item = Value>) {
        let file = self.store.with_extension("jsonl");
        fs::write(&file, observations.into_iter().join("\n")).unwrap();
        self.ok(&format!("load --as-observations {}", file.display()));
    }
}

fn tenant(number: usize) -> String {
    format!("tenant-{number:04}")
}

/// An observation that needs no more than disk format 1.
fn citation(space: &str, pattern: &str, episode: &str) -> Value {
    serde_json::json!({
        "space": space,
        "pattern": pattern,
        "episodes": [episode],
        "confidence": 0.5,
    })
}

/// Ends a server as a service manager does.
fn stop(mut served: Served) {
    signal(&served.process, "-TERM");
    assert!(served.process.wait().unwrap().success());
}

/// The sum of a server's counter `consilience_peer_NAME_total` over its peers. It can lag behind.
fn counted(served: &Served, name: &str) -> u64 {
    let (_, metrics) = get(served, "/metrics/summary");
    let prefix = format!("consilience_peer_{name}_total{{");
    let series = metrics.lines().filter(|line| line.starts_with(&prefix));
    series
        .map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap())
        .sum()
}

/// Sets its flag when it is dropped, so that a failure also ends the writers.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Serves both stores, and has `second` join the cluster of `first`.
fn connect(first: &Node, second: &Node) -> [Served; 2] {
    let served = [first.serve(), second.serve()];
    second.join(first, &served[0]);
    served
}

/// Waits until both nodes report that they are in sync, and asserts that they are.
fn assert_in_sync(first: &Node, second: &Node) {
    first.wait();
    second.wait();
    assert_equal(first, second);
}

fn assert_equal(first: &Node, second: &Node) {
    let roots = first.roots();
    assert!(!roots.is_empty());
    assert_eq!(roots, second.roots());
    assert_eq!(first.contents(), second.contents());
}

/// Writes every kind of field in two spaces, some of it to patterns that both nodes write.
fn write_samples(node: &Node, name: &str) {
    node.ok(&format!(
        "observe tea ep-{name} --confidence 0.7 --label {name} --embedding 0.1,0.9"
    ));
    node.ok(&format!(
        r#"observe {name} ep-1 ep-2 --text text-of-{name} --metadata {{"year":2026}}"#
    ));
    node.ok(&format!("retract {name} ep-2"));
    node.ok(&format!("cite removed-{name} ep-1"));
    node.ok(&format!("remove removed-{name}"));
    node.ok(&format!("--space engine cite rain ep-{name}"));
}

#[test]
#[ignore = "needs an earlier version"]
fn nodes_sync_by_pulls() {
    in_both_orders(|first, second| {
        write_samples(first, "a");
        write_samples(second, "b");
        let servers = connect(first, second);
        assert_in_sync(first, second);

        for (node, served) in [first, second].into_iter().zip(&servers) {
            assert_eq!(node.patterns("ls"), ["a", "b", "tea"]);
            until("pulled events are counted", || {
                counted(served, "pull_events") > 0
            });
            assert_eq!(counted(served, "catch_ups"), 0);
        }
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn nodes_catch_up_after_a_compaction() {
    in_both_orders(|first, second| {
        write_samples(first, "a");
        write_samples(second, "b");
        let [stayed, served] = connect(first, second);
        assert_in_sync(first, second);
        served.kill();

        for (node, name, removed) in [(first, "c", "b"), (second, "d", "a")] {
            write_samples(node, name);
            node.ok(&format!("remove {removed}"));
            node.ok("compact");
        }
        let returned = second.serve();
        until("each node has the other's pattern", || {
            first.has("d") && second.has("c")
        });
        assert_in_sync(first, second);

        for (node, served) in [(first, &stayed), (second, &returned)] {
            assert_eq!(node.patterns("ls"), ["c", "d", "tea"]);
            until("a catch-up is counted", || counted(served, "catch_ups") > 0);
            node.ok("verify");
        }
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn an_erasure_reaches_a_node_that_is_online_or_returns_later() {
    in_both_orders(|first, second| {
        write_samples(first, "a");
        first.ok("observe door ep-1 --text code-4711");
        second.ok("observe safe ep-1 --text code-0815");
        let [_first, served] = connect(first, second);
        assert_in_sync(first, second);
        let is_stored = |text| [first, second].map(|node| contains(&node.store, text));

        assert_eq!(is_stored("code-4711"), [true; 2]);
        first.ok("erase door");
        assert_eq!(is_stored("code-4711"), [false; 2]);

        served.kill();
        let unconfirmed = first.run("erase safe --timeout 1");
        assert!(!unconfirmed.status.success(), "{unconfirmed:?}");
        assert_eq!(is_stored("code-0815"), [false, true]);
        write_samples(second, "b");
        let _second = second.serve();
        until("the returning node has erased the text", || {
            first.has("b") && is_stored("code-0815") == [false; 2]
        });

        write_samples(first, "c");
        assert_in_sync(first, second);
        assert_eq!(second.patterns("ls"), ["a", "b", "c", "tea"]);
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn nodes_sync_and_erase_through_a_folder() {
    in_both_orders(|first, second| {
        let folder = first.store.with_file_name("folder");
        fs::create_dir(&folder).unwrap();
        let key = first.store.join("cluster.key");
        let (folder, key) = (folder.display(), key.display());
        let exchange = || {
            for _ in 0..2 {
                first.ok(&format!("exchange {folder} --yes"));
                second.ok(&format!("exchange {folder} --cluster-key {key} --yes"));
            }
        };

        write_samples(first, "a");
        write_samples(second, "b");
        exchange();
        assert_equal(first, second);
        assert!(contains(&second.store, "text-of-a"));

        // The exit code depends on whether the other node has confirmed the erasure.
        first.run("erase a --timeout 1");
        exchange();
        assert_equal(first, second);
        assert_eq!(second.patterns("ls"), ["b", "tea"]);
        assert!(!contains(&second.store, "text-of-a"));
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn each_version_loads_the_backups_of_the_other() {
    in_both_orders(|first, second| {
        write_samples(first, "a");
        let file = first.store.with_extension("jsonl");
        first.ok(&format!("dump --all --output {}", file.display()));
        second.ok(&format!("load {}", file.display()));
        assert_equal(first, second);
    });
}
