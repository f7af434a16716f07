//! Compares rules for choosing the neighbors to sync with, in rounds and without gossip.
//!
//! The overlay is the real one. A replica is reduced to a set of writes, and a sync to a pull in
//! each direction. A write travels one hop per round.
//!
//! With 10% loss, syncing with one peer per round, and in 20% of rounds with the one that lags
//! most, heals a partition in 5.7 rounds at 100 nodes (50 seeds) and 9.2 at 1,000 (5 seeds).
//! Syncing with all neighbors after a change takes 2.3 and 2.0 rounds, at up to about twice the
//! syncs. Both together take 2.1 and 2.2.

use std::collections::{BTreeMap, BTreeSet};

use consilience::net::proto::links::overlay::NodeKey;

use super::{Crowd, ROUNDS_MAX};

/// The rounds that the two halves run before the partition heals.
const PARTITION_ROUNDS: u32 = 5;
/// The seconds that the overlay gets to connect the halves.
const RECONNECT_SECONDS: u64 = 5 * 60;

/// With which neighbors a node syncs in a round. It picks at least one, by default at random.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// Whether a node whose replica has changed syncs with all neighbors, as real nodes do.
    pub follows_changes: bool,
    /// The percentage of rounds in which a node picks the neighbor that lacks most of its writes.
    /// It knows that exactly, which no real node could.
    pub lagging_percent: u64,
}

/// The cost of bringing every write to every node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Convergence {
    /// The rounds until every node has every write.
    pub rounds: u32,
    /// The syncs that all nodes have started in those rounds.
    pub syncs: u32,
    /// The syncs between nodes of different zones.
    pub far_syncs: u32,
    /// The copies of writes that crossed a zone boundary. A node pulls each write only once.
    pub far_writes: u32,
}

/// The replicas of all nodes under one schedule.
struct Trial {
    schedule: Schedule,
    /// One bit for each write that a node has.
    writes: BTreeMap<NodeKey, u64>,
    changed: BTreeSet<NodeKey>,
}

impl Crowd {
    /// Splits the cluster, makes 64 writes on random nodes, and heals the partition. Returns the
    /// result of each schedule, on the same overlay and with the same writes.
    pub fn compare_schedules(&mut self, schedules: &[Schedule]) -> Vec<Convergence> {
        self.cut(true);
        let (writes, changed) = self.random_writes();

        let mut trials = Vec::new();
        for &schedule in schedules {
            let mut trial = Trial {
                schedule,
                writes: writes.clone(),
                changed: changed.clone(),
            };
            for _ in 0..PARTITION_ROUNDS {
                self.run_round(&mut trial, &mut Convergence::default());
            }
            trials.push(trial);
        }

        self.cut(false);
        self.advance(RECONNECT_SECONDS, 0);
        trials
            .into_iter()
            .map(|trial| self.converge(trial))
            .collect()
    }

    /// Makes 64 writes on random nodes, and syncs until every node has all of them.
    pub fn spread_writes(&mut self, schedule: Schedule) -> Convergence {
        let (writes, changed) = self.random_writes();
        self.converge(Trial {
            schedule,
            writes,
            changed,
        })
    }

    /// Assigns 64 writes to random nodes. Returns the writes of each node, and the authors.
    fn random_writes(&mut self) -> (BTreeMap<NodeKey, u64>, BTreeSet<NodeKey>) {
        let mut writes: BTreeMap<_, _> = self.keys().into_iter().map(|key| (key, 0)).collect();
        let mut changed = BTreeSet::new();
        for bit in 0..u64::BITS {
            let author = self.pick().expect("the cluster has nodes");
            *writes.entry(author).or_default() |= 1 << bit;
            changed.insert(author);
        }
        (writes, changed)
    }

    fn converge(&mut self, mut trial: Trial) -> Convergence {
        let mut cost = Convergence::default();
        while cost.rounds < ROUNDS_MAX && trial.writes.values().any(|writes| *writes != u64::MAX) {
            self.run_round(&mut trial, &mut cost);
        }
        cost
    }

    /// Runs one round, and adds it to `cost`.
    fn run_round(&mut self, trial: &mut Trial, cost: &mut Convergence) {
        let before = trial.writes.clone();
        cost.rounds += 1;
        for (&node, own) in &before {
            let neighbors = self.members[&node].links.iter().copied();
            let chosen = if trial.schedule.follows_changes && trial.changed.contains(&node) {
                neighbors.collect()
            } else if self.random.percent(trial.schedule.lagging_percent) {
                Vec::from_iter(neighbors.max_by_key(|other| (own & !before[other]).count_ones()))
            } else {
                Vec::from_iter(self.partner(node))
            };

            for other in chosen {
                let is_far = self.is_far(node, other);
                cost.syncs += 1;
                cost.far_syncs += u32::from(is_far);
                for (to, from) in [(node, other), (other, node)] {
                    if !self.random.percent(self.lost) {
                        let writes = trial.writes.entry(to).or_default();
                        if is_far {
                            cost.far_writes += (before[&from] & !*writes).count_ones();
                        }
                        *writes |= before[&from];
                    }
                }
            }
        }

        trial.changed = self
            .keys()
            .into_iter()
            .filter(|node| trial.writes[node] != before[node])
            .collect();
    }
}
