//! Tests the ways to follow changes: watchers, snapshots, history and custom transports.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use consilience::{Change, ErrorKind, Observation, Space, Store};
use consilience_crdt::model::EpisodeId;

use super::rain;
use crate::support::pull;

#[test]
fn a_watcher_sees_every_change_and_can_resume() {
    let folder = tempfile::tempdir().unwrap();
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    space.observe(rain(1)).unwrap();
    let timeout = Duration::from_millis(1);
    let mut watch = space.watch(None);
    let mut next = || watch.next_within(Duration::MAX).unwrap().unwrap();
    assert_eq!(next(), Change::Reset);
    assert!(matches!(next(), Change::Updated(pattern) if pattern.id == "rain-1"));

    let writer = {
        let space = space.clone();
        thread::spawn(move || {
            space.remove("rain-1").unwrap();
            space.observe(rain(2)).unwrap();
        })
    };
    // Both changes may be in one commit.
    let changes = [next(), next()];
    assert!(
        changes
            .iter()
            .any(|c| matches!(c, Change::Removed(id) if *id == "rain-1"))
    );
    assert!(
        changes
            .iter()
            .any(|c| matches!(c, Change::Updated(p) if p.id == "rain-2"))
    );

    writer.join().unwrap();
    assert_eq!(watch.next_within(timeout).unwrap(), None);
    let cursor = watch.cursor().unwrap().to_string();
    drop((watch, space));

    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    space.observe(rain(3)).unwrap();
    let mut watch = space.watch(Some(cursor.parse().unwrap()));
    assert!(matches!(watch.next(), Some(Ok(Change::Updated(p))) if p.id == "rain-3"));
    assert_eq!(watch.next_within(timeout).unwrap(), None);
}

/// Cursors into an unchanged space stay valid, however much is written to other spaces.
#[test]
#[ignore = "slow"]
fn a_watcher_of_a_quiet_space_needs_no_reset() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let [quiet, busy] = ["quiet", "busy"].map(|name| store.space(name).unwrap());
    quiet.observe(rain(1)).unwrap();
    let mut watch = quiet.watch(Some(quiet.cursor().unwrap()));
    let first_log_file = || {
        fs::read_dir(folder.path().join("log"))
            .unwrap()
            .map(|f| f.unwrap().path())
            .min()
    };
    let oldest = first_log_file();

    for number in 0..50_u8 {
        let large = |id: u8| {
            let embedding = vec![f32::from(number); 4_096];
            Observation::new(format!("{id}"))
                .episodes(["e"])
                .embedding("label", &embedding)
        };
        busy.observe_all((0..60).map(large)).unwrap();
    }

    assert_ne!(first_log_file(), oldest, "the log has not been compacted");
    assert_eq!(watch.next_within(Duration::ZERO).unwrap(), None);
    quiet.remove("rain-1").unwrap();
    let change = watch.next_within(Duration::MAX).unwrap().unwrap();
    assert!(matches!(change, Change::Removed(id) if id == "rain-1"));
}

#[test]
fn a_watcher_misses_nothing_after_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Store::open(folder.path()).unwrap();
    let store = open();
    store
        .space("s")
        .unwrap()
        .observe_all((0..50).map(rain))
        .unwrap();
    let mut watch = Store::options()
        .attached()
        .open(folder.path())
        .unwrap()
        .space("s")
        .unwrap()
        .watch(None);
    let mut next = || watch.next_within(Duration::from_secs(60));
    assert_eq!(next().unwrap(), Some(Change::Reset));

    drop(store);
    assert_eq!(next().unwrap_err().kind(), ErrorKind::Locked);
    let store = open();
    let updated = (0..50).map(|_| match next().unwrap() {
        Some(Change::Updated(pattern)) => pattern.id.to_string(),
        other => panic!("{other:?}"),
    });
    assert_eq!(updated.collect::<BTreeSet<_>>().len(), 50);
    drop(store);
}

#[test]
fn applications_can_sync_over_a_custom_transport() {
    let [a, b] = [(); 2].map(|()| Store::in_memory().unwrap().space("s").unwrap());
    for number in 0..50 {
        a.observe(rain(number)).unwrap();
    }
    for number in 40..90 {
        b.observe(rain(number)).unwrap();
    }

    for (from, to) in [(&a, &b), (&b, &a)] {
        loop {
            let events = from
                .replication()
                .events_since(&to.replication().versions().unwrap())
                .unwrap();
            if events.is_empty() {
                break;
            }
            to.replication().apply(&events).unwrap();
        }
    }

    assert_eq!(
        (a.replication().root().unwrap(), a.len().unwrap()),
        (b.replication().root().unwrap(), 90)
    );
    let later = b
        .replication()
        .events_since(&a.replication().versions().unwrap())
        .unwrap();
    assert_eq!(later, [] as [u8; 0]);
}

#[test]
fn history_shows_authors_and_concurrent_changes() {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["a", "b"].map(|name| Store::open(folder.path().join(name)).unwrap());
    let [a, b] = stores.each_ref().map(|store| store.space("s").unwrap());
    let ids = stores
        .each_ref()
        .map(|store| Some(store.status().unwrap().replica));
    let observe = |space: &Space, episode: &str, label: &str, vector: &[f32]| {
        let observation = Observation::new("rain")
            .episodes([episode])
            .embedding(label, vector);
        space.observe(observation.confidence(0.5)).unwrap();
    };

    observe(&a, "1", "rain", &[1.0, 0.0]);
    observe(&b, "2", "storm", &[0.0, 1.0]);
    pull(&a, &b);
    observe(&a, "3", "wet", &[1.0, 1.0]);
    a.retract("rain", ["2"]).unwrap();
    pull(&b, &a);
    b.cite("other", ["9"]).unwrap();
    b.remove("rain").unwrap();
    pull(&a, &b);

    // After a store is opened, the first history query reads the whole log.
    drop((a, b, stores));
    let a = Store::open(folder.path().join("a"))
        .unwrap()
        .space("s")
        .unwrap();
    let changes = a.inspect().logged_history("rain").unwrap();
    let label = |label: &str| Some(consilience::Label::new(label).unwrap());
    let seen = |index: usize| {
        let change = &changes[index];
        let names = |ids: &BTreeSet<EpisodeId>| ids.iter().map(ToString::to_string).collect();
        let (cited, removed): (Vec<String>, Vec<String>) =
            (names(&change.episodes), names(&change.removed));
        (
            change.replica.clone(),
            cited.concat(),
            removed.concat(),
            change.concurrent.clone(),
        )
    };

    assert_eq!(changes.len(), 5, "{changes:#?}");
    assert_eq!(seen(0), (ids[0].clone(), "1".into(), String::new(), vec![]));
    assert_eq!(
        seen(1),
        (ids[1].clone(), "2".into(), String::new(), vec![0])
    );
    assert_eq!(seen(2), (ids[0].clone(), "3".into(), String::new(), vec![]));
    assert_eq!(seen(3), (ids[0].clone(), String::new(), "2".into(), vec![]));
    assert_eq!(
        seen(4),
        (ids[1].clone(), String::new(), "13".into(), vec![])
    );
    assert_eq!(
        (&changes[1].label, changes[1].confidence),
        (&label("storm"), Some(0.5))
    );
    assert!(changes[1].at.is_some() && changes[4].at.is_none());
    assert_eq!(a.inspect().logged_history("another").unwrap(), []);
}

#[test]
fn a_snapshot_follows_changes_and_is_shared() {
    let folder = tempfile::tempdir().unwrap();
    let other = Store::in_memory().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let space = store.space("s").unwrap();
    for number in 0..5 {
        space.observe(rain(number)).unwrap();
    }
    let first = space.snapshot().unwrap();
    assert_eq!(first.len(), 5);
    assert!(
        Arc::ptr_eq(&first, &store.space("s").unwrap().snapshot().unwrap()),
        "the snapshot is read only once"
    );

    // Apply a remote change, a local change and a removal.
    let there = other.space("s").unwrap();
    there
        .observe(Observation::new("there").text("a text"))
        .unwrap();
    space
        .replication()
        .apply(
            &there
                .replication()
                .events_since(&space.replication().versions().unwrap())
                .unwrap(),
        )
        .unwrap();
    space.cite("rain-0", ["new"]).unwrap();
    space.remove("rain-1").unwrap();

    let second = space.snapshot().unwrap();
    let ids: Vec<&str> = second.keys().map(AsRef::as_ref).collect();
    assert_eq!(ids, ["rain-0", "rain-2", "rain-3", "rain-4", "there"]);
    for (id, pattern) in &*second {
        assert_eq!(space.get(id).unwrap().as_ref(), Some(&**pattern));
    }
    assert_eq!(first.len(), 5, "an earlier snapshot is unchanged");
    assert!(
        Arc::ptr_eq(&first["rain-2"], &second["rain-2"]),
        "only changes are read again"
    );

    let attached = Store::options()
        .attached()
        .open(folder.path())
        .unwrap()
        .space("s")
        .unwrap();
    assert_eq!(attached.snapshot().unwrap(), second);
}

#[test]
fn the_history_of_a_removed_pattern_is_complete() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.cite("p", ["1"]).unwrap();
    space.remove("p").unwrap();
    let history = space.inspect().history("p").unwrap();
    assert!(
        history.len() == 2 && history.iter().all(|change| !change.is_partial),
        "{history:?}"
    );
}

/// A snapshot reads up to the cursor that it saw at its start. After the store takes a new log id,
/// no cursor ever reaches that one.
#[test]
fn snapshots_terminate_while_the_log_id_changes() {
    let store = Store::in_memory().unwrap();
    let space = store.space("default").unwrap();
    let (done, ended) = mpsc::channel();
    let separate =
        thread::spawn(move || (0..5000).try_for_each(|_| store.maintenance().separate().map(drop)));
    thread::spawn(move || {
        while !separate.is_finished() {
            space.snapshot().unwrap();
        }
        done.send(separate.join().unwrap())
    });
    assert_eq!(ended.recv_timeout(Duration::from_secs(60)), Ok(Ok(())));
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn every_kind_of_read_shows_a_write_that_was_made_during_a_merge() {
    let source = Store::in_memory().unwrap();
    let notes = (0..6000).map(|number| Observation::new(format!("p{number}")).episodes(["e"]));
    source.space("s").unwrap().observe_all(notes).unwrap();
    let mut dump = Vec::new();
    source.dump(&mut dump).unwrap();

    let reads: [fn(&Space, &str, consilience::Cursor) -> bool; 5] = [
        |space, id, _| space.query().text(id).ids().unwrap() == [id],
        |space, id, _| space.query().citing(id).ids().unwrap() == [id],
        |space, _, _| !space.query().vector(&[1.0]).ids().unwrap().is_empty(),
        |space, id, _| !space.inspect().logged_history(id).unwrap().is_empty(),
        |space, id, cursor| {
            let mut watch = space.watch(Some(cursor));
            let mut changes = std::iter::from_fn(|| watch.next_within(Duration::ZERO).unwrap());
            changes.any(|change| matches!(change, Change::Updated(pattern) if pattern.id == id))
        },
    ];
    for (number, read) in reads.into_iter().enumerate() {
        let store = Store::in_memory().unwrap();
        let space = store.space("s").unwrap();
        let cursor = space.cursor().unwrap();
        // This builds the search index, which afterwards only follows the changes.
        assert!(!read(&space, "own", cursor));
        thread::scope(|scope| {
            let loading = scope.spawn(|| store.load(&mut dump.as_slice(), None).unwrap());
            // The first patterns appear when the merge begins.
            while space.is_empty().unwrap() && !loading.is_finished() {
                thread::yield_now();
            }
            let own = Observation::new("own").text("own").episodes(["own"]);
            space.observe(own.vector(&[1.0])).unwrap();
            assert!(read(&space, "own", cursor), "read {number}");
        });
    }
}
