//! Large patterns, which the index stores in blocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, thread};

use consilience::storage::{Batch, Index, MemoryIndex, TemporaryFiles, Visit, is_of_episodes};
use consilience::writer::Writer;
use consilience::{Observation, Store};
use consilience_crdt::model::{Change, EpisodeId, SpaceName};
use consilience_sim::{CrashingIndex, Random};

use crate::support::{self, pattern, seeds, size};

fn cite(
    writer: &Writer,
    space: &SpaceName,
    id: &str,
    numbers: impl IntoIterator<Item = usize>,
) -> bool {
    let episodes = numbers
        .into_iter()
        .map(|number| EpisodeId::new(&format!("{number:<250}.")).unwrap());
    writer
        .write(
            space,
            vec![(Change::CiteMissing(pattern(id), episodes.collect()), 1)],
        )
        .is_ok()
}

fn count(writer: &Writer, space: &SpaceName) -> usize {
    writer
        .get(space, &pattern("large"))
        .unwrap()
        .unwrap()
        .episodes
        .len()
}

#[test]
fn blocks_survive_a_crash_and_hide_a_failed_write() {
    let files = TemporaryFiles::default();
    let index = CrashingIndex::default();
    let writer = support::writer(files.clone(), index.clone());
    let space = SpaceName::new("s").unwrap();
    writer.create_space(&space).unwrap();
    assert!(cite(&writer, &space, "large", 0..40));

    for number in 40..50 {
        assert!(cite(&writer, &space, "large", [number]));
        // This write alone would advance the position of the index.
        assert!(cite(&writer, &space, &format!("small-{number}"), [0]));
        let recovered = support::writer(files.copy(), index.copy());
        assert_eq!(count(&recovered, &space), number + 1);

        if number % 4 == 0 {
            files.set_free(Some(0));
            assert!(!cite(&writer, &space, "large", [999]));
            files.set_free(None);
        }
        assert_eq!(count(&writer, &space), number + 1);
        assert_eq!(
            recovered.totals(&space).unwrap(),
            writer.totals(&space).unwrap()
        );
    }
}

/// An index that counts the bytes that are written to it.
#[derive(Clone, Default)]
struct CountingIndex(MemoryIndex, Arc<AtomicUsize>);

impl Index for CountingIndex {
    fn apply(&self, batch: &Batch) -> io::Result<()> {
        let size = |(key, row): (&Arc<[u8]>, &Option<Arc<[u8]>>)| {
            key.len() + row.as_ref().map_or(0, |row| row.len())
        };
        self.1
            .fetch_add(batch.iter().map(size).sum(), Ordering::Relaxed);
        self.0.apply(batch)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.0.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        self.0.scan(prefix, from, visit)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        self.0.clear()
    }
}

#[test]
fn one_more_episode_writes_little() {
    const WRITES: usize = 300;
    let index = CountingIndex::default();
    let writer = support::writer(TemporaryFiles::default(), index.clone());
    let space = SpaceName::new("s").unwrap();
    writer.create_space(&space).unwrap();
    // An update rewrites the open block, so it costs about 16 ids. These are as long as a UUID.
    let cite = |numbers: std::ops::Range<usize>| {
        let episodes = numbers.map(|number| EpisodeId::new(&format!("{number:036}")).unwrap());
        let change = Change::CiteMissing(pattern("large"), episodes.collect());
        writer.write(&space, vec![(change, 1)]).unwrap();
    };
    cite(0..200);

    index.1.store(0, Ordering::Relaxed);
    for number in 200..200 + WRITES {
        cite(number..number + 1);
    }

    let mean = index.1.load(Ordering::Relaxed) / WRITES;
    assert!(mean < 2_000, "{mean} bytes");
    assert_eq!(count(&writer, &space), 200 + WRITES);
    assert_eq!(writer.check_index().unwrap().mismatches, 0);
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_crash_after_any_row_restores_a_large_pattern() {
    let files = TemporaryFiles::default();
    let index = CrashingIndex::default();
    let writer = support::writer(files.clone(), index.clone());
    let space = SpaceName::new("s").unwrap();
    writer.create_space(&space).unwrap();

    let episode = |number: usize| EpisodeId::new(&format!("{number:<250}.")).unwrap();
    for round in 0..2 {
        assert!(cite(&writer, &space, "large", 0..30));
        for number in 30..55 {
            assert!(cite(&writer, &space, "large", [number]));
            let retract = Change::Retract(pattern("large"), [episode(number - 3)].into());
            writer.write(&space, vec![(retract, 1)]).unwrap();
        }
        if round == 0 {
            let remove = Change::Remove(pattern("large"));
            writer.write(&space, vec![(remove, 1)]).unwrap();
        }
    }

    let state = |writer: &Writer| {
        let root = writer.run(&space, |replica| replica.root()).unwrap();
        (root, writer.get(&space, &pattern("large")).unwrap())
    };
    let expected = state(&writer);
    for rows in (0..index.unsynced().len()).step_by(size(7, 1)) {
        let recovered = support::writer(files.copy(), index.after_crash(rows));
        assert_eq!(state(&recovered), expected, "after {rows} rows");
    }
}

#[test]
fn a_reader_sees_every_write_while_blocks_are_split() {
    let writer = support::writer(TemporaryFiles::default(), MemoryIndex::default());
    let space = SpaceName::new("s").unwrap();
    writer.create_space(&space).unwrap();
    assert!(cite(&writer, &space, "large", 0..30));

    let written = AtomicUsize::new(30);
    thread::scope(|scope| {
        let writing = scope.spawn(|| {
            for number in 30..400 {
                assert!(cite(&writer, &space, "large", [number]));
                written.store(number + 1, Ordering::SeqCst);
            }
        });
        while !writing.is_finished() {
            let before = written.load(Ordering::SeqCst);
            assert!(count(&writer, &space) >= before);
        }
    });
}

/// A short-lived process changes the pattern on top of the checkpoint, and then opens sled, which
/// may have different blocks.
#[test]
fn short_and_long_processes_take_turns_with_a_large_pattern() {
    let directory = tempfile::tempdir().unwrap();
    let episode = |number: usize| format!("{number:<250}.");
    let mut episodes = 0;
    for turn in 0..12 {
        let store = Store::open(directory.path()).unwrap();
        let space = store.space("s").unwrap();
        for is_long_running in [false, turn % 3 != 1] {
            if is_long_running {
                space.replication().root().unwrap();
            }
            let count = if episodes == 0 { 40 } else { 1 };
            for _ in 0..3 {
                space
                    .cite("large", (episodes..episodes + count).map(episode))
                    .unwrap();
                episodes += count;
            }
            assert_eq!(
                space.get("large").unwrap().unwrap().episodes.len(),
                episodes
            );
        }
        if turn % 3 == 2 {
            assert!(store.maintenance().verify().unwrap().is_empty());
        }
    }
}

#[test]
fn a_snapshot_of_a_growing_belief_equals_a_fresh_read() {
    for seed in seeds(3, 100) {
        let mut random = Random::new(seed);
        let store = Store::in_memory().unwrap();
        let space = store.space("s").unwrap();
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        let belief = || Observation::new("belief").embedding("label", &[1.0, 0.0]);
        let old = belief().episodes((0..200).map(|number| format!("e{number}")));
        if random.percent(30) {
            space.observe(old).unwrap();
        } else {
            drop(feed.report([old]).unwrap());
        }

        for step in 0..60_u8 {
            let count = random.below(3);
            let named = (0..count).map(|_| format!("e{}", 190 + random.below(80)));
            let named: Vec<_> = named.collect();
            let new = belief()
                .episodes(&named)
                .confidence(f64::from(step) / 100.0);
            match random.below(30) {
                0 => space.cite("belief", &named).unwrap(),
                1 | 2 => drop(space.retract("belief", &named).unwrap()),
                3 => space.observe(belief().text(format!("{step}"))).unwrap(),
                4 => drop(store.maintenance().retract_episodes("s", &named).unwrap()),
                5 => drop(feed.report([new.text("a text")]).unwrap()),
                _ => drop(feed.report([new]).unwrap()),
            }
            if random.percent(60) {
                let snapshot = space.snapshot().unwrap();
                let fresh = space.get("belief").unwrap().unwrap();
                assert_eq!(*snapshot["belief"], fresh, "seed {seed}, step {step}");
            }
        }
    }
}

#[test]
fn dropping_a_space_deletes_its_blocks() {
    let index = MemoryIndex::default();
    let writer = support::writer(TemporaryFiles::default(), index.clone());
    let blocks = || {
        let mut count = 0;
        let mut visit = |key: &[u8], _: &[u8]| {
            count += usize::from(is_of_episodes(key));
            Ok(true)
        };
        index.scan(&[], &[], &mut visit).unwrap();
        count
    };
    let [dropped, kept] = ["dropped", "kept"].map(|name| SpaceName::new(name).unwrap());
    for space in [&dropped, &kept] {
        writer.create_space(space).unwrap();
        assert!(cite(&writer, space, "large", 0..40));
    }

    let before = blocks();
    writer.force_drop(dropped).unwrap();
    assert!(before > 2 && blocks() == before / 2);
    assert_eq!(count(&writer, &kept), 40);
}
