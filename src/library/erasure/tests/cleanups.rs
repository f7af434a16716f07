//! When a request is due, and how much work it causes.

use consilience_crdt::model::{Change, NewDescription, Text, without_opinion};
use consilience_crdt::replica::Storage;

use super::node::{Node, START, id, name};
use crate::erasure::request::RETENTION_SECS;
use crate::erasure::review::Cleanup::{PurgeDerived, RewriteLog};
use crate::erasure::stored::{add, cite, read_held, read_patterns};
use crate::tombstone::space_of;

fn secret() -> Change {
    let text = Some(Text::new("secret").unwrap());
    let description = NewDescription {
        text,
        ..NewDescription::default()
    };
    without_opinion(id("tea"), [].into(), Some(description))
}

#[test]
fn the_log_is_rewritten_only_if_it_has_removed_data_of_the_pattern() {
    for (pattern, expected) in [("tea", RewriteLog), ("kept", PurgeDerived)] {
        let mut node = Node::new(1);
        node.cite("s", "kept", "1");
        node.cite("s", "tea", "1");
        let removal = node.remove("s", "tea");
        node.request("s", pattern, removal);
        assert!(!node.review().progress()[0].is_complete);

        assert_eq!(node.clean_up(), Some(expected));
        let progress = &node.review().progress()[0];
        assert!(progress.is_complete);
        assert_eq!(progress.has_found, expected == RewriteLog);
        assert_eq!(node.clean_up(), None);
    }
}

#[test]
fn an_episode_that_a_catch_up_has_removed_is_found_in_its_event() {
    let [mut node, mut peer] = [1, 2].map(Node::new);
    node.cite("s", "tea", "secret");
    peer.pull("s", &mut node);
    let removal = peer.remove("s", "tea");
    peer.replica("s").rewrite_log().unwrap();

    node.cite("s", "tea", "concurrent");
    node.pull("s", &mut peer);
    node.request("s", "tea", removal);
    assert_eq!(node.clean_up(), Some(RewriteLog));
}

#[test]
fn the_id_of_a_pattern_is_found_in_the_catch_up_that_has_removed_it() {
    let [mut node, mut peer] = [1, 2].map(Node::new);
    node.cite("s", "tea", "1");
    peer.pull("s", &mut node);
    peer.remove("s", "tea");
    peer.replica("s").rewrite_log().unwrap();

    let start = node.replica("s").storage().log_end();
    node.pull("s", &mut peer);
    let keys = [node.replica("s").key(&id("tea"))].into();
    assert_eq!(
        node.replica("s")
            .find_traces(&keys, start..u64::MAX)
            .unwrap()
            .0,
        keys
    );
}

#[test]
fn a_request_waits_for_its_removal_unless_no_peer_can_send_it() {
    let tombstones = space_of(&name("s"));
    for (space, waits) in [("s", true), (".local", false), (tombstones.as_str(), true)] {
        let mut node = Node::new(1);
        let mut missing = node.cite(space, "tea", "1");
        missing.counter += 1;
        node.request(space, "tea", missing);
        assert_eq!(node.review().is_waiting(), waits, "{space}");
    }
}

#[test]
fn a_request_whose_removal_never_arrives_is_carried_out_when_it_expires_and_deleted_later() {
    let mut node = Node::new(1);
    let mut missing = node.cite("s", "tea", "1");
    missing.counter += 1;
    node.request("s", "tea", missing);

    node.now = START + 90 * 86_400;
    assert_eq!(node.clean_up(), None);
    node.now += 1;
    assert_eq!(
        [node.clean_up(), node.clean_up()],
        [Some(PurgeDerived), None]
    );
    assert_eq!(node.review().progress(), []);
    assert_eq!(read_held(&mut node).unwrap().len(), 1);

    node.now += RETENTION_SECS;
    node.clean_up();
    assert!(read_held(&mut node).unwrap().is_empty());
}

#[test]
fn a_request_is_due_again_when_the_other_event_with_its_dot_arrives() {
    // Equal numbers give equal actors, as in a cloned process.
    let [mut node, mut clone] = [1, 1].map(Node::new);
    node.cite("s", "tea", "1");
    clone.cite("s", "tea", "1");
    let removal = clone.remove("s", "tea");
    let request = clone.request("s", "tea", removal.clone());

    let mut behind = Node::new(2);
    behind.pull("s", &mut node);
    assert_eq!(node.cite("s", "other", "1"), removal);
    for node in [&mut node, &mut behind] {
        node.replica("s").add_forks([removal.actor]).unwrap();
        add(node, std::slice::from_ref(&request)).unwrap();
    }
    assert_eq!(behind.clean_up(), None);
    assert!(node.clean_up().is_some());

    clone.replica("s").add_forks([removal.actor]).unwrap();
    node.pull("s", &mut clone);
    assert_eq!(node.clean_up(), Some(RewriteLog));
}

#[test]
fn a_fetched_state_loses_a_removed_text_but_not_a_lost_one() {
    for is_lost in [false, true] {
        let mut node = Node::new(1);
        node.change("s", &secret());
        let key = node.replica("s").key(&id("tea"));
        let state = node.replica("s").state(&key).unwrap().unwrap();
        if is_lost {
            node.replica("s").lose(key).unwrap();
        } else {
            node.remove("s", "tea");
        }

        let fetched = node.replica("s").without_removed(state).unwrap();
        assert_eq!(fetched.contents.len(), usize::from(is_lost));
        assert_eq!(
            node.replica("s").logged_texts(0).unwrap(),
            (vec!["secret".into()], None)
        );
    }
}

#[test]
fn large_patterns_are_read_in_separate_jobs() {
    let mut node = Node::new(1);
    for pattern in ["a", "b"] {
        let episodes = (0..16_384).map(|number| number.to_string());
        node.change("s", &cite(&id(pattern), episodes).unwrap());
    }
    assert_eq!(read_patterns(&mut node, &name("s"), "").unwrap().len(), 2);
    assert_eq!(node.reads, 3);
}
