//! Loads one corpus of ordinary tables with this version and an earlier one, and lists each
//! difference with its reason.

use std::fs;

use serde_json::{Value, json};

use super::{NEWER, Node, OLDER, both_versions, earlier_commit};

const GUID: &str = "{3F2504E0-4F89-11D3-9A0C-0305E82C3301}";

/// The versions that load a table differently, and why this one does not follow them.
type Difference = (&'static [&'static str], &'static str);

const SAME: Difference = (&[], "");
const SPLIT_LIST: Difference = (&[OLDER], "it took the pieces of a list for ids");
const LOST_BRACES: Difference = (
    &[NEWER],
    "it dropped braces, which gave one episode two ids",
);
const PRINTED: Difference = (&[OLDER, NEWER], "they stored a printed object as ids");

/// A table with these cells of episodes.
fn citing(cells: &[&str]) -> String {
    let row = |(row, cell): (usize, &&str)| format!("p{row},\"{}\",0.5", cell.replace('"', "\"\""));
    let rows: Vec<_> = cells.iter().enumerate().map(row).collect();
    format!("pattern,episodes,confidence\n{}\n", rows.join("\n"))
}

/// Each table, with its difference. A version that refuses a table has none.
fn corpus() -> Vec<(String, Difference)> {
    let lower = &GUID.to_lowercase();
    let aliased = (&[OLDER][..], "it ignored the column source_episodes");
    let null = (&[OLDER, NEWER][..], "they stored a missing value as a text");
    vec![
        (
            "pattern,text\ntea,Likes tea\nrain,\"Walks, often\"\n".into(),
            SAME,
        ),
        (
            "Pattern;Episodes;Confidence\r\ntea;a, b;0,8\r\n".into(),
            SAME,
        ),
        (
            "pattern\tlabel\ttext\tembedding\ntea\tTea\tgreen\t0.5 1\n".into(),
            SAME,
        ),
        ("pattern,text,note\n412.0,\\N,ignored\n".into(), SAME),
        ("pattern\ttext\ntea\t\\N\n".into(), SAME),
        (
            "pattern\tepisodes\tconfidence\ttext\ntea\te\t1\t\\N\n".into(),
            null,
        ),
        ("id,source_episodes,text\n7,a,tea\n".into(), SAME),
        (
            "pattern,source_episodes,text\ntea,a,green\n".into(),
            aliased,
        ),
        ("pattern,source_episodes,text\ntea,[a,green\n".into(), SAME),
        (
            "pattern,source_episodes,text\ntea,\"1,000\",green\n".into(),
            SAME,
        ),
        (citing(&["a", "a; b", "a, b", "a\nb", r#"["a", 7]"#]), SAME),
        (
            citing(&["412", "412.0", "nan", "(draft)", "urn:x:1", "f(x)"]),
            SAME,
        ),
        (citing(&["{{name}}"]), SAME),
        (
            citing(&[
                "np.mean(x); np.sum(x)",
                "Decimal('1E+3')",
                "array(['#N/A'])",
            ]),
            SAME,
        ),
        (citing(&[GUID]), LOST_BRACES),
        (citing(&[GUID, &format!("{GUID}; {{b}}")]), LOST_BRACES),
        (citing(&[lower, &format!("{lower}, {{b}}")]), LOST_BRACES),
        (citing(&[lower]), SPLIT_LIST),
        (citing(&[GUID, "{a,b}"]), SPLIT_LIST),
        (
            citing(&["{a}", "{}", "{'a', 'b'}", "('a', 'b')"]),
            SPLIT_LIST,
        ),
        (citing(&["['a', 'b']", "[1 2]"]), SAME),
        (
            citing(&["<IntegerArray>\n[1, 2]\nLength: 2, dtype: Int64"]),
            PRINTED,
        ),
        (
            citing(&["<IntegerArray>\n[1, <NA>]\nLength: 2, dtype: Int64"]),
            SAME,
        ),
        (
            citing(&["{UUID('0f8fad5b-d9cb-469f-a165-70867728950e')}"]),
            PRINTED,
        ),
    ]
}

/// Returns what a version stores for a table, or `None` if it refuses the table.
fn load(node: &Node, table: &str) -> Option<Vec<Value>> {
    let file = node.store.with_extension("csv");
    fs::write(&file, table).unwrap();
    let output = node.run(&format!("load --as-observations {}", file.display()));
    let patterns = output.status.success().then(|| {
        let store = consilience::Store::open(&node.store).unwrap();
        let patterns = store.space("default").unwrap().snapshot().unwrap();
        let content = |pattern: &std::sync::Arc<consilience::Pattern>| {
            let description = json!([pattern.label, pattern.text, pattern.embedding]);
            json!([
                pattern.id,
                pattern.episodes,
                pattern.confidence,
                description
            ])
        };
        patterns.values().map(content).collect()
    });
    fs::remove_dir_all(&node.store).unwrap();
    patterns
}

#[test]
#[ignore = "needs an earlier version"]
fn tables_load_as_in_the_earlier_version_except_for_the_listed_reasons() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = &both_versions(&folder.path().join("store"));
    let version = earlier_commit();

    for (table, (versions, reason)) in corpus() {
        let now = load(current, &table).unwrap_or_else(|| panic!("refused: {table}"));
        let Some(before) = load(earlier, &table) else {
            continue;
        };
        let is_listed = versions.contains(&version);
        assert_eq!(
            now != before,
            is_listed,
            "{table}\n{before:?}\n{now:?}\n{reason}"
        );
    }
}
