//! Nodes with many spaces: what idle ones cost, and what happens at the limit.

use consilience::{PlacementState, Space};

use super::*;

fn name(tenant: usize) -> String {
    format!("t{tenant:04}")
}

fn tenants(count: usize, fill: impl Fn(&Space)) -> Node {
    let store = Store::in_memory().unwrap();
    for tenant in 0..count {
        fill(&store.space(name(tenant)).unwrap());
    }
    Node(store)
}

/// Starts the network of `a`, and an empty node that joins it.
fn pair(a: Node) -> [Node; 2] {
    a.cluster().connect(config()).unwrap();

    let b = new(config());
    b.join(&a);
    [a, b]
}

fn cite(space: &Space) {
    space.cite("first", ["episode"]).unwrap();
}

#[test]
fn a_first_sync_commits_many_spaces_at_once() {
    // After a compaction, each space needs a catch-up.
    for is_compacted in [false, true] {
        let a = tenants(20, cite);
        if is_compacted {
            a.maintenance().compact().unwrap();
        }
        let [_a, b] = pair(a);
        b.cluster().wait(LIMIT).unwrap();

        let writer = b.writer().unwrap();
        let view = |tenant| {
            writer
                .space(&name(tenant).as_str().try_into().unwrap())
                .unwrap()
        };
        let commits: BTreeSet<_> = (0..20).map(|tenant| view(tenant).unchanged_since).collect();
        assert!((0..20).all(|tenant| b.has(&name(tenant), "first")));
        assert!(commits.len() <= 5, "{} commits", commits.len());
    }
}

#[test]
fn waiting_after_a_write_does_not_pull_the_idle_spaces() {
    let [a, b] = pair(tenants(30, cite));
    // Pulls that are left over from the first sync can fall into the first rounds.
    let rounds = (0..10).map(|round| {
        let before = a.status(&b).pulls;
        for (writer, tenant) in [(&a, round), (&b, 10 + round)] {
            writer.write(&name(tenant), "second");
        }
        a.cluster().wait(LIMIT).unwrap();
        assert!(b.has(&name(round), "second") && a.has(&name(10 + round), "second"));
        a.status(&b).pulls - before
    });
    let pulls: Vec<_> = rounds.collect();
    assert!(pulls.iter().any(|count| *count < 10), "{pulls:?}");
}

#[test]
#[ignore = "slow"]
fn a_thousand_tenants_with_a_feed_and_a_removal_converge() {
    let a = tenants(1000, |space| {
        let beliefs = ["kept", "removed"].map(|id| Observation::new(id).episodes([id]));
        let report = space.feed("engine").unwrap().report(beliefs).unwrap();
        assert_eq!(report.changed, 2);
        assert!(space.remove("removed").unwrap());
    });
    let [a, b] = pair(a);
    b.cluster().wait(LIMIT).unwrap();

    for tenant in 0..1000 {
        let space = name(tenant).as_str().try_into().unwrap();
        for space in [space_of(&space), space] {
            let root = |node: &Node| node.space(&space).unwrap().replication().root().unwrap();
            assert_eq!(root(&a), root(&b), "{space}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_space_beyond_the_limit_is_reported_and_revocations_still_spread() {
    let [a, b] = pair(tenants(1025, cite));
    until("the other spaces arrive", || {
        (0..1024).all(|tenant| b.has(&name(tenant), "first"))
    });
    a.cluster().revoke(&new(config()).id()).unwrap();
    until("the revocation arrives", || a.agrees_with(&b));

    for node in [&a, &b] {
        until("the wait names the limit", || {
            let error = node.cluster().wait(Duration::from_secs(2)).unwrap_err();
            error.to_string().contains("at most 1024")
        });
    }
    let synced = b.cluster().sync_with(a.address(), Duration::from_secs(2));
    assert!(!synced.is_ok_and(|synced| synced.is_up_to_date));
    let status = a.status(&b);
    assert_ne!(status.state, PeerState::InSync);
    assert!(status.failure.unwrap().contains("at most 1024"));
    let mut left_out = a.cluster().placement().unwrap();
    left_out.retain(|space| space.state != PlacementState::Replicated);
    assert!(matches!(&left_out[..], [only] if only.space.as_str() == name(1024)));

    a.cluster().pause_space(&name(1024)).unwrap();
    a.cluster().wait(LIMIT).unwrap();
    assert!(
        b.cluster()
            .sync_with(a.address(), LIMIT)
            .unwrap()
            .is_up_to_date
    );
}
