//! Tests for importing existing data: files from other memory servers, and notes.

mod earlier_versions;
mod following;
mod introductions;
mod machine;
mod names;
mod projects;
mod remotes;
mod retraction;
mod revisions;
mod rewording;
mod secrets;
mod skipped;

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::{fails, json as parse, ok, run};

/// Imports a file or directory. Returns the exit code, the messages, and all facts in the store
/// afterwards.
fn import(store: &Path, path: &Path) -> (i32, String, Vec<Value>) {
    let output = run(store, &["mcp", "--import", path.to_str().unwrap()]);
    let exported = store.with_extension("exported");
    ok(store, &["mcp", "--export", exported.to_str().unwrap()]);
    let memories = fs::read_to_string(&exported)
        .unwrap()
        .lines()
        .map(parse)
        .collect();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stderr).unwrap(),
        memories,
    )
}

/// Imports a file with this content into a new store.
fn import_file(name: &str, content: impl AsRef<[u8]>) -> (i32, String, Vec<Value>) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join(name);
    fs::write(&file, content).unwrap();
    import(&folder.path().join("store"), &file)
}

fn entity(name: &str, kind: &str, observations: &[&str]) -> Value {
    json!({ "type": "entity", "name": name, "entityType": kind, "observations": observations })
}

fn anna_and_ben() -> [Value; 3] {
    let knows = json!({ "type": "relation", "from": "Anna", "to": "Ben", "relationType": "knows" });
    [
        entity("Anna", "person", &["Likes tea"]),
        entity("Ben", "person", &["Is tall"]),
        knows,
    ]
}

#[test]
fn files_of_similar_servers_are_read() {
    let lines = [
        json!({ "name": "Anna", "entity_type": "person", "facts": "Likes tea" }),
        json!({ "_type": "entity", "name": "Ben", "type": "person", "contents": [{ "text": "Is tall" }] }),
        json!({ "source": "Anna", "target": "Ben", "relation_type": "knows" }),
    ];
    let content = lines.map(|line| line.to_string()).join("\r\n");
    assert_eq!(
        import_file("memory.json", content),
        (0, String::new(), anna_and_ben().into())
    );
}

#[test]
fn a_saved_tool_result_is_imported() {
    let [anna, ben, knows] = anna_and_ben();
    let graph = json!({ "entities": [anna, ben], "relations": [knows] });
    let text = json!([{ "type": "text", "text": format!("{graph:#}") }]);
    let answers = [
        graph.clone(),
        json!({ "content": text, "structuredContent": graph }),
        json!({ "jsonrpc": "2.0", "id": 1, "result": { "content": text } }),
        json!(anna_and_ben()),
    ];
    for answer in answers {
        let answer = format!("{answer:#}");
        assert_eq!(
            import_file("graph.json", &answer),
            (0, String::new(), anna_and_ben().into())
        );
    }
}

#[test]
fn all_encodings_of_windows_programs_are_read() {
    let text = format!("\u{feff}{}", entity("Zoë", "person", &["Lives in 東京"]));
    let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [text.as_bytes(), &utf_16] {
        let (code, said, memories) = import_file("memory.jsonl", content);
        assert_eq!((code, &*said), (0, ""));
        assert_eq!(memories, [entity("Zoë", "person", &["Lives in 東京"])]);
    }
}

#[test]
fn files_that_are_too_large_or_in_other_encodings_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let note = folder.path().join("note.md");
    let import = ["mcp", "--import", note.to_str().unwrap()];
    fs::write(&note, b"Likes caf\xe9s").unwrap();
    assert!(fails(&store, 3, &import).contains("note.md: not valid UTF-8"));
    fs::File::create(&note)
        .unwrap()
        .set_len(64_000_001)
        .unwrap();
    assert!(
        fails(&store, 3, &import).contains("note.md: too large: an import is limited to 64.0 MB")
    );
    // In a JSON Lines file, only the invalid line is skipped.
    let lines = [
        &b"{\"name\":\"Caf\xe9\"}\n"[..],
        anna_and_ben()[0].to_string().as_bytes(),
    ]
    .concat();
    let (code, said, memories) = import_file("memory.jsonl", lines);
    assert!(code == 1 && said.contains("line 1 skipped"), "{said}");
    assert_eq!(memories, [anna_and_ben()[0].clone()]);
}

#[test]
fn unreadable_parts_are_reported_and_the_rest_is_imported() {
    let [anna, ben, knows] = anna_and_ben();
    let long = "x".repeat(65_537);
    let lines = [
        anna.to_string(),
        json!({ "type": "entity", "entityType": "person", "observations": [] }).to_string(),
        json!({ "type": "relation", "from": "Anna", "relationType": "knows" }).to_string(),
        json!({ "from": "Anna", "to": "Ben" }).to_string(),
        r#"{"type":"entity","name":"Ca"#.into(),
        "<<<<<<< HEAD".into(),
        json!({ "name": "Ben", "type": "person", "observations": [long, "Is tall", {}] })
            .to_string(),
        json!({ "name": "x".repeat(257), "type": "person" }).to_string(),
        knows.to_string(),
    ];
    let (code, said, memories) = import_file("memory.jsonl", lines.join("\n"));
    assert_eq!((code, memories), (1, vec![anna, ben, knows]));
    let said: Vec<&str> = said
        .lines()
        .map(|line| line.split_once("jsonl: ").unwrap().1)
        .collect();
    assert_eq!(
        said,
        [
            "line 2 skipped: missing entity name",
            "line 3 skipped: the relation from \"Anna\" has no target",
            "line 4 skipped: the relation from \"Anna\" to \"Ben\" has no type",
            "lines 5 to 6 skipped: invalid JSON or UTF-8",
            "line 7: fact skipped: missing text",
            "line 7: fact skipped: the text is 65537 bytes long (the maximum is 65536)",
            "line 8 skipped: the entity name is 257 bytes long (the maximum is 256)",
        ]
    );
}

const NOTE: &str = "---
tags: [health]
# a comment
---
Is in *Mill Road*,
near the station.
<!-- # not a heading -->

#

## Visits

- 3 May: a filling <!-- ouch -->
  - took an hour
-
* * *
1. Next one in `June`

```sh
# not a heading either
call dentist
```
<details>
Paid by card.
</details>

### 2024
## `Staff` and *others*
Dr. Wu
";

#[test]
fn headings_of_a_note_are_entities() {
    let (code, said, memories) = import_file("Dentist.md", NOTE.replace('\n', "\r\n"));
    assert_eq!((code, &*said), (0, ""));
    let visits = [
        "3 May: a filling\n- took an hour",
        "Next one in `June`",
        "```sh\n# not a heading either\ncall dentist\n```",
        "Paid by card.",
    ];
    assert_eq!(
        memories,
        [
            entity(
                "Dentist",
                "note",
                &["Is in *Mill Road*,\nnear the station."]
            ),
            entity("Dentist: Visits", "note", &visits),
            entity("Dentist: Staff and others", "note", &["Dr. Wu"]),
        ]
    );
}

#[test]
fn a_folder_of_notes_is_imported_once() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let vault = folder.path().join("vault");
    fs::create_dir_all(vault.join("people")).unwrap();
    fs::create_dir_all(vault.join(".trash")).unwrap();
    let write = |name: &str, text: &str| fs::write(vault.join(name), text).unwrap();
    write("logo.png", "\u{0}");
    fails(&store, 3, &["mcp", "--import", vault.to_str().unwrap()]);
    write(
        "CLAUDE.md",
        "# Shop\nSells tea.\n## Commands\n- `make test`",
    );
    write("people/Anna.md", "Likes tea");
    write("people/Empty.md", "");
    write(".trash/Old.md", "Gone");

    let preview = [
        "mcp",
        "--import",
        vault.to_str().unwrap(),
        "--dry-run",
        "--json",
    ];
    let shown: Vec<Value> = ok(&store, &preview).lines().map(parse).collect();
    assert_eq!(shown.len(), 6, "{shown:?}");
    assert_eq!(shown[1], json!({ "about": "Shop", "text": "Sells tea." }));
    assert!(!store.exists());

    let (code, said, memories) = import(&store, &vault);
    assert_eq!((code, &*said), (0, ""));
    let shop = entity("Shop", "note", &["Sells tea."]);
    let commands = entity("Shop: Commands", "note", &["`make test`"]);
    assert_eq!(
        memories,
        [shop, commands, entity("Anna", "note", &["Likes tea"])]
    );
    let root = ok(&store, &["root"]);
    // A name may be spelled differently.
    write("people/Anna.md", "# ANNA\nLikes tea");
    import(&store, &vault);
    assert_eq!(ok(&store, &["root"]), root);
    write("people/Anna.md", "Likes tea");
    ok(&store, &["remove", "--about", "Anna", "--yes"]);
    let (_, said, memories) = import(&store, &vault);
    assert!(
        said.contains("skipped deleted fact: Anna: Likes tea"),
        "{said}"
    );
    assert_eq!(memories.len(), 2);
}

#[test]
fn a_file_of_the_official_server_can_have_any_name() {
    let lines = anna_and_ben().map(|record| record.to_string()).join("\n");
    for name in ["memory.txt", "memory.MD", "memory.markdown", "memory"] {
        let imported = import_file(name, format!("\u{feff}\n{lines}\n"));
        assert_eq!(
            imported,
            (0, String::new(), anna_and_ben().into()),
            "{name}"
        );
    }
    for damaged in [r#"{"type":"entity","name":"Ca"#, "<<<<<<< HEAD"] {
        let (code, said, memories) = import_file("memory.txt", format!("{damaged}\n{lines}"));
        assert!(code == 1 && said.contains("line 1 skipped"), "{said}");
        assert_eq!(memories, anna_and_ben());
    }
}

#[test]
fn a_note_that_quotes_records_stays_a_note() {
    let lines = anna_and_ben().map(|record| record.to_string()).join("\n");
    let notes = [
        format!("```\n{lines}\n```"),
        "{braces} are fine".into(),
        "[1] A source".into(),
    ];
    for note in notes {
        let expected = vec![entity("Format", "note", &[&note])];
        assert_eq!(
            import_file("Format.md", &note),
            (0, String::new(), expected)
        );
    }
}

#[test]
fn extra_fields_do_not_change_a_record_of_the_official_server() {
    let extra = json!({
        "Name": "other", "_name": "other", "From": "other", "EntityType": "other",
        "RelationType": "other", "result": { "ok": true }, "structuredContent": {},
        "content": [{ "type": "text" }], "facts": [""], "entities": 2, "relations": ["knows Ben"],
    });
    let mut records = anna_and_ben();
    records[2]["name"] = json!("friendship");
    for record in &mut records {
        record
            .as_object_mut()
            .unwrap()
            .extend(extra.as_object().unwrap().clone());
    }
    let lines = records.map(|record| record.to_string()).join("\n");
    let (code, said, memories) = import_file("memory.jsonl", lines);
    assert_eq!((code, memories), (0, anna_and_ben().into()), "{said}");
    assert!(
        extra
            .as_object()
            .unwrap()
            .keys()
            .all(|key| said.contains(key)),
        "{said}"
    );
}

#[test]
fn facts_and_relations_inside_a_record_are_imported_with_it() {
    let [_, ben, knows] = anna_and_ben();
    let mut anna = entity("Anna", "person", &[]);
    anna["facts"] = json!(["Likes tea"]);
    anna["relations"] = json!([knows]);
    let imported = import_file("memory.jsonl", format!("{anna}\n{ben}"));
    assert_eq!(imported, (0, String::new(), anna_and_ben().into()));
}

#[test]
fn invalid_bytes_in_a_record_of_the_official_server_are_replaced() {
    let line =
        b"{\"type\":\"entity\",\"name\":\"Caf\xe9\",\"entityType\":\"\",\"observations\":[]}";
    for name in ["memory.jsonl", "memory.txt"] {
        let (code, said, memories) = import_file(name, line);
        assert!(
            code == 0 && said.contains("line 1: replaced invalid UTF-8"),
            "{said}"
        );
        assert_eq!(memories, [entity("Caf\u{fffd}", "", &[])]);
    }
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow"]
fn a_dry_run_does_not_hold_its_output_in_memory() {
    // The rows for these 5 MB would take more than 100 MB.
    const LINES: usize = 150_000;
    const LIMIT_MEMORY: &str = r#"ulimit -c 0 -d 100000 && exec "$@""#;

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("log.md");
    let items = (0..LINES).map(|number| format!("- item number {number} of the list"));
    fs::write(&file, items.collect::<Vec<_>>().join("\n")).unwrap();

    let output = std::process::Command::new("bash")
        .args([
            "-c",
            LIMIT_MEMORY,
            "bash",
            env!("CARGO_BIN_EXE_consilience"),
        ])
        .args(["mcp", "--dry-run", "--json", "--import"])
        .arg(&file)
        .env("CONSILIENCE_STORE", folder.path().join("store"))
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let rows = String::from_utf8(output.stdout).unwrap();
    assert_eq!(rows.lines().count(), 1 + LINES);
}
