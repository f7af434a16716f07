//! Tests for `remote` and `sync`.

use std::fs;

use super::{HOST, Repository, URL, World, cluster_key};
use crate::Served;

#[test]
fn a_personal_remote_lists_its_upload_and_needs_confirmation() {
    let world = World::new();
    let laptop = world.machine("laptop");
    laptop.ok("cite tea chat");
    laptop.ticket("share shop");

    laptop.says(2, &format!("remote add {URL}"), "default (1 pattern)");
    laptop.says(2, &format!("remote add {URL}"), "other machines: shop");
    assert!(laptop.remotes().is_empty() && world.repository.refs().is_empty());

    laptop.ok(&format!("--memory personal remote add {URL} --yes"));
    assert_eq!(world.repository.refs(), "refs/consilience/personal");
    laptop.ok(&format!("remote add {URL} --yes"));
    assert_eq!(world.repository.refs().lines().count(), 2);
}

#[test]
fn a_remote_of_a_shared_memory_carries_nothing_else() {
    let world = World::new();
    let [anna] = world.team(["anna"]);
    anna.ok("remember private-canary");
    anna.ok("--memory shop remember team-canary");
    anna.ok("sync");

    let text = world
        .repository
        .plaintext(&[cluster_key(&anna.shared_store())]);
    assert!(text.contains("team-canary") && !text.contains("private-canary"));
}

#[test]
fn invalid_locations_create_nothing() {
    let world = World::new();
    let laptop = world.machine("laptop");
    laptop.says(14, "remote add ext::true --yes", "git URL must");
    laptop.says(3, "remote add /does/not/exist --yes", "shared folder");
    laptop.says(
        14,
        &format!("remote add {} --yes", world.repository.0.display()),
        "use file://",
    );
    laptop.says(
        2,
        &format!("--space work remote add {URL} --yes"),
        "--space",
    );
    assert!(!laptop.store.exists());
}

#[test]
#[ignore = "slow"]
fn a_remote_with_another_personal_memory_is_left_alone() {
    let world = World::new();
    let laptop = world.laptop();
    let before = world.repository.git("show-ref");

    let stranger = world.machine("stranger");
    stranger.ok("cite coffee chat");
    stranger.ticket("share private");
    stranger.says(14, &format!("remote add {URL} --yes"), "another key");
    assert_eq!(stranger.remotes(), [] as [serde_json::Value; 0]);
    assert_eq!(world.repository.git("show-ref"), before);

    // The refusal has left nothing that changes the remote after a join.
    stranger.join(&laptop.ticket("invite"));
    laptop.ok("sync");
    assert_eq!(laptop.remotes()[1]["memory"], "private");
    laptop.says(0, "--memory private leave --yes", "keeps an encrypted copy");
    laptop.says(0, &format!("remote remove {URL}"), "there too");
    laptop.says(
        14,
        "remote add me:t0ken@git.example.invalid/x --yes",
        "https://",
    );
}

#[test]
fn a_failing_remote_is_reported_and_does_not_stop_the_others() {
    let world = World::new();
    let laptop = world.machine("laptop");
    laptop.says(
        0,
        &format!("remote add {HOST}later.git --yes"),
        "will be tried again",
    );
    laptop.ok(&format!("remote add {URL} --yes"));
    laptop.says(0, "invite", URL);
    laptop.says(0, "remember Likes oolong", "still local");

    laptop.says(13, "sync", "does not appear to be a git repository");
    assert!(
        world
            .repository
            .plaintext(&[laptop.key()])
            .contains("oolong")
    );
    let row = &laptop.remotes()[0];
    assert!(row["last_success"].is_null() && row["last_error"].is_string());

    Repository::create(world.path(), "later");
    laptop.ok("sync");
    let row = &laptop.remotes()[0];
    assert!(row["last_success"].is_string() && row["last_error"].is_null());
}

#[test]
fn a_folder_remote_holds_the_files_of_exchange() {
    let world = World::new();
    let [laptop, desktop] = ["laptop", "desktop"].map(|name| world.machine(name));
    let folder = world.path().display();
    laptop.ok("cite tea chat");
    laptop.ok(&format!("remote add {folder}/ --yes"));

    desktop.ok("cite coffee chat");
    desktop.ok(&format!(
        "exchange {folder} --cluster-key {}/cluster.key",
        laptop.store.display()
    ));
    laptop.ok("sync");
    assert_eq!(laptop.ok("root"), desktop.ok("root"));

    let link = laptop.link();
    laptop.ok(&format!("remote remove {folder}"));
    assert!(!link.exists());
    laptop.says(2, "sync", "no remote and no known peer");
}

#[test]
#[ignore = "slow"]
fn sync_reaches_the_peers_of_all_memories() {
    let world = World::new();
    let [laptop, desktop] = ["laptop", "desktop"].map(|name| world.machine(name));
    let served = Served::start(&desktop.store, &[]);
    desktop.ok("share shop");
    laptop.join(&desktop.ok("invite"));

    laptop.ok("cite tea chat");
    laptop.ok("--memory shop cite cart chat");
    // On a busy machine, a peer can answer too late for one attempt.
    crate::until("both memories have synced", || {
        laptop.command("sync").output().unwrap();
        desktop.ok("dump --all").contains("tea") && desktop.ok("--memory shop ls").contains("cart")
    });

    served.kill();
    laptop.says(13, "sync", "no other machine of \"shop\" is reachable");
}

#[test]
#[ignore = "slow"]
fn removing_a_remote_reaches_the_other_machines_and_leaving_does_not() {
    let world = World::new();
    let laptop = world.laptop();
    let desktop = world.paired_with(&laptop, "desktop");
    Repository::create(world.path(), "second");
    laptop.ok(&format!("remote add {HOST}second.git --yes"));
    desktop.ok("sync");
    assert_eq!(desktop.remotes().len(), 2);

    laptop.ok(&format!("remote remove {HOST}second.git"));
    laptop.ok("sync");
    desktop.ok("sync");
    assert_eq!(desktop.remotes().len(), 1);

    desktop.says(0, "leave", "no longer syncs with");
    assert_eq!(desktop.remotes(), [] as [serde_json::Value; 0]);
    desktop.join(&laptop.ticket("invite"));
    laptop.ok("sync");
    assert_eq!((laptop.remotes().len(), desktop.remotes().len()), (1, 1));
}

#[test]
fn a_damaged_list_is_reported_and_blocks_no_write() {
    let world = World::new();
    let laptop = world.laptop();
    fs::write(laptop.store.join("remotes/list.json"), "{").unwrap();
    laptop.ok("remember Likes oolong");
    for (code, command) in [(0, "status"), (1, "verify"), (3, "sync")] {
        laptop.says(code, command, "list.json is damaged");
    }
}
