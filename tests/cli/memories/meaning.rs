//! What the default model finds, what it must not guess, and what happens if it is unusable.
#![cfg(feature = "semantic")]

use std::collections::BTreeMap;
use std::fs;

use serde_json::json;

use super::ranking::Memories;
use crate::json as parse;

#[test]
#[ignore = "needs the default model"]
fn the_end_of_a_long_fact_is_found_and_shown() {
    let memories = Memories::with_model();
    let long =
        "The group reviewed the budget. ".repeat(60) + "Mira is allergic to peni\u{ad}cillin.";
    memories.add(
        "Minutes",
        "note",
        &[&long, "Drinks green tea", "Plays chess", "Lives in Oslo"],
    );
    let output = memories
        .command()
        .args(["search", "--json", "--count=2", "unsafe antibiotic"])
        .output();
    // Long texts are discounted, so a short one on a nearby topic can come first.
    let output = String::from_utf8(output.unwrap().stdout).unwrap();
    let row = parse(output.lines().find(|row| row.contains("Mira")).unwrap());
    let passage = row["passage"].as_str().unwrap();
    assert!(
        passage.starts_with('…') && passage.contains("Mira"),
        "{passage}"
    );
}

#[test]
#[ignore = "needs the default model"]
fn an_english_model_does_not_guess_in_other_languages() {
    let memories = Memories::with_model();
    let data = include_str!("../../../benches/data/languages.json");
    let languages: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = serde_json::from_str(data).unwrap();
    for language in ["Spanish", "Russian", "Chinese"].map(|name| &languages[name]) {
        memories.add("User", "person", &language["facts"]);
        memories.search("embeds the facts");
        for prompt in &language["unrelated"][..3] {
            assert_eq!(memories.prompt("shop", prompt), "", "{prompt}");
        }
        assert!(
            memories
                .prompt("shop", language["related"][0])
                .contains(language["facts"][0])
        );
    }
}

#[test]
fn a_damaged_model_is_reported_where_setup_has_recorded_it() {
    let mut memories = Memories::new().with_two_projects();
    let models = memories.project("models");
    fs::write(models.join("consilience-model.json"), "{").unwrap();
    memories.model = Some(models.clone());

    let input = json!({ "prompt": "deploys with Helm", "session_id": "s" });
    let output = memories.recall(&[], &input);
    assert!(
        output.contains("model install") && output.contains("Helm"),
        "{output}"
    );
    assert!(!memories.recall(&[], &input).contains("model install"));

    consilience_memory::semantic::ModelDirectory::new(models)
        .record_in(&memories.store)
        .unwrap();
    let mut command = memories.command();
    command
        .env_remove("CONSILIENCE_MODEL_DIR")
        .env_remove("XDG_DATA_HOME")
        .env("HOME", memories.project("home"))
        .arg("mcp");
    let mut assistant = crate::assistants::mcp::client::Client::start(&mut command);
    let result = assistant
        .call("search_nodes", &json!({ "query": "Helm" }))
        .to_string();
    assert!(
        result.contains("model install") && result.contains("tides"),
        "{result}"
    );
    assistant.close();
}
