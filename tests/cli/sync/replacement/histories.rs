//! Random histories of three named nodes that are replaced, cloned, restored and partitioned.
//!
//! Each node is a process with its own wrong clock. After every step, all nodes report a lower
//! confidence than ever before, so an opinion that should no longer count raises the maximum.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use consilience::{Observation, Store};
use fastrand::Rng;
use serde_json::json;
use tempfile::TempDir;

use crate::seeds::seeds;
use crate::shim::library;
use crate::{LIMIT, SERVE, Served, child, consilience, until};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// One space for each way in which a confidence is written.
const SPACES: [&str; 4] = ["undated", "dated", "by-id", "by-meaning"];

#[derive(Clone, Copy, Debug)]
enum Step {
    Replace,
    /// The successor reports before it has reached a peer.
    ReplaceOffline,
    Overlap,
    Clone,
    Restore,
    Partition,
    Folder,
}

struct Node {
    disk: PathBuf,
    store: Store,
    served: Served,
    /// How many seconds the machine's clock is ahead.
    offset: u64,
}

struct History {
    nodes: Vec<Node>,
    directory: TempDir,
    random: Rng,
    disks: u32,
    confidence: f64,
    episodes: BTreeSet<String>,
}

pub fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.unwrap().success());
}

fn command(disk: &Path) -> Command {
    with_clock_of(disk, consilience(disk))
}

fn with_clock_of(disk: &Path, mut command: Command) -> Command {
    command
        .env("LD_PRELOAD", library())
        .env("SHIM_CLOCK", disk.with_extension("offset"));
    command
}

impl Node {
    fn replica(&self) -> String {
        self.store.status().unwrap().replica
    }

    /// Runs [`report`] in a child process, because a write reads the clock of its caller.
    fn report(&self, episode: &str, confidence: f64) {
        let input = json!([self.disk, episode, confidence]).to_string();
        let output = with_clock_of(&self.disk, child::command(input))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

fn report(disk: &Path, episode: &str, confidence: f64) {
    // Engines give their patterns new ids on a new disk.
    let id = disk.file_name().unwrap().to_str().unwrap();
    let undated = |id: &str| {
        let observation = Observation::new(id).episodes([episode]).vector(&[1.0, 0.0]);
        observation.confidence(confidence).weight(1)
    };
    let dated = |id| undated(id).at(SystemTime::now());

    let store = Store::options().attached().open(disk).unwrap();
    let spaces = SPACES.map(|name| store.space(name).unwrap());
    spaces[0].observe(undated("p")).unwrap();
    spaces[1].observe(dated("p")).unwrap();
    let by_id = spaces[2].feed("engine").unwrap();
    let by_meaning = spaces[3].feed("engine").unwrap().by_meaning().unwrap();
    for (feed, id) in [(by_id, "p"), (by_meaning, id)] {
        assert_eq!(feed.report([dated(id)]).unwrap().refused, []);
    }
}

impl History {
    fn new(seed: u64) -> Self {
        let mut history = Self {
            nodes: Vec::new(),
            directory: tempfile::tempdir().unwrap(),
            random: Rng::with_seed(seed),
            disks: 0,
            confidence: 1.0,
            episodes: BTreeSet::new(),
        };
        for name in NAMES {
            history.start_empty(name);
        }
        history
    }

    fn new_disk(&mut self) -> PathBuf {
        self.disks += 1;
        self.directory.path().join(format!("disk-{}", self.disks))
    }

    fn start(&mut self, name: &str, disk: PathBuf, offset: u64) {
        fs::write(disk.with_extension("offset"), offset.to_string()).unwrap();
        if consilience::check_released(&disk).is_err() {
            let release = ["join", "--accept-key", "--yes"];
            let output = command(&disk).args(release).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let mut serve = command(&disk);
        serve.args(SERVE).args(["--replica", name, "--name", name]);
        serve.arg("--cluster-key").arg(disk.with_file_name("key"));
        let served = Served::run(&mut serve, Stdio::inherit());
        self.nodes.push(Node {
            store: Store::options().attached().open(&disk).unwrap(),
            disk,
            served,
            offset,
        });
    }

    fn start_empty(&mut self, name: &str) {
        let disk = self.new_disk();
        let offset = self.random.choice([0, 3600, 48 * 3600]).unwrap();
        self.start(name, disk, offset);
    }

    /// Connects all nodes, and waits until they have distinct ids and equal data.
    fn sync(&self) {
        until("the nodes converge", || {
            let mut replicas = BTreeSet::new();
            let mut roots = BTreeSet::new();
            for node in &self.nodes {
                for other in self.nodes.iter().filter(|other| other.disk < node.disk) {
                    let address = other.served.address().split("/p2p").next().unwrap();
                    let _ = node.store.cluster().sync_with(address, LIMIT / 20);
                }
            }
            for node in &self.nodes {
                let status = node.store.status().unwrap();
                let spaces = status.spaces.iter().filter(|space| !space.name.is_local());
                roots.insert(spaces.map(|space| space.root).collect::<Vec<_>>());
                replicas.insert(status.replica);
            }
            roots.len() == 1 && replicas.len() == self.nodes.len()
        });
    }

    /// Returns the confidence that each node has reported, highest first.
    fn report(&mut self) -> Vec<f64> {
        let mut confidences = Vec::new();
        for node in &self.nodes {
            let episode = self.episodes.len().to_string();
            self.confidence -= 0.005;
            node.report(&episode, self.confidence);
            self.episodes.insert(episode);
            confidences.push(self.confidence);
        }
        confidences
    }

    fn check(&mut self) {
        self.sync();
        let confidences = self.report();
        self.sync();

        let mean = f64::midpoint(confidences[0], self.confidence);
        for name in SPACES {
            let beliefs = self.nodes[0]
                .store
                .space(name)
                .unwrap()
                .current_beliefs()
                .unwrap();
            let belief = &beliefs.iter().next().unwrap().pattern;
            let shown = belief.confidence.unwrap();
            let error = (shown.max - confidences[0]).abs() + (shown.mean - mean).abs();
            assert!(error < 1e-6, "{name}: {confidences:?} gave {belief:?}");
            let episodes: BTreeSet<_> = belief.episodes.iter().map(ToString::to_string).collect();
            assert_eq!(episodes, self.episodes, "{name}");
        }
        self.wait_until_predecessors_are_forgotten();
    }

    fn wait_until_predecessors_are_forgotten(&self) {
        for node in &self.nodes {
            let listed = || node.store.cluster().peers().unwrap().len();
            until("predecessors are forgotten", || {
                listed() == self.nodes.len() - 1
            });
        }
    }

    /// Stops a node, copies its disk and starts it again, as the last one. Returns the copy.
    fn back_up(&mut self, index: usize) -> (PathBuf, u64) {
        let Node {
            disk,
            served,
            offset,
            ..
        } = self.nodes.remove(index);
        served.kill();
        let backup = self.new_disk();
        copy(&disk, &backup);
        self.start(NAMES[index], disk, offset);
        self.check();
        (backup, offset)
    }

    /// Stops the node at `index`, which runs beside its successor, the last node.
    fn end_overlap(&mut self, index: usize) {
        self.report();
        self.check();
        let named = self.nodes.remove(index).replica();
        until("the name is taken back", || {
            self.nodes[2].replica() == named
        });
    }

    fn take(&mut self, step: Step, index: usize) {
        let name = NAMES[index];
        match step {
            Step::Replace | Step::ReplaceOffline => {
                self.nodes.remove(index);
                self.start_empty(name);
                if matches!(step, Step::ReplaceOffline) {
                    self.report();
                }
            }
            Step::Overlap => {
                self.start_empty(name);
                self.end_overlap(index);
            }
            Step::Clone => {
                let (backup, offset) = self.back_up(index);
                self.start(name, backup, offset);
                self.end_overlap(2);
            }
            Step::Restore => {
                let (backup, offset) = self.back_up(index);
                self.nodes.pop();
                self.start(name, backup, offset);
            }
            Step::Partition => return self.partition(index, false),
            Step::Folder => return self.partition(index, true),
        }
        self.nodes[index..].rotate_right(1);
    }

    fn partition(&mut self, index: usize, has_folder: bool) {
        let store = self.nodes[index].store.clone();
        let peers = store.cluster().peers().unwrap();
        let ids: Vec<_> = peers.iter().map(|peer| peer.id.as_str()).collect();
        store.isolate(&ids).unwrap();
        self.report();

        let shared = self.directory.path().join("shared");
        fs::create_dir_all(&shared).unwrap();
        for node in self.nodes.iter().filter(|_| has_folder) {
            let mut exchange = command(&node.disk);
            exchange.arg("exchange").arg(&shared);
            exchange
                .arg("--cluster-key")
                .arg(shared.with_file_name("key"));
            let output = exchange.output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        store.isolate(&[]).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn a_confidence_counts_one_opinion_for_each_running_node() {
    if let Some(input) = child::input() {
        let (disk, episode, confidence): (PathBuf, &str, f64) =
            serde_json::from_str(&input).unwrap();
        return report(&disk, episode, confidence);
    }

    seeds(1, 1).for_each(run_history);
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_node_that_stops_before_it_has_its_name_back_is_forgotten() {
    let mut history = History::new(1);
    history.start_empty(NAMES[2]);
    history.sync();
    let yielded = Some(history.nodes[3].replica());
    until("the temporary id is known", || {
        let peers = history.nodes[0].store.cluster().peers().unwrap();
        peers.iter().any(|peer| peer.replica == yielded)
    });

    history.nodes.truncate(2);
    history.start_empty(NAMES[2]);
    history.sync();
    history.wait_until_predecessors_are_forgotten();
}

fn run_history(seed: u64) {
    let mut history = History::new(seed);
    history.check();

    let mut steps = [
        Step::Replace,
        Step::ReplaceOffline,
        Step::Restore,
        Step::Folder,
    ]
    .repeat(3);
    steps.extend([Step::Overlap, Step::Overlap, Step::Clone, Step::Partition]);
    history.random.shuffle(&mut steps);
    for step in steps {
        let index = history.random.usize(..NAMES.len());
        println!("seed {seed}: {step:?} {}", NAMES[index]);
        history.take(step, index);
        history.check();
    }
}
