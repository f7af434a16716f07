//! `load --as-observations` reads CSV and TSV, as spreadsheets save them.

use std::fs;

use serde_json::{Value, json};

use crate::{fails, json, ok, run};

const CSV: &str = include_str!("../../../examples/observations.csv");
const TWIN: &str = include_str!("../../../examples/observations.jsonl");

/// Loads a file into a new store, and returns its patterns without their authors.
pub fn load(content: impl AsRef<[u8]>) -> Vec<Value> {
    let folder = tempfile::tempdir().unwrap();
    let [store, file] = &["store", "file"].map(|name| folder.path().join(name));
    fs::write(file, content).unwrap();
    ok(
        store,
        &["load", "--as-observations", file.to_str().unwrap()],
    );

    let store = consilience::Store::open(store).unwrap();
    let patterns = store.space("default").unwrap().snapshot().unwrap();
    let anonymous = patterns.values().map(|pattern| {
        let mut pattern = json!(pattern);
        pattern["sources"].take();
        pattern
    });
    anonymous.collect()
}

#[test]
fn the_sample_and_its_variants_give_the_patterns_of_its_json_twin() {
    let expected = load(TWIN);
    assert_eq!(expected.len(), 8);

    let (header, rows) = CSV.split_once('\n').unwrap();
    let german = CSV
        .replace(';', "|")
        .replace(',', ";")
        .replace(['.', '|'], ",");
    for variant in [
        CSV.to_owned(),
        CSV.replace(',', ", "),
        format!("\u{feff}sep=;\n{german}").replace('\n', "\r\n"),
        format!(
            "[Draft] Habits, by pattern\n,,\n\n{}",
            CSV.replace('\n', "\n\n,,,\n")
        ),
        format!("{}\n{rows}", header.to_uppercase().replace('_', " ")).replace('\n', "\r"),
        CSV.replace(",0.75,", ",75 %,").repeat(2),
    ] {
        assert_eq!(load(&variant), expected, "{variant}");
    }
    let tabs = format!("\u{feff}{}", CSV.replace(',', "\t"));
    let utf_16: Vec<u8> = tabs.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(load(utf_16), expected);
    assert_eq!(load(tabs.repeat(2)), expected);
}

#[test]
fn rows_with_the_same_pattern_add_up_and_texts_stay_text() {
    let patterns = load(
        r#"pattern,episodes,confidence,text,metadata,embedding,last_consolidated
tea,1,,,,"[1,0]"
007,,,"=1,5 ""a""
 b ",,,1970/01/02
tea,"[2,""a,b""]",0.5,,"{""cups"":2}"
tea,3,0.9
tea,"4, 5"
"#,
    );
    assert_eq!(patterns[0]["id"], "007");
    assert_eq!(patterns[0]["text"], "=1,5 \"a\"\n b ");
    assert_eq!(patterns[0]["last_observed"], 86_400_000);
    let tea = &patterns[1];
    assert_eq!(tea["episodes"], json!(["1", "2", "3", "4", "5", "a,b"]));
    assert_eq!(tea["confidence"]["max"], 0.9);
    assert_eq!(tea["metadata"], json(r#"{"cups":2}"#));
    assert_eq!(tea["embedding"], json!([1.0, 0.0]));
}

#[test]
fn a_doubtful_cell_is_named_and_nothing_is_loaded() {
    let folder = tempfile::tempdir().unwrap();
    let [store, file] = &["store", "file"].map(|name| folder.path().join(name));
    let refusal = |content: &[u8]| {
        fs::write(file, content).unwrap();
        fails(
            store,
            14,
            &["load", "--as-observations", file.to_str().unwrap()],
        )
    };

    for (column, cell, cause) in [
        ("last_consolidated", "01/02/2026", "ambiguous"),
        ("last_consolidated", "46327", "ambiguous"),
        ("last_consolidated", "1,76E+12", "ambiguous"),
        ("last_consolidated", "2026-11-02 08:00", "time zone"),
        ("confidence", "1,234", "from 0 to 1"),
        ("strength", "NaN", "from 0 to 1"),
        ("embedding", "0,5,1", "ambiguous"),
        ("embedding", "[0,5, 1]", "ambiguous"),
        ("episodes", "1,234", "ambiguous"),
        ("episodes", "1,234,567", "ambiguous"),
        ("episodes", "1.23457E+15", "rounded"),
        ("episodes", "#REF!", "formula"),
        ("last_consolidated", "2026110208", "ambiguous"),
        ("episodes", "['a'", "JSON array"),
        ("episodes", "17.0", r#"write ["17.0"]"#),
        ("episodes", "a, NULL", "missing value"),
        ("space", "None", "from JSON"),
        ("metadata", "paid", "JSON object"),
        ("label", "\"open\r\nc;d;e", "quote"),
        ("label", "\"Hi\" she said", "quote"),
    ] {
        let table = format!("Title\r\npattern;text;{column}\r\na;\"two\nlines\"\r\n\r\nb;t;{cell}");
        let said = refusal(table.as_bytes());
        assert!(
            said.contains(&format!("row 5, column {column}: ")) && said.contains(cause),
            "{said}"
        );
    }
    for (table, cause) in [
        (
            &b"pattern,text\na,b\nc,Gr\xfcn"[..],
            "row 3, column text: not valid UTF-8",
        ),
        (
            b"pattern,text,confidence\na,b,0,8",
            "more cells than the header",
        ),
        (b"pattern,text\na,b\n,c", "row 3, column pattern"),
        (b"pattern,episodes\na,b", "row 2, column confidence"),
        (b"pattern,text,Text\na,b,c", "two columns are named text"),
        (b"pattern,text\na,b\n\nc\x07,d", "line 4: pattern id"),
        (b"pattern, text\na, \"b\"", "space before the opening quote"),
        (
            b"pattern,text\na,b\ntext,pattern\nc,d",
            "row 3: a second header",
        ),
        (
            b"pattern,text,label\na,b,c\nd,e",
            "row 3, column text: the file seems to be cut",
        ),
        (b"pattern,text\na,b\nc;d\n", "row 3, column text"),
        (b"name,note\na,b", "the columns pattern and text"),
        (b"pattern,text\n17.0,b\n", "row 2, column pattern"),
        (b"a,b\npattern,text\nz,c\n", "row 1 is above the header"),
    ] {
        let said = refusal(table);
        assert!(said.contains(cause), "{said}");
    }
    assert_eq!(run(store, &["ls"]).stdout, [] as [u8; 0]);
}

/// Loads a file that must be refused, and returns the message.
pub fn refusal(content: impl AsRef<[u8]>) -> String {
    let folder = tempfile::tempdir().unwrap();
    let [store, file] = &["store", "file"].map(|name| folder.path().join(name));
    fs::write(file, content).unwrap();
    fails(store, 14, &["load", file.to_str().unwrap()])
}

#[test]
fn tables_and_json_accept_the_same_times() {
    for (time, milliseconds) in [
        ("2026-11-02T09:00:00+01:00", Some(1_793_606_400_000_u64)),
        ("2026-11-02", Some(1_793_577_600_000)),
        ("1793606400.123", Some(1_793_606_400_123)),
        ("1793606400123", Some(1_793_606_400_123)),
        ("993606400", Some(993_606_400_000)),
        ("1793606400000000", None),
        ("20261102080000", None),
        ("202611020800", None),
        ("2026110208", None),
        ("2026-11-02 08:00", None),
    ] {
        let value = serde_json::from_str(time).unwrap_or(json!(time));
        for file in [
            format!("pattern,text,last_consolidated\na,b,{time}\n"),
            json!({ "pattern": "a", "text": "b", "last_consolidated": value }).to_string(),
        ] {
            match milliseconds {
                Some(expected) => assert_eq!(load(&file)[0]["last_observed"], expected, "{file}"),
                None => assert!(refusal(&file).contains(time), "{file}"),
            }
        }
    }
}

#[test]
fn a_file_that_cannot_be_loaded_gets_its_real_cause() {
    let without_mark = "pattern,text\na,b\n".encode_utf16();
    let without_mark: Vec<u8> = without_mark.flat_map(u16::to_le_bytes).collect();
    for (content, cause) in [
        (&b"name,text\na,b\n"[..], "no column is named pattern"),
        (
            b"[\n {\n  \"id\": 1,\n  \"confidence\": NaN\n }\n]",
            "no NaN",
        ),
        (b"PK\x03\x04\x14\0", "save a spreadsheet as CSV"),
        (&without_mark, "UTF-16 with a byte order mark"),
    ] {
        let said = refusal(content);
        assert!(said.contains(cause) && !said.contains("dump"), "{said}");
    }
}
