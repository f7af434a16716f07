//! Upgrades stores that the earlier version has written.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use itertools::Itertools;

use super::{Node, assert_in_sync, both_versions, connect, stop, write_samples};

/// Enough episodes for the index to store a pattern in blocks.
const MANY: usize = 2_000;

/// The exit code for a disk format that a version does not know.
const UNKNOWN_FORMAT: i32 = 12;

impl Node {
    /// Writes `count` texts of 60 KB, of which 140 fill a log file.
    fn load_long_texts(&self, count: usize) {
        let line = |number: usize| {
            let pattern = format!("long-{number}");
            let text = format!("{number:04} ").repeat(12_000);
            serde_json::json!({ "pattern": pattern, "text": text })
        };
        self.load((0..count).map(line));
    }

    /// The log files, oldest first.
    fn log_files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.store.join("log")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths
            .filter(|path| !path.ends_with("next"))
            .sorted()
            .collect()
    }
}

/// The modification time and the hash of every file below `directory`.
fn files(directory: &Path) -> BTreeMap<PathBuf, (SystemTime, blake3::Hash)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            let modified = path.metadata().unwrap().modified().unwrap();
            let hash = blake3::hash(&fs::read(&path).unwrap());
            found.insert(path, (modified, hash));
        }
    }
    found
}

/// Asserts that `earlier` refuses its store, whatever the command, and changes no file.
fn assert_refuses(earlier: &Node) {
    let before = files(&earlier.store);
    for line in [
        "ls",
        "get tea",
        "dump --all",
        "cite tea refused",
        "erase tea",
        "compact",
        "verify",
        "repair",
        "repair --accept-loss",
    ] {
        let output = earlier.run(line);
        let code = output.status.code();
        assert_eq!(code, Some(UNKNOWN_FORMAT), "{line}: {output:?}");
        assert_eq!(files(&earlier.store), before, "{line}");
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn the_earlier_version_refuses_an_upgraded_store_and_leaves_it_untouched() {
    for first_command in ["compact", "--space added cite rain ep-1"] {
        let folder = tempfile::tempdir().unwrap();
        let [current, earlier] = both_versions(&folder.path().join("store"));
        write_samples(&earlier, "a");
        let roots = earlier.roots();

        current.ok(first_command);
        assert_refuses(&earlier);

        assert_eq!(current.format(), 5);
        let mut upgraded = current.roots();
        upgraded.remove("added");
        assert_eq!(upgraded, roots);
        current.ok("verify");
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn the_earlier_version_refuses_a_new_store_and_leaves_it_untouched() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = both_versions(&folder.path().join("store"));
    current.ok("cite tea ep-1");
    assert_refuses(&earlier);
}

#[test]
#[ignore = "needs an earlier version"]
fn a_node_that_is_rolled_back_to_its_copy_recovers_later_changes_from_its_peer() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = both_versions(&folder.path().join("store"));
    let [peer, _] = both_versions(&folder.path().join("peer"));
    write_samples(&earlier, "a");
    let [_peer, served] = connect(&peer, &earlier);
    assert_in_sync(&peer, &earlier);
    stop(served);
    let copy = folder.path().join("before-upgrade");
    let mut cp = Command::new("cp");
    cp.arg("-a").args([&earlier.store, &copy]);
    assert!(cp.status().unwrap().success());

    let served = current.serve();
    write_samples(&current, "b");
    assert_in_sync(&peer, &current);
    stop(served);

    fs::remove_dir_all(&current.store).unwrap();
    fs::rename(copy, &earlier.store).unwrap();
    write_samples(&earlier, "c");
    let _served = earlier.serve();
    assert_in_sync(&peer, &earlier);
    assert_eq!(earlier.patterns("ls"), ["a", "b", "c", "tea"]);
}

#[test]
#[ignore = "needs an earlier version"]
fn an_upgrade_keeps_the_episodes_that_only_the_index_still_has() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = both_versions(&folder.path().join("store"));

    earlier.ok(&format!("cite large {}", (0..MANY).format(" ")));
    let holder = earlier.serve();
    for line in [
        "verify",
        "cite large marigold",
        "retract large 7",
        "cite large last",
    ] {
        earlier.ok(line);
    }
    let root = earlier.ok("--json root");
    stop(holder);

    for entry in fs::read_dir(earlier.store.join("log")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(8).position(|word| word == b"marigold") {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
    assert!(!current.run("verify").status.success());
    current.ok("repair");
    assert!(current.ok("--json get large").contains("marigold"));
    assert_eq!(current.ok("--json root"), root);
}

#[test]
#[ignore = "needs an earlier version"]
fn a_log_file_that_was_lost_before_or_after_an_upgrade_is_reported() {
    for is_lost_before in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let [current, earlier] = both_versions(&folder.path().join("store"));
        // No text of the first file is still needed, only this episode.
        earlier.ok("cite kept ep-1");
        earlier.load_long_texts(150);
        let ids = (0..150).map(|number| format!("long-{number}"));
        earlier.ok(&format!("remove {}", ids.format(" ")));
        earlier.ok("verify");

        if !is_lost_before {
            current.ok("get kept");
        }
        fs::remove_file(&earlier.log_files()[0]).unwrap();
        if is_lost_before {
            assert!(!current.run("verify").status.success());
        }
        fs::remove_dir_all(current.store.join("index")).unwrap();
        let verdict = String::from_utf8(current.run("verify").stderr).unwrap();
        assert!(verdict.contains("a log file is missing"), "{verdict}");
    }
}
