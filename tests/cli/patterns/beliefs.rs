//! `beliefs` lists the groups that `--belief` acts on, and `--belief` shows what it selects.

use std::path::Path;

use consilience::{Observation, Store};
use serde_json::Value;

use crate::{fails, json, ok, run};

/// The cosine of `tea` and `coffee` is 0.87, between the thresholds 0.85 and 0.9.
fn observe_drinks(store: &Path) {
    ok(
        store,
        &[
            "observe",
            "tea",
            "e1",
            "e2",
            "--label",
            "likes tea",
            "--embedding",
            "1,0",
        ],
    );
    ok(
        store,
        &[
            "observe",
            "coffee",
            "e3",
            "--label",
            "likes coffee",
            "--embedding",
            "0.87,0.493",
        ],
    );
    ok(
        store,
        &[
            "observe",
            "beer",
            "e4",
            "--label",
            "likes beer",
            "--embedding=-1,0",
        ],
    );
}

fn rows(store: &Path, args: &[&str]) -> Vec<Value> {
    ok(store, args).lines().map(json).collect()
}

fn ids(store: &Path) -> Vec<Value> {
    rows(store, &["ls", "--json"])
        .iter()
        .map(|row| row["pattern"].clone())
        .collect()
}

#[test]
fn beliefs_lists_the_groups_that_the_belief_option_selects() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    observe_drinks(&store);

    let listed = rows(&store, &["beliefs", "--json"]);
    assert_eq!(listed.len(), 2);
    assert_eq!(listed[0]["pattern"], "tea");
    assert_eq!(listed[0]["label"], "likes tea");
    assert_eq!(listed[0]["also"], json(r#"["coffee"]"#));
    assert_eq!(listed[0]["episode_count"], 3);

    let by_similarity = rows(&store, &["beliefs", "--similarity", "0.9", "--json"]);
    assert_eq!(by_similarity.len(), 3);
    let keys = |row: &Value| row.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    assert_eq!(keys(&listed[0]), keys(&by_similarity[0]));
}

#[test]
fn a_belief_is_listed_under_the_id_that_a_host_serves() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let store = Store::open(&path).unwrap();
    let space = store.space("default").unwrap();
    let series = &blake3::hash(b"rain").to_hex()[..32];
    let continuation = format!("continued-{series}-00001");
    for (id, episodes) in [("rain", &["1"][..]), (&continuation, &["2", "3"])] {
        let part = Observation::new(id).episodes(episodes);
        space.observe(part.embedding("wet", &[1.0, 0.0])).unwrap();
    }
    let served = space.inspect().belief_summaries().unwrap();
    assert_eq!(served.iter().next().unwrap().id(), "rain");

    let table = ok(&path, &["beliefs"]);
    let row: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[0], "rain");
    assert!(row[row.len() - 1].starts_with("continued-"), "{table}");

    let listed = &rows(&path, &["beliefs", "--json"])[0];
    assert_eq!(listed["belief"], "rain");
    assert_eq!(listed["pattern"], continuation.as_str());
    assert_eq!(listed["also"], json(r#"["rain"]"#));
}

#[test]
fn without_a_terminal_a_wider_selection_is_printed_and_deleted() {
    for command in ["remove", "erase"] {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().join("store");
        observe_drinks(&store);

        // Repeating an id must not hide that another one is selected.
        let output = run(&store, &[command, "tea", "tea", "--belief", "--json"]);
        let messages = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{messages}");
        assert!(messages.contains("coffee: likes coffee"), "{messages}");
        assert!(!String::from_utf8(output.stdout).unwrap().contains("coffee"));
        assert_eq!(ids(&store), ["beer"]);
    }
}

/// Runs a command in a pseudo-terminal, types `answer`, and returns the exit code and the screen.
#[cfg(target_os = "linux")]
fn in_terminal(store: &Path, args: &str, answer: &str) -> (Option<i32>, String) {
    use std::io::Write;
    use std::process::{Command, Stdio};

    let mut script = Command::new("script")
        .args(["-qec", &format!("\"$PROGRAM\" {args}"), "/dev/null"])
        .env("SHELL", "/bin/sh")
        .env("PROGRAM", env!("CARGO_BIN_EXE_consilience"))
        .env("CONSILIENCE_STORE", store)
        .env_remove("CONSILIENCE_SPACE")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    script
        .stdin
        .take()
        .unwrap()
        .write_all(answer.as_bytes())
        .unwrap();
    let output = script.wait_with_output().unwrap();
    (
        output.status.code(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow"]
fn in_a_terminal_only_a_wider_selection_needs_confirmation() {
    for command in ["remove", "erase"] {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().join("store");
        observe_drinks(&store);

        let (code, screen) = in_terminal(&store, &format!("{command} tea --belief"), "n\n");
        assert_eq!(code, Some(1), "{screen}");
        assert!(
            screen.contains("likes coffee") && screen.contains("[y/N]"),
            "{screen}"
        );
        assert_eq!(ids(&store).len(), 3);

        let (code, screen) = in_terminal(&store, &format!("{command} tea --belief"), "y\n");
        assert_eq!(code, Some(0), "{screen}");
        assert_eq!(ids(&store), ["beer"]);

        observe_drinks(&store);
        for args in ["tea --belief --yes", "beer --belief"] {
            let (code, screen) = in_terminal(&store, &format!("{command} {args}"), "");
            assert!(code == Some(0) && !screen.contains("[y/N]"), "{screen}");
        }
        assert_eq!(ids(&store), [] as [serde_json::Value; 0]);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_removal_that_bypasses_the_trash_warns_and_stops_no_script() {
    for option in ["--all", "--forever"] {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().join("store");
        let remove = |id: &str| match option {
            "--all" => "remove --all --space default".to_owned(),
            _ => format!("remove --forever {id}"),
        };
        let remember = |text| {
            let fact = json(&ok(&store, &["remember", "--json", text]));
            remove(fact["pattern"].as_str().unwrap())
        };

        ok(&store, &["cite", "rain", "ep-1"]);
        let (code, screen) = in_terminal(&store, &remove("rain"), "");
        assert!(code == Some(0) && !screen.contains("trash"), "{screen}");

        for (text, yes) in [("Likes tea", ""), ("Likes coffee", " --yes")] {
            let (code, screen) = in_terminal(&store, &(remember(text) + yes), "n\n");
            assert!(code == Some(0) && !screen.contains("[y/N]"), "{screen}");
            assert!(screen.contains("bypasses the trash"), "{screen}");
            assert!(!screen.contains("no effect"), "{screen}");
            assert!(!ok(&store, &["recall"]).contains("Likes"));
        }
    }
}

#[test]
fn beliefs_omits_a_removed_belief_that_another_node_wrote_under_another_id() {
    let directory = tempfile::tempdir().unwrap();
    let [here, there] = ["here", "there"].map(|name| directory.path().join(name));
    for (store, id, episodes) in [(&here, "p", &["1"][..]), (&there, "q", &["2", "3"])] {
        let space = Store::open(store).unwrap().space("default").unwrap();
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        let rain = Observation::new(id).episodes(episodes).vector(&[1.0, 0.5]);
        assert_eq!(feed.report([rain]).unwrap().changed, 1);
    }
    ok(&here, &["remove", "p"]);

    let mut dump = Vec::new();
    Store::open(&there).unwrap().dump(&mut dump).unwrap();
    let mut owner = Some(Store::open(&here).unwrap());
    owner.as_ref().unwrap().load(&mut &*dump, None).unwrap();

    // First through the process that has the store open, then directly.
    for _ in 0..2 {
        assert_eq!(ids(&here), ["q"]);
        assert_eq!(ok(&here, &["beliefs", "--json"]), "");
        assert_eq!(ok(&here, &["beliefs", "--json", "--similarity", "0.9"]), "");
        assert_eq!(rows(&here, &["removed", "--json"])[0]["pattern"], "p");
        owner.take();
    }
}

#[test]
fn tables_show_the_episodes_of_a_belief_that_is_named_by_a_hash() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let hash = "pattern_10293847561029384756";
    let uuid = "3f2b8c1e-77aa-4d0e-9c11-5a6b7c8d9e0f";
    let cases: [(&[&str], &str); 6] = [
        (
            &[hash, "rain-1", "rain-2", "--label", hash],
            "cites rain-1, rain-2",
        ),
        (
            &["b", "1", "2", "3", "4", "5", "6", "--label", uuid],
            "cites 1, 2, 3, 4, 5, …",
        ),
        (&["5f3a9c0d11e2", "snow-1"], "cites snow-1"),
        (
            &["d", "hidden", "--label", "5f3a9c0d11e2", "--text", "Hail"],
            "5f3a9c0d11e2: Hail",
        ),
        (
            &["e", "hidden", "--label", "reverts 5f3a9c0d11e2"],
            "reverts 5f3a9c0d11e2",
        ),
        (
            &["f", "hidden", "--label", "outage-20241220"],
            "outage-20241220",
        ),
    ];
    for (arguments, _) in cases {
        ok(
            &store,
            &[&["observe", "--confidence", "0.5"], arguments].concat(),
        );
    }

    for command in ["ls", "beliefs"] {
        let table = ok(&store, &[command]);
        for (_, label) in cases {
            assert!(table.contains(label), "{label} is missing:\n{table}");
        }
        assert!(!table.contains("hidden"), "{table}");

        let rows = rows(&store, &[command, "--json"]);
        let row = rows.iter().find(|row| row["pattern"] == hash).unwrap();
        assert_eq!(row["label"], hash);
    }
}

#[test]
fn the_threshold_decides_what_the_belief_option_selects() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    observe_drinks(&store);
    assert_eq!(ok(&store, &["beliefs", "--show-threshold"]), "0.85\n");

    let set = rows(&store, &["beliefs", "--set-threshold", "0.9", "--json"]);
    assert_eq!(set, [json(r#"{"threshold": 0.9, "previous": 0.85}"#)]);
    assert_eq!(rows(&store, &["beliefs", "--json"]).len(), 3);
    ok(&store, &["remove", "tea", "--belief"]);
    assert_eq!(ids(&store), ["beer", "coffee"]);
}

#[test]
fn an_invalid_threshold_creates_no_store() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    for invalid in ["1", "0.4", "NaN"] {
        let message = fails(&store, 2, &["beliefs", "--set-threshold", invalid]);
        assert!(message.contains("not between 0.5 and 0.99"), "{message}");
    }
    assert!(!store.exists());
}

#[test]
fn the_threshold_survives_compaction_dumps_and_a_shared_folder() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let [dump, key, shared] =
        ["dump", "key", "shared"].map(|name| path(name).display().to_string());
    let store = path("store");
    ok(&store, &["beliefs", "--set-threshold", "0.97"]);
    ok(&store, &["beliefs", "--set-threshold", "0.93"]);
    ok(&store, &["compact"]);

    std::fs::write(&dump, ok(&store, &["dump", "--all"])).unwrap();
    ok(&path("loaded"), &["load", &dump]);

    std::fs::write(&key, "07".repeat(32)).unwrap();
    std::fs::create_dir(&shared).unwrap();
    for name in ["store", "peer"] {
        ok(
            &path(name),
            &["exchange", &shared, "--cluster-key", &key, "--yes"],
        );
    }

    for name in ["store", "dump", "loaded", "peer"] {
        let shown = rows(&path(name), &["beliefs", "--show-threshold", "--json"]);
        assert_eq!(shown, [json(r#"{"threshold": 0.93}"#)], "{name}");
    }
}

#[test]
fn a_belief_that_was_removed_forever_is_listed_and_can_be_restored() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path();
    ok(store, &["observe", "rain", "ep-1", "--embedding", "1,0"]);
    ok(store, &["remove", "--belief", "rain", "--forever"]);
    assert_eq!(
        crate::json(&ok(store, &["removed", "--json"]))["removal"],
        "forever"
    );

    ok(store, &["removed", "rain", "--bring-back"]);
    let message = crate::sync::cluster::messages(store, &["erase", "--belief", "rain"]);
    assert!(
        message.contains("remove --belief ID --forever"),
        "{message}"
    );
}

#[test]
fn erasing_a_removed_belief_covers_all_its_patterns() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path();
    for (id, embedding) in [("rain", "0,1,0"), ("drizzle", "0,1,0.3"), ("sun", "1,0,0")] {
        ok(store, &["observe", id, id, "--embedding", embedding]);
    }
    ok(store, &["remove", "--belief", "rain", "sun", "--forever"]);
    ok(store, &["erase", "--belief", "rain"]);
    assert_eq!(
        crate::json(&ok(store, &["removed", "--json"]))["pattern"],
        "sun"
    );
}

#[cfg(target_os = "linux")]
#[test]
fn erasing_asks_before_it_ends_a_removal_forever() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path();
    ok(store, &["observe", "rain", "ep-1", "--embedding", "1,0"]);
    ok(store, &["remove", "rain", "--forever"]);

    let (code, screen) = in_terminal(store, "erase rain", "n\n");
    assert!(
        code == Some(1) && screen.contains("which erasing it ends"),
        "{screen}"
    );
    assert!(ok(store, &["removed"]).contains("forever"));
}

/// Stores one belief of two patterns, `on-a` and `on-b`, as two servers would.
fn report_twice(store: &Path) {
    let space = Store::open(store).unwrap().space("default").unwrap();
    let other = Store::in_memory().unwrap().space("default").unwrap();
    for (space, id, slope) in [(&space, "on-a", 0.1), (&other, "on-b", 0.2)] {
        let pattern = Observation::new(id).episodes([format!("{id}-1"), format!("{id}-2")]);
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        let report = feed.report([pattern.vector(&[1.0, slope]).confidence(0.8)]);
        assert_eq!(report.unwrap().changed, 1);
    }
    let versions = space.replication().versions().unwrap();
    let events = other.replication().events_since(&versions).unwrap();
    space.replication().apply(&events).unwrap();
}

#[test]
fn no_command_takes_a_part_of_an_engines_belief_unnoticed() {
    for command in [&["remove", "--forever"][..], &["erase"], &["remove"]] {
        for (option, left) in [("--belief", 0), ("--force", 1), ("on-b", 0)] {
            let store = tempfile::tempdir().unwrap();
            let store = store.path();
            report_twice(store);
            let part = [command, &["on-a"]].concat();
            if command == ["remove"] {
                let message = String::from_utf8(run(store, &part).stderr).unwrap();
                assert!(
                    message.contains("on-b") && message.contains("--belief"),
                    "{message}"
                );
                break;
            }
            assert!(fails(store, 1, &part).contains("on-b"));
            assert_eq!(ok(store, &["--json", "ls"]).lines().count(), 2);
            ok(store, &[&part[..], &[option]].concat());
            let listed = run(store, &["--json", "ls"]).stdout;
            assert_eq!(String::from_utf8(listed).unwrap().lines().count(), left);
        }
    }
}

#[test]
fn get_explains_a_belief_and_erase_takes_its_episodes() {
    let store = tempfile::tempdir().unwrap();
    let store = store.path();
    report_twice(store);
    let shown = ok(store, &["get", "--belief", "on-b"]);
    assert!(
        shown.contains("on-a-1") && shown.contains("on-b-2"),
        "{shown}"
    );
    assert_eq!(shown.matches("confidence 0.800 with weight 2").count(), 2);

    let nodes = ok(store, &["--json", "erase", "--episode", "on-a-1", "on-b-2"]);
    assert_eq!(json(&nodes)["erased"], true);
    let episodes = |row: &Value| row["episodes"].to_string();
    let left = rows(store, &["get", "--json", "--belief", "on-a"]);
    assert_eq!(
        Vec::from_iter(left.iter().map(episodes)),
        [r#"["on-a-2"]"#, r#"["on-b-1"]"#]
    );
    assert!(!crate::sync::cluster::contains(store, "on-a-1"));
}
