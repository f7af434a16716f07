//! Tests that erased data stays erased, whichever way a stale copy of it arrives.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use consilience::Store;

use super::{TEXT, observe};
use crate::sync::cluster::contains;
use crate::{Served, fails, ok, run, until};

fn join(store: &Path, inviter: &Path, served: &Served) {
    let ticket = ok(inviter, &["invite", "--address", served.address()]);
    ok(store, &["join", ticket.trim(), "--yes"]);
}

fn has(store: &Path, id: &str) -> bool {
    run(store, &["get", id]).status.success()
}

/// Creates the paths of two stores and a shared folder. The stores have the same key.
fn with_folder(root: &Path) -> [PathBuf; 3] {
    let paths = ["a", "b", "folder"].map(|name| root.join(name));
    let [a, b, folder] = &paths;
    fs::create_dir(folder).unwrap();
    observe(a);
    exchange(a, folder);
    let key = a.join("cluster.key");
    let key = ["--cluster-key", key.to_str().unwrap(), "--yes"];
    ok(
        b,
        &[&["exchange", folder.to_str().unwrap()], &key[..]].concat(),
    );
    paths
}

fn exchange(store: &Path, folder: &Path) {
    ok(store, &["exchange", folder.to_str().unwrap()]);
}

fn backdate(folder: &Path) {
    for file in files(folder) {
        let file = File::options().append(true).open(file).unwrap();
        let age = Duration::from_hours(8 * 24);
        file.set_modified(SystemTime::now() - age).unwrap();
    }
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    // Key announcements have no extension.
    paths.filter(|path| path.extension().is_some()).collect()
}

#[test]
fn loading_a_backup_does_not_write_erased_text_to_the_log() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, backup] = ["a", "b", "backup"].map(|name| root.path().join(name));
    let backup = backup.to_str().unwrap();
    observe(&a);
    ok(&a, &["dump", "--all", "-o", backup]);
    ok(&b, &["load", backup]);
    ok(&b, &["cite", "door", "concurrent"]);
    fs::remove_file(backup).unwrap();
    ok(&b, &["dump", "--all", "-o", backup]);

    ok(&a, &["erase", "door"]);
    ok(&a, &["load", backup]);
    assert!(ok(&a, &["get", "door"]).contains("concurrent"));
    assert!(!contains(&a, TEXT));
}

#[test]
fn a_stale_snapshot_in_the_folder_brings_nothing_back() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, folder] = &with_folder(root.path());
    ok(a, &["erase", "door"]);
    // Without its log, the node can only write a snapshot.
    ok(b, &["cite", "offline", "ep-2"]);
    ok(b, &["compact"]);
    exchange(b, folder);
    let stale = files(folder);

    exchange(a, folder);
    assert!(has(a, "offline") && !contains(a, TEXT));
    exchange(b, folder);
    assert!(!contains(b, TEXT));
    assert!(stale.iter().all(|file| !file.exists()));
}

#[test]
fn a_request_outlives_the_nodes_that_its_sender_knows() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, away] = ["a", "b", "away"].map(|name| root.path().join(name));
    observe(&a);
    let served = Served::start(&a, &[]);
    join(&away, &a, &served);
    served.kill();

    // The first node forgets the one that is away, so nobody waits for it.
    fs::remove_file(a.join("peers.json")).unwrap();
    let served = Served::start(&a, &[]);
    join(&b, &a, &served);
    let _b = Served::start(&b, &[]);
    ok(&b, &["erase", "door"]);
    assert!(contains(&away, TEXT));

    // One sync is enough, without a running node.
    ok(&away, &["sync", served.address()]);
    assert!(!has(&away, "door") && !contains(&away, TEXT));
}

#[test]
fn an_erasure_before_the_first_sync_reaches_a_copy_of_the_store() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, dump, folder] = ["a", "b", "dump", "folder"].map(|name| root.path().join(name));
    let dump = dump.to_str().unwrap();
    observe(&a);
    ok(&a, &["dump", "--all", "-o", dump]);
    ok(&b, &["load", dump]);
    ok(&a, &["erase", "door"]);
    assert!(contains(&b, TEXT));

    fs::create_dir(&folder).unwrap();
    exchange(&a, &folder);
    fs::copy(a.join("cluster.key"), b.join("cluster.key")).unwrap();
    exchange(&b, &folder);
    assert!(!has(&b, "door") && !contains(&b, TEXT));
}

#[test]
fn joining_names_the_erasures_that_it_passes_on() {
    let root = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| root.path().join(name));
    observe(&a);
    ok(&a, &["erase", "door"]);

    let served = Served::start(&b, &[]);
    let ticket = ok(&b, &["invite", "--address", served.address()]);
    let message = String::from_utf8(run(&a, &["join", ticket.trim()]).stderr).unwrap();
    assert!(message.contains("can drop the history"), "{message}");
}

#[test]
fn a_space_that_arrives_after_the_request_is_erased_too() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, before, after] = ["a", "b", "before", "after"].map(|name| root.path().join(name));
    let [before, after] = [&before, &after].map(|path| path.to_str().unwrap());
    observe(&a);
    ok(&a, &["dump", "--all", "-o", before]);
    ok(&a, &["erase", "door"]);
    ok(&a, &["dump", "--all", "-o", after]);

    let store = Store::open(&b).unwrap();
    let requests = Store::open(&a).unwrap().erasures().unwrap();
    store.add_erasures(requests).unwrap();
    assert!(!store.erase_due().unwrap());
    drop(store);

    ok(&b, &["load", before]);
    assert!(has(&b, "door"));
    ok(&b, &["load", after]);
    assert!(!contains(&b, TEXT));

    // Writing the pattern again causes no further rewrite.
    ok(&b, &["observe", "door", "--text", "It is red."]);
    ok(&b, &["observe", "door", "--text", "It is blue."]);
    ok(&b, &["load", before]);
    assert!(ok(&b, &["history", "door"]).contains("It is red."));
    assert!(!contains(&b, TEXT));
}

#[test]
fn files_under_a_replaced_key_leave_the_folder() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, folder] = &with_folder(root.path());
    let own = files(folder);
    for number in 0..2 {
        ok(b, &["cite", &format!("note-{number}"), "ep-2"]);
    }
    exchange(b, folder);
    exchange(a, folder);
    let mut of_other_node = files(folder);
    of_other_node.retain(|file| !own.contains(file));

    let [stranger, elsewhere] = ["stranger", "elsewhere"].map(|name| root.path().join(name));
    fs::create_dir(&elsewhere).unwrap();
    observe(&stranger);
    exchange(&stranger, &elsewhere);
    let of_other_cluster = folder.join(files(&elsewhere)[0].file_name().unwrap());
    fs::copy(&files(&elsewhere)[0], &of_other_cluster).unwrap();

    ok(
        a,
        &["invite", "--rotate", "--address", "/ip4/127.0.0.1/tcp/1"],
    );
    exchange(a, folder);
    assert!(own.iter().all(|file| !file.exists()));
    assert!(of_other_node[0].exists());

    backdate(folder);
    exchange(a, folder);
    assert!(!of_other_node[0].exists() && of_other_cluster.exists());

    let new = root.path().join("new");
    let key = a.join("cluster.key");
    let key = ["--cluster-key", key.to_str().unwrap(), "--yes"];
    ok(
        &new,
        &[&["exchange", folder.to_str().unwrap()], &key[..]].concat(),
    );
    assert!(has(&new, "door") && has(&new, "note-1"));

    // A node that has left a cluster no longer deletes its files.
    backdate(folder);
    let before = files(folder);
    ok(a, &["leave"]);
    fails(a, 14, &["exchange", folder.to_str().unwrap()]);
    assert_eq!(files(folder), before);
}

#[test]
#[ignore = "slow"]
fn ten_thousand_requests_block_no_revocation_and_inflate_no_file() {
    const REQUESTS: usize = 10_000;
    let root = tempfile::tempdir().unwrap();
    let [a, b, folder] = &with_folder(root.path());
    ok(a, &["erase", "door"]);
    let store = Store::open(a).unwrap();
    let template = store.erasures().unwrap().remove(0);
    let requests = (1..REQUESTS).map(|number| {
        let mut request = template.clone();
        request.id = format!("erased-{number:016x}").as_str().try_into().unwrap();
        request
    });
    store.add_erasures(requests.collect()).unwrap();
    drop(store);

    exchange(a, folder);
    let before = files(folder);
    ok(a, &["cite", "tea", "ep-2"]);
    exchange(a, folder);
    let mut new = files(folder);
    new.retain(|file| !before.contains(file));
    assert!(new.len() == 1 && new[0].metadata().unwrap().len() < 4096);

    let served = Served::start(a, &[]);
    let _b = Served::start(b, &["--peer", served.address()]);
    let attached = Store::options().attached().open(b).unwrap();
    until("b has all requests", || {
        attached.erasures().unwrap().len() == REQUESTS && !contains(b, TEXT)
    });

    let peer = libp2p::PeerId::random().to_string();
    ok(a, &["revoke", &peer]);
    until("b has the revocation", || {
        attached.cluster().decisions().unwrap().len() == 1
    });
}

#[test]
fn a_node_with_the_key_of_another_cluster_deletes_no_files_of_its_former_one() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, folder] = &with_folder(root.path());
    let before = files(folder);
    backdate(folder);

    let stranger = root.path().join("stranger");
    let served = Served::start(&stranger, &[]);
    let ticket = ok(&stranger, &["invite", "--address", served.address()]);
    let exchange = ["exchange", folder.to_str().unwrap(), "--yes"];
    for (owner, code) in [(&stranger, 14), (a, 0)] {
        let key = owner.join("cluster.key");
        let arguments = [&exchange[..], &["--cluster-key", key.to_str().unwrap()]].concat();
        assert_eq!(run(b, &arguments).status.code(), Some(code));
    }

    ok(b, &["join", ticket.trim(), "--replace", "--yes"]);
    fails(b, 14, &exchange);
    ok(
        b,
        &["invite", "--rotate", "--address", "/ip4/127.0.0.1/tcp/1"],
    );
    fails(b, 14, &exchange);
    assert!(before.iter().all(|file| file.exists()));
}

#[test]
fn listing_the_trash_on_a_stale_node_brings_nothing_back() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, folder] = &with_folder(root.path());
    let backup = root.path().join("backup");
    ok(a, &["observe", "p", "secret-episode", "--text", "Bob rows"]);
    ok(a, &["dump", "-o", backup.to_str().unwrap()]);
    ok(a, &["remove", "--about", "Bob", "--yes"]);
    ok(a, &["load", "--restore", backup.to_str().unwrap()]);
    exchange(a, folder);
    exchange(b, folder);

    ok(a, &["erase", "p"]);
    ok(b, &["removed"]);
    exchange(b, folder);
    exchange(a, folder);
    assert!(!ok(a, &["dump", "--all"]).contains("secret-episode"));
}
