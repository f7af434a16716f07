//! Opens the stores that earlier versions have written. `migrations/write-sample` describes them.

mod upgrade;

use std::fmt::Write;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;
use tempfile::TempDir;

use crate::contains::assert_contains;
use crate::json;
use crate::shim::library;
use crate::web_ui::editing::is_on_disk;

/// All samples, oldest first. Each has every kind of data that the one before it has.
const SAMPLES: &[&str] = &[
    "v3/7f22dcd",
    "v4/45157eb",
    "v4/02e208a9",
    "v4/2de6791d",
    "v4/ed8b0d28",
    "v4/ceb84fb8",
    "v4/8c3b829a",
    "v4/b2a891f0",
    "v4/fd9031db",
];
/// Part of the text of a pattern that each sample has erased.
const ERASED_TEXT: &str = "zq7xw41";

/// Returns the name of a sample, and those of all later ones.
fn samples_since(first: &str) -> &'static [&'static str] {
    &SAMPLES[SAMPLES.iter().position(|name| *name == first).unwrap()..]
}

/// The unpacked home directory of a sample.
struct Sample {
    home: TempDir,
    /// Whether commands see the home directory at the path where it was written, which needs root.
    is_at_original_path: bool,
}

impl Sample {
    /// Unpacks a sample. To the command, it looks like a restored backup.
    fn restored(name: &str) -> Self {
        println!("sample {name}");
        let home = tempfile::tempdir().unwrap();
        let archive =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../migrations/{name}.tar.gz"));
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(archive).current_dir(&home);
        assert!(tar.status().unwrap().success());

        // Set the clock back to shortly after the last write. Otherwise the trash would expire.
        let sample = Self {
            home,
            is_at_original_path: false,
        };
        let written: i128 = sample.read("time").trim().parse().unwrap();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let offset = written + 60 - i128::from(now.as_secs());
        fs::write(sample.path("clock"), offset.to_string()).unwrap();
        sample
    }

    /// Unpacks a sample so that its stores look as if only the command had been replaced.
    fn upgraded(name: &str) -> Self {
        let sample = Self::restored(name);
        for store in sample.stores() {
            hide_copying(&store.join("FORMAT"));
        }
        sample
    }

    fn at_original_path(name: &str) -> Self {
        Self {
            is_at_original_path: true,
            ..Self::upgraded(name)
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Returns the directories of the personal store and of its shared memories.
    fn stores(&self) -> Vec<PathBuf> {
        let shared = fs::read_dir(self.path("store/shared"))
            .into_iter()
            .flatten();
        shared
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.is_dir())
            .chain([self.path("store")])
            .collect()
    }

    fn ok(&self, line: &str) -> String {
        self.ok_in(".", line)
    }

    /// Runs a command that must succeed in a directory of the sample, and returns its stdout.
    /// `line` is split at spaces.
    fn ok_in(&self, directory: &str, line: &str) -> String {
        let output = self.command(directory, line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn command(&self, directory: &str, line: &str) -> Command {
        let mut command = Command::new("env");
        let mut home = self.home.path();
        if self.is_at_original_path {
            let script = r#"mount -t tmpfs none /srv && mkdir /srv/sample &&
                mount --bind "$0" /srv/sample && exec env "$@""#;
            command.args(["unshare", "--mount", "sh", "-c", script]);
            command.arg(home);
            home = Path::new("/srv/sample");
        }

        command
            .arg("--chdir")
            .arg(home.join(directory))
            .arg(env!("CARGO_BIN_EXE_consilience"))
            .args(line.split(' '))
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("HOME", home)
            .env("CONSILIENCE_STORE", home.join("store"))
            .env("LD_PRELOAD", library())
            .env("SHIM_CLOCK", self.path("clock"))
            .stdin(Stdio::null());
        command
    }

    /// Asserts that every command of the transcript prints what the earlier version has printed.
    fn assert_is_whole(&self) {
        let transcript = format!("\n{}", self.read("transcript"));
        let commands: Vec<&str> = transcript.split("\n$ ").skip(1).collect();
        assert!(commands.len() >= 7, "{transcript}");
        for command in commands {
            let mut lines = command.lines();
            let line = lines.next().unwrap();
            println!("$ {line}");
            let mut expected: Vec<Value> = lines.map(json).collect();
            // The versions 1 and 3 of a dump mean the same.
            for version in expected.iter_mut().filter_map(|row| row.get_mut("dump")) {
                *version = 1.into();
            }

            // A newer dump has more internal spaces. Each space starts with a header.
            let mut printed: Vec<Value> = self.ok(line).lines().map(json).collect();
            let mut is_compared = true;
            printed.retain(|row| {
                if row.get("dump").is_some() {
                    let space = row["space"].as_str().unwrap();
                    is_compared = !space.starts_with(".consilience-")
                        || expected.iter().any(|old| old["space"] == space);
                }
                is_compared
            });
            allow_own_name(&mut printed, &mut expected);
            assert_contains(&printed.into(), &expected.into());
        }
        self.ok("verify");
    }
}

/// A newer backup also names the machine of a store that has never synced. That changes the event
/// ids and the checksums of the settings, which are the last space of a backup.
fn allow_own_name(printed: &mut Vec<Value>, expected: &mut [Value]) {
    let is_new_name = |row: &Value| {
        row["pattern"]
            .as_str()
            .is_some_and(|id| id.starts_with("node/"))
            && expected.iter().all(|old| old["pattern"] != row["pattern"])
    };
    let Some(position) = printed.iter().position(is_new_name) else {
        return;
    };
    printed.remove(position);
    for row in expected
        .iter_mut()
        .rev()
        .take_while(|row| row.get("dump").is_none())
    {
        for field in ["events", "hash", "patterns", "root", "versions"] {
            row.as_object_mut().unwrap().remove(field);
        }
    }
}

/// Makes an unpacked `FORMAT` file name its new inode and the current boot, as
/// `migrations/v1/layout.md` describes.
fn hide_copying(path: &Path) {
    let file = fs::metadata(path).unwrap();
    let created = file.created().unwrap_or(UNIX_EPOCH);
    let created = created.duration_since(UNIX_EPOCH).unwrap().as_nanos();
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();

    let mut fields = String::new();
    for line in fs::read_to_string(path).unwrap().lines() {
        match line.split_once(' ') {
            Some(("check", _)) => break,
            Some(("boot", _)) => writeln!(fields, "boot {}", boot.trim()),
            Some(("file", _)) => writeln!(fields, "file {}:{created}", file.ino()),
            _ => writeln!(fields, "{line}"),
        }
        .unwrap();
    }
    let check = &blake3::hash(fields.as_bytes()).to_hex()[..8];
    fs::write(path, format!("{fields}check {check}\n").repeat(2)).unwrap();
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_upgraded_store_is_whole_and_remains_the_same_node() {
    for name in SAMPLES {
        let sample = Sample::upgraded(name);
        let identity = |store: &PathBuf| {
            let format = fs::read_to_string(store.join("FORMAT")).unwrap();
            assert!(!format.contains("moved"), "{format}");
            let replica = format.lines().find(|line| line.starts_with("replica "));
            let keys = ["network.key", "cluster.key"].map(|key| fs::read(store.join(key)).unwrap());
            (replica.unwrap().to_owned(), keys)
        };
        let stores = sample.stores();
        let before: Vec<_> = stores.iter().map(identity).collect();

        sample.assert_is_whole();
        sample.ok("--space engine cite rain ep-11");
        assert_eq!(stores.iter().map(identity).collect::<Vec<_>>(), before);
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_restored_store_is_whole_with_and_without_its_index() {
    for name in SAMPLES {
        Sample::restored(name).assert_is_whole();

        let sample = Sample::restored(name);
        for store in sample.stores() {
            fs::remove_dir_all(store.join("index")).unwrap();
        }
        sample.assert_is_whole();
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_store_stays_whole_when_its_log_is_rewritten() {
    for name in SAMPLES {
        let sample = Sample::upgraded(name);
        sample.ok("compact");
        sample.assert_is_whole();
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn deleted_facts_can_be_restored_and_erased_ones_stay_erased() {
    for name in SAMPLES {
        let sample = Sample::upgraded(name);
        sample.ok("--store new load before-erasure.jsonl");
        assert!(is_on_disk(&sample.path("new"), ERASED_TEXT));
        sample.ok("load before-erasure.jsonl");
        assert!(!is_on_disk(&sample.path("store"), ERASED_TEXT));

        assert!(!sample.ok("--space default ls").contains("second floor"));
        sample.ok("--space default removed Printer --bring-back --yes");
        assert!(sample.ok("--space default ls").contains("second floor"));
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_new_machine_reads_the_shared_folder() {
    for name in SAMPLES {
        let sample = Sample::upgraded(name);
        sample.ok("--store new exchange folder --cluster-key store/cluster.key --yes");
        for space in ["default", "engine"] {
            let root = format!("--space {space} root");
            assert_eq!(sample.ok(&format!("--store new {root}")), sample.ok(&root));
        }
    }
}

#[test]
fn a_dropped_space_stays_dropped() {
    for name in samples_since("v4/45157eb") {
        let sample = Sample::upgraded(name);
        let write = ["--space", "dropped", "cite", "old", "ep-11"];
        let message = crate::fails(&sample.path("store"), 15, &write);
        assert!(message.contains("was dropped"), "{message}");
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn personal_and_shared_facts_stay_pinned() {
    for name in samples_since("v4/02e208a9") {
        let sample = Sample::upgraded(name);
        let assert_pinned = || {
            let start = sample.ok("recall");
            let (pinned, _) = start.split_once("Saved facts").unwrap();
            for text in ["Pinned", "Prefers metric units", "Meets on Mondays"] {
                assert!(pinned.contains(text), "{start}");
            }
        };

        assert_pinned();
        sample.ok("compact");
        fs::remove_dir_all(sample.path("store/index")).unwrap();
        assert_pinned();
    }
}

#[test]
#[ignore = "needs root"]
fn imports_bindings_and_remotes_keep_working() {
    crate::assert_can_unshare();
    for name in samples_since("v4/45157eb") {
        let sample = Sample::at_original_path(name);
        fs::remove_file(sample.path("notes/shop.md")).unwrap();
        fs::write(sample.path("notes/garden.md"), "Has a pond").unwrap();
        sample.ok("--space default mcp --import notes");
        assert!(sample.ok("--space default removed").contains("PostgreSQL"));

        sample.ok_in("project", "remember --about Team Builds with make");
        assert!(sample.ok("--memory team ls").contains("Builds with make"));
    }

    for name in samples_since("v4/02e208a9") {
        let sample = Sample::at_original_path(name);
        let note = ".claude/projects/-srv-sample-project/memory/style.md";
        fs::write(sample.path(note), "Wants long answers").unwrap();
        sample.ok("mcp");
        let facts = sample.ok("--space default ls");
        assert!(facts.contains("long answers"), "{facts}");
        assert!(!facts.contains("short answers"), "{facts}");

        sample.ok("sync");
        sample.ok("--store new exchange folder --cluster-key store/cluster.key --yes");
        assert_eq!(sample.ok("--store new --space default ls"), facts);
    }
}
