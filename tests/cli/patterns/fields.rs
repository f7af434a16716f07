//! Tests that every option and field of a write command is either stored or named in a message.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::assistants::mcp::client::Client;
use crate::{consilience, fails, json as parse, ok, run};

#[test]
#[ignore = "slow"]
fn all_options_of_observe_are_stored_or_refused() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let options = [
        ("ep-7", r#""ep-7""#),
        ("--text=oat milk", "oat milk"),
        ("--label=drinks", r#""label":"drinks""#),
        ("--embedding=0.625", "[0.625]"),
        ("--confidence=0.375", r#""confidence":0.375"#),
        ("--strength=0.125", r#""strength":0.125"#),
    ];
    for chosen in 0..1 << options.len() {
        let chosen = (0..).zip(options).filter(|(bit, _)| chosen >> bit & 1 == 1);
        let options: Vec<_> = chosen.map(|(_, option)| option).collect();
        let mut args = vec!["observe", "p"];
        args.extend(options.iter().map(|(option, _)| option));
        let output = run(&store, &args);
        if output.status.success() {
            let dump = ok(&store, &["dump"]);
            let missing = options.iter().find(|(_, stored)| !dump.contains(stored));
            assert_eq!(missing, None, "{args:?}: {dump}");
            ok(&store, &["remove", "p"]);
        } else {
            let error = String::from_utf8(output.stderr).unwrap();
            assert!(
                error.contains("required arguments were not provided"),
                "{args:?}: {error}"
            );
        }
    }
}

/// Builds a value that matches a schema. Each string is the name of its field, and each object has
/// an extra field that no tool knows.
fn example(name: &str, schema: &Value) -> Value {
    match schema["type"].as_str().unwrap() {
        "array" => json!([example(name, &schema["items"])]),
        "object" => {
            let fields = schema["properties"].as_object().unwrap().iter();
            let fields = fields.map(|(name, schema)| (name.clone(), example(name, schema)));
            fields.chain([("strength".into(), json!(0.5))]).collect()
        }
        _ => json!(name),
    }
}

#[test]
fn all_tool_arguments_are_stored_or_reported() {
    let folder = tempfile::tempdir().unwrap();
    let mut client = Client::start(consilience(&folder.path().join("store")).arg("mcp"));
    let tools = client.ask("tools/list", &json!({}))["tools"].take();
    for name in ["create_entities", "create_relations", "add_observations"] {
        let tool = tools
            .as_array()
            .unwrap()
            .iter()
            .find(|tool| tool["name"] == name)
            .unwrap();
        let mut arguments = example(name, &tool["inputSchema"]);
        arguments["memory"] = json!("personal");
        if name == "add_observations" {
            arguments["observations"][0]["entityName"] = json!("name");
            arguments["observations"][0]["replaces"] = json!(["observations"]);
        }
        let answer = client.call(name, &arguments);
        assert!(
            answer["content"][1]["text"]
                .as_str()
                .unwrap()
                .ends_with(": strength"),
            "{answer}"
        );
    }
    let graph = client.data("read_graph", &json!({}));
    let entity =
        json!({ "name": "name", "entityType": "entityType", "observations": ["contents"] });
    let relation = json!({ "from": "from", "to": "to", "relationType": "relationType" });
    assert_eq!(
        graph,
        json!({ "entities": [entity], "relations": [relation] })
    );
}

#[test]
fn unknown_fields_of_an_imported_memory_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("memory.jsonl");
    let entity = json!({ "type": "entity", "name": "Anna", "entityType": "person", "observations": [], "age": 30 });
    fs::write(&file, entity.to_string()).unwrap();
    let output = run(
        &folder.path().join("store"),
        &["mcp", "--import", file.to_str().unwrap()],
    );
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.success() && errors.trim().ends_with(": age"),
        "{errors}"
    );
}

#[test]
fn write_commands_print_the_path_of_the_default_store() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("consilience");
    fs::create_dir(&store).unwrap();
    let errors = |named: Option<&Path>, args: &[&str]| {
        let mut command = consilience(&store);
        command
            .env_remove("CONSILIENCE_STORE")
            .env("XDG_DATA_HOME", folder.path())
            .args(args);
        named.map(|store| command.arg("--store").arg(store));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let written = errors(None, &["observe", "tea", "ep-1"]);
    assert_eq!(
        written,
        format!("consilience: using the store {}\n", store.display())
    );
    assert_eq!(errors(None, &["get", "tea"]), "");
    assert_eq!(errors(Some(&store), &["cite", "tea", "ep-2"]), "");
    assert_eq!(
        parse(&ok(&store, &["get", "tea", "--json"]))["episode_count"],
        2
    );
}

#[test]
fn invalid_metadata_is_reported_and_the_rest_is_loaded() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let file = directory.path().join("rows.jsonl");
    let too_deep = format!(r#"{{"a":{}{}}}"#, "[".repeat(200), "]".repeat(200));
    let invalid = [
        r#""from an exporter""#,
        "[1]",
        "7",
        r#"{"a":1e999}"#,
        r#"{"a":"\ud800"}"#,
        r#"{},"Metadata":{}"#,
        &too_deep,
    ];
    let invalid = invalid.map(|metadata| (metadata, true));
    let valid = [("null", false), (r#"{"user":"ada"}"#, false)];
    for (number, (metadata, is_ignored)) in invalid.into_iter().chain(valid).enumerate() {
        let line = format!(r#"{{"pattern":"tea","metadata":{metadata},"text":"cup {number}"}}"#);
        fs::write(&file, line).unwrap();
        let output = run(
            &store,
            &["load", "--as-observations", file.to_str().unwrap()],
        );
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{errors}");
        assert_eq!(
            errors.contains("unknown fields: metadata"),
            is_ignored,
            "{number}: {errors}"
        );

        let pattern = parse(&ok(&store, &["get", "tea", "--json"]));
        assert_eq!(pattern["text"], format!("cup {number}"));
        assert_eq!(
            pattern["metadata"],
            if is_ignored {
                Value::Null
            } else {
                parse(metadata)
            }
        );
    }
}

#[test]
fn a_value_above_its_limit_fails_the_load_and_names_its_line() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let file = directory.path().join("rows.jsonl");
    let load = ["load", "--as-observations", file.to_str().unwrap()];
    let object = |bytes: usize| json!({ "a": "x".repeat(bytes - r#"{"a":""}"#.len()) });
    let first = json!({ "pattern": "tea", "text": "Green", "metadata": object(16 * 1024) });

    for (field, value) in [
        ("metadata", object(16 * 1024 + 1)),
        ("Metadata", object(16 * 1024 + 1)),
        ("text", json!("x".repeat(64 * 1024 + 1))),
        ("label", json!("x".repeat(257))),
        ("episodes", json!(["x".repeat(257)])),
        ("embedding", json!(vec![1; 4097])),
    ] {
        let mut second = json!({ "pattern": "milk", "text": "Oat" });
        second[field] = value;
        fs::write(&file, format!("{first}\n{second}")).unwrap();
        let error = fails(&store, 14, &load);
        assert!(error.contains("line 2: "), "{field}: {error}");
        assert!(!run(&store, &["get", "tea"]).status.success(), "{field}");
    }

    fs::write(&file, first.to_string()).unwrap();
    ok(&store, &load);
    let stored = parse(&ok(&store, &["get", "tea", "--json"]));
    assert_eq!(stored["metadata"], first["metadata"]);
}
