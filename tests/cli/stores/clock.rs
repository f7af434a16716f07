//! A clock that is far ahead for a moment deletes nothing.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::shim::library;
use crate::{SERVE, Served, consilience, ok, until};

fn a_year_ahead(store: &Path) -> Command {
    let offset = store.with_extension("offset");
    fs::write(&offset, (365 * 24 * 3600).to_string()).unwrap();
    let mut command = consilience(store);
    command
        .env("LD_PRELOAD", library())
        .env("SHIM_CLOCK", offset);
    command
}

#[test]
fn the_trash_survives_a_clock_that_is_a_year_ahead() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(
        &store,
        &["remember", "--about", "Anna", "Is allergic to penicillin"],
    );
    ok(&store, &["remove", "--about", "Anna", "--yes"]);
    ok(&store, &["observe", "safe", "--text", "4711"]);

    let served = Served::run(a_year_ahead(&store).args(SERVE), Stdio::null());
    until("a sweep has begun", || store.join("clock").exists());
    // This waits for the sweep, and runs another one.
    let erased = a_year_ahead(&store)
        .args(["erase", "safe"])
        .output()
        .unwrap();
    assert!(erased.status.success(), "{erased:?}");
    served.kill();

    ok(&store, &["removed", "Anna", "--bring-back", "--yes"]);
    assert!(ok(&store, &["ls"]).contains("penicillin"));
}

#[test]
fn compact_names_the_date_before_it_empties_the_trash() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "--about", "Anna", "Rows"]);
    ok(&store, &["remove", "--about", "Anna", "--yes"]);

    let warns = |mut command: Command| {
        let output = command.arg("compact").output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("have expired")
    };
    assert!(!warns(consilience(&store)));
    assert!(warns(a_year_ahead(&store)));
    assert!(!warns(a_year_ahead(&store)));
}

#[test]
fn a_restore_skips_an_erased_tenant_after_its_request_has_expired() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let backup = folder.path().join("backup.jsonl");
    let backup = backup.to_str().unwrap();
    for space in ["erased", "kept"] {
        ok(&store, &["--space", space, "cite", "tea", "ep-1"]);
    }
    ok(&store, &["dump", "--all", "--output", backup]);
    ok(&store, &["--space", "erased", "erase", "--all", "--yes"]);
    ok(&store, &["--space", "kept", "remove", "tea"]);

    let mut restore = a_year_ahead(&store);
    let restored = restore
        .args(["load", "--restore", backup])
        .output()
        .unwrap();
    let messages = String::from_utf8(restored.stderr).unwrap();
    assert!(
        messages.contains("skipped the space \"erased\""),
        "{messages}"
    );
    assert_eq!(ok(&store, &["--space", "erased", "--json", "ls"]), "");
    ok(&store, &["--space", "kept", "get", "tea"]);
}
