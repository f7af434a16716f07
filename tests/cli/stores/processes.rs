//! Tests for processes that share a store, when one of them is suspended or exits.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::spawn;
use std::time::{Duration, Instant};

use consilience::{ErrorReason, Store};
use serde_json::{Value, json};

use crate::assistants::mcp::client::Client;
use crate::{SERVE, Served, consilience, fails, json as parse, ok, run, signal, until};

/// Operations that normally take under 2 s can be slower on a busy machine. A call that gets no
/// response times out after 30 s.
const DURATION_MAX: Duration = Duration::from_secs(15);

fn assert_fast<T>(action: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = action();
    assert!(
        start.elapsed() < DURATION_MAX,
        "the operation took {:?}",
        start.elapsed()
    );
    result
}

/// A process that can be suspended with Ctrl-Z, like a shell job.
fn job(store: &Path, args: &[&str]) -> Command {
    let mut command = consilience(store);
    command.args(args).process_group(0);
    command
}

fn remember(client: &mut Client, name: &str) -> Value {
    let entity = json!({ "name": name, "entityType": "test", "observations": [] });
    client.call("create_entities", &json!({ "entities": [entity] }))
}

fn names(client: &mut Client) -> Vec<String> {
    let graph = client.data("read_graph", &json!({}));
    let entities = graph["entities"].as_array().unwrap().iter();
    entities
        .map(|entity| entity["name"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn commands_name_a_suspended_process_and_do_not_wait() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "tea", "ep-1"]);
    let served = Served::start(&store, &[]);
    signal(&served.process, "-STOP");
    until("the process is suspended", || {
        run(&store, &["ls"]).status.code() == Some(11)
    });
    let error = Store::options().attached().open(&store).err().unwrap();
    assert_eq!(error.reason(), Some(ErrorReason::ProcessSuspended));
    for command in ["ls", "serve", "wait", "watch"] {
        let message = assert_fast(|| fails(&store, 11, &[command]));
        assert!(
            message.contains(&format!("kill -CONT {}", served.process.id())),
            "{message}"
        );
    }
    signal(&served.process, "-CONT");
    assert!(ok(&store, &["ls"]).contains("tea"));
}

#[test]
fn the_mcp_server_starts_while_another_process_is_suspended() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let start = || Client::start(consilience(&store).arg("mcp").stderr(Stdio::null()));
    let mut first = start();
    let mut early = start();
    remember(&mut first, "a");
    remember(&mut early, "b");
    signal(&first.process, "-STOP");
    until("the process is suspended", || {
        run(&store, &["ls"]).status.code() == Some(11)
    });
    let mut late = assert_fast(start);
    for client in [&mut early, &mut late] {
        let answer = assert_fast(|| remember(client, "c"));
        let text = answer["content"][0]["text"].as_str().unwrap();
        assert!(
            text.contains(&format!("kill -CONT {}", first.process.id())),
            "{text}"
        );
    }
    // The process shuts down cleanly even though the store is unreachable.
    let mut other = start();
    signal(&other.process, "-TERM");
    assert_eq!(
        assert_fast(|| other.process.wait().unwrap().code()),
        Some(0)
    );
    signal(&first.process, "-CONT");
    for client in [&mut early, &mut late] {
        assert_eq!(names(client), ["a", "b"]);
    }
}

/// Opens the store in this process, as soon as no other process has it open.
fn open_when_free(store: &Path) -> Store {
    let mut taken = None;
    until("the store is free", || {
        taken = Store::open(store).ok();
        taken.is_some()
    });
    taken.unwrap()
}

#[test]
fn ctrl_z_makes_the_mcp_server_hand_over_the_store() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let mut assistant = Client::start(&mut job(&store, &["mcp"]));
    remember(&mut assistant, "a");
    signal(&assistant.process, "-TSTP");
    let taken = open_when_free(&store);
    signal(&assistant.process, "-CONT");
    remember(&mut assistant, "b");
    assert_eq!(taken.space("default").unwrap().len().unwrap(), 2);
    drop(taken);
    remember(&mut assistant, "c");
    assert_eq!(names(&mut assistant), ["a", "b", "c"]);
}

#[test]
fn after_ctrl_z_an_attached_process_takes_over_instead_of_waiting() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let mut assistant = Client::start(&mut job(&store, &["mcp"]));
    remember(&mut assistant, "a");
    // This leaves an idle connection to the assistant in the pool.
    let attached = Store::options().shared().open(&store).unwrap();

    signal(&assistant.process, "-TSTP");
    drop(open_when_free(&store));
    let spaces = attached.spaces();
    signal(&assistant.process, "-CONT");
    assert_eq!(spaces.unwrap().len(), 1);
}

#[test]
fn after_ctrl_z_a_served_store_is_connected_again() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let served = Served::run(&mut job(&store, &SERVE), Stdio::inherit());
    ok(&store, &["peers"]);
    signal(&served.process, "-TSTP");
    let taken = open_when_free(&store);
    signal(&served.process, "-CONT");
    fails(&store, 13, &["peers"]);
    drop(taken);
    until("the node is connected", || {
        run(&store, &["peers"]).status.success()
    });
    signal(&served.process, "-TERM");
    let mut served = served;
    assert!(served.process.wait().unwrap().success());
}

#[test]
fn a_suspended_watcher_misses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "tea", "ep-0"]);
    let mut watch = job(&store, &["watch"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    until("the store is open", || {
        UnixStream::connect(store.join("control.sock")).is_ok()
    });
    let first = spawn(move || (lines.next(), lines));
    let mut episode = 0;
    // The first changes may happen before the process starts watching.
    until("the watcher is running", || {
        episode += 1;
        ok(&store, &["cite", "tea", &format!("ep-{episode}")]);
        first.is_finished()
    });
    let (line, mut lines) = first.join().unwrap();
    assert!(line.unwrap().contains("tea"));
    signal(&watch, "-TSTP");
    let served = Served::start(&store, &[]);
    ok(&store, &["cite", "coffee", "ep-1"]);
    signal(&watch, "-CONT");
    assert!(lines.any(|line| line.contains("coffee")));
    drop(served);
    watch.kill().unwrap();
    watch.wait().unwrap();
}

#[test]
fn signals_shut_down_the_mcp_server_cleanly() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    for name in ["-TERM", "-INT"] {
        let mut client = Client::start(consilience(&store).arg("mcp"));
        remember(&mut client, name);
        signal(&client.process, name);
        assert_eq!(
            assert_fast(|| client.process.wait().unwrap().code()),
            Some(0),
            "{name}"
        );
        assert!(!store.join("control.sock").exists(), "the store was closed");
    }
    assert_eq!(
        names(&mut Client::start(consilience(&store).arg("mcp"))),
        ["-TERM", "-INT"]
    );
}

/// One process closes the store while an assistant is starting. A second process answers the
/// assistant once, and then exits too.
#[test]
fn a_closed_connection_does_not_prove_another_version() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let open = Store::open(&store).unwrap();
    fs::remove_file(store.join("control.sock")).unwrap();
    let socket = UnixListener::bind(store.join("control.sock")).unwrap();
    let others = spawn(move || {
        for mut stream in socket.incoming().take(3).map(Result::unwrap) {
            let mut length = [0; 4];
            stream.read_exact(&mut length).unwrap();
            let mut call = vec![0; u32::from_le_bytes(length) as usize];
            stream.read_exact(&mut call).unwrap();
            if call.ends_with(b"Spaces") {
                let spaces = rmp_serde::to_vec(&["default"]).unwrap();
                let answer = rmp_serde::to_vec(&Ok::<_, ()>(spaces)).unwrap();
                stream
                    .write_all(&u32::try_from(answer.len()).unwrap().to_le_bytes())
                    .unwrap();
                stream.write_all(&answer).unwrap();
                break;
            }
        }
        drop(open);
    });
    let mut client = Client::start(consilience(&store).arg("mcp"));
    let answer = remember(&mut client, "a");
    assert!(answer["isError"].is_null(), "{answer}");
    others.join().unwrap();
    assert_eq!(
        parse(&ok(&store, &["status", "--json"]))["spaces"][0]["patterns"],
        1
    );
}

/// Reads a request or response from the control socket, including its length prefix. Returns `None`
/// if the connection is closed.
fn message(stream: &mut UnixStream) -> Option<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).ok()?;
    let mut body = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut body).ok()?;
    Some([&length[..], &body].concat())
}

/// Opens a store whose control socket fails calls of the given name with the given kind of error.
pub fn open_and_refuse(store: &Path, name: &'static str, kind: &'static str) -> Store {
    let error = rmp_serde::to_vec(&Err::<(), _>((kind, "refused"))).unwrap();
    let length = u32::try_from(error.len()).unwrap().to_le_bytes();
    open_and_intercept(store, name, Some([&length[..], &error].concat()))
}

/// Opens a store whose control socket answers calls of the given name with `response`, or closes
/// the connection if that is `None`.
fn open_and_intercept(store: &Path, name: &'static str, response: Option<Vec<u8>>) -> Store {
    let open = Store::open(store).unwrap();
    let front = store.join("control.sock");
    let back = store.join("real.sock");
    fs::rename(&front, &back).unwrap();
    let socket = UnixListener::bind(front).unwrap();
    spawn(move || {
        for mut caller in socket.incoming().map(Result::unwrap) {
            let mut real = UnixStream::connect(&back).unwrap();
            let response = response.clone();
            spawn(move || {
                while let Some(call) = message(&mut caller) {
                    let text = String::from_utf8_lossy(&call);
                    let answer = if text.contains(name) {
                        let Some(response) = &response else { return };
                        response.clone()
                    } else {
                        real.write_all(&call).unwrap();
                        message(&mut real).unwrap()
                    };
                    caller.write_all(&answer).unwrap();
                }
            });
        }
    });
    open
}

#[test]
fn a_failed_call_fails_the_command() {
    for (command, call) in [("history", "History"), ("similar", "Dimensions")] {
        let folder = tempfile::tempdir().unwrap();
        let store = folder.path().join("store");
        ok(&store, &["observe", "tea", "ep-1", "--embedding", "1,2"]);
        ok(&store, &["observe", "coffee", "ep-2", "--embedding", "2,1"]);
        let _failing = open_and_refuse(&store, call, "Storage");
        assert!(fails(&store, 3, &[command, "tea"]).contains("refused"));
    }
}

/// Opens a store whose control socket answers the handshake as a lock holder with version 6 does.
fn open_as_older_version(store: &Path) -> Store {
    let response = b"\x06\0\0\0\x81\xa2Ok\x91\x06";
    open_and_intercept(store, "Version", Some(response.into()))
}

#[test]
fn a_lock_holder_of_another_version_is_refused_at_once_and_named() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let _older = open_as_older_version(&store);

    let holder = format!("process {} has the store", std::process::id());
    for command in [
        &["ls"][..],
        &["cite", "tea", "ep-1"],
        &["watch"],
        &["wait"],
        &SERVE,
    ] {
        // The shortest wait for a locked store is 5 s.
        let start = Instant::now();
        let error = fails(&store, 11, command);
        assert!(start.elapsed() < Duration::from_secs(5), "{command:?}");
        assert!(error.contains(&holder), "{command:?}: {error}");
        assert!(
            error.contains("restart that process"),
            "{command:?}: {error}"
        );
    }
}

#[test]
fn a_lock_holder_of_another_version_does_not_block_a_prompt() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "Likes tea."]);
    let _older = open_as_older_version(&store);

    for command in [
        &["recall"][..],
        &["recall", "--format", "json"],
        &["--memory", "team", "recall"],
    ] {
        // Assistants give a hook 5 s.
        let start = Instant::now();
        assert_eq!(ok(&store, command), "");
        assert!(start.elapsed() < Duration::from_secs(5), "{command:?}");
    }
}

#[test]
fn an_assistant_names_a_lock_holder_of_another_version_and_recovers_when_it_exits() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let older = open_as_older_version(&store);

    let mut client = Client::start(consilience(&store).arg("mcp"));
    let answer = remember(&mut client, "a");
    assert!(
        answer.to_string().contains("restart that process"),
        "{answer}"
    );

    drop(older);
    fs::remove_file(store.join("control.sock")).unwrap();
    let answer = remember(&mut client, "a");
    assert!(answer["isError"].is_null(), "{answer}");
}

#[test]
fn a_lost_connection_does_not_turn_a_move_to_the_trash_into_a_permanent_removal() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "tea", "ep-1"]);
    let _open = open_and_intercept(&store, "Forget", None);

    let attached = Store::options().attached().open(&store).unwrap();
    let space = attached.space("default").unwrap();
    let error = space.trash().put(["tea"], "test").unwrap_err();
    assert_eq!(error.reason(), Some(ErrorReason::ProcessDisconnected));
    assert!(space.get("tea").unwrap().is_some());
}

#[test]
fn a_lost_connection_does_not_skip_the_index_check() {
    let folder = tempfile::tempdir().unwrap();
    let _open = open_and_intercept(folder.path(), "Verify", None);
    let error = Store::options()
        .attached()
        .open(folder.path())
        .unwrap()
        .maintenance()
        .verify()
        .unwrap_err();
    assert_eq!(error.reason(), Some(ErrorReason::ProcessDisconnected));
}
