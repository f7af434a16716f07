//! Backups that are interrupted, or taken from a busy server.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, RwLock};
use std::thread;
use std::time::Duration;

use consilience::{ConnectionSettings, Host, Observation, Store};
use flate2::Compression;
use flate2::write::GzEncoder;

use crate::seeds::size;
use crate::{Served, consilience, fails, ok, run, until};

#[test]
fn a_load_pauses_the_withheld_spaces_of_a_backup_and_names_them() {
    let folder = tempfile::tempdir().unwrap();
    let [old, file] = &["old", "backup.jsonl"].map(|name| folder.path().join(name));
    let file = file.to_str().unwrap();
    for space in ["diary", "team"] {
        ok(old, &["--space", space, "cite", "note", "ep-1"]);
    }
    Served::start(old, &["--replicate", "team"]).kill();
    ok(old, &["dump", "--all", "--output", file]);

    let office = &folder.path().join("office");
    let served = Served::start(office, &[]);
    let ticket = ok(office, &["invite", "--address", served.address()]);
    for (name, load) in [
        ("a", &["load", file][..]),
        ("b", &["load", "--restore", file]),
    ] {
        let new = &folder.path().join(name);
        let _served = Served::start(new, &[]);
        ok(new, &["join", ticket.trim(), "--yes"]);

        let messages = fails(new, 0, load);
        assert!(messages.contains("did not replicate: diary."), "{messages}");
        ok(new, &["--space", "diary", "get", "note"]);
        ok(new, &["wait"]);
        let arrived = ok(office, &["dump", "--all"]);
        assert!(arrived.contains("\"team\""), "{arrived}");
        assert!(!arrived.contains("\"diary\""), "{arrived}");
        assert!(!fails(new, 0, load).contains("paused"));
    }
}

#[test]
fn every_reader_refuses_a_cut_backup_and_the_manual_rescues_its_spaces() {
    let folder = tempfile::tempdir().unwrap();
    let [store, new, file] = &["store", "new", "cut.jsonl"].map(|name| folder.path().join(name));
    ok(store, &["--space", "a", "observe", "tea", "ep-1"]);
    ok(
        store,
        &[
            "--space",
            "b",
            "observe",
            "tea",
            "ep-2",
            "--confidence",
            "1",
        ],
    );
    let backup = ok(store, &["dump", "--all"]);
    let lines: Vec<&str> = backup.split_inclusive('\n').collect();

    let [cut, original] = [file, store].map(|path| path.to_str().unwrap());
    for count in (1..lines.len()).rev() {
        fs::write(file, lines[..count].concat()).unwrap();
        for reader in [
            &["load", cut][..],
            &["status", cut],
            &["diff", cut, original],
        ] {
            let output = run(new, reader);
            let error = String::from_utf8(output.stderr).unwrap();
            assert!(
                !output.status.success() && error.contains("incomplete"),
                "{error}"
            );
        }
    }

    // This file ends within the compressed stream.
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    compressed
        .write_all(lines[..5].concat().as_bytes())
        .unwrap();
    compressed.flush().unwrap();
    fs::write(file, compressed.get_ref()).unwrap();
    assert!(fails(new, 3, &["load", cut]).contains("the first 3 lines"));

    let manual = include_str!("../../../docs/operations/backup.md");
    let rescue = manual
        .lines()
        .find(|line| line.starts_with("gzip "))
        .unwrap();
    let mut shell = Command::new("sh");
    shell
        .current_dir(&folder)
        .args(["-c", &rescue.replace("LINES", "3")]);
    assert!(shell.status().unwrap().success());
    ok(
        new,
        &[
            "load",
            folder.path().join("rescued.jsonl").to_str().unwrap(),
        ],
    );
    assert_eq!(ok(new, &["dump"]), ok(store, &["--space", "a", "dump"]));
}

#[test]
fn a_backup_of_the_first_version_loads_and_only_gains_the_mark_between_its_spaces() {
    let folder = tempfile::tempdir().unwrap();
    let old = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../migrations/v1/original-dump.jsonl"
    );
    ok(folder.path(), &["load", old]);
    let new = ok(folder.path(), &["dump", "--all"]);
    assert_eq!(
        new.replacen(",\"more\":true", "", 1),
        fs::read_to_string(old).unwrap()
    );
}

#[test]
fn a_new_backup_is_private_and_a_replaced_one_keeps_its_mode() {
    let folder = tempfile::tempdir().unwrap();
    let [store, file] = &["store", "backup"].map(|name| folder.path().join(name));
    ok(store, &["observe", "tea", "ep-1"]);
    let mode_after_dump = || {
        ok(store, &["dump", "--output", file.to_str().unwrap()]);
        fs::metadata(file).unwrap().permissions().mode() & 0o777
    };
    assert_eq!(mode_after_dump(), 0o600);
    fs::set_permissions(file, Permissions::from_mode(0o640)).unwrap();
    assert_eq!(mode_after_dump(), 0o640);
}

/// Runs `dump --all`. Before each of `steps`, reads `bytes` more of its output.
fn dump_slowly(store: &Path, bytes: u64, steps: &[&dyn Fn()]) -> Output {
    let mut command = consilience(store);
    command
        .args(["dump", "--all"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut dump = command.spawn().unwrap();
    let mut backup = Vec::new();
    for step in steps {
        dump.stdout
            .as_mut()
            .unwrap()
            .take(bytes)
            .read_to_end(&mut backup)
            .unwrap();
        step();
    }
    let mut output = dump.wait_with_output().unwrap();
    output.stdout.splice(..0, backup);
    output
}

#[test]
fn serve_takes_the_store_from_a_dump_whose_output_is_blocked() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path();
    let notes = (0..40).map(|id| Observation::new(id.to_string()).text("x".repeat(8_000)));
    Store::open(store)
        .unwrap()
        .space("default")
        .unwrap()
        .observe_all(notes)
        .unwrap();

    let serve = || {
        let server = Served::start(store, &["--http", "127.0.0.1:0"]);
        assert!(server.address().contains("/tcp/"));
    };
    let output = dump_slowly(store, 1, &[&serve]);
    assert!(output.status.success());
    assert!(output.stdout == ok(store, &["dump", "--all"]).as_bytes());
}

/// The numbers in the embeddings of all tenants, which make a backup much larger than a pipe.
const NUMBERS: usize = 40_000;

/// A server whose engine reports one new episode after another.
struct Server {
    host: RwLock<Option<Host>>,
    tenants: usize,
    /// The number of acknowledged episodes. They go to the tenants in turn.
    episodes: Mutex<usize>,
    /// The tenants that were erased or dropped.
    deleted: Mutex<BTreeSet<String>>,
}

impl Server {
    fn tenant(&self, number: usize) -> String {
        format!("tenant-{:04}", number % self.tenants)
    }

    fn host(&self) -> Option<Host> {
        self.host.read().unwrap().clone()
    }

    fn start(&self, directory: &Path) {
        let host = Host::open(directory, "server", &ConnectionSettings::default());
        *self.host.write().unwrap() = Some(host.unwrap());
    }

    fn report(&self) {
        let Some(host) = &*self.host.read().unwrap() else {
            return;
        };
        let episode = *self.episodes.lock().unwrap();
        let name = self.tenant(episode);
        let found = Observation::new("topic")
            .episodes([episode.to_string()])
            .vector(&vec![0.123_456; NUMBERS / self.tenants])
            .confidence(0.5);
        let report = host
            .tenant(&name)
            .and_then(|tenant| tenant.report([found], |_| None));
        if !self.deleted.lock().unwrap().contains(&name) {
            assert_eq!(report.unwrap().refused, []);
        }
        *self.episodes.lock().unwrap() += 1;
    }

    /// Takes a backup during a compaction, an erasure, a restart and a drop, and checks it.
    fn back_up(&self, directory: &Path, round: usize) {
        let acknowledged = *self.episodes.lock().unwrap();
        let erased = self.tenant(round * 37 % (self.tenants / 2));
        // The dump has not come this far when the tenant is dropped.
        let dropped = self.tenant(self.tenants - 1 - round);
        self.deleted
            .lock()
            .unwrap()
            .extend([erased.clone(), dropped.clone()]);

        let store = || self.host().unwrap().store().clone();
        let output = dump_slowly(
            directory,
            (NUMBERS + 150 * self.tenants) as u64,
            &[
                &|| store().maintenance().compact().unwrap(),
                &|| {
                    drop(
                        store()
                            .maintenance()
                            .erase_space(&erased, Duration::ZERO)
                            .unwrap(),
                    );
                },
                &|| *self.host.write().unwrap() = None,
                &|| self.start(directory),
                &|| store().cluster().force_drop_space(&dropped).unwrap(),
            ],
        );
        let log = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success() && log.contains(&dropped), "{log}");

        let backup = Store::from_dump(&mut output.stdout.as_slice()).unwrap();
        for number in 0..self.tenants {
            let name = self.tenant(number);
            if self.deleted.lock().unwrap().contains(&name) {
                continue;
            }
            let belief = backup
                .existing_space(&name)
                .unwrap()
                .iter()
                .next()
                .unwrap()
                .unwrap();
            for episode in (number..acknowledged).step_by(self.tenants) {
                assert!(
                    belief.episodes.contains(episode.to_string().as_str()),
                    "{name}: {episode}"
                );
            }
        }
        println!("backup {round} has {acknowledged} episodes");
        until("the engine reports again", || {
            *self.episodes.lock().unwrap() > acknowledged
        });
    }
}

#[test]
#[ignore = "slow"]
fn each_backup_of_a_busy_server_holds_all_acknowledged_reports() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server {
        host: RwLock::default(),
        tenants: size(60, 1_000),
        episodes: Mutex::default(),
        deleted: Mutex::default(),
    };
    server.start(folder.path());
    for _ in 0..server.tenants {
        server.report();
    }

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                server.report();
                thread::sleep(Duration::from_millis(50));
            }
        });
        let backups = scope.spawn(|| {
            for round in 0..size(2, 20) {
                server.back_up(folder.path(), round);
            }
        });
        let result = backups.join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}
