//! Tests sharing a store between processes, and closing it.

use std::process::Command;
use std::sync::mpsc;
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;
use std::{env, fs};

use consilience::{ErrorKind, Maintenance, Store};

use super::{dump, ids, load, rain};

#[test]
fn another_process_can_use_an_open_store() {
    let folder = tempfile::tempdir().unwrap();
    let open = Store::open(folder.path()).unwrap();
    let space = open.space("s").unwrap();
    for number in 0..10 {
        space.observe(rain(number)).unwrap();
    }
    assert_eq!(
        Store::open(folder.path()).err().unwrap().kind(),
        ErrorKind::Locked
    );

    let attached = Store::options().attached().open(folder.path()).unwrap();
    let other = attached.space("s").unwrap();
    assert_eq!(
        other.replication().root().unwrap(),
        space.replication().root().unwrap()
    );
    assert_eq!((ids(&other), dump(&other)), (ids(&space), dump(&space)));
    other.observe(rain(10)).unwrap();
    assert_eq!(space.get("rain-10").unwrap(), other.get("rain-10").unwrap());
    let error = other
        .observe(rain(11).confidence(f64::INFINITY))
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);

    let copy = Store::in_memory().unwrap();
    copy.space("s").unwrap().observe(rain(20)).unwrap();
    assert_eq!(load(&attached, &self::dump(&copy.space("s").unwrap())), 1);
    assert!(space.get("rain-20").unwrap().is_some());

    drop((open, space));
    assert!(
        Store::options().attached().open(folder.path()).is_err(),
        "the socket must be gone"
    );
    // A call in flight may keep the store open briefly.
    while other.get("rain-1").is_ok() {
        thread::yield_now();
    }
}

#[test]
#[ignore = "slow"]
fn a_shared_store_outlives_each_process_that_has_it_open() {
    let folder = tempfile::tempdir().unwrap();
    let first = Store::options().shared().open(folder.path()).unwrap();
    let others = [(); 2].map(|()| Store::options().shared().open(folder.path()).unwrap());
    assert!(!first.is_attached() && others.iter().all(Store::is_attached));
    assert_eq!(
        Store::open(folder.path()).err().unwrap().kind(),
        ErrorKind::Locked
    );

    let writers = others.map(|store| {
        thread::spawn(move || {
            let space = store.space("s").unwrap();
            for number in 0..200 {
                space
                    .cite("p", [format!("{:?}-{number}", thread::current().id())])
                    .unwrap();
            }
            // The writers continue after `first` is dropped, because one of them opens the store.
            space.get("p").unwrap().unwrap().episodes.len()
        })
    });

    thread::sleep(Duration::from_millis(20));
    drop(first);
    let seen = writers.map(|writer| writer.join().unwrap());

    let store = Store::options().shared().open(folder.path()).unwrap();
    let pattern = store.space("s").unwrap().get("p").unwrap().unwrap();
    assert_eq!(
        (pattern.episodes.len(), seen.into_iter().max()),
        (400, Some(400))
    );
}

#[test]
fn a_process_is_notified_when_it_takes_over_a_shared_store() {
    let folder = tempfile::tempdir().unwrap();
    let first = Store::options().shared().open(folder.path()).unwrap();
    let (sender, opened) = mpsc::channel();
    let report = |name| {
        let sender = sender.clone();
        move |store: &Store| sender.send((name, store.is_attached())).unwrap()
    };
    first.when_opened(report("first"));
    assert_eq!(opened.try_recv(), Ok(("first", false)));

    let [second, third] = [(); 2].map(|()| Store::options().shared().open(folder.path()).unwrap());
    second.when_opened(report("second"));
    third.when_opened(report("third"));
    drop(third);
    assert!(opened.recv_timeout(Duration::from_millis(50)).is_err());

    drop(first);
    assert_eq!(
        opened.recv_timeout(Duration::from_secs(60)),
        Ok(("second", false))
    );
}

#[test]
fn closing_a_store_stops_everything_that_uses_it() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let space = store.space("s").unwrap();
    space.cite("p", ["e"]).unwrap();
    let attached = Store::options().attached().open(folder.path()).unwrap();
    for store in [attached, store] {
        let is_attached = store.is_attached();
        let space = store.space("s").unwrap();
        let watcher = space.watch(Some(space.cursor().unwrap()));
        let watcher = thread::spawn(move || watcher.count());
        let reader = space.clone();
        let reader = thread::spawn(move || while reader.get("p").is_ok() {});

        thread::sleep(Duration::from_millis(20));
        store.close();
        if !is_attached {
            // The directory is unlocked even though `space` still exists.
            let space = Store::open(folder.path()).unwrap().space("s").unwrap();
            assert!(space.get("p").unwrap().is_some());
        }
        reader.join().unwrap();
        assert_eq!(space.get("p").unwrap_err().kind(), ErrorKind::Closed);
        assert_eq!(store.status().unwrap_err().kind(), ErrorKind::Closed);
        store.close();
        assert_eq!(watcher.join().unwrap(), 0);
    }
}

/// On Unix, a child process shares its parent's open files, and their locks, until it calls `exec`.
#[test]
fn a_repair_releases_its_lock_while_other_threads_start_processes() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    store.space("s").unwrap().observe(rain(0)).unwrap();
    drop(store);

    let start_processes = || {
        for _ in 0..20 {
            let mut command = Command::new(env::current_exe().unwrap());
            assert!(command.arg("--help").output().unwrap().status.success());
        }
    };
    thread::scope(|scope| {
        let parents = [(); 4].map(|()| scope.spawn(start_processes));
        loop {
            fs::remove_file(folder.path().join("FORMAT")).unwrap();
            Maintenance::repair_directory(folder.path()).unwrap();
            if parents.iter().all(ScopedJoinHandle::is_finished) {
                break;
            }
        }
    });

    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    assert!(space.get("rain-0").unwrap().is_some());
}
