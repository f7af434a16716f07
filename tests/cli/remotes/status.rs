//! Tests for what `status`, `remote` and the web UI say about remotes.

use std::fs;
use std::process::Stdio;

use super::World;
use crate::monitoring::{ANY_PORT, get, open_page};
use crate::{Served, json};

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_team_that_only_uses_git_looks_healthy_until_a_change_is_unsent() {
    let world = World::new();
    let [anna, bob] = world.team(["anna", "bob"]);
    anna.ok("--memory shop remember twice");
    // What Bob receives does not count as unsent.
    for machine in [&anna, &bob] {
        machine.ok("sync");
        assert_eq!(machine.remotes()[0]["unsent_changes"], 0);
        let status = machine.ok("status");
        assert!(
            status.contains("synced with remote") && !status.contains("not "),
            "{status}"
        );
    }

    let memory = &json(&bob.ok("status --json"))["shared_memories"][0];
    assert_eq!(memory["state"], "not connected");
    assert_eq!(memory["summary"], "synced with remote");

    bob.ok("--memory shop correct twice never");
    for command in ["status", "remote", "--memory shop status"] {
        assert!(bob.ok(command).contains("unsent"), "{command}");
    }
}

#[test]
fn a_failed_push_leaves_its_changes_unsent() {
    let world = World::new();
    let laptop = world.laptop();
    laptop.ok("cite coffee chat");
    laptop.ok("--space .local cite coffee chat");
    world.repository.set_hook("pre-receive", "exit 1");
    laptop.run(13, "sync");
    assert!(laptop.ok("remote").contains("failing, 1 change unsent"));

    let served = Served::run(
        laptop.command("").args(crate::SERVE).args(ANY_PORT),
        Stdio::null(),
    );
    let syncing = json(&get(&served, "/syncing.json").1);
    assert_eq!(syncing["remotes"][0]["unsent_changes"], 1);
}

#[test]
#[ignore = "needs Chromium"]
fn the_web_ui_shows_a_remote_as_a_way_to_sync() {
    let world = World::new();
    let [anna] = world.team(["anna"]);
    let served = Served::run(
        anna.command("").args(crate::SERVE).args(ANY_PORT),
        Stdio::null(),
    );
    crate::until("the page shows the remote as synced", || {
        let page = open_page(world.path(), &served, "");
        page.contains("shop: synced with its remote") && page.contains(">Synced with all remotes")
    });
}

#[test]
fn a_bare_mount_point_is_refused_but_an_emptied_folder_is_refilled() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let [folder, drive] = ["folder", "drive"].map(|name| world.path().join(name));
    let files = || fs::read_dir(&folder).unwrap();
    let add = format!("remote add {} --yes", folder.display());
    fs::create_dir(&folder).unwrap();
    laptop.ok("cite tea chat");
    laptop.ok(&add);

    files().for_each(|file| fs::remove_file(file.unwrap().path()).unwrap());
    laptop.ok("sync");
    assert_ne!(files().count(), 0);

    fs::rename(&folder, drive).unwrap();
    fs::create_dir(&folder).unwrap();
    laptop.ticket("share shop");
    laptop.says(13, "sync", "mount the drive");
    assert_eq!(files().count(), 0);

    laptop.ok(&add);
    assert!(laptop.remotes().iter().all(|row| row["summary"] == "ok"));
}

#[test]
#[cfg(unix)]
fn memories_share_one_refused_login() {
    let world = World::new();
    let laptop = world.machine("laptop");
    laptop.ticket("share shop");
    let run = |line| {
        let ssh = "echo >> \"$HOME/logins\"; exit 255; :";
        let variables = [("GIT_SSH_COMMAND", ssh), ("GIT_SSH_VARIANT", "ssh")];
        laptop.command(line).envs(variables).output().unwrap();
        fs::read(laptop.home.join("logins")).unwrap().len()
    };
    let before = run("remote add git@git.example.invalid:memory.git --yes");
    assert_eq!(run("sync"), before + 1);
    assert_eq!(laptop.remotes()[1]["state"], "failing");
}
