//! Network tests with several nodes in one process, connected over loopback.
//!
//! Tests poll for the expected state and fail if it is not reached within three minutes.
#![allow(clippy::unwrap_used)]

#[path = "support/child.rs"]
mod child;
#[path = "net/configured.rs"]
mod configured;
#[path = "net/embedded.rs"]
mod embedded;
#[path = "net/members.rs"]
mod members;
#[allow(dead_code)]
#[path = "support/mount.rs"]
mod mount;
#[path = "net/placement.rs"]
mod placement;
#[path = "net/rebalance.rs"]
mod rebalance;
#[path = "net/repairs.rs"]
mod repairs;
#[path = "net/tenants.rs"]
mod tenants;

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::Deref;
use std::path::Path;
use std::time::{Duration, Instant};

use consilience::tombstone::space_of;
use consilience::{
    Arrivals, Config, ErrorKind, Observation, PeerId, PeerState, PeerStatus, Store, Ticket,
};

/// Timeout for reaching any state, long enough for a busy machine.
const LIMIT: Duration = Duration::from_secs(180);

/// A store with test helpers for its network.
struct Node(Store);

impl Deref for Node {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.0
    }
}

fn config() -> Config {
    Config {
        listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
        ..Config::default()
    }
}

fn open(folder: &Path) -> Node {
    let store = Store::open(folder).unwrap();
    store.cluster().connect(config()).unwrap();
    Node(store)
}

fn new(config: Config) -> Node {
    let store = Store::in_memory().unwrap();
    store.cluster().connect(config).unwrap();
    Node(store)
}

impl Node {
    /// Writes a pattern, creating the space if necessary.
    fn write(&self, space: &str, pattern: &str) {
        self.space(space)
            .unwrap()
            .cite(pattern, [format!("{:?}", Instant::now())])
            .unwrap();
    }

    fn has(&self, space: &str, pattern: &str) -> bool {
        self.existing_space(space)
            .is_ok_and(|space| space.get(pattern).unwrap().is_some())
    }

    fn status(&self, of: &Node) -> PeerStatus {
        let id = of.id();
        self.cluster()
            .peers()
            .unwrap()
            .into_iter()
            .find(|peer| peer.id == id.as_str())
            .expect("unknown peer")
    }

    fn is_connected(&self, to: &Node) -> bool {
        let id = to.id();
        let is_connected = |state| matches!(state, PeerState::InSync | PeerState::Behind { .. });
        self.cluster()
            .peers()
            .unwrap()
            .iter()
            .any(|peer| peer.id == id.as_str() && is_connected(peer.state))
    }

    fn has_lost(&self, peer: &Node) -> bool {
        matches!(self.status(peer).state, PeerState::Unreachable { .. })
    }

    /// Whether both nodes have the same admissions and revocations.
    fn agrees_with(&self, other: &Node) -> bool {
        self.cluster().decisions() == other.cluster().decisions()
    }

    fn id(&self) -> PeerId {
        self.cluster().peer_id().unwrap()
    }

    fn address(&self) -> String {
        self.cluster().addresses().unwrap().remove(0)
    }

    fn ticket(&self) -> Ticket {
        self.cluster().invite(&[]).unwrap()
    }

    fn join(&self, other: &Node) {
        self.cluster().join(&other.ticket()).unwrap();
    }

    /// Asserts that joining with `ticket` fails as unreachable, and returns the error message.
    fn fails_to_join(&self, ticket: &Ticket) -> String {
        let error = self.cluster().join(ticket).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unreachable, "{error}");
        error.to_string()
    }
}

/// Whether each node is connected to all others.
fn are_connected(nodes: &[Node]) -> bool {
    nodes.iter().all(|node| {
        let others = nodes.iter().filter(|other| other.id() != node.id());
        others.into_iter().all(|other| node.is_connected(other))
    })
}

/// Starts three fully connected nodes.
fn three_nodes() -> [Node; 3] {
    let nodes = [(); 3].map(|()| new(config()));
    for node in &nodes[1..] {
        node.join(&nodes[0]);
    }
    until("all nodes are connected", || are_connected(&nodes));
    nodes
}

/// Polls until `condition` holds. Panics with `description` after `LIMIT`.
fn until(description: &str, mut condition: impl FnMut() -> bool) {
    poll_until(description, &mut condition);
}

/// The body of [`until`], which is compiled once instead of for every condition.
fn poll_until(description: &str, condition: &mut dyn FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(
            start.elapsed() < LIMIT,
            "timed out after {LIMIT:?} waiting until: {description}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn joining_syncs_in_both_directions() {
    let a = new(config());
    let b = new(config());
    a.write("default", "from a");
    b.write("default", "from b");
    b.write("other", "from b");
    b.write(".notes", "from b");

    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();

    assert!(a.has("default", "from b") && b.has("default", "from a") && a.has("other", "from b"));
    assert!(
        !a.has(".notes", "from b"),
        "this space must stay on its node"
    );
    assert_eq!(b.status(&a).state, PeerState::InSync);
}

/// Nearly every machine has several addresses, and a joining node dials them concurrently.
#[test]
fn a_node_with_several_addresses_can_be_joined() {
    let listen = (1..=4)
        .map(|host| format!("/ip4/127.0.0.{host}/tcp/0"))
        .collect();
    let a = new(Config { listen, ..config() });
    for _ in 0..10 {
        new(config()).join(&a);
    }
}

#[test]
fn an_address_of_another_node_does_not_abort_a_join() {
    let a = new(config());
    let b = new(config());
    b.join(&a);
    let ticket = a.cluster().invite(&[&b.address(), &a.address()]).unwrap();
    for _ in 0..5 {
        let joined = new(config()).cluster().join(&ticket).unwrap();
        assert_eq!(joined.peer, a.id().as_str());
    }
}

#[test]
fn peer_status_counts_pulls_and_comparison_time() {
    let a = new(config());
    let b = new(config());
    a.write("default", "first");
    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();

    let before = b.status(&a);
    assert!(
        before.pulls > 0 && before.comparing > Duration::ZERO,
        "{before:?}"
    );

    b.cluster().wait(LIMIT).unwrap();
    let after = b.status(&a);
    assert!(
        after.pulls > before.pulls && after.comparing > before.comparing,
        "{after:?}"
    );
    assert!(after.comparing < LIMIT, "{after:?}");
}

#[test]
fn a_ticket_needs_addresses_that_others_can_dial() {
    let a = new(config());
    for address in [
        "/ip4/0.0.0.0/tcp/4747",
        "/ip6/::/tcp/4747",
        "/ip4/224.0.0.1/tcp/4747",
        "/ip4/192.0.2.1/tcp/0",
        "/ip4/255.255.255.255/tcp/4747",
        "/ip4/192.0.2.1/tcp/4747/ws",
    ] {
        assert_eq!(
            a.cluster().invite(&[address]).unwrap_err().kind(),
            ErrorKind::Invalid,
            "{address}"
        );
    }
}

/// Has two connected nodes write alternately, each waiting for the previous write to arrive.
/// `expected` selects the counter that all of these writes must increase.
///
/// The time limit shows that writes are pushed: with timers alone, each would take a second.
fn write_in_turns(expected: fn(&Arrivals) -> u64, write: impl Fn(&Node, &str)) {
    const WRITES: u64 = 10;
    let a = new(config());
    let b = new(config());
    a.write("default", "first");
    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();

    let arrivals = || {
        let mut total = a.status(&b).arrivals;
        total += b.status(&a).arrivals;
        total
    };
    let events = |arrivals: &Arrivals| arrivals.gossip_events + arrivals.pull_events;

    until("10 writes arrive in the expected way within 2 s", || {
        let before = arrivals();
        let start = Instant::now();
        for turn in 0..WRITES {
            let pattern = format!("{turn} {start:?}");
            let (from, to) = if turn % 2 == 0 { (&a, &b) } else { (&b, &a) };
            write(from, &pattern);
            until("the write arrives", || to.has("default", &pattern));
        }
        let is_fast = start.elapsed() < Duration::from_secs(2);

        until("the writes are counted", || {
            events(&arrivals()) >= events(&before) + WRITES
        });
        is_fast && expected(&arrivals()) >= expected(&before) + WRITES
    });
}

#[test]
fn live_writes_arrive_by_gossip() {
    write_in_turns(
        |arrivals| arrivals.gossip_events,
        |node, pattern| node.write("default", pattern),
    );
}

#[test]
fn large_writes_are_announced_and_pulled() {
    write_in_turns(
        |arrivals| arrivals.pull_events,
        |node, pattern| {
            // Too large for a gossip message.
            let episodes = (0..200).map(|number| format!("{number:0250}"));
            node.space("default")
                .unwrap()
                .cite(pattern, episodes)
                .unwrap();
        },
    );
}

#[test]
fn without_gossip_live_writes_arrive_by_pulls() {
    let [a, b] = [0, 1].map(|_| {
        new(Config {
            no_gossip: true,
            ..config()
        })
    });
    b.join(&a);
    for (from, to, pattern) in [(&a, &b, "1"), (&b, &a, "2"), (&a, &b, "3")] {
        from.write("default", pattern);
        until("the write arrives", || to.has("default", pattern));
    }
}

#[test]
fn a_truncated_log_leads_to_a_catch_up() {
    let a = new(config());
    let b = new(config());
    for pattern in 0..200 {
        a.write("default", &pattern.to_string());
    }
    a.maintenance().compact().unwrap();

    b.write("default", "from b");
    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();

    let root = |node: &Node| node.space("default").unwrap().replication().root().unwrap();
    assert!(b.has("default", "199") && a.has("default", "from b") && root(&a) == root(&b));
}

#[test]
fn a_failed_join_lists_each_address_and_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let a = new(config());
    let b = open(folder.path());
    let files = || {
        let files = fs::read_dir(folder.path())
            .unwrap()
            .map(|file| file.unwrap().path());
        let files = files.filter(|path| path.is_file());
        files
            .map(|path| (path.clone(), fs::read(path).unwrap()))
            .collect::<BTreeSet<_>>()
    };
    let before = files();

    // Nothing listens on the address.
    let message = b.fails_to_join(&a.cluster().invite(&["/ip4/127.0.0.1/tcp/1"]).unwrap());
    assert!(
        message.contains("/ip4/127.0.0.1/tcp/1: connection refused"),
        "{message}"
    );

    // The ticket predates a key rotation.
    let ticket = a.ticket();
    a.cluster().rotate_key().unwrap();
    let message = b.fails_to_join(&ticket);
    assert!(message.contains("cluster key"), "{message}");

    // A different node listens on the address.
    let c = new(config());
    b.fails_to_join(&c.cluster().invite(&[&a.address()]).unwrap());

    assert_eq!(files(), before);
    assert_eq!(b.cluster().peers().unwrap(), []);

    b.join(&a);
    let error = b.cluster().join(&c.ticket()).unwrap_err();
    assert!(
        error.to_string().contains("already in another cluster"),
        "{error}"
    );

    b.cluster().leave_and_join(&c.ticket()).unwrap();
    until("the node leaves the old cluster", || a.has_lost(&b));
}

#[test]
fn a_cluster_survives_the_node_that_issued_its_tickets() {
    let folders = [0, 1].map(|_| tempfile::tempdir().unwrap());
    let both = || folders.each_ref().map(|folder| open(folder.path()));
    let a = new(config());
    let [b, c] = both();
    a.write("default", "from a");
    b.join(&a);
    c.join(&a);
    until("the others connect", || {
        b.is_connected(&c) && c.is_connected(&b)
    });

    drop(a);
    b.write("default", "without a");
    until("the write arrives", || c.has("default", "without a"));

    let port = b.address();
    drop((b, c));
    let [b, c] = both();
    assert_eq!(b.address(), port);
    c.write("default", "after a restart");
    until("the write arrives", || b.has("default", "after a restart"));

    drop(c);
    until("the peer is unreachable", || {
        b.cluster()
            .peers()
            .unwrap()
            .iter()
            .all(|p| matches!(p.state, PeerState::Unreachable { .. }))
    });
}

#[test]
fn a_peer_can_be_found_by_its_name_and_by_a_part_of_its_id() {
    let a = new(config());
    let named = |name: &str| {
        let node = new(Config {
            name: name.into(),
            ..config()
        });
        node.join(&a);
        until("the name is known", || {
            a.cluster()
                .peers()
                .unwrap()
                .iter()
                .any(|peer| peer.name == name)
        });
        node
    };
    let [laptop, phone] = ["laptop", "phone"].map(named);

    let id = laptop.id().to_string();
    let unknown = new(config()).id().to_string();
    let unique_prefix = (8..id.len())
        .map(|length| &id[..length])
        .find(|unique_prefix| !phone.id().as_str().starts_with(unique_prefix));
    for text in ["laptop", &id[id.len() - 8..], unique_prefix.unwrap(), &id] {
        assert_eq!(a.cluster().find_peer(text).unwrap().as_str(), id, "{text}");
    }
    assert_eq!(a.cluster().find_peer(&unknown).unwrap().as_str(), unknown);

    let error = a.cluster().find_peer("12D3KooW").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(
        [&laptop, &phone]
            .iter()
            .all(|peer| error.to_string().contains(peer.id().as_str())),
        "{error}"
    );

    for text in [
        "",
        "lap",
        &id[id.len() - 1..],
        &unknown[unknown.len() - 8..],
    ] {
        assert_eq!(
            a.cluster().find_peer(text).unwrap_err().kind(),
            ErrorKind::Invalid,
            "{text}"
        );
    }
}

#[test]
fn a_stopped_peer_is_unreachable_until_it_is_forgotten() {
    let a = new(config());
    let b = new(config());
    b.join(&a);
    until("the nodes are connected", || a.is_connected(&b));

    let stopped_id = b.id();
    drop(b);
    let status = || {
        a.cluster()
            .peers()
            .unwrap()
            .into_iter()
            .find(|peer| peer.id == stopped_id.as_str())
            .unwrap()
    };
    until("the peer is unreachable", || {
        matches!(status().state, PeerState::Unreachable { since: Some(_) })
    });
    assert!(status().failure.is_some());

    assert!(a.cluster().forget(&stopped_id).unwrap());
    assert_eq!(a.cluster().peers().unwrap(), []);
    assert!(!a.cluster().forget(&stopped_id).unwrap());
}

#[test]
fn a_non_member_receives_24_random_bytes() {
    let a = new(config());
    a.write("default", "secret");
    for length in [0, 24, 100_000] {
        let address = a.address();
        let port = address.split('/').nth(4).unwrap().parse().unwrap();
        let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        // The node may close the connection before everything is sent.
        let _ = socket.write_all(&vec![7; length]);
        let _ = socket.shutdown(std::net::Shutdown::Write);
        let mut received = Vec::new();
        let _ = socket.read_to_end(&mut received);
        assert_eq!(received.len(), 24, "after {length} bytes");
    }
    assert_eq!(a.cluster().peers().unwrap(), []);
}

#[test]
fn isolated_peers_reconnect_afterwards() {
    let a = new(config());
    let b = new(config());
    a.write("default", "first");
    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();

    a.isolate(&[b.id().as_str()]).unwrap();
    until("the peer is disconnected", || b.has_lost(&a));
    b.write("default", "meanwhile");

    a.isolate(&[]).unwrap();
    until("the write arrives", || a.has("default", "meanwhile"));
}

/// `a` and `b` can reach each other only through `hub`.
#[test]
#[ignore = "slow"]
fn unconnected_nodes_learn_about_each_other_through_a_hub() {
    let [a, hub, b] = three_nodes();
    a.isolate(&[b.id().as_str()]).unwrap();
    b.isolate(&[a.id().as_str()]).unwrap();
    until("the nodes are disconnected", || {
        a.has_lost(&b) && b.has_lost(&a)
    });

    // `b` still rejects connections from `a`, but `a` does not know why.
    a.isolate(&[]).unwrap();
    until("the hub has reported the state", || {
        a.status(&b).through_others
    });
    let status = a.status(&b);
    assert!(
        status.state == PeerState::InSync && status.failure.is_none(),
        "{status:?}"
    );

    for number in 0..5 {
        let pattern = format!("pattern {number}");
        a.write("default", &pattern);
        a.cluster().wait(LIMIT).unwrap();
        assert!(b.has("default", &pattern) && hub.has("default", &pattern));
    }
}

#[test]
fn a_zone_is_remembered_and_shown_to_others() {
    let folder = tempfile::tempdir().unwrap();
    let a = open(folder.path());
    let b = new(config());
    a.cluster().set_zone("home").unwrap();
    b.join(&a);
    until("the zone is known", || b.status(&a).zone == "home");
    assert_eq!(
        a.cluster().set_zone("x".repeat(65)).unwrap_err().kind(),
        ErrorKind::Invalid
    );

    drop(a);
    let a = open(folder.path());
    a.write("default", "after the restart");
    until("the zone is known again", || {
        b.is_connected(&a) && b.status(&a).zone == "home"
    });
}

#[test]
fn a_node_can_replicate_only_some_spaces() {
    let a = new(config());
    let b = new(Config {
        spaces: Some(vec!["wanted".into()]),
        ..config()
    });
    for name in ["other", "wanted"] {
        a.write(name, "pattern");
        b.write("private", "pattern");
    }

    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();
    a.cluster().wait(LIMIT).unwrap();
    assert!(b.has("wanted", "pattern") && !b.has("other", "pattern"));
    assert!(!a.has("private", "pattern"));

    a.cluster().revoke(&new(config()).id()).unwrap();
    until("the membership decisions are replicated", || {
        a.agrees_with(&b)
    });
}

/// A large cluster is not a full mesh, so the two nodes that share a space may not be neighbors.
#[test]
#[ignore = "slow"]
fn a_space_shared_by_few_nodes_replicates_in_a_large_cluster() {
    let a = new(config());
    let limited = || {
        new(Config {
            spaces: Some(vec!["default".into()]),
            ..config()
        })
    };
    let others: Vec<Node> = (0..14).map(|_| limited()).collect();
    for node in &others {
        node.join(&a);
    }
    let b = new(config());
    b.join(&others[0]);

    a.write("of two", "news");
    until("the write arrives", || b.has("of two", "news"));
    for number in 0..3 {
        let pattern = format!("pattern {number}");
        a.write("of two", &pattern);
        a.write("default", &pattern);
        a.cluster().wait(LIMIT).unwrap();
        assert!(b.has("of two", &pattern));
        assert!(
            others.iter().all(|node| node.has("default", &pattern)),
            "{number}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn all_nodes_of_a_large_cluster_see_that_one_has_stopped() {
    let mut nodes: Vec<Node> = (0..14).map(|_| new(config())).collect();
    for node in &nodes[1..] {
        node.join(&nodes[0]);
    }
    until("all nodes know each other", || {
        nodes
            .iter()
            .all(|node| node.cluster().peers().unwrap().len() == 13)
    });

    let stopped = nodes.remove(5);
    let id = stopped.id();
    drop(stopped);

    let has_lost = |node: &Node| {
        let peers = node.cluster().peers().unwrap();
        let peer = peers.iter().find(|peer| peer.id == id.as_str()).unwrap();
        matches!(peer.state, PeerState::Unreachable { .. })
    };
    until("all nodes detect the stopped node", || {
        nodes.iter().all(has_lost)
    });

    let sees_others_in_sync = |node: &Node| {
        let peers = node.cluster().peers().unwrap();
        peers
            .iter()
            .filter(|peer| peer.state == PeerState::InSync)
            .count()
            == 12
    };
    until("all running nodes are in sync with each other", || {
        nodes.iter().all(sees_others_in_sync)
    });
}

#[test]
fn tombstones_reach_engines_on_other_nodes() {
    let a = new(config());
    let b = new(Config {
        spaces: Some(vec!["wanted".into()]),
        ..config()
    });
    let removed = |node: &Node, space: &str| {
        let space = node.space(space_of(&space.try_into().unwrap())).unwrap();
        space
            .inspect()
            .ids()
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    let rain = || [Observation::new("rain").episodes(["1", "2"])];

    for space in ["wanted", "other", ".private"] {
        let space = a.space(space).unwrap();
        assert_eq!(
            space
                .feed("engine")
                .unwrap()
                .report(rain())
                .unwrap()
                .changed,
            1
        );
    }

    b.join(&a);
    until("the pattern arrives", || b.has("wanted", "rain"));
    b.cluster().wait(LIMIT).unwrap();

    assert!(b.space("wanted").unwrap().remove("rain").unwrap());
    for space in ["other", ".private"] {
        assert!(a.space(space).unwrap().remove("rain").unwrap());
        assert_eq!(removed(&a, space), ["rain"]);
    }
    until("the removal arrives", || {
        removed(&a, "wanted") == ["rain"] && !a.has("wanted", "rain")
    });

    let space = a.space("wanted").unwrap();
    assert_eq!(
        space
            .feed("another engine")
            .unwrap()
            .report(rain())
            .unwrap()
            .changed,
        0
    );
    b.cluster().wait(LIMIT).unwrap();
    for space in ["other", ".private"] {
        assert!(removed(&b, space).is_empty(), "the space is not replicated");
    }

    space.erase(["rain"], LIMIT).unwrap();
    until(
        "only the hashes of the id and the episodes are left",
        || {
            [&a, &b].iter().all(|node| {
                let ids = removed(node, "wanted");
                ids.len() == 3 && ids.iter().all(|id| id.starts_with("\0erased-"))
            })
        },
    );
    let feed = b.space("wanted").unwrap().feed("engine").unwrap();
    assert_eq!(feed.report(rain()).unwrap().changed, 0);
}

#[test]
fn syncing_with_an_address_reports_the_traffic() {
    let a = new(config());
    let b = new(Config {
        peers: vec![a.address()],
        ..config()
    });
    a.write("default", "pattern");

    let error = b.cluster().sync_with(a.address(), LIMIT).unwrap_err();
    assert_eq!(
        error.kind(),
        ErrorKind::Unreachable,
        "connected with another cluster key"
    );

    b.join(&a);
    let synced = b.cluster().sync_with(a.address(), LIMIT).unwrap();
    assert!(synced.is_up_to_date && b.has("default", "pattern"));
    assert_eq!(synced.peer, a.id().as_str());
    assert!(synced.traffic.sent > 0 && synced.traffic.received > 0);
}

#[test]
#[ignore = "slow"]
fn peers_are_in_sync_while_all_write() {
    let stores: Vec<Node> = (0..5).map(|_| new(config())).collect();
    stores[0].write("default", "first");
    for store in &stores[1..] {
        store.join(&stores[0]);
    }

    let start = Instant::now();
    let mut in_sync_since = None;
    let mut writes = 0;
    // All nodes must stay in sync for longer than the 5 seconds that an event may take to arrive.
    while in_sync_since.is_none_or(|since: Instant| since.elapsed() < Duration::from_secs(8)) {
        assert!(start.elapsed() < LIMIT, "{:?}", stores[0].cluster().peers());
        for store in &stores {
            writes += 1;
            store.write("default", &format!("{}", writes % 1000));
        }
        let is_in_sync = |store: &Node| {
            let peers = store.cluster().peers().unwrap();
            peers.len() == 4 && peers.iter().all(|peer| peer.state == PeerState::InSync)
        };
        in_sync_since = in_sync_since
            .or(Some(Instant::now()))
            .filter(|_| stores.iter().all(is_in_sync));
        std::thread::sleep(Duration::from_millis(5));
    }

    stores[0].cluster().wait(LIMIT).unwrap();
    println!("{writes} writes");
}

/// After a restart, for example of containers, each node may have another node's old address.
#[test]
fn nodes_find_each_other_if_their_addresses_were_swapped() {
    let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let nodes = folders.each_ref().map(|folder| open(folder.path()));
    nodes[0].write("default", "pattern");
    nodes[1].join(&nodes[0]);
    nodes[2].join(&nodes[0]);
    until("all nodes are connected", || are_connected(&nodes));

    let address = |node: &Node| node.address().split("/p2p").next().unwrap().to_owned();
    let mut addresses = nodes.each_ref().map(address);
    drop(nodes);
    addresses.rotate_left(1);

    let nodes: Vec<Node> = folders
        .iter()
        .zip(addresses)
        .map(|(folder, address)| {
            let store = Store::open(folder.path()).unwrap();
            store
                .cluster()
                .connect(Config {
                    listen: vec![address],
                    ..Config::default()
                })
                .unwrap();
            Node(store)
        })
        .collect();
    until("all nodes reconnect", || are_connected(&nodes));
}

#[test]
fn joining_uses_the_settings_that_were_prepared() {
    let first = new(config());
    let store = Store::in_memory().unwrap();
    store
        .cluster()
        .connect_when_needed(Config {
            name: "laptop".into(),
            ..config()
        })
        .unwrap();
    store.cluster().join(&first.ticket()).unwrap();
    let second = Node(store);
    until("the name has arrived", || {
        first.status(&second).name == "laptop"
    });
}

/// A configuration that replicates only the space "team", unlike the default.
fn team_only() -> Config {
    Config {
        spaces: Some(vec!["team".into()]),
        ..config()
    }
}

/// Checks that the node shares the space "team" with the peer, and not the space "private".
fn assert_shares_only_team(node: &Node, peer: &Node) {
    node.write("private", "salary");
    node.write("team", "standup");
    until("the shared space has arrived", || {
        peer.has("team", "standup")
    });
    node.cluster().wait(LIMIT).unwrap();
    assert!(!peer.has("private", "salary"));
}

#[test]
fn a_reconnect_uses_the_settings_of_the_running_node() {
    // `hand_over_all` affects every store of the process, so the test runs in a process of its own.
    if child::input().is_none() {
        let output = child::command("alone").output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("1 passed"), "{report}");
        return;
    }

    let peer = new(config());
    let folder = tempfile::tempdir().unwrap();
    let node = Node(Store::open(folder.path()).unwrap());
    node.cluster().connect(team_only()).unwrap();
    // Neither call may replace the settings.
    node.cluster().connect(config()).unwrap();
    node.join(&peer);

    Store::hand_over_all(|| {});
    until("the node is connected again", || {
        node.cluster().addresses().is_ok()
    });
    assert_shares_only_team(&node, &peer);
}

#[test]
fn a_join_after_a_failed_start_uses_the_prepared_settings() {
    let peer = new(config());
    let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!(
        "/ip4/127.0.0.1/tcp/{}",
        occupied.local_addr().unwrap().port()
    );
    let node = Node(Store::in_memory().unwrap());
    node.cluster()
        .connect_when_needed(Config {
            listen: vec![listen],
            ..team_only()
        })
        .unwrap();
    assert!(node.cluster().join(&peer.ticket()).is_err());

    drop(occupied);
    node.join(&peer);
    assert_shares_only_team(&node, &peer);
}

#[test]
fn a_name_that_peers_would_reject_is_rejected_locally() {
    let store = Store::in_memory().unwrap();
    let too_long = Config {
        name: "ä".repeat(129),
        ..config()
    };
    for result in [
        store.cluster().connect(too_long.clone()),
        store.cluster().connect_when_needed(too_long),
    ] {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(
            error.to_string().contains("node name has 258 bytes"),
            "{error}"
        );
    }

    let longest = "ä".repeat(128);
    store
        .cluster()
        .connect(Config {
            name: longest.clone(),
            ..config()
        })
        .unwrap();
    let node = Node(store);
    let peer = new(config());
    node.join(&peer);
    until("the name has arrived", || {
        peer.status(&node).name == longest
    });
}

#[test]
fn the_space_filter_is_reported_without_starting_the_network() {
    let store = Store::in_memory().unwrap();
    assert_eq!(
        store.cluster().space_filter().unwrap_err().kind(),
        ErrorKind::NotConnected
    );

    store.cluster().connect_when_needed(team_only()).unwrap();
    assert_eq!(store.cluster().space_filter().unwrap().unwrap(), ["team"]);
    assert_eq!(
        store.cluster().addresses().unwrap_err().kind(),
        ErrorKind::NotConnected
    );

    // Omitting the spaces lifts nothing.
    store.cluster().connect(config()).unwrap();
    assert_eq!(store.cluster().space_filter().unwrap().unwrap(), ["team"]);
}
