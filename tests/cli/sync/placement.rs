//! Tests for placing spaces on some nodes, and for the commands that placement affects.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::cluster::{has_pattern, in_terminal, messages};
use crate::assistants::mcp::client::Client;
use crate::monitoring::{ANY_PORT, get, open_page};
use crate::{Served, consilience, fails, json as parse, ok, run, signal, until};

/// A store in its own temporary directory, and the node that serves it.
struct Node {
    served: Served,
    store: PathBuf,
    directory: TempDir,
}

impl Node {
    /// Serves a store that has the pattern "tea" in each of `spaces`.
    fn start(spaces: &[&str], options: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().join("store");
        for space in spaces {
            ok(&store, &["--space", space, "cite", "tea", "episode"]);
        }
        Self {
            served: Served::start(&store, options),
            store,
            directory,
        }
    }

    fn ticket(&self) -> String {
        ok(&self.store, &["invite"]).trim().to_owned()
    }

    /// Starts an empty node in the cluster of this one.
    fn add_peer(&self, options: &[&str]) -> Self {
        let peer = Self::start(&[], options);
        ok(&peer.store, &["join", &self.ticket()]);
        ok(&peer.store, &["wait"]);
        peer
    }

    fn stop(&mut self) {
        signal(&self.served.process, "-TERM");
        assert!(self.served.process.wait().unwrap().success());
    }

    fn restart(&mut self, options: &[&str]) {
        self.stop();
        self.served = Served::start(&self.store, options);
    }

    fn log(&self) -> String {
        fs::read_to_string(self.store.with_extension("log")).unwrap()
    }

    /// The row of a space in `placement --json`, or null.
    fn placement(&self, space: &str) -> Value {
        let rows = ok(&self.store, &["placement", "--json"]);
        let row = rows.lines().map(parse).find(|row| row["space"] == space);
        row.unwrap_or_default()
    }

    /// Starts a drop that waits for a peer, and returns once the space rejects writes.
    fn start_drop(&self, space: &str) -> Child {
        let drop = consilience(&self.store)
            .args(["placement", "drop", space, "--yes", "--timeout", "600"])
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        until("the drop has begun", || {
            let write = run(&self.store, &["--space", space, "cite", "tea", "episode"]);
            write.status.code() == Some(3)
        });
        drop
    }
}

#[test]
fn a_space_moves_to_a_node_that_starts_without_spaces() {
    let mut old = Node::start(&["red", "blue"], &[]);
    let mut new = old.add_peer(&["--no-spaces"]);
    assert!(messages(&new.store, &["placement"]).contains("no spaces yet"));

    ok(&new.store, &["placement", "add", "red"]);
    let dropped = ok(&old.store, &["placement", "drop", "red", "--yes", "--json"]);
    assert_eq!(
        parse(&dropped),
        json!({ "space": "red", "state": "dropped", "replicas": 1, "unreachable_replicas": 0, "unknown_replicas": 0 })
    );
    assert!(has_pattern(&new.store, "red", "tea"));
    assert_eq!(new.placement("blue"), Value::Null);
    assert_eq!(
        ok(&old.store, &["placement"]),
        "SPACE  STATE       REPLICAS  UNREACHABLE\n\
         blue   replicated  1         0\n\
         red    dropped     1         0\n"
    );
    // There is nothing left to confirm.
    ok(&old.store, &["placement", "drop", "red"]);

    old.restart(&[]);
    new.restart(&["--no-spaces"]);
    assert!(old.log().contains("placement add SPACE`: red\n"));
    assert!(new.log().contains("from `placement add`: red\n"));
    assert_eq!(old.placement("red")["state"], "dropped");

    ok(&old.store, &["placement", "add", "red"]);
    until("the space is back", || {
        has_pattern(&old.store, "red", "tea")
    });
}

#[test]
fn force_drops_the_last_copy_with_or_without_a_node() {
    let mut node = Node::start(&["red", "blue"], &[]);
    for space in ["red", "blue"] {
        let drop = ["placement", "drop", space, "--force", "--yes"];
        let message = fails(&node.store, 2, &drop[..4]);
        assert!(message.contains("the last copy") && message.contains("remotes keep their files"));
        assert!(has_pattern(&node.store, space, "tea"));

        ok(&node.store, &drop);
        assert!(fails(&node.store, 15, &["--space", space, "ls"]).contains("was dropped"));
        ok(&node.store, &["placement", "add", space]);
        assert_eq!(ok(&node.store, &["--space", space, "ls", "--json"]), "");
        if space == "red" {
            node.stop();
        }
    }
}

#[test]
fn placement_needs_a_running_node() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    fails(&store, 10, &["placement", "add", "red"]);
    assert!(!store.exists());

    ok(&store, &["--space", "red", "cite", "tea", "episode"]);
    let hint = format!("run `consilience --store {} serve`", store.display());
    for arguments in [
        &["placement"][..],
        &["placement", "add", "red"],
        &["placement", "drop", "red", "--yes"],
    ] {
        let message = fails(&store, 13, arguments);
        assert!(message.contains(&hint), "{message}");
    }

    let status = parse(&ok(&store, &["status", "--json"]));
    assert_eq!(status["spaces"][0].get("replicas"), Some(&Value::Null));
    assert!(!ok(&store, &["status"]).contains("REPLICAS"));
}

#[test]
fn a_space_can_be_paused_and_resumed_before_a_node_runs() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    ok(&store, &["--space", "red", "cite", "tea", "episode"]);
    let paused = || {
        consilience::Cluster::saved_spaces_in(&store)
            .unwrap()
            .paused
    };

    fails(&store, 1, &["placement", "pause", "red", "typo"]);
    assert!(paused().is_empty());
    ok(&store, &["placement", "pause", "red"]);
    assert_eq!(paused().len(), 1);
    ok(&store, &["placement", "add", "red"]);
    assert!(paused().is_empty());
}

#[test]
fn one_bad_space_fails_the_command_before_it_changes_the_others() {
    let node = Node::start(&["red", "blue"], &["--replicate", "red"]);
    let _peer = node.add_peer(&[]);
    let before = ok(&node.store, &["placement"]);

    for (code, arguments, problem) in [
        (14, &["add", "blue", ".local"][..], "starts with a dot"),
        (14, &["add", "blue", ""], "empty"),
        (1, &["pause", "red", "typo"], "no space \"typo\""),
        (1, &["drop", "--yes", "red", "typo"], "no space \"typo\""),
        (14, &["drop", "--yes", "red", "blue"], "is not replicated"),
        (2, &["drop", "red"], "use --yes"),
        (2, &["drop", "--yes"], "<SPACE>"),
    ] {
        let message = fails(&node.store, code, &[&["placement"], arguments].concat());
        assert!(message.contains(problem), "{message}");
    }
    assert_eq!(ok(&node.store, &["placement"]), before);
}

#[test]
fn sharing_and_dropping_ask_in_a_terminal() {
    let node = Node::start(&["red"], &["--no-spaces"]);
    let _peer = node.add_peer(&[]);

    for (command, answer, code, state) in [
        ("placement add red", "n", 1, "not replicated"),
        ("placement add red", "y", 0, "replicated"),
        ("placement drop red", "n", 1, "replicated"),
        ("placement drop red", "y", 0, "dropped"),
    ] {
        let output = in_terminal(&node.store, command, answer);
        let screen = String::from_utf8(output.stdout).unwrap();
        assert_eq!(output.status.code(), Some(code), "{screen}");
        assert!(screen.contains("red (1 pattern)"), "{screen}");
        assert_eq!(node.placement("red")["state"], state);
    }
}

#[test]
fn the_last_replica_is_kept() {
    let node = Node::start(&["red", "blue"], &[]);
    let drop = ["placement", "drop", "red", "blue", "--yes", "--timeout=0"];
    let message = fails(&node.store, 13, &drop);
    assert!(message.contains("which was kept"), "{message}");
    assert!(message.contains("after an error: blue"), "{message}");

    assert!(has_pattern(&node.store, "red", "tea"));
    ok(&node.store, &["--space", "red", "cite", "milk", "episode"]);
}

#[test]
fn a_drop_continues_after_ctrl_c() {
    let node = Node::start(&["red"], &[]);
    let drop = node.start_drop("red");
    signal(&drop, "-INT");
    let output = drop.wait_with_output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(130), "{message}");
    assert!(message.contains("continues the current drop"), "{message}");

    assert_eq!(node.placement("red")["state"], "dropping");
    fails(&node.store, 3, &["placement", "add", "red"]);

    let peer = node.add_peer(&[]);
    until("the drop has completed", || {
        node.placement("red")["state"] == "dropped"
    });
    assert!(has_pattern(&peer.store, "red", "tea"));
}

#[test]
fn a_drop_reports_that_its_node_has_stopped() {
    let mut node = Node::start(&["red"], &[]);
    let drop = node.start_drop("red");
    node.stop();

    let output = drop.wait_with_output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(13), "{message}");
    assert!(message.contains("stopped while dropping"), "{message}");
    ok(&node.store, &["--space", "red", "cite", "milk", "episode"]);
}

#[test]
#[ignore = "slow"]
fn commands_on_a_dropped_space_exit_with_15_and_do_not_use_another_space() {
    let mut node = Node::start(&["default", "red"], &ANY_PORT);
    let _peer = node.add_peer(&[]);
    let store = node.store.clone();
    let backup = node.directory.path().join("backup.jsonl");
    let backup = backup.to_str().unwrap();
    let backup_of_all = format!("{backup}.all");
    ok(&store, &["dump", "--output", backup]);
    ok(&store, &["dump", "--all", "--output", &backup_of_all]);
    let mut assistant = Client::start(consilience(&store).arg("mcp"));
    assistant.data("read_graph", &json!({}));

    ok(&store, &["placement", "drop", "default", "--yes"]);
    let result = assistant.call("read_graph", &json!({}));
    assert_eq!(result["isError"], true);
    assert!(result.to_string().contains("placement add"), "{result}");
    assistant.close();
    until("the metrics omit the space", || {
        let (status, metrics) = get(&node.served, "/metrics");
        assert_eq!(status, 200, "{metrics}");
        !metrics.contains("space=\"default\"")
    });

    let hint = format!("`consilience --store {} placement add", store.display());
    let check_commands = || {
        for arguments in [
            &["get", "tea"][..],
            &["ls"],
            &["watch"],
            &["dump"],
            &["observe", "milk", "--text", "Oat milk."],
            &["remove", "tea"],
            &["erase", "tea"],
            &["load", backup],
            &["mcp"],
        ] {
            let message = fails(&store, 15, arguments);
            assert!(message.contains("\"default\" was dropped"), "{message}");
            assert!(message.contains(&hint), "{message}");
        }
        let message = fails(&store, 0, &["load", &backup_of_all]);
        let skipped = "skipped the space \"default\", which was dropped";
        assert!(message.contains(skipped), "{message}");
        let export = format!("{backup}.export");
        ok(&store, &["--space", "red", "mcp", "--export", &export]);
    };
    check_commands();
    node.stop();
    check_commands();
    assert!(!has_pattern(&store, "red", "milk"));
}

fn await_metric(node: &Node, line: &str) {
    until(line, || {
        let metrics = get(&node.served, "/metrics").1;
        metrics.lines().any(|metric| metric == line)
    });
}

#[test]
fn status_and_monitoring_show_the_replicas() {
    let node = Node::start(&["red", "blue"], &ANY_PORT);
    let mut peer = node.add_peer(&["--replicate", "red", "--replicate", "green"]);
    assert!(has_pattern(&peer.store, "red", "tea") && !has_pattern(&peer.store, "blue", "tea"));
    let row = |document: &str, name: &str| {
        let document = parse(document);
        let spaces = document["spaces"].as_array().unwrap();
        let row = spaces.iter().find(|row| row["space"] == name);
        row.unwrap().clone()
    };

    await_metric(&node, "consilience_replicas{space=\"red\"} 2");
    await_metric(&node, "consilience_replicas{space=\"blue\"} 1");
    let cluster = get(&node.served, "/cluster.json").1;
    for document in [ok(&node.store, &["status", "--json"]), cluster] {
        assert_eq!(row(&document, "red")["replicas"], 2);
        assert_eq!(row(&document, "blue")["replicas"], 1);
    }
    assert_eq!(get(&node.served, "/health").0, 200);

    ok(&node.store, &["placement", "pause", "blue"]);
    peer.stop();
    await_metric(&node, "consilience_unreachable_replicas{space=\"red\"} 1");
    let status = ok(&node.store, &["status"]);
    assert!(status.contains("1 (+1 unreachable)\n"), "{status}");
    assert!(status.contains("0 (not replicated here)\n"), "{status}");
    let status = ok(&node.store, &["status", "--json"]);
    assert_eq!(row(&status, "blue")["replicated"], false);
}

#[test]
#[ignore = "needs Chromium"]
fn the_web_ui_shows_unreachable_replicas_and_paused_spaces() {
    let node = Node::start(&["red", "blue"], &ANY_PORT);
    let mut peer = node.add_peer(&["--replicate", "red"]);
    await_metric(&node, "consilience_replicas{space=\"red\"} 2");
    ok(&node.store, &["placement", "pause", "blue"]);
    peer.stop();
    await_metric(&node, "consilience_unreachable_replicas{space=\"red\"} 1");

    let page = open_page(node.directory.path(), &node.served, "");
    assert!(page.contains(">+1 unreachable<"), "{page}");
    assert!(page.contains(">not replicated here<"), "{page}");
}

#[test]
fn invite_and_join_respect_paused_and_added_spaces() {
    let mut guest = Node::start(&["red", "blue", "green"], &[]);
    ok(&guest.store, &["placement", "pause", "red", "green"]);
    // The node would also share every future space.
    fails(&guest.store, 2, &["--space", "blue", "invite"]);
    let message = messages(&guest.store, &["invite"]);
    assert!(message.contains("spaces: blue (1 pattern)\n"), "{message}");
    assert!(message.contains("not shared: green (1 pattern), red"));

    guest.restart(&["--no-spaces"]);
    ok(&guest.store, &["placement", "add", "green"]);
    let message = fails(&guest.store, 2, &["invite", "--replicate", "blue"]);
    assert!(message.contains("other spaces: green."), "{message}");

    // Without a running node, the saved settings still decide what is uploaded.
    guest.stop();
    let host = Node::start(&[], &[]);
    let message = messages(&guest.store, &["join", &host.ticket(), "--replicate=red"]);
    assert!(
        message.contains("cluster: green (1 pattern)\n"),
        "{message}"
    );
    assert!(message.contains(" serve --keep-limits`"), "{message}");
    let uploaded = ["red", "blue", "green"].map(|space| has_pattern(&host.store, space, "tea"));
    assert_eq!(uploaded, [false, false, true]);
}

#[test]
fn joining_another_cluster_reports_the_added_spaces_that_stop_replicating() {
    let node = Node::start(&[], &["--no-spaces"]);
    let other = Node::start(&[], &[]);
    ok(&node.store, &["placement", "add", "red", "blue"]);

    let message = messages(&node.store, &["join", "--replace", &other.ticket()]);
    assert!(message.contains("placement add blue red`"), "{message}");
    assert_eq!(node.placement("red")["state"], "not replicated");
}

#[test]
fn contradictory_options_are_rejected_before_a_store_is_created() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    for (code, command) in [
        (2, "--space red serve --no-spaces"),
        (2, "serve --no-spaces --replicate red"),
        (2, "serve --no-spaces --exchange ."),
        (2, "--space red service -- --replicate blue"),
        (14, "serve --replicate .local"),
        (14, "service -- --replicate .local"),
    ] {
        fails(&store, code, &command.split(' ').collect::<Vec<_>>());
    }
    assert!(!store.exists());

    let unit = ok(&store, &["service", "--systemd", "--", "--no-spaces"]);
    assert!(unit.contains(r#""serve" "--no-spaces""#), "{unit}");
}
