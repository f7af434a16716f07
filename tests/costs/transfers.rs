//! Dumps and shared folders of a store with many spaces.

use std::{fs, io};

use consilience::Store;
use consilience::exchange::Exchanger;

use crate::{allocated, assert_growth, exclusive};

#[test]
fn looking_up_a_space_and_its_tombstones_does_not_list_the_others() {
    let _guard = exclusive();
    assert_growth(10, 2, |size| {
        let store = Store::in_memory().unwrap();
        for number in 0..size {
            store.space(format!("tenant-{number}")).unwrap();
        }
        // The minimum leaves out what background threads allocate.
        let look_up = || {
            let space = store.existing_space("tenant-0").unwrap();
            assert!(space.replication().tombstones().unwrap().is_none());
        };
        (0..5).map(|_| allocated(look_up)).min().unwrap()
    });
}

#[test]
fn the_status_and_a_dump_are_linear_in_the_spaces() {
    let _guard = exclusive();
    assert_growth(20, 12, |size| {
        let store = Store::in_memory().unwrap();
        for number in 0..size {
            store.space(format!("tenant-{number}")).unwrap();
        }
        allocated(|| {
            store.status().unwrap();
            store.dump(&mut io::sink()).unwrap();
        })
    });
}

#[test]
fn a_crowded_folder_keeps_no_superseded_files() {
    let _guard = exclusive();
    let [directory, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = Store::open(&directory).unwrap();
    let space = store.space("s").unwrap();
    let mut exchanger = Exchanger::new(&store, folder.path(), None, None).unwrap();

    // A snapshot, and two deltas of which the second includes the first.
    for files in 1..=3 {
        space.cite("p", [format!("e{files}")]).unwrap();
        assert_eq!(exchanger.run().unwrap().files, files);
    }
    for number in 0..4096 {
        fs::write(folder.path().join(format!("{number}.consilience")), "").unwrap();
    }
    assert_eq!(exchanger.run().unwrap().files, 2);
}

#[test]
#[ignore = "slow"]
fn a_full_folder_names_its_limit_and_gets_no_more_files() {
    let _guard = exclusive();
    let [directory, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = Store::open(&directory).unwrap();
    let mut exchanger = Exchanger::new(&store, folder.path(), None, None).unwrap();
    let count = || {
        let names = fs::read_dir(folder.path()).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".consilience")).count()
    };
    let file = |number| folder.path().join(format!("{number}.consilience"));
    exchanger.run().unwrap();
    for number in count()..320_000 - 2 {
        fs::write(file(number), "").unwrap();
    }

    for space in ["a", "b", "c"] {
        store.space(space).unwrap().cite("p", ["e"]).unwrap();
    }
    let error = exchanger.run().unwrap_err().to_string();
    assert!(error.contains("limit of 320000 files"), "{error}");
    assert_eq!(count(), 320_000);

    fs::remove_file(file(1000)).unwrap();
    assert_eq!(exchanger.run().unwrap().written, 1);
}
