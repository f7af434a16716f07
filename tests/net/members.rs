//! Membership: admissions and revocations, and their replication to all nodes.

use std::fs;

use consilience::net::PeerId;
use consilience::{Admission, Decision, ErrorKind, PeerState, Store};

use super::{LIMIT, Node, are_connected, config, new, open, three_nodes, until};

#[test]
fn a_revoked_peer_stays_disconnected() {
    let folder = tempfile::tempdir().unwrap();
    let a = open(folder.path());
    let b = new(config());
    b.join(&a);
    assert!(a.cluster().revoke(&a.id()).is_err());

    a.cluster().revoke(&b.id()).unwrap();
    until("the peer is disconnected", || b.has_lost(&a));
    assert_eq!(a.status(&b).state, PeerState::Revoked);
    assert_eq!(
        b.cluster()
            .sync_with(a.address(), LIMIT)
            .unwrap_err()
            .kind(),
        ErrorKind::Unreachable
    );

    let address = a.address();
    drop(a);
    let a = open(folder.path());
    assert_eq!(a.address(), address, "the node keeps its port");
    assert_eq!(
        a.cluster().decisions().unwrap(),
        [(b.id(), Decision::Revoked)]
    );
    assert_eq!(
        b.cluster()
            .sync_with(a.address(), LIMIT)
            .unwrap_err()
            .kind(),
        ErrorKind::Unreachable
    );

    a.cluster().admit(&b.id()).unwrap();
    assert!(
        b.cluster()
            .sync_with(a.address(), LIMIT)
            .unwrap()
            .is_up_to_date
    );
}

#[test]
fn all_nodes_refuse_a_peer_that_one_has_revoked() {
    let nodes = three_nodes();
    let [a, b, c] = &nodes;

    a.cluster().revoke(&c.id()).unwrap();
    until("the others are disconnected", || {
        c.has_lost(a) && c.has_lost(b)
    });
    assert_eq!(b.status(c).state, PeerState::Revoked);
    assert_eq!(
        b.cluster().decisions().unwrap(),
        [(c.id(), Decision::Revoked)]
    );
    assert_eq!(
        c.cluster()
            .sync_with(b.address(), LIMIT)
            .unwrap_err()
            .kind(),
        ErrorKind::Unreachable
    );
    // Any node can undo a revocation.
    b.cluster().admit(&c.id()).unwrap();
    until("all nodes reconnect", || are_connected(&nodes));
}

#[test]
fn a_revocation_wins_over_a_concurrent_admission() {
    let [a, b, c] = three_nodes();
    a.cluster().revoke(&c.id()).unwrap();
    until("the decisions replicate", || a.agrees_with(&b));

    a.isolate(&[b.id().as_str()]).unwrap();
    until("the nodes are disconnected", || b.has_lost(&a));
    a.cluster().revoke(&c.id()).unwrap();
    b.cluster().admit(&c.id()).unwrap();
    assert_ne!(a.cluster().decisions(), b.cluster().decisions());

    a.isolate(&[]).unwrap();
    until("the decisions converge", || a.agrees_with(&b));
    assert_eq!(
        b.cluster().decisions().unwrap(),
        [(c.id(), Decision::Revoked)]
    );
}

#[test]
fn a_peer_that_one_node_admits_may_connect_to_all() {
    let a = new(config());
    let b = new(config());
    let c = new(config());
    b.join(&a);
    b.cluster().admit(&a.id()).unwrap();
    b.cluster().set_admission(Admission::Listed).unwrap();

    let message = c.fails_to_join(&b.ticket());
    assert!(message.contains("admit"), "{message}");

    a.cluster().admit(&c.id()).unwrap();
    until("the decisions replicate", || a.agrees_with(&b));
    c.join(&b);
}

#[test]
fn membership_decisions_do_not_leak_into_another_cluster() {
    let a = new(config());
    let b = new(config());
    let c = new(config());
    b.join(&a);
    a.cluster().revoke(&c.id()).unwrap();
    until("the decisions replicate", || a.agrees_with(&b));

    b.cluster().leave_and_join(&c.ticket()).unwrap();
    b.write("default", "from b");
    until("the nodes are in sync", || c.has("default", "from b"));
    assert!(
        b.cluster().decisions().unwrap().is_empty() && c.cluster().decisions().unwrap().is_empty()
    );

    let stopped_id = new(config()).id();
    c.cluster().revoke(&stopped_id).unwrap();
    until("the decisions replicate", || b.agrees_with(&c));
    b.cluster().leave_and_join(&a.ticket()).unwrap();
    until("the node has the first cluster's decisions again", || {
        b.agrees_with(&a)
    });
    assert_eq!(
        a.cluster().decisions().unwrap(),
        [(c.id(), Decision::Revoked)]
    );
}

#[test]
fn a_node_with_an_allowlist_can_move_to_another_cluster() {
    let a = new(config());
    let b = new(config());
    let c = new(config());
    b.join(&a);
    b.cluster().admit(&a.id()).unwrap();
    b.cluster().set_admission(Admission::Listed).unwrap();
    b.cluster().admit(&c.id()).unwrap();

    b.cluster().leave_and_join(&c.ticket()).unwrap();
    c.write("default", "from c");
    until("the write arrives", || b.has("default", "from c"));
    assert_eq!(
        b.cluster().decisions().unwrap(),
        [(c.id(), Decision::Admitted)]
    );
}

#[test]
fn a_new_cluster_key_keeps_the_decisions() {
    let [a, b, c] = three_nodes();
    b.cluster().revoke(&c.id()).unwrap();
    until("the decisions replicate", || a.agrees_with(&b));

    a.cluster().rotate_key().unwrap();
    let error = c.cluster().leave_and_join(&a.ticket()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unreachable, "{error}");
    b.cluster().leave_and_join(&a.ticket()).unwrap();
    until("the decisions replicate again", || a.agrees_with(&b));
    assert_eq!(
        b.cluster().decisions().unwrap(),
        [(c.id(), Decision::Revoked)]
    );
}

/// A malicious member can add any number of peers to the member list.
#[test]
#[ignore = "slow"]
fn a_new_cluster_key_ends_a_flood_of_decisions() {
    let a = new(config());
    let b = new(config());
    b.join(&a);
    until("the nodes are connected", || a.is_connected(&b));

    a.cluster().revoke(&b.id()).unwrap();
    for _ in 0..2_100 {
        let peer = PeerId::random().to_string().parse().unwrap();
        a.cluster().revoke(&peer).unwrap();
    }

    a.cluster().rotate_key().unwrap();
    assert_eq!(
        a.cluster().decisions().unwrap(),
        [(b.id(), Decision::Revoked)]
    );
}

/// Older versions did not replicate decisions and stored them only in `peers.json`.
#[test]
fn decisions_of_an_older_version_reach_all_nodes() {
    let folder = tempfile::tempdir().unwrap();
    drop(Store::open(folder.path()).unwrap());
    let b = new(config());
    let c = new(config());
    let peer_entry =
        |peer: &Node, decision| format!(r#"{{"id":"{}","decision":{decision}}}"#, peer.id());
    let peers = [peer_entry(&b, "null"), peer_entry(&c, "\"revoked\"")].join(",");
    let saved = format!(r#"{{"port":0,"admission":"open","peers":[{peers}]}}"#);
    fs::write(folder.path().join("peers.json"), saved).unwrap();

    let a = open(folder.path());
    let revoked = [(c.id(), Decision::Revoked)];
    assert_eq!(a.cluster().decisions().unwrap(), revoked);

    c.fails_to_join(&a.ticket());
    b.join(&a);
    until("the decisions replicate", || {
        b.cluster().decisions().unwrap() == revoked
    });
}

/// This happens, for example, when a broken store is replaced by one loaded from a backup.
#[test]
fn decisions_move_to_a_new_store_with_the_network_files() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let old = open(folders[0].path());
    let peer = new(config()).id();
    old.cluster().revoke(&peer).unwrap();
    until("the list is stored", || {
        old.cluster().set_admission(Admission::Open).unwrap();
        fs::read_to_string(folders[0].path().join("peers.json"))
            .unwrap()
            .contains("listed_in")
    });

    drop((old, Store::open(folders[1].path()).unwrap()));
    for file in ["cluster.key", "peers.json"] {
        fs::copy(folders[0].path().join(file), folders[1].path().join(file)).unwrap();
    }

    let a = open(folders[1].path());
    let b = new(config());
    b.join(&a);
    let revoked = [(peer, Decision::Revoked)];
    until("the decisions replicate", || {
        b.cluster().decisions().unwrap() == revoked
    });
}

#[test]
fn a_returning_node_does_not_resurrect_forgotten_decisions() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [a, b] = folders.each_ref().map(|folder| open(folder.path()));
    let [admitted, revoked] = [(); 2].map(|()| new(config()).id());
    b.join(&a);
    a.cluster().admit(&admitted).unwrap();
    a.cluster().revoke(&revoked).unwrap();
    until("the decisions replicate", || a.agrees_with(&b));

    drop(b);
    for peer in [&admitted, &revoked] {
        assert!(a.cluster().forget(peer).unwrap());
    }
    let remaining = [(revoked.clone(), Decision::Revoked)];
    assert_eq!(a.cluster().decisions().unwrap(), remaining);

    drop(a);
    let b = open(folders[1].path());
    assert_eq!(
        b.cluster().decisions().unwrap().len(),
        2,
        "the node keeps its stored decisions"
    );

    let a = open(folders[0].path());
    until("the decisions replicate", || {
        b.cluster().decisions().unwrap() == remaining
    });
    assert_eq!(a.cluster().decisions().unwrap(), remaining);
    assert!(
        !b.cluster()
            .peers()
            .unwrap()
            .iter()
            .any(|peer| peer.id == admitted.as_str())
    );
}

#[test]
fn applications_do_not_see_the_list_of_members() {
    let folder = tempfile::tempdir().unwrap();
    let a = open(folder.path());
    let b = new(config());
    b.join(&a);
    a.cluster().revoke(&new(config()).id()).unwrap();
    until("the decisions replicate", || a.agrees_with(&b));

    let mut empty = Vec::new();
    Store::in_memory().unwrap().dump(&mut empty).unwrap();
    for node in [&a, &b] {
        assert!(node.spaces().unwrap().is_empty() && node.0.status().unwrap().spaces.is_empty());
        let mut dump = Vec::new();
        node.dump(&mut dump).unwrap();
        assert_eq!(dump, empty);
        node.cluster().wait(LIMIT).unwrap();
        assert!(node.maintenance().verify().unwrap().is_empty());
        node.maintenance().compact().unwrap();
    }

    let decisions = a.cluster().decisions().unwrap();
    drop(a);
    fs::remove_file(folder.path().join("peers.json")).unwrap();
    let a = open(folder.path());
    until("the list is read from the store", || {
        a.cluster().decisions().unwrap() == decisions
    });
}

#[test]
fn a_lost_revocation_stays_in_force() {
    let folder = tempfile::tempdir().unwrap();
    let a = open(folder.path());
    let peer = new(config()).id();
    a.cluster().revoke(&peer).unwrap();
    drop(a);

    let log = folder.path().join("log/00000000000000000000.log");
    let mut bytes = fs::read(&log).unwrap();
    let offset = bytes
        .windows(peer.as_str().len())
        .position(|text| text == peer.as_str().as_bytes())
        .unwrap();
    bytes[offset] ^= 1;
    fs::write(&log, bytes).unwrap();
    fs::remove_dir_all(folder.path().join("index")).unwrap();

    let a = open(folder.path());
    let lost = a.maintenance().repair().unwrap().lost;
    assert_eq!(
        a.cluster().decisions().unwrap(),
        [(peer, Decision::Revoked)]
    );
    // Applications may open the membership space to accept a loss. At other times it is reserved
    // for the store.
    let (space, _) = &lost[0];
    a.space(space).unwrap();
    a.maintenance().accept_loss(space).unwrap();
    assert!(a.maintenance().verify().unwrap().is_empty());
    assert_eq!(a.space(space).err().unwrap().kind(), ErrorKind::Invalid);
    a.space(".consilience-members-notes").unwrap();
}

#[test]
fn with_an_allowlist_only_admitted_peers_may_connect() {
    let a = new(config());
    let b = new(config());
    a.cluster().set_admission(Admission::Listed).unwrap();
    let message = b.fails_to_join(&a.ticket());
    assert!(message.contains("admit"), "{message}");
    until("nothing has changed", || {
        b.cluster().peers().unwrap().is_empty()
    });

    a.cluster().admit(&b.id()).unwrap();
    b.join(&a);
}
