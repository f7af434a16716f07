//! A backup undoes a bad write.

use std::fs;

use consilience::{Observation, Store};
use serde_json::json;

use crate::{fails, ok, run};

#[test]
fn a_restore_counts_what_differs_and_overwrites_one_space_on_request() {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    let file = folder.path().join("dump");
    let space = |name| Store::open(store).unwrap().space(name).unwrap();
    let described = |text, value| {
        Observation::new("tea")
            .embedding(text, &[value])
            .text(text)
            .metadata(json!({ "a": value }))
    };
    let text = |name, id| space(name).get(id).unwrap().unwrap().text.unwrap();
    let quoted = Observation::new("quoted")
        .episodes(["2"])
        .quote("1", "secret");
    space("a")
        .observe_all([
            described("good", 1.0),
            quoted,
            Observation::new("gone").text("back"),
        ])
        .unwrap();
    space("b").observe(described("good", 1.0)).unwrap();
    fs::write(&file, ok(store, &["dump", "--all"])).unwrap();

    let bad = |id| Observation::new(id).text("undefined");
    space("a")
        .observe_all([
            described("undefined", -1.0).episodes(["later"]),
            bad("quoted"),
            bad("new"),
        ])
        .unwrap();
    space("b").observe(bad("tea")).unwrap();
    space("a")
        .store()
        .maintenance()
        .retract_episodes("a", ["1"])
        .unwrap();

    let restore = |options: &[&'static str]| {
        [&["load", "--restore", file.to_str().unwrap()], options].concat()
    };
    assert!(fails(store, 0, &restore(&[])).contains("still differs from the dump: 2"));
    space("a").remove("gone").unwrap();
    let before = ok(store, &["dump", "--all"]);
    assert!(fails(store, 2, &restore(&["--overwrite", "--yes"])).contains("--space"));
    let preview = fails(store, 2, &restore(&["--overwrite", "--space", "a"]));
    assert!(
        preview.contains(r#"tea: text "undefined" -> "good""#),
        "{preview}"
    );
    assert!(preview.contains("which `diff` lists: 1"), "{preview}");
    assert!(preview.contains("later edits are lost") && !preview.contains("secret"));
    assert_eq!(ok(store, &["dump", "--all"]), before);

    ok(store, &restore(&["--overwrite", "--space", "a", "--yes"]));
    let tea = crate::json(&ok(store, &["get", "tea", "--space", "a", "--json"]));
    let fields = ["label", "text", "embedding", "metadata", "episodes"].map(|name| &tea[name]);
    assert_eq!(
        json!(fields),
        json!(["good", "good", [1.0], { "a": 1.0 }, ["later"]])
    );
    assert_eq!(text("a", "gone"), "back");
    for (name, id) in [("a", "quoted"), ("a", "new"), ("b", "tea")] {
        assert_eq!(text(name, id), "undefined");
    }
    let again = String::from_utf8(run(store, &restore(&["--space", "a"])).stderr).unwrap();
    assert!(
        !again.contains("still differs") && again.contains("not in the dump: 1"),
        "{again}"
    );
}

#[test]
fn overwriting_restores_all_conflicting_texts_and_counts_the_confidences_that_it_leaves() {
    let folder = tempfile::tempdir().unwrap();
    let [store, other, file] = &["store", "other", "dump"].map(|name| folder.path().join(name));
    let file = file.to_str().unwrap();
    for (node, text) in [(store, "green"), (other, "black")] {
        ok(
            node,
            &["observe", "tea", "--text", text, "--confidence", "0.8"],
        );
    }
    ok(other, &["dump", "--output", file]);
    ok(store, &["load", file]);
    ok(store, &["dump", "--output", file]);
    let tea = || {
        Store::open(store)
            .unwrap()
            .space("default")
            .unwrap()
            .get("tea")
            .unwrap()
            .unwrap()
    };
    let saved = tea();

    let overwrite = ["load", "--restore", "--overwrite", "--yes", file];
    for text in ["undefined", "green", "black"] {
        ok(store, &["observe", "tea", "--text", text]);
        assert!(!fails(store, 0, &overwrite).contains("differs"));
        assert_eq!(tea().text, saved.text);
        assert_eq!(tea().other_texts, saved.other_texts);
    }
    assert_eq!(fails(store, 0, &overwrite), "");

    ok(store, &["observe", "tea", "ep-1", "--confidence", "0"]);
    let report = fails(store, 0, &overwrite);
    assert!(
        report.contains("confidence still differs from the dump: 1"),
        "{report}"
    );
    ok(store, &["remove", "tea"]);
    assert_eq!(fails(store, 0, &overwrite), "");
    assert_eq!(tea().contributions(), saved.contributions());
}

#[test]
fn a_local_space_is_compared_too_and_overwritten_when_it_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    let file = folder.path().join("backup.json");
    let file = file.to_str().unwrap();
    let write = |text| {
        for space in ["--space=work", "--space=.private"] {
            ok(store, &[space, "observe", "door", "--text", text]);
        }
    };
    let is_restored = |space| ok(store, &[space, "get", "door"]).contains("green");
    write("green");
    ok(store, &["dump", "--all", "-o", file]);
    write("purple");

    let overwrite = ["load", "--restore", "--overwrite", "--yes", file];
    let said = String::from_utf8(crate::run(store, &overwrite).stderr).unwrap();
    assert!(said.contains("still differs from the dump: 1"), "{said}");
    assert!(is_restored("--space=work") && !is_restored("--space=.private"));

    ok(store, &[&overwrite[..], &["--space=.private"]].concat());
    assert!(is_restored("--space=.private"));
}
