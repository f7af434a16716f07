//! The rules for a replica with a damaged log, one case at a time. `damaged_nodes.rs` combines
//! them.

use std::sync::{Arc, Mutex};

use consilience::lock;
use consilience::storage::{Disk, Files, MemoryIndex, SpaceReplica, SpaceStorage, TemporaryFiles};
use consilience_crdt::model::{Change, ReplicaId, SpaceName};
use consilience_crdt::replica::{
    Client, DAMAGED_LOG, Erased, ErasedPatterns, Next, Outcome, Replica, Response, Server, Storage,
};
use consilience_sim::Random;
use itertools::Itertools;

use crate::support::{describe, episodes, pattern, seeds, text};

const DAMAGED: usize = 0;
const REMOVER: usize = 1;
const AWAY: usize = 2;
const NODES: usize = 3;

struct Node {
    files: TemporaryFiles,
    index: MemoryIndex,
    disk: Arc<Mutex<Disk>>,
    replica: SpaceReplica,
}

impl Node {
    fn open(files: TemporaryFiles, index: MemoryIndex, seed: u64) -> Self {
        let disk = Disk::open(Arc::new(files.clone()), Arc::new(index.clone())).unwrap();
        let disk = Arc::new(Mutex::new(disk));
        let storage = SpaceStorage::open(disk.clone(), &SpaceName::new("space").unwrap()).unwrap();
        let mut random = Random::new(seed);
        let random = Box::new(move || random.number());
        let mut replica = Replica::open("space", ReplicaId(seed), storage, random).unwrap();
        replica.merge_all().unwrap();
        Self {
            files,
            index,
            disk,
            replica,
        }
    }

    fn restart(&mut self, keeps_index: bool, seed: u64) {
        lock(&self.disk).commit().unwrap();
        if !keeps_index {
            self.index = MemoryIndex::default();
        }
        *self = Self::open(self.files.clone(), self.index.clone(), seed);
    }

    fn cite(&mut self, id: &str) {
        let change = Change::CiteMissing(pattern(id), episodes(&["episode"]));
        self.replica.write(&change, 1).unwrap();
    }

    fn remove(&mut self, id: &str) {
        self.replica.write(&Change::Remove(pattern(id)), 1).unwrap();
    }

    fn has(&self, id: &str) -> bool {
        self.replica.get(&pattern(id)).unwrap().is_some()
    }

    fn seal(&self) -> u64 {
        lock(&self.disk).seal_files().unwrap()
    }

    /// Writes the patterns `lost` and `unsent`, and loses the first along with the index.
    fn lose_a_write(&mut self) {
        let file = self.seal();
        self.cite("lost");
        self.seal();
        self.cite("unsent");
        self.seal();
        self.files.delete(file).unwrap();
        self.restart(false, 10);
        assert!(self.replica.has_damaged_log());
    }
}

fn pull(nodes: &mut [Node], to: usize, from: usize) -> Outcome {
    let [to, from] = nodes.get_disjoint_mut([to, from]).unwrap();
    match to.replica.pull_from(&mut from.replica).unwrap() {
        Outcome::Busy => to.replica.pull_from(&mut from.replica).unwrap(),
        outcome => outcome,
    }
}

/// Like [`pull`], but calls `before` with the client before it receives each response, and leaves
/// the merge unfinished.
fn pull_slowly(to: &mut Node, from: &mut Node, mut before: impl FnMut(&mut Node, &Response)) {
    let mut client = Client::default();
    let mut server = Server::default();
    let mut next = client.pull(&to.replica).unwrap();
    loop {
        match next {
            Next::Send(requests) => {
                for request in requests {
                    server.receive(&mut from.replica, request).unwrap();
                }
            }
            Next::Wait => {}
            Next::Done(_) => return,
        }
        let response = server.next(&from.replica).unwrap().unwrap();
        before(to, &response);
        next = client.receive(&mut to.replica, response).unwrap();
    }
}

/// Returns nodes that all have the patterns `kept` and `removed`.
fn cluster() -> Vec<Node> {
    let new = |seed| Node::open(TemporaryFiles::default(), MemoryIndex::default(), seed);
    let mut nodes: Vec<Node> = (1..).take(NODES).map(new).collect();
    nodes[DAMAGED].cite("kept");
    nodes[DAMAGED].cite("removed");
    pull(&mut nodes, REMOVER, DAMAGED);
    pull(&mut nodes, AWAY, DAMAGED);
    nodes
}

/// Returns a cluster in which only `AWAY` still has the pattern `removed`, and no log has its
/// removal. `DAMAGED` has then lost a write.
fn cluster_after_a_removal() -> Vec<Node> {
    let mut nodes = cluster();
    nodes[REMOVER].remove("removed");
    nodes[REMOVER].replica.rewrite_log().unwrap();
    pull(&mut nodes, DAMAGED, REMOVER);
    nodes[DAMAGED].replica.rewrite_log().unwrap();
    nodes[DAMAGED].lose_a_write();
    nodes
}

#[test]
fn a_healthy_replica_logs_nothing_from_a_damaged_one_until_the_loss_is_accepted() {
    let mut nodes = cluster_after_a_removal();
    let end = nodes[AWAY].replica.storage().log_end();
    assert_eq!(pull(&mut nodes, AWAY, DAMAGED), Outcome::PeerQuarantined);
    assert_eq!(nodes[AWAY].replica.storage().log_end(), end);
    assert!(nodes[AWAY].replica.lost().is_empty());

    nodes[DAMAGED].replica.accept_loss().unwrap();
    pull(&mut nodes, AWAY, DAMAGED);
    assert!(nodes[AWAY].has("unsent") && nodes[AWAY].has("kept"));
}

#[test]
fn damaged_replicas_pool_what_they_have() {
    let mut nodes = cluster();
    nodes[DAMAGED].lose_a_write();
    let file = nodes[AWAY].seal();
    nodes[AWAY].cite("only-there");
    nodes[AWAY].seal();
    let first = *nodes[AWAY].files.list().unwrap().keys().next().unwrap();
    assert_ne!(first, file);
    nodes[AWAY].files.delete(first).unwrap();
    nodes[AWAY].restart(false, 11);
    assert!(!nodes[AWAY].has("kept"));

    pull(&mut nodes, DAMAGED, AWAY);
    pull(&mut nodes, AWAY, DAMAGED);
    for node in [&nodes[DAMAGED], &nodes[AWAY]] {
        assert!(
            ["kept", "unsent", "only-there"]
                .iter()
                .all(|id| node.has(id))
        );
        assert!(node.replica.has_damaged_log());
    }
}

#[test]
fn after_a_healthy_peer_a_stale_one_revives_nothing_also_after_a_restart_and_a_rewrite() {
    let mut nodes = cluster_after_a_removal();
    pull(&mut nodes, DAMAGED, AWAY);
    assert!(nodes[DAMAGED].has("removed"), "it might have been lost");
    pull(&mut nodes, DAMAGED, REMOVER);

    for rewrites in [false, true] {
        if rewrites {
            nodes[DAMAGED].replica.rewrite_log().unwrap();
        }
        nodes[DAMAGED].restart(!rewrites, 11);
        pull(&mut nodes, DAMAGED, AWAY);
        assert!(nodes[DAMAGED].replica.has_damaged_log() && !nodes[DAMAGED].has("removed"));
    }
}

#[test]
fn new_damage_puts_the_events_of_healthy_peers_in_doubt_again() {
    let mut nodes = cluster_after_a_removal();
    pull(&mut nodes, DAMAGED, REMOVER);
    let damaged = &mut nodes[DAMAGED];
    damaged.replica.rewrite_log().unwrap();
    damaged.seal();
    damaged.cite("newest");
    let first = *damaged.files.list().unwrap().keys().next().unwrap();
    damaged.files.delete(first).unwrap();
    damaged.restart(false, 11);
    assert!(!damaged.has("kept"));

    pull(&mut nodes, DAMAGED, REMOVER);
    assert!(nodes[DAMAGED].has("kept"));
}

/// Returns a cluster in which `DAMAGED` has lost only events that both peers have.
fn cluster_with_a_synced_loss() -> Vec<Node> {
    let mut nodes = cluster();
    let damaged = &mut nodes[DAMAGED];
    damaged.seal();
    damaged.cite("later");
    let first = *damaged.files.list().unwrap().keys().next().unwrap();
    pull(&mut nodes, REMOVER, DAMAGED);
    pull(&mut nodes, AWAY, DAMAGED);
    nodes[DAMAGED].files.delete(first).unwrap();
    nodes[DAMAGED].restart(false, 10);
    nodes[DAMAGED].replica.rewrite_log().unwrap();
    nodes[DAMAGED].restart(true, 11);
    assert!(nodes[DAMAGED].replica.has_damaged_log() && !nodes[DAMAGED].has("kept"));
    nodes
}

#[test]
fn a_peer_with_all_doubtful_events_ends_the_repair_and_then_gets_the_later_writes() {
    let mut nodes = cluster_with_a_synced_loss();
    nodes[DAMAGED].cite("unsent");
    pull(&mut nodes, DAMAGED, AWAY);
    assert!(nodes[DAMAGED].replica.lost().is_empty() && nodes[DAMAGED].has("kept"));

    pull(&mut nodes, AWAY, DAMAGED);
    assert!(nodes[AWAY].has("unsent"));
}

#[test]
fn a_stale_peer_does_not_end_the_repair_once_a_later_removal_has_left_the_log() {
    let mut nodes = cluster_with_a_synced_loss();
    let removal = Change::Remove(pattern("removed"));
    let events = nodes[REMOVER].replica.write(&removal, 1).unwrap();
    nodes[DAMAGED].replica.apply(&events[0]).unwrap();
    nodes[DAMAGED].replica.rewrite_log().unwrap();

    pull(&mut nodes, DAMAGED, AWAY);
    assert!(nodes[DAMAGED].replica.has_damaged_log());
    pull(&mut nodes, DAMAGED, REMOVER);
    assert!(nodes[DAMAGED].replica.lost().is_empty() && !nodes[DAMAGED].has("removed"));
}

#[test]
fn a_removal_that_arrives_during_a_catch_up_is_not_undone() {
    let mut nodes = cluster_with_a_synced_loss();
    let removal = Change::Remove(pattern("removed"));
    let events = nodes[REMOVER].replica.write(&removal, 1).unwrap();

    let [damaged, away] = nodes.get_disjoint_mut([DAMAGED, AWAY]).unwrap();
    pull_slowly(damaged, away, |damaged, response| {
        if matches!(response, Response::Finished { .. }) {
            damaged.replica.apply(&events[0]).unwrap();
        }
    });
    damaged.replica.merge_all().unwrap();
    assert!(damaged.has("kept") && !damaged.has("removed"));
}

#[test]
fn a_removal_during_the_merge_of_a_repair_is_not_undone() {
    let mut nodes = cluster();
    let second = Change::CiteAgain(pattern("removed"), episodes(&["other"]));
    nodes[AWAY].replica.write(&second, 1).unwrap();
    nodes[AWAY].replica.rewrite_log().unwrap();
    nodes[DAMAGED].lose_a_write();

    let [damaged, away] = nodes.get_disjoint_mut([DAMAGED, AWAY]).unwrap();
    pull_slowly(damaged, away, |_, _| {});
    assert!(damaged.replica.is_merging());
    let retraction = Change::Retract(pattern("removed"), episodes(&["episode"]));
    damaged.replica.write(&retraction, 1).unwrap();
    damaged.replica.merge_all().unwrap();
    let left = damaged.replica.get(&pattern("removed")).unwrap().unwrap();
    assert_eq!(left.episodes, episodes(&["other"]));
}

#[test]
fn an_erased_pattern_returns_only_with_what_a_peer_has_kept_after_the_erasure() {
    let mut nodes = cluster();
    let concurrent = Change::CiteMissing(pattern("removed"), episodes(&["concurrent"]));
    nodes[AWAY].replica.write(&concurrent, 1).unwrap();
    let removal = Change::Remove(pattern("removed"));
    let events = nodes[REMOVER].replica.write(&removal, 1).unwrap();
    pull(&mut nodes, REMOVER, AWAY);
    nodes[REMOVER].replica.rewrite_log().unwrap();
    pull(&mut nodes, DAMAGED, REMOVER);

    let damaged = &mut nodes[DAMAGED];
    damaged.seal();
    damaged.cite("unsent");
    let first = *damaged.files.list().unwrap().keys().next().unwrap();
    damaged.files.delete(first).unwrap();
    damaged.restart(false, 10);
    let key = damaged.replica.key(&pattern("removed"));
    damaged.replica.set_erased(vec![Erased {
        patterns: ErasedPatterns::Keys([key].into()),
        events: vec![events[0].dot.clone()],
    }]);

    pull(&mut nodes, DAMAGED, AWAY);
    assert!(nodes[DAMAGED].has("kept") && !nodes[DAMAGED].has("removed"));
    pull(&mut nodes, DAMAGED, REMOVER);
    let restored = nodes[DAMAGED].replica.get(&pattern("removed")).unwrap();
    assert_eq!(restored.unwrap().episodes, episodes(&["concurrent"]));
}

#[test]
fn a_peer_that_lacks_an_erasure_still_narrows_the_doubt_about_other_patterns() {
    let mut nodes = cluster_after_a_removal();
    let removal = Change::Remove(pattern("kept"));
    let events = nodes[DAMAGED].replica.write(&removal, 1).unwrap();
    nodes[DAMAGED].replica.rewrite_log().unwrap();
    let key = nodes[DAMAGED].replica.key(&pattern("kept"));
    nodes[DAMAGED].replica.set_erased(vec![Erased {
        patterns: ErasedPatterns::Keys([key].into()),
        events: vec![events[0].dot.clone()],
    }]);

    pull(&mut nodes, DAMAGED, REMOVER);
    pull(&mut nodes, DAMAGED, AWAY);
    assert!(!nodes[DAMAGED].has("kept") && !nodes[DAMAGED].has("removed"));
}

/// Returns a cluster in which `DAMAGED` has lost the only copy of a text of `kept`, but not its
/// index. Each node has also cited an episode of its own.
fn cluster_after_a_lost_text() -> Vec<Node> {
    let mut nodes = cluster();
    let damaged = &mut nodes[DAMAGED];
    let file = damaged.seal();
    let Change::Observe(mut observation) = describe("kept", 1, text("unsent")) else {
        unreachable!();
    };
    observation.episodes = episodes(&["episode", "beside the text"]);
    let change = Change::Observe(observation);
    damaged.replica.write(&change, 1).unwrap();
    damaged.seal();

    for (number, node) in nodes.iter_mut().enumerate() {
        let change = Change::CiteMissing(pattern("kept"), episodes(&[&number.to_string()]));
        node.replica.write(&change, 1).unwrap();
    }

    let damaged = &mut nodes[DAMAGED];
    damaged.seal();
    damaged.files.delete(file).unwrap();
    damaged.restart(true, 10);
    damaged.replica.rewrite_log().unwrap();
    assert!(!damaged.replica.has_damaged_log() && damaged.replica.lost().len() == 1);
    nodes
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn accepting_a_lost_text_deletes_no_other_write_to_its_pattern() {
    for seed in seeds(20, 2_000) {
        let mut random = Random::new(seed);
        let mut nodes = cluster_after_a_lost_text();
        let first = random.below(NODES);
        let mut pairs: Vec<_> = (0..NODES).permutations(2).collect();
        let mut sync_all = |nodes: &mut [Node]| {
            pairs.sort_by_cached_key(|_| random.number());
            for pair in &pairs {
                // New events and short logs make each pull a catch-up between unequal vectors.
                for node in pair {
                    nodes[*node].cite(&random.number().to_string());
                    nodes[*node].replica.rewrite_log().unwrap();
                }
                pull(nodes, pair[0], pair[1]);
            }
        };

        sync_all(&mut nodes);
        for node in (first..NODES).chain(0..first) {
            nodes[node].replica.accept_loss().unwrap();
            sync_all(&mut nodes);
        }

        for node in &mut nodes {
            node.restart(seed % 2 == 0, 20);
            let kept = node.replica.get(&pattern("kept")).unwrap().unwrap();
            let expected = episodes(&["episode", "beside the text", "0", "1", "2"]);
            assert_eq!(kept.episodes, expected);
            assert_eq!(kept.text, None);
        }
    }
}

#[test]
fn any_peer_with_the_text_ends_an_inherited_loss_also_if_the_pattern_has_changed() {
    let mut nodes = cluster();
    let change = describe("kept", 1, text("old"));
    let file = nodes[DAMAGED].seal();
    nodes[DAMAGED].replica.write(&change, 1).unwrap();
    nodes[DAMAGED].seal();
    pull(&mut nodes, AWAY, DAMAGED);

    let damaged = &mut nodes[DAMAGED];
    let change = Change::CiteMissing(pattern("kept"), episodes(&["later"]));
    damaged.replica.write(&change, 1).unwrap();
    damaged.seal();
    damaged.files.delete(file).unwrap();
    damaged.restart(true, 10);
    damaged.replica.rewrite_log().unwrap();
    pull(&mut nodes, REMOVER, DAMAGED);
    assert_eq!(nodes[REMOVER].replica.lost().len(), 1);

    // This peer is missing an event of the others, but has the text.
    pull(&mut nodes, REMOVER, AWAY);
    let kept = nodes[REMOVER].replica.get(&pattern("kept")).unwrap();
    assert_eq!(kept.unwrap().text.unwrap().as_str(), "old");
}

/// Marks the entries of `kept` as lost in the node's log, as before format 5.
fn lose_entries(node: &mut Node) {
    let key = node.replica.key(&pattern("kept"));
    node.replica.lose(key).unwrap();
    node.replica.rewrite_log().unwrap();
}

#[test]
fn nobody_merges_a_replica_that_withholds_entries() {
    let mut nodes = cluster();
    let change = Change::CiteMissing(pattern("kept"), episodes(&["unsent"]));
    nodes[DAMAGED].replica.write(&change, 1).unwrap();
    lose_entries(&mut nodes[DAMAGED]);
    nodes[REMOVER].lose_a_write();

    for node in [AWAY, REMOVER] {
        let before = nodes[node].replica.versions().clone();
        assert_eq!(pull(&mut nodes, node, DAMAGED), Outcome::PeerQuarantined);
        assert!(nodes[node].has("kept"));
        assert_eq!(*nodes[node].replica.versions(), before);
    }
    assert!(nodes[AWAY].replica.lost().is_empty());
}

#[test]
fn accepting_lost_entries_deletes_no_write_that_a_peer_has() {
    for seed in seeds(20, 2_000) {
        let mut random = Random::new(seed);
        let mut nodes = cluster();
        let cite = |node: &mut Node, episode: &str| {
            let change = Change::CiteMissing(pattern("kept"), episodes(&[episode]));
            node.replica.write(&change, 1).unwrap();
        };
        cite(&mut nodes[DAMAGED], "lost for good");
        for node in &mut nodes[..=random.below(2)] {
            lose_entries(node);
        }
        for (number, node) in nodes.iter_mut().enumerate() {
            cite(node, &number.to_string());
        }

        let first = random.below(NODES);
        let mut pairs: Vec<_> = (0..NODES).permutations(2).collect();
        let mut sync_all = |nodes: &mut [Node]| {
            pairs.sort_by_cached_key(|_| random.number());
            for pair in &pairs {
                for node in pair {
                    nodes[*node].cite(&random.number().to_string());
                    if random.percent(70) {
                        nodes[*node].replica.rewrite_log().unwrap();
                    }
                }
                pull(nodes, pair[0], pair[1]);
                nodes[pair[0]].restart(random.percent(50), random.number());
            }
        };

        // A peer that has withheld its entries is heard only in the second round.
        sync_all(&mut nodes);
        sync_all(&mut nodes);
        assert!(nodes[AWAY].replica.lost().is_empty());
        for node in (first..NODES).chain(0..first) {
            nodes[node].replica.accept_loss().unwrap();
            sync_all(&mut nodes);
        }

        for node in &nodes {
            let kept = node.replica.get(&pattern("kept")).unwrap().unwrap();
            assert_eq!(kept.episodes, episodes(&["episode", "0", "1", "2"]));
        }
    }
}

#[test]
fn a_stale_peer_does_not_end_the_doubt_that_replaces_lost_entries() {
    let mut nodes = cluster();
    lose_entries(&mut nodes[DAMAGED]);
    nodes[DAMAGED].remove("removed");
    nodes[REMOVER].remove("removed");
    nodes[DAMAGED].replica.rewrite_log().unwrap();
    let change = Change::CiteMissing(pattern("kept"), episodes(&["later"]));
    nodes[AWAY].replica.write(&change, 1).unwrap();

    pull(&mut nodes, DAMAGED, AWAY);
    assert!(nodes[DAMAGED].replica.has_damaged_log() && nodes[DAMAGED].has("kept"));
    pull(&mut nodes, DAMAGED, REMOVER);
    assert!(!nodes[DAMAGED].has("removed"));
}

#[test]
fn peers_that_cover_the_doubt_only_together_both_narrow_it() {
    let mut nodes = cluster();
    for (peer, id) in [(REMOVER, "one"), (AWAY, "other")] {
        nodes[peer].cite(id);
        pull(&mut nodes, DAMAGED, peer);
    }
    let damaged = &mut nodes[DAMAGED];
    damaged.seal();
    damaged.cite("later");
    let first = *damaged.files.list().unwrap().keys().next().unwrap();
    damaged.files.delete(first).unwrap();
    damaged.restart(false, 10);

    for peer in [REMOVER, AWAY] {
        pull(&mut nodes, DAMAGED, peer);
        let flag = &nodes[DAMAGED].replica.lost()[&DAMAGED_LOG];
        assert!(flag.intact.as_deref() >= Some(nodes[peer].replica.versions()));
    }
    pull(&mut nodes, AWAY, REMOVER);
    pull(&mut nodes, DAMAGED, AWAY);
    assert!(nodes[DAMAGED].replica.lost().is_empty());
}
