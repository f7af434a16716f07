//! The limits of a server: those that outlast it, and that of its connections.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, thread};

use serde_json::json;

use crate::mount::Mount;
use crate::{SERVE, Served, consilience, ok, until};

fn command(store: &Path, arguments: &[&str]) -> Command {
    let mut command = consilience(store);
    command.args(arguments);
    command
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn commands_inherit_the_limits_of_the_last_server_that_ran() {
    let folder = tempfile::tempdir().unwrap();
    let [store, peer] = &["store", "peer"].map(|name| folder.path().join(name));
    let serve =
        |store, limits: &[&str]| Served::run(command(store, &SERVE).args(limits), Stdio::null());
    let messages = |arguments: &[&str]| {
        String::from_utf8(command(store, arguments).output().unwrap().stderr).unwrap()
    };
    let has = |episode| ok(peer, &["dump", "--all"]).contains(episode);
    ok(store, &["--space=work", "cite", "plan", "meeting"]);
    ok(store, &["--space=default", "cite", "health", "diagnosis"]);
    drop(serve(store, &["--replicate=work"]));
    assert!(messages(&["serve", "--listen=/ip4/192.0.2.1/tcp/1"]).contains("cannot listen"));

    let _peer = serve(peer, &[]);
    let ticket = ok(peer, &["invite"]);
    for command in [
        &["join", ticket.trim()][..],
        &["status"],
        &["invite"],
        &["sync"],
    ] {
        let said = messages(command);
        assert!(
            said.contains("only the spaces work; listening on /ip4/127.0.0.1"),
            "{said}"
        );
    }
    assert!(messages(&["invite"]).contains("serve --keep-limits"));
    assert!(ok(store, &["status"]).contains("serve --keep-limits"));

    fs::write(store.join("spaces.json"), "{").unwrap();
    assert!(messages(&["sync"]).contains("shares nothing"));
    fs::remove_file(store.join("spaces.json")).unwrap();
    ok(store, &["sync"]);
    assert!(has("meeting") && !has("diagnosis"));

    ok(store, &["placement", "add", "hobbies"]);
    assert!(messages(&["status"]).contains("only the spaces hobbies, work;"));

    drop(serve(store, &[]));
    ok(store, &["--space=default", "cite", "health", "recovery"]);
    ok(store, &["sync"]);
    assert!(!has("recovery"));

    drop(serve(store, &["--lift-limits"]));
    ok(store, &["sync"]);
    assert!(has("recovery"));
}

#[test]
#[ignore = "needs root"]
fn a_server_saves_its_limits_once_a_full_disk_has_space() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path();
    let _disk = Mount::small_disk(store, "16m");
    drop(Served::start(store, &[]));
    // The index can free space at any time, so it needs a separate disk.
    let _index = Mount::small_disk(&store.join("index"), "16m");
    fs::write(store.join("filler"), vec![1; 16 << 20]).unwrap_err();

    let _server = Served::start(store, &["--replicate=work"]);
    let saved = || crate::json(&ok(store, &["status", "--json"]))["limits"]["spaces"].clone();
    assert_eq!(saved(), json!(null));
    fs::remove_file(store.join("filler")).unwrap();
    until("the limits are saved", || saved() == json!(["work"]));
}

#[test]
fn a_memory_that_is_shared_while_the_server_is_stopped_keeps_to_its_interfaces() {
    let folder = tempfile::tempdir().unwrap();
    drop(Served::run(
        &mut command(folder.path(), &SERVE),
        Stdio::null(),
    ));
    ok(folder.path(), &["share", "team", "--as", "ada"]);
    let status = crate::json(&ok(folder.path(), &["--memory=team", "status", "--json"]));
    assert_eq!(status["limits"]["listen"], json!(["/ip4/127.0.0.1/tcp/0"]));
}

#[test]
fn more_watchers_than_connections_all_see_their_write() {
    let folder = tempfile::tempdir().unwrap();
    // This allows 48 waiting watchers, and 112 connections.
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -n 384 && exec "$0" "$@""#]);
    let serve = command(folder.path(), &SERVE);
    limited
        .arg(serve.get_program())
        .args(serve.get_args())
        .env("CONSILIENCE_STORE", folder.path());
    let _server = Served::run(&mut limited, Stdio::null());

    let store = consilience::Store::options()
        .attached()
        .open(folder.path())
        .unwrap();
    let spaces = ["one", "two"].map(|name| store.space(name).unwrap());
    thread::scope(|scope| {
        for space in spaces.iter().cycle().take(150) {
            let mut watch = space.watch(Some(space.cursor().unwrap()));
            scope.spawn(move || watch.next_within(Duration::from_mins(1)).unwrap().unwrap());
        }
        ok(folder.path(), &["dump", "--all"]);
        for space in &spaces {
            space.cite("tea", ["chat"]).unwrap();
        }
    });
}

#[test]
fn a_join_with_a_remote_lists_an_excluded_space_as_not_shared() {
    let folder = tempfile::tempdir().unwrap();
    let [store, peer, remote] = &["store", "peer", "remote"].map(|name| folder.path().join(name));
    fs::create_dir(remote).unwrap();
    ok(store, &["cite", "health", "diagnosis"]);
    ok(store, &["remote", "add", remote.to_str().unwrap(), "--yes"]);
    drop(Served::start(store, &["--no-spaces"]));

    let _peer = Served::start(peer, &[]);
    let join = command(store, &["join", ok(peer, &["invite"]).trim()])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&join.stderr).contains("`placement add`: default"),
        "{join:?}"
    );
}
