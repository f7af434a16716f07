//! Upgrades every sample that has a log: on read-only and full disks, beside damage and the files
//! of another format, and with a kill at each step. `tests/store/format0.rs` covers format 0.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

use super::{SAMPLES, Sample, hide_copying};
use crate::mount::Mount;
use crate::seeds::size;
use crate::stores::formats::format;

/// The samples that consist only of a store, without a transcript.
const BARE_STORES: [&str; 3] = ["v1/store", "v1/node.tar.gz", "v2/store"];
/// A write that leaves the spaces of every sample as they are.
const WRITE: &str = "--space new cite rain ep-1";

fn all_samples() -> impl Iterator<Item = &'static str> {
    BARE_STORES.into_iter().chain(SAMPLES.iter().copied())
}

/// Unpacks any sample as [`Sample::upgraded`] does.
fn unpack(name: &str) -> Sample {
    if !BARE_STORES.contains(&name) {
        return Sample::upgraded(name);
    }

    println!("sample {name}");
    let sample = Sample {
        home: tempfile::tempdir().unwrap(),
        is_at_original_path: false,
    };
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../migrations/{name}"));
    let store = sample.path("store");
    if source.is_dir() {
        copy(&source, &store);
    } else {
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(source).current_dir(&sample.home);
        assert!(tar.status().unwrap().success());
        fs::rename(sample.path("node"), &store).unwrap();
    }
    fs::write(sample.path("clock"), "0").unwrap();
    hide_copying(&store.join("FORMAT"));
    sample
}

/// Copies the contents of a directory, over any files that `to` has.
fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-RT").args([from, to]).status();
    assert!(status.unwrap().success());
}

/// The patterns of all spaces that a user has written to, except for that of [`WRITE`].
fn patterns(sample: &Sample) -> Vec<String> {
    let dump = sample.ok("dump --all");
    let mut is_compared = true;
    let mut lines = Vec::new();
    for line in dump.lines() {
        let row = crate::json(line);
        if row.get("dump").is_some() {
            let space = row["space"].as_str().unwrap();
            is_compared = space != "new" && !space.starts_with(".consilience-");
        } else if is_compared && row.get("pattern").is_some() {
            lines.push(line.to_owned());
        }
    }
    assert!(!lines.is_empty(), "{dump}");
    lines
}

/// Asserts that a sample has the `expected` patterns and no damage, before and after a write.
fn assert_upgrades_whole(sample: &Sample, expected: &[String]) {
    assert_eq!(patterns(sample), expected);
    sample.ok("verify");
    sample.ok(WRITE);
    assert_eq!(format(&sample.path("store")), 5);
    assert!(!sample.path("store/index/db").exists());
    assert_eq!(patterns(sample), expected);
}

#[test]
fn an_upgrade_neither_holds_a_store_nor_releases_a_copy() {
    let name = "v4/fd9031db";
    for (sample, is_copy) in [
        (Sample::upgraded(name), false),
        (Sample::restored(name), true),
    ] {
        for command in ["verify", WRITE] {
            sample.ok(command);
            for store in sample.stores() {
                assert_eq!(consilience::check_released(&store).is_err(), is_copy);
            }
        }
    }
}

#[test]
fn a_store_of_format_4_moves_to_format_5_with_its_first_write() {
    let sample = Sample::restored("v4/fd9031db");
    let store = sample.path("store");
    sample.ok("verify");
    sample.ok("dump --all");
    assert!(
        sample
            .read("store/FORMAT")
            .contains("format 4\npatterns 3\n")
    );

    let outdated = sample.read("store/FORMAT");
    for write in [WRITE, "--space new cite rain ep-2"] {
        fs::write(store.join("FORMAT"), &outdated).unwrap();
        sample.ok(write);
        assert!(sample.read("store/FORMAT").contains("format 5\nreplica "));
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_read_only_store_opens_whole_without_an_upgrade() {
    for name in all_samples() {
        let expected = patterns(&unpack(name));
        let sample = unpack(name);
        let read_only = Mount::read_only(&sample.path("store"));
        assert_eq!(patterns(&sample), expected);
        if SAMPLES.contains(&name) {
            sample.assert_is_whole();
        }
        assert!(
            !sample
                .command(".", WRITE)
                .output()
                .unwrap()
                .status
                .success()
        );

        drop(read_only);
        assert!(format(&sample.path("store")) < 5);
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_store_on_a_full_disk_opens_whole_and_is_upgraded_once_there_is_space() {
    for name in all_samples() {
        let expected = patterns(&unpack(name));
        // With a little space, the index can be opened but not copied.
        for free_bytes in [0, 4096, 64 * 1024] {
            let sample = unpack(name);
            let store = sample.path("store");
            fs::rename(&store, sample.path("unpacked")).unwrap();
            fs::create_dir(&store).unwrap();
            let _disk = Mount::small_disk(&store, "16m");
            copy(&sample.path("unpacked"), &store);
            sample
                .stores()
                .iter()
                .for_each(|store| hide_copying(&store.join("FORMAT")));
            fs::write(store.join("spare"), vec![0; free_bytes]).unwrap();
            fs::write(store.join("filler"), vec![0; 16 << 20]).unwrap_err();
            fs::remove_file(store.join("spare")).unwrap();

            assert_eq!(patterns(&sample), expected);
            sample.ok("verify");
            // A write can fit into the last page of the log, but must not precede the upgrade.
            let write = sample.command(".", WRITE).output().unwrap();
            assert!(!write.status.success() || format(&store) == 5);

            fs::remove_file(store.join("filler")).unwrap();
            assert_upgrades_whole(&sample, &expected);
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_kill_at_any_step_of_an_upgrade_is_harmless() {
    for (number, name) in all_samples().enumerate() {
        let expected = patterns(&unpack(name));
        // The first command opens the whole index, and the second one appends to the log.
        let mut kills = 0;
        for line in ["verify", WRITE] {
            let stride = size(29, 1);
            for step in (1 + 2 * number % stride..).step_by(stride) {
                println!("killing `{line}` at step {step}");
                let sample = unpack(name);
                let mut command = sample.command(".", line);
                command
                    .env("SHIM_DIR", sample.path("store"))
                    .env("SHIM_LOG", sample.path("shim.log"))
                    .env("SHIM_KILL_AT", step.to_string());
                let output = command.output().unwrap();
                if output.status.success() {
                    break;
                }

                assert_eq!(output.status.signal(), Some(libc::SIGKILL), "{output:?}");
                kills += 1;
                assert_upgrades_whole(&sample, &expected);
            }
        }
        assert!(kills > 0);
    }
}

/// Only the index knows which pattern a damaged record belonged to.
#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_upgrade_keeps_the_index_of_a_damaged_log_even_if_the_format_file_is_lost() {
    for name in SAMPLES {
        for loses_format in [false, true] {
            let sample = unpack(name);
            let rain = sample.ok("--space engine --json get rain");
            for file in fs::read_dir(sample.path("store/log")).unwrap() {
                let path = file.unwrap().path();
                let mut bytes = fs::read(&path).unwrap();
                if let Some(at) = bytes.windows(9).position(|text| text == b"Black tea") {
                    bytes[at] ^= 1;
                    fs::write(path, bytes).unwrap();
                }
            }
            if loses_format {
                fs::remove_file(sample.path("store/FORMAT")).unwrap();
            }

            let repaired = sample.command(".", "--json repair").output().unwrap();
            let report = String::from_utf8(repaired.stdout).unwrap();
            let lost = &crate::json(report.lines().next().unwrap())["lost"];
            let tea = serde_json::json!([{"space": "engine", "pattern": "tea"}]);
            assert_eq!(*lost, tea, "{report}");
            assert_eq!(format(&sample.path("store")), 5);
            assert!(!sample.path("store/index/db").exists());
            if !loses_format {
                assert_eq!(sample.ok("--space engine --json get rain"), rain);
            }
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn the_files_of_a_backup_are_upgraded_beside_a_newer_format_file() {
    for name in all_samples() {
        let backup = unpack(name);
        let sample = unpack(name);
        let expected = patterns(&sample);
        sample.ok("verify");
        sample.ok(WRITE);

        fs::remove_file(backup.path("store/FORMAT")).unwrap();
        for replaced in ["store/log", "store/index"] {
            fs::remove_dir_all(sample.path(replaced)).unwrap();
        }
        copy(&backup.path("store"), &sample.path("store"));
        assert_upgrades_whole(&sample, &expected);
    }
}
