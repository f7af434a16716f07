//! Tests for the output and the errors of individual commands.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::{Served, consilience, fails, json, ok, run};

fn populated_store(folder: &Path) -> std::path::PathBuf {
    let store = folder.join("store");
    ok(
        &store,
        &[
            "observe",
            "walks-after-rain",
            "ep-1",
            "ep-2",
            "--confidence",
            "0.5",
            "--label",
            "walks after rain",
            "--embedding",
            "0.5,-1,0.25",
        ],
    );
    ok(&store, &["cite", "tea-at-four", "ep-2"]);
    store
}

#[test]
fn patterns_are_written_read_and_removed() {
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    let pattern = json(&ok(&store, &["get", "walks-after-rain", "--json"]));
    assert_eq!(pattern["pattern"], "walks-after-rain");
    assert_eq!(pattern["embedding"], json("[0.5,-1.0,0.25]"));
    assert_eq!(pattern["episodes"], json(r#"["ep-1","ep-2"]"#));
    let table = ok(&store, &["ls"]);
    assert!(
        table.lines().count() == 3 && table.lines().all(|line| line.len() <= 80),
        "{table}"
    );
    ok(&store, &["retract", "walks-after-rain", "ep-1"]);
    assert_eq!(
        json(&ok(&store, &["get", "walks-after-rain", "--json"]))["episodes"],
        json(r#"["ep-2"]"#)
    );
    ok(&store, &["remove", "tea-at-four"]);
    let error = fails(&store, 1, &["get", "tea-at-four"]);
    assert!(error.contains("similar: walks-after-rain"), "{error}");
}

/// A space that was created by mistake can be removed again.
#[test]
fn an_emptied_space_is_not_listed() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(
        &store,
        &["cite", "--space", "project", "pattern", "episode"],
    );
    ok(
        &store,
        &["cite", "--space", "porject", "pattern", "episode"],
    );
    assert!(fails(&store, 2, &["ls"]).contains("porject, project"));
    assert!(fails(&store, 2, &["remove", "--all"]).contains("--space"));
    ok(&store, &["remove", "--all", "--space", "porject"]);
    assert!(ok(&store, &["ls"]).contains("pattern"));
    assert!(!ok(&store, &["status"]).contains("porject"));
    ok(
        &store,
        &["cite", "--space", "porject", "pattern", "episode"],
    );
    assert!(ok(&store, &["status"]).contains("porject"));
}

/// `CONSILIENCE_SPACE` only sets the default for commands that act on a single space.
#[test]
fn the_default_space_does_not_change_commands_about_all_spaces() {
    let folder = tempfile::tempdir().unwrap();
    let [store, copy] = ["store", "copy"].map(|name| folder.path().join(name));
    let backup = folder.path().join("backup.jsonl");
    let backup = backup.to_str().unwrap();
    let run = |store: &Path, args: &[&str]| {
        consilience(store)
            .env("CONSILIENCE_SPACE", "one")
            .args(args)
            .output()
            .unwrap()
    };
    assert!(run(&store, &["cite", "a", "e"]).status.success());
    ok(&store, &["cite", "b", "e", "--space", "two"]);
    assert_eq!(run(&store, &["remove", "--all"]).status.code(), Some(2));
    assert!(
        run(&store, &["dump", "--all", "--output", backup])
            .status
            .success()
    );
    assert!(run(&copy, &["load", backup]).status.success());
    for space in ["one", "two"] {
        let root = |store| ok(store, &["root", "--space", space]);
        assert_eq!(root(&store), root(&copy));
    }
}

#[test]
fn a_backup_is_loaded_atomically() {
    let folder = tempfile::tempdir().unwrap();
    let [store, copy] = ["store", "copy"].map(|name| folder.path().join(name));
    let backup = folder.path().join("backup.jsonl");
    for space in ["one", "two"] {
        ok(&store, &["cite", "pattern", "episode", "--space", space]);
    }
    let text = ok(&store, &["dump", "--all"]);
    fs::write(&backup, text.lines().take(5).collect::<Vec<_>>().join("\n")).unwrap();
    let error = fails(&copy, 14, &["load", backup.to_str().unwrap()]);
    assert!(error.contains("line 6: the dump is incomplete"), "{error}");
    assert!(ok(&copy, &["status"]).contains("no patterns yet"));
    fs::write(&backup, text + "\n").unwrap();
    ok(&copy, &["load", backup.to_str().unwrap()]);
}

#[test]
fn beliefs_conflicts_and_history_explain_patterns() {
    let folder = tempfile::tempdir().unwrap();
    let [store, peer] = ["store", "peer"].map(|name| folder.path().join(name));
    let observe = |store: &Path, id: &str, episode: &str, embedding: &str| {
        let vector = format!("--embedding={embedding}");
        ok(
            store,
            &["observe", id, episode, "--confidence", "0.5", &vector],
        );
    };
    observe(&store, "tea", "ep-1", "1,0,0.1");
    ok(&store, &["cite", "tea", "ep-2", "ep-3"]);
    observe(&store, "chai", "ep-4", "1,0,0.2");
    observe(&peer, "tea", "ep-5", "0,1,0");
    assert!(
        String::from_utf8(run(&store, &["conflicts"]).stderr)
            .unwrap()
            .contains("no conflicts")
    );
    let belief = json(&ok(&store, &["beliefs", "--json"]));
    assert_eq!(belief["pattern"], "tea");
    assert_eq!(belief["also"], json(r#"["chai"]"#));
    assert_eq!(
        belief["episodes"],
        json(r#"["ep-1", "ep-2", "ep-3", "ep-4"]"#)
    );
    assert_eq!(
        ok(&store, &["beliefs", "--similarity", "1"])
            .lines()
            .count(),
        3
    );

    let dump = folder.path().join("peer.jsonl");
    ok(&peer, &["dump", "--output", dump.to_str().unwrap()]);
    ok(&store, &["load", dump.to_str().unwrap()]);
    assert_eq!(
        json(&ok(&store, &["conflicts", "--json"]))["patterns"],
        json(r#"["tea"]"#)
    );

    ok(&store, &["retract", "tea", "ep-1"]);
    let history = ok(&store, &["history", "tea"]);
    let changes = [
        "cites ep-1; confidence 0.500",
        "cites ep-2, ep-3",
        "partial: cites ep-5",
        "removes ep-1",
    ];
    assert_eq!(history.lines().count(), 5, "{history}");
    assert!(
        history
            .lines()
            .skip(1)
            .zip(changes)
            .all(|(line, c)| line.contains(c)),
        "{history}"
    );
    fails(&store, 1, &["history", "coffee"]);
}

#[test]
fn a_command_never_guesses_among_several_spaces() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "a", "e", "--space", "one"]);
    ok(&store, &["cite", "b", "e"]);
    ok(&store, &["cite", "c", "e", "--space", "two"]);
    let error = fails(&store, 2, &["cite", "d", "e"]);
    assert!(error.contains("(one, two): use --space"), "{error}");
    assert_eq!(ok(&store, &["ls", "--space", "one"]).lines().count(), 3);
}

#[test]
fn an_edited_dump_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    let path = folder.path().join("dump");
    let copy = folder.path().join("copy");
    let path = path.to_str().unwrap();
    fs::write(path, ok(&store, &["dump"]).replace("\"ep-1\"", "\"ep-9\"")).unwrap();
    assert!(fails(&copy, 14, &["load", path]).contains("edited or damaged"));
    let error = fails(&copy, 14, &["load", "--as-observations", path]);
    assert!(error.contains("this is a dump"), "{error}");
}

#[test]
fn a_dump_can_be_written_through_links_and_pipes() {
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    let [file, link, pipe] = ["file", "link", "pipe"].map(|name| folder.path().join(name));
    fs::write(&file, "old").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    ok(&store, &["dump", "--output", link.to_str().unwrap()]);
    assert!(link.is_symlink() && fs::read_to_string(&file).unwrap() == ok(&store, &["dump"]));
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let reader = std::thread::spawn({
        let pipe = pipe.clone();
        move || fs::read_to_string(pipe).unwrap()
    });
    ok(&store, &["dump", "--output", pipe.to_str().unwrap()]);
    assert_eq!(reader.join().unwrap(), ok(&store, &["dump"]));
}

#[test]
fn labels_cannot_control_the_terminal() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(
        &store,
        &[
            "observe",
            "p",
            "e",
            "--label",
            "red \u{1b}[31m",
            "--embedding",
            "-1,2",
        ],
    );
    assert!(ok(&store, &["ls"]).contains(r"red \u{1b}[31m"));
    ok(&store, &["observe", "p", "--text", "green \u{1b}[32m"]);
    assert!(ok(&store, &["get", "p"]).contains(r"green \u{1b}[32m"));
    ok(&store, &["cite", "turned \u{202e}tfel", "e"]);
    assert!(ok(&store, &["ls"]).contains(r"turned \u{202e}tfel"));
    assert!(fails(&store, 1, &["get", "\u{1b}[31m"]).contains(r"\u{1b}[31m"));

    let store = folder.path().join("watched");
    ok(
        &store,
        &["observe", "turned \u{202e}tfel", "--text", "a text"],
    );
    let mut watch = consilience(&store);
    let mut watch = watch
        .args(["watch", "--since", "1d"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let line = BufReader::new(watch.stdout.take().unwrap()).lines().next();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(line.unwrap().unwrap(), r"updated  turned \u{202e}tfel");
}

#[test]
#[ignore = "slow"]
fn no_output_has_control_characters_and_json_keeps_its_values() {
    const HOSTILE: &str = "a\u{1b}[31m\u{7f}\u{9b}31m\u{202e}b\u{2066}c";
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join(HOSTILE);
    let metadata = serde_json::json!({ HOSTILE: [{ "title": HOSTILE }] });
    let text = format!("page {HOSTILE}");
    let fields = [
        "--label",
        HOSTILE,
        "--text",
        &text,
        "--metadata",
        &metadata.to_string(),
    ];
    ok(
        &store,
        &[&["observe", "p", "e\u{202e}"][..], &fields].concat(),
    );

    for command in [
        &["get", "p"][..],
        &["ls"],
        &["search", "page"],
        &["history", "p"],
        &["status"],
        &["dump"],
        &["recall"],
        &["recall", "--format", "json"],
        &["setup", "--print"],
    ] {
        for format in [&[][..], &["--json"]] {
            let output = ok(&store, &[command, format].concat());
            let controls = ['\u{1b}', '\u{7f}', '\u{9b}', '\u{202e}', '\u{2066}'];
            assert!(!output.is_empty(), "{command:?}");
            assert!(!output.contains(controls), "{command:?}: {output:?}");
        }
    }

    let row = json(&ok(&store, &["get", "p", "--json"]));
    assert_eq!(row["metadata"], metadata);
    assert_eq!(row["text"], text);
    let [dump, copy] = ["dump", "copy"].map(|name| folder.path().join(name));
    fs::write(&dump, ok(&store, &["dump"])).unwrap();
    ok(&copy, &["load", dump.to_str().unwrap()]);
    assert_eq!(ok(&copy, &["root"]), ok(&store, &["root"]));
}

#[test]
fn each_problem_has_its_exit_code_and_names_the_cause() {
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    let root = ok(&store, &["root"]);
    assert!(fails(&folder.path().join("none"), 10, &["root"]).contains("does not exist"));
    let foreign = folder.path().join("foreign");
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join("letter.txt"), "hello").unwrap();
    fails(&foreign, 10, &["serve"]);
    let error = fails(&store, 1, &["ls", "--space", "nowhere"]);
    assert!(error.contains("it has: default"), "{error}");
    let served = Served::start(&store, &[]);
    fails(&store, 11, &["serve"]);
    drop(served);
    let good = r#"{"pattern":"p","episodes":["e"],"confidence":0.5,"last_consolidated":"2026-11-01T00:00:00Z"}"#;
    let bad = [
        (good.replace("0.5", "1.5"), "between 0 and 1, not 1.5"),
        (good.replace("0.5", "NaN"), "line 2"),
        (good.replace(r#""p""#, r#""""#), "pattern id is empty"),
        (
            good.replace(r#""e""#, &format!("\"{}\"", "e".repeat(257))),
            "episode id has 257 bytes",
        ),
        (good.replace("2026-11-01", "yesterday"), "not a date"),
        (good.replace("confidence", "certainty"), "certainty"),
    ];
    for (line, expected) in bad {
        let path = folder.path().join("bad.jsonl");
        fs::write(&path, format!("{good}\n{line}\n")).unwrap();
        let path = path.to_str().unwrap();
        let error = fails(&store, 14, &["load", "--as-observations", path]);
        assert!(error.contains(expected) && error.contains(path), "{error}");
        assert_eq!(ok(&store, &["root"]), root, "{line} has changed the store");
    }
}

#[test]
fn dumps_are_compared_loaded_and_piped() {
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    let copy = folder.path().join("copy");
    let file = folder.path().join("dump.jsonl");
    let file = file.to_str().unwrap();
    ok(&store, &["dump", "--all", "-o", file]);
    ok(&copy, &["load", file]);
    assert_eq!(ok(&store, &["dump"]), ok(&copy, &["dump"]));
    assert_eq!(ok(&copy, &["diff", store.to_str().unwrap(), file]), "");
    ok(&copy, &["cite", "tea-at-four", "ep-9"]);
    let output = run(
        &copy,
        &[
            "diff",
            store.to_str().unwrap(),
            copy.to_str().unwrap(),
            "--json",
        ],
    );
    assert_eq!(output.status.code(), Some(1));
    let row = json(std::str::from_utf8(&output.stdout).unwrap());
    assert_eq!(
        (row["pattern"].as_str(), row["difference"].as_str()),
        (Some("tea-at-four"), Some("episodes"))
    );
    // A dump can be read from a pipe as if it were a store.
    for pipe in ["-", "/dev/stdin"] {
        let mut process = consilience(Path::new(pipe))
            .arg("root")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        process
            .stdin
            .take()
            .unwrap()
            .write_all(&fs::read(file).unwrap())
            .unwrap();
        let output = process.wait_with_output().unwrap();
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            ok(&store, &["root"])
        );
    }
}

#[test]
fn diff_names_texts_and_metadata_that_differ() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| {
        let store = folder.path().join(name);
        let metadata = format!(r#"{{"user":"{name}"}}"#);
        ok(
            &store,
            &["observe", "p", "--text", name, "--metadata", &metadata],
        );
        store
    });
    let output = run(
        &a,
        &["diff", a.to_str().unwrap(), b.to_str().unwrap(), "--json"],
    );
    let row = json(std::str::from_utf8(&output.stdout).unwrap());
    assert_eq!(row["difference"], "texts, metadata");
}

#[test]
fn verify_lists_damaged_patterns_and_repair_clears_the_damage() {
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    ok(&store, &["verify"]);
    let log = store.join("log/00000000000000000000.log");
    let mut bytes = fs::read(&log).unwrap();
    let at = bytes
        .windows(5)
        .position(|bytes| bytes == b"walks")
        .unwrap();
    bytes[at] ^= 1;
    fs::write(&log, bytes).unwrap();
    let output = run(&store, &["verify"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        String::from_utf8(output.stdout)
            .unwrap()
            .contains("walks-after-rain")
    );
    assert!(fails(&store, 1, &["compact"]).contains("repair"));
    assert_eq!(
        run(&store, &["repair"]).status.code(),
        Some(1),
        "the pattern is still lost"
    );
    fails(&store, 1, &["get", "walks-after-rain"]);
    ok(&store, &["repair", "--accept-loss"]);
    ok(&store, &["verify"]);
    ok(&store, &["get", "tea-at-four"]);
}

#[test]
fn compact_leaves_no_trace_of_removed_patterns() {
    fn contains(folder: &Path, text: &str) -> bool {
        fs::read_dir(folder).unwrap().any(|entry| {
            let path = entry.unwrap().path();
            if path.is_dir() {
                return contains(&path, text);
            }
            fs::read(path)
                .unwrap()
                .windows(text.len())
                .any(|found| found == text.as_bytes())
        })
    }
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    let root = ok(&store, &["root"]);
    ok(&store, &["cite", "secret-pattern", "secret-episode"]);
    ok(&store, &["remove", "secret-pattern"]);
    assert!(contains(&store, "secret-"));
    ok(&store, &["compact"]);
    assert!(!contains(&store, "secret-"));
    assert_eq!(ok(&store, &["root"]), root);
}

#[test]
#[ignore = "slow"]
fn the_demo_ends_with_converged_nodes() {
    let demo = json(&ok(Path::new("unused"), &["demo", "--json"]));
    assert!(
        demo["equal"] == true && demo["removals_kept"] == true,
        "{demo}"
    );

    // Each of three nodes pulls 300 patterns from two others, and node b writes 43 patterns.
    for (key, least) in [
        ("gossip_events", 1),
        ("pull_events", 1800),
        ("catch_up_patterns", 43),
    ] {
        assert!(demo[key].as_u64().unwrap() >= least, "{key}: {demo}");
    }
    let confidence = json(r#"{"max": 0.9, "mean": 0.7}"#);
    assert_eq!(demo["conflicts"][2]["beliefs"][0]["confidence"], confidence);
    assert_eq!(demo["conflicts"][2]["beliefs"][0]["episodes"], 3);
    assert_eq!(
        json(demo["dump"].as_str().unwrap())["confidence"],
        confidence
    );
}

#[test]
#[ignore = "slow"]
#[cfg(target_os = "linux")]
fn the_demo_fits_a_terminal_and_its_nodes_do_not_report_their_peers() {
    let line = format!(
        "stty cols 80 rows 24; '{}' demo",
        env!("CARGO_BIN_EXE_consilience")
    );
    let mut script = crate::command_of("script".as_ref(), Path::new("unused"));
    let output = script.args(["-qec", &line, "/dev/null"]).output().unwrap();
    let story = String::from_utf8(output.stdout).unwrap();
    assert!(story.contains("converged"), "{story}");
    assert!(
        story.lines().all(|line| line.chars().count() <= 80),
        "{story}"
    );
    for node in ["a", "b", "c"] {
        assert!(
            !story.contains(&format!("consilience: {node} (")),
            "{story}"
        );
    }
}

#[test]
fn patterns_are_found_by_words_and_by_time() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let examples = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../examples/observations.jsonl"
    );
    ok(&store, &["load", "--as-observations", examples]);
    let ids = |args: &[&str]| -> Vec<String> {
        let rows = ok(&store, &[args, &["--json"]].concat());
        rows.lines()
            .map(|row| json(row)["pattern"].as_str().unwrap().to_owned())
            .collect()
    };
    assert_eq!(
        ids(&["search", "answer", "lines"])[0],
        "asks-for-short-answers"
    );
    assert_eq!(ids(&["ls", "--match", "METRIC"]), ["metric-units"]);
    fails(&store, 1, &["search", "zebra"]);
    // The same holds while another process has the store open.
    let _served = Served::start(&store, &[]);
    assert_eq!(ids(&["search", "wants units"]), ["metric-units"]);
    ok(&store, &["observe", "new", "ep-1", "--confidence", "1"]);
    assert_eq!(ids(&["ls", "--since", "1h"]), ["new"]);
    assert_eq!(ids(&["ls", "--sort", "observed"])[0], "new");
    assert_eq!(ids(&["ls", "--sort", "confidence"])[0], "new");
    fails(&store, 1, &["ls", "--since", "1s", "--match", "metric"]);
    assert!(fails(&store, 2, &["ls", "--since", "soon"]).contains("expected a time"));
    assert_eq!(
        ok(
            &store,
            &["history", "metric-units", "--since", "today", "--json"]
        ),
        ""
    );
}

#[test]
fn ignored_options_get_a_warning_and_keep_the_exit_code() {
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    fs::write(folder.path().join("vector"), "1,0,0").unwrap();
    let cases = [
        ("--space other status", 0, "--space"),
        ("verify --space other", 0, "--space"),
        ("--space other peers", 13, "--space"),
        ("--space other sync nowhere", 14, "--space"),
        ("--store other root store", 0, "--store"),
        ("--store other diff store store", 0, "--store"),
        ("--store other --space other man", 0, "--store, --space"),
        ("--json service", 0, "--json"),
        ("cite extra episode --json", 0, "--json"),
        ("similar --vector vector --exact", 0, "--exact"),
        ("mcp --export file --exchange shared", 0, "--exchange"),
        ("mcp --export file --dry-run", 0, "--dry-run"),
        ("setup --print --yes", 0, "--yes"),
        ("--space default remove --all --belief", 0, "--belief"),
    ];

    for (line, code, options) in cases {
        let mut command = consilience(&store);
        let output = command
            .current_dir(folder.path())
            .args(line.split(' '))
            .output()
            .unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {message}");
        assert!(
            message.contains(&format!("warning: {options} ha")),
            "{line}: {message}"
        );
    }
}

#[test]
fn used_options_and_environment_variables_get_no_warning() {
    let folder = tempfile::tempdir().unwrap();
    let store = populated_store(folder.path());
    let lines = [
        "status --json",
        "verify",
        "root store",
        "man",
        "--space default dump",
        "mcp",
    ];

    for line in lines {
        let output = consilience(&store)
            .env("CONSILIENCE_SPACE", "default")
            .env("CONSILIENCE_HTTP_TOKEN", "0123456789abcdef")
            .current_dir(folder.path())
            .args(line.split(' '))
            .output()
            .unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.success() && !message.contains("warning"),
            "{line}: {message}"
        );
    }
}
