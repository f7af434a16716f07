//! A store whose files were partly replaced with those of a diverged clone, as file sync tools do.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consilience::storage::{Batch, Index, Log, LogDirectory, MemoryIndex, SledIndex};
use consilience::{Observation, Space, Store};
use consilience_crdt::model::{Key, SpaceName};
use consilience_sim::Random;

use crate::support::{self, has_default_seeds, seeds};

const FIRST_LOG_FILE: &str = "log/00000000000000000000.log";

fn open(store: &Path) -> Space {
    Store::open(store).unwrap().space("default").unwrap()
}

/// The paths of all files in a store, relative to it.
fn files(store: &Path) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::new();
    let mut directories = vec![store.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else if path.is_file() {
                files.insert(path.strip_prefix(store).unwrap().to_owned());
            }
        }
    }
    files
}

fn copy_file(from: &Path, to: &Path, file: &Path) {
    fs::create_dir_all(to.join(file).parent().unwrap()).unwrap();
    fs::copy(from.join(file), to.join(file)).unwrap();
}

fn copy_files(from: &Path, to: &Path, prefix: &str) {
    for file in files(from).iter().filter(|file| file.starts_with(prefix)) {
        copy_file(from, to, file);
    }
}

fn texts(space: &Space) -> BTreeMap<String, String> {
    let patterns = space.iter().map(Result::unwrap);
    patterns
        .map(|pattern| (pattern.id.to_string(), pattern.text.unwrap().to_string()))
        .collect()
}

/// Writes texts that start with the id of their pattern. All have the same length, so that the
/// clones often have different records at the same log positions.
fn diverge(store: &Path, machine: &str, sessions: usize, random: &mut Random) {
    for session in 0..sessions {
        let handle = Store::open(store).unwrap();
        let space = handle.space("default").unwrap();
        // A search index is only saved after some hundred changes.
        let count = random.pick(&[1, 1, 3, 250]);
        let first = random.below(400);
        let observations = (first..first + count).map(|number| {
            let id = format!("p{number:03}");
            Observation::new(&id).text(format!("{id} {machine} {session}"))
        });
        space.observe_all(observations).unwrap();

        match random.below(6) {
            0 => handle.maintenance().compact().unwrap(),
            // Opens sled, which a short-lived process does not.
            1 | 2 => drop(space.replication().root().unwrap()),
            3 | 4 => drop(space.query().text(machine).limit(1).run().unwrap()),
            _ => {}
        }
    }
}

/// Whether all records are readable, and all log files come from one clone.
fn has_intact_log(store: &Path, clones: [&Path; 2]) -> bool {
    let log_files = |store: &Path| -> Vec<_> {
        let files = files(store)
            .into_iter()
            .filter(|file| file.extension() == Some("log".as_ref()));
        files
            .map(|file| (fs::read(store.join(&file)).unwrap(), file))
            .collect()
    };
    let log = Log::open(Arc::new(
        LogDirectory::open_read_only(&store.join("log")).unwrap(),
    ))
    .unwrap();
    log.verify().unwrap().is_empty() && clones.map(log_files).contains(&log_files(store))
}

#[test]
#[ignore = "slow"]
fn files_of_a_diverged_clone_never_mix_up_patterns() {
    let mut intact_logs = 0;
    // Seed 85 combines a log that does not end with an extent record with the index of a compacted
    // clone.
    let regression = has_default_seeds().then_some(85);
    for seed in regression.into_iter().chain(seeds(20, 20)) {
        let mut random = Random::new(seed);
        let directory = tempfile::tempdir().unwrap();
        let [desk, laptop] = ["desk", "laptop"].map(|name| directory.path().join(name));
        diverge(&desk, "base", 1 + random.below(2), &mut random);
        copy_files(&desk, &laptop, "");
        diverge(&desk, "desk", random.below(3), &mut random);
        diverge(&laptop, "note", 1 + random.below(2), &mut random);

        for round in 0..5 {
            let context = format!("seed {seed}, round {round}");
            let mixed = directory.path().join(format!("mixed-{round}"));
            copy_files(&desk, &mixed, "");
            for file in files(&desk).union(&files(&laptop)) {
                if random.percent(50) {
                    continue;
                }
                if laptop.join(file).exists() {
                    copy_file(&laptop, &mixed, file);
                } else if file.starts_with("index") {
                    fs::remove_file(mixed.join(file)).unwrap();
                }
            }

            if has_intact_log(&mixed, [&desk, &laptop]) {
                intact_logs += 1;
                assert_reads_match_log(&mixed, &context);
            } else {
                assert_no_foreign_text(&mixed, &context);
            }
        }
    }
    if has_default_seeds() {
        assert!(intact_logs > 0);
    }
}

fn assert_reads_match_log(store: &Path, context: &str) {
    let log_only = store.with_extension("log-only");
    copy_files(store, &log_only, "log");
    copy_file(store, &log_only, "FORMAT".as_ref());
    let expected = texts(&open(&log_only));

    let handle = Store::open(store).unwrap();
    let space = handle.space("default").unwrap();
    assert_eq!(texts(&space), expected, "{context}");
    for machine in ["base", "desk", "note"] {
        let results = space.query().text(machine).limit(1_000).run().unwrap();
        let ids: BTreeSet<_> = results.iter().map(|hit| hit.pattern.id.as_str()).collect();
        let matching = expected.iter().filter(|(_, text)| text.contains(machine));
        assert_eq!(
            ids,
            matching.map(|(id, _)| id.as_str()).collect(),
            "{context}: {machine}"
        );
    }
    let damage = handle.maintenance().verify().unwrap();
    assert!(damage.is_empty(), "{context}: {damage:?}");
}

fn assert_no_foreign_text(store: &Path, context: &str) {
    let space = match Store::open(store) {
        Err(error) if error.to_string().contains("different stores or copies") => return,
        store => store.unwrap().space("default").unwrap(),
    };
    for number in 0..650 {
        let id = format!("p{number:03}");
        if let Ok(Some(pattern)) = space.get(&id) {
            let text = pattern.text.unwrap().to_string();
            assert!(
                text.starts_with(&id),
                "{context}: {id} has the text {text:?}"
            );
        }
    }
}

/// Two stores whose logs have the same length, and differ in one pattern.
fn desk_and_laptop(directory: &Path) -> [PathBuf; 2] {
    let [desk, laptop] = ["desk", "laptop"].map(|name| directory.join(name));
    open(&desk)
        .observe(Observation::new("tea").text("likes green tea"))
        .unwrap();
    copy_files(&desk, &laptop, "");
    for (store, id, text) in [
        (&desk, "piano", "plays piano"),
        (&laptop, "chess", "plays chess"),
    ] {
        let space = open(store);
        space.observe(Observation::new(id).text(text)).unwrap();
        // Enough to save a search index.
        space
            .observe_all((0..300).map(|n| Observation::new(format!("n{n}")).text("x")))
            .unwrap();
        space.query().text("plays").limit(1).run().unwrap();
        space.replication().root().unwrap();
    }
    [desk, laptop]
}

/// A copied `FORMAT` gets a new log id, which invalidates search indexes anyway. A file sync tool
/// leaves `FORMAT` in place.
#[test]
fn indexes_are_rebuilt_when_only_the_log_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let [desk, laptop] = desk_and_laptop(directory.path());
    assert!(
        files(&desk)
            .iter()
            .any(|file| file.to_str().unwrap().starts_with("index/search-"))
    );
    let search_indexes = directory.path().join("search");
    for file in files(&desk)
        .iter()
        .filter(|file| file.to_str().unwrap().contains("search-"))
    {
        copy_file(&desk, &search_indexes, file);
    }

    copy_files(&laptop, &desk, "log");
    assert_eq!(texts(&open(&desk)), texts(&open(&laptop)));

    // Rebuilding the main index has deleted the search index.
    copy_files(&search_indexes, &desk, "");
    let results = open(&desk).query().text("chess").limit(10).run().unwrap();
    assert_eq!(results.len(), 1);
    assert_eq!(results[0].pattern.id.as_str(), "chess");
}

#[test]
fn sled_is_not_used_with_the_snapshot_file_of_a_clone() {
    let directory = tempfile::tempdir().unwrap();
    let [desk, laptop] = desk_and_laptop(directory.path());
    // sled writes its snapshot when it is opened.
    let has_fingerprint = |store: &Path| {
        let index = SledIndex::open(&store.join("index")).unwrap();
        index.get(&[0, 0]).unwrap().is_some()
    };
    assert!(has_fingerprint(&desk) && has_fingerprint(&laptop));
    assert!(
        has_fingerprint(&desk),
        "an index with its own snapshot is trusted"
    );

    let is_snapshot = |file: &PathBuf| file.to_str().unwrap().contains("snap.");
    for file in files(&desk).into_iter().filter(is_snapshot) {
        fs::remove_file(desk.join(file)).unwrap();
    }
    for file in files(&laptop).into_iter().filter(is_snapshot) {
        copy_file(&laptop, &desk, &file);
    }
    assert!(!has_fingerprint(&desk));
}

#[test]
fn a_damaged_log_is_not_repaired_from_the_index_of_a_clone() {
    let directory = tempfile::tempdir().unwrap();
    let [desk, laptop] = desk_and_laptop(directory.path());
    copy_files(&laptop, &desk, "index");
    let mut log = fs::read(desk.join(FIRST_LOG_FILE)).unwrap();
    let offset = log.windows(5).position(|bytes| bytes == b"green").unwrap();
    log[offset] ^= 1;
    fs::write(desk.join(FIRST_LOG_FILE), log).unwrap();

    let store = Store::open(&desk).unwrap();
    assert_eq!(store.maintenance().repair().unwrap().records, 1);
    let space = store.space("default").unwrap();
    assert_eq!(
        space.get("piano").unwrap().unwrap().text.unwrap().as_str(),
        "plays piano"
    );
    assert_eq!(space.find("chess").unwrap(), None);
}

#[test]
fn an_untrusted_index_still_reports_a_missing_log_file() {
    let directory = tempfile::tempdir().unwrap();
    let space = open(directory.path());
    for batch in 0..2 {
        let long = |n| Observation::new(format!("{batch}-{n}")).text("rain ".repeat(12_000));
        space.observe_all((0..150).map(long)).unwrap();
    }
    drop(space);
    // As if sled had been opened with another snapshot file.
    let index = SledIndex::open(&directory.path().join("index")).unwrap();
    index.apply(&Batch::from([([0, 1].into(), None)])).unwrap();
    index.sync().unwrap();
    drop(index);
    fs::remove_file(directory.path().join(FIRST_LOG_FILE)).unwrap();

    assert_eq!(
        Store::open(directory.path())
            .unwrap()
            .maintenance()
            .verify()
            .unwrap()
            .lost
            .len(),
        150
    );
}

#[test]
fn an_embedding_of_another_pattern_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let writer = support::writer(
        LogDirectory::open(directory.path()).unwrap(),
        MemoryIndex::default(),
    );
    let space = SpaceName::new("default").unwrap();
    writer.create_space(&space).unwrap();
    for (id, value) in [("rain", 1.0), ("snow", 2.0)] {
        writer
            .write(
                &space,
                vec![(support::observe(id, &["e"], id, &[value]), 1)],
            )
            .unwrap();
    }

    let number = writer.space(&space).unwrap().number;
    let reader = writer.reader();
    let [rain, snow] = ["rain", "snow"].map(|id| {
        let key = consilience_crdt::model::codec::key("default", &support::pattern(id));
        reader
            .pattern(number, &key, consilience::storage::Detail::Head)
            .unwrap()
            .unwrap()
    });
    let misplaced = rain
        .contents
        .keys()
        .copied()
        .zip(snow.contents.values().copied())
        .collect();
    let error = reader.contents(&rain.pattern, &misplaced).unwrap_err();
    assert!(
        error.to_string().contains("does not match its digest"),
        "{error}"
    );
}

#[test]
fn verify_finds_a_missing_row_and_repair_rebuilds_the_index() {
    let directory = tempfile::tempdir().unwrap();
    let index = MemoryIndex::default();
    let writer = support::writer(LogDirectory::open(directory.path()).unwrap(), index.clone());
    let space = SpaceName::new("default").unwrap();
    writer.create_space(&space).unwrap();
    writer
        .write(
            &space,
            vec![(support::observe("rain", &["e"], "rain", &[1.0]), 1)],
        )
        .unwrap();
    assert_eq!(writer.check_index().unwrap().mismatches, 0);

    let key = consilience_crdt::model::codec::key("default", &support::pattern("rain"));
    let mut removal = Batch::new();
    let mut collect = |row: &[u8], _: &[u8]| {
        if row.ends_with(&key.0) {
            removal.insert(row.into(), None);
        }
        Ok(true)
    };
    index.scan(&[], &[], &mut collect).unwrap();
    index.apply(&removal).unwrap();
    assert_eq!(writer.check_index().unwrap().mismatches, 1);

    assert!(writer.repair().unwrap().is_empty());
    assert_eq!(writer.check_index().unwrap().mismatches, 0);
    assert_eq!(writer.page(&space, Key::default()).unwrap().0.len(), 1);
}
