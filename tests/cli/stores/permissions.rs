//! Tests for what other users can read of a store in a directory that the user has created.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::monitoring::ANY_PORT;
use crate::{SERVE, Served, command_of, ok};

const OTHERS: u32 = 0o007;
const GROUP_AND_OTHERS: u32 = 0o077;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn empty_directory(mode: u32) -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    fs::create_dir(&store).unwrap();
    set_mode(&store, mode);
    (folder, store)
}

fn without_umask(store: &Path) -> Command {
    let mut command = command_of(Path::new("sh"), store);
    command.args(["-c", "umask 0; exec \"$0\" \"$@\""]);
    command.arg(env!("CARGO_BIN_EXE_consilience"));
    command
}

/// The files and subdirectories of the store. Links have no permissions of their own.
fn entries(store: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(store)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths.filter(|path| !path.is_symlink()).collect()
}

#[track_caller]
fn assert_denies(store: &Path, bits: u32) {
    let mut exposed = entries(store);
    exposed.retain(|path| mode(path) & bits != 0);
    assert!(exposed.is_empty(), "{exposed:?}");
}

#[test]
fn everything_in_a_store_is_private_whatever_the_umask() {
    let (folder, store) = empty_directory(0o755);
    fs::create_dir(folder.path().join("remote")).unwrap();
    fs::write(folder.path().join("notes.md"), "- Likes green tea\n").unwrap();
    for line in [
        "remember diabetes",
        "search diabetes",
        "mcp --import notes.md",
        "share shop --address /ip4/127.0.0.1/tcp/1",
        "exchange remote",
        "remote add remote --yes",
        "compact",
    ] {
        let mut command = without_umask(&store);
        let output = command
            .args(line.split(' '))
            .current_dir(&folder)
            .output()
            .unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        assert_denies(&store, GROUP_AND_OTHERS);
    }

    Served::run(
        without_umask(&store).args(SERVE).args(ANY_PORT),
        Stdio::null(),
    )
    .kill();
    assert_denies(&store, GROUP_AND_OTHERS);
    assert_eq!(mode(&store), 0o755);
}

#[test]
fn a_group_that_can_write_the_directory_keeps_the_log_but_gets_no_key() {
    let (_folder, store) = empty_directory(0o775);
    Served::run(without_umask(&store).args(SERVE), Stdio::null()).kill();

    assert_denies(&store, OTHERS);
    let modes = ["log", "FORMAT", "cluster.key"].map(|name| mode(&store.join(name)));
    assert_eq!(modes, [0o770, 0o660, 0o600]);
}

#[test]
fn opening_an_exposed_store_restricts_its_entries_and_nothing_else() {
    for (directory_mode, denied) in [(0o755, GROUP_AND_OTHERS), (0o775, OTHERS)] {
        let (folder, store) = empty_directory(directory_mode);
        ok(&store, &["remember", "Has diabetes"]);
        for path in entries(&store) {
            set_mode(&path, if path.is_dir() { 0o775 } else { 0o664 });
        }
        let outside = folder.path().join("outside");
        fs::write(&outside, "").unwrap();
        set_mode(&outside, 0o644);
        symlink(&outside, store.join("link")).unwrap();

        assert!(ok(&store, &["search", "diabetes"]).contains("Has diabetes"));
        assert_denies(&store, denied);
        assert_eq!(mode(&store.join("log")), 0o775 & !denied);
        assert_eq!([mode(&store), mode(&outside)], [directory_mode, 0o644]);
    }
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow, but part of .ci/run"]
fn an_empty_directory_that_cannot_be_written_is_named_as_the_cause() {
    let (_folder, store) = empty_directory(0o555);
    let _mount = crate::mount::Mount::read_only(&store);
    let output = crate::run(&store, &["cite", "tea", "ep-1"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        said.contains("cannot create a store") && said.contains("Read-only"),
        "{said}"
    );
}
