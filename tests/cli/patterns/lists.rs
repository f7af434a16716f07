//! `load` recognizes a user's own file, and reads its lists. `lists/export.py` writes the tables.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::tables::{load, refusal};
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
        ("{{name}}", json!(["{{name}}"])),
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
        "array(['a', ..., 'b'])",
        "['a', 'b]",
    ] {
        fs::write(file, table(cell)).unwrap();
        let said = fails(store, 14, &["load", file.to_str().unwrap()]);
        assert!(said.contains("column episodes"), "{cell}: {said}");
    }
}

/// Loads a table, and returns its warnings and the sorted values of a field in all patterns.
fn load_field(table: &str, field: &str) -> (String, Value) {
    let folder = tempfile::tempdir().unwrap();
    let [store, file] = &["store", "file"].map(|name| folder.path().join(name));
    fs::write(file, table).unwrap();
    let said = fails(
        store,
        0,
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    let values = load(table).into_iter().map(|mut row| row[field].take());
    (said, values.collect())
}

/// Like [`load_field`], for a table with these cells of episodes.
fn load_episodes(cells: &[&str]) -> (String, Value) {
    load_field(&table_of(cells), "episodes")
}

fn table_of(cells: &[&str]) -> String {
    let mut table = String::from("pattern,episodes,confidence\n");
    for (row, cell) in cells.iter().enumerate() {
        writeln!(table, "p{row},\"{}\",0.5", cell.replace('"', "\"\"")).unwrap();
    }
    table
}

#[test]
fn a_column_keeps_all_of_its_braces_or_none() {
    let upper = "3F2504E0-4F89-11D3-9A0C-0305E82C3301";
    let lower = &upper.to_lowercase();
    let [big, small] = &[upper, lower].map(|id| format!("{{{id}}}"));
    for (cells, expected) in [
        (&[&**big][..], json!([[big]])),
        (&[small], json!([[lower]])),
        (&[small, big], json!([[small], [big]])),
        (&[small, "{a}; {b}"], json!([[small], ["{a}", "{b}"]])),
        (&[small, r#"["{a}"]"#], json!([[small], ["{a}"]])),
        (&["{{a}}", "{b}"], json!([["{{a}}"], ["b"]])),
    ] {
        assert_eq!(load_episodes(cells), (String::new(), expected), "{cells:?}");
    }

    for cells in [["{a}; {b}", "{a,c}"], [big, "{a,b}"], [big, "{}"]] {
        let said = refusal(table_of(&cells));
        assert!(said.contains("row 2, column episodes") && said.contains("braces"));
    }
}

#[test]
fn printed_objects_are_read_as_they_were_meant_or_refused() {
    for cell in [
        "<IntegerArray>\n[1, 2]\nLength: 2, dtype: Int64",
        "<ArrowStringArray>\n['1', '2']\nLength: 2, dtype: str",
        "['1', '2']\nCategories (3, object): ['1', '2', '3']",
        "array(['1', '2'], dtype='<U1')",
        "Index([1, 2], dtype='int64')",
        "dict_keys([1, 2])",
        "{UUID('1'), UUID('2')}",
        "[Decimal('1'), ObjectId('2')]",
        "UUID('1'); np.int64(2)",
    ] {
        let expected = (String::new(), json!([["1", "2"]]));
        assert_eq!(load_episodes(&[cell]), expected, "{cell}");
    }

    for cell in [
        "412.0",
        "nan",
        "<Episode object at 0x7f>",
        "Decimal('1E+3')",
        "array([''])",
        "b'abc'",
    ] {
        let said = refusal(table_of(&["e", cell]));
        assert!(said.contains("row 3, column episodes"), "{said}");
        let as_list = json!([cell]).to_string();
        if !cell.contains("E+") {
            assert_eq!(load_episodes(&[&as_list]).1, json!([[cell]]));
        }
    }
    let said = refusal(table_of(&[
        "<IntegerArray>\n[1, <NA>]\nLength: 2, dtype: Int64",
    ]));
    assert!(said.contains("looks like a printed object"), "{said}");
}

#[test]
fn a_null_is_a_missing_text_only_with_tabs() {
    let table = "pattern\tepisodes\tconfidence\ttext\np\te\t1\t\\N\n";
    assert_eq!(load_field(table, "text").1, json!([null]));
    assert_eq!(
        load_field(&table.replace('\t', ","), "text").1,
        json!(["\\N"])
    );

    assert!(refusal("pattern\ttext\np\t\\N\n").contains("row 2, column text"));
}

#[test]
fn invalid_source_episodes_are_refused_like_any_others() {
    let said = refusal("pattern,source_episodes,text\np,[a,tea\n");
    assert!(said.contains("row 2, column source_episodes"), "{said}");
    let said = refusal(r#"{"pattern": "7", "source_episodes": [""], "text": "tea"}"#);
    assert!(said.contains("`source_episodes`"), "{said}");
}

#[test]
fn a_broken_first_line_of_observations_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let [store, file] = &["store", "file"].map(|name| folder.path().join(name));
    for first in [
        r#"{"pattern": "a", "text": "x""#,
        r#"{"pattern": "a", "text": "x}"#,
        r#"{"pattern": "a", "text": x}"#,
        "{'pattern': 'a', 'text': 'x'}",
        r#"{"pattern": "a", "text":"#,
        "{\"pattern\": \"a\"\n",
    ] {
        for rest in ["", "{\"pattern\": \"b\", \"text\": \"y\"}\n"] {
            fs::write(file, format!("{first}\n{rest}")).unwrap();
            let said = fails(store, 14, &["load", file.to_str().unwrap()]);
            let error = said.lines().last().unwrap();
            assert!(
                error.contains("line 1:") && !error.contains("dump"),
                "{said}"
            );
        }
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
fn a_broken_dump_and_the_output_of_a_command_are_not_taken_for_observations() {
    let folder = tempfile::tempdir().unwrap();
    let [store, other, file] = &["store", "other", "file"].map(|name| folder.path().join(name));
    let path = file.to_str().unwrap();
    for content in [
        "pattern,text\nrain,Walks\n",
        r#"[{"pattern": "tea", "episodes": ["id", "text"], "confidence": 1, "text": "Likes tea"}]"#,
    ] {
        fs::write(file, content).unwrap();
        fails(store, 14, &["load", "--restore", path]);
        ok(store, &["load", path]);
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
        fails(other, 14, &["load", path]);
    }
    assert_eq!(run(other, &["ls"]).stdout, [] as [u8; 0]);
}
