//! Random histories of three nodes, whose engines repeat all that they have ever found.
//!
//! After a sync, no read on any node may show an episode that was deleted or is older than an
//! erasure of the space. The episodes of a topic that is never removed must all be there.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use consilience::platform::environment::{self, Environment};
use consilience::{Feed, Observation, Space, Tenant};
use consilience_sim::Random;

use super::{delete, space};
use crate::support::{seeds, tenant};

const TOPICS: usize = 3;
const KEPT_TOPIC: usize = 0;
const STEPS: usize = 40;

/// Puts all nodes into one cluster, also those that have lost their store.
struct OneCluster;

impl Environment for OneCluster {
    fn cluster_id(&self) -> Option<u64> {
        Some(1)
    }
}

/// What applications had to do before they could delete an episode from a space.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    RetractsFromCitingPatterns,
    /// An erasure can then go only by the episodes that it has seen.
    ReportsNoTimes,
}

enum Engine {
    ById(Feed),
    ByMeaning(Tenant),
}

struct Node {
    space: Space,
    engine: Engine,
    found: Vec<Observation>,
}

struct History {
    nodes: [Node; 3],
    random: Random,
    fault: Option<Fault>,
    is_by_meaning: bool,
    /// The topic of each episode.
    topics: Vec<usize>,
    gone: BTreeSet<usize>,
    is_erasure_unconfirmed: bool,
    /// An erasure must be repeated for manual changes that it has not seen.
    has_manual_changes: bool,
}

fn episode(number: usize) -> String {
    format!("ep{number}x")
}

fn send_space(from: &Space, to: &Space) {
    loop {
        match from
            .replication()
            .events_since(&to.replication().versions().unwrap())
        {
            Ok(events) if events.is_empty() => return,
            Ok(events) if to.replication().apply(&events).is_ok() => {}
            _ => break,
        }
    }
    let mut dump = Vec::new();
    from.dump(&mut dump).unwrap();
    to.store().load(&mut &dump[..], None).unwrap();
}

/// Sends a space and its tombstones.
pub fn send(from: &Space, to: &Space) {
    to.trash().create().unwrap();
    send_space(from, to);
    send_space(&tombstones(from), &tombstones(to));
}

fn tombstones(space: &Space) -> Space {
    space.replication().tombstones().unwrap().unwrap()
}

impl Node {
    fn new(found: Vec<Observation>, is_by_meaning: bool) -> Self {
        let space = space();
        let engine = if is_by_meaning {
            Engine::ByMeaning(tenant(&space))
        } else {
            Engine::ById(space.feed("engine").unwrap())
        };
        Self {
            space,
            engine,
            found,
        }
    }

    fn report(&self) {
        let report = match &self.engine {
            Engine::ById(feed) => feed.report(self.found.clone()).unwrap(),
            Engine::ByMeaning(tenant) => tenant.report(self.found.clone(), |_| None).unwrap(),
        };
        assert!(report.refused.is_empty(), "{report:?}");
    }

    /// Returns the result of each kind of read, starting with a random one.
    fn reads(&self, first: usize) -> Vec<String> {
        let space = &self.space;
        let mut reads: [&dyn Fn() -> String; 9] = [
            &|| match &self.engine {
                Engine::ById(_) => String::new(),
                Engine::ByMeaning(tenant) => format!(
                    "{:?} {:?} {:?}",
                    tenant.beliefs(),
                    tenant.recall_text("words", 100).unwrap(),
                    tenant.recall_vector(&[1.0; TOPICS], 0.0, 100).unwrap(),
                ),
            },
            &|| format!("{:?}", space.iter().collect::<Vec<_>>()),
            &|| format!("{:?}", space.current_beliefs()),
            &|| format!("{:?}", space.query().text("words").run()),
            &|| format!("{:?}", space.query().vector(&[1.0; TOPICS]).run()),
            &|| format!("{:?}", space.query().text("words").beliefs()),
            &|| format!("{:?}", space.trash().list()),
            &|| format!("{:?}", space.trash().suppressed()),
            &|| {
                let mut dump = Vec::new();
                space.dump(&mut dump).unwrap();
                tombstones(space).dump(&mut dump).unwrap();
                String::from_utf8(dump).unwrap()
            },
        ];
        reads.rotate_left(first % 9);
        reads.iter().map(|read| read()).collect()
    }
}

impl History {
    fn learn(&mut self, node: usize) {
        let topic = self.random.below(TOPICS);
        let first = self.topics.len();
        self.topics.extend([topic; 2]);

        let mut embedding = [0.0; TOPICS];
        embedding[topic] = 1.0;
        let mut found = Observation::new(format!("{topic}-{first}"))
            .episodes([episode(first + 1)])
            .quote(episode(first), format!("words of {}", episode(first)))
            .vector(&embedding)
            .confidence(0.5);
        if self.fault != Some(Fault::ReportsNoTimes) {
            found = found.at(SystemTime::now());
        }
        self.nodes[node].found.push(found);
        self.nodes[node].report();
    }

    fn delete(&mut self, node: usize) {
        let Node { space, engine, .. } = &self.nodes[node];
        let number = self.random.below(self.topics.len());
        self.gone.insert(number);
        if self.fault != Some(Fault::RetractsFromCitingPatterns) {
            return match engine {
                Engine::ById(_) => delete(space, &episode(number)),
                Engine::ByMeaning(tenant) => assert!(tenant.forget([episode(number)]).unwrap()),
            };
        }
        for pattern in space.query().citing(episode(number)).ids().unwrap() {
            space.retract(pattern, [episode(number)]).unwrap();
        }
    }

    fn change_manually(&mut self, space: &Space) {
        self.has_manual_changes = true;
        let topic = format!("{}-", 1 + self.random.below(TOPICS - 1));
        let mut ids = space.inspect().ids().unwrap();
        ids.retain(|id| id.as_str().starts_with(&topic));
        match self.random.below(6) {
            0 => drop(space.remove_all(ids).unwrap()),
            1 => drop(space.trash().put(ids, "user").unwrap()),
            2 => drop(space.trash().remove_forever(ids).unwrap()),
            3 => {
                let episodes = space.iter().flat_map(|pattern| pattern.unwrap().episodes);
                space.cite("note", episodes.collect::<Vec<_>>()).unwrap();
            }
            _ => {
                let ids = tombstones(space).inspect().ids().unwrap();
                for id in ids.iter().filter(|id| id.as_str().starts_with(&topic)) {
                    space.trash().restore(id).unwrap();
                }
            }
        }
    }

    fn erase(&mut self, node: usize) {
        let store = self.nodes[node].space.store();
        store
            .maintenance()
            .erase_space("s", Duration::ZERO)
            .unwrap();
        self.gone.extend(0..self.topics.len());
        self.is_erasure_unconfirmed = true;
        // Times have a resolution of one millisecond.
        sleep(Duration::from_millis(2));
    }

    fn exchange(&self) {
        for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
            send(&self.nodes[from].space, &self.nodes[to].space);
        }
    }

    fn sync(&mut self) {
        self.exchange();
        if self.is_erasure_unconfirmed {
            // Each node undoes its own writes, which takes a second exchange.
            for node in &self.nodes {
                node.report();
            }
            self.exchange();
            if std::mem::take(&mut self.has_manual_changes) {
                self.erase(0);
                self.exchange();
            }
            self.is_erasure_unconfirmed = false;
        }
    }

    fn lose_store(&mut self, node: usize) {
        self.sync();
        self.nodes[node] = Node::new(self.nodes[node].found.clone(), self.is_by_meaning);
        self.nodes[node].report();
        self.exchange();
        self.nodes[node].report();
        self.exchange();
    }

    fn check(&mut self) -> Result<(), String> {
        self.sync();
        for node in &self.nodes {
            for read in node.reads(self.random.below(100)) {
                assert!(!read.starts_with("Err"), "{read}");
                if let Some(number) = self.gone.iter().find(|n| read.contains(&episode(**n))) {
                    return Err(format!("episode {number} is shown: {read}"));
                }
            }
        }

        for node in &self.nodes {
            node.report();
        }
        self.exchange();
        let beliefs = self.nodes[0].space.inspect().belief_summaries().unwrap();
        let cited: BTreeSet<_> = beliefs
            .iter()
            .flat_map(|belief| belief.episodes().unwrap())
            .collect();
        for (number, topic) in self.topics.iter().enumerate() {
            let is_expected = *topic == KEPT_TOPIC && !self.gone.contains(&number);
            if is_expected && !cited.contains(&*episode(number)) {
                return Err(format!("episode {number} is lost"));
            }
        }
        Ok(())
    }
}

fn run(seed: u64, fault: Option<Fault>) -> Result<(), String> {
    environment::enter(Arc::new(OneCluster));
    let is_by_meaning = !seed.is_multiple_of(4);
    let mut history = History {
        nodes: [(); 3].map(|()| Node::new(Vec::new(), is_by_meaning)),
        random: Random::new(seed),
        fault,
        is_by_meaning,
        topics: Vec::new(),
        gone: BTreeSet::new(),
        is_erasure_unconfirmed: false,
        has_manual_changes: false,
    };
    history.learn(0);
    history.sync();

    // Between syncs, the nodes are partitioned except for single messages.
    for _ in 0..STEPS {
        let node = history.random.below(3);
        let space = history.nodes[node].space.clone();
        let next = history.nodes[(node + 1) % 3].space.clone();
        match history.random.below(24) {
            0..8 => history.learn(node),
            8..12 => history.delete(node),
            12..16 => history.change_manually(&space),
            16 | 17 => send_space(&space, &next),
            18 | 19 => send_space(&tombstones(&space), &tombstones(&next)),
            20 => history.erase(node),
            21 => history.lose_store(node),
            _ => history.check()?,
        }
    }
    history.check()
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn no_node_shows_a_deleted_episode_or_an_erased_tenant() {
    for seed in seeds(12, 1000) {
        run(seed, None).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn the_model_finds_episodes_that_return() {
    for fault in [Fault::RetractsFromCitingPatterns, Fault::ReportsNoTimes] {
        let is_found = |seed| run(seed, Some(fault)).is_err_and(|why| why.contains("is shown"));
        assert!((1..100).any(is_found));
    }
}
