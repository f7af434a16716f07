//! Input at the limits on its size is stored whole. Larger input is refused, in bounded memory.

use std::fs;
use std::path::Path;
use std::process::Command;

use consilience::Store;
use consilience_memory::sharing::SharedMemories;
use itertools::Itertools;

use crate::{consilience, fails, json, ok};

/// Loads a file with 400 MB of memory, and returns the message if that fails.
fn load(folder: &Path, content: &str) -> Result<(), String> {
    let file = folder.join("input");
    fs::write(&file, content).unwrap();
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -d 400000 && exec "$@""#, "sh"]);
    limited.arg(consilience(folder).get_program());
    limited.args(["load", "--as-observations"]).arg(file);
    limited
        .env("CONSILIENCE_STORE", folder.join("store"))
        .env("HOME", folder);
    let output = limited.output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    output.status.success().then_some(()).ok_or(message)
}

/// Returns a line of JSON with one field of the given size.
fn observation(field: &str, size: usize) -> String {
    let text = |size| format!("\"{}\"", "x".repeat(size));
    let value = match field {
        "embedding" => format!("[{}]", vec!["1"; size].join(",")),
        "episodes" => format!("[{}]", (0..size).map(|n| format!("\"{n:0100}\"")).join(",")),
        "metadata" => format!("{{\"k\":{}}}", text(size - r#"{"k":""}"#.len())),
        _ => text(size),
    };
    let defaults = [
        ("pattern", format!("\"{field}\"")),
        ("text", text(1)),
        ("confidence", "1".into()),
    ];
    let others = defaults.into_iter().filter(|(name, _)| *name != field);
    let mut fields = others
        .chain([(field, value)])
        .map(|(name, value)| format!("\"{name}\":{value}"));
    format!("{{{}}}", fields.join(","))
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn each_field_is_stored_at_its_limit_and_refused_past_it() {
    let folder = tempfile::tempdir().unwrap();
    let limits = [
        ("pattern", 256),
        ("label", 256),
        ("space", 256),
        ("text", 65_536),
        ("metadata", 16_384),
        ("embedding", 4096),
        ("episodes", 65_536),
    ];
    for (field, limit) in limits {
        let message = load(folder.path(), &observation(field, limit + 1)).unwrap_err();
        assert!(message.contains(&limit.to_string()), "{field}: {message}");
        load(folder.path(), &observation(field, limit)).unwrap();
    }

    let [store, backup, copy] = ["store", "backup", "copy"].map(|name| folder.path().join(name));
    let backup = backup.to_str().unwrap();
    ok(&store, &["dump", "--all", "--output", backup]);
    ok(&copy, &["load", "--restore", backup]);
    let pattern = json(&ok(&copy, &["--json", "get", "episodes"]));
    assert_eq!(pattern["episode_count"], 65_536);
}

#[test]
fn rows_and_arrays_that_would_exhaust_memory_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let row = |cells: usize| format!("pattern,text{0}\n\"a,\"\"\",b{0}\n", ",".repeat(cells - 2));
    load(folder.path(), &row(16_384)).unwrap();
    let message = load(folder.path(), &row(16_385)).unwrap_err();
    assert!(
        message.contains("row 1: a row can have at most 16384 cells"),
        "{message}"
    );

    let commas = format!("pattern,text\r\na,b\r\nc{}", ",".repeat(30_000_000));
    let message = load(folder.path(), &commas).unwrap_err();
    assert!(message.contains("row 3: a row can have"), "{message}");

    let items = "0,".repeat(15_000_000);
    let array = format!(r#"{{"pattern":"p","text":"t","metadata":{{"k":[{items}0]}}}}"#);
    let message = load(folder.path(), &array).unwrap_err();
    assert!(message.contains("more than 1048576 items"), "{message}");
}

#[test]
fn a_table_is_loaded_up_to_its_last_row() {
    let folder = tempfile::tempdir().unwrap();
    // Empty rows count, as in a spreadsheet.
    let table = |rows: usize| format!("pattern,text\na,b{}c,d\n", "\n".repeat(rows - 2));
    let message = load(folder.path(), &table(1_048_577)).unwrap_err();
    assert!(message.contains("at most 1048576 rows"), "{message}");
    load(folder.path(), &table(1_048_576)).unwrap();
    ok(&folder.path().join("store"), &["get", "c"]);
}

#[test]
#[ignore = "slow"]
fn an_observation_is_loaded_up_to_its_last_byte() {
    const BYTES_MAX: usize = 128 * 1024 * 1024;
    let folder = tempfile::tempdir().unwrap();
    let start = r#"{"pattern":"p","text":"t""#;
    let padded = |bytes: usize| format!("{start}{}}}", " ".repeat(bytes - start.len() - 1));
    let message = load(folder.path(), &padded(BYTES_MAX + 1)).unwrap_err();
    assert!(message.contains("larger than 128 MiB"), "{message}");
    load(folder.path(), &padded(BYTES_MAX)).unwrap();
}

#[test]
fn a_remote_past_the_limit_is_refused_before_anything_is_uploaded() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["observe", "pattern", "episode"]);
    for number in 1..=9 {
        let remote = folder.path().join(number.to_string());
        fs::create_dir(&remote).unwrap();
        let add = ["remote", "add", "--yes", remote.to_str().unwrap()];
        if number <= 8 {
            ok(&store, &add);
        } else {
            let message = fails(&store, 1, &add);
            assert!(message.contains("at most 8 remotes"), "{message}");
        }
        assert_eq!(fs::read_dir(remote).unwrap().next().is_some(), number <= 8);
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_shared_memory_past_the_limit_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let memories = SharedMemories::new(&store, folder.path());
    let create = |number: usize| memories.create(&format!("team-{number}"), Some("member"));
    for number in 1..=32 {
        create(number).unwrap();
    }
    let message = create(33).err().unwrap().to_string();
    assert!(message.contains("at most 32 shared memories"), "{message}");
    assert_eq!(memories.list().unwrap().len(), 32);
}
