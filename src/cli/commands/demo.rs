//! `consilience demo`: three nodes learn independently, are partitioned, and converge.
//!
//! The nodes are real `serve` processes. This process only starts them and attaches to their
//! stores. Each phase needs another mechanism: pulls for what was written offline, gossip while the
//! nodes are connected, and a Merkle repair for events that have been compacted away.

mod conflicts;

use std::ffi::OsString;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use consilience::{Arrivals, Digest, Observation, Space, Store};
use serde_json::{Value, json};

use self::conflicts::{CONFLICTS, DIMENSIONS, SAME_PATTERN};
use crate::failure::{Code, Failure, Result, ensure, require};
use crate::options::Cli;
use crate::ui::terminal::{Log, say};

const NODES: [&str; 3] = ["a", "b", "c"];
/// How long to wait for convergence, which normally takes about a second.
const TIMEOUT: Duration = Duration::from_mins(1);
const PATTERNS: usize = 300;
/// Number of patterns that each side writes during the partition.
const NEW_PATTERNS: usize = 40;
const REMOVED_PATTERNS: usize = 10;
/// Number of episodes that are cited at a time while all nodes are connected.
const LIVE_EPISODES: usize = 10;

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

pub fn demo(keep: Option<&Path>, program: &[OsString], cli: &Cli) -> Result<()> {
    let is_empty = keep
        .and_then(|folder| folder.read_dir().ok()?.next())
        .is_none();
    require(
        is_empty,
        Code::Usage,
        "the --keep directory is not empty: choose a new one",
    )?;

    // The handler ensures that the nodes are stopped and the directory is removed after a signal.
    // Without it, only Ctrl-C stops the nodes.
    let _ = ctrlc::set_handler(|| IS_INTERRUPTED.store(true, Ordering::SeqCst));
    let temporary = tempfile::Builder::new()
        .prefix("consilience-demo-")
        .tempdir()?;
    let folder = keep.unwrap_or(temporary.path());
    fs::create_dir_all(folder)?;

    let result = run_scenario(program, folder, cli);
    if keep.is_some() {
        say!("the stores are in {}", folder.display());
    }
    result
}

fn run_scenario(program: &[OsString], folder: &Path, cli: &Cli) -> Result<()> {
    let start = Instant::now();
    for (number, name) in NODES.into_iter().enumerate() {
        let space = Store::open(folder.join(name))?.space("default")?;
        let count = space.observe_all((0..PATTERNS).filter_map(|id| observation(number, id)))?;
        say!("node {name} learned {count} patterns offline");
    }

    let mut a = Node::start(program, folder, "a", &[])?;
    let b = Node::start(program, folder, "b", &[&a])?;
    let c = Node::start(program, folder, "c", &[&a, &b])?;
    wait_for_convergence(&[&a, &b, &c])?;
    say!(
        "pull: the nodes connect, and all have the same {} patterns",
        a.space.len()?
    );

    write_while_connected(&a, &b, &c)?;
    say!("gossip: node a cites new episodes, which reach b and c");

    a.store.isolate(&[&b.id, &c.id])?;
    b.store.isolate(&[&a.id])?;
    c.store.isolate(&[&a.id])?;
    say!("node a is partitioned from b and c; both sides keep writing");
    a.space.observe_all(
        (PATTERNS..)
            .take(NEW_PATTERNS)
            .filter_map(|id| observation(0, id)),
    )?;
    b.space.observe_all(
        (PATTERNS + NEW_PATTERNS..)
            .take(NEW_PATTERNS)
            .filter_map(|id| observation(1, id)),
    )?;
    b.space.remove_all((0..REMOVED_PATTERNS).map(pattern_id))?;
    // Concurrently, the other side adds new evidence to one of the removed patterns.
    a.space.cite(pattern_id(0), ["new-evidence"])?;
    for conflict in &CONFLICTS {
        conflict.write([&a.space, &b.space])?;
    }
    wait_for_convergence(&[&b, &c])?;

    b.store.maintenance().compact()?;
    c.store.maintenance().compact()?;
    say!("b and c compact their logs, dropping the events that a has missed");

    // A node's counters end with its process.
    let mut arrivals = count_arrivals(&[&a])?;
    drop(a);
    say!("node a is killed during the partition and restarted");
    a = Node::start(program, folder, "a", &[&b, &c])?;
    b.store.isolate(&[])?;
    c.store.isolate(&[])?;
    let root = wait_for_convergence(&[&a, &b, &c])?;
    // Data becomes visible just before it is counted.
    a.store.cluster().wait(TIMEOUT)?;
    arrivals += count_arrivals(&[&a, &b, &c])?;
    say!("Merkle repair: node a fetches only the patterns that differ");

    let is_resurrected = (1..REMOVED_PATTERNS).any(|id| {
        a.space
            .get(pattern_id(id))
            .is_ok_and(|pattern| pattern.is_some())
    });
    let survived = c
        .space
        .get(pattern_id(0))?
        .is_some_and(|pattern| pattern.episodes.len() == 1);
    say!("converged: of {REMOVED_PATTERNS} removed patterns, a concurrent write has kept one");

    let beliefs = c.space.current_beliefs()?;
    let conflicts = CONFLICTS
        .each_ref()
        .map(|conflict| conflict.report(&beliefs));
    let mut line = dump_line(&c.space, SAME_PATTERN)?;
    if cli.is_for_terminal()
        && let Some((start, _)) = line
            .as_ref()
            .and_then(|line| line.split_once(",\"strength\""))
    {
        line = Some(format!("{start},…}}"));
    }
    let row = json!({
        "equal": true,
        "removals_kept": !is_resurrected && survived,
        "patterns": a.space.len()?,
        "gossip_events": arrivals.gossip_events,
        "pull_events": arrivals.pull_events,
        "catch_up_patterns": arrivals.catch_up_patterns,
        "conflicts": conflicts,
        "dump": line,
        "root": root.to_string(),
        "seconds": start.elapsed().as_secs_f64(),
    });
    let fields = "equal removals_kept patterns gossip_events=events_by_gossip \
                  pull_events=events_by_pull catch_up_patterns=patterns_by_Merkle_repair \
                  root seconds dump=line_of_dump";
    cli.block(fields, &row)?;
    ensure(!is_resurrected && survived, "")
}

/// Cites episodes on `a` until gossip has delivered some. One round is usually enough, but gossip
/// is best effort, and a pull can overtake it.
fn write_while_connected(a: &Node, b: &Node, c: &Node) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    let before = count_arrivals(&[b, c])?.gossip_events;
    let mut episodes = (0_u32..).map(|number| format!("live-{number}"));
    loop {
        for episode in episodes.by_ref().take(LIVE_EPISODES) {
            a.space.cite(pattern_id(PATTERNS - 1), [episode])?;
        }
        wait_for_convergence(&[a, b, c])?;
        if count_arrivals(&[b, c])?.gossip_events > before {
            return Ok(());
        }
        pause(deadline, "no gossip arrived")?;
    }
}

/// Adds up what the nodes have received from all their peers.
fn count_arrivals(nodes: &[&Node]) -> Result<Arrivals> {
    let mut total = Arrivals::default();
    for node in nodes {
        for peer in node.store.cluster().peers()? {
            total += peer.arrivals;
        }
    }
    Ok(total)
}

/// Returns the line that `dump` prints for a pattern.
fn dump_line(space: &Space, pattern: &str) -> Result<Option<String>> {
    let mut dump = Vec::new();
    space.dump(&mut dump)?;

    let start = format!(r#"{{"pattern":"{pattern}""#);
    let dump = String::from_utf8_lossy(&dump);
    let line = dump.lines().find(|line| line.starts_with(&start));
    Ok(line.map(str::to_owned))
}

/// Waits until the nodes have the same root hash, and returns it.
fn wait_for_convergence(nodes: &[&Node]) -> Result<Digest> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let roots = nodes
            .iter()
            .map(|node| node.space.replication().root())
            .collect::<Result<Vec<_>, _>>()?;
        if roots.iter().all(|root| *root == roots[0]) {
            return Ok(roots[0]);
        }
        pause(deadline, "the nodes did not converge")?;
    }
}

/// Sleeps between two attempts. Fails after a signal, and with `problem` after the deadline.
fn pause(deadline: Instant, problem: &str) -> Result<()> {
    require(
        !IS_INTERRUPTED.load(Ordering::SeqCst),
        Code::Interrupted,
        "interrupted",
    )?;
    ensure(
        Instant::now() <= deadline,
        format!("{problem} within {TIMEOUT:?}"),
    )?;
    sleep(Duration::from_millis(50));
    Ok(())
}

/// A `serve` child process, which is killed on drop.
struct Node {
    process: Child,
    store: Store,
    space: Space,
    id: String,
    address: String,
}

impl Node {
    fn start(program: &[OsString], folder: &Path, name: &str, peers: &[&Self]) -> Result<Self> {
        let path = folder.join(name);
        let mut command = Command::new(&program[0]);
        command.args(&program[1..]);
        command.args([
            "serve",
            "--listen",
            "/ip4/127.0.0.1/tcp/0",
            "--no-mdns",
            "--name",
            name,
        ]);
        command
            .arg("--store")
            .arg(&path)
            .arg("--cluster-key")
            .arg(folder.join("cluster.key"));
        command.args(peers.iter().flat_map(|peer| ["--peer", &peer.address]));
        // The partition is intended, so failed connections are not worth a warning.
        command
            .env("CONSILIENCE_LOG", "error")
            .env_remove("CONSILIENCE_SPACE");

        let mut process = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        // In a terminal, a node would also report its peers. Only its errors pass through a pipe.
        let mut errors = process.stderr.take().expect("stderr is piped");
        let relay = thread::Builder::new().spawn(move || io::copy(&mut errors, &mut Log))?;

        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("stdout is piped")).read_line(&mut line)?;
        let Ok(ready) = serde_json::from_str::<Value>(&line) else {
            drop(process.kill());
            drop(relay.join());
            return Err(Failure::new(Code::Io, format!("node {name} did not start")));
        };

        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let store = Store::options().attached().open(&path)?;
        let space = store.space("default")?;
        let id = text(&ready["peer_id"]);
        let address = text(&ready["listen"][0]);
        Ok(Self {
            process,
            store,
            space,
            id,
            address,
        })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

fn pattern_id(number: usize) -> String {
    format!("pattern-{number:04}")
}

/// Builds one node's synthetic observation of a pattern. Each node sees three quarters of the
/// episodes. Returns `None` if it has seen too few.
fn observation(node: usize, number: usize) -> Option<Observation> {
    let episodes = (0..12).map(|at| (number * 12 + at) * 7_919 % 2_000);
    let seen: Vec<usize> = episodes.filter(|episode| episode % 4 != node).collect();

    // The nodes agree on the meaning of each pattern.
    let mut bytes = [0_u8; DIMENSIONS];
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = BuildHasherDefault::<DefaultHasher>::new()
            .hash_one((number, at))
            .to_le_bytes()[0];
    }
    let vector = bytes.map(|byte| f32::from(byte.cast_signed()));

    let observation = Observation::new(pattern_id(number))
        .episodes(seen.iter().map(|episode| format!("episode-{episode:04}")))
        .embedding(format!("synthetic pattern {number}"), &vector)
        .confidence(0.75);
    (seen.len() > 4).then_some(observation)
}
