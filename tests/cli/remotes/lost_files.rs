//! Files of memories that are deleted, emptied or replaced with an older copy.

use std::fs;
use std::path::PathBuf;

use super::{Machine, URL, World};
use crate::json;

const LIST: &str = "remotes/list.json";
const LIST_CHECKSUM: &str = "checksums/remotes-list.json";

fn read(machine: &Machine, file: &str) -> String {
    fs::read_to_string(machine.store.join(file)).unwrap()
}

fn write(machine: &Machine, file: &str, content: &str) {
    fs::write(machine.store.join(file), content).unwrap();
}

/// Returns a machine whose only remote is a folder, of which the replicated list has no record.
fn with_folder(world: &World) -> (Machine, PathBuf) {
    let laptop = world.machine("laptop");
    let folder = world.path().join("folder");
    fs::create_dir(&folder).unwrap();
    laptop.ok("cite tea chat");
    laptop.ok(&format!("remote add {} --yes", folder.display()));
    (laptop, folder)
}

#[test]
fn verify_names_a_damaged_shared_memory() {
    let world = World::new();
    let anna = world.machine("anna");
    anna.ticket("share shop");
    anna.ok("--memory shop remember Sells tea");

    fs::write(anna.shared_store().join("cluster.key"), "").unwrap();
    anna.says(1, "verify", "--memory shop verify");
    anna.ok("--memory shop repair");
    anna.ok("verify");

    fs::remove_dir_all(anna.shared_store().join("log")).unwrap();
    anna.says(1, "verify", "shared memory \"shop\"");
    anna.ok("--memory personal verify");

    fs::remove_dir_all(anna.shared_store()).unwrap();
    anna.says(0, "verify", "has no data on this machine");
}

#[test]
fn an_older_list_revives_no_remote() {
    let world = World::new();
    let (laptop, folder) = with_folder(&world);
    let older = read(&laptop, LIST);
    laptop.ok(&format!("remote remove {}", folder.display()));
    fs::remove_dir_all(&folder).unwrap();
    fs::create_dir(&folder).unwrap();

    write(&laptop, LIST, &older);
    laptop.ok("remember Likes oolong");
    for (code, command) in [(1, "verify"), (3, "sync")] {
        laptop.says(code, command, "list.json does not match");
    }
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);

    fs::remove_file(laptop.store.join(LIST_CHECKSUM)).unwrap();
    assert_eq!(laptop.remotes().len(), 1);
}

#[test]
fn an_older_binding_sends_nothing_to_the_team() {
    let world = World::new();
    let anna = world.machine("anna");
    let project = world.path().join("project");
    fs::create_dir(&project).unwrap();
    anna.ticket("share shop");
    anna.ok(&format!("share shop --bind {} --yes", project.display()));
    let older = read(&anna, "shared/bindings.json");
    anna.ok(&format!("share shop --unbind {}", project.display()));

    write(&anna, "shared/bindings.json", &older);
    let mut remember = anna.command("remember --about Shop private-canary");
    let output = remember.current_dir(&project).output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    assert!(!anna.ok("--memory shop dump").contains("private-canary"));
    anna.says(1, "verify", "bindings.json does not match");
}

#[test]
fn settings_without_a_checksum_are_missed_once_they_have_been_read() {
    let world = World::new();
    let laptop = world.machine("laptop");
    laptop.ok("cite tea chat");
    for file in [
        LIST,
        "shared/attached.json",
        "shared/bindings.json",
        "following/state.json",
    ] {
        let path = laptop.store.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        write(&laptop, file, "{}");
        laptop.ok("verify");

        let latest = read(&laptop, file);
        fs::remove_file(path).unwrap();
        laptop.says(1, "verify", ".json is missing");
        write(&laptop, file, &latest);
    }
}

#[test]
fn the_replicated_list_restores_the_attached_memories() {
    let world = World::new();
    let laptop = world.laptop();
    laptop.ticket("share shop");
    let older = read(&laptop, "shared/attached.json");
    laptop.ticket("share garden");

    write(&laptop, "shared/attached.json", &older);
    laptop.ok("verify");
    assert!(read(&laptop, "shared/attached.json").contains("garden"));
}

#[test]
fn neither_a_crash_nor_a_list_without_a_checksum_causes_false_damage() {
    let world = World::new();
    let (laptop, _) = with_folder(&world);
    let state = || (read(&laptop, LIST), json(&read(&laptop, LIST_CHECKSUM)));
    let (old, old_hashes) = state();
    laptop.ok(&format!("remote add {URL} --yes"));
    let (new, new_hashes) = state();

    let both = format!("[{}, {}]", old_hashes[0], new_hashes[0]);
    for (list, checksum) in [
        (old.as_str(), both.as_str()),
        (new.as_str(), both.as_str()),
        (new.as_str(), ""),
        // A stored list without a final newline has no checksum of its own.
        (new.trim_end(), &old_hashes.to_string()),
    ] {
        write(&laptop, LIST, list);
        write(&laptop, LIST_CHECKSUM, checksum);
        laptop.ok("verify");
    }
    assert_eq!(state(), (new, new_hashes));
}
