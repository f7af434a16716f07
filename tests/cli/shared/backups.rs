//! What backups hold, where they are loaded, and the preview of a restore.

use std::fs;
use std::path::{Path, PathBuf};

use consilience::Store;
use consilience::platform::{Visibility, replacement_file};
use consilience_memory::{Pins, text};
use tempfile::TempDir;

use crate::{consilience, json};

/// A working directory for stores and dumps.
struct Directory(TempDir);

impl Directory {
    /// Creates the store "a" with a pinned fact.
    fn new() -> Self {
        let directory = Self(tempfile::tempdir().unwrap());
        directory.ok("a remember tea");
        directory.ok("a pin tea");
        directory
    }

    fn with_team() -> Self {
        let directory = Self::new();
        directory.ok("a share team --as anna");
        directory.ok("a --memory team remember ferry");
        directory
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a command on the store that its first word names. Returns stdout and stderr.
    fn run(&self, code: i32, line: &str) -> [String; 2] {
        let mut words = line.split(' ');
        let mut command = consilience(&self.path(words.next().unwrap()));
        let output = command.args(words).current_dir(&self.0).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
    }

    fn ok(&self, line: &str) -> String {
        self.run(0, line).concat()
    }

    fn pinned(&self, store: &str, space: &str) -> Vec<String> {
        let store = Store::open(self.path(store)).unwrap();
        let (pins, space) = (Pins::read(&store).unwrap(), store.space(space).unwrap());
        let facts = space.iter().map(Result::unwrap);
        facts
            .filter(|fact| pins.contains(&space, fact).unwrap())
            .map(|fact| text(&fact).to_owned())
            .collect()
    }

    fn team(&self) -> PathBuf {
        let entries = fs::read_dir(self.path("a/shared")).unwrap();
        entries
            .map(|entry| entry.unwrap().path())
            .find(|path| path.is_dir())
            .unwrap()
    }
}

#[test]
fn the_preview_lists_every_space_threshold_and_pin_of_a_restore() {
    let directory = Directory::new();
    directory.ok("a dump -o one");
    directory.ok("b load one");
    directory.ok("a --space work cite rain 1");
    directory.ok("a --space work beliefs --set-threshold 0.93");
    directory.ok("a dump --all -o all");
    directory.ok("a diff all a");
    directory.ok("a diff one a");
    directory.ok("a diff all one");

    let differences = |line| -> Vec<String> {
        let [rows, _] = directory.run(1, line);
        let rows = rows.lines().map(json);
        rows.map(|row| format!("{}: {}", row["space"], row["difference"]).replace('"', ""))
            .collect()
    };
    let expected = [
        "work: only in the first",
        "work: belief threshold 0.93 in the first, 0.85 in the second",
        "default: pinned only in the first",
    ];
    assert_eq!(differences("b diff --json all b"), expected);
    assert_eq!(
        differences("b diff --json all b --space default"),
        expected[2..]
    );

    let [rows, _] = directory.run(1, "b diff --json all b");
    assert!(json(rows.lines().nth(1).unwrap())["pattern"].is_null());

    directory.ok("b load --restore all");
    directory.ok("b diff all b");
}

#[test]
fn the_backup_of_one_space_has_its_removals_and_nothing_of_another() {
    let directory = Directory::new();
    for (space, id) in [("acme", "rain"), ("acme", "wrong"), ("zeta", "secret")] {
        directory.ok(&format!("a --space {space} cite {id} ep-1"));
    }
    directory.ok("a --space acme beliefs --set-threshold 0.93");
    directory.ok("a --space acme remove wrong --forever");
    directory.ok("a dump --all --space acme -o acme");
    let backup = fs::read_to_string(directory.path("acme")).unwrap();
    assert!(
        !["zeta", "tea", "pin-"]
            .iter()
            .any(|word| backup.contains(word))
    );

    directory.ok("b load acme");
    directory.ok("b --space acme get rain");
    assert!(directory.ok("b --space acme removed").contains("wrong"));
    assert!(
        directory
            .ok("b --space acme beliefs --show-threshold")
            .contains("0.93")
    );

    assert!(!directory.ok("b --space acme dump").contains("lacks"));
    let store = Store::open(directory.path("b")).unwrap();
    let feed = store.space("acme").unwrap().feed("engine").unwrap();
    let found = consilience::Observation::new("snow").episodes(["ep-2"]);
    assert_eq!(feed.report([found]).unwrap().changed, 1);
    assert!(
        directory
            .ok("b --space acme dump")
            .contains("lacks the removals")
    );
}

#[test]
fn a_restore_skips_the_pin_of_an_erased_fact() {
    let directory = Directory::new();
    directory.ok("a dump --all -o all");
    directory.ok("a remove --about tea --erase --yes");
    assert!(!directory.ok("a load --restore all").contains("pins"));
    assert!(!directory.ok("a dump --all").contains("pin-"));
}

#[test]
fn every_kind_of_load_keeps_the_threshold_and_a_restore_adds_the_pins() {
    let directory = Directory::new();
    directory.ok("a beliefs --set-threshold 0.93");
    directory.ok("a dump --all -o all");
    directory.ok("e beliefs --set-threshold 0.7");

    for (store, options, space, threshold) in [
        ("b", "", "default", "0.93"),
        ("c", " --restore", "default", "0.93"),
        ("d", " --space renamed", "renamed", "0.93"),
        ("e", " --restore", "default", "0.7"),
    ] {
        directory.ok(&format!("{store} load all{options}"));
        let opened = Store::open(directory.path(store))
            .unwrap()
            .space(space)
            .unwrap();
        assert_eq!(
            opened.inspect().belief_threshold().unwrap().to_string(),
            threshold
        );
        drop(opened);

        if options != " --restore" {
            assert!(directory.pinned(store, space).is_empty(), "{store}");
            directory.ok(&format!("{store} load all{options} --restore"));
        }
        assert_eq!(directory.pinned(store, space), ["tea"], "{store}");
    }
    directory.ok("b diff all b");
    assert!(
        directory
            .ok("d diff all d")
            .contains("needs `--space renamed`")
    );
}

#[test]
fn only_a_restore_brings_back_a_removed_pin() {
    let directory = Directory::new();
    directory.ok("a dump --all -o all");
    directory.ok("a pin --remove tea");

    directory.ok("a dump --all -o newer");
    directory.ok("b load all newer");
    assert_eq!(directory.pinned("b", "default"), [] as [String; 0]);

    assert!(directory.ok("a load all").contains("--restore"));
    assert_eq!(directory.pinned("a", "default"), [] as [String; 0]);
    directory.ok("a load --restore all");
    assert_eq!(directory.pinned("a", "default"), ["tea"]);
}

#[test]
fn pins_stay_out_of_shared_memories_and_of_dumps_of_one_space() {
    let directory = Directory::with_team();
    directory.ok("a --memory team pin ferry --yes");
    directory.ok("a invite");
    directory.ok("a dump --all -o all");
    let settings = |store: Store| store.cluster().settings().unwrap().inspect().ids().unwrap();
    let dump = fs::read(directory.path("all")).unwrap();
    let ids = settings(Store::from_dump(&mut dump.as_slice()).unwrap());
    assert_eq!(ids.len(), 3, "the pins, a name, and no keys: {ids:?}");

    let said = directory.ok("a --memory team load all --yes");
    assert!(said.contains("spaces to upload: \"default\"\n"), "{said}");
    directory.ok("a --memory team load all --yes --restore");
    let team = Store::open(directory.team()).unwrap();
    team.load(&mut dump.as_slice(), None).unwrap();
    let shared = settings(team);
    assert!(ids.iter().all(|pin| !shared.contains(pin)));
    for line in ["a dump", "a --memory team dump --all"] {
        assert!(!directory.ok(line).contains("pin-"), "{line}");
    }
}

#[test]
fn loading_the_dump_of_another_memory_warns() {
    let directory = Directory::with_team();
    directory.ok("a share club --as anna");
    directory.ok("a dump -o personal");
    directory.ok("a --memory team dump -o space");
    directory.ok("a --memory team dump --all -o team");

    for line in [
        "a load personal",
        "b load personal",
        "a --memory team load team --yes",
    ] {
        assert!(!directory.ok(line).contains("warning"), "{line}");
    }
    for (line, warning) in [
        ("b load team", "of a shared memory, and loading copies"),
        ("a load --restore space", "\"team\", and loading copies"),
        (
            "a --memory club load team --yes",
            "\"team\", and loading discloses",
        ),
        (
            "a --memory team load personal --yes",
            "your personal memory, and loading discloses",
        ),
    ] {
        let said = directory.ok(line);
        assert!(said.contains(warning), "{line}: {said}");
    }
}

#[test]
fn authors_stay_out_of_a_personal_memory() {
    let directory = Directory::with_team();
    directory.ok("a --memory team dump --all -o team");
    directory.ok("b load --restore team");
    assert!(!directory.run(0, "b diff team b")[0].contains("author"));

    // Earlier versions load the authors, as the library does.
    let dump = fs::read(directory.path("team")).unwrap();
    let store = Store::open(directory.path("b")).unwrap();
    store.load(&mut dump.as_slice(), None).unwrap();
    drop(store);
    directory.ok("b dump --all -o own");
    assert!(!directory.ok("b load own").contains("warning"));
}

#[test]
fn the_preview_lists_only_the_losses_of_a_local_space() {
    let directory = Directory::new();
    directory.ok("a --space .local cite rain 1");
    directory.ok("a dump --all -o all");
    directory.ok("a --space .local cite snow 1");
    directory.ok("a diff all a");

    directory.ok("a --space .local remove rain");
    assert!(directory.run(1, "a diff all a")[0].contains("rain"));
    directory.ok("a load --restore all");
    directory.ok("a diff all a");
}

#[test]
fn the_temporary_files_of_dead_processes_are_deleted() {
    let directory = Directory::with_team();
    let write = |path: PathBuf| {
        fs::write(&path, "key").unwrap();
        path
    };
    let begin = |parent: &Path| {
        let file = replacement_file(parent, Visibility::Private).unwrap();
        write(file.path().into());
        file
    };

    let (mut dead, mut kept, mut live) = (Vec::new(), Vec::new(), Vec::new());
    for parent in [
        directory.path("a"),
        directory.path("a/shared"),
        directory.team(),
    ] {
        let (file, path) = begin(&parent).keep().unwrap();
        // The child process of another test may have inherited the file.
        consilience::platform::unlock(&file);
        dead.push(path);
        let names = [".tmpbackup", ".consilience-backup", ".tmp-notes"];
        kept.extend(names.map(|name| write(parent.join(name))));
        live.push(begin(&parent));
    }

    directory.ok("a --memory team ls");
    assert_eq!(dead.iter().find(|path| path.exists()), None);
    assert!(kept.iter().all(|path| path.exists()));
    assert!(live.iter().all(|file| file.path().exists()));
}

#[test]
fn a_load_into_a_new_shared_memory_says_that_its_pins_are_missing() {
    let directory = Directory::with_team();
    directory.ok("a --memory team dump --all -o all");
    directory.ok("b share team --as anna");
    assert!(
        directory
            .ok("b --memory team load all --yes")
            .contains("pin its facts again")
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_shared_memory_loads_the_secrets_that_it_has_accepted_and_asks_for_others() {
    let directory = Directory::with_team();
    directory.ok("a --memory team remember password=Ab3xAb3x99 --about Printer --allow-secret");
    directory.ok("a --memory team dump --all -o all");
    directory.ok("a --memory team remove --about Printer --yes");
    directory.ok("a --memory team dump --all -o trashed");
    for line in ["trashed", "trashed --restore", "all --restore"] {
        directory.ok(&format!("a --memory team load --yes {line}"));
    }
    assert!(directory.ok("a --memory team ls").contains("Ab3x"));

    directory.ok("a --memory team remove --about Printer --erase --yes");
    directory.ok("a --memory team load --yes all");
    directory.ok("a --memory team load --yes all --restore");
    directory.run(
        1,
        "a --memory team load --yes all --restore --include-erased",
    );
    assert!(!directory.ok("a --memory team dump --all").contains("Ab3x"));

    directory.ok("b share team --as anna");
    let load = "b --memory team load --yes --restore trashed";
    let [_, said] = directory.run(1, load);
    assert!(said.contains("--allow-secret") && !said.contains("Ab3x"));
    directory.ok(&format!("{load} --allow-secret"));
    assert!(directory.ok("b --memory team removed").contains("Ab3x"));
}

#[test]
fn neither_flag_of_load_puts_personal_trash_into_a_shared_memory() {
    let directory = Directory::new();
    directory.ok("a remember asthma --about Anna");
    directory.ok("a remove --about Anna --yes");
    directory.ok("a dump --all -o all");

    // The memory is empty at first, and then shares actors with the backup.
    directory.ok("b share team --as anna");
    for flag in ["--space default", "--space default", "--restore"] {
        let said = directory.ok(&format!("b --memory team load --yes all {flag}"));
        assert!(said.contains("the trash"), "{said}");
        assert!(
            !directory
                .ok("b --memory team dump --all")
                .contains("asthma")
        );
    }
}

#[test]
fn neither_the_library_nor_a_joined_file_puts_personal_trash_into_a_shared_memory() {
    let directory = Directory::with_team();
    directory.ok("b remember asthma --about Anna");
    directory.ok("b remove --about Anna --yes");
    let [personal, _] = directory.run(0, "b dump --all");
    let [team, _] = directory.run(0, "a --memory team dump --all");
    fs::write(directory.path("joined"), personal.clone() + &team).unwrap();
    directory.ok("c share team --as anna");
    directory.ok("c --memory team load --yes --restore joined");
    assert!(!directory.ok("c --memory team removed").contains("asthma"));

    let store = Store::open(directory.team()).unwrap();
    store.load(&mut personal.as_bytes(), Some("new")).unwrap();
    assert_eq!(store.space("new").unwrap().trash().list().unwrap(), []);
}

#[test]
fn a_backup_of_several_spaces_skips_those_that_were_erased_or_dropped() {
    let directory = Directory::new();
    for space in ["kept", "moved", "reused"] {
        directory.ok(&format!("a --space {space} cite rain ep-1"));
    }
    directory.ok("a --space reused erase --all --yes");
    directory.ok("a --space reused cite snow ep-2");
    directory.ok("a dump --all -o all");
    directory.ok("a --space default erase --all --yes");
    directory.ok("a placement drop moved --force --yes");
    directory.ok("a --space kept remove rain");
    directory.ok("a --space reused remove snow");

    for flag in ["", " --restore"] {
        let said = directory.ok(&format!("a load all{flag}"));
        assert!(said.contains("\"default\", which was erased"), "{said}");
        assert!(said.contains("\"moved\", which was dropped"), "{said}");
        assert!(!said.contains("pins"), "{said}");
    }
    directory.ok("a --space kept get rain");
    directory.ok("a --space reused get snow");
    assert!(!directory.ok("a dump --all").contains("tea"));
    directory.ok("a --space reused dump -o later");
    assert!(!directory.ok("a load --restore later").contains("erased"));

    let [_, said] = directory.run(1, "a load all --restore --space default");
    assert!(said.contains("--include-erased"), "{said}");
    assert!(!directory.ok("a dump --all").contains("tea"));
    directory.ok("a load all --restore --include-erased --space default");
    assert_eq!(directory.pinned("a", "default"), ["tea"]);
}

#[test]
fn a_store_that_has_lost_its_log_does_not_replace_its_backup() {
    let directory = Directory::new();
    directory.ok("a dump --all -o all");
    let before = fs::read(directory.path("all")).unwrap();
    fs::remove_file(directory.path("a/log/00000000000000000000.log")).unwrap();
    fs::remove_dir_all(directory.path("a/index")).unwrap();

    assert!(directory.run(1, "a dump --all -o all")[1].contains("missing"));
    assert_eq!(fs::read(directory.path("all")).unwrap(), before);
}

#[test]
fn status_names_the_stray_files_of_a_shared_memory() {
    let directory = Directory::with_team();
    let strays = directory.team().join("log.stray");
    fs::create_dir(&strays).unwrap();
    fs::write(strays.join("old.log"), "records").unwrap();
    for line in ["a status", "a --memory team status"] {
        assert_eq!(directory.ok(line).matches("old.log").count(), 1, "{line}");
    }
}
