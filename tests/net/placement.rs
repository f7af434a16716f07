//! Changing the replicated spaces at run time, and dropping a local replica.

use std::thread;

use consilience::{ErrorReason, PlacementState};
use tempfile::TempDir;

use super::*;

/// Long enough for several handoff requests.
const SHORT: Duration = Duration::from_secs(2);

/// A node with a store on disk.
struct Machine {
    node: Node,
    name: &'static str,
    spaces: Option<Vec<String>>,
    directory: TempDir,
}

impl Deref for Machine {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl Machine {
    fn new(name: &'static str, spaces: Option<&[&str]>) -> Self {
        let spaces = spaces.map(|spaces| spaces.iter().map(ToString::to_string).collect());
        Self::open(name, spaces, tempfile::tempdir().unwrap())
    }

    fn open(name: &'static str, spaces: Option<Vec<String>>, directory: TempDir) -> Self {
        let store = Store::open(directory.path()).unwrap();
        let config = Config {
            name: name.into(),
            spaces: spaces.clone(),
            ..config()
        };
        store.cluster().connect(config).unwrap();
        Self {
            node: Node(store),
            name,
            spaces,
            directory,
        }
    }

    fn restart(self) -> Self {
        drop(self.node);
        Self::open(self.name, self.spaces, self.directory)
    }

    fn stored(&self) -> Vec<String> {
        let spaces = self.node.spaces().unwrap();
        spaces.iter().map(ToString::to_string).collect()
    }

    /// The state of a space, and its reachable and unreachable replicas.
    fn placement(&self, space: &str) -> (PlacementState, usize, usize) {
        let placements = self.cluster().placement().unwrap();
        let entry = placements
            .iter()
            .find(|entry| entry.space == space)
            .unwrap();
        (entry.state, entry.replicas, entry.unreachable)
    }

    fn sync(&self) {
        self.cluster().wait(LIMIT).unwrap();
    }
}

/// Two nodes that both have the pattern `p` in the space `s`.
fn pair(spaces: Option<&[&str]>) -> [Machine; 2] {
    let [a, b] = ["a", "b"].map(|name| Machine::new(name, spaces));
    a.write("s", "p");
    b.join(&a);
    until("b has the pattern", || b.has("s", "p"));
    a.sync();
    [a, b]
}

#[test]
fn a_space_moves_with_its_tombstones() {
    let old = Machine::new("old", Some(&["s", "other"]));
    let new = Machine::new("new", Some(&[]));
    new.join(&old);
    old.write("other", "p");
    old.write("s", "kept");
    old.write("s", "removed");
    let space = old.space("s").unwrap();
    space.trash().put(["removed"], "test").unwrap();

    new.cluster().add_space("s").unwrap();
    old.cluster().drop_space("s", LIMIT).unwrap();
    assert_eq!(old.stored(), ["other"]);
    assert_eq!(new.stored(), ["s"]);
    assert!(new.has("s", "kept"));
    assert_eq!(new.space("s").unwrap().trash().list().unwrap().len(), 1);

    let error = space
        .observe(Observation::new("late").episodes(["e"]))
        .unwrap_err();
    assert_eq!(error.reason(), Some(ErrorReason::SpaceDropped));
    assert_eq!(old.placement("s"), (PlacementState::Dropped, 1, 0));
    until("the old node is no longer counted", || {
        new.placement("s") == (PlacementState::Replicated, 1, 0)
    });
    assert_eq!(old.cluster().drop_space("s", SHORT), Ok(()));
}

#[test]
fn changes_override_the_configuration_after_a_restart() {
    for spaces in [None, Some(&["s", "paused"][..])] {
        let [a, b] = pair(spaces);
        a.write("paused", "p");
        a.sync();
        a.cluster().drop_space("s", LIMIT).unwrap();
        a.cluster().pause_space("paused").unwrap();
        a.cluster().add_space("added").unwrap();
        b.cluster().add_space("added").unwrap();

        let a = a.restart();
        a.write("paused", "private");
        a.write("added", "p");
        b.write("s", "later");
        a.sync();
        b.sync();
        assert_eq!(a.stored(), ["added", "paused"]);
        assert!(b.has("added", "p") && !b.has("paused", "private"));
        assert_eq!(a.placement("paused"), (PlacementState::NotReplicated, 1, 0));

        a.cluster().add_space("paused").unwrap();
        a.sync();
        assert!(b.has("paused", "private"));
    }
}

#[test]
fn a_dropped_space_can_be_taken_again_over_the_same_connection() {
    let [a, b] = pair(Some(&["s"]));
    for round in 0..3 {
        a.write("s", &format!("before {round}"));
        a.cluster().drop_space("s", LIMIT).unwrap();
        a.cluster().add_space("s").unwrap();
        // Written before the node's earlier events have returned.
        a.write("s", &format!("after {round}"));
        a.sync();
    }

    let [here, there] = [&a, &b].map(|node| node.node.0.status().unwrap().spaces.remove(0));
    assert_eq!((here.root, here.patterns, here.forks), (there.root, 7, 0));
}

#[test]
fn the_last_replica_is_kept_and_accepts_writes_again() {
    let [a, b] = pair(Some(&["s"]));
    b.cluster().drop_space("s", LIMIT).unwrap();

    let error = a.cluster().drop_space("s", SHORT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(
        error
            .to_string()
            .contains("no connected node replicates it"),
        "{error}"
    );
    a.write("s", "later");
    assert!(a.has("s", "p"));
}

#[test]
#[ignore = "slow"]
fn a_replica_that_is_dropping_cannot_take_over() {
    let [a, b] = pair(Some(&["s"]));
    a.isolate(&[b.id().as_str()]).unwrap();
    until("the nodes are disconnected", || {
        a.has_lost(&b) && b.has_lost(&a)
    });

    thread::scope(|scope| {
        let first = scope.spawn(|| a.cluster().drop_space("s", LIMIT));
        let space = a.space("s").unwrap();
        let is_busy = |error: consilience::Error| error.kind() == ErrorKind::Busy;
        until("a has stopped writes", || {
            space.cite("p", ["e"]).is_err_and(is_busy)
        });
        assert_eq!(a.placement("s").0, PlacementState::Dropping);

        let second = scope.spawn(|| b.cluster().drop_space("s", Duration::from_secs(8)));
        let space = b.space("s").unwrap();
        until("b has stopped writes", || {
            space.cite("p", ["e"]).is_err_and(is_busy)
        });
        a.isolate(&[]).unwrap();

        // The drop with the shorter timeout fails, which lets the other one finish.
        let error = second.join().unwrap().unwrap_err();
        assert!(
            error.to_string().contains("a is dropping it too"),
            "{error}"
        );
        first.join().unwrap().unwrap();
    });
    assert!(a.stored().is_empty() && b.has("s", "p"));
}

#[test]
fn adding_a_space_cancels_its_drop() {
    let a = Machine::new("a", None);
    a.write("s", "p");
    thread::scope(|scope| {
        let dropping = scope.spawn(|| a.cluster().drop_space("s", Duration::MAX));
        until("the drop is cancelled", || {
            // The drop cannot be cancelled at the moment when it stops writes.
            a.cluster().add_space("s").is_ok() && dropping.is_finished()
        });
        assert_eq!(
            dropping.join().unwrap().unwrap_err().kind(),
            ErrorKind::Busy
        );
    });
    a.write("s", "later");
}

#[test]
fn a_pause_survives_an_older_version_that_rewrites_the_peer_list() {
    let a = Machine::new("a", None);
    a.write("s", "p");
    a.cluster().pause_space("s").unwrap();

    drop(a.node);
    fs::write(a.directory.path().join("peers.json"), "{}").unwrap();
    let a = Machine::open(a.name, a.spaces, a.directory);
    assert_eq!(a.placement("s").0, PlacementState::NotReplicated);
}

#[test]
fn a_store_in_memory_cannot_take_over() {
    let a = Machine::new("a", None);
    let volatile = new(config());
    a.write("s", "p");
    volatile.join(&a);
    until("the peer has the pattern", || volatile.has("s", "p"));
    a.sync();

    let error = a.cluster().drop_space("s", SHORT * 2).unwrap_err();
    assert!(
        error.to_string().contains("keeps its store in memory"),
        "{error}"
    );
    assert!(a.has("s", "p"));
}

#[test]
fn unreachable_replicas_are_counted_separately() {
    let [a, b] = pair(Some(&["s"]));
    assert_eq!(a.placement("s"), (PlacementState::Replicated, 2, 0));
    drop(b);
    until("b counts as unreachable", || {
        a.placement("s") == (PlacementState::Replicated, 1, 1)
    });
}

#[test]
fn invalid_changes_are_rejected() {
    let a = Machine::new("a", Some(&["s"]));
    a.write("private", "p");
    let cluster = a.cluster();
    for (result, kind) in [
        (cluster.add_space(".local"), ErrorKind::Invalid),
        (cluster.add_space(""), ErrorKind::Invalid),
        (cluster.pause_space("typo"), ErrorKind::NotFound),
        (cluster.drop_space("typo", SHORT), ErrorKind::NotFound),
        (cluster.drop_space("private", SHORT), ErrorKind::Invalid),
    ] {
        assert_eq!(result.unwrap_err().kind(), kind);
    }
    assert_eq!(cluster.space_filter().unwrap().unwrap(), ["s"]);
}

#[test]
fn added_spaces_are_not_shared_with_the_next_cluster() {
    let a = Machine::new("a", Some(&["s"]));
    let stranger = Machine::new("stranger", None);
    a.cluster().add_space("team").unwrap();
    a.write("team", "p");
    a.write("s", "p");

    let ticket = stranger.cluster().invite(&[]).unwrap();
    a.cluster().leave_and_join(&ticket).unwrap();
    a.sync();
    assert_eq!(stranger.stored(), ["s"]);
}

#[test]
fn added_spaces_keep_replicating_after_a_key_rotation() {
    let a = Machine::new("a", Some(&[]));
    let b = Machine::new("b", None);
    a.join(&b);
    a.cluster().add_space("team").unwrap();

    b.cluster().rotate_key().unwrap();
    let ticket = b.cluster().invite(&[]).unwrap();
    a.cluster().leave_and_join(&ticket).unwrap();
    a.write("team", "p");
    a.sync();
    assert!(b.has("team", "p"));
}
