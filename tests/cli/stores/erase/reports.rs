//! Tests what an erasure selects, what it keeps, and what it says.

use std::path::Path;

use super::two_nodes;
use crate::sync::cluster::contains;
use crate::{fails, json, ok, until};

fn has_history(store: &Path) -> bool {
    ok(store, &["history", "ferry"]).contains("at nine")
}

fn write_history(store: &Path) {
    for text in ["Leaves at nine", "Leaves at ten"] {
        ok(store, &["observe", "ferry", "--text", text]);
    }
}

#[test]
fn an_unknown_id_keeps_the_history_and_is_not_reported_as_erased() {
    let root = tempfile::tempdir().unwrap();
    let [(a, _a), (b, _b)] = &two_nodes(root.path());
    write_history(b);
    ok(b, &["wait"]);

    for _ in 0..2 {
        let output = crate::run(b, &["erase", "dor", "--json"]);
        assert_eq!(output.status.code(), Some(1));
        let rows = String::from_utf8(output.stdout).unwrap();
        assert_eq!(rows.lines().count(), 2);
        for row in rows.lines().map(json) {
            assert!(row["state"] == "checked" && row["erased"] == false, "{row}");
        }
    }
    assert!(has_history(b) && ok(a, &["get", "ferry"]).contains("at ten"));

    // An erasure that found something can be repeated to see who has finished.
    for _ in 0..2 {
        assert!(ok(b, &["erase", "door"]).contains("erased"));
        assert!(!has_history(b));
    }
}

#[test]
fn a_node_with_stray_files_names_them_and_finishes_no_erasure() {
    let root = tempfile::tempdir().unwrap();
    let [(a, _a), (b, _b)] = &two_nodes(root.path());
    let stray = b.join("log.stray/00000000000000000000.log");
    std::fs::create_dir(stray.parent().unwrap()).unwrap();
    std::fs::write(&stray, "old records").unwrap();
    assert_eq!(
        json(&ok(b, &["status", "--json"]))["stray_files"][0],
        stray.to_str().unwrap()
    );

    let erase = ["erase", "door", "--timeout", "2"];
    fails(a, 1, &erase);
    assert!(fails(b, 1, &erase).contains("stray"));
    std::fs::remove_file(stray).unwrap();
    until("the erasure finishes", || {
        crate::run(a, &erase).status.success()
    });
}

#[test]
fn an_unknown_id_keeps_the_history_without_peers_and_in_local_spaces() {
    let root = tempfile::tempdir().unwrap();
    let store = &root.path().join("store");
    write_history(store);
    ok(store, &["--space", ".local", "cite", "note", "ep-1"]);
    ok(store, &["erase", "fery", "--force"]);
    ok(store, &["--space", ".local", "erase", "nte", "--force"]);
    assert!(has_history(store));
}

#[test]
#[ignore = "slow"]
fn a_name_is_erased_from_types_conflicting_versions_metadata_and_the_trash() {
    let root = tempfile::tempdir().unwrap();
    let [a, b, dump] = &["a", "b", "dump"].map(|name| root.path().join(name));
    let copy = |from: &Path, to: &Path| {
        std::fs::write(dump, ok(from, &["dump", "--all"])).unwrap();
        ok(to, &["load", dump.to_str().unwrap()]);
    };
    ok(a, &["remember", "--about", "Ops", "reports to nobody"]);
    copy(a, b);
    ok(a, &["correct", "reports to nobody", "reports to Mallory"]);
    ok(b, &["correct", "reports to nobody", "reports to Trent"]);
    copy(b, a);

    for (entity, kind) in [("Vic", "brother of Zebulon"), ("Sam", "son of Yorick")] {
        ok(a, &["remember", "--about", entity, "--type", kind, "rows"]);
    }
    ok(a, &["remove", "--about", "Sam", "--yes"]);
    let metadata = r#"{"owner": ["Xavier"]}"#;
    ok(
        a,
        &["observe", "car", "--text", "A van", "--metadata", metadata],
    );
    fails(a, 1, &["remove", "--about", "owner", "--erase", "--yes"]);

    for name in ["Mallory", "Trent", "Zebulon", "Yorick", "Xavier"] {
        let store = &root.path().join(name);
        copy(a, store);
        assert!(contains(store, name));
        ok(store, &["remove", "--about", name, "--erase", "--yes"]);
        assert!(!contains(store, name), "{name}");
        assert!(ok(store, &["ls"]).contains("rows"), "{name}");
    }
}

#[test]
fn a_name_that_only_an_old_text_has_is_erased_on_every_node() {
    let root = tempfile::tempdir().unwrap();
    let [(a, _a), (b, _b)] = &two_nodes(root.path());
    ok(a, &["remember", "--about", "Desk", "belongs to Ottoline"]);
    until("b has the fact", || contains(b, "Ottoline"));
    ok(a, &["correct", "belongs to Ottoline", "is free"]);

    fails(a, 1, &["remove", "--about", "Otoline", "--erase", "--yes"]);
    assert!(contains(a, "Ottoline"), "a typo keeps the history");
    let output = crate::run(a, &["remove", "--about", "Ottoline", "--erase", "--yes"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && said.contains("a guess"),
        "{said}"
    );
    for store in [a, b] {
        assert!(!contains(store, "Ottoline") && ok(store, &["ls"]).contains("is free"));
    }
}
