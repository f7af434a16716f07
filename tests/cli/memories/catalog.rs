//! Hooks and searches that answer from the saved catalog.

use std::fs;
use std::path::PathBuf;

use consilience::{Observation, Store};
use serde_json::json;

use super::ranking::Memories;
use crate::ok;

/// Returns a memory with `count` further facts, and the path of their catalog.
fn with_readings(count: usize) -> (Memories, PathBuf) {
    let memories = Memories::new().with_two_projects();
    let space = Store::open(&memories.store)
        .unwrap()
        .space("default")
        .unwrap();
    let reading = |number| {
        Observation::new(format!("p{number}"))
            .label("Gauge")
            .text(format!("r{number}"))
    };
    space.observe_all((0..count).map(reading)).unwrap();
    (
        memories,
        space.inspect().cache_directory().unwrap().join("catalog"),
    )
}

#[test]
#[ignore = "slow"]
fn a_large_memory_has_the_rules_of_a_small_one() {
    let (memories, _) = with_readings(50_001);
    let start = memories.prompt("bakery-shop", "");
    assert!(
        start.contains("short answers") && start.contains("rsync"),
        "{start}"
    );
    let output = memories.prompt("bakery-shop", "How do we deploy?");
    assert!(
        output.contains("rsync") && !output.contains("Helm"),
        "{output}"
    );

    let mut assistant = memories.assistant();
    let found = &assistant.data("search_nodes", &json!({ "query": "r777" }))["entities"][0];
    assert_eq!(found["observations"], json!(["r777"]));
    assert_eq!(found["omittedObservations"], 50_000);
    assistant.close();
}

#[test]
#[ignore = "slow"]
fn a_saved_catalog_follows_changes_survives_damage_and_is_erased() {
    let (memories, file) = with_readings(150);
    let start = || memories.prompt("bakery-shop", "");
    let is_saved =
        |text: &str| String::from_utf8_lossy(&fs::read(&file).unwrap_or_default()).contains(text);
    assert!(start().contains("rsync") && is_saved("rsync"));

    let long = "Notes on nothing. ".repeat(100) + "Applies to the bakery shop";
    memories.add("Minutes", "note", &[&long]);
    let expected = start();
    assert!(expected.contains("Minutes"), "{expected}");

    let intact = fs::read(&file).unwrap();
    for position in [0, 23, 31, 100, intact.len() - 1] {
        let mut flipped = intact.clone();
        flipped[position] ^= 0x40;
        for damaged in [&flipped, &intact[..position]] {
            fs::write(&file, damaged).unwrap();
            assert_eq!(start(), expected);
        }
    }

    ok(
        &memories.store,
        &["remove", "--about", "Bakery Shop", "--erase", "--yes"],
    );
    assert!(!is_saved("rsync") && !start().contains("rsync"));
    assert!(is_saved("Helm") && !is_saved("rsync"));
}
