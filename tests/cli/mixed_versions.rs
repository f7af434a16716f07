//! Runs this version together with the command of an earlier one, which `.ci/full versions` builds.
//!
//! Each test runs twice, so that both versions play both roles.

mod losses;
mod placement;
mod retention;
mod tables;
mod tenants;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use consilience::{Arrivals, Store};
use itertools::Itertools;
use serde_json::Value;

use crate::sync::cluster::contains;
use crate::{SERVE, Served, command_of, json, location_of, signal, until};

/// The commits of the earlier versions.
const OLDER: &str = "8c3b829a";
const NEWER: &str = "b2a891f0";

/// A store, and the version of the command that uses it.
struct Node {
    program: PathBuf,
    store: PathBuf,
}

fn earlier_program() -> PathBuf {
    location_of("an earlier command", "CONSILIENCE_EARLIER_VERSION").into()
}

/// `.ci/full` keeps each command in a directory that is named after its commit.
fn earlier_commit() -> &'static str {
    let program = earlier_program();
    let mut commits = [OLDER, NEWER].into_iter();
    let commit = commits.find(|commit| program.parent().unwrap().ends_with(commit));
    commit.expect("the directory of the earlier command names its commit")
}

/// This version and the earlier one, with the same store.
fn both_versions(store: &Path) -> [Node; 2] {
    let current = PathBuf::from(env!("CARGO_BIN_EXE_consilience"));
    [current, earlier_program()].map(|program| Node {
        program,
        store: store.into(),
    })
}

/// Runs a test with a node of each version, in both orders.
fn in_both_orders(test: fn(&Node, &Node)) {
    let current = PathBuf::from(env!("CARGO_BIN_EXE_consilience"));
    let earlier = location_of("an earlier command", "CONSILIENCE_EARLIER_VERSION").into();

    for [first, second] in [[&current, &earlier], [&earlier, &current]] {
        println!("first: {}", first.display());
        let folder = tempfile::tempdir().unwrap();
        let node = |program: &PathBuf, name| Node {
            program: program.clone(),
            store: folder.path().join(name),
        };
        test(&node(first, "first"), &node(second, "second"));
    }
}

impl Node {
    /// This version of the command, with the store of `other`.
    fn on_store_of(&self, other: &Self) -> Self {
        Self {
            program: self.program.clone(),
            store: other.store.clone(),
        }
    }

    /// `line` is split at spaces.
    fn command(&self, line: &str) -> Command {
        let mut command = command_of(&self.program, &self.store);
        command.args(line.split(' '));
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
        let log = File::create(self.store.with_extension("log")).unwrap();
        Served::run(&mut self.command(&SERVE.join(" ")), log.into())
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

    /// What has arrived from the only peer of this node, which must be served.
    fn arrivals(&self) -> Arrivals {
        let store = Store::options().attached().open(&self.store).unwrap();
        store.cluster().peers().unwrap()[0].arrivals
    }

    /// Loads enough patterns to be kept in the index, and not only in the log.
    fn load_many(&self, prefix: &str) {
        let line = |number| {
            let row = serde_json::json!({
                "pattern": format!("{prefix}-{number}"),
                "episodes": [format!("{prefix}-episode-{number}")],
                "text": format!("filler {number} {}", "of many words ".repeat(50)),
            });
            format!("{row}\n")
        };
        let file = self.store.with_extension("jsonl");
        fs::write(&file, (0..MANY).map(line).collect::<String>()).unwrap();
        self.ok(&format!("load --as-observations {}", file.display()));
    }
}

const MANY: usize = 2_000;

/// Serves both stores, and has `second` join the cluster of `first`.
fn connect(first: &Node, second: &Node) -> [Served; 2] {
    let served = [first.serve(), second.serve()];
    let ticket = first.ok(&format!("invite --address {}", served[0].address()));
    second.ok(&format!("join {} --yes", ticket.trim()));
    served
}

/// Waits until both nodes report that they are in sync, and asserts that they are.
fn assert_in_sync(first: &Node, second: &Node) {
    for node in [first, second] {
        until("the node is in sync", || node.run("wait").status.success());
    }
    assert_equal(first, second);
}

fn assert_equal(first: &Node, second: &Node) {
    for space in ["default", "engine"] {
        let root = |node: &Node| -> Value {
            json(&node.ok(&format!("--space {space} --json root")))["root"].clone()
        };
        assert!(root(first).is_string());
        assert_eq!(root(first), root(second), "{space}");
    }
    let diff = |left: &Path, right: &Path| format!("diff {} {}", left.display(), right.display());
    first.ok(&diff(&first.store, &second.store));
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
fn nodes_sync_by_pulls_and_gossip() {
    in_both_orders(|first, second| {
        write_samples(first, "a");
        write_samples(second, "b");
        let _served = connect(first, second);
        assert_in_sync(first, second);

        for (from, to) in [(first, second), (second, first)] {
            assert_eq!(to.patterns("ls"), ["a", "b", "tea"]);
            until("pulled events are counted", || {
                to.arrivals().pull_events > 0
            });
            assert_eq!(to.arrivals().catch_ups, 0);

            let before = to.arrivals().gossip_events;
            let mut episode = 0;
            until("a write arrives by gossip", || {
                episode += 1;
                from.ok(&format!("cite tea live-{episode}"));
                to.arrivals().gossip_events > before
            });
        }
        assert_in_sync(first, second);
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn nodes_catch_up_after_a_compaction() {
    in_both_orders(|first, second| {
        write_samples(first, "a");
        write_samples(second, "b");
        let [_first, served] = connect(first, second);
        assert_in_sync(first, second);
        served.kill();

        for (node, name, removed) in [(first, "c", "b"), (second, "d", "a")] {
            write_samples(node, name);
            node.ok(&format!("remove {removed}"));
            node.ok("compact");
        }
        let _second = second.serve();
        until("each node has the other's pattern", || {
            first.has("d") && second.has("c")
        });
        assert_in_sync(first, second);

        for node in [first, second] {
            assert_eq!(node.patterns("ls"), ["c", "d", "tea"]);
            until("a catch-up is counted", || node.arrivals().catch_ups > 0);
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

/// More spaces than a node has topics for.
const TENANTS: usize = 300;

#[test]
#[ignore = "needs an earlier version"]
fn each_version_honors_the_episodes_that_the_other_has_deleted() {
    in_both_orders(|first, second| {
        first.ok("--space engine cite belief e");
        first.ok("--space default cite habit kept a0 a1 a2 a3");
        let _served = connect(first, second);
        assert_in_sync(first, second);

        // The server performs each deletion. Together they fill several sentinels.
        let mut left = vec!["a0", "a1", "a2", "a3", "kept"];
        for (round, node) in [first, second, first, second].into_iter().enumerate() {
            let unknown = (0..10_000).map(|number| format!("b{round}-{number}"));
            let episodes = unknown.chain([left.remove(0).to_owned()]);
            let store = Store::options().attached().open(&node.store).unwrap();
            let maintenance = store.maintenance();
            assert!(maintenance.retract_episodes("default", episodes).unwrap());
            assert_in_sync(first, second);

            for node in [first, second] {
                node.ok(&format!(
                    "--space default cite habit a0 a{round} b0-0 b{round}-9999"
                ));
                let pattern = json(&node.ok("--space default --json get habit"));
                assert_eq!(pattern["episodes"], serde_json::json!(left));
            }
        }
        assert_in_sync(first, second);
    });
}

fn tenant(number: usize) -> String {
    format!("tenant-{:03}", number % TENANTS)
}

/// Cites episodes in one tenant after another, until `is_done` is set. Returns their number.
fn write_steadily(node: &Node, name: &str, is_done: &AtomicBool) -> usize {
    let store = Store::options().attached().open(&node.store).unwrap();
    let mut count = 0;
    while count < TENANTS || !is_done.load(Ordering::Relaxed) {
        let space = store.space(tenant(count)).unwrap();
        space.cite("belief", [format!("{name}-{count}")]).unwrap();
        count += 1;
        thread::sleep(Duration::from_millis(30));
    }
    count
}

/// Sets its flag when it is dropped, so that a failure also ends the writers.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn many_spaces_converge_under_steady_writes_through_a_restart_and_an_erasure() {
    in_both_orders(|first, second| {
        let another = |like: &Node, name| Node {
            program: like.program.clone(),
            store: like.store.with_file_name(name),
        };
        let (third, fourth) = (&another(first, "third"), &another(second, "fourth"));
        let nodes = [first, second, third, fourth];
        let [served, _second] = connect(first, second);
        let restarted = [third.serve(), fourth.serve()];
        for node in [third, fourth] {
            let ticket = first.ok(&format!("invite --address {}", served.address()));
            node.ok(&format!("join {} --yes", ticket.trim()));
        }
        let wait_for_all = || {
            for node in nodes {
                until("the node is in sync", || node.run("wait").status.success());
            }
        };

        first.ok("--space leaving observe door ep-1 --text code-4711");
        first.ok(&format!(
            "--space {} cite large {}",
            tenant(0),
            (0..MANY).format(" ")
        ));
        let store = Store::options().attached().open(&first.store).unwrap();
        for number in 0..TENANTS {
            let space = store.space(tenant(number)).unwrap();
            space.cite("belief", ["first"]).unwrap();
        }
        wait_for_all();
        assert!(nodes.iter().all(|node| contains(&node.store, "code-4711")));

        let is_done = AtomicBool::new(false);
        let (counts, _restarted) = thread::scope(|scope| {
            let done = Done(&is_done);
            let writers = [(first, "a"), (second, "b")].map(|(node, name)| {
                let is_done = &is_done;
                scope.spawn(move || write_steadily(node, name, is_done))
            });
            thread::sleep(Duration::from_secs(3));

            // The erasure rewrites the logs, so both versions have to catch up when they return.
            for served in restarted {
                served.kill();
            }
            first.ok(&format!("--space {} cite large missed", tenant(0)));
            first.run("--space leaving erase --all --yes --timeout 5");
            until("the running nodes have erased the text", || {
                !contains(&first.store, "code-4711") && !contains(&second.store, "code-4711")
            });
            let restarted = [third.serve(), fourth.serve()];
            until("all nodes have erased the text", || {
                !nodes.iter().any(|node| contains(&node.store, "code-4711"))
            });
            wait_for_all();

            drop(done);
            (writers.map(|writer| writer.join().unwrap()), restarted)
        });
        wait_for_all();

        for node in nodes {
            let store = Store::options().attached().open(&node.store).unwrap();
            let episodes = |number, id| {
                let pattern = store.space(tenant(number)).unwrap().get(id).unwrap();
                pattern.unwrap().episodes.len()
            };
            let total: usize = (0..TENANTS).map(|number| episodes(number, "belief")).sum();
            assert_eq!(total, TENANTS + counts[0] + counts[1]);
            assert_eq!(episodes(0, "large"), MANY + 1);
            first.ok(&format!(
                "diff {} {}",
                first.store.display(),
                node.store.display()
            ));

            let peers = store.cluster().peers().unwrap();
            let catch_ups: u64 = peers.iter().map(|peer| peer.arrivals.catch_ups).sum();
            let has_restarted = [&third.store, &fourth.store].contains(&&node.store);
            assert!(catch_ups > 0 || !has_restarted);
        }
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

/// Asserts that each kind of read finds exactly the patterns of these turns. Only the library can
/// search by vector and by episode.
fn assert_reads(nodes: [&Node; 2], turns: &[usize]) {
    let expected: Vec<_> = turns.iter().map(|turn| format!("turn-{turn:02}")).collect();
    for node in nodes {
        assert_eq!(node.patterns("ls turn-"), expected);
        assert_eq!(node.patterns("search zebra --count 100"), expected);
    }
    assert_eq!(nodes[0].ok("--json root"), nodes[1].ok("--json root"));

    let store = Store::options().shared().open(&nodes[0].store).unwrap();
    let space = store.space("default").unwrap();
    for query in [
        space.query().vector(&[1.0, 0.0]),
        space.query().citing("shared"),
    ] {
        let mut ids: Vec<_> = query
            .ids()
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect();
        ids.sort();
        assert_eq!(ids, expected);
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn versions_take_turns_with_one_store() {
    in_both_orders(|first, second| {
        let versions = [first, &second.on_store_of(first)];
        let mut turns = Vec::new();
        // The index stores additions to a large pattern differently.
        first.ok(&format!("cite large {}", (0..MANY).format(" ")));

        // Each version does each step once, after the other has read the store and its indexes.
        let steps = [
            "write", "load", "remove", "compact", "erase", "serve", "crash",
        ];
        for (turn, step) in steps.iter().flat_map(|step| [*step; 2]).enumerate() {
            println!("turn {turn}: {step}");
            let (writer, reader) = (versions[turn % 2], versions[1 - turn % 2]);
            let holder = matches!(step, "serve" | "crash").then(|| writer.serve());
            if holder.is_some() {
                // The following writes go to sled, and not to the checkpoint of the index.
                writer.ok("verify");
            }
            writer.ok(&format!(
                "observe turn-{turn:02} shared --label zebra --text secret{turn:02} --embedding 1,0"
            ));
            writer.ok(&format!("cite large turn-{turn}"));
            turns.push(turn);

            match step {
                "load" => writer.load_many(&format!("load{turn}")),
                "remove" => drop(writer.ok(&format!("remove turn-{:02}", turns.remove(0)))),
                "compact" => drop(writer.ok("compact")),
                "erase" => {
                    // The other version has written this pattern.
                    let erased = turns.remove(turns.len() - 2);
                    assert!(contains(&writer.store, &format!("secret{erased:02}")));
                    // It also writes a large one, which reaches both sled and the checkpoint.
                    let episodes = (0..MANY).map(|number| format!("secret{erased:02}-{number}"));
                    reader.ok(&format!("cite doomed {}", episodes.format(" ")));
                    reader.ok("compact");
                    writer.ok(&format!("erase turn-{erased:02} doomed"));
                    assert!(!contains(&writer.store, &format!("secret{erased:02}")));
                }
                _ => {}
            }
            if let Some(mut holder) = holder {
                signal(
                    &holder.process,
                    if step == "crash" { "-KILL" } else { "-TERM" },
                );
                holder.process.wait().unwrap();
                if step == "serve" {
                    // Without the checkpoint, the reader has to use the rows in sled.
                    fs::remove_file(writer.store.join("index/table")).unwrap();
                } else {
                    reader.ok("verify");
                }
            }

            let large = json(&reader.ok("--json get large"));
            assert_eq!(large["episodes"].as_array().unwrap().len(), MANY + turn + 1);
            assert_reads([reader, writer], &turns);
        }

        for node in versions {
            assert_eq!(node.patterns("ls").len(), 2 * MANY + turns.len() + 1);
            node.ok("verify");
        }
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn an_upgrade_keeps_the_episodes_that_only_the_index_still_has() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = both_versions(&folder.path().join("store"));

    earlier.ok(&format!("cite large {}", (0..MANY).format(" ")));
    let mut holder = earlier.serve();
    for line in [
        "verify",
        "cite large marigold",
        "retract large 7",
        "cite large last",
    ] {
        earlier.ok(line);
    }
    let root = earlier.ok("--json root");
    signal(&holder.process, "-TERM");
    holder.process.wait().unwrap();

    for entry in fs::read_dir(earlier.store.join("log")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(8).position(|word| word == b"marigold") {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
    assert!(!current.run("verify").status.success());
    current.ok("repair");
    assert!(current.ok("--json get large").contains("marigold"));
    assert_eq!(current.ok("--json root"), root);
}

#[test]
#[ignore = "needs an earlier version"]
fn commands_work_while_the_other_version_has_the_store_open() {
    in_both_orders(|first, second| {
        let second = second.on_store_of(first);
        let _holder = first.serve();

        write_samples(&second, "a");
        second.ok("observe turn-01 shared --label zebra --embedding 1,0");
        second.ok("cite a ep-1");
        second.ok("erase tea");
        second.ok("compact");
        second.ok("verify");
        assert_eq!(first.patterns("ls"), ["a", "turn-01"]);
        assert_reads([first, &second], &[1]);
    });
}

impl Node {
    /// Writes `count` texts of 60 KB, of which 140 fill a log file.
    fn load_long_texts(&self, count: usize) {
        let line = |number: usize| {
            let pattern = format!("long-{number}");
            let text = format!("{number:04} ").repeat(12_000);
            serde_json::json!({ "pattern": pattern, "text": text })
        };
        let file = self.store.with_extension("jsonl");
        fs::write(&file, (0..count).map(line).join("\n")).unwrap();
        self.ok(&format!("load --as-observations {}", file.display()));
    }

    /// The log files, oldest first.
    fn log_files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.store.join("log")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths
            .filter(|path| !path.ends_with("next"))
            .sorted()
            .collect()
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn files_that_the_other_version_has_compacted_away_are_not_missing() {
    in_both_orders(|first, second| {
        let second = second.on_store_of(first);
        first.ok("cite kept ep-1");
        first.load_long_texts(400);
        first.ok("cite kept ep-2");
        let before = first.log_files();

        // This pass starts no file, so the newest one still begins with the other's records.
        let ids = (0..400).map(|number| format!("long-{number}"));
        second.ok(&format!("remove {}", ids.format(" ")));
        second.ok("verify");
        let after = first.log_files();
        assert!(after[0] != before[0] && after.last() == before.last());

        for node in [first, &second, first] {
            node.ok("verify");
            fs::remove_dir_all(node.store.join("index")).unwrap();
            node.ok("verify");
            node.ok("compact");
            assert_eq!(node.patterns("ls"), ["kept"]);
        }
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn files_that_both_versions_write_and_compact_belong_to_one_log() {
    in_both_orders(|first, second| {
        let versions = [first, &second.on_store_of(first)];
        for turn in 0..6 {
            let writer = versions[turn % 2];
            writer.ok(&format!("cite kept ep-{turn}"));
            writer.ok(&format!("--space tenant-{turn} cite tea ep-1"));
            writer.load_long_texts(150);
            writer.ok(&format!("placement drop tenant-{turn} --force --yes"));
            let ids = (0..150).map(|number| format!("long-{number}"));
            writer.ok(&format!("remove {}", ids.format(" ")));
            if turn % 3 == 2 {
                writer.ok("compact");
            }

            // Without an index, opening compares all files.
            let reader = versions[1 - turn % 2];
            fs::remove_dir_all(reader.store.join("index")).unwrap();
            reader.ok("verify");
            let kept = json(&reader.ok("--json get kept"));
            assert_eq!(kept["episodes"].as_array().unwrap().len(), turn + 1);
            assert!(!reader.store.join("log.stray").exists());
        }
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn a_log_file_that_was_lost_before_or_after_an_upgrade_is_reported() {
    for is_lost_before in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let [current, earlier] = both_versions(&folder.path().join("store"));
        // No text of the first file is still needed, only this episode.
        earlier.ok("cite kept ep-1");
        earlier.load_long_texts(150);
        let ids = (0..150).map(|number| format!("long-{number}"));
        earlier.ok(&format!("remove {}", ids.format(" ")));
        earlier.ok("verify");

        if !is_lost_before {
            current.ok("get kept");
        }
        fs::remove_file(&earlier.log_files()[0]).unwrap();
        if is_lost_before {
            assert!(!current.run("verify").status.success());
        }
        fs::remove_dir_all(current.store.join("index")).unwrap();
        let verdict = String::from_utf8(current.run("verify").stderr).unwrap();
        assert!(verdict.contains("a log file is missing"), "{verdict}");
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn an_index_that_was_built_without_the_first_log_file_hides_no_loss() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = both_versions(&folder.path().join("store"));
    current.load_long_texts(150);
    fs::remove_file(&current.log_files()[0]).unwrap();
    fs::remove_dir_all(current.store.join("index")).unwrap();

    // The earlier version builds the index, whether or not it reports the loss itself.
    let listed = String::from_utf8(earlier.run("ls").stdout).unwrap();
    assert!(listed.contains("long-149"), "{listed}");
    assert!(!current.run("repair").status.success());
}

#[test]
#[ignore = "needs an earlier version"]
fn each_version_backs_up_a_server_of_the_other_and_loads_its_backups() {
    in_both_orders(|first, second| {
        let _server = first.serve();
        for space in ["a", "b"] {
            first.ok(&format!("--space {space} observe tea ep-1"));
        }
        let file = first.store.with_extension("jsonl");
        let file = file.display();
        second
            .on_store_of(first)
            .ok(&format!("dump --all --output {file}"));
        first.on_store_of(second).ok(&format!("load {file}"));
        assert_eq!(second.ok("--space b dump"), first.ok("--space b dump"));
    });
}
