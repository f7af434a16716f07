//! Tests for how commands resolve an argument to a pattern id.

use std::path::Path;
use std::process::Command;

use consilience::{Observation, Store};

use crate::{fails, json, ok, run};

fn stderr_of(store: &Path, args: &[&str]) -> String {
    let output = run(store, args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn ids(store: &Path) -> Vec<String> {
    ok(store, &["ls", "--json"])
        .lines()
        .map(|row| json(row)["pattern"].as_str().unwrap().into())
        .collect()
}

#[test]
fn an_id_prefix_is_resolved_only_for_a_person() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "user-42", "e", "f"]);
    ok(&store, &["cite", "metric-units", "e", "f"]);
    assert_eq!(stderr_of(&store, &["get", "user-42"]), "");
    for command in ["get", "history"] {
        assert!(fails(&store, 1, &[command, "user-4"]).contains("(similar: user-42"));
        #[cfg(target_os = "linux")]
        for (option, is_resolved) in [("", true), ("--exact", false), ("--json", false)] {
            let output = super::terminal::narrow(&store, &format!("{command} user-4 {option}"));
            assert_eq!(!output.is_empty(), is_resolved, "{output}");
        }
    }
    // Removing a pattern requires its full id.
    for args in [
        &["retract", "metric", "f"][..],
        &["remove", "metric"],
        &["remove", "user-4"],
    ] {
        assert!(fails(&store, 1, args).contains("(similar: "), "{args:?}");
    }
    assert_eq!(ids(&store), ["metric-units", "user-42"]);
}

#[test]
fn a_repeated_removal_removes_nothing_else() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "metric", "e"]);
    ok(&store, &["cite", "metric-units", "e"]);
    ok(&store, &["erase", "metric"]);
    ok(&store, &["erase", "metric"]);
    assert!(fails(&store, 1, &["erase", "metri"]).contains("similar: metric-units"));
    fails(&store, 1, &["remove", "metric"]);
    assert_eq!(ids(&store), ["metric-units"]);
}

#[test]
fn an_id_prefix_is_not_resolved_when_creating_a_pattern() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    assert!(stderr_of(&store, &["cite", "metric-units", "e"]).contains("created"));
    assert_eq!(stderr_of(&store, &["cite", "metric-units", "f"]), "");
    assert!(stderr_of(&store, &["cite", "metric", "e"]).contains("created the pattern \"metric\""));
    assert_eq!(ids(&store), ["metric", "metric-units"]);
}

#[test]
fn canonically_equivalent_unicode_ids_are_the_same_id() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let short = "caf\u{e9}";
    let long = "cafe\u{301}";
    ok(&store, &["cite", long, "e"]);
    ok(&store, &["cite", short, "f"]);
    assert_eq!(ids(&store), [short]);
    ok(&store, &["remove", long]);
    assert_eq!(ids(&store), [] as [String; 0]);

    // A program may have written the longer, decomposed form.
    let space = Store::open(&store).unwrap().space("default").unwrap();
    space.cite(long, ["e"]).unwrap();
    drop(space);
    ok(&store, &["cite", short, "f"]);
    assert_eq!(ids(&store), [long]);
}

#[test]
fn only_old_ids_can_have_control_characters() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    for args in [["cite", "a\tb", "e"], ["cite", "a", "e\u{7}"]] {
        assert!(fails(&store, 14, &args).contains("control character"));
    }
    // The whole file is rejected, including the lines for other spaces.
    let line = |space: &str, id: &str| {
        format!(
            "{{\"space\":\"{space}\",\"pattern\":\"{id}\",\"episodes\":[\"e\"],\"confidence\":1}}\n"
        )
    };
    let file = folder.path().join("file");
    std::fs::write(&file, line("a", "good") + &line("b", "a\\tb")).unwrap();
    let error = fails(
        &store,
        14,
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    assert!(
        error.contains("line 2") && error.contains("control character"),
        "{error}"
    );
    fails(&store, 1, &["ls", "--space", "a"]);
    // Earlier versions stored such ids, and peers can still send them.
    let dump = r#"{"dump":1,"space":"default"}
{"pattern":"a\tb","label":null,"episodes":["e"],"confidence":null,"strength":null,"events":[{"event":"0000000000000007:1","episodes":["e"]}],"embeddings":{}}
"#;
    let end = |root| {
        format!("{{\"patterns\":1,\"root\":\"{root}\",\"versions\":{{\"0000000000000007\":1}}}}\n")
    };
    let path = folder.path().join("dump");
    std::fs::write(&path, format!("{dump}{}", end("0".repeat(32)))).unwrap();
    let error = fails(&store, 14, &["load", path.to_str().unwrap()]);
    let root = error
        .split("patterns is ")
        .nth(1)
        .and_then(|rest| rest.split(',').next())
        .unwrap();
    std::fs::write(&path, format!("{dump}{}", end(root.into()))).unwrap();
    ok(&store, &["load", path.to_str().unwrap()]);
    let shown = ok(&store, &["ls"]);
    assert!(shown.contains(r"a\tb"), "{shown}");
    ok(&store, &["remove", r"a\tb"]);
    assert_eq!(ids(&store), [] as [String; 0]);
}

#[test]
fn long_ids_fit_into_a_terminal() {
    // `script` gives the command a terminal.
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let id = "long-".repeat(40);
    ok(&store, &["cite", &id, "e"]);
    let program = env!("CARGO_BIN_EXE_consilience");
    let command = format!(
        "stty cols 80 rows 24; {program} --store {} ls",
        store.display()
    );
    let mut script = Command::new("script");
    let output = script
        .args(["--quiet", "--return", "--command", &command, "/dev/null"])
        .output();
    let output = output.expect("`script` is part of every Linux system");
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        text.contains("long-") && text.lines().all(|line| line.chars().count() <= 81),
        "{text}"
    );
}

/// An engine reports to the store between the commands.
#[test]
fn a_whole_belief_is_removed_and_found_again_by_its_words() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let report = |id: &str, episodes: &[&str]| {
        let rain = Observation::new(id)
            .episodes(episodes)
            .embedding("Walks after rain", &[1.0, 0.5]);
        let store = Store::open(&store).unwrap();
        let feed = store
            .space("default")
            .unwrap()
            .feed("engine")
            .unwrap()
            .by_meaning()
            .unwrap();
        feed.report([rain]).unwrap().changed
    };
    assert_eq!(report("1+2+3", &["1", "2", "3"]), 1);
    ok(
        &store,
        &[
            "observe",
            "rain",
            "4",
            "--label",
            "rain",
            "--embedding",
            "1,0.5",
        ],
    );
    assert!(ok(&store, &["history", "rain", "--belief"]).contains("1+2+3:"));
    ok(&store, &["remove", "rain", "--belief"]);
    assert_eq!(ids(&store), Vec::<String>::new());
    assert!(stderr_of(&store, &["removed"]).contains("nothing"));
    assert_eq!(report("5+6", &["5", "6"]), 0);
    let held = json(&ok(&store, &["removed", "--json"]));
    assert_eq!(
        (&held["label"], &held["new"]),
        (&"Walks after rain".into(), &2.into())
    );
    fails(&store, 1, &["removed", "snow"]);
    assert!(stderr_of(&store, &["removed", "AFTER", "walks", "--bring-back"]).contains("restored"));
    assert_eq!(ids(&store).len(), 1);
    assert_eq!(report("7", &["7"]), 1);
}
