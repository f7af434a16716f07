//! The first experiments with two stores give the textbook results, and explain them.

use std::fs;
use std::path::{Path, PathBuf};

use consilience::Store;
use tempfile::TempDir;

use crate::stores::clones::copy_folder;
use crate::{fails, json, ok};

fn stores() -> (TempDir, [PathBuf; 3]) {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["a", "b", "c"].map(|name| folder.path().join(name));
    (folder, stores)
}

fn run(store: &Path, line: &str) -> String {
    ok(store, &line.split(' ').collect::<Vec<_>>())
}

/// Loads a dump, and returns the messages.
fn load(store: &Path, dump: &str) -> String {
    let file = store.with_extension("jsonl");
    fs::write(&file, dump).unwrap();
    fails(store, 0, &["load", file.to_str().unwrap()])
}

#[test]
fn citing_again_wins_over_a_concurrent_removal_and_does_not_grow_the_pattern() {
    let (_folder, [a, b, _]) = &stores();
    run(a, "cite tea e1 e2");
    load(b, &run(a, "dump"));
    run(a, "remove tea");

    let space = Store::open(b).unwrap().space("default").unwrap();
    for _ in 0..1000 {
        space.cite("tea", ["e1"]).unwrap();
    }
    drop(space);
    let dump = run(b, "dump");
    let events = &json(dump.lines().nth(1).unwrap())["events"];
    assert_eq!(events.as_array().unwrap().len(), 2);

    load(a, &dump);
    assert_eq!(
        json(&run(a, "get tea --json"))["episodes"],
        json(r#"["e1"]"#)
    );
}

#[test]
fn a_dump_shows_the_exact_mean_and_may_have_that_of_an_earlier_version() {
    let (_folder, [a, b, c]) = &stores();
    run(a, "observe tea e1 --confidence 0.8");
    run(b, "observe tea e2 --confidence 0.6");
    load(a, &run(b, "dump"));
    let dump = run(a, "dump");
    assert!(
        dump.contains(r#""confidence":{"max":0.8,"mean":0.7}"#),
        "{dump}"
    );

    for (mean, is_edited) in [("0.699999999}", false), ("0.6999999}", true)] {
        assert_eq!(
            load(c, &dump.replace("0.7}", mean)).contains("edit"),
            is_edited
        );
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_terminal_shows_the_weights_and_an_observation_without_effect() {
    let (_folder, [a, ..]) = &stores();
    let screen =
        |line| String::from_utf8(crate::sync::cluster::in_terminal(a, line, "").stdout).unwrap();
    let observe = "observe tea e1 e2 --confidence 0.8";
    assert!(!screen(observe).contains("nothing was written"));
    assert!(screen(observe).contains("nothing was written"));

    let shown = super::terminal::narrow(a, "get tea");
    for part in ["mean confidence", "max confidence", "0.800 with weight 2"] {
        assert!(shown.contains(part), "{shown}");
    }
    assert!(run(a, "get tea").contains("0.800 with weight 2"));
}

#[test]
fn history_says_what_has_survived_a_removal() {
    let (_folder, [a, b, _]) = &stores();
    let send = |from: &Path, to: &Path| {
        let [from, to] =
            [from, to].map(|path| Store::open(path).unwrap().space("default").unwrap());
        let missing = from
            .replication()
            .events_since(&to.replication().versions().unwrap());
        to.replication().apply(&missing.unwrap()).unwrap();
    };
    run(a, "observe tea e1 --confidence 0.5");
    send(a, b);
    run(a, "cite tea e2");
    run(b, "remove tea");
    send(b, a);
    run(a, "observe tea e3 --confidence 0.9");

    let said = fails(a, 0, &["history", "tea"]);
    assert!(
        said.ends_with("survived the last one: the citation of e2\n"),
        "{said}"
    );

    // This time the write arrives after the removal.
    send(a, b);
    run(b, "cite tea e3");
    run(a, "remove tea");
    send(b, a);
    assert!(fails(a, 0, &["history", "tea"]).ends_with("the citation of e3\n"));

    run(a, "remove tea");
    run(
        a,
        "observe tea e1 --text Tea --embedding 1,0 --confidence 1 --strength 0.5",
    );
    assert_eq!(fails(a, 0, &["history", "tea"]), "");
}

#[test]
fn nodes_with_equal_names_are_told_apart() {
    let (_folder, [a, b, c]) = &stores();
    for node in [b, c] {
        drop(crate::Served::start(node, &["--name", "twin"]));
        run(node, "observe tea e1 --confidence 0.5");
        load(a, &run(node, "dump --all"));
        let shown = run(a, "get tea");
        assert_eq!(shown.contains("twin: "), node == b, "{shown}");
    }
    assert_eq!(run(a, "get tea").matches("twin (").count(), 2);
}

#[test]
fn a_load_separates_the_store_from_a_copy_whose_confidence_it_would_hide() {
    let (_folder, [a, b, _]) = &stores();
    run(a, "observe tea e1 --confidence 0.5");
    copy_folder(a, b);
    run(a, "observe rain e1 --confidence 0.9");
    run(b, "observe tea e2 --confidence 0.4");
    assert_eq!(load(a, &run(b, "dump")), "");

    run(a, "observe tea e3 --confidence 0.9");
    run(b, "observe tea e4 --confidence 0.1");
    assert!(load(a, &run(b, "dump")).contains("new identity"));
    assert_eq!(load(b, &run(a, "dump")), "");
    for store in [a, b] {
        assert_eq!(
            json(&run(store, "get tea --json"))["highest_confidence"],
            0.9
        );
    }
}

#[test]
fn the_lost_writes_of_a_restored_directory_do_not_count_twice() {
    let (_folder, [lost, restored, _]) = &stores();
    run(lost, "observe tea e1 --confidence 0.5");
    copy_folder(lost, restored);
    run(lost, "observe tea e2 --confidence 0.9");
    let backup = run(lost, "dump");

    run(restored, "observe tea e3 --confidence 0.1");
    assert!(load(restored, &backup).contains("`consilience separate`"));
    assert_eq!(
        json(&run(restored, "get tea --json"))["highest_confidence"],
        0.1
    );
}
