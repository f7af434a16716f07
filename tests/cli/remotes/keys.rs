//! Tests for the rules of key rotation that `key_histories.rs` does not reach.

use std::fs;
use std::path::PathBuf;

use super::{Machine, URL, World};
use crate::{Served, ok};

const REPLACED: &str = "another machine has replaced the key";

/// Writes a key of one fixed family, and returns the option that uses it.
fn key(world: &World, generation: u32) -> String {
    let path = world.path().join(generation.to_string());
    fs::write(&path, format!("{:024x}{generation:08x}{:032x}", 7, 7)).unwrap();
    format!("--cluster-key {} --yes", path.display())
}

/// Creates a folder, and returns the command that exchanges with it.
fn folder(world: &World, name: &str) -> String {
    let path = world.path().join(name);
    fs::create_dir(&path).unwrap();
    format!("exchange {}", path.display())
}

#[test]
fn generations_wrap_around_and_a_store_never_goes_back() {
    let world = World::new();
    let [laptop, desktop] = ["laptop", "desktop"].map(|name| world.machine(name));
    let exchange = folder(&world, "folder");
    let with_last_key = format!("{exchange} {}", key(&world, u32::MAX));
    laptop.ok(&with_last_key);
    laptop.ticket("invite --rotate");
    assert_eq!(laptop.key()[11..16], [7, 0, 0, 0, 0]);
    assert_ne!(laptop.key()[16..], 7_u128.to_be_bytes());

    laptop.ok(&exchange);
    desktop.says(14, &with_last_key, REPLACED);
    laptop.says(14, &with_last_key, "newer key");

    // The new key needs only a saved remote, which the store keeps.
    let [path, away] = ["folder", "away"].map(|name| world.path().join(name));
    let add = format!("remote add {} --yes", path.display());
    desktop.ok(&format!(
        "{exchange} --cluster-key {}/cluster.key --yes",
        laptop.store.display()
    ));
    desktop.ok("cite tea chat");
    desktop.ok(&add);
    laptop.ok(&add);
    fs::rename(&path, &away).unwrap();
    let ticket = laptop.ticket("invite --rotate");
    assert!(laptop.remotes()[0]["unsent_changes"].as_u64() > Some(0));

    fs::rename(away, path).unwrap();
    laptop.ok("sync");
    desktop.ok("cite coffee chat");
    desktop.join(&format!("{ticket} --replace"));
    assert_eq!(desktop.remotes()[0]["summary"], "ok");
    laptop.ok("sync");
    laptop.ok("get coffee");
}

#[test]
fn a_rival_stops_all_remotes_unless_it_is_far_ahead() {
    let world = World::new();
    let [laptop, lost] = ["laptop", "lost"].map(|name| world.machine(name));
    let [own, near, far] = ["own", "near", "far"].map(|name| folder(&world, name));
    laptop.ok(&format!("{own} {}", key(&world, 0)));
    lost.ok(&format!("{near} {}", key(&world, 10)));
    lost.ok(&format!("{far} {}", key(&world, 11)));

    laptop.says(14, &far, "the file gen-0000000b-");
    laptop.ok(&own);
    laptop.says(14, &near, "invite --rotate");
    laptop.says(14, &own, REPLACED);

    laptop.ok("leave");
    laptop.ok(&folder(&world, "new"));
}

#[test]
fn a_stopped_machine_publishes_no_key_of_a_shared_memory() {
    let world = World::new();
    let [laptop, desktop] = ["laptop", "desktop"].map(|name| world.machine(name));
    let exchange = folder(&world, "folder");
    let with_new_key = format!("{exchange} {}", key(&world, 1));
    laptop.ok(&with_new_key);
    desktop.says(14, &format!("{exchange} {}", key(&world, 0)), REPLACED);

    desktop.ticket("share shop");
    let store = consilience::Store::open(&desktop.store).unwrap();
    let settings = store.cluster().settings().unwrap().inspect().ids().unwrap();
    assert!(settings.iter().all(|id| id.as_str().starts_with("node/")));
    store.close();

    desktop.ok(&with_new_key);
    laptop.ok(&exchange);
    laptop.ok("--memory shop status");
}

#[test]
fn a_renamed_file_does_not_make_a_store_take_itself_for_a_copy() {
    let world = World::new();
    let [older, newer] = ["older", "newer"].map(|name| world.machine(name));
    let exchange = format!("{} {}", folder(&world, "folder"), key(&world, 0));
    let files = || -> Vec<PathBuf> {
        let entries = fs::read_dir(world.path().join("folder")).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    };
    let publish = |machine: &Machine, id: &str| {
        let before = files();
        machine.ok(&format!("cite {id} chat"));
        machine.ok(&exchange);
        files()
            .into_iter()
            .find(|file| !before.contains(file))
            .unwrap()
    };
    publish(&older, "oslo");
    let own = publish(&newer, "tea");
    fs::rename(publish(&older, "cat"), own).unwrap();

    let replica = || crate::json(&newer.ok("status --json"))["replica"].take();
    let before = replica();
    newer.ok(&exchange);
    assert_eq!(replica(), before);
}

/// Replaces the key with one of another family, and records that in `former-keys` alone, in a line
/// that ends with `suffix`.
fn rotate_to_another_family(machine: &Machine, suffix: &str) {
    let derive = |context| blake3::Hash::from(blake3::derive_key(context, &machine.key()));
    let id = derive("consilience 1 exchange: which key").to_hex();
    let secret = derive("consilience 1 exchange: nodes");
    let line = format!("{} {secret}{suffix}\n", &id[..16]);
    fs::write(machine.store.join("former-keys"), line).unwrap();
    fs::write(machine.store.join("cluster.key"), "7".repeat(64)).unwrap();
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_deletes_the_files_from_before_a_rotation_to_another_family() {
    let world = World::new();
    let laptop = world.laptop();
    let [desktop, lost] = ["desktop", "lost"].map(|name| world.paired_with(&laptop, name));
    lost.ok("observe door --text erased-canary");
    lost.ok("sync");
    desktop.ok("sync");
    for (machine, suffix) in [(&laptop, ""), (&desktop, " adopted")] {
        rotate_to_another_family(machine, suffix);
        machine.ok("sync");
    }

    let text = || world.repository.plaintext(&[lost.key(), laptop.key()]);
    assert!(text().contains("erased-canary"));
    desktop.ok("erase door");
    desktop.ok("sync");
    assert!(!text().contains("erased-canary"));
}

#[test]
fn a_key_that_was_rotated_to_another_family_is_refused_until_the_store_leaves() {
    let world = World::new();
    let laptop = world.laptop();
    let lost = world.paired_with(&laptop, "lost");
    rotate_to_another_family(&laptop, "");

    let join = format!("join --replace {} --yes", lost.ticket("invite"));
    laptop.says(14, &join, "newer key");
    let exchange = folder(&world, "folder");
    let file = lost.store.join("cluster.key");
    let adopt = format!("{exchange} --cluster-key {} --yes", file.display());
    laptop.says(14, &adopt, "newer key");

    laptop.ok("leave");
    laptop.ok(&join);
    assert_eq!(laptop.key(), lost.key());
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn without_force_pushes_a_rotation_sends_only_its_markers() {
    let world = World::new();
    let repository = &world.repository;
    let laptop = world.machine("laptop");
    laptop.ok("observe door --text erased-canary");
    laptop.ok(&format!("remote add {URL} --branch --yes"));
    let desktop = world.paired_with(&laptop, "desktop");
    repository.git("config receive.denyNonFastForwards true");
    let before = repository.git("rev-parse consilience/personal");

    laptop.ok("erase door");
    laptop.ticket("invite --rotate");
    laptop.says(13, "sync", "permission to force push");
    let diff = format!("diff --name-only {} consilience/personal", before.trim());
    assert!(!repository.git(&diff).contains(".consilience"));
    desktop.says(13, "sync", REPLACED);

    repository.git("config receive.denyNonFastForwards false");
    laptop.ok("sync");
    let text = repository.plaintext(&[desktop.key(), laptop.key()]);
    assert!(!text.contains("erased-canary"));
}

#[test]
fn a_store_whose_remotes_use_another_key_serves_only_once_that_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let [store, remote, key] = ["store", "remote", "key"].map(|name| directory.path().join(name));
    fs::create_dir(&remote).unwrap();
    ok(
        &store,
        &["remote", "add", remote.to_str().unwrap(), "--yes"],
    );
    let own = fs::read(store.join("cluster.key")).unwrap();
    fs::write(&key, "1".repeat(64) + "\n").unwrap();
    let path = key.to_str().unwrap();

    let message = crate::fails(&store, 14, &["serve", "--no-mdns", "--cluster-key", path]);
    assert!(message.contains("join --accept-key"), "{message}");
    assert_eq!(fs::read(store.join("cluster.key")).unwrap(), own);

    ok(&store, &["join", "--accept-key", path]);
    Served::start(&store, &["--cluster-key", path]).kill();
    let adopted = fs::read(store.join("cluster.key")).unwrap();
    assert_eq!(adopted, fs::read(key).unwrap());
}

#[test]
fn a_new_key_in_the_file_of_a_server_locks_the_old_one_out_of_its_remote() {
    let directory = tempfile::tempdir().unwrap();
    let [store, remote, key, old, thief] =
        ["store", "remote", "key", "old", "thief"].map(|name| directory.path().join(name));
    fs::create_dir(&remote).unwrap();
    let serve = || Served::start(&store, &["--cluster-key", key.to_str().unwrap()]).kill();
    let remote = remote.to_str().unwrap();
    serve();
    ok(&store, &["remember", "--about", "Shop", "Builds with make"]);
    ok(&store, &["cite", "before", "e"]);
    ok(&store, &["remote", "add", remote, "--yes"]);
    fs::copy(store.join("cluster.key"), &old).unwrap();
    let is_stolen = |pattern| {
        let old = old.to_str().unwrap();
        crate::run(&thief, &["exchange", remote, "--cluster-key", old, "--yes"]);
        crate::run(&thief, &["get", pattern]).status.success()
    };
    assert!(is_stolen("before"));

    fs::write(&key, "1".repeat(64)).unwrap();
    serve();
    ok(&store, &["cite", "after", "e"]);
    crate::run(&store, &["sync"]);
    assert!(!is_stolen("after"));
}

#[test]
fn facts_go_to_the_cluster_of_a_key_file_only_after_a_yes() {
    let directory = tempfile::tempdir().unwrap();
    let [store, key] = ["store", "key"].map(|name| directory.path().join(name));
    ok(&store, &["remember", "--about", "Shop", "Builds with make"]);
    fs::write(&key, "1".repeat(64)).unwrap();
    let path = key.to_str().unwrap();

    for command in [&["invite"][..], &["serve", "--no-mdns"]] {
        let message = crate::fails(&store, 2, &[command, &["--cluster-key", path]].concat());
        assert!(message.contains("join --accept-key"), "{message}");
    }
    crate::fails(&store, 2, &["join", "--accept-key", path]);
    ok(&store, &["join", "--accept-key", path, "--yes"]);
    Served::start(&store, &["--cluster-key", path]).kill();
}

#[test]
fn a_key_file_that_was_rolled_back_is_refused_until_it_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let [store, key] = ["store", "key"].map(|name| directory.path().join(name));
    let path = key.to_str().unwrap();
    for digit in ["1", "2"] {
        fs::write(&key, digit.repeat(64)).unwrap();
        Served::start(&store, &["--cluster-key", path]).kill();
    }

    fs::write(&key, "1".repeat(64)).unwrap();
    let message = crate::fails(&store, 14, &["invite", "--cluster-key", path]);
    assert!(message.contains(&format!("join --accept-key '{path}'")));
    ok(&store, &["join", "--accept-key", path]);
    Served::start(&store, &["--cluster-key", path]).kill();
}

#[test]
fn a_store_that_has_been_connected_joins_with_a_copied_key() {
    let world = World::new();
    let [laptop, desktop] = ["laptop", "desktop"].map(|name| world.machine(name));
    let exchange = folder(&world, "folder");
    laptop.ok("cite tea chat");
    laptop.ok(&exchange);
    desktop.ok("cite coffee chat");
    desktop.ticket("invite");

    let join = format!("join {}/cluster.key", laptop.store.display());
    desktop.ok(&join);
    desktop.ok(&exchange);
    desktop.ok("get tea");
    desktop.ticket("invite --rotate");
    desktop.says(14, &format!("{join} --replace"), "newer key");
}
