//! Edge cases of the sync protocol: concurrent writes, interrupted catch-ups, forks and backups.

use consilience_crdt::model::codec::encode;
use consilience_crdt::model::{Actor, Change, Content, Dot, Embedding, Hash4, ReplicaId};
use consilience_crdt::replica::{
    Client, Memory, Next, Outcome, Replica, Request, Response, Server, State, Storage, VersionRow,
};

use crate::support::{
    Link, ask, copy, describe, episodes, observe, pattern, replica, resume, text,
};

fn with_patterns(id: u64, count: u64) -> Replica<Memory> {
    let mut replica = replica(id);
    for number in 0..count {
        replica
            .write(
                &observe(&format!("{number}"), &["e"], "rain", &[1.0]),
                number,
            )
            .unwrap();
    }
    replica
}

#[test]
fn a_pull_terminates_while_the_peer_writes() {
    let mut peer = with_patterns(1, 10);
    let mut new = replica(2);
    let mut client = Client::default();
    let mut server = Server::default();

    let mut next = client.pull(&new).unwrap();
    for number in 10..20 {
        let response = ask(&mut server, &mut peer, next);
        peer.write(
            &observe(&format!("{number}"), &["e"], "rain", &[1.0]),
            number,
        )
        .unwrap();
        next = client.receive(&mut new, response).unwrap();
        if let Next::Done(_) = next {
            return;
        }
    }
    panic!("the pull does not terminate");
}

#[test]
fn a_catch_up_continues_after_a_pull_from_an_empty_peer() {
    let mut peer = with_patterns(1, 1000);
    let mut new = replica(2);
    peer.truncate(u64::MAX).unwrap();

    // Runs a pull up to its `Finish` request, and returns the number of `States` messages received.
    let mut fetch = |new: &mut Replica<Memory>| {
        let mut client = Client::default();
        let mut server = Server::default();
        let mut next = client.pull(new).unwrap();
        let mut states = 0;
        while !matches!(&next, Next::Send(requests) if matches!(requests.last(), Some(Request::Finish { .. })))
        {
            let response = ask(&mut server, &mut peer, next);
            states += usize::from(matches!(response, Response::States(_)));
            next = client.receive(new, response).unwrap();
        }
        states
    };

    assert!(fetch(&mut new) > 0);
    assert_eq!(
        new.pull_from(&mut replica(3)).unwrap(),
        Outcome::UpToDate { has_all: true }
    );

    assert_eq!(fetch(&mut new), 0);
    new.pull_from(&mut peer).unwrap();
    assert_eq!(new.root().unwrap(), peer.root().unwrap());
    // The catch-up is complete and no longer blocks log truncation.
    assert!(new.can_truncate(u64::MAX));
}

#[test]
fn a_fork_found_during_a_pull_damages_nothing() {
    let mut informed = with_patterns(1, 5);
    let mut peer = resume(&informed, 9);
    for (replica, id) in [(&mut informed, "a"), (&mut peer, "b")] {
        replica
            .write(&observe(id, &["e"], "rain", &[1.0]), 1)
            .unwrap();
    }

    informed.pull_from(&mut copy(&peer, 5)).unwrap();
    assert_eq!((informed.forks().len(), peer.forks().len()), (1, 0));
    peer.truncate(u64::MAX).unwrap();

    let mut new = replica(3);
    let mut client = Client::default();
    let mut server = Server::default();
    let next = client.pull(&new).unwrap();
    let mut response = ask(&mut server, &mut peer, next);
    assert_eq!(response, Response::CompareTrees { is_damaged: false });

    // Before this response is delivered, another peer reports the fork and disconnects.
    let mut other = Client::default();
    let mut other_server = Server::default();
    let next = other.pull(&new).unwrap();
    let forks = ask(&mut other_server, &mut informed, next);
    other.receive(&mut new, forks).unwrap();
    assert_eq!(new.forks().len(), 1);

    loop {
        match client.receive(&mut new, response).unwrap() {
            Next::Done(_) => break,
            next => response = ask(&mut server, &mut peer, next),
        }
    }
    new.merge_all().unwrap();

    assert_eq!(
        new.pull_from(&mut peer).unwrap(),
        Outcome::Merging { was_damaged: false }
    );
    assert_eq!(
        (new.versions(), new.root().unwrap()),
        (peer.versions(), peer.root().unwrap())
    );
}

/// Returns the states of the patterns written by [`with_patterns`].
fn states(replica: &Replica<Memory>, count: u64) -> Vec<State> {
    let state = |number| {
        let id = pattern(&format!("{number}"));
        let entries = replica.entries(&id).unwrap();
        let embedding = Content::Embedding(Embedding::f32(&[1.0]).unwrap());
        State {
            pattern: id,
            entries,
            contents: vec![embedding],
        }
    };
    (0..count).map(state).collect()
}

#[test]
fn a_missing_embedding_costs_one_pattern() {
    let original = with_patterns(1, 5);
    let versions = original.versions().clone();
    let mut states = states(&original, 5);
    states[3].contents.clear();
    let mut peer = Replica::from_states("space", versions, states, []).unwrap();

    // The second replica already has the embedding, so it loses nothing.
    for (mut replica, lost) in [(replica(2), 1), (with_patterns(3, 5), 0)] {
        replica.pull_from(&mut peer).unwrap();
        assert_eq!((replica.len(), replica.lost().len()), (5, lost));
    }
}

/// The actor that wrote the patterns in a backup is later used by two processes.
#[test]
fn a_backup_from_before_a_fork_resurrects_nothing() {
    let mut original = with_patterns(1, 5);
    let states = states(&original, 5);
    let hashes = states
        .iter()
        .flat_map(|state| state.entries.iter())
        .map(|(dot, _)| {
            use consilience_crdt::replica::Storage;
            (dot.clone(), original.storage().hash(dot).unwrap())
        });
    let hashes: Vec<_> = hashes.collect();
    assert!(hashes.iter().all(|(_, hash)| *hash != Hash4::UNKNOWN));
    let versions = original.versions().clone();
    let mut backup = Replica::from_states("space", versions, states, hashes).unwrap();

    let mut clone = resume(&original, 9);
    for (replica, id) in [(&mut original, "a"), (&mut clone, "b")] {
        replica
            .write(&Change::CiteMissing(pattern(id), episodes(&["e"])), 1)
            .unwrap();
    }
    original.write(&Change::Remove(pattern("3")), 2).unwrap();

    for _ in 0..3 {
        original.pull_from(&mut clone).unwrap();
        clone.pull_from(&mut original).unwrap();
    }
    assert_eq!((original.forks().len(), original.len()), (1, 6));

    let root = original.root().unwrap();
    for _ in 0..2 {
        original.pull_from(&mut backup).unwrap();
    }
    assert_eq!((original.root().unwrap(), original.len()), (root, 6));
}

/// A node's disk is rolled back to before its first event, and the node then writes a different
/// event with the same dot.
#[test]
fn a_backup_reveals_that_a_node_was_rolled_back() {
    use consilience_crdt::replica::Storage;
    let mut original = replica(1);
    let first = original
        .write(&observe("0", &["e"], "rain", &[1.0]), 1)
        .unwrap()
        .remove(0);
    // This write supersedes everything that the first event wrote.
    original
        .write(&observe("0", &["e"], "sun", &[1.0]), 2)
        .unwrap();

    let versions = original.versions().clone();
    let states = states(&original, 1);
    let actor = first.dot.actor;
    let dots = (1..=2).map(|counter| Dot { actor, counter });
    let hashes = dots.map(|dot| (dot.clone(), original.storage().hash(&dot).unwrap()));
    let mut backup = Replica::from_states("space", versions, states, hashes).unwrap();
    let mut restored = replica(2);
    restored.pull_from(&mut backup).unwrap();

    let mut rolled_back = replica(1);
    let other = rolled_back
        .write(&Change::CiteMissing(pattern("new"), episodes(&["e"])), 3)
        .unwrap();
    assert_eq!(other[0].dot, first.dot);

    restored.apply(&other[0]).unwrap();
    for _ in 0..2 {
        rolled_back.pull_from(&mut restored).unwrap();
        restored.pull_from(&mut rolled_back).unwrap();
    }

    for replica in [rolled_back, restored] {
        assert!(
            replica.get(&pattern("new")).unwrap().is_some(),
            "a write is lost"
        );
        assert_eq!(replica.len(), 2);
    }
}

#[test]
fn a_catch_up_that_begins_during_a_rewrite_finishes_without_restarting() {
    for steps_per_message in [0, 1, 7, 100] {
        let mut peer = with_patterns(1, 40);
        let mut local = copy(&peer, 2);
        for number in 0..40 {
            // The fetched states share their embeddings with records before the cut.
            let change = Change::CiteMissing(pattern(&format!("{number}")), episodes(&["new"]));
            peer.write(&change, 1).unwrap();
        }
        peer.truncate(u64::MAX).unwrap();

        let mut rewrite = local.cut_log().unwrap();
        let cut = rewrite.cut();
        local.select_until(&mut rewrite, cut).unwrap();
        let mut client = Client::default();
        let mut server = Server::default();
        let mut next = client.pull(&local).unwrap();
        while !matches!(next, Next::Done(_)) {
            for _ in 0..steps_per_message {
                local.rewrite_next(&mut rewrite).unwrap();
            }
            let response = ask(&mut server, &mut peer, next);
            next = client.receive(&mut local, response).unwrap();
        }
        local.truncate_during(&mut rewrite, cut).unwrap();

        assert_eq!(local.root().unwrap(), peer.root().unwrap());
        for key in peer.keys() {
            assert_eq!(local.state(&key).unwrap(), peer.state(&key).unwrap());
        }
    }
}

#[test]
fn a_crash_while_a_rewrite_deletes_its_files_brings_no_removed_pattern_back() {
    let cite = |episode| Change::CiteMissing(pattern("p"), episodes(&[episode]));
    let [mut local, mut peer] = [1, 2].map(replica);
    let mut stale = replica(3);
    let events = stale.write(&cite("removed by the merge"), 1).unwrap();
    peer.pull_from(&mut stale).unwrap();
    peer.write(&Change::Remove(pattern("p")), 1).unwrap();
    peer.write(&cite("removed later"), 1).unwrap();
    peer.truncate(u64::MAX).unwrap();

    // The entry that the merge removes arrives after the state has been fetched.
    let (mut client, mut server) = (Client::default(), Server::default());
    let mut next = client.pull(&local).unwrap();
    while !matches!(next, Next::Done(_)) {
        let response = ask(&mut server, &mut peer, next);
        if matches!(response, Response::Finished { .. }) {
            local.apply(&events[0]).unwrap();
        }
        next = client.receive(&mut local, response).unwrap();
    }
    local.merge_all().unwrap();
    local.write(&Change::Remove(pattern("p")), 1).unwrap();

    let mut rewrite = local.cut_log().unwrap();
    let cut = rewrite.cut();
    local.select_until(&mut rewrite, cut).unwrap();
    while local.rewrite_next(&mut rewrite).unwrap() {}
    for until in 0..=cut {
        let mut storage = local.storage().clone();
        storage.truncate(until).unwrap();
        storage.set_index(None);
        let mut replayed = Replica::open("space", ReplicaId(1), storage, Box::new(|| 4)).unwrap();
        replayed.merge_all().unwrap();
        assert!(replayed.is_empty(), "after {until} records");
    }
}

#[test]
fn a_catch_up_ends_although_it_is_interrupted_whenever_it_has_fetched_something() {
    let mut peer = with_patterns(1, 50);
    peer.truncate(u64::MAX).unwrap();
    let mut local = replica(2);

    let attempt = |_| {
        let (mut client, mut server) = (Client::default(), Server::default());
        let mut next = client.pull(&local).unwrap();
        while !matches!(next, Next::Done(_)) && !client.take_has_fetched() {
            let response = ask(&mut server, &mut peer, next);
            next = client.receive(&mut local, response).unwrap();
        }
        matches!(next, Next::Done(_))
    };
    let interruptions = (0..10).position(attempt);
    assert!(matches!(interruptions, Some(1..)), "{interruptions:?}");
    local.merge_all().unwrap();
    assert_eq!(local.len(), 50);
}

#[test]
fn a_resumed_rewrite_keeps_what_a_fetched_state_shares_with_a_removed_pattern() {
    let mut peer = with_patterns(1, 1);
    let mut local = copy(&peer, 2);
    let cite = Change::CiteMissing(pattern("0"), episodes(&["new"]));
    peer.write(&cite, 1).unwrap();
    peer.truncate(u64::MAX).unwrap();

    let mut rewrite = local.cut_log().unwrap();
    while local.rewrite_next(&mut rewrite).unwrap() {}
    let (mut client, mut server) = (Client::default(), Server::default());
    let mut next = client.pull(&local).unwrap();
    while local.can_truncate(u64::MAX) {
        let response = ask(&mut server, &mut peer, next);
        next = client.receive(&mut local, response).unwrap();
    }
    drop(client);
    local.write(&Change::Remove(pattern("0")), 1).unwrap();

    let cut = rewrite.cut();
    let mut resumed = local.resume_rewrite(cut, rewrite.next_key());
    local.truncate_during(&mut resumed, cut).unwrap();
    let has_embedding = |position| {
        let (record, _) = local.storage().read(position).unwrap();
        !record.contents().is_empty()
    };
    assert!((cut..local.storage().log_end()).any(has_embedding));
}

#[test]
fn a_catch_up_takes_a_pattern_of_any_size() {
    // Concurrent texts of 64 KiB make a state of 53 MiB.
    let mut peer = with_patterns(1, 3);
    for id in 10..860 {
        let long = text(&format!("{id:<65535}"));
        let events = replica(id).write(&describe("large", 1, long), 1).unwrap();
        peer.apply_all(&encode(&events[0])).unwrap();
    }
    peer.truncate(u64::MAX).unwrap();

    let mut new = replica(2);
    let mut link = Link::default();
    link.pull(&mut new, &mut peer);
    new.merge_all().unwrap();
    assert!(new.lost().is_empty());
    assert_eq!(new.root().unwrap(), peer.root().unwrap());
    let (outcome, _) = link.pull(&mut new, &mut peer);
    assert_eq!(outcome, Outcome::UpToDate { has_all: true });
}

#[test]
fn a_peer_with_too_many_actors_is_refused() {
    const ACTORS_MAX: u64 = 524_288;
    let row = |actor| VersionRow {
        actor: Actor(actor),
        events: 1,
        hash: Hash4::UNKNOWN,
    };
    let mut local = replica(1);
    let mut server = Server::default();
    let rows = (0..ACTORS_MAX).map(row).collect();
    server.receive(&mut local, Request::Versions(rows)).unwrap();

    let refusal = server.receive(&mut local, Request::Versions(vec![row(ACTORS_MAX)]));
    let message = refusal.unwrap_err().to_string();
    assert!(message.contains(&ACTORS_MAX.to_string()), "{message}");
}
