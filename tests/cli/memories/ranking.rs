//! Tests of the ranking in `search` and the MCP tools, and of their warnings.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use jiff::{ToSpan, ZonedDateTime};
use serde_json::{Value, json};

use crate::assistants::mcp::client::Client;
use crate::{consilience, fails, json as parse, ok, run};

/// A store that an assistant writes to.
pub struct Memories {
    pub directory: tempfile::TempDir,
    pub store: PathBuf,
    pub model: Option<PathBuf>,
}

impl Memories {
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            store: directory.path().join("store"),
            directory,
            model: None,
        }
    }

    /// Uses the real default model.
    pub fn with_model() -> Self {
        Self {
            model: Some(super::model::default_model()),
            ..Self::new()
        }
    }

    pub fn command(&self) -> Command {
        let mut command = consilience(&self.store);
        if let Some(model) = &self.model {
            command.env("CONSILIENCE_MODEL_DIR", model);
        }
        command
    }

    pub fn assistant(&self) -> Client {
        Client::start(self.command().arg("mcp"))
    }

    /// Stores facts, and returns the structured result.
    pub fn add(&self, name: &str, kind: &str, facts: &[&str]) -> Value {
        let entity = json!({ "name": name, "entityType": kind, "observations": facts });
        let mut assistant = self.assistant();
        let result = assistant.data("create_entities", &json!({ "entities": [entity] }));
        assistant.close();
        result
    }

    /// Stores a fact about the user as of some days ago.
    fn add_in_the_past(&self, days: i32, text: &str) {
        let time = ZonedDateTime::now()
            .checked_sub(days.days())
            .unwrap()
            .timestamp();
        let row = json!({
            "pattern": format!("observation-{}", &blake3::hash(text.as_bytes()).to_hex()[..24]),
            "label": "User",
            "text": text,
            "episodes": [format!("assistant/{time:.6}")],
            "confidence": 1,
            "last_consolidated": time.to_string(),
        });
        let file = self.directory.path().join("fact.jsonl");
        fs::write(&file, row.to_string()).unwrap();
        ok(&self.store, &["load", "--as-observations", path(&file)]);
    }

    pub fn search(&self, question: &str) -> Vec<String> {
        let output = self.command().args(["search", "--json", question]).output();
        let rows = String::from_utf8(output.unwrap().stdout).unwrap();
        let text = |row| parse(row)["text"].as_str().unwrap().to_owned();
        rows.lines().map(text).collect()
    }
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn replace(assistant: &mut Client, old: &str, new: &str) {
    let addition = json!({ "entityName": "Team", "contents": [new], "replaces": [old] });
    assistant.data("add_observations", &json!({ "observations": [addition] }));
}

#[test]
fn stop_words_alone_are_no_match() {
    let memories = Memories::new();
    memories.add("App", "project", &["Decided against an iOS version"]);
    fails(&memories.store, 1, &["search", "what do I drive?"]);
    assert_eq!(memories.search("an").len(), 1);
}

#[test]
#[ignore = "needs the default model"]
fn a_model_finds_a_fact_that_shares_no_word_with_the_question() {
    let memories = Memories::with_model();
    let facts = [
        "Is allergic to peanuts",
        "Owns a Toyota Corolla",
        "Plays the cello",
    ];
    memories.add("User", "person", &facts);
    assert_eq!(memories.search("which car do I have?")[0], facts[1]);

    let result = memories.add("User", "person", &["Drives a Honda now"]);
    assert_eq!(result["similar"][0]["existing"][0], facts[1]);
}

#[test]
#[ignore = "needs the default model"]
fn a_model_does_not_bury_an_exact_match_that_has_no_text() {
    let memories = Memories::with_model();
    let facts: Vec<String> = (0..12).map(|n| format!("Applied for job {n}")).collect();
    let facts: Vec<&str> = facts.iter().map(String::as_str).collect();
    memories.add("User", "person", &facts);
    ok(&memories.store, &["cite", "job-4711", "episode"]);

    let mut search = memories.command();
    let output = search.args(["search", "--json", "--count", "1", "job-4711"]);
    let row = parse(&String::from_utf8(output.output().unwrap().stdout).unwrap());
    assert_eq!(row["pattern"], "job-4711");
}

#[test]
fn a_period_in_the_question_selects_the_facts_from_that_time() {
    let memories = Memories::new();
    memories.add_in_the_past(40, "Decided to sell the piano");
    memories.add_in_the_past(7, "Decided against the night train");
    memories.add_in_the_past(7, "Had the flu");
    memories.add_in_the_past(0, "Decided on a blue kitchen");

    let decisions = memories.search("what did I decide last week?");
    assert_eq!(decisions[0], "Decided against the night train");
    fails(&memories.store, 1, &["search", "zebra last week"]);
    let day = ZonedDateTime::now().checked_sub(40.days()).unwrap();
    let question = format!("what happened on {}?", day.strftime("%-d %B"));
    assert_eq!(memories.search(&question), ["Decided to sell the piano"]);
}

#[test]
fn daily_notes_are_found_by_their_date() {
    let memories = Memories::new();
    let notes = memories.directory.path().join("notes");
    fs::create_dir(&notes).unwrap();
    fs::write(
        notes.join("2024-03-18.md"),
        "# Monday\n- Painted the fence.\n",
    )
    .unwrap();
    fs::write(notes.join("2024-04-02.md"), "- Fixed the bike.\n").unwrap();
    ok(&memories.store, &["mcp", "--import", path(&notes)]);

    assert_eq!(memories.search("18 March 2024")[0], "Painted the fence.");
    memories.add("Garden", "place", &["Roses are pruned in February"]);
    assert_eq!(
        memories.search("where was I in April 2024?"),
        ["Fixed the bike."]
    );
}

#[test]
fn the_newer_of_two_similar_facts_ranks_first() {
    let memories = Memories::new();
    memories.add_in_the_past(30, "Standup is at 9");
    memories.add_in_the_past(1, "Standup is at 10 since the reorganization");
    assert!(memories.search("when is standup?")[0].contains("at 10"));
}

#[test]
fn a_search_returns_only_the_matching_facts_of_a_large_entity_with_dates() {
    let memories = Memories::new();
    let mut facts: Vec<String> = (0..20).map(|number| format!("Fact {number}")).collect();
    facts.insert(3, "Drinks green tea".into());
    let facts: Vec<&str> = facts.iter().map(String::as_str).collect();
    memories.add("User", "person", &facts);

    let mut assistant = memories.assistant();
    let found = assistant.data("search_nodes", &json!({ "query": "tea" }));
    let entity = &found["entities"][0];
    assert_eq!(entity["observations"], json!(["Drinks green tea"]));
    assert_eq!(entity["omittedObservations"], 20);
    let date = entity["dates"][0].as_str().unwrap();
    assert!(date.parse::<jiff::civil::Date>().is_ok(), "{date}");

    let found = assistant.data("search_nodes", &json!({ "query": "user" }));
    assert_eq!(found["entities"][0]["observations"], json!(facts));
}

#[test]
fn storing_a_fact_names_similar_ones_and_merges_nothing() {
    let memories = Memories::new();
    memories.add(
        "Team",
        "team",
        &["Standup is at 9:30", "Deploys on Tuesdays"],
    );
    let result = memories.add("Team", "team", &["Standup is at 10:00"]);
    assert_eq!(
        result["similar"][0]["existing"],
        json!(["Standup is at 9:30"])
    );
    assert_eq!(memories.search("standup").len(), 2);

    replace(
        &mut memories.assistant(),
        "Standup is at 9:30",
        "Standup is at 10:00",
    );
    assert_eq!(memories.search("standup"), ["Standup is at 10:00"]);
}

#[test]
fn a_correction_is_credited_to_the_session_that_made_it() {
    let memories = Memories::new();
    memories.add("Team", "team", &["Standup is at 9:30"]);
    ok(
        &memories.store,
        &["correct", "Standup is at 9:30", "Standup is at 10:00"],
    );

    let names = json!({ "names": ["Team"] });
    let explained = memories.assistant().data("explain_memories", &names);
    let sources = explained["facts"][0]["sources"].as_array().unwrap();
    assert_eq!(sources.len(), 1, "{explained}");
    assert!(sources[0].as_str().unwrap().starts_with("command line@"));
}

#[test]
#[ignore = "slow"]
fn concurrent_corrections_are_both_shown_until_either_is_chosen() {
    let versions = ["Standup is at 10:00", "Standup is at 9:15"];
    for chosen in versions {
        let machines = [Memories::new(), Memories::new()];
        let dump = machines[0].directory.path().join("dump.jsonl");
        let copy = |from: &Memories, to: &Memories| {
            ok(&from.store, &["dump", "--all", "-o", path(&dump)]);
            ok(&to.store, &["load", path(&dump)]);
        };
        machines[0].add("Team", "team", &["Standup is at 9:30"]);
        copy(&machines[0], &machines[1]);
        for (machine, version) in machines.iter().zip(versions) {
            ok(&machine.store, &["correct", "Standup is at 9:30", version]);
        }
        copy(&machines[1], &machines[0]);

        // Repeating the visible version does not resolve the conflict.
        let visible = machines[0].search("standup");
        machines[0].add("Team", "team", &[&visible[0]]);

        let mut assistant = machines[0].assistant();
        let names = json!({ "names": ["Team"] });
        for (tool, arguments) in [
            ("open_nodes", &names),
            ("explain_memories", &names),
            ("search_nodes", &json!({ "query": "standup" })),
        ] {
            let result = assistant.data(tool, arguments).to_string();
            assert!(
                versions.iter().all(|text| result.contains(text)),
                "{result}"
            );
        }

        replace(&mut assistant, versions[0], chosen);
        let result = assistant.data("open_nodes", &names);
        assert_eq!(result["entities"][0]["observations"], json!([chosen]));
        assert_eq!(result["warnings"], Value::Null);
    }
}

#[test]
fn storing_a_secret_gives_a_command_that_erases_it() {
    let token = format!("ghp_{}", "Ab3x".repeat(9));
    for (name, fact) in [("Deployment", &*token), (&token, "Is for deployments")] {
        let memories = Memories::new();
        let result = memories.add(name, "note", &[fact]);
        let warning = result["warnings"][0].as_str().unwrap();
        assert!(!warning.contains(&token));

        let command = warning.split('`').nth(1).unwrap();
        let arguments: Vec<&str> = command.split(' ').skip(1).collect();
        ok(&memories.store, &arguments);
        assert!(!ok(&memories.store, &["dump", "--all"]).contains(&token));
    }
}

#[test]
fn correcting_a_secret_warns_that_the_history_keeps_it() {
    let memories = Memories::new();
    let secret = format!("Uses ghp_{}", "Ab3x".repeat(9));
    memories.add("Deployment", "note", &[&secret]);
    let output = run(&memories.store, &["correct", &secret, "Uses the vault"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("consilience erase"));
}

#[test]
fn search_words_are_part_of_the_text() {
    let memories = Memories::new();
    let plain = "Uses Neovim with the LazyVim config";
    let fact = format!("{plain} (editor, IDE, vim)");
    memories.add("Team", "team", &[&fact]);

    let mut assistant = memories.assistant();
    let replacement =
        json!({ "entityName": "Team", "contents": ["Uses Zed (editor)"], "replaces": [plain] });
    let deletion = json!({ "entityName": "Team", "observations": [plain] });
    for (tool, arguments) in [
        ("add_observations", json!({ "observations": [replacement] })),
        ("delete_observations", json!({ "deletions": [deletion] })),
    ] {
        let reply = assistant.call(tool, &arguments).to_string();
        assert!(
            reply.contains("did you mean") && reply.contains(&fact),
            "{reply}"
        );
        assert_eq!(memories.search("which editor?"), [&*fact]);
    }
    assistant.close();

    let restated = format!("{plain} (coding, terminal, tools)");
    let result = memories.add("Team", "team", &[&restated]);
    assert_eq!(result["similar"][0]["existing"][0], fact);
}
