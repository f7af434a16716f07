//! Runs the command without `/proc`, so that it takes the code paths that it takes on macOS.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::{SERVE, Served, signal, until};

/// Runs the command in a mount namespace in which `/proc` is empty.
fn without_proc(store: &Path, arguments: &[&str]) -> Command {
    let script = r#"mount -t tmpfs none /proc && exec "$@""#;
    let mut command = Command::new("unshare");
    command
        .args([
            "--mount",
            "sh",
            "-c",
            script,
            "sh",
            env!("CARGO_BIN_EXE_consilience"),
        ])
        .args(arguments)
        .env("CONSILIENCE_STORE", store)
        .stdin(Stdio::null());
    command
}

#[test]
#[ignore = "needs root"]
fn processes_share_a_store_with_a_long_path() {
    crate::assert_can_unshare();
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("long".repeat(30));
    let run = |arguments: &[&str]| without_proc(&store, arguments).output();

    let served = Served::run(&mut without_proc(&store, &SERVE), Stdio::null());
    let cited = run(&["cite", "p", "through-the-server"]).unwrap();
    assert!(cited.status.success(), "{cited:?}");
    until("the server has recorded its process id", || {
        fs::read_to_string(store.join("LOCK")).unwrap() == served.process.id().to_string()
    });

    signal(&served.process, "-TERM");
    until("the socket is removed", || {
        !store.join("control.sock").exists()
    });
    let pattern = run(&["get", "p"]).unwrap();
    assert!(
        String::from_utf8_lossy(&pattern.stdout).contains("through-the-server"),
        "{pattern:?}"
    );
}
