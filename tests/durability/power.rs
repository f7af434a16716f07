//! Simulates power cuts and disk failures from a recording of a process's file system calls.
//!
//! `tests/shim` records the calls, and `power/disk.rs` computes the disk images that a power cut
//! could leave.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::thread;

use consilience::{Observation, Space, Store};
use consilience_sim::Random;

use self::disk::{Disk, Keep};
use super::kill::{count, write};
use crate::shim;
use crate::shim::Event;
use crate::support::files::{log_files, use_small_log_files};
use crate::support::{child, seeds, size};

mod disk;

const PROCESSES: u64 = 6;
const WRITES: usize = 30;
/// Together, the patterns of these spaces take more than one step of a rewrite.
const TENANTS: [&str; 3] = ["a", "b", "z"];
const TENANT_PATTERNS: usize = 200;

fn open(folder: &Path) -> (Store, Space) {
    let store = Store::open(folder.join("store")).unwrap();
    let space = store.space("default").unwrap();
    (store, space)
}

/// The child process that runs under the recorder. Acknowledges each write once it is durable.
fn write_and_acknowledge(folder: &str) {
    let mut acknowledged = File::create(format!("{folder}.acks")).unwrap();
    let opened = Store::open(Path::new(folder).join("store"));
    let opened = opened.and_then(|store| Ok((store.space("default")?, store)));
    let (space, store) = match opened {
        Ok(opened) => opened,
        Err(error) => return println!("error: {error}"),
    };

    for number in 0..WRITES {
        let next = count(&space);
        if let Err(error) = write(&space, next, 500) {
            // Earlier durable writes must still be readable.
            assert_eq!(count(&space), next);
            return println!("error: {error}");
        }
        acknowledged
            .write_all(count(&space).to_string().as_bytes())
            .unwrap();
        if number % 10 == 9
            && let Err(error) = store.maintenance().compact()
        {
            return println!("error: {error}");
        }
    }
}

#[test]
fn a_power_cut_loses_no_acknowledged_write() {
    if let Some(folder) = child::input() {
        return write_and_acknowledge(&folder);
    }

    for seed in seeds(1, 1) {
        let scratch = shim::scratch();
        let folder = scratch.path().join("disk");
        let log = scratch.path().join("log");
        fs::create_dir(&folder).unwrap();

        for process in 0..PROCESSES {
            let mut child = shim::child(&folder);
            child.env("SHIM_LOG", &log);
            if process % 2 == 0 {
                // Kill every other process. The first one dies while creating the store.
                child.env("SHIM_KILL_AT", (10 + 60 * process).to_string());
            }
            shim::output(child);
        }

        cut_power(seed, &shim::read_log(&log), 0, |_| {});
    }
}

/// A child process that adds to a large pattern while another thread rewrites the log.
fn write_during_a_rewrite(folder: &str) {
    let mut acknowledged = File::create(format!("{folder}.acks")).unwrap();
    let (store, space) = open(Path::new(folder));
    for tenant in TENANTS {
        let notes = (0..TENANT_PATTERNS).map(|id| Observation::new(id.to_string()).text(tenant));
        store.space(tenant).unwrap().observe_all(notes).unwrap();
    }
    space
        .cite("count", (0..500).map(|number| number.to_string()))
        .unwrap();
    acknowledged.write_all(b"500").unwrap();

    thread::scope(|scope| {
        let rewrite = scope.spawn(|| store.maintenance().compact().unwrap());
        for number in (500..500 + WRITES).take_while(|_| !rewrite.is_finished()) {
            write(&space, number, 4).unwrap();
            acknowledged
                .write_all((number + 1).to_string().as_bytes())
                .unwrap();
        }
    });
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_power_cut_during_a_rewrite_loses_nothing() {
    if let Some(folder) = child::input() {
        return write_during_a_rewrite(&folder);
    }

    for seed in seeds(1, 1) {
        let events = record_child();
        let filled = events
            .iter()
            .position(|event| matches!(event, Event::Ack(_)));
        cut_power(seed, &events, filled.unwrap() + 1, |store| {
            for tenant in TENANTS {
                assert_eq!(store.space(tenant).unwrap().len().unwrap(), TENANT_PATTERNS);
            }
        });
    }
}

#[test]
#[ignore = "slow"]
fn no_power_cut_during_a_compaction_looks_like_a_missing_file() {
    if let Some(folder) = child::input() {
        use_small_log_files();
        let mut acknowledged = File::create(format!("{folder}.acks")).unwrap();
        let (store, space) = open(Path::new(&folder));
        let notes = store.space("notes").unwrap();
        for number in 0..12 {
            write(&space, number, 4).unwrap();
            let count = (number + 1).to_string();
            acknowledged.write_all(count.as_bytes()).unwrap();
            let text = format!("{number:.<4000}");
            notes.observe(Observation::new("note").text(text)).unwrap();
        }
        let first = &log_files(&Path::new(&folder).join("store"))[0];
        assert!(
            !first.ends_with("00000000000000000000.log"),
            "no pass has run"
        );
        return store.maintenance().compact().unwrap();
    }

    for seed in seeds(1, 1) {
        let events = record_child();
        let cuts = crate::support::sample(0..=events.len());
        let mut random = Random::new(seed);
        cut_power_at(&events, &cuts, &mut random, |_| {});
    }
}

/// Runs the child of this test to its end, and returns its file system calls.
fn record_child() -> Vec<Event> {
    let scratch = shim::scratch();
    let folder = scratch.path().join("disk");
    let log = scratch.path().join("log");
    fs::create_dir(&folder).unwrap();
    let mut child = shim::child(&folder);
    child.env("SHIM_LOG", &log);
    assert!(shim::output(child).status.success());

    shim::read_log(&log)
}

/// Cuts the power at random events from `first` on. Each store that results must have all
/// acknowledged writes and no damage, and pass `check`.
fn cut_power(seed: u64, events: &[Event], first: usize, check: impl Fn(&Store)) {
    let mut random = Random::new(seed);
    let cuts = size(8, 60);
    let mut cuts: Vec<usize> = (0..cuts)
        .map(|_| first + random.below(events.len() + 1 - first))
        .collect();
    cuts.sort_unstable();
    cut_power_at(events, &cuts, &mut random, check);
}

fn cut_power_at(events: &[Event], cuts: &[usize], random: &mut Random, check: impl Fn(&Store)) {
    let mut disk = Disk::new(|_, _, _| true);
    let mut applied = 0;
    let mut acknowledged = 0;
    for cut in cuts {
        for event in &events[applied..*cut] {
            disk.apply(event);
            if let Event::Ack(number) = event {
                acknowledged = number.parse().unwrap();
            }
        }
        applied = *cut;

        let keep = random.pick(&[
            Keep::Nothing,
            Keep::Everything,
            Keep::Entries,
            Keep::SomeInOrder,
            Keep::SomeOfEach,
        ]);
        let image = shim::scratch();
        disk.image(image.path(), keep, random);

        let (store, space) = open(image.path());
        let damage = store.maintenance().verify().unwrap();
        assert!(damage.is_empty(), "event {cut}, {keep:?}: {damage:?}");
        let strays = store.maintenance().stray_files().unwrap();
        assert!(strays.is_empty(), "event {cut}, {keep:?}: {strays:?}");
        check(&store);
        let recovered = count(&space);
        // Two unacknowledged writes may be durable: the one in flight, and the last one of a killed
        // process.
        let is_expected = (acknowledged..=acknowledged + 2).contains(&recovered);
        assert!(
            is_expected,
            "event {cut}, {keep:?}: {recovered} found, {acknowledged} acknowledged"
        );
    }
    println!("{} power cuts, {acknowledged} writes", cuts.len());
}

#[test]
#[ignore = "slow"]
fn a_failing_disk_causes_an_error_and_loses_nothing() {
    if let Some(folder) = child::input() {
        return write_and_acknowledge(&folder);
    }

    let mut failed = 0;
    let faults = (1..40).step_by(3).flat_map(|number| {
        [
            ("SHIM_FAIL_SYNC", number),
            ("SHIM_FAIL_WRITE", number),
            ("SHIM_QUOTA_BYTES", number * 20_000),
        ]
    });
    for (fault, number) in faults {
        let scratch = shim::scratch();
        let folder = scratch.path().join("disk");
        let log = scratch.path().join("log");
        fs::create_dir(&folder).unwrap();

        let mut child = shim::child(&folder);
        child.env("SHIM_LOG", &log).env(fault, number.to_string());
        let output = shim::output(child);
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        failed += u32::from(output.contains("error: "));

        let acknowledged = shim::read_log(&log)
            .iter()
            .rev()
            .find_map(|event| match event {
                Event::Ack(number) => Some(number.parse::<usize>().unwrap()),
                _ => None,
            });

        // Reopen the store without the fault.
        let (_store, space) = open(&folder);
        let recovered = count(&space);
        let expected = acknowledged.unwrap_or(0);
        assert!(
            recovered == expected || recovered == expected + 1,
            "{fault}={number}: {recovered} {expected}"
        );

        write(&space, recovered, 500).unwrap();
        assert_eq!(count(&space), recovered + 1);
    }
    assert!(failed > 10, "only {failed} faults were reported");
}
