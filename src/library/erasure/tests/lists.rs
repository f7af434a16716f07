//! The requests and confirmations in the member list.

use consilience_crdt::model::codec::digest;
use consilience_crdt::model::{Actor, Digest, Dot};
use consilience_crdt::replica::{Client, Error, pull_with};

use super::node::{Node, START, id, name};
use crate::erasure::list::{acknowledgements, share};
use crate::erasure::request::{DAY_SECS, EVENTS_MAX, Erasure, PATTERNS_MAX, RETENTION_SECS};
use crate::erasure::stored::{add, current, read_patterns};
use crate::erasure::whole::is_vacant;
use crate::tombstone::{BY_MEANING, space_of};

const LIST: &str = "members";

fn is_confirmed(node: &mut Node, request: &Erasure) -> bool {
    share(node, &name(LIST), "node").unwrap();
    acknowledgements(node.replica(LIST), &request.id)
        .unwrap()
        .contains("node")
}

/// Publishes a request with this many keys, one second after the previous one.
fn publish(node: &mut Node, keys: usize) {
    node.now += 1;
    let keys = (0..keys)
        .map(|number| digest(&number.to_le_bytes()))
        .collect();
    add(
        node,
        &[Erasure::numbered(node.now, node.now, keys).unwrap()],
    )
    .unwrap();
    share(node, &name(LIST), "node").unwrap();
}

/// The id and the number of episodes of each archive.
fn archives(node: &mut Node) -> Vec<String> {
    let mut archives = read_patterns(node, &name(LIST), "erasures-").unwrap();
    archives.sort();
    archives
        .iter()
        .map(|(id, episodes)| format!("{id}: {}", episodes.len()))
        .collect()
}

#[test]
fn a_request_beyond_any_limit_is_invalid() {
    let event = (
        Digest::default(),
        Dot {
            actor: Actor(1),
            counter: 1,
        },
    );
    let is_valid = |name: &str, keys, events| {
        let request = Erasure {
            id: id(name),
            at: START,
            keys: vec![Digest::default(); keys],
            events: vec![event.clone(); events],
        };
        request.is_valid()
    };
    assert!(is_valid("erased-1", 2 * PATTERNS_MAX, EVENTS_MAX));
    assert!(!is_valid("erased-1", 2 * PATTERNS_MAX + 1, 0));
    assert!(!is_valid("erased-1", 0, 0));
    assert!(!is_valid("erased-1", 1, EVENTS_MAX + 1));
    for name in ["other-1", "erased-1/2", &format!("erased-{:032}", 1)] {
        assert!(!is_valid(name, 1, 0), "{name}");
    }
}

#[test]
fn a_node_confirms_a_request_only_after_its_cleanup() {
    let mut node = Node::new(1);
    node.cite("s", "tea", "1");
    let removal = node.remove("s", "tea");
    let request = node.request("s", "tea", removal);
    assert!(!is_confirmed(&mut node, &request));
    node.clean_up();
    assert!(is_confirmed(&mut node, &request));

    let notice = node.replica(LIST).entries(&request.id).unwrap();
    assert!(!notice.episodes().contains("vacated-node"));
}

#[test]
fn the_erasure_of_a_space_is_confirmed_only_if_it_is_vacant_and_has_no_other_events() {
    for (has_leftover, has_other_events) in [(false, false), (true, false), (false, true)] {
        let mut node = Node::new(1);
        for space in ["s", ".feed/s/engine", "other", ".feed/other/engine"] {
            node.cite(space, "tea", "1");
        }
        if has_leftover {
            node.cite("s", "leftover", "1");
        }
        let removal = node.remove("s", "tea");
        let keys = Erasure::keys_for_whole(&name("s"), [node.replica("s").versions()].into_iter());
        let request = node.request_keys("s", keys, removal);
        if has_other_events {
            node.cite("s", "concurrent", "1");
            node.remove("s", "concurrent");
        }

        node.clean_up();
        assert_eq!(
            is_confirmed(&mut node, &request),
            !has_leftover && !has_other_events
        );
        assert!(node.replica(".feed/s/engine").is_empty());
        assert!(!node.replica(".feed/other/engine").is_empty());
    }
}

#[test]
fn a_space_is_vacant_with_sentinels_but_not_with_a_tombstone_or_during_a_merge() {
    let tombstones = space_of(&name("s"));
    let [mut node, mut peer] = [1, 2].map(Node::new);
    node.cite(tombstones.as_str(), BY_MEANING, "1");
    assert!(is_vacant(&mut node, &name("s")).unwrap());

    peer.cite(tombstones.as_str(), "tea", "1");
    assert!(!is_vacant(&mut peer, &name("s")).unwrap());

    peer.cite("s", "tea", "1");
    peer.replica("s").rewrite_log().unwrap();
    let mut client = Client::default();
    let step = |response| match response {
        None => client.pull(node.replica("s")),
        Some(response) => client.receive(node.replica("s"), response),
    };
    pull_with::<Error>(peer.replica("s"), step).unwrap();
    assert!(node.replica("s").is_merging());
    assert!(!is_vacant(&mut node, &name("s")).unwrap());
}

#[test]
fn a_node_whose_clock_is_far_ahead_takes_a_request_that_it_has_never_seen() {
    let [mut node, mut ahead] = [1, 2].map(Node::new);
    publish(&mut node, 1);
    ahead.pull(LIST, &mut node);
    for (node, expected) in [(&mut ahead, 1), (&mut node, 0)] {
        node.now += RETENTION_SECS + DAY_SECS;
        share(node, &name(LIST), "node").unwrap();
        assert_eq!(current(node).unwrap().len(), expected);
    }
}

#[test]
fn a_full_archive_is_continued_in_another() {
    let mut node = Node::new(1);
    for (age, keys) in [(1, 4_000_u32), (2, 96), (3, 2)] {
        let keys = (0..keys)
            .map(|number| digest(&number.to_le_bytes()))
            .collect();
        add(
            &mut node,
            &[Erasure::numbered(age, START - age, keys).unwrap()],
        )
        .unwrap();
    }
    publish(&mut node, 1);
    assert_eq!(
        archives(&mut node),
        ["erasures-999-0: 4096", "erasures-999-1: 2"]
    );
}

#[test]
fn an_archive_expires_with_the_last_second_of_its_day() {
    let mut node = Node::new(1);
    for now in [START, START + DAY_SECS + RETENTION_SECS - 3] {
        node.now = now;
        publish(&mut node, 1);
        publish(&mut node, 1);
    }
    assert_eq!(
        archives(&mut node),
        ["erasures-1000-0: 1", "erasures-1090-0: 1"]
    );
    publish(&mut node, 1);
    assert_eq!(archives(&mut node), ["erasures-1090-0: 2"]);
}
