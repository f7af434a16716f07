use std::fs;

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
