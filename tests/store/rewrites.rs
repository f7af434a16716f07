//! Rewrites of the log, and renewals of the index, in a store that stays in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use consilience::storage::{Batch, Index, MemoryIndex, TemporaryFiles, Visit};
use consilience::writer::SpaceReplica;
use consilience::{Observation, Space, Store};
use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Client, Server};

use super::drops::contains;
use crate::support::{self, ask, observe};

const PATTERNS: usize = 600;

fn note(number: usize, version: usize) -> Observation {
    Observation::new(format!("note-{number}")).text(format!("version {version}"))
}

fn roots(store: &Store) -> [String; 2] {
    ["busy", "idle"].map(|name| {
        store
            .space(name)
            .unwrap()
            .replication()
            .root()
            .unwrap()
            .to_string()
    })
}

/// Overwrites, removes and adds patterns, grows a large one, and reads the results back.
fn write_and_read(space: &Space, round: usize) {
    let id = format!("note-{}", round % PATTERNS);
    if round.is_multiple_of(3) {
        space.remove(&id).unwrap();
        assert!(space.get(&id).unwrap().is_none());
    } else {
        space.observe(note(round % PATTERNS, round)).unwrap();
        let text = space.get(&id).unwrap().unwrap().text.unwrap();
        assert_eq!(text.as_str(), format!("version {round}"));
    }
    space.observe(note(PATTERNS + round, 0)).unwrap();
    space
        .cite("large", (0..10).map(|index| format!("{round}-{index}")))
        .unwrap();
    assert_eq!(
        space.get("large").unwrap().unwrap().episodes.len(),
        10 * round
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_finishes_under_steady_writes_and_loses_none() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let [busy, idle] = ["busy", "idle"].map(|name| store.space(name).unwrap());
    for space in [&busy, &idle] {
        space
            .observe_all((0..PATTERNS).map(|number| note(number, 0)))
            .unwrap();
    }
    idle.observe(Observation::new("marigold").text("marigold"))
        .unwrap();

    thread::scope(|scope| {
        let eraser = scope.spawn(|| {
            store.maintenance().compact().unwrap();
            assert!(contains(&directory.path().join("index"), "marigold"));
            idle.erase(["marigold"], Duration::ZERO).unwrap();
        });
        let writer = scope.spawn(move || {
            for round in (1..).take_while(|_| !eraser.is_finished()) {
                write_and_read(&busy, round);
            }
        });
        while !writer.is_finished() {
            assert!(idle.get("note-7").unwrap().unwrap().text.is_some());
            thread::yield_now();
        }
    });
    assert!(!contains(directory.path(), "marigold"));
    assert!(store.maintenance().verify().unwrap().is_empty());

    let expected = roots(&store);
    drop((idle, store));
    assert_eq!(roots(&Store::open(directory.path()).unwrap()), expected);
    fs::remove_dir_all(directory.path().join("index")).unwrap();
    assert_eq!(roots(&Store::open(directory.path()).unwrap()), expected);
}

#[test]
fn an_erasure_keeps_the_caches_and_cursors_of_other_spaces() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let [erased, other] = ["erased", "other"].map(|name| store.space(name).unwrap());
    let cache = |space: &Space| space.inspect().cache_directory().unwrap();
    let search = |space: &Space| space.query().text("version").ids().unwrap().len();
    for space in [&erased, &other] {
        space.observe(note(0, 0)).unwrap();
        fs::create_dir(cache(space)).unwrap();
        assert_eq!(search(space), 1);
    }
    let mut watch = other.watch(Some(other.cursor().unwrap()));

    erased.erase(["note-0"], Duration::ZERO).unwrap();
    assert!(!cache(&erased).exists() && cache(&other).exists());
    assert!(watch.next_within(Duration::ZERO).unwrap().is_none());
    assert_eq!([&erased, &other].map(search), [0, 1]);

    store.maintenance().compact().unwrap();
    assert!(!cache(&other).exists());
}

#[test]
fn concurrent_erasures_leave_nothing_of_any_tenant() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let secret = |tenant| format!("marigold-{tenant}");
    for tenant in 0..8 {
        let space = store.space(format!("tenant-{tenant}")).unwrap();
        let fact = Observation::new("fact").text(secret(tenant));
        space.observe(fact).unwrap();
    }

    // A call may return after the rewrite of another one, but not before its own text is gone.
    thread::scope(|scope| {
        for tenant in 1..8 {
            let (store, directory) = (&store, directory.path());
            scope.spawn(move || {
                let name = format!("tenant-{tenant}");
                let nodes = store.maintenance().erase_space(name, Duration::ZERO);
                assert!(nodes.unwrap()[0].is_done);
                assert!(!contains(directory, &secret(tenant)));
            });
        }
    });
    assert!(contains(directory.path(), &secret(0)));
}

#[test]
#[cfg(feature = "net")]
fn only_a_node_that_has_had_a_space_cleans_up_for_its_erasure() {
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [owner, former, stranger] = directories
        .each_ref()
        .map(|path| Store::open(path).unwrap());
    let space = owner.space("ada").unwrap();
    space
        .observe(Observation::new("p").text("marigold"))
        .unwrap();
    support::pull(&former.space("ada").unwrap(), &space);
    former.cluster().force_drop_space("ada").unwrap();
    stranger.space("bob").unwrap().observe(note(0, 0)).unwrap();
    space.erase(["p"], Duration::ZERO).unwrap();

    // A cleanup replaces the index by a copy.
    let marker = directories[2].path().join("index/marker");
    fs::write(&marker, "").unwrap();
    assert!(contains(directories[1].path(), "marigold"));
    for store in [&former, &stranger] {
        store.add_erasures(owner.erasures().unwrap()).unwrap();
        consilience::testing::finish_erasures(store).unwrap();
        assert!(!store.erase_due().unwrap());
    }
    assert!(!contains(directories[1].path(), "marigold"));
    assert!(marker.exists());
}

#[test]
fn a_check_of_the_index_reports_nothing_under_steady_writes() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let space = store.space("busy").unwrap();
    let notes = (0..PATTERNS).map(|number| note(number, 0));
    space.observe_all(notes).unwrap();

    thread::scope(|scope| {
        let checker = scope.spawn(|| {
            for _ in 0..3 {
                assert!(store.maintenance().verify().unwrap().is_empty());
            }
        });
        for round in (1..=1000).take_while(|_| !checker.is_finished()) {
            write_and_read(&space, round);
        }
    });
}

/// An index that rejects one batch, when the counter reaches zero.
struct FailsOnce(MemoryIndex, Arc<AtomicUsize>);

impl Index for FailsOnce {
    fn apply(&self, batch: &Batch) -> io::Result<()> {
        if self.1.fetch_sub(1, Ordering::Relaxed) == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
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
fn a_rebuild_of_the_index_during_a_rewrite_revives_no_fetched_state() {
    let space = SpaceName::new("space").unwrap();
    for batches in 0..10 {
        let countdown = Arc::new(AtomicUsize::new(usize::MAX));
        let index = FailsOnce(MemoryIndex::default(), countdown.clone());
        let writer = support::writer(TemporaryFiles::default(), index);
        writer.create_space(&space).unwrap();

        let abandon_catch_up = |replica: &mut SpaceReplica| {
            let mut peer = support::replica(2);
            peer.write(&observe("p", &["e"], "rain", &[1.0]), 1)?;
            peer.truncate(u64::MAX)?;
            let (mut client, mut server) = (Client::default(), Server::default());
            let mut next = client.pull(replica)?;
            while replica.can_truncate(u64::MAX) {
                next = client.receive(replica, ask(&mut server, &mut peer, next))?;
            }
            Ok(peer)
        };
        let mut peer = writer.run(&space, abandon_catch_up).unwrap();

        countdown.store(batches, Ordering::Relaxed);
        writer.rewrite().unwrap();
        countdown.store(usize::MAX, Ordering::Relaxed);
        writer
            .run(&space, move |replica| replica.pull_from(&mut peer))
            .unwrap();
        assert_eq!(writer.pattern_count(&space).unwrap(), 1);
    }
}

#[test]
fn the_texts_in_the_log_are_read_in_pages() {
    let store = Store::in_memory().unwrap();
    let texts = (0..100).map(|id| Observation::new(id.to_string()).text(format!("{id:.<16000}")));
    store.space("s").unwrap().observe_all(texts).unwrap();

    let page = |from| {
        let space = SpaceName::new("s").unwrap();
        store
            .writer()
            .unwrap()
            .inspect(&space, move |replica| replica.logged_texts(from))
            .unwrap()
    };
    let (first, next) = page(0);
    let (second, next) = page(next.unwrap());
    assert_eq!((first.len() + second.len(), next), (100, None));
}
