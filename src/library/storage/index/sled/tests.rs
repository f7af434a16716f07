use std::fs;

use super::segments::{PAGES, SEGMENT_SIZE};
use super::*;
use crate::storage::index::rows::{EPISODES, Kind};

const PATTERNS: &[u8] = &[Kind::Pattern as u8];

/// Sets or deletes random rows, a few of which are stored in parts.
fn random_batch(random: &mut fastrand::Rng, rows: usize) -> Batch {
    let row = |_| {
        let key = [PATTERNS, &random.u16(..400).to_be_bytes()].concat();
        let value = vec![random.u8(..); random.usize(..4500)];
        (key.into(), (random.u8(..4) > 0).then(|| value.into()))
    };
    (0..rows).map(row).collect()
}

fn rows(index: &dyn Index) -> Vec<Vec<u8>> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push([key, value].concat());
        Ok(true)
    };
    index.scan(PATTERNS, &[], &mut visit).unwrap();
    rows
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in directory::entries(from).unwrap() {
        let copy = to.join(entry.file_name().unwrap());
        if entry.is_dir() {
            copy_directory(&entry, &copy);
        } else {
            fs::copy(entry, copy).unwrap();
        }
    }
}

#[test]
#[cfg_attr(windows, ignore = "copies a locked file")]
fn a_renewal_loses_no_write_wherever_it_is_interrupted() {
    let on_disk = |directory: &Path| SledIndex::open(directory).unwrap();
    for open in [on_disk, SledIndex::in_memory] {
        let directory = tempfile::tempdir().unwrap();
        let index = open(directory.path());
        let expected = MemoryIndex::default();
        let mut random = fastrand::Rng::with_seed(1);
        let mut write = |count| {
            let batch = random_batch(&mut random, count);
            index.apply(&batch).unwrap();
            expected.apply(&batch).unwrap();
        };
        write(600);

        index.begin_renewal().unwrap();
        let mut old = None;
        while old.is_none() {
            old = index.step_renewal().unwrap();
            write(10);
            assert_eq!(rows(&index), rows(&expected));

            index.sync().unwrap();
            let image = tempfile::tempdir().unwrap();
            copy_directory(directory.path(), image.path());
            let recovered = rows(&SledIndex::open(image.path()).unwrap());
            if index.is_in_memory() {
                assert_eq!(recovered, [] as [Vec<u8>; 0]);
            } else {
                assert_eq!(recovered, rows(&expected));
            }

            let entries = directory::entries(image.path()).unwrap();
            let generations: BTreeSet<_> = entries.iter().map(|path| generation_of(path)).collect();
            assert_eq!(generations.len(), 1);
        }
    }
}

#[test]
fn clearing_the_index_fails_its_renewal() {
    let directory = tempfile::tempdir().unwrap();
    let index = SledIndex::open(directory.path()).unwrap();
    let batch = random_batch(&mut fastrand::Rng::with_seed(1), 200);
    index.apply(&batch).unwrap();
    index.begin_renewal().unwrap();
    assert!(index.step_renewal().unwrap().is_none());

    index.clear().unwrap();
    assert!(index.step_renewal().is_err());
    assert_eq!(rows(&index), [] as [Vec<u8>; 0]);
}

#[test]
fn a_purge_deletes_every_file_that_was_not_named() {
    let directory = tempfile::tempdir().unwrap();
    let index = SledIndex::open(directory.path()).unwrap();
    let path = |name| directory.path().join(name);
    for name in ["kept", "table", "db (conflicted copy)", "sled-01", "sled-7"] {
        fs::write(path(name), "marigold").unwrap();
    }

    index.purge(&[path("kept")].into()).unwrap();
    let mut entries = directory::entries(directory.path()).unwrap();
    entries.sort();
    assert_eq!(entries, ["kept", "sled-2"].map(path));
}

#[test]
#[ignore = "slow"]
fn replaced_blocks_leave_fewer_obsolete_pages_than_other_rows() {
    let size = |prefix: &[u8]| {
        let directory = tempfile::tempdir().unwrap();
        let generation = Generation::open(directory.path(), 1).unwrap();
        let mut random = fastrand::Rng::with_seed(1);
        for round in 0..30_000_u32 {
            let key = [prefix, &random.u32(..=round / 6).to_be_bytes()].concat();
            let value = vec![random.u8(..); 1000];
            generation
                .apply(&[(key.into(), Some(value.into()))].into())
                .unwrap();
        }
        generation.size().unwrap()
    };

    // The file never shrinks, and grows whenever sled's threads are late to free a segment. The
    // smallest of several runs is therefore the one that the scheduler has disturbed least.
    let [blocks, others] =
        [EPISODES, PATTERNS].map(|prefix| (0..5).map(|_| size(prefix)).min().unwrap());
    assert!(3 * blocks < 2 * others, "{blocks} and {others} bytes");
}

#[test]
#[cfg_attr(windows, ignore = "segments have no checksums there")]
fn damage_to_a_new_segment_leaves_an_earlier_state_or_an_error() {
    const SECTOR: usize = 4096;
    const SEGMENT: usize = SEGMENT_SIZE as usize;
    // Written last, as a commit writes its position.
    const LAST: &[u8] = &[u8::MAX];

    let intact = tempfile::tempdir().unwrap();
    let index = SledIndex::open(intact.path()).unwrap();
    // A few updates leave each page in place, so sled cannot tell that one is missing.
    for (length, step) in [(0, 1), (4000, 8)] {
        let key = |number: u16| [PATTERNS, &number.to_be_bytes()].concat().into();
        let row = |number| (key(number), Some(vec![1; length].into()));
        let batch = (0..4000).step_by(step).map(row).collect();
        index.apply(&batch).unwrap();
    }
    let last = Batch::from([(LAST.into(), Some([].into()))]);
    index.apply(&last).unwrap();
    index.sync().unwrap();
    let expected = rows(&index);
    drop(index);
    SledIndex::wait_until_unlocked(intact.path());

    let pages = |directory: &Path| generation_path(directory, 1).join(PAGES);
    let length = fs::read(pages(intact.path())).unwrap().len();
    for at in (0..length - SECTOR).step_by(SEGMENT / 2) {
        for truncates in [false, true] {
            let damaged = tempfile::tempdir().unwrap();
            copy_directory(intact.path(), damaged.path());
            let mut bytes = fs::read(pages(damaged.path())).unwrap();
            if truncates {
                bytes.truncate(at);
            } else {
                bytes[at..at + SECTOR].fill(0);
            }
            fs::write(pages(damaged.path()), bytes).unwrap();

            let index = SledIndex::open(damaged.path()).unwrap();
            if matches!(index.get(LAST), Ok(Some(_))) {
                let mut found = Vec::new();
                let scanned = index.scan(PATTERNS, &[], &mut |key, value| {
                    found.push([key, value].concat());
                    Ok(true)
                });
                assert!(scanned.is_err() || found == expected, "{at} {truncates}");
            }
        }
    }
}

/// Writes enough that sled seals several segments, and reuses some.
fn fill_segments(index: &SledIndex, random: &mut fastrand::Rng) {
    for _ in 0..8 {
        index.apply(&random_batch(random, 200)).unwrap();
    }
}

#[test]
#[cfg_attr(windows, ignore = "segments have no checksums there")]
fn a_crash_is_not_taken_for_damage_to_a_segment() {
    let directory = tempfile::tempdir().unwrap();
    let index = SledIndex::open(directory.path()).unwrap();
    let mut random = fastrand::Rng::with_seed(2);
    fill_segments(&index, &mut random);
    index.sync().unwrap();
    let generation = generation_path(directory.path(), 1);
    let checksums = fs::read(generation.join("checksums")).unwrap();

    // The process writes on, and is killed before it saves further checksums.
    fill_segments(&index, &mut random);
    index.sync().unwrap();
    let expected = rows(&index);
    drop(index);
    SledIndex::wait_until_unlocked(directory.path());
    fs::write(generation.join("checksums"), checksums).unwrap();

    let is_kept = rows(&SledIndex::open(directory.path()).unwrap()) == expected;
    assert!(is_kept);
}
