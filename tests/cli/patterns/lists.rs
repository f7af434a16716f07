//! `load` recognizes a user's own file, and reads its lists. `lists/export.py` writes the tables.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::tables::load;
use crate::{fails, ok, run};

fn exported(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/cli/patterns/lists");
    format!("{}/{name}.csv", folder.display())
}

#[test]
fn the_lists_of_real_programs_give_the_patterns_of_json() {
    let awkward = json!([
        "a b",
        "c,d",
        "it's",
        "say \"x\"",
        "back\\slash",
        "é",
        "NULL",
        "{x}",
        "[y]",
        "line\nbreak"
    ]);
    let long: Value = (0..40).map(|number| f64::from(number) / 4.0).collect();
    let rows = [
        ("plain", json!(["e1", "e2"]), json!([0.5, -1.0, 1e-7])),
        ("single", json!(["only one"]), json!([2.0])),
        ("empty", json!([]), Value::Null),
        ("missing", json!([]), Value::Null),
        ("awkward", awkward, long),
    ];
    let rows = rows.map(|(id, episodes, embedding)| {
        json!({ "pattern": id, "episodes": episodes, "confidence": 0.5, "embedding": embedding })
    });
    let without_times = |content: Vec<u8>| {
        let mut patterns = load(content);
        for pattern in &mut patterns {
            pattern["last_observed"].take();
        }
        patterns
    };

    let expected = without_times(json!(rows).to_string().into());
    for name in [
        "pandas-lists",
        "pandas-sets",
        "pandas-tuples",
        "numpy-arrays",
        "numpy-scalars",
        "duckdb",
        "postgresql",
    ] {
        assert_eq!(
            without_times(fs::read(exported(name)).unwrap()),
            expected,
            "{name}"
        );
    }
}

#[test]
fn a_list_that_has_lost_values_is_refused() {
    let store = tempfile::tempdir().unwrap();
    for name in [
        "missing-duckdb",
        "missing-postgresql",
        "missing-pandas",
        "missing-numpy",
        "abbreviated-episodes",
        "abbreviated-embedding",
    ] {
        let said = fails(store.path(), 14, &["load", &exported(name)]);
        let cause = if name.starts_with("missing") {
            "has a missing value"
        } else {
            "is abbreviated"
        };
        assert!(said.contains("row 2") && said.contains(cause), "{said}");
    }
}

#[test]
fn brackets_make_a_list_only_if_one_pair_encloses_the_cell() {
    let table = |cell: &str| format!("pattern\tepisodes\tconfidence\np\t{cell}\t1\n");
    for (cell, episodes) in [
        ("(a) and (b)", json!(["(a) and (b)"])),
        ("[a], [b]", json!(["[a]", "[b]"])),
        ("(draft) a; b (old)", json!(["(draft) a", "b (old)"])),
        ("(draft)", json!(["(draft)"])),
        ("('t Hooft), (b)", json!(["('t Hooft)", "(b)"])),
        ("(1) intro; 2) body", json!(["(1) intro", "2) body"])),
        ("{1.2,1.10}", json!(["1.10", "1.2"])),
        ("[1 2]", json!(["1", "2"])),
        ("['a]', 'b']", json!(["a]", "b"])),
        (r#"["\ud83c\udf75", 7]"#, json!(["7", "🍵"])),
        ("frozenset({'a'})", json!(["a"])),
        ("\\N", json!([])),
    ] {
        assert_eq!(load(table(cell))[0]["episodes"], episodes, "{cell}");
    }

    let folder = tempfile::tempdir().unwrap();
    let [store, file] = &["store", "file"].map(|name| folder.path().join(name));
    for cell in [
        "{a,b",
        "[a, b}",
        "[[a], [b]]",
        "{{a,b}}",
        "[1.0, 2.0]",
        "{'a': 1}",
        "[0:1]={a,b}",
        "[a,,b]",
        "[a; b]",
        "['a'],['b']",
        "array(['a', 'b'])",
        "['a', 'b]",
    ] {
        fs::write(file, table(cell)).unwrap();
        let said = fails(store, 14, &["load", file.to_str().unwrap()]);
        assert!(said.contains("column episodes"), "{cell}: {said}");
    }
}

#[test]
fn id_and_source_episodes_count_only_without_the_usual_fields() {
    for content in [
        "ID,source_episodes,text\n7,ep-1,tea\n",
        "id,pattern,source_episodes,episodes,text\nx,7,y,ep-1,tea\n",
        r#"{"id": 7, "source_episodes": ["ep-1"], "text": "tea"}"#,
        r#"{"id": {}, "pattern": "7", "source_episodes": 1, "episodes": ["ep-1"], "text": "tea"}"#,
        r#"{"id": 1, "id": 2, "pattern": "7", "episodes": ["ep-1"], "text": "tea"}"#,
        r#"{"id": 1, "id": 2, "pattern": "7", "source_episodes": ["ep-1"], "text": "tea"}"#,
        r#"{"id": 7, "episodes": ["ep-1"], "source_episodes": 1, "source_episodes": 2, "text": "a"}"#,
    ] {
        let pattern = &load(content)[0];
        assert!(
            pattern["id"] == "7" && pattern["episodes"] == json!(["ep-1"]),
            "{content}"
        );
    }

    // This loaded before the field had a meaning.
    let invalid = r#"{"pattern": "7", "source_episodes": [""], "text": "tea"}"#;
    assert_eq!(load(invalid)[0]["episodes"], json!([]));

    let folder = tempfile::tempdir().unwrap();
    let [store, file] = &["store", "file"].map(|name| folder.path().join(name));
    fs::write(
        file,
        r#"{"id": 7, "source_episodes": "a,b", "text": "tea", "about": "Ada"}"#,
    )
    .unwrap();
    assert!(fails(store, 14, &["load", file.to_str().unwrap()]).contains("must be an array"));
}

#[test]
fn only_a_file_that_can_be_nothing_else_is_taken_for_observations() {
    let folder = tempfile::tempdir().unwrap();
    let [store, other, file] = &["store", "other", "file"].map(|name| folder.path().join(name));
    let path = file.to_str().unwrap();
    for content in [
        "pattern,text\nrain,Walks\n",
        r#"[{"pattern": "tea", "episodes": ["id", "text"], "confidence": 1, "text": "Likes tea"}]"#,
    ] {
        fs::write(file, content).unwrap();
        fails(store, 14, &["load", "--restore", path]);
        assert!(fails(store, 0, &["load", path]).contains("read as observations"));
    }
    ok(store, &["remember", "Owns a boat"]);
    ok(store, &["remember", "Owns a cat", "--about", "Ada"]);
    ok(store, &["remove", "--about", "Ada", "--yes"]);

    let dump = ok(store, &["dump"]);
    let without_header = dump.split_once('\n').unwrap().1.to_owned();
    let mut contents = vec![String::new(), without_header, format!("x{dump}")];
    for line in [
        "ls",
        "get tea",
        "history tea",
        "search tea",
        "beliefs",
        "citing id",
        "recall",
        "removed",
        "remember Sails",
    ] {
        contents.push(ok(
            store,
            &format!("--json {line}").split(' ').collect::<Vec<_>>(),
        ));
    }
    for content in contents {
        fs::write(file, &content).unwrap();
        let said = fails(other, 14, &["load", path]);
        assert!(!said.contains("read as observations"), "{content}");
    }
    assert!(run(other, &["ls"]).stdout.is_empty());
}
