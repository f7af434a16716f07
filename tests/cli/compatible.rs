//! What scripts rely on: the output and the exit codes of commands, and that the files of an old
//! node and old dumps are still read.
//!
//! Unlike the other tests of the command, these are part of a plain `cargo test`.
#![allow(clippy::unwrap_used)]

#[path = "../support/contains.rs"]
mod contains;
#[allow(dead_code)]
mod http;
#[allow(dead_code)]
mod support;

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};
use tempfile::TempDir;

use self::contains::assert_contains;
use self::http::get;
use self::support::{SERVE, Served, consilience, fails, json as parse, ok, run, signal, until};

/// A folder for the stores of a test, and the path of the first one.
fn new_store() -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    (folder, store)
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Runs a command with `--json` that must end with this code. It must print these objects, one on
/// each line. More keys may come, and `null` stands for any value.
fn prints(store: &Path, code: i32, args: &[&str], expected: &Value) -> Vec<Value> {
    let Output {
        status,
        stdout,
        stderr,
    } = run(store, &[args, &["--json"]].concat());
    assert_eq!(
        status.code(),
        Some(code),
        "{args:?}: {}",
        String::from_utf8_lossy(&stderr)
    );
    let rows: Vec<Value> = String::from_utf8(stdout)
        .unwrap()
        .lines()
        .map(parse)
        .collect();
    assert_contains(&json!(rows), expected);
    rows
}

/// Runs a command that reads this text, and returns what it prints.
fn ok_with_input(store: &Path, args: &[&str], input: &str) -> String {
    let mut command = consilience(store);
    let command = command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut process = command.spawn().unwrap();
    process
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    let output = process.wait_with_output().unwrap();
    assert!(output.status.success(), "{args:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Writes two patterns, and changes a byte of the first one on the disk.
fn damage(store: &Path) {
    ok(store, &["observe", "damaged", "1", "--embedding", "1"]);
    ok(store, &["cite", "intact", "1"]);
    let log = store.join("log/00000000000000000000.log");
    let mut bytes = fs::read(&log).unwrap();
    let at = bytes
        .windows(7)
        .position(|found| found == b"damaged")
        .unwrap();
    bytes[at] ^= 1;
    fs::write(&log, bytes).unwrap();
}

#[test]
fn patterns_are_written_and_shown() {
    let (folder, store) = new_store();
    let store = &store;
    let description = ["--label", "walks after rain", "--embedding", "0.5,-1,0.25"];
    let observe = [
        "observe",
        "rain",
        "ep-1",
        "ep-2",
        "--confidence",
        "0.5",
        "--strength",
        "0.25",
    ];
    assert_eq!(ok(store, &[&observe[..], &description].concat()), "");
    ok(
        store,
        &[
            "observe",
            "tea",
            "ep-3",
            "--confidence=1",
            "--embedding=[0.5, -1, 0.5]",
        ],
    );
    ok(store, &["observe", "sun", "ep-3", "--embedding", "-1 0 0"]);
    ok(store, &["cite", "rain", "ep-4", "ep-5"]);

    let rain = json!({
        "pattern": "rain",
        "label": "walks after rain",
        "confidence": 0.5,
        "highest_confidence": 0.5,
        "strength": 0.25,
        "dimensions": 3,
        "conflict": false,
        "episode_count": 4,
        "episodes": ["ep-1", "ep-2", "ep-4", "ep-5"],
    });
    let complete = json!({ "embedding": [0.5, -1.0, 0.25] });
    let found = prints(
        store,
        0,
        &["get", "rain", "tea"],
        &json!([rain, { "pattern": "tea" }]),
    );
    assert_contains(&found[0], &complete);
    let all = json!([rain, { "pattern": "sun", "confidence": null }, { "pattern": "tea" }]);
    prints(store, 0, &["ls"], &all);
    prints(store, 0, &["ls", "ai"], &json!([rain]));
    let similar = prints(
        store,
        0,
        &["similar", "rain", "--count", "1"],
        &json!([{
            "pattern": "tea", "label": "tea", "similarity": null, "episode_count": 1,
        }]),
    );
    assert!(similar[0]["similarity"].as_f64().unwrap() > 0.9);
    let vector = folder.path().join("vector");
    fs::write(&vector, "0.5, -1, 0.25").unwrap();
    let by_file = ok(store, &["similar", "--vector", text(&vector), "--json"]);
    assert_eq!(
        ok_with_input(
            store,
            &["similar", "--vector", "-", "--json"],
            "[0.5,-1,0.25]"
        ),
        by_file
    );
    assert_contains(&parse(by_file.lines().next().unwrap()), &rain);
    prints(
        store,
        0,
        &["citing", "ep-3"],
        &json!([{ "pattern": "sun" }, { "pattern": "tea" }]),
    );

    ok(store, &["retract", "rain", "ep-4", "ep-5"]);
    ok(store, &["remove", "sun", "tea"]);
    prints(
        store,
        0,
        &["ls"],
        &json!([{ "pattern": "rain", "episode_count": 2 }]),
    );
    ok(store, &["remove", "--all", "--space", "default"]);
    prints(store, 0, &["ls"], &json!([]));
}

#[test]
fn patterns_are_explained_together() {
    let (folder, store) = new_store();
    let store = &store;
    let peer = &folder.path().join("peer");
    for (store, pattern, episodes, embedding) in [
        (store, "a", &["1", "2"][..], "0,1"),
        (store, "b", &["3"], "0.25,1"),
        (store, "c", &["1", "2"], "1,0"),
        (peer, "a", &["4"], "1,0"),
    ] {
        let rest = ["--confidence", "0.5", "--embedding", embedding];
        ok(store, &[&["observe", pattern], episodes, &rest].concat());
    }
    let belief =
        json!({ "pattern": "a", "also": ["b"], "episodes": ["1", "2", "3"], "conflict": false });
    prints(
        store,
        0,
        &["beliefs", "--similarity", "0.9"],
        &json!([belief, { "also": [] }]),
    );
    // `a` and `c` cite the same episodes. That was listed, but one conversation can support several
    // patterns.
    prints(store, 0, &["conflicts"], &json!([]));

    ok_with_input(store, &["load", "-"], &ok(peer, &["dump"]));
    let described = json!({ "conflict": "descriptions", "patterns": ["a"], "problem": null });
    assert_contains(
        &parse(ok(store, &["conflicts", "--json"]).lines().next().unwrap()),
        &described,
    );
    ok(store, &["retract", "a", "2"]);
    prints(
        store,
        0,
        &["history", "a"],
        &json!([
            {
                "number": 1, "time": null, "replica": null, "episodes": ["1", "2"], "removed": [],
                "confidence": 0.5, "label": "a", "concurrent_with": [],
            },
            { "number": 2, "episodes": [], "removed": ["2"] },
        ]),
    );
}

/// Starts `watch` in the space "default", and returns the first changes after a cursor.
fn watch(store: &Path, cursor: &str, count: usize) -> Value {
    let mut command = consilience(store);
    command.args(["watch", "--after", cursor, "--json", "--space", "default"]);
    let command = command.stdout(Stdio::piped());
    let mut process = command.spawn().unwrap();
    let lines = BufReader::new(process.stdout.take().unwrap())
        .lines()
        .take(count);
    let changes = lines.map(|line| parse(&line.unwrap())).collect();
    process.kill().unwrap();
    process.wait().unwrap();
    changes
}

#[test]
fn watchers_continue_after_a_cursor() {
    let (_folder, store) = new_store();
    ok(&store, &["cite", "rain", "1", "2"]);
    ok(&store, &["cite", "tea", "1"]);
    ok(&store, &["remove", "tea"]);
    // A cursor names the log and a position in it.
    let format = fs::read_to_string(store.join("FORMAT")).unwrap();
    let log = format
        .lines()
        .find_map(|line| line.strip_prefix("log "))
        .unwrap();
    let changes = watch(&store, &format!("{log}:0"), 2);
    assert_contains(
        &changes,
        &json!([
            { "change": "updated", "pattern": "rain", "episodes": 2, "cursor": null },
            { "change": "removed", "pattern": "tea", "cursor": null },
        ]),
    );
    ok(&store, &["cite", "new", "1"]);
    let cursor = changes[1]["cursor"].as_str().unwrap();
    assert_contains(
        &watch(&store, cursor, 1),
        &json!([{ "change": "updated", "pattern": "new" }]),
    );
    let other_log = watch(&store, "0000000000000000:0", 2);
    assert_contains(
        &other_log,
        &json!([{ "change": "reset", "cursor": null }, { "change": "updated" }]),
    );
}

#[test]
fn stores_are_dumped_loaded_and_compared() {
    let (folder, store) = new_store();
    let [copy, file, all] = ["copy", "dump", "all"].map(|name| folder.path().join(name));
    let [store, copy] = [&store, &copy];
    ok(store, &["cite", "rain", "1"]);
    ok(store, &["cite", "sun", "1", "--space", "other"]);
    let dump = ok(store, &["dump"]);
    ok(store, &["dump", "--output", text(&file)]);
    ok(store, &["dump", "-o", text(&all), "--all"]);
    assert_eq!(fs::read_to_string(&file).unwrap(), dump);
    assert_eq!(ok(copy, &["dump", text(store)]), dump);

    let loaded = json!({ "file": text(&all), "space": "default", "patterns": 1, "changed": 1 });
    prints(
        copy,
        0,
        &["load", text(&all)],
        &json!([loaded, { "space": "other" }]),
    );
    assert_contains(
        &parse(&ok_with_input(
            copy,
            &["--json", "--space", "third", "load", "-"],
            &dump,
        )),
        &json!({ "file": "stdin", "space": "third", "patterns": 1, "changed": 1 }),
    );
    // A dump can take the place of a store, also on stdin.
    let root = ok(store, &["root"]);
    assert!(root.trim_end().len() == 32 && ok(copy, &["root", text(&file)]) == root);
    assert_eq!(ok_with_input(copy, &["root", "-"], &dump), root);
    assert_eq!(ok(&file, &["root"]), root);
    prints(
        store,
        0,
        &["root"],
        &json!([{ "space": "default", "root": root.trim_end() }]),
    );
    prints(
        copy,
        0,
        &["status", text(&file)],
        &json!([{ "store": null, "connected": false }]),
    );

    assert_eq!(ok(copy, &["diff", text(store), text(&file)]), "");
    ok(store, &["cite", "rain", "2"]);
    ok(store, &["cite", "tea", "1"]);
    ok(copy, &["cite", "snow", "1"]);
    let differences = json!([
        { "pattern": "rain", "difference": "episodes" },
        { "pattern": "snow", "difference": "only in the second" },
        { "pattern": "tea", "difference": "only in the first" },
    ]);
    prints(copy, 1, &["diff", text(store), text(copy)], &differences);
}

#[test]
fn damaged_stores_are_repaired_and_compacted() {
    let (_folder, store) = new_store();
    damage(&store);
    let lost = json!([{ "space": "default", "pattern": "damaged" }]);
    prints(
        &store,
        1,
        &["verify"],
        &json!([{ "damaged_records": null, "lost": lost }]),
    );
    prints(
        &store,
        1,
        &["repair"],
        &json!([{ "damaged_records": null, "lost": lost }]),
    );
    ok(&store, &["repair", "--accept-loss"]);
    prints(
        &store,
        0,
        &["verify"],
        &json!([{ "damaged_records": 0, "lost": [] }]),
    );
    let sizes = json!([{ "bytes_before": null, "bytes_after": null }]);
    let sizes = &prints(&store, 0, &["compact"], &sizes)[0];
    assert!(sizes["bytes_before"].is_u64() && sizes["bytes_after"].is_u64());
}

#[test]
#[allow(clippy::too_many_lines)] // one scenario, in order
fn machines_join_sync_and_decide_about_peers() {
    let (folder, a) = new_store();
    let [b, key] = ["b", "cluster.key"].map(|name| folder.path().join(name));
    let [a, b] = [&a, &b];
    ok(a, &["cite", "from-a", "1"]);
    ok(a, &["cite", "private", "1", "--space", "other"]);
    let listen = ["--listen", "/ip4/127.0.0.1/tcp/0"];
    let options = [
        "--cluster-key",
        text(&key),
        "--name",
        "first",
        "--zone",
        "home",
    ];
    let served = Served::start(a, &[&listen[..], &options].concat());
    let ready = json!({
        "peer_id": null, "listen": [null, null], "store": a, "control": a.join("control.sock"), "http": null,
    });
    assert_contains(&served.ready, &ready);
    let a_id = served.ready["peer_id"].as_str().unwrap();
    let peer = Served::start(b, &["--no-gossip", "--space", "default", "--json"]);
    let b_id = peer.ready["peer_id"].as_str().unwrap();

    let twice = ["--address", served.address(), "--address", served.address()];
    let ticket = ok(a, &[&["invite"][..], &twice].concat());
    prints(
        a,
        0,
        &[&["invite"][..], &twice].concat(),
        &json!([{ "ticket": ticket.trim_end() }]),
    );
    let joined = ok_with_input(b, &["join", "--json", "-"], &ticket);
    assert_contains(
        &parse(&joined),
        &json!({ "peer_id": a_id, "address": null }),
    );
    ok(b, &["wait", "--timeout", "60"]);
    ok(b, &["get", "from-a"]);
    fails(b, 1, &["get", "private", "--space", "other"]);
    let synced = json!({
        "peer_id": a_id, "sent_bytes": null, "received_bytes": null, "up_to_date": true,
    });
    prints(
        b,
        0,
        &["sync", served.address(), "--timeout", "60"],
        &json!([synced]),
    );

    let row = json!({
        "peer_id": a_id,
        "name": "first",
        "state": "in sync",
        "events_behind": 0,
        "address": null,
        "sent_bytes": null,
        "received_bytes": null,
        "last_contact_seconds": null,
        "failure": null,
        "through_others": false,
        "zone": null,
    });
    prints(b, 0, &["peers"], &json!([row]));
    let space = json!({
        "space": "default", "patterns": 1, "events": 1, "lost": 0, "forks": 0,
        "root": ok(a, &["root", "--space", "default"]).trim_end(),
    });
    prints(
        b,
        0,
        &["status"],
        &json!([{
            "store": b,
            "replica": null,
            "read_only": false,
            "log_bytes": null,
            "write_failure": null,
            "connected": true,
            "spaces": [space],
            "peers": [row],
        }]),
    );

    // A script compares the states as text.
    let has_state = |state: &str| {
        let peers = ok(a, &["peers", "--json"]);
        peers
            .lines()
            .map(parse)
            .any(|peer| peer["peer_id"] == b_id && peer["state"] == state)
    };
    ok(a, &["isolate", b_id]);
    until("the peer is cut off", || has_state("unreachable"));
    ok(a, &["isolate"]);
    until("the peer returns", || has_state("in sync"));
    prints(a, 0, &["admit", "--admission", "listed"], &json!([]));
    until("the peer is not admitted", || has_state("not admitted"));
    let admitted = json!([{ "peer_id": b_id, "decision": "admitted" }]);
    prints(a, 0, &["admit", "--admission", "open", b_id], &admitted);
    prints(
        a,
        0,
        &["revoke", b_id],
        &json!([{ "peer_id": b_id, "decision": "revoked" }]),
    );
    until("the peer is revoked", || has_state("revoked"));
    ok(a, &["forget", b_id]);
}

#[test]
fn a_new_cluster_key_needs_a_new_ticket() {
    let (folder, a) = new_store();
    let b = &folder.path().join("b");
    let [served, peer] = [Served::start(&a, &[]), Served::start(b, &[])];
    let invite = ["invite", "--address", served.address()];
    ok(b, &["join", ok(&a, &invite).trim_end()]);
    let ticket = ok(&a, &[&invite[..], &["--rotate"]].concat());
    fails(b, 14, &["join", ticket.trim_end()]);
    let peer_id = &served.ready["peer_id"];
    prints(
        b,
        0,
        &["join", "--replace", ticket.trim_end()],
        &json!([{ "peer_id": peer_id }]),
    );
    drop(peer);
}

/// Commands about peers also work on a store that is not served.
#[test]
fn a_file_with_the_cluster_key_connects_stores() {
    let (folder, a) = new_store();
    let [b, c, d] = ["b", "c", "d"].map(|name| folder.path().join(name));
    let [key, copy] = ["key", "copy"].map(|name| folder.path().join(name));
    ok(&a, &["cite", "rain", "1"]);
    let served = Served::start(&a, &["--cluster-key", text(&key)]);
    let sync = ["sync", served.address(), "--cluster-key", text(&key)];
    prints(&b, 0, &sync, &json!([{ "up_to_date": true }]));
    ok(&b, &["get", "rain"]);
    let ticket = ok(&a, &["invite", "--address", served.address()]);
    ok(
        &c,
        &["join", ticket.trim_end(), "--cluster-key", text(&copy)],
    );
    assert_eq!(
        fs::read_to_string(&copy).unwrap(),
        fs::read_to_string(&key).unwrap()
    );
    ok(&d, &["cite", "sun", "1"]);
    let ticket = ok(
        &d,
        &[
            "invite",
            "--address",
            served.address(),
            "--cluster-key",
            text(&key),
        ],
    );
    assert_eq!(ticket.lines().count(), 1, "{ticket}");
}

#[test]
fn peers_on_the_command_line_are_connected() {
    let (folder, a) = new_store();
    let [b, key] = ["b", "key"].map(|name| folder.path().join(name));
    let key = ["--cluster-key", text(&key)];
    let served = Served::start(&a, &key);
    let _peer = Served::start(&b, &[&key[..], &["--peer", served.address()]].concat());
    ok(&b, &["wait"]);
    let peer_id = &served.ready["peer_id"];
    prints(
        &b,
        0,
        &["peers"],
        &json!([{ "peer_id": peer_id, "state": "in sync" }]),
    );
}

#[test]
fn monitoring_programs_find_health_and_metrics() {
    let (folder, store) = new_store();
    let (peer, key) = (folder.path().join("peer"), folder.path().join("key"));
    let key = ["--cluster-key", text(&key)];
    ok(&store, &["cite", "rain", "1"]);
    let http = ["--http", "127.0.0.1:0"];
    let served = Served::start(&store, &[&key[..], &http].concat());
    let other = [&key[..], &["--name", "other", "--peer", served.address()]].concat();
    let other = Served::start(&peer, &other);
    let id = format!("peer=\"{}\"", other.ready["peer_id"].as_str().unwrap());
    let peer = [id.as_str(), "name=\"other\""];
    // Whether there is such a line. Its labels can be in any order, and more may come.
    let has = |name: &str, labels: &[&str], value: &str| {
        let metrics = get(&served, "/metrics").1;
        metrics
            .lines()
            .filter(|line| line.split(['{', ' ']).next() == Some(name))
            .any(|line| labels.iter().all(|label| line.contains(label)) && line.ends_with(value))
    };
    let state = [peer[0], peer[1], "state=\"in sync\""];
    until("both are in sync", || {
        has("consilience_peer_state", &state, " 1")
    });
    let space = ["space=\"default\""];
    for (name, labels, value) in [
        ("consilience_patterns", &space[..], " 1"),
        ("consilience_lost_patterns", &space, " 0"),
        ("consilience_events_total", &space, " 1"),
        ("consilience_log_bytes", &[], ""),
        ("consilience_peer_behind_events", &peer, " 0"),
        ("consilience_peer_last_contact_age_seconds", &peer, ""),
        ("consilience_peer_sent_bytes_total", &peer, ""),
        ("consilience_peer_received_bytes_total", &peer, ""),
        ("consilience_peer_pulls_total", &peer, ""),
        ("consilience_peer_comparing_seconds_total", &peer, ""),
    ] {
        assert!(has(name, labels, value), "{name}");
    }
    until("the node is healthy", || get(&served, "/health").0 == 200);
    let healthy = json!({ "healthy": true, "reasons": [] });
    assert_contains(&parse(&get(&served, "/health").1), &healthy);
}

#[test]
fn lost_patterns_fail_health_checks_and_tokens_protect_them() {
    let (_folder, store) = new_store();
    damage(&store);
    assert_eq!(run(&store, &["repair"]).status.code(), Some(1));
    let http = ["--http", "127.0.0.1:0"];
    let mut command = consilience(&store);
    command.env("CONSILIENCE_HTTP_TOKEN", "a-token-for-these-tests");
    let command = command.args(SERVE).args(http);
    let served = Served::run(command, Stdio::null());
    assert_eq!(get(&served, "/health").0, 401);
    let (status, health) = get(&served, "/health?token=a-token-for-these-tests");
    assert_eq!(status, 503);
    assert_contains(
        &parse(&health),
        &json!({ "healthy": false, "reasons": [null] }),
    );
    drop(served);
    let token = ["--http-token", "a-token-for-these-tests"];
    let served = Served::start(&store, &[&http[..], &token].concat());
    assert_eq!(get(&served, "/metrics").0, 401);
}

#[test]
fn variables_replace_options() {
    let (_folder, store) = new_store();
    let run = |variables: &[(&str, &str)], args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_consilience"));
        command
            .env_remove("CONSILIENCE_SPACE")
            .env_remove("CONSILIENCE_STORE");
        command
            .envs(variables.iter().copied())
            .args(args)
            .output()
            .unwrap()
    };
    let cite = ["cite", "rain", "1"];
    let place = [
        ("CONSILIENCE_STORE", text(&store)),
        ("CONSILIENCE_SPACE", "one"),
    ];
    assert!(run(&place, &cite).status.success());
    assert!(
        run(
            &[],
            &["--store", text(&store), "--space=one", "get", "rain"]
        )
        .status
        .success()
    );
    assert!(
        run(
            &[],
            &["get", "rain", "--space", "one", "--store", text(&store)]
        )
        .status
        .success()
    );
    assert_eq!(run(&[], &cite).status.code(), Some(2));
    let log = store.with_extension("log");
    let _served = Served::start_with_log(&store, File::create(&log).unwrap().into());
    until("the log has more than warnings", || {
        fs::metadata(&log).unwrap().len() > 0
    });
}

#[test]
fn new_users_find_help_and_a_demo() {
    let none = Path::new("none");
    for args in [
        &["--help"][..],
        &["-h"],
        &["help"],
        &["help", "ls"],
        &["ls", "-h"],
        &["man"],
    ] {
        assert!(ok(none, args).contains("consilience"), "{args:?}");
    }
    assert_eq!(ok(none, &["--version"]), ok(none, &["-V"]));
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        assert!(
            ok(none, &["completions", shell]).contains("observe"),
            "{shell}"
        );
    }
    let folder = tempfile::tempdir().unwrap();
    let stores = folder.path().join("stores");
    let demo = json!({
        "equal": true, "removals_kept": true, "patterns": null, "root": null, "seconds": null,
    });
    let demo = prints(none, 0, &["demo", "--keep", text(&stores)], &json!([demo]));
    assert_eq!(ok(&stores.join("a"), &["root"]).trim_end(), demo[0]["root"]);
}

#[test]
fn each_exit_code_keeps_its_meaning() {
    let (folder, store) = new_store();
    let [peer, empty, file] = ["peer", "empty", "file"].map(|name| folder.path().join(name));
    ok(&store, &["cite", "rain", "1"]);
    ok(&peer, &["cite", "sun", "1"]);
    fs::create_dir(&empty).unwrap();

    // Not found.
    fails(&store, 1, &["get", "snow"]);
    fails(&store, 1, &["retract", "rain", "2"]);
    fails(&store, 1, &["ls", "snow"]);
    fails(&store, 1, &["citing", "2"]);
    fails(&store, 1, &["ls", "--space", "none"]);
    // Wrong usage.
    fails(&store, 2, &["observe", "rain"]);
    fails(&store, 2, &["none"]);
    fails(&store, 2, &["remove", "--all"]);
    // Input or output has failed.
    fails(&store, 3, &["load", text(&file)]);
    let mut full = consilience(&store);
    let full = full.arg("dump").stdout(File::create("/dev/full").unwrap());
    assert_eq!(full.output().unwrap().status.code(), Some(3));
    fails(&empty, 10, &["ls"]);
    // A dump, and then a store, of a later version.
    fs::write(&file, "{\"dump\":2,\"space\":\"default\"}\n").unwrap();
    fails(&store, 12, &["load", text(&file)]);
    let fields = "consilience store\nformat 9\n";
    let check = &blake3::hash(fields.as_bytes()).to_hex()[..8];
    fs::write(
        empty.join("FORMAT"),
        format!("{fields}check {check}\n").repeat(2),
    )
    .unwrap();
    fails(&empty, 12, &["ls"]);
    // Not served.
    fails(&store, 13, &["wait", "--timeout", "0"]);
    fails(&store, 13, &["peers"]);
    fails(&store, 14, &["observe", "rain", "", "--confidence", "0.5"]);

    let served = Served::start(&store, &[]);
    fails(&store, 11, &["serve", "--no-mdns"]);
    // Another cluster key.
    let _peer = Served::start(&peer, &[]);
    fails(&peer, 13, &["sync", served.address()]);
    let ticket = ok(&store, &["invite", "--address", served.address()]);
    ok(&peer, &["join", ticket.trim_end()]);
    // Not up to date in time.
    fails(&peer, 1, &["sync", served.address(), "--timeout", "0"]);
}

#[test]
fn signals_end_commands() {
    let (folder, store) = new_store();
    for name in ["-TERM", "-INT"] {
        let mut served = Served::start(&store, &[]);
        signal(&served.process, name);
        assert!(served.process.wait().unwrap().success(), "{name}");
    }
    let pipe = folder.path().join("pipe");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let mut load = consilience(&store);
    let mut load = load
        .args(["load", text(&pipe)])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // Returns when the command reads.
    let writer = File::create(&pipe).unwrap();
    signal(&load, "-INT");
    assert_eq!(load.wait().unwrap().code(), Some(130));
    drop(writer);
}

/// Unpacks the folder of a node that commit 8d61c5d has served. It stays the same node, and does
/// not become a copy: for that, the file `FORMAT` names itself, as `migrations/v1/layout.md`
/// describes.
fn unpack_node(folder: &Path) -> PathBuf {
    let sample = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../migrations/v1/node.tar.gz"
    );
    let tar = Command::new("tar")
        .args(["-xzf", sample, "-C", text(folder)])
        .status();
    assert!(tar.unwrap().success());
    let store = folder.join("node");
    let format = store.join("FORMAT");
    let file = fs::metadata(&format).unwrap();
    let created = file.created().map_or(0, |time| {
        time.duration_since(UNIX_EPOCH).unwrap().as_nanos()
    });
    let mark = format!("file {}:{created}", file.ino());
    let old = fs::read_to_string(&format).unwrap();
    let fields = old.lines().take(5).map(|line| {
        if line.starts_with("file ") {
            &mark
        } else {
            line
        }
    });
    let fields: String = fields.flat_map(|line| [line, "\n"]).collect();
    let check = &blake3::hash(fields.as_bytes()).to_hex()[..8];
    fs::write(&format, format!("{fields}check {check}\n").repeat(2)).unwrap();
    store
}

#[test]
fn a_node_stays_the_same_after_an_upgrade() {
    const PEER_ID: &str = "12D3KooWAdtiKwESfmpyGu7heuyi32DiZx5tBj8RsVdbSxKdvYzG";
    const REVOKED: &str = "12D3KooWBq1hPe9L58bfKt6e8pGJASXE9wVFHcFLkQibjgjFondC";
    const TICKET: &str = "consilience1spccai4wulfdp2thkhj652ujysobmpro7ofd32xqg3sbbsz7izi2irg4yqtaajaiaejcadbm2w37ujf5qftqbnrcnxvdyxbjwew7tvglykvvs76x5icjmes5shcaqbgaaabacbqsrpobpdhr";
    let folder = tempfile::tempdir().unwrap();
    let (store, peer) = (&unpack_node(folder.path()), &folder.path().join("peer"));
    let served = Served::start(store, &[]);
    assert_eq!(served.ready["peer_id"], PEER_ID);
    prints(
        store,
        0,
        &["status"],
        &json!([{
            "replica": "ba775bc33a9c4966",
            "spaces": [
                { "space": "default", "events": 8, "root": "72e533599bff69bf9fd142f762131b48" },
                { "space": "other", "events": 1, "root": "3e35c343e166bcacb44a03b0d30d2b64" },
            ],
            "peers": [{ "peer_id": REVOKED, "name": "peer", "state": "revoked" }],
        }]),
    );
    let rain = json!({
        "pattern": "rain", "confidence": 0.583_333_333, "highest_confidence": 0.75, "episodes": ["1", "6"],
    });
    prints(
        store,
        0,
        &["get", "rain", "--space", "default"],
        &json!([rain]),
    );
    prints(
        store,
        0,
        &["similar", "rain", "--space", "default"],
        &json!([{ "pattern": "tea" }]),
    );

    // Scripts keep cursors and tickets.
    ok(store, &["cite", "new", "1", "--space", "default"]);
    let changes = watch(store, "bdcbe7512cd9f38b:737", 3);
    let mut patterns = [0, 1, 2].map(|at| changes[at]["pattern"].as_str().unwrap());
    patterns.sort_unstable();
    assert_eq!(patterns, ["gone", "new", "rain"]);
    let key = store.join("cluster.key");
    let _peer = Served::start(
        peer,
        &["--cluster-key", text(&key), "--peer", served.address()],
    );
    ok(peer, &["wait"]);
    // The node is connected already, so the address in the ticket is not used.
    prints(peer, 0, &["join", TICKET], &json!([{ "peer_id": PEER_ID }]));
}

#[test]
fn old_dumps_and_observations_can_be_loaded() {
    let (folder, store) = new_store();
    let sample = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../migrations/v1/dump.jsonl"
    );
    ok(&store, &["load", sample]);
    assert_eq!(
        ok(&store, &["dump", "--all"]),
        fs::read_to_string(sample).unwrap()
    );
    let without_hashes = r#"{"dump":1,"space":"c"}
{"pattern":"rain","label":null,"episodes":["1"],"confidence":null,"strength":null,"events":[{"event":"0139ad4eedeca504:1","episodes":["1"]}],"embeddings":{}}
{"patterns":1,"root":"3457dd7f1c1b4e88c2fae544dc10f373","versions":{"0139ad4eedeca504":1}}
"#;
    ok_with_input(&store, &["load", "-"], without_hashes);
    prints(
        &store,
        0,
        &["get", "rain", "--space", "c"],
        &json!([{ "episodes": ["1"] }]),
    );

    let file = folder.path().join("observations");
    let observations = r#"{"pattern":"a","episodes":["1"],"confidence":0.5,"last_consolidated":"2026-11-01T00:00:00Z"}
{"space":"e","pattern":"b","label":"rain","embedding":[0.5,-1],"episodes":["1","2"],"strength":0.25,"confidence":0.75,"last_consolidated":"2026-11-01T00:00:00.5+02:00"}
"#;
    fs::write(&file, observations).unwrap();
    let loaded = json!([{ "space": "default", "changed": 1 }, { "space": "e", "changed": 1 }]);
    prints(
        &store,
        0,
        &["load", "--as-observations", text(&file)],
        &loaded,
    );
    prints(
        &store,
        0,
        &["get", "b", "--space", "e"],
        &json!([{
            "label": "rain", "embedding": [0.5, -1.0], "episodes": ["1", "2"], "strength": 0.25, "confidence": 0.75,
        }]),
    );
}
