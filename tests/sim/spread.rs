//! Measures how fast a write spreads through anti-entropy alone, without gossip.
//!
//! In each round, every node pulls from one random peer, which pulls back. Nodes take turns, so a
//! write can travel several hops in one round.

use consilience_crdt::model::{Change, ReplicaId};
use consilience_crdt::replica::{Memory, Replica};

use super::Random;

/// The number of rounds after which a run is abandoned.
const ROUNDS_MAX: u32 = 1_000;

/// Writes on one node and returns the number of rounds until all nodes have the write. `failing` is
/// the percentage of pulls that fail.
pub fn rounds(nodes: usize, failing: u64, seed: u64) -> u32 {
    let mut random = Random::new(seed);
    let mut replicas: Vec<Replica<Memory>> = (0..nodes as u64)
        .map(|id| {
            let mut random = Random::new(seed ^ id << 32);
            let random = Box::new(move || random.number());
            Replica::open("space", ReplicaId(id), Memory::default(), random)
                .expect("in-memory storage cannot fail")
        })
        .collect();

    let change = Change::CiteMissing(
        super::cluster::pattern(0),
        [super::cluster::episode(0)].into(),
    );
    replicas[0].write(&change, 0).expect("a small change");

    for round in 0..ROUNDS_MAX {
        if replicas.iter().all(|replica| !replica.is_empty()) {
            return round;
        }
        for node in 0..nodes {
            let peer = (node + 1 + random.below(nodes - 1)) % nodes;
            if random.percent(failing) {
                continue;
            }
            let [local, remote] = replicas
                .get_disjoint_mut([node, peer])
                .expect("two different nodes");
            local
                .pull_from(remote)
                .and_then(|_| remote.pull_from(local))
                .expect("in-memory storage cannot fail");
        }
    }
    ROUNDS_MAX
}
