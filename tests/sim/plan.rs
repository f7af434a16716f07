//! Plans: schedules of writes and faults.
//!
//! A plan is generated from its seed before the run starts, so that shrinking can remove steps
//! without changing the others.

use super::Random;
use super::disk::Keep;

/// The contents of an observation, as a bit set.
///
/// Bits 0 to 3 select episodes, bit 4 adds an opinion, and bit 7 adds a text. Bit 5 adds a label,
/// and exactly one of bits 5 and 6 adds an embedding.
pub type Contents = u8;

/// A user action or a fault. Node indexes are taken modulo the cluster size, and times are in
/// milliseconds.
#[allow(missing_docs)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Observes a pattern.
    Observe {
        node: usize,
        pattern: usize,
        contents: Contents,
    },
    /// Retracts an episode.
    Retract {
        node: usize,
        pattern: usize,
        episode: usize,
    },
    /// Removes a pattern.
    Remove { node: usize, pattern: usize },
    /// Pulls from a peer. Nodes also do this by themselves, unless the network is manual.
    Pull { node: usize, peer: usize },
    /// Delivers an event from the end of a node's log to a peer, as gossip that arrives late.
    Gossip {
        node: usize,
        peer: usize,
        back: usize,
    },
    /// Merges the next fetched pattern. Nodes also do this by themselves, unless manual.
    Merge { node: usize },
    /// Partitions two nodes from each other for `ms` milliseconds.
    Partition { a: usize, b: usize, ms: u64 },
    /// Breaks the connection between two nodes, interrupting any pull on it.
    Disconnect { a: usize, b: usize },
    /// Crashes a process and restarts it after `ms` milliseconds.
    Crash { node: usize, keep: Keep, ms: u64 },
    /// Limits the free space on a node's disk until its next crash.
    Fill { node: usize, bytes: usize },
    /// Truncates this percentage of a node's log.
    Truncate { node: usize, percent: u64 },
    /// Runs this many steps of a rewrite of a node's log, which begins if none is in progress.
    Rewrite { node: usize, steps: usize },
    /// Discards the texts, embeddings and metadata of a pattern.
    Lose { node: usize, pattern: usize },
    /// Copies the disk of a node.
    BackUp { node: usize },
    /// Restores a node's disk from its latest backup.
    Restore { node: usize },
    /// Takes a snapshot of a process's memory and disk.
    Suspend { node: usize },
    /// Resumes a process from a snapshot, so that it runs from that state a second time.
    Resume { node: usize },
    /// Starts a clone of a node, with the same replica id.
    CloneNode { node: usize },
    /// An empty node joins.
    Join,
    /// A node is destroyed.
    Destroy { node: usize },
    /// A node sends a peer an invalid message.
    Misbehave { node: usize, peer: usize, seed: u64 },
    /// A node syncs with the shared folder, in which some files have not arrived yet.
    Exchange { node: usize },
    /// All running nodes sync only through the shared folder or only through dumps, and must
    /// converge.
    SyncOffline { through_dumps: bool },
    /// Ends all faults. All nodes must then converge.
    Heal,
}

/// The network's latency and fault rates, outside of [`Step::Heal`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Network {
    /// The shortest and longest time that a message takes, in milliseconds.
    pub delay: (u64, u64),
    /// Events that gossip loses, in percent.
    pub lost: u64,
    /// Events that gossip delivers twice, in percent.
    pub twice: u64,
    /// Events that gossip delivers up to 20 s late, in percent.
    pub late: u64,
    /// Nodes pull and merge only when the plan says so, and there is no gossip.
    pub is_manual: bool,
}

impl Network {
    /// A network without faults.
    pub const GOOD: Self = Self {
        delay: (1, 5),
        lost: 0,
        twice: 0,
        late: 0,
        is_manual: false,
    };
    /// A network for plans that control every message.
    pub const MANUAL: Self = Self {
        delay: (1, 1),
        is_manual: true,
        ..Self::GOOD
    };
}

/// A cluster configuration and a schedule of steps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// Seeds the choices that the plan leaves open, such as message delays.
    pub seed: u64,
    /// The initial number of nodes.
    pub nodes: usize,
    /// The network.
    pub network: Network,
    /// Milliseconds since the previous step, and the step.
    pub steps: Vec<(u64, Step)>,
}

/// Possible numbers of patterns in a plan: few enough to cause conflicts, or enough for a Merkle
/// tree with inner nodes.
const PATTERNS: [usize; 4] = [2, 4, 6, 60];

/// Each kind of fault with its weight, roughly per 100 writes, in the plans that enable it.
const FAULTS: [(u64, DrawStep); 18] = [
    (16, |draw| Step::Partition {
        a: draw.node(),
        b: draw.node(),
        ms: draw.random.between(100, 20_000),
    }),
    (16, |draw| Step::Disconnect {
        a: draw.node(),
        b: draw.node(),
    }),
    (16, Draw::crash),
    (8, |draw| Step::Fill {
        node: draw.node(),
        bytes: draw.random.below(4_000),
    }),
    (24, |draw| Step::Truncate {
        node: draw.node(),
        percent: draw.random.between(1, 100),
    }),
    (40, |draw| Step::Rewrite {
        node: draw.node(),
        steps: draw.random.pick(&[0, 1, 3, 100]),
    }),
    (10, |draw| Step::Lose {
        node: draw.node(),
        pattern: draw.pattern(),
    }),
    (8, |draw| Step::BackUp { node: draw.node() }),
    (8, |draw| Step::Restore { node: draw.node() }),
    (4, |_| Step::Join),
    (8, |draw| Step::CloneNode { node: draw.node() }),
    (4, |draw| Step::Destroy { node: draw.node() }),
    (12, |draw| Step::Misbehave {
        node: draw.node(),
        peer: draw.node(),
        seed: draw.random.number(),
    }),
    (40, |draw| Step::Pull {
        node: draw.node(),
        peer: draw.node(),
    }),
    (40, |draw| Step::Gossip {
        node: draw.node(),
        peer: draw.node(),
        back: draw.random.below(8),
    }),
    (10, |draw| Step::Exchange { node: draw.node() }),
    (3, |draw| Step::SyncOffline {
        through_dumps: draw.random.percent(50),
    }),
    (60, |draw| {
        let node = draw.node();
        if draw.random.percent(50) {
            Step::Suspend { node }
        } else {
            Step::Resume { node }
        }
    }),
];

/// Generates a step with random parameters.
type DrawStep = fn(&mut Draw) -> Step;

struct Draw {
    random: Random,
    nodes: usize,
    patterns: usize,
}

impl Plan {
    /// Generates a plan with a randomly chosen network.
    pub fn random(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let network = Network {
            delay: random.pick(&[(1, 5), (1, 50), (20, 400), (1, 2_500)]),
            lost: random.pick(&[0, 5, 30, 100]),
            twice: random.pick(&[0, 10, 50]),
            late: random.pick(&[0, 10, 40]),
            is_manual: false,
        };
        Self::draw(random, seed, network, 5_000)
    }

    /// Generates a plan that controls every message, with short pauses between steps.
    pub fn manual(seed: u64) -> Self {
        Self::draw(Random::new(seed), seed, Network::MANUAL, 4)
    }

    fn draw(mut random: Random, seed: u64, network: Network, pause: u64) -> Self {
        let nodes = if random.percent(5) {
            6 + random.below(15)
        } else {
            2 + random.below(4)
        };
        let patterns = random.pick(&PATTERNS);
        let mut draw = Draw {
            random,
            nodes,
            patterns,
        };

        // Each plan enables about half of the fault kinds, so that frequent faults do not always
        // mask rare ones (swarm testing, Groce et al. 2012).
        let mut kinds: Vec<(u64, DrawStep)> = vec![
            (75, Draw::observe),
            (15, |draw| Step::Retract {
                node: draw.node(),
                pattern: draw.pattern(),
                episode: draw.random.below(4),
            }),
        ];
        let removes = draw.random.pick(&[2, 15, 40]);
        kinds.push((removes, |draw| Step::Remove {
            node: draw.node(),
            pattern: draw.pattern(),
        }));
        if network.is_manual {
            kinds.push((60, |draw| Step::Merge { node: draw.node() }));
        }
        kinds.extend(FAULTS.iter().filter(|_| draw.random.percent(50)));

        let total = kinds.iter().map(|(weight, _)| weight).sum::<u64>();
        let mut steps = Vec::new();
        for _ in 0..draw.random.between(1, 4) {
            for _ in 0..draw.random.between(15, 60) {
                let mut remaining = draw.random.between(0, total - 1);
                let kind = kinds.iter().find(|(weight, _)| {
                    let is_chosen = remaining < *weight;
                    remaining = remaining.saturating_sub(*weight);
                    is_chosen
                });
                let pause = if draw.random.percent(50) {
                    0
                } else {
                    draw.random.between(0, 2 * pause)
                };
                steps.extend(kind.map(|(_, step)| (pause, step(&mut draw))));
            }
            steps.push((draw.random.between(0, pause), Step::Heal));
        }
        Self {
            seed,
            nodes,
            network,
            steps,
        }
    }
}

impl Draw {
    fn node(&mut self) -> usize {
        self.random.below(self.nodes)
    }

    fn pattern(&mut self) -> usize {
        self.random.below(self.patterns)
    }

    fn observe(&mut self) -> Step {
        let contents = u8::try_from(self.random.below(256)).unwrap_or(0);
        Step::Observe {
            node: self.node(),
            pattern: self.pattern(),
            contents,
        }
    }

    fn crash(&mut self) -> Step {
        let kept = Keep::Batches(self.random.below(40));
        let keep = self.random.pick(&[kept, kept, Keep::Nothing]);
        let ms = self.random.pick(&[0, 500, 30_000]);
        Step::Crash {
            node: self.node(),
            keep,
            ms,
        }
    }
}
