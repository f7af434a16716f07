//! When a store confirms that it can take over a space.

use std::sync::Arc;

use consilience::writer::{ReplicaCheck, SpaceVersions};
use consilience::{ErrorKind, Store};
use consilience_crdt::model::{Actor, Change, Hash4};
use consilience_crdt::replica::{Client, Storage, VersionRow, pull_with};

use super::{begin, check, corrupt, drop_space, dump, finish, load, name, note, wait, writer_of};
use crate::support;

/// A store with a space `s` that takes several steps to scan, and the versions of that space.
fn source() -> (Store, SpaceVersions) {
    let store = Store::in_memory().unwrap();
    let space = store.space("s").unwrap();
    let notes = (0..300).map(|number| note(&format!("p{number}"), &format!("text {number}.")));
    space.observe_all(notes).unwrap();
    space.trash().put(["p0"], "ada").unwrap();
    let versions = begin(&writer_of(&store), "s").unwrap();
    (store, versions)
}

#[test]
fn only_a_complete_durable_replica_that_is_not_dropping_confirms() {
    let (source, versions) = source();
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    let writer = writer_of(&store);
    let answer = || check(&writer, "s", &versions);
    assert_eq!(answer(), ReplicaCheck::NotReplicated);
    store.space("s").unwrap();
    assert_eq!(answer(), ReplicaCheck::Behind);

    let mut without_tombstones = Vec::new();
    source
        .space("s")
        .unwrap()
        .dump(&mut without_tombstones)
        .unwrap();
    load(&store, &without_tombstones).unwrap();
    assert_eq!(answer(), ReplicaCheck::Behind);
    load(&store, &dump(&source)).unwrap();
    assert_eq!(answer(), ReplicaCheck::Confirmed);

    // The fence is set while the scan is running.
    let racing = wait(|done| {
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        writer.submit(&name("s"), move |_| Ok(blocked.recv()), drop);
        writer.check_replica(name("s"), Arc::new(versions.clone()), done);
        writer.begin_drop(name("s"), drop);
        drop(release);
    });
    assert_eq!(racing.unwrap(), ReplicaCheck::Dropping);
    finish(&writer, "s").unwrap();
    assert_eq!(answer(), ReplicaCheck::NotReplicated);

    writer_of(&source).cancel_drop(name("s"));
    assert_eq!(
        check(&writer_of(&source), "s", &versions),
        ReplicaCheck::NotDurable
    );
}

#[test]
#[ignore = "slow"]
fn latent_corruption_of_any_pattern_prevents_a_confirmation() {
    let (source, versions) = source();
    let backup = dump(&source);
    let space = source.space("s").unwrap();
    // Patterns are iterated in the order of the scan. The text of `p0` is in its tombstone.
    let last = space.iter().last().unwrap().unwrap().text.unwrap();

    for text in [last.as_str(), "text 0."] {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(&directory).unwrap();
        load(&store, &backup).unwrap();
        let answer = || check(&writer_of(&store), "s", &versions);
        corrupt(directory.path(), text);
        assert_eq!(answer(), ReplicaCheck::Damaged);

        assert_eq!(store.maintenance().repair().unwrap().lost.len(), 1);
        assert_eq!(answer(), ReplicaCheck::Damaged);
        load(&store, &backup).unwrap();
        assert_eq!(answer(), ReplicaCheck::Confirmed);
    }
}

#[test]
fn a_known_damaged_record_prevents_a_confirmation_until_it_is_repaired() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    store.space("s").unwrap();
    store
        .space("other")
        .unwrap()
        .observe(note("p", "zebra"))
        .unwrap();
    drop_space(&writer_of(&store), "other");
    let answer = || check(&writer_of(&store), "s", &SpaceVersions::default());

    corrupt(directory.path(), "zebra");
    assert_eq!(store.maintenance().verify().unwrap().records, 1);
    assert_eq!(answer(), ReplicaCheck::Damaged);
    assert_eq!(store.maintenance().repair().unwrap().lost, []);
    assert_eq!(answer(), ReplicaCheck::Confirmed);
}

#[test]
fn rows_must_match_by_hash_also_after_a_fork() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    let writer = writer_of(&store);
    let space = store.space("s").unwrap();
    space.cite("p", ["1"]).unwrap();
    space.cite("p", ["2"]).unwrap();
    let row = begin(&writer, "s").unwrap().patterns[0];
    writer.cancel_drop(name("s"));
    space.cite("p", ["3"]).unwrap();

    let versions = |patterns: &[VersionRow]| SpaceVersions {
        patterns: patterns.to_vec(),
        tombstones: Vec::new(),
    };
    let hash = Hash4(row.hash.0 ^ 2);
    let missing = [
        VersionRow { hash, ..row },
        VersionRow {
            events: u64::MAX,
            ..row
        },
        VersionRow {
            actor: Actor(1),
            ..row
        },
    ];
    for _ in ["before the fork", "after the fork"] {
        assert_eq!(
            check(&writer, "s", &versions(&[row])),
            ReplicaCheck::Confirmed
        );
        for row in missing {
            assert_eq!(check(&writer, "s", &versions(&[row])), ReplicaCheck::Behind);
        }
        writer
            .run(&name("s"), move |replica| replica.add_forks([row.actor]))
            .unwrap();
    }

    let forked = begin(&writer, "s").unwrap();
    writer.cancel_drop(name("s"));
    assert_eq!(forked.patterns.len(), 4);
    assert_eq!(check(&writer, "s", &forked), ReplicaCheck::Confirmed);

    let twice = Arc::new(versions(&[row, row]));
    let error = wait(|done| writer.check_replica(name("s"), twice, done)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
}

#[test]
fn a_pending_merge_is_part_of_a_drop_and_prevents_a_confirmation() {
    let mut peer = support::replica(7);
    for number in 0..500 {
        let id = support::pattern(&number.to_string());
        peer.write(&Change::CiteMissing(id, support::episodes(&["e"])), 1)
            .unwrap();
    }
    peer.truncate(peer.storage().log_end()).unwrap();

    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    let writer = writer_of(&store);
    store.space("space").unwrap();
    let (release, blocked) = std::sync::mpsc::channel::<()>();
    let catch_up = move |replica: &mut consilience::writer::SpaceReplica| {
        let _ = blocked.recv();
        let mut client = Client::default();
        pull_with(&mut peer, |response| match response {
            None => client.pull(replica),
            Some(response) => client.receive(replica, response),
        })
    };
    writer.submit(&name("space"), catch_up, drop);

    let (sender, answer) = std::sync::mpsc::channel();
    writer.check_replica(name("space"), Arc::default(), move |result| {
        drop(sender.send(result));
    });
    let versions = wait(|done| {
        writer.begin_drop(name("space"), done);
        drop(release);
    });
    assert_eq!(answer.recv().unwrap(), Ok(ReplicaCheck::Behind));
    assert_eq!(versions.unwrap().patterns[0].events, 500);
}
