//! `--filter` on `ls`, `search` and `similar`, alone and together with `--metadata`.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::{Served, fails, json as parse, ok};

/// The commands that accept a filter. Without one, each finds `green`, `mint` and `black`.
const COMMANDS: [&[&str]; 3] = [&["ls"], &["search", "tea"], &["similar", "plain"]];

fn store_with_teas(directory: &Path) -> PathBuf {
    let teas = [
        ("green", "ada", 2019, json!(["home"])),
        ("mint", "ada", 2025, json!(["work", "travel"])),
        ("black", "bob", 2022, json!(["work"])),
    ];
    let mut lines =
        vec![json!({ "pattern": "plain", "text": "Water.", "embedding": [1, 0] }).to_string()];
    for (id, user, year, tags) in teas {
        let observation = json!({
            "pattern": id,
            "text": format!("Drinks {id} tea."),
            "embedding": [1, year - 2018],
            "episodes": [id],
            "confidence": 0.5,
            "last_consolidated": format!("{year}-06-01T00:00:00Z"),
            "metadata": { "user": user, "year": year, "tags": tags, "shop": { "$in": id } },
        });
        lines.push(observation.to_string());
    }

    let file = directory.join("teas.jsonl");
    fs::write(&file, lines.join("\n")).unwrap();
    let store = directory.join("store");
    ok(
        &store,
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    store
}

/// Returns the ids that a command prints, sorted and separated by spaces.
fn found(store: &Path, command: &[&str], options: &[&str]) -> String {
    let output = ok(store, &[command, options, &["--json"]].concat());
    let mut ids: Vec<String> = output
        .lines()
        .map(|line| parse(line)["pattern"].as_str().unwrap().into())
        .collect();
    ids.sort();
    ids.join(" ")
}

#[test]
fn a_blank_query_finds_nothing_with_a_filter() {
    let directory = tempfile::tempdir().unwrap();
    let store = store_with_teas(directory.path());
    for words in ["", " \t"] {
        for option in ["--metadata", "--filter"] {
            let error = fails(&store, 1, &["search", words, option, r#"{"user": "ada"}"#]);
            assert!(error.contains("no id, label or text contains"), "{error}");
        }
    }
}

#[test]
fn each_condition_selects_the_same_patterns_in_all_commands() {
    let directory = tempfile::tempdir().unwrap();
    let store = store_with_teas(directory.path());
    let cases = [
        (r#"{"user": "ada"}"#, "green mint"),
        (r#"{"tags": {"$in": ["home", "travel"]}}"#, "green mint"),
        (r#"{"year": {"$gte": 2022, "$lt": 2025}}"#, "black"),
        (r#"{"$and": [{"user": "ada"}, {"tags": "work"}]}"#, "mint"),
        (
            r#"{"$or": [{"user": "bob"}, {"year": 2019}]}"#,
            "black green",
        ),
        (
            r#"{"$observed": {"$lt": "2023-01-01T00:00:00Z"}}"#,
            "black green",
        ),
    ];
    for command in COMMANDS {
        for (filter, expected) in cases {
            let ids = found(&store, command, &["--filter", filter]);
            assert_eq!(ids, expected, "{command:?} {filter}");
        }

        let args = [command, &["--filter", r#"{"year": {"$gt": 2025}}"#]].concat();
        let message = fails(&store, 1, &args);
        assert!(message.contains("the filter"), "{message}");
    }
}

#[test]
fn filter_applies_before_the_count_and_through_a_running_node() {
    let directory = tempfile::tempdir().unwrap();
    let store = store_with_teas(directory.path());
    let _served = Served::start(&store, &[]);

    let recent = r#"{"year": {"$gt": 2022}}"#;
    for command in [["search", "green tea"], ["similar", "plain"]] {
        assert_eq!(found(&store, &command, &["--count=1"]), "green");
        assert_eq!(
            found(&store, &command, &["--count=1", "--filter", recent]),
            "mint"
        );
    }
}

#[test]
fn filter_combines_with_metadata_which_has_no_operators() {
    let directory = tempfile::tempdir().unwrap();
    let store = store_with_teas(directory.path());
    let recent = r#"{"year": {"$gte": 2020}}"#;
    for command in COMMANDS {
        let both = ["--metadata", r#"{"user": "ada"}"#, "--filter", recent];
        assert_eq!(found(&store, command, &both), "mint");

        // `--filter` rejects both of these.
        let list = ["--metadata", r#"{"tags": ["travel", "work"]}"#];
        assert_eq!(found(&store, command, &list), "mint");
        let literal = ["--metadata", r#"{"shop": {"$in": "black"}}"#];
        assert_eq!(found(&store, command, &literal), "black");
    }
    assert_eq!(found(&store, &["ls", "la"], &["--filter", recent]), "black");
}

#[test]
fn bad_filter_is_a_usage_error_that_names_the_problem() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("missing");
    let cases = [
        ("year > 2020", "expected JSON"),
        ("[]", "expected a JSON object"),
        (
            r#"{"year": {"$near": 2020}}"#,
            r#"unknown operator "$near""#,
        ),
        (r#"{"tags": {"$in": "work"}}"#, "$in needs a list"),
        (r#"{"$observed": {"$gt": "May"}}"#, r#""May" is not a time"#),
    ];

    // This filter is at the depth limit, and `--metadata` adds a level.
    let mut deepest = json!({ "a": 1 });
    for operator in ["$and", "$or"].repeat(consilience::Filter::DEPTH_MAX / 2) {
        deepest = json!({ operator: [{ "a": 1 }, deepest] });
    }
    let deepest = deepest.to_string();

    for command in COMMANDS {
        for (filter, problem) in cases {
            let message = fails(&store, 2, &[command, &["--filter", filter]].concat());
            assert!(message.contains(problem), "{message}");
        }

        let both = ["--metadata", r#"{"a": 1}"#, "--filter", &deepest];
        let message = fails(&store, 2, &[command, &both].concat());
        assert!(message.contains("--filter with --metadata"), "{message}");
        assert!(message.contains("levels deep"), "{message}");
    }
}
