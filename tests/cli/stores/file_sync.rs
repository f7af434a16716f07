//! A store inside a directory that a file sync tool keeps in sync.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{Served, ok, run};

const LOG: &str = "log/00000000000000000000.log";
const CONFLICTED: &str = "log/00000000000000000000 (laptop's conflicted copy 2026-03-01).log";

fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(from)
            .arg(to)
            .status()
            .unwrap()
            .success()
    );
}

fn warnings(store: &Path) -> String {
    let output = run(store, &["ls"]);
    assert!(output.status.success());
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn a_conflicted_copy_is_reported_and_its_writes_can_be_recovered() {
    let directory = tempfile::tempdir().unwrap();
    let [desk, laptop, recovery] =
        ["desk", "laptop", "recovery"].map(|name| directory.path().join(name));
    ok(
        &desk,
        &["observe", "tea", "e1", "--text", "likes green tea"],
    );
    copy(&desk, &laptop);
    ok(
        &desk,
        &["observe", "piano", "e2", "--text", "plays the piano"],
    );
    ok(
        &laptop,
        &["observe", "chess", "e3", "--text", "plays chess on Sundays"],
    );
    fs::copy(laptop.join(LOG), desk.join(CONFLICTED)).unwrap();

    // Replaces the log file that the conflicted copy belongs to with a later one.
    ok(&desk, &["compact"]);

    let served = Served::start(&desk, &[]);
    let through_server = warnings(&desk);
    served.kill();
    for warning in [through_server, warnings(&desk)] {
        for expected in [CONFLICTED, "consilience dump --all", "consilience exchange"] {
            assert!(warning.contains(expected), "{warning}");
        }
    }

    // The steps that the warning gives.
    copy(&desk, &recovery);
    fs::remove_file(recovery.join("log/next")).unwrap();
    for entry in fs::read_dir(recovery.join("log")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension() == Some("log".as_ref()) && !path.ends_with(CONFLICTED) {
            fs::remove_file(path).unwrap();
        }
    }
    fs::rename(recovery.join(CONFLICTED), recovery.join(LOG)).unwrap();
    let dump = directory.path().join("recovered.jsonl");
    ok(&recovery, &["dump", "--all", "-o", dump.to_str().unwrap()]);
    ok(&desk, &["load", dump.to_str().unwrap()]);
    fs::remove_file(desk.join(CONFLICTED)).unwrap();

    assert!(ok(&desk, &["get", "piano"]).contains("plays the piano"));
    assert!(ok(&desk, &["get", "chess"]).contains("plays chess on Sundays"));
    assert_eq!(warnings(&desk), "");
    ok(&desk, &["verify"]);
}
