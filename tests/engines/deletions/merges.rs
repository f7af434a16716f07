//! Deletions and citations that meet in a merge, which is applied in steps.

use std::sync::{Arc, Mutex};

use consilience::lock;
use consilience::storage::{Disk, Index, SpaceReplica, SpaceStorage, TemporaryFiles};
use consilience::tombstone::{Salt, deletion_updates, space_of};
use consilience_crdt::model::{Change, ReplicaId, SpaceName};
use consilience_crdt::replica::{Client, Memory, Replica, pull_with};
use consilience_sim::CrashingIndex;

use crate::support::{self, episodes, pattern};

fn cite(id: &str) -> Change {
    Change::CiteMissing(pattern(id), episodes(&["kept", "secret"]))
}

fn deletion(space: &SpaceName) -> Vec<Change> {
    let episodes = ["secret"].into_iter();
    deletion_updates(episodes, Salt::of(space), [].into_iter(), 1).unwrap()
}

/// Returns a peer that has made these changes, and can only send their result.
fn peer(space: &SpaceName, changes: &[Change]) -> Replica<Memory> {
    let (storage, random) = (Memory::default(), Box::new(|| 2));
    let mut peer = Replica::open(space.as_str(), ReplicaId(2), storage, random).unwrap();
    for change in changes {
        peer.write(change, 1).unwrap();
    }
    peer.rewrite_log().unwrap();
    peer
}

/// Logs a catch-up, and merges nothing yet.
fn start_merge(replica: &mut SpaceReplica, peer: &mut Replica<Memory>) {
    let mut client = Client::default();
    let pulled = pull_with(peer, |response| match response {
        None => client.pull(replica),
        Some(response) => client.receive(replica, response),
    });
    pulled.unwrap();
    assert!(replica.is_merging());
}

#[test]
fn a_merge_of_either_space_that_a_power_cut_interrupts_leaves_no_deleted_episode() {
    let space = SpaceName::new("s").unwrap();
    let mut sides = [
        (space.clone(), vec![cite("p")]),
        (space_of(&space), deletion(&space)),
    ];
    for _ in 0..2 {
        sides.reverse();
        let [(stored, written), (merged, fetched)] = &sides;
        let (files, index) = (TemporaryFiles::default(), CrashingIndex::default());
        let disk = Disk::open(Arc::new(files.clone()), Arc::new(index.clone())).unwrap();
        let disk = Arc::new(Mutex::new(disk));
        let [mut first, mut second] = [stored, merged].map(|name| {
            let storage = SpaceStorage::open(disk.clone(), name).unwrap();
            Replica::open(name.as_str(), ReplicaId(1), storage, Box::new(|| 1)).unwrap()
        });
        for change in written {
            first.write(change, 1).unwrap();
        }
        lock(&disk).commit().unwrap();
        index.sync().unwrap();
        start_merge(&mut second, &mut peer(merged, fetched));
        lock(&disk).commit().unwrap();

        for rows in 0..=index.unsynced().len() {
            let (files, index) = (files.copy(), index.after_crash(rows));
            let opened = support::writer(files.clone(), index.clone());
            let read = opened.get(&space, &pattern("p")).unwrap();
            assert_eq!(read.unwrap().episodes, episodes(&["kept"]), "{rows}");

            // The power fails again while that process opens the store.
            for rows in 0..=index.unsynced().len() {
                let reopened = support::writer(files.copy(), index.after_crash(rows));
                let read = reopened.get(&space, &pattern("p")).unwrap();
                assert_eq!(read.unwrap().episodes, episodes(&["kept"]), "{rows}");
            }
        }
    }
}

#[test]
fn a_dump_that_finishes_a_merge_has_no_deleted_episode() {
    let space = SpaceName::new("s").unwrap();
    let writer = support::writer(TemporaryFiles::default(), CrashingIndex::default());
    writer.create_space(&space).unwrap();
    let deleted = episodes(&["secret"]);
    writer.delete_episodes(space.clone(), deleted).unwrap();
    let start = writer.start_dump(&space).unwrap();

    let citations: Vec<_> = (0..3_000).map(|id| cite(&id.to_string())).collect();
    let name = space.clone();
    let merge = move |replica: &mut SpaceReplica| {
        start_merge(replica, &mut peer(&name, &citations));
        Ok(())
    };
    writer.run(&space, merge).unwrap();
    let changes = writer.dump_changes(&space, start, Arc::default()).unwrap();
    assert_ne!(changes.states.len(), 0);
    for state in changes.states {
        assert_eq!(state.entries.episodes(), episodes(&["kept"]));
    }
}
