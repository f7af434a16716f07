//! How commands carry, end and erase facts and pins, mostly across a personal and a shared store.

use std::path::Path;

use consilience::Store;

use super::team::Team;
use crate::{Served, fails, json, ok, until};

/// Runs a command on the shared memory.
fn in_team(store: &Path, args: &[&str]) -> String {
    ok(store, &[&["--memory", "team"], args].concat())
}

/// States a shared fact, and returns its id.
fn remember(store: &Path, text: &str) -> String {
    let row = in_team(store, &["remember", "--json", "--about", "Deploys", text]);
    json(&row)["pattern"].as_str().unwrap().into()
}

fn pin_count(store: &Path) -> usize {
    let settings = Store::open(store).unwrap().cluster().settings().unwrap();
    let ids = settings.inspect().ids().unwrap();
    ids.iter()
        .filter(|id| id.as_str().starts_with("pin-"))
        .count()
}

#[test]
fn commands_carry_a_pin_to_a_shared_fact_and_erase_it_there() {
    let Team { anna, .. } = &Team::new();
    ok(anna, &["remember", "--about", "Deploys", "need one review"]);
    ok(anna, &["pin", "review"]);
    ok(anna, &["copy", "review", "--to", "team", "--move", "--yes"]);
    assert!(fails(anna, 1, &["pin", "review"]).contains("--memory team"));

    let id = remember(anna, "need two reviews");
    in_team(anna, &["correct", "need one review", "need two reviews"]);
    let start = ok(anna, &["recall"]);
    assert!(
        start.contains("Pinned") && start.contains("two reviews"),
        "{start}"
    );

    // The two originals are in the trash, and keep their pins for an undo.
    assert_eq!(pin_count(anna), 3);
    let id_of_tea = json(&ok(anna, &["remember", "--json", "Likes tea"]))["pattern"].take();
    ok(anna, &["correct", "Likes tea", "Likes coffee"]);
    in_team(anna, &["erase", &id]);
    assert!(ok(anna, &["history", id_of_tea.as_str().unwrap(), "--json"]).contains("Likes tea"));
    assert_eq!(pin_count(anna), 2);
}

#[test]
fn a_fact_is_neither_blanked_nor_removed_for_good_by_accident() {
    let Team { anna, .. } = &Team::new();
    let id = remember(anna, "need one review");
    let error = fails(
        anna,
        1,
        &["--memory", "team", "correct", "need one review", " "],
    );
    assert!(error.contains("blank"), "{error}");

    in_team(anna, &["remove", &id]);
    assert!(!in_team(anna, &["ls", "--json"]).contains("need one review"));
    in_team(anna, &["removed", &id, "--bring-back"]);
    assert!(in_team(anna, &["ls", "--json"]).contains("need one review"));
}

#[test]
#[ignore = "slow"]
fn an_erasure_does_not_wait_for_a_removed_member() {
    let folder = tempfile::tempdir().unwrap();
    let [anna, bob] = &["anna", "bob"].map(|name| folder.path().join(name));
    let [_server, bobs_server] = [anna, bob].map(|store| Served::start(store, &[]));
    let ticket = ok(anna, &["share", "team", "--as", "anna"]);
    ok(bob, &["join", ticket.trim(), "--as", "bob"]);
    let id = remember(bob, "need one review");
    in_team(bob, &["wait"]);
    bobs_server.kill();
    until("Bob is away", || {
        !in_team(anna, &["peers"]).contains("in sync")
    });
    fails(
        anna,
        1,
        &["--memory", "team", "erase", &id, "--timeout", "0"],
    );

    ok(anna, &["share", "team", "--remove", "bob", "--yes"]);
    assert_eq!(in_team(anna, &["erase", &id, "--json"]).lines().count(), 1);
}

#[test]
fn clearing_a_space_ends_its_pins() {
    for command in ["remove", "erase"] {
        let folder = tempfile::tempdir().unwrap();
        let store = &folder.path().join("store");
        ok(store, &["remember", "Likes tea"]);
        ok(store, &["pin", "tea"]);
        ok(store, &[command, "--all", "--space", "default", "--yes"]);
        ok(store, &["remember", "Likes tea"]);
        let start = ok(store, &["recall"]);
        assert!(
            start.contains("tea") && !start.contains("Pinned"),
            "{start}"
        );
    }
}

#[test]
fn erasing_an_id_whose_text_is_gone_covers_its_copy_in_the_trash() {
    let Team { anna, .. } = &Team::new();
    in_team(anna, &["remove", &remember(anna, "need marigold")]);
    let id = remember(anna, "need marigold");
    in_team(anna, &["remove", &id, "--forever"]);
    assert!(in_team(anna, &["removed", "--json"]).contains("marigold"));

    in_team(anna, &["erase", &id]);
    assert!(!in_team(anna, &["removed", "--json"]).contains("marigold"));
}
