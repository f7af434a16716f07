//! Gossip arrives in both directions.
//!
//! Pulls deliver whatever gossip loses, so these tests read the receiver's count of the events that
//! gossip has delivered. The earlier version publishes only on the topics of its store's format.

use std::thread;
use std::time::Duration;

use super::{assert_in_sync, citation, connect, counted, one_of_each, tenant};
use crate::until;

/// Far more events than the member list has, whose gossip is counted too.
const EVENTS: u64 = 20;

/// Writes to the last of `tenants` spaces on each node, until gossip has delivered [`EVENTS`].
fn assert_gossip_arrives(tenants: usize) {
    for (format, fields) in [
        (1, "--confidence 0.7"),
        (2, "--text green"),
        (3, r#"--metadata {"year":2026}"#),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let [current, earlier] = &one_of_each(folder.path());
        // Both nodes start with all spaces, and so never change their kind of topic.
        for node in [current, earlier] {
            node.load((0..tenants).map(|number| citation(&tenant(number), "tea", "first")));
        }
        let space = tenant(tenants - 1);
        earlier.ok(&format!("--space {space} observe tea {fields}"));
        let [at_current, at_earlier] = &connect(current, earlier);
        assert_in_sync(current, earlier);

        for (name, author, receiver) in [
            ("earlier", earlier, at_current),
            ("current", current, at_earlier),
        ] {
            let mut episode = 0;
            let what = format!("the {name} version's gossip arrives, with format {format}");
            until(&what, || {
                episode += 1;
                author.ok(&format!("--space {space} cite tea {name}-{episode}"));
                // The metrics lag behind, and writing faster would only keep the nodes busy.
                thread::sleep(Duration::from_millis(50));
                counted(receiver, "gossip_events") >= EVENTS
            });
        }
        assert_in_sync(current, earlier);
        assert_eq!(earlier.format(), format);
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn gossip_arrives_on_the_topic_of_a_space_whatever_the_earlier_format() {
    assert_gossip_arrives(1);
}

/// With more than 256 spaces, a node subscribes to no topic of a single tenant.
#[test]
#[ignore = "needs an earlier version"]
fn gossip_arrives_on_the_shared_topic_whatever_the_earlier_format() {
    assert_gossip_arrives(300);
}
