//! Tests of `share`, and of `join`, `leave`, `status`, `serve` and `exchange` with shared memories.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use consilience::{ErrorKind, Observation, SharedKey, Store, Ticket};
use serde_json::{Value, json};

use super::team::Team;
use crate::assistants::mcp::client::Client;
use crate::{Served, consilience, fails, json, ok, run, until};

fn memories(store: &Path) -> Vec<Value> {
    let mut status = json(&ok(store, &["status", "--json"]));
    serde_json::from_value(status["shared_memories"].take()).unwrap()
}

fn names(store: &Path) -> Vec<String> {
    let name = |memory: &Value| memory["memory"].as_str().unwrap().to_owned();
    memories(store).iter().map(name).collect()
}

/// The directory of the first shared memory.
fn directory(store: &Path) -> PathBuf {
    memories(store)[0]["store"].as_str().unwrap().into()
}

fn key(store: &Path) -> String {
    fs::read_to_string(directory(store).join("cluster.key")).unwrap()
}

/// Runs a command that must succeed, and returns its messages.
fn messages(store: &Path, args: &[&str]) -> String {
    fails(store, 0, args)
}

/// The author of the shared fact that contains `word`.
fn author(store: &Path, word: &str) -> Value {
    json(&ok(store, &["search", word, "--json"]))["author"].take()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
#[ignore = "slow"]
fn every_ticket_of_a_shared_memory_has_the_new_prefix() {
    let team = Team::new();
    let own_directory = directory(&team.anna);
    for (store, args) in [
        (&team.anna, "share team"),
        (&team.anna, "--memory team invite"),
        (&team.anna, "--memory team invite --rotate"),
        (&team.anna, "share team --remove bob --yes"),
        (&own_directory, "invite"),
        (&own_directory, "invite --rotate"),
    ] {
        let args: Vec<&str> = args.split(' ').collect();
        assert!(ok(store, &args).starts_with("consilience2"), "{args:?}");
    }
    assert!(ok(&team.anna, &["invite"]).starts_with("consilience1"));
}

#[test]
fn a_personal_store_cannot_join_or_use_the_key_of_a_shared_one() {
    let team = Team::new();
    let ticket = ok(&team.anna, &["share", "team"]);
    let path = team.directory.path().join("private");

    let store = Store::open(&path).unwrap();
    let errors = [
        store.cluster().join(&ticket.parse::<Ticket>().unwrap()),
        store.cluster().leave_and_join(&ticket.parse().unwrap()),
    ];
    assert_eq!(
        errors.map(|error| error.unwrap_err().kind()),
        [ErrorKind::Invalid; 2]
    );
    drop(store);
    assert!(!path.join("cluster.key").exists());

    let key = directory(&team.anna).join("cluster.key");
    let folder = text(team.directory.path());
    fails(
        &path,
        14,
        &["exchange", folder, "--cluster-key", text(&key)],
    );
}

#[test]
fn a_shared_store_cannot_move_to_another_cluster() {
    let team = Team::new();
    let ticket = ok(&team.bob, &["invite"]);
    let before = key(&team.anna);
    let other_key = team.bob.join("cluster.key");

    fails(&team.anna, 14, &["--memory", "team", "join", ticket.trim()]);
    let store = directory(&team.anna);
    fails(&store, 14, &["join", ticket.trim(), "--replace"]);
    fails(&store, 14, &["leave"]);
    let folder = text(team.directory.path());
    fails(
        &store,
        14,
        &["exchange", folder, "--cluster-key", text(&other_key)],
    );
    fails(&store, 2, &["share", "nested"]);
    assert_eq!(key(&team.anna), before);
}

#[test]
fn memories_with_the_same_name_are_kept_apart() {
    let team = Team::new();
    let other = team.directory.path().join("other");
    let ticket = ok(&other, &["share", "Team"]);
    let joined = json(&ok(&team.bob, &["join", ticket.trim(), "--json"]));
    assert_eq!(joined["memory"], "Team-2");

    ok(&team.bob, &["join", ticket.trim()]);
    assert_eq!(names(&team.bob), ["Team-2", "team"]);
    let error = fails(&team.bob, 1, &["--memory", "tea", "ls"]);
    assert!(error.contains("personal, Team-2, team"), "{error}");
}

#[test]
fn a_memory_that_is_named_after_the_id_of_another_does_not_receive_its_writes() {
    let team = Team::new();
    let id = memories(&team.bob)[0]["id"].as_str().unwrap().to_owned();
    let other = team.directory.path().join("other");
    fails(&other, 2, &["share", &id]);
    let key = SharedKey::generate(&id).unwrap();
    Store::open(&other)
        .unwrap()
        .cluster()
        .merge_shared_key(&key)
        .unwrap();
    ok(&team.bob, &["join", ok(&other, &["invite"]).trim()]);

    ok(&team.bob, &["--memory", &id, "remember", "For the team"]);
    assert!(ok(&team.bob, &["--memory", "team", "ls"]).contains("For the team"));
}

#[test]
fn an_ambiguous_call_in_a_bound_directory_changes_nothing() {
    let team = Team::new();
    let project = team.directory.path();
    ok(&team.anna, &["share", "team", "--bind", text(project)]);
    for memory in ["personal", "team"] {
        ok(
            &team.anna,
            &[
                "--memory",
                memory,
                "remember",
                "--about",
                "Shop",
                "Retries twice",
            ],
        );
    }
    let before = ok(&team.anna, &["--memory", "team", "root"]);
    let mut assistant = Client::start(consilience(&team.anna).arg("mcp").current_dir(project));

    let entity = json!({ "name": "User", "entityType": "", "observations": ["Private"] });
    let misspelled = json!({ "entities": [entity], "memoryName": "personal" });
    assert_eq!(
        assistant.call("create_entities", &misspelled)["isError"],
        true
    );
    let fact =
        json!({ "entityName": "Shop", "contents": ["Never"], "replaces": ["Retries twice"] });
    let correction = json!({ "observations": [fact] });
    assert_eq!(
        assistant.call("add_observations", &correction)["isError"],
        true
    );
    assert_eq!(ok(&team.anna, &["--memory", "team", "root"]), before);

    // Outside the directory, the correction is personal, and mentions the shared fact.
    let mut assistant = Client::start(consilience(&team.anna).arg("mcp"));
    let warnings = assistant.data("add_observations", &correction)["warnings"].to_string();
    assert!(warnings.contains("has matches"), "{warnings}");
}

#[test]
fn the_space_variable_keeps_facts_private_and_does_not_apply_to_a_shared_memory() {
    let team = Team::new();
    let project = team.directory.path();
    ok(&team.anna, &["share", "team", "--bind", text(project)]);
    for args in [
        &["remember", "Private"][..],
        &["--memory", "team", "remember", "Public"],
    ] {
        let mut command = consilience(&team.anna);
        command
            .env("CONSILIENCE_SPACE", "work")
            .current_dir(project);
        assert!(command.args(args).output().unwrap().status.success());
    }

    let listed = ok(
        &team.anna,
        &["--memory", "team", "--space", "default", "ls"],
    );
    assert!(
        listed.contains("Public") && !listed.contains("Private"),
        "{listed}"
    );
}

#[test]
fn an_import_into_a_shared_memory_needs_a_confirmation() {
    let team = Team::new();
    let notes = team.directory.path().join("notes.md");
    fs::write(&notes, "# Shop\n\n- Ships on Fridays\n").unwrap();
    let import = ["--memory", "team", "mcp", "--import", text(&notes), "--yes"];

    assert!(fails(&team.anna, 2, &import[..5]).contains("the names of its files"));
    assert!(!ok(&team.anna, &["--memory", "team", "ls"]).contains("Fridays"));
    ok(&team.anna, &import);
    assert!(ok(&team.anna, &["--memory", "team", "ls"]).contains("Fridays"));
}

#[test]
fn the_hint_for_erasing_a_shared_secret_selects_that_memory() {
    let team = Team::new();
    let secret = format!("Deploys with ghp_{}", "Ab3x".repeat(9));
    let space = Store::open(directory(&team.anna))
        .unwrap()
        .space("default")
        .unwrap();
    space
        .observe(Observation::new("leak").text(&secret))
        .unwrap();
    drop(space);

    let hint = messages(
        &team.anna,
        &["--memory", "team", "correct", &secret, "Deploys by hand"],
    );
    let id = memories(&team.anna)[0]["id"].as_str().unwrap().to_owned();
    assert!(
        hint.contains(&format!("--memory {id} erase leak")),
        "{hint}"
    );
}

#[test]
fn an_invalid_name_creates_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    for name in ["personal", "../up", "two words", ""] {
        fails(&store, 2, &["share", name]);
    }
    fails(&store, 2, &["share", "team", "--as", "a\nb"]);
    assert!(!store.exists());
}

#[test]
#[ignore = "slow"]
fn the_list_follows_the_user_through_a_shared_folder_and_is_in_no_dump() {
    let team = Team::new();
    let laptop = team.directory.path().join("laptop");
    let folder = team.directory.path().join("folder");
    ok(
        &team.anna,
        &["--memory", "team", "remember", "Ships on Fridays"],
    );
    ok(&team.anna, &["exchange", text(&folder)]);

    let key_file = team.anna.join("cluster.key");
    ok(
        &laptop,
        &["exchange", text(&folder), "--cluster-key", text(&key_file)],
    );
    assert!(ok(&laptop, &["--memory", "team", "ls"]).contains("Ships on Fridays"));
    let status = json(&ok(&laptop, &["status", "--json"]));
    assert!(
        status["spaces"]
            .as_array()
            .unwrap()
            .iter()
            .all(|space| space["events"] == 0)
    );
    assert!(!ok(&laptop, &["dump", "--all"]).contains("pattern\":"));

    // The log holds the list, but only encrypted.
    let secret = json(&key(&laptop))["secret"].as_str().unwrap().to_owned();
    for file in fs::read_dir(laptop.join("log")).unwrap() {
        let bytes = fs::read(file.unwrap().path()).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains(&secret));
    }

    let copy = directory(&laptop);
    ok(&team.anna, &["--memory", "team", "leave", "--yes"]);
    for store in [&team.anna, &laptop] {
        ok(store, &["exchange", text(&folder)]);
    }
    assert_eq!(memories(&laptop)[0]["state"], "detached");
    assert!(ok(&laptop, &["--memory", "team", "dump"]).contains("Ships on Fridays"));
    ok(&laptop, &["--memory", "team", "leave", "--yes"]);
    assert!(!copy.exists());
}

#[test]
#[ignore = "slow"]
fn the_list_survives_a_rotation_of_the_personal_key() {
    let team = Team::new();
    let laptop = team.directory.path().join("laptop");
    let served = Served::start(&team.anna, &["--name", "desk"]);
    let rotate = ["invite", "--rotate", "--address", served.address()];
    let output = run(&team.anna, &rotate);
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(
        warnings.contains("your shared memories: team"),
        "{warnings}"
    );
    assert!(
        warnings.contains("--memory team invite --rotate"),
        "{warnings}"
    );

    let ticket = String::from_utf8(output.stdout).unwrap();
    ok(&laptop, &["join", ticket.trim()]);
    let _laptop = Served::start(&laptop, &[]);
    until("the memory is attached", || names(&laptop) == ["team"]);

    let listed = messages(&laptop, &["share", "second"]);
    assert!(
        listed.contains("gets the key of this memory: desk"),
        "{listed}"
    );
}

#[test]
#[ignore = "slow"]
fn a_machine_that_is_locked_out_of_the_personal_cluster_does_not_get_the_next_key() {
    let team = Team::new();
    let stolen = team.directory.path().join("stolen");
    let folder = team.directory.path().join("folder");
    ok(&team.anna, &["exchange", text(&folder)]);
    let key_file = team.anna.join("cluster.key");
    ok(
        &stolen,
        &["exchange", text(&folder), "--cluster-key", text(&key_file)],
    );
    assert_eq!(key(&stolen), key(&team.anna));

    ok(&team.anna, &["invite", "--rotate"]);
    ok(&team.anna, &["--memory", "team", "invite", "--rotate"]);
    let new_folder = team.directory.path();
    ok(&team.anna, &["exchange", text(new_folder)]);
    for folder in [&folder, new_folder] {
        run(&stolen, &["exchange", text(folder)]);
    }
    assert_ne!(key(&stolen), key(&team.anna));
}

#[test]
fn joining_a_personal_cluster_names_the_keys_that_it_uploads() {
    let team = Team::new();
    let desk = team.directory.path().join("desk");
    let served = Served::start(&desk, &[]);
    let ticket = ok(&desk, &["invite", "--address", served.address()]);

    let refused = fails(&team.bob, 2, &["join", ticket.trim()]);
    assert!(refused.contains("a ticket from `share`"), "{refused}");
    assert!(!ok(&desk, &["status"]).contains("team"));

    let listed = messages(&team.bob, &["join", ticket.trim(), "--yes"]);
    assert!(
        listed.contains("the keys of your shared memories (team)"),
        "{listed}"
    );
}

#[test]
fn leaving_and_removing_need_a_confirmation() {
    let team = Team::new();
    let before = key(&team.anna);
    fails(&team.anna, 2, &["--memory", "team", "leave"]);
    fails(&team.anna, 2, &["share", "team", "--remove", "bob"]);
    fails(
        &team.anna,
        2,
        &["share", "team", "--remove", "anna", "--yes"],
    );
    fails(&team.anna, 1, &["share", "team", "--remove", "bo", "--yes"]);

    let left = messages(&team.anna, &["leave"]);
    assert!(left.contains("\"team\" is still attached"), "{left}");
    assert_eq!(key(&team.anna), before);
}

#[test]
#[ignore = "slow"]
fn concurrent_removals_merge_into_a_key_that_excludes_both() {
    let team = Team::new();
    let folder = team.directory.path().join("folder");
    let exchange = |store: &Path| ok(store, &["--memory", "team", "exchange", text(&folder)]);
    let ticket = ok(&team.anna, &["share", "team"]);
    let [carol, dave] = ["carol", "dave"].map(|name| {
        let store = team.directory.path().join(name);
        ok(&store, &["join", ticket.trim(), "--as", name]);
        exchange(&store);
        store
    });
    team.sync();

    // Each sends the ticket to everyone whom they have not removed.
    let from_anna = ok(&team.anna, &["share", "team", "--remove", "carol", "--yes"]);
    let from_bob = ok(&team.bob, &["share", "team", "--remove", "dave", "--yes"]);
    ok(&dave, &["join", from_anna.trim()]);
    ok(&carol, &["join", from_bob.trim()]);
    ok(&team.bob, &["join", from_anna.trim()]);
    let joined = messages(&team.anna, &["join", from_bob.trim()]);
    assert!(joined.contains("carol, dave"), "{joined}");

    ok(
        &team.anna,
        &["--memory", "team", "remember", "Only for two"],
    );
    team.sync();
    for (store, is_member) in [(&team.bob, true), (&carol, false), (&dave, false)] {
        exchange(store);
        let dump = ok(store, &["--memory", "team", "dump"]);
        assert_eq!(dump.contains("Only for two"), is_member, "{store:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_removed_member_who_is_invited_again_is_listed_again() {
    let team = Team::new();
    let is_removed = || memories(&team.anna)[0]["members"][1]["removed"] == true;
    let ticket = ok(&team.anna, &["share", "team", "--remove", "bob", "--yes"]);
    team.sync();
    assert!(is_removed());

    ok(&team.bob, &["join", ticket.trim()]);
    team.sync();
    team.sync();
    assert!(!is_removed());
}

#[test]
#[ignore = "slow"]
fn a_damaged_memory_does_not_affect_the_others() {
    let team = Team::new();
    ok(&team.anna, &["share", "broken"]);
    fs::write(directory(&team.anna).join("FORMAT"), "damaged").unwrap();
    let folder = team.directory.path().join("folder");
    let _served = Served::start(&team.anna, &["--exchange", text(&folder)]);

    ok(&team.anna, &["--memory", "team", "remember", "Still syncs"]);
    until("the fact arrives", || {
        ok(&team.bob, &["--memory", "team", "exchange", text(&folder)]);
        ok(&team.bob, &["--memory", "team", "ls"]).contains("Still syncs")
    });
    assert_eq!(memories(&team.anna)[0]["state"], "failed");

    until("the memory is repaired", || {
        run(&team.anna, &["--memory", "broken", "repair"]);
        memories(&team.anna)[0]["state"] == "no peers yet"
    });
}

#[test]
#[ignore = "slow"]
fn a_damaged_list_or_key_file_is_restored() {
    let team = Team::new();
    ok(&team.anna, &["invite"]);
    let before = json(&key(&team.anna));

    fs::write(team.anna.join("shared/attached.json"), "").unwrap();
    assert_eq!(names(&team.anna), ["team"]);

    fs::write(directory(&team.anna).join("cluster.key"), "").unwrap();
    assert_eq!(memories(&team.anna)[0]["state"], "failed");
    ok(&team.anna, &["--memory", "team", "repair"]);
    assert_eq!(memories(&team.anna)[0]["state"], "not connected");
    assert_eq!(json(&key(&team.anna)), before);
}

#[test]
#[ignore = "slow"]
fn a_member_who_syncs_through_a_folder_learns_of_a_missed_rotation() {
    let team = Team::new();
    let id = memories(&team.bob)[0]["id"].as_str().unwrap().to_owned();
    // Bob has been given only the subdirectory.
    let folder = team.directory.path().join(format!("folder/shared-{id}"));
    let exchange = ["--memory", "team", "exchange", text(&folder)];
    let ticket = ok(&team.anna, &["--memory", "team", "invite", "--rotate"]);
    ok(&team.anna, &["--memory", "team", "remember", "New key"]);
    team.sync();
    ok(
        &team.bob,
        &["--memory", "team", "remember", "Not for the old key"],
    );
    let report = json(&ok(&team.bob, &[&exchange[..], &["--json"]].concat()));
    assert_eq!(report["written_changes"], 0);
    assert!(messages(&team.bob, &exchange).contains("ask for a new ticket"));

    ok(&team.bob, &["join", ticket.trim()]);
    assert!(!messages(&team.bob, &exchange).contains("ticket"));
    assert!(ok(&team.bob, &["--memory", "team", "ls"]).contains("New key"));
}

#[test]
#[ignore = "slow"]
fn status_shows_which_members_have_the_new_key() {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["anna", "bob", "carol"].map(|name| folder.path().join(name));
    let _servers = stores.each_ref().map(|store| Served::start(store, &[]));
    let [anna, bob, carol] = &stores;
    let ticket = ok(anna, &["share", "team", "--as", "anna"]);
    ok(bob, &["join", ticket.trim(), "--as", "bob"]);
    ok(carol, &["join", ticket.trim(), "--as", "carol"]);
    let shows = |members: &str| ok(anna, &["status"]).contains(members);
    until("all are in sync", || {
        shows("bob (in sync), carol (in sync)")
    });

    let ticket = ok(anna, &["--memory", "team", "invite", "--rotate"]);
    ok(bob, &["join", ticket.trim()]);
    until("only Bob is in sync", || {
        shows("bob (in sync), carol (unreachable)")
    });
    assert_eq!(memories(anna)[0]["state"], "partly in sync");
}

#[test]
#[ignore = "slow"]
fn a_node_that_was_deleted_by_leaving_is_not_missed_after_joining_again() {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["anna", "bob"].map(|name| folder.path().join(name));
    let _servers = stores.each_ref().map(|store| Served::start(store, &[]));
    let [anna, bob] = &stores;
    let ticket = ok(anna, &["share", "team", "--as", "anna"]);
    ok(bob, &["join", ticket.trim(), "--as", "bob"]);
    ok(bob, &["--memory", "team", "remember", "Before leaving"]);
    ok(bob, &["--memory", "team", "wait"]);

    ok(bob, &["--memory", "team", "leave", "--yes"]);
    ok(bob, &["join", ticket.trim(), "--as", "bob"]);
    ok(bob, &["--memory", "team", "wait"]);
    let user = memories(bob)[0]["members"][1].take();
    assert_eq!(user["machines"].as_array().unwrap().len(), 1, "{user}");
    assert_eq!(user["state"], Value::Null);
    assert_eq!(author(bob, "leaving"), "bob");
    until("Anna lists only the new node", || {
        ok(anna, &["--memory", "team", "peers", "--json"])
            .lines()
            .count()
            == 1
    });
}

#[test]
#[ignore = "slow"]
fn status_shows_the_age_of_a_relayed_state() {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["anna", "bob", "hub"].map(|name| folder.path().join(name));
    let _servers = stores.each_ref().map(|store| Served::start(store, &[]));
    let [anna, bob, hub] = &stores;
    let ticket = ok(hub, &["share", "team", "--as", "hub"]);
    ok(anna, &["join", ticket.trim(), "--as", "anna"]);
    let annas_node = Store::options().attached().open(directory(anna)).unwrap();
    let id = annas_node.cluster().peer_id().unwrap().to_string();
    ok(bob, &["join", ticket.trim(), "--as", "bob"]);
    ok(bob, &["--memory", "team", "isolate", &id]);

    until("the hub has relayed Bob's state", || {
        ok(anna, &["status"]).contains("bob (in sync) as of ")
    });
    let memory = &memories(anna)[0];
    let ages = [1, 2].map(|member| memory["members"][member]["relayed_seconds"].is_u64());
    assert_eq!(ages, [true, false], "{memory}");
    assert!(memory["relayed_seconds"].is_u64(), "{memory}");
}

#[test]
fn a_paused_memory_is_not_shown_as_syncing() {
    let folder = tempfile::tempdir().unwrap();
    let anna = folder.path().join("anna");
    let served = Served::start(&anna, &[]);
    ok(&anna, &["share", "team"]);
    ok(
        &anna,
        &["--memory", "team", "placement", "pause", "default"],
    );
    assert_eq!(memories(&anna)[0]["state"], "paused");

    served.kill();
    let log = folder.path().join("log");
    let mut serve = consilience(&anna);
    let errors = fs::File::create(&log).unwrap();
    let _served = Served::run(serve.args(crate::SERVE), errors.into());
    until("the server names the memory", || {
        let said = fs::read_to_string(&log).unwrap();
        said.contains("\"team\" does not sync, because its space is paused")
    });
}

#[test]
#[ignore = "slow"]
fn the_space_of_a_memory_cannot_be_dropped_for_good() {
    let folder = tempfile::tempdir().unwrap();
    let [anna, bob] = ["anna", "bob"].map(|name| folder.path().join(name));
    let _annas_server = Served::start(&anna, &[]);
    let bobs_server = Served::start(&bob, &[]);
    let ticket = ok(&anna, &["share", "team"]);
    ok(&anna, &["--memory", "team", "remember", "Ships on Fridays"]);
    ok(&bob, &["join", ticket.trim()]);

    let dropping = ["--memory", "team", "placement", "drop", "default", "--yes"];
    assert!(fails(&bob, 14, &dropping).contains("leave"));

    // By its directory, the memory is a store like any other.
    ok(&directory(&bob), &dropping[2..]);
    drop(bobs_server);
    assert!(messages(&bob, &["status"]).contains("--memory team placement add default"));
    ok(&bob, &["--memory", "team", "placement", "add", "default"]);
    let _bobs_server = Served::start(&bob, &[]);
    until("the fact is back", || {
        ok(&bob, &["--memory", "team", "ls"]).contains("Fridays")
    });
}

#[test]
fn every_backup_names_what_it_leaves_out() {
    let team = Team::new();
    ok(&team.anna, &["remember", "Likes night trains"]);
    let file = team.directory.path().join("backup.jsonl");
    let export = ["mcp", "--export", text(&file)];
    for command in [&export[..], &["dump", "--all"]] {
        let said = messages(&team.anna, command);
        assert!(
            said.contains("shared memory \"team\""),
            "{command:?}: {said}"
        );
    }

    ok(&team.anna, &["--space", "work", "remember", "Has a desk"]);
    assert!(messages(&team.anna, &export).contains("space \"work\""));
    let said = messages(&team.anna, &[&["--memory", "team"], &export[..]].concat());
    assert!(!said.contains("leaves out"), "{said}");
}

#[test]
#[ignore = "slow"]
fn a_backup_keeps_the_authors_without_making_them_members() {
    let team = Team::new();
    ok(
        &team.bob,
        &["--memory", "team", "remember", "Ships on Fridays"],
    );
    team.sync();
    let file = team.directory.path().join("backup.jsonl");

    let dump = |store| ok(store, &["--memory", "team", "dump", "--all"]);
    assert_eq!(dump(&team.anna), dump(&team.anna));

    // Each store loads the backup of the one before it.
    let mut store = team.anna.clone();
    for (number, options) in [&[][..], &["--restore"], &["--space", "default"]]
        .iter()
        .enumerate()
    {
        ok(
            &store,
            &["--memory", "team", "dump", "--all", "-o", text(&file)],
        );
        store = team.directory.path().join(number.to_string());
        ok(&store, &["share", "team", "--as", "carol"]);
        let load = ["--memory", "team", "load", text(&file), "--yes"];
        ok(&store, &[&load[..], options].concat());

        assert_eq!(author(&store, "Fridays"), "bob", "{options:?}");
        assert_eq!(memories(&store)[0]["members"].as_array().unwrap().len(), 1);
    }
}

#[test]
#[ignore = "slow"]
fn verify_and_repair_fail_while_a_small_file_is_damaged() {
    let team = Team::new();
    let shared = directory(&team.anna);
    for name in ["imports", "following", "remotes/link"] {
        fs::create_dir_all(team.anna.join(name)).unwrap();
    }
    let personal = [
        "network.key",
        "cluster.key",
        "peers.json",
        "spaces.json",
        "http.token",
        "imports/0.json",
        "following/state.json",
        "remotes/list.json",
        "remotes/link/state.json",
        "shared/bindings.json",
        "shared/attached.json",
    ];
    let personal = personal.map(|file| ("personal", team.anna.join(file)));
    let of_the_memory = [
        shared.join("peers.json"),
        team.anna.join("shared/bindings.json"),
    ];

    for (memory, path) in personal
        .into_iter()
        .chain(of_the_memory.map(|path| ("team", path)))
    {
        let original = fs::read(&path);
        fs::write(&path, "x").unwrap();
        for command in ["verify", "repair"] {
            let output = run(&team.anna, &["--memory", memory, command, "--json"]);
            assert_eq!(output.status.code(), Some(1), "{command} {path:?}");
            let report = json(&String::from_utf8(output.stdout).unwrap());
            assert_eq!(report["damaged_files"], json!([path]));
            assert!(String::from_utf8_lossy(&output.stderr).contains("delete"));
        }
        assert_eq!(fs::read(&path).unwrap(), b"x");

        match original {
            Ok(content) => fs::write(&path, content).unwrap(),
            Err(_) => fs::remove_file(&path).unwrap(),
        }
        ok(&team.anna, &["--memory", memory, "verify"]);
    }
    ok(&team.anna, &["repair"]);
}

#[test]
#[ignore = "slow"]
fn a_running_server_starts_and_releases_memories() {
    let folder = tempfile::tempdir().unwrap();
    let [anna, bob] = ["anna", "bob"].map(|name| folder.path().join(name));
    let _servers = [&anna, &bob].map(|store| Served::start(store, &[]));

    let ticket = ok(&anna, &["share", "team"]);
    let listen = memories(&anna)[0]["listen"].take();
    assert!(listen[0].as_str().unwrap().starts_with("/ip4/127.0.0.1/"));
    ok(&anna, &["--memory", "team", "remember", "Ships on Fridays"]);
    ok(&bob, &["join", ticket.trim()]);
    assert!(ok(&bob, &["--memory", "team", "ls"]).contains("Ships on Fridays"));

    let copy = directory(&bob);
    ok(&bob, &["--memory", "team", "leave", "--yes"]);
    assert!(!copy.exists() && names(&bob).is_empty());
    ok(&bob, &["join", ticket.trim()]);
    assert!(ok(&bob, &["--memory", "team", "ls"]).contains("Ships on Fridays"));
}

#[test]
fn setup_attaches_a_shared_memory_without_joining_its_cluster() {
    let team = Team::new();
    let home = team.directory.path().join("home");
    fs::create_dir_all(home.join(".cursor")).unwrap();
    let store = home.join("store");
    let ticket = ok(&team.anna, &["share", "team"]);

    let mut setup = consilience(&store);
    setup.args(["setup", "--yes", "--as", "carol", "--join", ticket.trim()]);
    setup
        .env_clear()
        .env("HOME", &home)
        .env("CONSILIENCE_STORE", &store);
    let output = setup.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(memories(&store)[0]["members"][0]["name"], "carol");
    assert!(!store.join("cluster.key").exists());
}

#[test]
#[ignore = "slow"]
fn a_running_exchange_stops_using_a_rotated_personal_key() {
    let directory = tempfile::tempdir().unwrap();
    let [desk, lost, folder] = ["desk", "lost", "folder"].map(|name| directory.path().join(name));
    fs::create_dir(&folder).unwrap();
    let _served = Served::start(&desk, &["--exchange", text(&folder)]);
    let key = desk.join("cluster.key");
    ok(&desk, &["cite", "before", "episode"]);
    until("the folder is in use", || {
        ok(
            &lost,
            &["exchange", text(&folder), "--cluster-key", text(&key)],
        );
        run(&lost, &["get", "before"]).status.success()
    });

    ok(&desk, &["invite", "--rotate"]);
    ok(&desk, &["cite", "after", "episode"]);
    let new = directory.path().join("new");
    until("the exchange publishes under the new key", || {
        // Each fails while the folder has no file under its key.
        run(
            &new,
            &["exchange", text(&folder), "--cluster-key", text(&key)],
        );
        let is_published = run(&new, &["get", "after"]).status.success();
        run(&lost, &["exchange", text(&folder)]);
        assert!(!run(&lost, &["get", "after"]).status.success());
        is_published
    });
}

#[test]
fn a_limited_node_warns_of_missed_keys_and_of_the_spaces_that_it_leaves_out() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("a");
    crate::ok(&store, &["share", "team", "--as", "anna"]);
    crate::ok(&store, &["--space", "diary", "cite", "p", "e"]);

    let has_both_warnings = || {
        let log = fs::read_to_string(store.with_extension("log")).unwrap();
        log.contains("each new ticket") && log.contains("\"diary\" is not replicated")
    };

    let served = Served::start(&store, &["--replicate", "default"]);
    until("the node has warned", has_both_warnings);
    served.kill();

    let other_process = Store::options().shared().open(&store).unwrap();
    let _served = Served::start(&store, &["--replicate", "default", "--http", "127.0.0.1:0"]);
    drop(other_process);
    until("the node has taken over and warned", has_both_warnings);
}

#[test]
fn a_backup_with_a_replaced_key_is_held_even_if_it_is_copied_in_place() {
    let copy = |from: &Path, to: &Path| {
        let status = Command::new("cp")
            .arg("-Rp")
            .arg(from.join("."))
            .arg(to)
            .status();
        assert!(status.unwrap().success());
    };

    for memory in ["personal", "team"] {
        let folder = tempfile::tempdir().unwrap();
        let [store, backup] = ["store", "backup"].map(|name| folder.path().join(name));
        let is_held = || {
            let output = run(&store, &["--memory", memory, "invite"]);
            String::from_utf8_lossy(&output.stderr).contains("copied or restored")
        };
        ok(&store, &["share", "team", "--as", "anna"]);
        let remote = folder.path().join("remote");
        fs::create_dir(&remote).unwrap();
        ok(&store, &["remote", "add", text(&remote), "--yes"]);
        ok(&store, &["invite"]);
        copy(&store, &backup);

        ok(&store, &["--memory", memory, "invite", "--rotate"]);
        assert!(!is_held(), "{memory}");
        copy(&backup, &store);
        assert!(is_held(), "{memory}");
    }
}
