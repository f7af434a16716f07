//! A store that was copied or restored syncs with nothing until it is released, and no other store
//! is held.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consilience::exchange::Exchanger;
use consilience::{Config, ConnectionSettings, ErrorReason, Host, Store};
use tempfile::TempDir;

use super::clones::{copy_folder, release};
use crate::monitoring::{ANY_PORT, get};
use crate::{Served, json, ok, run, until};

const LOOPBACK: &str = "/ip4/127.0.0.1/tcp/0";

/// A running peer, a stopped store in its cluster, and the place for a copy of that store.
struct Cluster {
    peer: PathBuf,
    served: Served,
    original: PathBuf,
    copy: PathBuf,
    folder: TempDir,
}

impl Cluster {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let [peer, original, copy] =
            ["peer", "original", "copy"].map(|name| folder.path().join(name));
        ok(&peer, &["cite", "early", "e"]);
        let served = Served::start(&peer, &[]);
        let cluster = Self {
            peer,
            served,
            original,
            copy,
            folder,
        };
        ok(&cluster.original, &["join", "--yes", &cluster.ticket()]);
        cluster
    }

    fn with_copy() -> Self {
        let cluster = Self::new();
        copy_folder(&cluster.original, &cluster.copy);
        ok(&cluster.copy, &["cite", "copied", "e"]);
        cluster
    }

    fn ticket(&self) -> String {
        let ticket = ok(&self.peer, &["invite", "--address", self.served.address()]);
        ticket.trim().into()
    }
}

fn has(store: &Path, pattern: &str) -> bool {
    run(store, &["get", pattern]).status.success()
}

fn is_held(store: &Path) -> bool {
    let store = Store::options().shared().open(store).unwrap();
    store.cluster().check_released().is_err()
}

#[track_caller]
fn assert_refuses(store: &Path, arguments: &[&str]) {
    let output = run(store, arguments);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains("join --accept-key"),
        "{arguments:?}: {said}"
    );
}

#[test]
fn a_copy_refuses_what_needs_other_nodes_until_it_is_confirmed() {
    let cluster = Cluster::with_copy();
    let copy = &cluster.copy;
    let shared = cluster.folder.path().join("shared");
    fs::create_dir(&shared).unwrap();
    for arguments in [
        &["sync"][..],
        &["sync", cluster.served.address()],
        &["exchange", shared.to_str().unwrap(), "--yes"],
        &["invite"],
        &["invite", "--rotate"],
        &["share", "team", "--as", "anna", "--yes"],
        &["erase", "early", "--yes"],
        &["erase", "--all", "--space", "default", "--yes"],
    ] {
        assert_refuses(copy, arguments);
    }
    assert!(has(copy, "early") && !has(&cluster.peer, "copied"));
    assert_eq!(fs::read_dir(&shared).unwrap().count(), 0);

    let unconfirmed = run(copy, &["join", "--accept-key"]);
    let said = String::from_utf8_lossy(&unconfirmed.stderr);
    let peer_id = cluster.served.ready["peer_id"].as_str().unwrap();
    assert!(said.contains(peer_id) && is_held(copy), "{said}");

    release(copy);
    ok(copy, &["sync"]);
    assert!(has(&cluster.peer, "copied"));
}

#[test]
fn a_served_copy_is_offline_and_connects_once_it_is_released() {
    let cluster = Cluster::with_copy();
    let served = Served::start(&cluster.copy, &[]);
    assert_eq!(served.ready["listen"], serde_json::json!([]));
    until("the copy has refused to dial its peer", || {
        ok(&cluster.copy, &["peers", "--json"]).contains("has not been released")
    });
    assert_refuses(&cluster.copy, &["wait"]);
    assert!(!has(&cluster.peer, "copied"));

    release(&cluster.copy);
    until("the write arrives", || has(&cluster.peer, "copied"));
}

#[test]
fn the_library_holds_a_copy_and_reports_it_as_unhealthy() {
    let cluster = Cluster::with_copy();
    let store = Store::open(&cluster.copy).unwrap();
    let space = store.space("default").unwrap();
    let mut exchanger = Exchanger::new(&store, cluster.folder.path(), None, None).unwrap();
    for error in [
        store.cluster().connect(Config::default()).unwrap_err(),
        space.erase(["early"], Duration::ZERO).unwrap_err(),
        exchanger.run().unwrap_err(),
    ] {
        assert_eq!(error.reason(), Some(ErrorReason::StoreCopied), "{error}");
    }

    let mut settings = ConnectionSettings::default();
    settings.listen = vec![LOOPBACK.into()];
    let host = Host::new(store, &settings).unwrap();
    assert!(host.health().unwrap_err().contains("join --accept-key"));
    host.store().cluster().release().unwrap();
    until("the write arrives", || has(&cluster.peer, "copied"));
    until("the host is healthy", || host.health().is_ok());
}

#[test]
fn a_ticket_releases_a_copy_only_under_its_own_key() {
    let cluster = Cluster::with_copy();
    // The machine that is locked out. It keeps the old key, and the copy knows its address.
    let stolen = &cluster.peer;
    ok(&cluster.original, &["invite", "--rotate"]);
    let other = cluster.folder.path().join("other");
    let key = cluster.original.join("cluster.key");
    ok(&other, &["join", "--yes", key.to_str().unwrap()]);
    let served = Served::start(&other, &[]);
    let ticket = ok(&other, &["invite", "--address", served.address()]);

    assert!(
        !run(&cluster.copy, &["join", "--yes", ticket.trim()])
            .status
            .success()
    );
    assert!(is_held(&cluster.copy));
    ok(
        &cluster.copy,
        &["join", "--yes", "--replace", ticket.trim()],
    );
    assert!(has(&other, "copied") && !has(stolen, "copied"));
}

#[test]
fn a_key_file_releases_a_server_only_if_it_has_peers_and_the_file() {
    let cluster = Cluster::new();
    let key = cluster.folder.path().join("key");
    fs::copy(cluster.peer.join("cluster.key"), &key).unwrap();
    let mut settings = ConnectionSettings::default();
    settings.listen = vec![LOOPBACK.into()];
    settings.key_file = Some(key.clone());
    let start = |store, settings: &_| Host::open(store, "", settings).unwrap().close();
    start(&cluster.original, &settings);
    copy_folder(&cluster.original, &cluster.copy);

    start(&cluster.copy, &settings);
    assert!(is_held(&cluster.copy));
    settings.peers = vec![cluster.served.address().into()];
    settings.key_file = Some(key.with_extension("missing"));
    start(&cluster.copy, &settings);
    assert!(is_held(&cluster.copy));
    settings.key_file = Some(key);
    start(&cluster.copy, &settings);
    assert!(!is_held(&cluster.copy));
}

#[test]
fn a_hold_outlasts_maintenance_and_ends_when_the_copy_leaves() {
    let cluster = Cluster::with_copy();
    let copy = &cluster.copy;
    for command in ["separate", "compact", "repair"] {
        ok(copy, &[command]);
        assert!(is_held(copy), "{command}");
    }
    fs::remove_file(copy.join("FORMAT")).unwrap();
    ok(copy, &["repair"]);
    assert!(is_held(copy));

    ok(copy, &["leave"]);
    ok(copy, &["erase", "early", "--yes"]);
    assert!(has(&cluster.peer, "early") && !has(&cluster.peer, "copied"));
}

#[test]
fn a_copy_holds_its_remotes_and_each_shared_memory() {
    let folder = tempfile::tempdir().unwrap();
    let [original, copy, remote] =
        ["original", "copy", "remote"].map(|name| folder.path().join(name));
    fs::create_dir(&remote).unwrap();
    let tickets = ["team", "club"].map(|name| ok(&original, &["share", name, "--as", "anna"]));
    ok(
        &original,
        &["remote", "add", remote.to_str().unwrap(), "--yes"],
    );
    copy_folder(&original, &copy);
    assert_refuses(&copy, &["sync"]);

    let served = Served::start(&copy, &ANY_PORT);
    until("the health check names the shared memory", || {
        let (status, text) = get(&served, "/health");
        status == 503 && text.contains("A shared memory is offline") && text.contains("team")
    });
    served.kill();

    // A memory that was listed, but had not been opened when the copy was made.
    fs::read_dir(copy.join("shared"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| {
            fs::read_to_string(path.join("cluster.key")).is_ok_and(|key| key.contains("club"))
        })
        .for_each(|path| fs::remove_dir_all(path).unwrap());
    let held = || {
        let status = json(&ok(&copy, &["status", "--json"]));
        let overdue = status["overdue"].as_array().into_iter().flatten();
        let names = overdue.map(|overdue| overdue["memory"].as_str().unwrap().to_owned());
        names.collect::<Vec<_>>()
    };
    assert_refuses(&copy, &["share", "club"]);
    assert_eq!(held(), ["personal", "club", "team"]);

    ok(&copy, &["join", "--yes", tickets[0].trim()]);
    assert_eq!(held(), ["personal", "club"]);
    release(&copy);
    assert_eq!(held(), [""; 0]);
    ok(&copy, &["sync"]);
}

#[test]
fn a_copy_without_peers_or_remotes_is_not_held() {
    let folder = tempfile::tempdir().unwrap();
    let [original, copy] = ["original", "copy"].map(|name| folder.path().join(name));
    drop(Served::start(&original, &[]));
    copy_folder(&original, &copy);
    ok(&copy, &["invite"]);
}

#[test]
fn a_renamed_store_is_not_held() {
    let cluster = Cluster::new();
    fs::rename(&cluster.original, &cluster.copy).unwrap();
    ok(&cluster.copy, &["sync"]);
}

#[test]
fn a_reboot_and_new_file_numbers_do_not_hold_a_store() {
    let cluster = Cluster::new();
    let path = cluster.original.join("FORMAT");
    let mut fields = String::new();
    for line in fs::read_to_string(&path).unwrap().lines() {
        let line = match line.split_once(' ') {
            Some(("check", _)) => break,
            Some(("boot", _)) => "boot earlier\n".into(),
            Some(("file", id)) => format!("file 1{id}\n"),
            _ => format!("{line}\n"),
        };
        fields += &line;
    }
    let check = &blake3::hash(fields.as_bytes()).to_hex()[..8];
    fs::write(&path, format!("{fields}check {check}\n").repeat(2)).unwrap();

    ok(&cluster.original, &["sync"]);
    assert!(fs::read_to_string(path).unwrap().contains("moved true"));
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "needs root"]
fn another_mount_and_host_name_do_not_hold_a_store() {
    crate::assert_can_unshare();
    let cluster = Cluster::new();
    fs::create_dir(&cluster.copy).unwrap();
    let script = r#"mount --bind "$1" "$2" && hostname elsewhere && "$0" --store "$2" sync"#;
    let status = std::process::Command::new("unshare")
        .args(["--mount", "--uts", "sh", "-c", script])
        .arg(env!("CARGO_BIN_EXE_consilience"))
        .args([&cluster.original, &cluster.copy])
        .status();
    assert!(status.unwrap().success());
    assert!(!is_held(&cluster.original));
}
