//! One replica loses a write that it has not sent, and the healthy ones adopt its damage flag.

use std::sync::{Arc, Mutex};

use consilience::storage::{
    Disk, Files, MemoryIndex, SpaceReplica, SpaceStorage, TemporaryFiles, lock,
};
use consilience_crdt::model::{Change, Dot, ReplicaId, SpaceName};
use consilience_crdt::replica::Replica;
use consilience_sim::Random;

use crate::support::{episodes, pattern, seeds};

const DAMAGED: usize = 0;
const REMOVER: usize = 1;
const AWAY: usize = 2;
const NODES: usize = 4;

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
}

fn pull(nodes: &mut [Node], to: usize, from: usize) {
    if let Ok([to, from]) = nodes.get_disjoint_mut([to, from]) {
        to.replica.pull_from(&mut from.replica).unwrap();
    }
    let (is_marked, has_erased) = (nodes[to].replica.has_damaged_log(), nodes[to].has("erased"));
    println!("  {to} pulls from {from}: marked {is_marked}, has the erased pattern {has_erased}");
}

/// Returns a cluster in which `REMOVER` has erased a pattern of `author`, and then adopted the loss
/// of `DAMAGED`. `AWAY` still has that pattern.
fn cluster(author: usize) -> Vec<Node> {
    let new = |seed| Node::open(TemporaryFiles::default(), MemoryIndex::default(), seed);
    let mut nodes: Vec<Node> = (1..).take(NODES).map(new).collect();
    nodes[author].cite("kept");
    nodes[author].cite("erased");
    for node in 0..NODES {
        pull(&mut nodes, node, author);
    }
    nodes[REMOVER].remove("erased");
    nodes[REMOVER].replica.rewrite_log().unwrap();
    pull(&mut nodes, DAMAGED, REMOVER);

    let damaged = &mut nodes[DAMAGED];
    let file = damaged.seal();
    damaged.cite("lost");
    damaged.seal();
    damaged.cite("later");
    damaged.seal();
    damaged.files.delete(file).unwrap();
    damaged.restart(false, 10);

    pull(&mut nodes, REMOVER, DAMAGED);
    assert!(nodes[REMOVER].replica.has_damaged_log() && nodes[REMOVER].has("later"));
    nodes
}

#[test]
fn an_adopter_passes_its_removals_on() {
    for author in [DAMAGED, REMOVER] {
        let mut nodes = cluster(author);
        pull(&mut nodes, REMOVER, AWAY);
        pull(&mut nodes, AWAY, REMOVER);
        assert!(!nodes[REMOVER].has("erased") && !nodes[AWAY].has("erased"));
    }
}

#[test]
fn a_catch_up_from_an_adopter_applies_its_removals_and_keeps_what_it_has_lost() {
    let mut nodes = cluster(REMOVER);
    // The peer has every event that the adopter doubts, so it does not adopt the damage flag.
    nodes[DAMAGED].replica.accept_loss().unwrap();
    pull(&mut nodes, AWAY, DAMAGED);
    nodes[REMOVER].remove("kept");
    nodes[REMOVER].remove("later");
    nodes[REMOVER].replica.rewrite_log().unwrap();

    pull(&mut nodes, AWAY, REMOVER);
    assert!(!nodes[AWAY].replica.has_damaged_log());
    assert!(!nodes[AWAY].has("kept"));
    assert!(
        nodes[AWAY].has("later"),
        "it may be lost instead of removed"
    );
}

#[test]
fn a_repeated_removal_does_not_reuse_the_dot_of_a_forgotten_write() {
    let mut nodes = cluster(REMOVER);
    pull(&mut nodes, DAMAGED, AWAY);
    nodes[DAMAGED].replica.accept_loss().unwrap();
    pull(&mut nodes, AWAY, DAMAGED);

    // To the adopter, this looks as if it had been rolled back to before one of its own writes.
    let actor = nodes[REMOVER].replica.next_actor(false);
    let counter = nodes[REMOVER].replica.versions().get(&actor);
    nodes[AWAY].replica.reuse_actor(&Dot { actor, counter });
    nodes[AWAY].cite("forgotten");
    nodes[AWAY].replica.rewrite_log().unwrap();

    pull(&mut nodes, REMOVER, AWAY);
    assert!(nodes[REMOVER].has("forgotten") && !nodes[REMOVER].has("erased"));
}

#[test]
fn an_accepted_loss_does_not_return_from_an_adopter() {
    let mut nodes = cluster(REMOVER);
    nodes[AWAY].cite("unsent");
    pull(&mut nodes, AWAY, REMOVER);
    nodes[DAMAGED].replica.accept_loss().unwrap();

    pull(&mut nodes, DAMAGED, AWAY);
    pull(&mut nodes, AWAY, DAMAGED);
    for node in [&nodes[DAMAGED], &nodes[AWAY]] {
        assert!(node.replica.lost().is_empty() && node.has("unsent"));
    }
}

#[test]
fn an_adopter_that_is_damaged_itself_doubts_all_its_events() {
    let mut nodes = cluster(REMOVER);
    let adopter = &mut nodes[REMOVER];
    adopter.seal();
    adopter.cite("newest");
    adopter.seal();
    let first = *adopter.files.list().unwrap().keys().next().unwrap();
    adopter.files.delete(first).unwrap();
    adopter.restart(false, 11);
    assert!(!adopter.has("kept"));

    nodes[DAMAGED].cite("news");
    nodes[DAMAGED].replica.rewrite_log().unwrap();
    pull(&mut nodes, AWAY, REMOVER);
    pull(&mut nodes, REMOVER, DAMAGED);
    assert!(nodes[REMOVER].has("kept") && nodes[AWAY].has("kept"));
}

#[test]
fn a_loss_elsewhere_undoes_no_removal_of_a_healthy_node() {
    for seed in seeds(20, 3000) {
        let mut random = Random::new(seed);
        let mut nodes = cluster(random.below(NODES));
        let mut live = vec!["kept".to_owned(), "later".to_owned()];

        let accepted_at = random.below(20);
        for step in 0..20 {
            if step == accepted_at {
                println!("  accept");
                nodes[DAMAGED].replica.accept_loss().unwrap();
            }
            let [node, other] = [(); 2].map(|()| random.below(NODES));
            let action = random.below(10);
            if action < 3 {
                println!("  action {action} on {node}");
            }
            match action {
                0 => nodes[node].replica.rewrite_log().unwrap(),
                1 if node != DAMAGED => nodes[node].restart(random.percent(50), random.number()),
                2 => {
                    live.push(format!("new-{step}"));
                    nodes[node].cite(live.last().unwrap());
                }
                _ => pull(&mut nodes, node, other),
            }
            assert!(!nodes[REMOVER].has("erased"));
        }

        for round in 0..4 {
            if round == 2 {
                // A loss that was adopted second-hand can cover events that `DAMAGED` never had.
                nodes[DAMAGED].replica.accept_loss().unwrap();
            }
            for (to, from) in itertools::iproduct!(0..NODES, 0..NODES) {
                pull(&mut nodes, to, from);
            }
        }
        for node in &nodes {
            assert!(!node.has("erased"));
            assert!(node.replica.lost().is_empty());
            assert!(live.iter().all(|id| node.has(id)));
        }
    }
}
