//! Simulates erasures among nodes that go offline, catch up, use a shared folder, move spaces,
//! rotate their key and are cloned.
//!
//! Every write has a unique **canary** as its content. After each step in which a node becomes
//! idle, the bytes of its logs are searched for the canaries that an erasure covers. The nodes run
//! the production code of `replica/`, on one thread and in virtual time.

mod checks;
mod node;
mod transport;

use std::collections::{BTreeMap, BTreeSet};

use consilience::erasure::{self, ALL_PATTERNS, Erasure};
use consilience_crdt::model::codec::digest;
use consilience_crdt::model::{
    Change, Dot, EpisodeId, Label, NewDescription, Observation, PatternId, SpaceName, Text,
};
use consilience_crdt::replica::{Storage, VersionRow};

use self::node::Node;
use self::transport::{File, Pull};
use super::disk::Keep;
use super::{Random, Totals};

/// The number of spaces, and of pattern ids in each. Few ids make concurrent writes likely.
const SPACES: usize = 2;
const PATTERNS: usize = 3;
const NODES_MAX: usize = 6;
const HOUR_SECS: u64 = 3600;

/// The number of a write.
type Canary = usize;
type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// An erasure, as the checks know it.
struct Expected {
    id: PatternId,
    space: SpaceName,
    /// The events of the request, with their hashes.
    events: Vec<VersionRow>,
    /// The canaries that those events have removed.
    canaries: BTreeSet<Canary>,
}

struct History {
    random: Random,
    /// Virtual time, in seconds.
    now: u64,
    /// Node 0 always has every space.
    nodes: Vec<Node>,
    pulls: Vec<Pull>,
    folder: Vec<File>,
    /// The newest cluster key.
    key: usize,
    written: usize,
    /// The canaries that no node has removed, with their spaces.
    surviving: BTreeMap<Canary, SpaceName>,
    erasures: Vec<Expected>,
    totals: Totals,
}

/// Runs the random history with this seed. Fails with a description of the first violation.
pub fn run(seed: u64) -> std::result::Result<Totals, String> {
    let mut history = History::new(seed);
    match history.run() {
        Ok(()) => Ok(history.totals),
        Err(error) => Err(error.to_string()),
    }
}

fn space(number: usize) -> SpaceName {
    SpaceName::new(&format!("space-{number}")).expect("a short name")
}

fn member_list(key: usize) -> SpaceName {
    SpaceName::membership_space(digest(&key.to_le_bytes()))
}

impl History {
    fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed),
            now: 1_800_000_000,
            nodes: Vec::new(),
            pulls: Vec::new(),
            folder: Vec::new(),
            key: 0,
            written: 0,
            surviving: BTreeMap::new(),
            erasures: Vec::new(),
            totals: Totals {
                clusters: 1,
                ..Totals::default()
            },
        }
    }

    fn run(&mut self) -> Result<()> {
        for _ in 0..self.random.between(3, 4) {
            self.join()?;
        }
        let has_clones = self.random.percent(40);
        for _ in 0..self.random.between(30, 100) {
            self.step(has_clones)?;
        }
        self.check_final_state()
    }

    fn join(&mut self) -> Result<()> {
        let random = Random::new(self.random.number());
        let mut node = Node::new(self.nodes.len(), self.key, self.now, random);
        for number in 0..SPACES {
            if self.nodes.is_empty() || self.random.percent(65) {
                node.create(&space(number))?;
            }
        }
        self.nodes.push(node);
        Ok(())
    }

    fn step(&mut self, has_clones: bool) -> Result<()> {
        let node = self.random.below(self.nodes.len());
        let peer = self.random.below(self.nodes.len());
        let space = space(self.random.below(SPACES));
        let pattern = super::cluster::pattern(self.random.below(PATTERNS));
        let can_grow = self.nodes.len() < NODES_MAX;

        match self.random.below(100) {
            0..18 => self.write(node, &space, pattern)?,
            18..20 => self.change(node, &space, &Change::Remove(pattern))?,
            20..27 => {
                // Give the erasure something to cover, which a peer has too.
                self.write(node, &space, pattern.clone())?;
                self.connect(peer, node)?;
                self.erase(node, &space, &pattern)?;
            }
            27..38 => self.connect(node, peer)?,
            38..43 => {
                // A request can overtake its removals, and the space itself.
                self.pull(node, peer, &member_list(self.nodes[node].key))?;
                self.idle(node)?;
            }
            43..48 => self.start_pull(node, peer, &space)?,
            48..58 => self.advance_pull()?,
            58..66 => self.exchange(node, true)?,
            66..73 => self.nodes[node].truncate(&space)?,
            73..83 => self.idle(node)?,
            // Nodes are offline for a quarter of the time.
            83..87 => self.nodes[node].is_offline = self.random.percent(25),
            87..92 => self.move_space(node, peer, &space)?,
            92 => {
                self.key += 1;
                self.nodes[node].use_key(self.key);
                self.totals.count("key rotations");
            }
            93..96 => self.nodes[node].use_key(self.key),
            96 => {
                self.disconnect(node);
                let keep = Keep::Batches(self.random.below(4));
                self.nodes[node].crash(self.random.pick(&[keep, Keep::Nothing]))?;
            }
            97 => {
                let hours = self.random.between(1, 100);
                self.pass_time(hours * HOUR_SECS);
            }
            _ if can_grow && has_clones => {
                let random = Random::new(self.random.number());
                let clone = self.nodes[node].clone_process(self.nodes.len(), random);
                self.nodes.push(clone);
            }
            _ if can_grow => self.join()?,
            _ => {}
        }
        Ok(())
    }

    fn pass_time(&mut self, seconds: u64) {
        self.now += seconds;
        for node in &mut self.nodes {
            node.now = self.now;
        }
    }

    /// Writes a new canary, as an episode or as a label and text that replace the previous ones.
    fn write(&mut self, node: usize, space: &SpaceName, pattern: PatternId) -> Result<()> {
        if !self.nodes[node].replicas.contains_key(space) {
            return Ok(());
        }
        self.written += 1;
        self.surviving.insert(self.written, space.clone());
        let canary = checks::format_canary(self.written);

        let change = if self.random.percent(25) {
            Change::CiteMissing(pattern, [EpisodeId::new(&canary)?].into())
        } else {
            Change::Observe(Observation {
                pattern,
                // The episode keeps part of the entry alive when its text is replaced.
                episodes: [EpisodeId::new(&self.written.to_string())?].into(),
                opinion: None,
                description: Some(NewDescription {
                    label: Some(Label::new(&canary)?),
                    text: Some(Text::new(&canary)?),
                    ..NewDescription::default()
                }),
                weight: None,
                at: None,
            })
        };
        self.change(node, space, &change)
    }

    /// Applies a change, and records the canaries that it removes.
    fn change(&mut self, node: usize, space: &SpaceName, change: &Change) -> Result<()> {
        let Node {
            replicas, removed, ..
        } = &mut self.nodes[node];
        let Some(replica) = replicas.get_mut(space) else {
            return Ok(());
        };

        let key = replica.key(change.pattern());
        let before = checks::canaries_in(&replica.state(&key)?);
        replica.write(change, self.now * 1000)?;
        for canary in &before - &checks::canaries_in(&replica.state(&key)?) {
            self.surviving.remove(&canary);
            removed.push((space.clone(), change.pattern().clone(), canary));
        }
        Ok(())
    }

    /// Erases a pattern, or the whole history of its space, as `store/erase.rs` does.
    fn erase(&mut self, node: usize, space: &SpaceName, pattern: &PatternId) -> Result<()> {
        let is_whole_history = self.random.percent(25);
        let Some(replica) = self.nodes[node].replicas.get_mut(space) else {
            return Ok(());
        };
        let key = replica.key(pattern);
        let mut before = replica.versions().clone();
        let mut first_removed = 0;
        if replica.has(&key) && !is_whole_history {
            first_removed = self.nodes[node].removed.len();
        } else {
            before.dots.clear();
        }
        self.change(node, space, &Change::Remove(pattern.clone()))?;

        let eraser = &mut self.nodes[node];
        let replica = &eraser.replicas[space];
        let keys = vec![if is_whole_history { ALL_PATTERNS } else { key }];
        let mut request = Erasure::numbered(self.random.number(), self.now, keys)?;
        let mut events = Vec::new();
        for (&actor, &counter) in &replica.versions().dots {
            if counter > before.get(&actor) {
                let dot = Dot { actor, counter };
                events.push(VersionRow {
                    actor,
                    events: counter,
                    hash: replica.storage().hash(&dot)?,
                });
                request.events.push((Erasure::space_digest(space), dot));
            }
        }
        if events.is_empty() {
            return Ok(());
        }

        let removed = eraser.removed[first_removed..].iter();
        let covered =
            removed.filter(|(from, id, _)| from == space && (is_whole_history || id == pattern));
        self.erasures.push(Expected {
            id: request.id.clone(),
            space: space.clone(),
            events,
            canaries: covered.map(|(.., canary)| *canary).collect(),
        });
        erasure::add(eraser, &[request])?;
        self.totals.count("erasures");
        self.idle(node)
    }

    /// Adds a space to a node, which pulls it from `peer`, or drops it once node 0 has everything
    /// from it.
    fn move_space(&mut self, node: usize, peer: usize, space: &SpaceName) -> Result<()> {
        if !self.nodes[node].replicas.contains_key(space) {
            self.totals.count("spaces added");
            self.nodes[node].create(space)?;
            return self.pull(node, peer, space);
        }
        if !self.can_connect(0, node) {
            return Ok(());
        }

        self.disconnect(node);
        self.nodes[node].share()?;
        self.connect(0, node)?;
        self.nodes[0].share()?;

        // A node publishes a request in the folder only as long as it has the space.
        let known = erasure::current(&mut self.nodes[0])?;
        let is_known = |request: &Erasure| known.iter().any(|other| other.id == request.id);
        let has_requests = erasure::current(&mut self.nodes[node])?
            .iter()
            .all(is_known);
        let rows = self.nodes[node].replica(space)?.compare(&[])?;
        if has_requests && self.nodes[0].replica(space)?.has_events(&rows)? {
            self.nodes[node].drop_space(space);
            self.totals.count("spaces dropped");
        }
        Ok(())
    }

    /// Lets a node finish its background work, and checks the invariant.
    fn idle(&mut self, node: usize) -> Result<()> {
        self.nodes[node].work()?;
        self.check_node(node)
    }
}
