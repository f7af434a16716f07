//! Differential test: a space behaves like one [`Orswot`] of pairs of a pattern and an episode.
//!
//! Each node holds a replica and an `Orswot`, and both receive the same writes, events and states.
//! The operations of the `Orswot` are derived from its own state, never from the replica's events.
//! All writes are manual. Of the registers, only the presence of an opinion is compared.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{Change, EpisodeId, Event, Observation, PatternId, Ratio};
use consilience_crdt::replica::{Applied, Memory, Outcome, Replica, Rule, without};
use crdts::orswot::Op;
use crdts::{CmRDT, CvRDT, Orswot};

use crate::support::{Random, copy, episodes, pattern, replica, seeds};

// Few ids, so that concurrent writes often conflict.
const PATTERNS: [&str; 2] = ["p", "q"];
const EPISODES: [&str; 3] = ["a", "b", "c"];
const NODES: usize = 4;
const STEPS: u32 = 60;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Part {
    Episode(EpisodeId),
    /// Any opinion, which keeps a pattern without episodes alive.
    Opinion,
}

type Member = (PatternId, Part);
type Patterns = BTreeMap<PatternId, BTreeSet<Part>>;

/// One change, as each implementation sends it to other nodes.
struct Write {
    events: Vec<Event>,
    op: Op<Member, usize>,
}

struct Node {
    id: usize,
    replica: Replica<Memory>,
    model: Orswot<Member, usize>,
    /// The positions in the history of the writes that this node has received.
    seen: BTreeSet<usize>,
}

impl Node {
    fn new(id: usize, seed: u64) -> Self {
        Self {
            id,
            replica: replica(seed),
            model: Orswot::new(),
            seen: BTreeSet::new(),
        }
    }

    /// Specifies what each change means for an observed-remove set.
    fn op(&self, change: &Change) -> Op<Member, usize> {
        let model = &self.model;
        let id = change.pattern();
        let member = |episode: &EpisodeId| (id.clone(), Part::Episode(episode.clone()));
        let add = model.read_ctx().derive_add_ctx(self.id);
        let remove = model.read_ctx().derive_rm_ctx();

        match change {
            Change::Observe(observation) => {
                let members = observation.episodes.iter().map(member);
                model.add_all(members.chain([(id.clone(), Part::Opinion)]), add)
            }
            Change::CiteAgain(_, episodes) => model.add_all(episodes.iter().map(member), add),
            Change::Retract(_, episodes) => model.rm_all(episodes.iter().map(member), remove),
            Change::Remove(_) => {
                let members = model.read().val.into_iter();
                model.rm_all(members.filter(|(pattern, _)| pattern == id), remove)
            }
            Change::CiteMissing(..)
            | Change::Withdraw(_)
            | Change::Undo(..)
            | Change::ReplaceEmbedding(_) => {
                unreachable!("not an operation on a set")
            }
        }
    }

    fn write(&mut self, change: &Change, history: &mut Vec<Write>) {
        let op = self.op(change);
        self.model.apply(op.clone());
        let events = self.replica.write(change, 0).unwrap();
        self.seen.insert(history.len());
        history.push(Write { events, op });
    }

    /// Applies a write whose causal predecessors have all arrived. It may be a duplicate.
    fn receive(&mut self, position: usize, history: &[Write]) {
        let write = &history[position];
        for event in &write.events {
            self.replica.apply(event).unwrap();
        }
        self.model.apply(write.op.clone());
        self.seen.insert(position);
    }

    /// Merges the state of `peer`. Dropping the peer's log leaves the pull no events to send.
    fn merge(&mut self, peer: &Self) {
        let mut state = copy(&peer.replica, 0);
        state.truncate(u64::MAX).unwrap();
        let before = self.replica.root().unwrap();
        let outcome = self.replica.pull_from(&mut state).unwrap();
        if self.replica.root().unwrap() != before {
            assert_eq!(outcome, Outcome::Merging { was_damaged: false });
        }

        self.model.merge(peer.model.clone());
        self.seen.extend(&peer.seen);
    }

    /// Fails unless the replica and the model hold the same patterns with the same parts.
    fn compare(&self, when: &str) -> Result<(), String> {
        let mut expected = Patterns::new();
        for (id, part) in self.model.read().val {
            expected.entry(id).or_default().insert(part);
        }

        let mut actual = Patterns::new();
        for id in PATTERNS.map(pattern) {
            if let Some(found) = self.replica.get(&id).unwrap() {
                let opinion = found.confidence.map(|_| Part::Opinion);
                let episodes = found.episodes.into_iter().map(Part::Episode);
                actual.insert(id, episodes.chain(opinion).collect());
            }
        }

        if actual == expected {
            return Ok(());
        }
        let id = self.id;
        Err(format!(
            "{when}: node {id} has {actual:?}, but the Orswot has {expected:?}"
        ))
    }
}

fn random_change(random: &mut Random, step: u32) -> Change {
    let id = pattern(random.pick(&PATTERNS));
    let episodes = episodes(&[random.pick(&EPISODES), random.pick(&EPISODES)]);
    match random.below(7) {
        0 | 1 => Change::Observe(Observation {
            pattern: id,
            episodes,
            description: None,
            opinion: Some((Some(Ratio::ONE), Ratio::ONE)),
            // The weight makes each observation new. A repeated observation is not a write.
            weight: Some(step + 1),
            at: None,
        }),
        2 | 3 => Change::CiteAgain(id, episodes),
        4 | 5 => Change::Retract(id, episodes),
        _ => Change::Remove(id),
    }
}

/// Runs a history in which `merge_percent` of the syncs merge states, and the others send events.
fn run(seed: u64, merge_percent: u64) -> Result<(), String> {
    let mut random = Random::new(seed);
    let mut nodes: [Node; NODES] = std::array::from_fn(|id| Node::new(id, random.number()));
    let mut history = Vec::new();

    for step in 0..STEPS {
        let when = format!("step {step}");
        let index = random.below(NODES);
        let other = (index + 1 + random.below(NODES - 1)) % NODES;
        let [node, peer] = nodes.get_disjoint_mut([index, other]).unwrap();

        if random.percent(60) {
            node.write(&random_change(&mut random, step), &mut history);
            node.compare(&when)?;
        } else if random.percent(merge_percent) {
            node.merge(peer);
            node.compare(&when)?;
        } else {
            // The history is in causal order, so a sync may stop at any point.
            for &position in &peer.seen {
                if !node.seen.contains(&position) || random.percent(10) {
                    node.receive(position, &history);
                    node.compare(&when)?;
                    if random.percent(15) {
                        break;
                    }
                }
            }
        }
    }
    replay_shuffled(&history, &mut random)
}

/// Offers all events to a new node in random order. Only the final states are comparable, because
/// an `Orswot` needs each actor's operations in order, whereas a replica rejects early events.
fn replay_shuffled(history: &[Write], random: &mut Random) -> Result<(), String> {
    let mut node = Node::new(NODES, random.number());
    let mut pending = Vec::new();
    for write in history {
        node.model.apply(write.op.clone());
        pending.extend(&write.events);
    }

    // Each pass applies at least the oldest pending event.
    for _ in 0..pending.len() {
        pending.sort_by_cached_key(|_| random.number());
        pending.retain(|event| node.replica.apply(event).unwrap() != Applied::New);
    }
    node.compare("shuffled events")
}

fn assert_agreement(merge_percent: u64) {
    for seed in seeds(10, 300) {
        assert_eq!(run(seed, merge_percent), Ok(()), "seed {seed}");
    }
}

#[test]
fn replicas_agree_with_an_orswot_under_events() {
    assert_agreement(0);
}

#[test]
fn replicas_agree_with_an_orswot_under_state_merges() {
    assert_agreement(100);
}

#[test]
fn replicas_agree_with_an_orswot_under_events_and_state_merges() {
    assert_agreement(50);
}

#[test]
fn the_comparison_detects_a_removal_that_is_applied_too_early() {
    let difference = without(Some(Rule::Causal), || {
        (1..=40).find_map(|seed| run(seed, 50).err())
    });
    println!("{}", difference.expect("no history differs"));
}
