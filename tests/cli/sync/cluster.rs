//! Tests for stores that are written independently and then synced by two `serve` processes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::thread::{sleep, spawn};
use std::time::Duration;

use consilience::{ErrorKind, Store};

use super::oracle::{Oracle, check, expect};
use crate::samples::data;
use crate::{Served, consilience, fails, json, ok, run, signal, until};

/// Two stores with different data, and the expected result of merging them.
struct Pair {
    folder: tempfile::TempDir,
    a: PathBuf,
    b: PathBuf,
    oracle: Oracle,
}

impl Pair {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let a = folder.path().join("a");
        let b = folder.path().join("b");
        let files = data(folder.path());
        for (store, file) in [&a, &b].into_iter().zip(&files) {
            ok(
                store,
                &["load", "--as-observations", file.to_str().unwrap()],
            );
        }
        Self {
            a,
            b,
            oracle: expect(&files),
            folder,
        }
    }

    fn serve(&self, store: &Path, peers: &[&Served], args: &[&str]) -> Served {
        let key = self.folder.path().join("cluster.key");
        let mut all = vec!["--cluster-key", key.to_str().unwrap()];
        for peer in peers {
            all.extend(["--peer", peer.address()]);
        }
        all.extend(args);
        Served::start(store, &all)
    }

    /// Waits until both nodes have the same events, then checks their dumps against the oracle.
    fn check(&self) {
        let state = |store: &Path| {
            let status = json(&ok(store, &["status", "--json"]));
            (
                status["spaces"][0]["events"].clone(),
                status["spaces"][0]["root"].clone(),
            )
        };
        until("the stores converge", || state(&self.a) == state(&self.b));
        let dump = ok(&self.a, &["dump"]);
        assert!(dump == ok(&self.b, &["dump"]), "the dumps differ");
        check(&dump, &self.oracle);
    }
}

#[test]
#[ignore = "slow"]
fn two_processes_converge_on_exactly_the_loaded_data() {
    let pair = Pair::new();
    let a = pair.serve(&pair.a, &[], &[]);
    let _b = pair.serve(&pair.b, &[&a], &[]);
    pair.check();
}

#[test]
#[ignore = "slow"]
fn a_process_that_is_killed_during_the_first_sync_loses_nothing() {
    let pair = Pair::new();
    let a = pair.serve(&pair.a, &[], &[]);
    let count = |store: &Path| {
        json(&ok(store, &["status", "--json"]))["spaces"][0]["events"]
            .as_u64()
            .unwrap()
    };
    let before = count(&pair.b);
    let b = pair.serve(&pair.b, &[&a], &[]);
    until("the first events arrive", || count(&pair.b) > before);
    b.kill();
    let _b = pair.serve(&pair.b, &[&a], &[]);
    pair.check();
}

#[test]
#[ignore = "slow"]
fn nodes_converge_without_gossip_and_with_truncated_logs() {
    let pair = Pair::new();
    // The events are no longer in the logs, so the nodes must use Merkle anti-entropy.
    ok(&pair.a, &["compact"]);
    ok(&pair.b, &["compact"]);
    let a = pair.serve(&pair.a, &[], &["--no-gossip"]);
    let _b = pair.serve(&pair.b, &[&a], &["--no-gossip"]);
    pair.check();
    ok(&pair.a, &["cite", "new", "episode"]);
    until("a live write arrives", || {
        crate::run(&pair.b, &["get", "new"]).status.success()
    });
}

#[test]
#[ignore = "slow"]
fn stores_joined_by_a_ticket_reconnect_after_restarts() {
    let folder = tempfile::tempdir().unwrap();
    let a = folder.path().join("a");
    let b = folder.path().join("b");
    ok(&a, &["cite", "--space", "one", "from-a", "e"]);
    ok(&b, &["cite", "--space", "two", "from-b", "e"]);
    let served = Served::start(&a, &[]);
    let ticket = ok(&a, &["invite"]);
    let joined = ok(&b, &["join", ticket.trim()]);
    assert!(joined.contains("connected to"), "{joined}");
    let has = |store: &Path, space: &str, id: &str| {
        crate::run(store, &["get", "--space", space, id])
            .status
            .success()
    };
    let served_b = Served::start(&b, &[]);
    until("both nodes have all spaces", || {
        has(&a, "two", "from-b") && has(&b, "one", "from-a")
    });
    served.kill();
    served_b.kill();
    ok(&a, &["cite", "--space", "one", "offline", "e"]);
    let _served = [Served::start(&a, &[]), Served::start(&b, &[])];
    until("the nodes reconnect", || has(&b, "one", "offline"));
    ok(&b, &["wait"]);
    let status = ok(&a, &["status"]);
    assert!(status.contains("in sync"), "{status}");
}

#[test]
fn serve_waits_for_a_command_that_has_the_store_open() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("a");
    ok(&store, &["cite", "p", "e"]);
    let mut watch = consilience(&store);
    let mut watch = watch.arg("watch").stdout(Stdio::null()).spawn().unwrap();
    until("the store is open", || {
        UnixStream::connect(store.join("control.sock")).is_ok()
    });
    let stop = spawn(move || {
        sleep(Duration::from_millis(500));
        watch.kill().unwrap();
        watch.wait().unwrap();
    });
    Served::start(&store, &[]);
    stop.join().unwrap();
}

#[test]
fn a_command_continues_if_the_serving_process_is_killed() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("a");
    let file = folder.path().join("first.jsonl");
    fs::write(&file, r#"{"pattern":"first","text":"first"}"#).unwrap();
    let served = Served::start(&store, &[]);
    let mut load = consilience(&store);
    let load = load.args(["load", "--as-observations"]).arg(&file).arg("-");
    let mut load = load.stdin(Stdio::piped()).spawn().unwrap();
    until("the first file is loaded", || {
        run(&store, &["get", "first"]).status.success()
    });
    served.kill();
    let mut input = load.stdin.take().unwrap();
    input
        .write_all(br#"{"pattern":"second","text":"second"}"#)
        .unwrap();
    drop(input);
    assert!(load.wait().unwrap().success());
    ok(&store, &["get", "second"]);
}

/// Each command either opens the store itself, or goes through another process that has it open and
/// is about to exit.
#[test]
#[ignore = "slow"]
fn concurrent_commands_all_succeed() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    for round in 0..5 {
        let cite = |number| {
            let id = format!("{round}-{number}");
            consilience(&store)
                .args(["cite", &id, "episode"])
                .spawn()
                .unwrap()
        };
        let commands: Vec<Child> = (0..12).map(cite).collect();
        assert!(
            commands
                .into_iter()
                .all(|mut command| command.wait().unwrap().success())
        );
    }
    assert_eq!(ok(&store, &["ls"]).lines().count(), 61);
}

#[test]
fn a_new_cluster_key_needs_a_store_and_a_valid_address() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    for command in [&["invite"][..], &["revoke", "peer"], &["admit"]] {
        fails(&store, 10, command);
    }
    ok(&store, &["cite", "pattern", "episode"]);
    let address = "/ip4/192.0.2.1/tcp/4747";
    let before = ok(&store, &["invite", "--address", address]);
    fails(
        &store,
        14,
        &["invite", "--rotate", "--address", "192.0.2.1:4747"],
    );
    assert_eq!(ok(&store, &["invite", "--address", address]), before);
    assert_ne!(
        ok(&store, &["invite", "--rotate", "--address", address]),
        before
    );
}

#[test]
fn commands_wait_for_a_process_that_opens_the_store() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("a");
    ok(&store, &["cite", "p", "e"]);
    let lock = |wait: &str, command: &str| {
        let mut lock = Command::new("flock");
        lock.arg(wait)
            .arg(store.join("LOCK"))
            .arg(command)
            .stdin(Stdio::piped())
            .spawn()
            .unwrap()
    };
    // Stands in for a process that is not responding yet. It exits when its stdin is closed.
    let process = lock("--exclusive", "cat");
    until("the store is locked", || {
        !lock("--nonblock", "true").wait().unwrap().success()
    });
    let command = consilience(&store)
        .arg("ls")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    sleep(Duration::from_millis(500));
    process.wait_with_output().unwrap();
    let output = command.wait_with_output().unwrap();
    assert!(output.status.success() && String::from_utf8(output.stdout).unwrap().contains('p'));
}

/// Regression test: failing to write a message used to stop the network silently.
#[test]
#[ignore = "slow"]
fn a_node_keeps_running_when_logging_fails() {
    let folder = tempfile::tempdir().unwrap();
    let [store, peer] = ["store", "peer"].map(|name| folder.path().join(name));
    ok(&store, &["cite", "pattern", "episode"]);
    for log in [File::create("/dev/full").unwrap().into(), closed_pipe()] {
        let served = Served::start_with_log(&store, log);
        for _ in 0..3 {
            let port = served
                .address()
                .rsplit('/')
                .find_map(|part| part.parse().ok())
                .unwrap();
            // The node logs the connection from a non-member.
            drop(
                TcpStream::connect(("127.0.0.1", port))
                    .unwrap()
                    .write_all(b"hello"),
            );
        }
        let ticket = ok(&store, &["invite", "--address", served.address()]);
        ok(&peer, &["join", "--replace", ticket.trim()]);
        ok(&peer, &["sync", served.address()]);
        assert_eq!(ok(&peer, &["ls"]).lines().count(), 2);
    }
}

fn closed_pipe() -> Stdio {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    writer.into()
}

#[test]
fn idle_clients_do_not_lock_others_out() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let _served = Served::start(&store, &[]);
    let connect = |_| UnixStream::connect(store.join("control.sock")).unwrap();
    let _silent: Vec<UnixStream> = (0..200).map(connect).collect();
    ok(&store, &["cite", "pattern", "episode"]);
}

#[test]
#[ignore = "slow"]
fn a_machine_is_revoked_on_all_nodes_by_its_name() {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["desktop", "server", "laptop"].map(|name| folder.path().join(name));
    let [desktop, server, laptop] = &stores;
    let start = |store: &PathBuf| {
        Served::start(
            store,
            &["--name", store.file_name().unwrap().to_str().unwrap()],
        )
    };
    let nodes = stores.each_ref().map(start);
    let ticket = ok(desktop, &["invite", "--address", nodes[0].address()]);
    for store in [server, laptop] {
        ok(store, &["join", ticket.trim()]);
    }
    let state = |store: &Path, name: &str| {
        let peers = ok(store, &["peers", "--json"]);
        let mut peers = peers.lines().map(json);
        peers
            .find(|peer| peer["name"] == name)
            .map(|peer| peer["state"].clone())
    };
    until("all nodes know each other", || {
        state(desktop, "server").is_some() && state(server, "laptop") == Some("in sync".into())
    });

    // Nothing changes unless every argument identifies exactly one peer.
    for (arguments, why) in [
        (["revoke", "laptop", "tablet"], "\"tablet\""),
        (["revoke", "laptop", "12D3KooW"], "several peers"),
    ] {
        let message = fails(desktop, 14, &arguments);
        assert!(message.contains(why), "{message}");
    }
    assert_eq!(ok(desktop, &["admit"]), "");

    let revoked = crate::run(desktop, &["revoke", "laptop"]);
    let message = String::from_utf8(revoked.stderr).unwrap();
    assert!(
        revoked.status.success() && message.contains("--rotate"),
        "{message}"
    );
    until("the other node refuses the revoked peer", || {
        state(server, "laptop") == Some("revoked".into())
    });
    let id = nodes[2].ready["peer_id"].as_str().unwrap();
    assert!(ok(server, &["admit"]).contains(id));
    ok(server, &["admit", &id[id.len() - 8..]]);
    until("the laptop reconnects", || {
        state(desktop, "laptop") == Some("in sync".into())
    });
}

/// Whether any file in the store directory contains the given text.
pub fn contains(store: &Path, text: &str) -> bool {
    let grep = Command::new("grep")
        .args(["-rqa", text])
        .arg(store)
        .status();
    grep.unwrap().success()
}

#[test]
fn an_erased_pattern_is_deleted_from_every_disk() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b, c] = ["a", "b", "c"].map(|name| folder.path().join(name));
    let key = folder.path().join("cluster.key");
    let key = ["--cluster-key", key.to_str().unwrap()];
    ok(&a, &["cite", "the-secret-password", "ep-1"]);
    ok(&a, &["cite", "tea", "ep-1"]);
    let served = Served::start(&a, &[&key[..], &["--name", "a"]].concat());
    let start = |store: &Path, name: &str| {
        let peer = ["--peer", served.address(), "--name", name];
        Served::start(store, &[&key[..], &peer].concat())
    };
    let _b = start(&b, "b");
    let away = start(&c, "c");
    let all = [&a, &b, &c];
    until("all nodes have the secret", || {
        all.iter().all(|store| contains(store, "the-secret"))
    });
    until("b knows c", || ok(&b, &["peers"]).contains("c ("));
    away.kill();
    until("c is offline", || {
        ok(&a, &["peers"]).contains("unreachable")
    });
    // This pattern was removed earlier, but its bytes are still on disk.
    ok(&b, &["remove", "the-secret-password"]);
    let output = run(&b, &["erase", "the-secret-password", "--json"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let states: BTreeMap<String, bool> = String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|row| {
            (
                json(row)["node"].as_str().unwrap().into(),
                json(row)["erased"] == true,
            )
        })
        .collect();
    assert_eq!(
        states,
        [("a", true), ("b", true), ("c", false)]
            .map(|(n, e)| (n.into(), e))
            .into()
    );
    assert!(
        !contains(&a, "the-secret") && !contains(&b, "the-secret") && contains(&c, "the-secret")
    );
    let _c = start(&c, "c");
    until("c erases the secret after it reconnects", || {
        !contains(&c, "the-secret")
    });
    ok(&c, &["get", "tea"]);
}

#[test]
fn a_store_that_leaves_its_cluster_keeps_its_patterns() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| folder.path().join(name));
    ok(&a, &["cite", "tea", "ep-1"]);
    let served = Served::start(&a, &[]);
    let ticket = ok(&a, &["invite", "--address", served.address()]);
    ok(&b, &["join", ticket.trim()]);
    let _b = Served::start(&b, &[]);
    until("b has the pattern", || {
        run(&b, &["get", "tea"]).status.success()
    });
    ok(&b, &["leave"]);
    assert_eq!(ok(&b, &["peers"]), "");
    ok(&b, &["cite", "coffee", "ep-1"]);
    until("a has lost contact", || {
        ok(&a, &["peers"]).contains("unreachable")
    });
    assert!(run(&b, &["get", "tea"]).status.success());
    fails(&a, 1, &["get", "coffee"]);
}

#[test]
fn nohup_keeps_a_store_served_after_the_terminal_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let program = consilience(&store).get_program().to_owned();
    let mut command = Command::new("nohup");
    command
        .arg(program)
        .args(["serve", "--listen", "/ip4/127.0.0.1/tcp/0", "--no-mdns"]);
    let served = Served::run(command.env("CONSILIENCE_STORE", &store), Stdio::null());
    signal(&served.process, "-HUP");
    assert!(
        ok(&store, &["status"]).contains("no peers yet"),
        "the store is still served"
    );
}

#[test]
#[ignore = "needs root"]
fn a_store_on_a_full_disk_can_still_be_copied() {
    let folder = tempfile::tempdir().unwrap();
    let disk = folder.path().join("disk");
    let peer = folder.path().join("peer");
    fs::create_dir(&disk).unwrap();
    let mount = crate::mount::Mount::small_disk(&disk, "16m");
    let store = disk.join("store");
    ok(&store, &["cite", "door", "ep-1"]);
    let mut rest = File::create(disk.join("rest")).unwrap();
    while rest.write_all(&[1; 512]).is_ok() {}
    drop(rest);
    let served = Served::start(&store, &["--zone", "home"]);
    let ticket = ok(&store, &["invite", "--address", served.address()]);
    ok(&peer, &["join", ticket.trim()]);
    ok(&peer, &["sync", served.address()]);
    ok(&peer, &["get", "door"]);

    // The keys are saved as soon as there is free disk space.
    fs::remove_file(disk.join("rest")).unwrap();
    until("the keys are stored", || {
        ["network.key", "cluster.key", "peers.json"]
            .iter()
            .all(|file| store.join(file).exists())
    });
    drop(served);
    let served = Served::start(&store, &[]);
    ok(&peer, &["sync", served.address()]);
    drop(served);
    mount.unmount();
}

/// Creates a store with one pattern in each of the spaces "default", "team" and ".local". The id
/// of each pattern is the name of the store.
fn store_with_spaces(parent: &Path, name: &str) -> PathBuf {
    let store = parent.join(name);
    for space in ["default", "team", ".local"] {
        ok(&store, &["--space", space, "cite", name, "episode"]);
    }
    store
}

pub fn has_pattern(store: &Path, space: &str, pattern: &str) -> bool {
    run(store, &["--space", space, "get", "--exact", pattern])
        .status
        .success()
}

/// Runs a command that must succeed, and returns its stderr.
pub fn messages(store: &Path, args: &[&str]) -> String {
    fails(store, 0, args)
}

/// Runs a command in a pseudo-terminal, types `answer`, and returns the terminal output as stdout.
pub fn in_terminal(store: &Path, arguments: &str, answer: &str) -> Output {
    let line = format!("'{}' {arguments}", env!("CARGO_BIN_EXE_consilience"));
    let mut process = Command::new("script")
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .env("CONSILIENCE_STORE", store)
        .env_remove("CONSILIENCE_SPACE")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = process.stdin.take().unwrap();
    writeln!(keyboard, "{answer}").unwrap();
    process.wait_with_output().unwrap()
}

#[test]
fn a_membership_command_that_changes_nothing_does_not_start_a_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    let peer = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA";
    ok(store, &["cite", "rain", "ep-1"]);

    let commands: [(i32, &[&str]); 6] = [
        (0, &["admit"]),
        (14, &["admit", "laptop"]),
        (14, &["revoke", peer, "laptop"]),
        (14, &["forget", "laptop"]),
        (1, &["forget", peer]),
        (0, &["forget", "--opinions", "--yes"]),
    ];
    for (code, args) in commands {
        fails(store, code, args);
        assert!(!store.join("network.key").exists(), "{args:?}");
    }

    let hint = messages(store, &["revoke", peer]);
    let rotate = format!("--store {} invite --rotate", store.display());
    assert!(hint.contains(&rotate), "{hint}");

    // A backup may leave out the keys.
    for key in ["network.key", "cluster.key"] {
        fs::remove_file(store.join(key)).unwrap();
    }
    assert!(ok(store, &["admit"]).contains("revoked"));
}

#[test]
fn an_invite_for_one_space_is_refused_if_the_node_replicates_others() {
    let folder = tempfile::tempdir().unwrap();
    let store = store_with_spaces(folder.path(), "host");
    for (serve_options, others) in [(&[][..], "all"), (&["--space", "default"], "default")] {
        let _served = Served::start(&store, serve_options);
        let key = fs::read(store.join("cluster.key")).unwrap();

        let output = run(&store, &["--space", "team", "invite", "--rotate"]);
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{message}");
        assert!(message.contains("covers the whole store"), "{message}");
        assert!(
            message.contains(&format!("other spaces: {others}.")),
            "{message}"
        );
        assert_eq!(output.stdout, [] as [u8; 0]);
        assert_eq!(fs::read(store.join("cluster.key")).unwrap(), key);
    }
}

#[test]
fn an_invite_lists_what_the_ticket_gives_access_to() {
    let folder = tempfile::tempdir().unwrap();
    let store = store_with_spaces(folder.path(), "host");
    let listing = "including future spaces: default (1 pattern), team (1 pattern)\n";

    // Without a running node, the store saves the list.
    let limited = store_with_spaces(folder.path(), "limited");
    for args in [&["--space", "team", "invite"][..], &["invite"]] {
        let message = messages(&limited, args);
        assert!(
            message.contains("replicates: team (1 pattern)"),
            "{message}"
        );
        assert!(message.contains("`placement add`: default"), "{message}");
    }

    // The variable is a default for other commands, and not a request to share one space.
    let _served = Served::start(&store, &[]);
    let output = consilience(&store)
        .env("CONSILIENCE_SPACE", "team")
        .arg("invite")
        .output();
    let output = output.unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.success() && message.contains(listing),
        "{message}"
    );
    assert!(
        message.contains("CONSILIENCE_SPACE does not limit `invite`"),
        "{message}"
    );
}

#[test]
fn two_stores_can_share_one_space_and_keep_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let host = store_with_spaces(folder.path(), "host");
    let guest = store_with_spaces(folder.path(), "guest");
    let _served = Served::start(&host, &["--space", "team"]);

    let invite = run(&host, &["--space", "team", "invite"]);
    let message = String::from_utf8(invite.stderr).unwrap();
    assert!(
        message.contains("this node replicates: team (1 pattern)\n"),
        "{message}"
    );
    assert!(
        message.contains("not shared until you run `placement add`: default (1 pattern)"),
        "{message}"
    );

    let ticket = String::from_utf8(invite.stdout).unwrap();
    messages(&guest, &["join", ticket.trim()]);
    assert!(has_pattern(&guest, "team", "host") && !has_pattern(&guest, "default", "host"));
    let message = messages(&host, &["invite"]);
    assert!(
        message.contains("every space that the other nodes replicate"),
        "{message}"
    );
}

#[test]
#[ignore = "slow"]
fn a_join_for_one_space_uploads_only_that_space() {
    let folder = tempfile::tempdir().unwrap();
    let host = store_with_spaces(folder.path(), "host");
    let guest = store_with_spaces(folder.path(), "guest");
    let _served = Served::start(&host, &[]);
    let ticket = ok(&host, &["invite"]);
    let join = ["--space", "team", "join", ticket.trim()];

    let message = messages(&guest, &join);
    assert!(message.contains("cluster: team (1 pattern)\n"), "{message}");
    assert!(
        message.contains("not shared until you run `placement add`: default (1 pattern)"),
        "{message}"
    );
    // These commands connect to the host too.
    ok(&guest, &["invite"]);
    ok(&guest, &["admit"]);
    assert!(has_pattern(&host, "team", "guest") && !has_pattern(&host, "default", "guest"));

    // A join also replaces the list of a running node.
    let _served_guest = Served::start(&guest, &["--replicate", "default", "--replicate", "team"]);
    let message = messages(&guest, &join);
    assert!(message.contains("cluster: team ("), "{message}");
    let saved = consilience::Cluster::saved_spaces_in(&guest).unwrap();
    assert_eq!(saved.list().unwrap(), ["team"]);
}

#[test]
fn a_join_without_a_terminal_lists_the_upload_and_proceeds() {
    let folder = tempfile::tempdir().unwrap();
    let host = folder.path().join("host");
    let _served = Served::start(&host, &[]);
    let ticket = ok(&host, &["invite"]);

    let message = messages(&folder.path().join("empty"), &["join", ticket.trim()]);
    assert!(!message.contains("uploads"), "{message}");

    let guest = store_with_spaces(folder.path(), "guest");
    ok(&guest, &["--space", "team", "remove", "guest"]);
    let message = messages(&guest, &["join", ticket.trim()]);
    let listing = "cluster: default (1 pattern), team (only removed patterns)\n";
    assert!(message.contains(listing), "{message}");
    assert!(has_pattern(&host, "default", "guest"));
}

#[test]
#[ignore = "slow"]
fn a_join_in_a_terminal_uploads_only_after_confirmation() {
    let folder = tempfile::tempdir().unwrap();
    let host = folder.path().join("host");
    let _served = Served::start(&host, &[]);
    let join = format!("join {}", ok(&host, &["invite"]).trim());
    let guest = store_with_spaces(folder.path(), "guest");

    let declined = in_terminal(&guest, &join, "n");
    assert_eq!(declined.status.code(), Some(1), "{declined:?}");
    assert!(!guest.join("cluster.key").exists());
    assert_eq!(ok(&host, &["peers"]), "");

    assert!(in_terminal(&guest, &join, "y").status.success());
    assert!(has_pattern(&host, "default", "guest"));
    assert!(
        in_terminal(&guest, &format!("{join} --yes"), "n")
            .status
            .success()
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs `script` from util-linux")]
fn an_exchange_with_a_new_key_asks_once() {
    let folder = tempfile::tempdir().unwrap();
    let guest = store_with_spaces(folder.path(), "guest");
    let shared = folder.path().join("shared");
    fs::create_dir(&shared).unwrap();
    let key = folder.path().join("key");
    fs::write(&key, "ab".repeat(32)).unwrap();
    let exchange = format!(
        "exchange '{}' --cluster-key '{}'",
        shared.display(),
        key.display()
    );

    let declined = in_terminal(&guest, &exchange, "n");
    let screen = String::from_utf8(declined.stdout).unwrap();
    assert_eq!(declined.status.code(), Some(1), "{screen}");
    assert!(
        screen.contains("default (1 pattern), team (1 pattern)"),
        "{screen}"
    );
    assert!(!guest.join("cluster.key").exists());
    assert_eq!(fs::read_dir(&shared).unwrap().count(), 0);

    assert!(in_terminal(&guest, &exchange, "y").status.success());
    assert!(
        in_terminal(&guest, &exchange, "n").status.success(),
        "the command asked for confirmation again"
    );
}

#[test]
fn a_second_serve_warns_about_its_network_options() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let _first = Served::start(&store, &[]);
    let log = folder.path().join("second.log");
    let mut second = consilience(&store);
    second.args([
        "--space",
        "team",
        "serve",
        "--http",
        "127.0.0.1:0",
        "--zone",
        "home",
    ]);
    let _second = Served::run(&mut second, File::create(&log).unwrap().into());

    let message = fs::read_to_string(log).unwrap();
    assert!(
        message.contains("--space, --zone have no effect"),
        "{message}"
    );
}

#[test]
fn a_takeover_does_not_recreate_a_store_that_was_moved() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let served = Served::start(&path, &[]);
    let stores = [
        Store::options().shared().create(false).open(&path).unwrap(),
        Store::options().shared().open(&path).unwrap(),
    ];
    served.kill();
    let moved = folder.path().join("moved");
    fs::rename(&path, &moved).unwrap();

    for store in &stores {
        assert_eq!(store.spaces().unwrap_err().kind(), ErrorKind::NoStore);
    }
    assert!(!path.exists());

    fs::rename(&moved, &path).unwrap();
    assert_eq!(stores[0].spaces(), Ok(Vec::new()));
}
