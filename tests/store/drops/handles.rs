//! What applications see while a space is being dropped, afterwards, and once it is added again.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use consilience::exchange::Exchanger;
use consilience::writer::JournalCursor;
use consilience::{Change, ErrorKind, Observation, Store, Versions};
use consilience_crdt::replica::{Client, Next, Server};

use super::{
    add, assert_dropped, assert_fenced, begin, contains, drop_space, dump, finish, load, name,
    note, wait, writer_of,
};
use crate::support;

#[test]
fn a_fence_stops_local_writes_but_not_reads_or_peers() {
    let store = Store::in_memory().unwrap();
    let writer = writer_of(&store);
    let space = store.space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    space.observe(note("tea", "green")).unwrap();
    space.observe(note("old", "gone")).unwrap();
    space.trash().put(["old"], "ada").unwrap();
    let tombstones = space.replication().tombstones().unwrap().unwrap();

    let peer = Store::in_memory().unwrap();
    peer.space("a").unwrap().cite("first", ["e"]).unwrap();
    let remote = peer.space("s").unwrap();
    remote.cite("remote", ["e"]).unwrap();
    let events = remote
        .replication()
        .events_since(&Versions::default())
        .unwrap();
    let backup = dump(&peer);

    let versions = begin(&writer, "s").unwrap();
    assert!(!versions.patterns.is_empty() && !versions.tombstones.is_empty());
    assert_fenced(space.cite("tea", ["ep-2"]));
    assert_fenced(space.remove("tea"));
    assert_fenced(space.queue(note("p", "q")).and_then(|()| space.flush()));
    assert_fenced(feed.report([note("p", "q")]));
    assert_fenced(space.trash().put(["tea"], "ada"));
    assert_fenced(space.trash().restore("old"));
    assert_fenced(space.erase(["tea"], Duration::ZERO));
    assert_fenced(tombstones.cite("p", ["e"]));
    assert_fenced(space.replication().apply(&events));
    assert_fenced(load(&store, &backup));
    assert_fenced(store.restore(&mut backup.as_slice(), None));
    assert!(store.existing_space("a").is_err(), "nothing is half loaded");

    // Compaction reopens all replicas.
    store.space("other").unwrap().cite("p", ["e"]).unwrap();
    store.maintenance().compact().unwrap();
    assert_fenced(space.cite("tea", ["ep-2"]));
    assert_eq!(begin(&writer, "s").unwrap(), versions);
    assert!(space.get("tea").unwrap().is_some());

    wait(|done| writer.submit(&name("s"), move |replica| replica.apply_all(&events), done))
        .unwrap();
    assert!(space.get("remote").unwrap().is_some());

    // No peer has confirmed the remote event, so it must not be deleted.
    let error = finish(&writer, "s").unwrap_err();
    assert_eq!(
        error.reason(),
        Some(consilience::ErrorReason::SpaceDropping)
    );
    assert_ne!(begin(&writer, "s").unwrap(), versions);

    writer.cancel_drop(name("s"));
    space.cite("tea", ["ep-2"]).unwrap();
    assert_eq!(finish(&writer, "s").unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(space.len().unwrap(), 2);
}

#[test]
fn only_existing_replicated_spaces_can_be_dropped() {
    let store = Store::in_memory().unwrap();
    let writer = writer_of(&store);
    store.space(".local").unwrap();
    assert_eq!(
        begin(&writer, ".local").unwrap_err().kind(),
        ErrorKind::Invalid
    );
    assert_eq!(
        begin(&writer, "missing").unwrap_err().kind(),
        ErrorKind::NotFound
    );
    store.space("missing").unwrap().cite("p", ["e"]).unwrap();
}

#[test]
fn taking_a_new_identity_cancels_a_drop() {
    let store = Store::in_memory().unwrap();
    let writer = writer_of(&store);
    let space = store.space("s").unwrap();
    space.observe(note("tea", "green").confidence(0.5)).unwrap();
    begin(&writer, "s").unwrap();
    store.maintenance().separate().unwrap();
    assert!(finish(&writer, "s").is_err());
    assert_eq!(space.len().unwrap(), 1);
}

#[test]
fn handles_fail_after_a_drop_and_work_without_stale_state_after_an_add() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    let attached = Store::options().attached().open(&directory).unwrap();
    let writer = writer_of(&store);
    // The feeds of this space have names that start like those of the dropped one.
    store.space("s/t").unwrap().feed("engine").unwrap();

    let spaces = [store.space("s").unwrap(), attached.space("s").unwrap()];
    let feed = spaces[0].feed("engine").unwrap();
    assert_eq!(feed.report([note("tea", "green")]).unwrap().changed, 1);
    let cursor = spaces[0].cursor().unwrap();
    let mut watch = spaces[1].watch(Some(cursor));
    let watcher = thread::spawn(move || (watch.next(), watch.next()));
    for space in &spaces {
        assert_eq!(space.current_beliefs().unwrap().len(), 1);
        assert_eq!(space.query().text("green").limit(5).run().unwrap().len(), 1);
    }
    let snapshot = Arc::downgrade(&spaces[0].snapshot().unwrap());

    let mut seen = JournalCursor::default();
    assert!(writer.changed_spaces(&mut seen).contains(&name("s/t")));
    drop_space(&writer, "s");
    let changed = writer.changed_spaces(&mut seen);
    assert!(changed.contains(&name("s")) && !changed.contains(&name("s/t")));
    assert_eq!(writer.dropped_spaces(), ["s"]);
    assert_eq!(store.spaces().unwrap(), [".feed/s/t/engine", "s/t"]);
    assert!(snapshot.upgrade().is_none(), "the cache is freed");

    let (error, end) = watcher.join().unwrap();
    assert_dropped(error.unwrap());
    assert!(end.is_none());
    for space in &spaces {
        assert_dropped(space.get("tea"));
        assert_dropped(space.len());
        assert_dropped(space.query().text("green").limit(5).run());
        assert_dropped(space.cite("tea", ["e"]));
        assert_dropped(space.trash().put(["tea"], "ada"));
        assert_dropped(space.feed("another"));
    }
    assert_dropped(store.space("s"));
    assert_dropped(attached.existing_space("s"));
    assert_dropped(wait(|done| writer.submit_space(name("s"), done)));
    assert_eq!(store.status().unwrap().spaces.len(), 2);

    writer.changed_spaces(&mut seen);
    add(&writer, "s").unwrap();
    assert!(writer.changed_spaces(&mut seen).contains(&name("s")));
    assert_eq!(writer.dropped_spaces(), [] as [consilience::SpaceName; 0]);
    for space in &spaces {
        assert!(space.current_beliefs().unwrap().is_empty());
        assert_eq!(space.query().text("green").limit(5).run().unwrap(), []);
        let first = space.watch(Some(cursor)).next().unwrap();
        assert_eq!(first.unwrap(), Change::Reset);
    }
    assert_eq!(feed.report([note("tea", "green")]).unwrap().changed, 1);
    add(&writer, "s").unwrap();
    assert_eq!(spaces[1].len().unwrap(), 1);
}

#[test]
fn a_space_that_is_added_again_has_a_new_actor_and_owns_its_old_opinions() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    let tea = |confidence| {
        Observation::new("tea")
            .episodes(["e"])
            .confidence(confidence)
    };
    store.space("s").unwrap().observe(tea(0.25)).unwrap();
    let backup = dump(&store);
    let old = begin(&writer_of(&store), "s").unwrap();
    drop(store);

    // The second drop comes before the opinion has returned.
    for _ in 0..2 {
        let store = Store::open(&directory).unwrap();
        drop_space(&writer_of(&store), "s");
        store.maintenance().compact().unwrap();
        add(&writer_of(&store), "s").unwrap();
    }

    let store = Store::open(&directory).unwrap();
    let space = store.space("s").unwrap();
    space.cite("new", ["e"]).unwrap();
    load(&store, &backup).unwrap();
    let new = begin(&writer_of(&store), "s").unwrap();
    assert!(new.patterns.len() == 2 && new.patterns.contains(&old.patterns[0]));
    writer_of(&store).cancel_drop(name("s"));

    // A foreign opinion would be hidden instead of replaced.
    space.observe(tea(0.75)).unwrap();
    let entries = writer_of(&store).run(&name("s"), |replica| {
        replica.entries(&support::pattern("tea"))
    });
    let entries = entries.unwrap();
    let opinions = entries.iter().filter(|(_, entry)| entry.opinion.is_some());
    assert_eq!(opinions.count(), 1);
}

#[test]
fn a_pull_does_not_continue_into_the_new_replica() {
    let store = Store::in_memory().unwrap();
    let writer = writer_of(&store);
    store.space("s").unwrap().cite("tea", ["e"]).unwrap();
    let mut client = Client::default();
    let next = writer.load_step(&name("s"), &mut client, None).unwrap();
    assert!(matches!(next, Next::Send(_)));
    let response = support::ask(&mut Server::default(), &mut support::replica(7), next);

    drop_space(&writer, "s");
    add(&writer, "s").unwrap();
    assert_fenced(writer.load_step(&name("s"), &mut client, Some(response)));
}

#[test]
fn compaction_removes_the_bytes_of_a_dropped_space() {
    for has_other_space in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(&directory).unwrap();
        if has_other_space {
            store
                .space("other")
                .unwrap()
                .observe(note("p", "kept"))
                .unwrap();
        }
        // Enough patterns for the search index to be saved.
        let notes = (0..250).map(|number| note(&format!("p{number}"), "zebra"));
        let feed = store.space("s").unwrap().feed("engine").unwrap();
        assert_eq!(feed.report(notes).unwrap().changed, 250);
        assert_eq!(
            store
                .space("s")
                .unwrap()
                .query()
                .text("zebra")
                .limit(1)
                .run()
                .unwrap()
                .len(),
            1
        );
        drop((feed, store));
        assert!(contains(&directory.path().join("index"), "zebra"));

        let store = Store::open(&directory).unwrap();
        drop_space(&writer_of(&store), "s");
        assert!(!contains(&directory.path().join("index"), "zebra"));
        store.maintenance().compact().unwrap();
        assert!(!contains(directory.path(), "zebra") && !contains(directory.path(), "p249"));
        assert!(store.maintenance().verify().unwrap().is_empty());
        drop(store);

        fs::remove_dir_all(directory.path().join("index")).unwrap();
        let store = Store::open(&directory).unwrap();
        assert_dropped(store.space("s"));
        assert_eq!(store.spaces().unwrap().len(), usize::from(has_other_space));
    }
}

#[test]
fn an_erasure_does_not_wait_for_a_dropped_space() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    store
        .space("s")
        .unwrap()
        .observe(note("p", "zebra"))
        .unwrap();
    let key = consilience_crdt::model::codec::key("s", &support::pattern("p"));
    let erasure = consilience::writer::Erasure::new(vec![key]).unwrap();
    store.add_erasures(vec![erasure]).unwrap();
    assert!(store.erase_due().unwrap(), "the removal has not arrived");

    drop_space(&writer_of(&store), "s");
    assert!(!store.erase_due().unwrap());
    assert!(!contains(directory.path(), "zebra"));
}

fn file_names(directory: &Path) -> Vec<std::ffi::OsString> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    names
}

#[test]
fn a_shared_folder_skips_a_dropped_space_and_refills_it_after_an_add() {
    let [directory, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = Store::open(&directory).unwrap();
    let writer = writer_of(&store);
    let space = store.space("s").unwrap();
    space
        .observe_all([note("tea", "green"), note("old", "gone")])
        .unwrap();
    space.trash().put(["old"], "ada").unwrap();
    let mut exchanger = Exchanger::new(&store, folder.path(), None, None).unwrap();
    let mut exchange = || {
        let outcome = exchanger.run().unwrap();
        assert_eq!(outcome.problems, Vec::<String>::new());
        (outcome.received, outcome.written)
    };
    let (_, written) = exchange();
    let files = file_names(folder.path());
    let replica = store.status().unwrap().replica;

    space.cite("unpublished", ["e"]).unwrap();
    begin(&writer, "s").unwrap();
    assert_eq!(exchange(), (0, 0));
    finish(&writer, "s").unwrap();
    assert_eq!(exchange(), (0, 0));
    assert_eq!(file_names(folder.path()), files);
    assert_eq!(store.spaces().unwrap(), [] as [consilience::SpaceName; 0]);

    add(&writer, "s").unwrap();
    assert_eq!(exchange(), (written, 0));
    assert!(space.get("tea").unwrap().is_some());
    assert_eq!(space.trash().list().unwrap().len(), 1);
    assert_eq!(store.status().unwrap().replica, replica);
}

#[test]
fn expiry_skips_a_fenced_space() {
    let store = Store::in_memory().unwrap();
    let writer = writer_of(&store);
    let space = store.space("s").unwrap();
    space.feed("engine").unwrap();
    let tombstones = space.replication().tombstones().unwrap().unwrap();
    // The marker of a pattern that was put in the trash in 1970.
    let expired = Observation::new("p").episodes(["\0kept-1 ada"]).text("old");
    tombstones.observe(expired).unwrap();

    let versions = begin(&writer, "s").unwrap();
    store.maintenance().compact().unwrap();
    assert_eq!(begin(&writer, "s").unwrap(), versions);

    writer.cancel_drop(name("s"));
    store.maintenance().compact().unwrap();
    assert_ne!(begin(&writer, "s").unwrap(), versions);
}

#[test]
fn a_drop_has_every_acknowledged_write_and_never_looks_like_a_removal() {
    let store = Store::in_memory().unwrap();
    let writer = writer_of(&store);
    for round in 0..20 {
        let space = store.space(format!("s{round}")).unwrap();
        space.cite("first", ["e"]).unwrap();
        thread::scope(|scope| {
            let writing = scope.spawn(|| {
                let is_written = |number: &u64| space.cite(number.to_string(), ["e"]).is_ok();
                (1..u64::MAX).find(|number| !is_written(number)).unwrap()
            });
            scope.spawn(|| {
                while let Ok(pattern) = space.get("first") {
                    assert!(pattern.is_some());
                }
            });

            let versions = begin(&writer, space.name()).unwrap();
            finish(&writer, space.name()).unwrap();
            assert_eq!(versions.patterns[0].events, writing.join().unwrap());
        });
    }
}

#[test]
fn a_cached_feed_serves_no_beliefs_of_a_dropped_space() {
    let store = Store::in_memory().unwrap();
    let feed = store.space("s").unwrap().feed("engine").unwrap();
    let feed = consilience::CachedFeed::new(feed, |belief| Some(belief.id.clone()));
    let run = [Observation::new("tea").episodes(["e"])];
    assert_eq!(feed.report(run.clone(), ()).unwrap().refused, []);
    assert_eq!(feed.snapshot().beliefs.len(), 1);

    drop_space(&writer_of(&store), "s");
    assert!(feed.snapshot().beliefs.is_empty());
    assert_dropped(feed.report(run.clone(), ()));
    assert!(feed.snapshot().beliefs.is_empty());

    add(&writer_of(&store), "s").unwrap();
    assert_eq!(feed.report(run, ()).unwrap().refused, []);
    assert_eq!(feed.snapshot().beliefs.len(), 1);
}
