//! The cost of one tenant's work with placement, a remote, erasures, a replaced node or a slow
//! link.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use benches::{cpu_time_of, seconds};

use crate::node::{Cluster, Node, port};
use crate::{Figures, IDLE_TIME, Result, SETTLE, SIGN_UPS};

type Measurement = fn() -> Result<Figures>;

/// The measurements, by the name that selects one on the command line.
pub const ALL: [(&str, Measurement); 8] = [
    ("replaced", replaced_node),
    ("placed", placed_sign_up),
    ("drops", drops),
    ("remotes", beside_the_command),
    ("git", git_push),
    ("erasures", old_erasures),
    ("import", import_on_a_slow_link),
    ("memory", memory),
];

const TENANTS: usize = 10_000;
const PLACED_PER_NODE: usize = 2_200;

/// Starts two hosts that have the same tenants.
fn pair(cluster: &Cluster, tenants: usize) -> Result<[Node; 2]> {
    let [mut first, mut second] = [cluster.start(0, None)?, cluster.start(1, None)?];
    first.ask(&format!("report 0 {tenants}"))?;
    second.ask("wait")?;
    thread::sleep(SETTLE);
    Ok([first, second])
}

fn replaced_node() -> Result<Figures> {
    let cluster = Cluster::new(2)?;
    let [mut first, mut second] = pair(&cluster, TENANTS)?;
    let before = first.time("erase 0 1 1")?;

    second.ask("wait")?;
    drop(first);
    fs::remove_dir_all(cluster.store(0))?;
    let mut first = cluster.start(0, None)?;
    first.ask("wait")?;
    thread::sleep(SETTLE);
    let after = first.time("erase 1 2 1")?;

    let mut written = |command| first.count("written", |node| node.ask(command).map(drop));
    let (in_turn, at_once) = (written("erase 2 10 1")?, written("erase 10 18 8")?);
    Ok(vec![
        ("an erasure among 10,000 tenants, s", before / 1000.0),
        ("the same on a replaced node, s", after / 1000.0),
        ("eight erasures in turn, MB written", in_turn / 1e6),
        ("eight concurrent erasures, MB written", at_once / 1e6),
    ])
}

fn placed_sign_up() -> Result<Figures> {
    const NODES: usize = 12;
    const REPLICAS: usize = 3;
    const OWN: usize = PLACED_PER_NODE / REPLICAS;

    // Each node reports a range of tenants, and replicates those of the two nodes before it.
    let cluster = Cluster::new(REPLICAS)?;
    let mut nodes = Vec::new();
    for number in 0..NODES {
        let is_placed = |tenant: &usize| (number + NODES - tenant / OWN) % NODES < REPLICAS;
        let placed = (0..NODES * OWN).filter(is_placed).collect();
        let mut node = cluster.start(number, Some(placed))?;
        node.ask(&format!("report {} {}", number * OWN, (number + 1) * OWN))?;
        nodes.push(node);
    }
    for node in &mut nodes {
        node.ask("wait")?;
    }
    thread::sleep(2 * SETTLE);

    // Returns the bytes of all nodes, and the mean CPU time of the replicas.
    let totals = |nodes: &mut [Node]| -> Result<[f64; 2]> {
        let mut totals = [0.0; 2];
        for (number, node) in nodes.iter_mut().enumerate() {
            totals[0] += node.ask("received")?;
            if number < REPLICAS {
                totals[1] += node.ask("cpu")? / REPLICAS as f64;
            }
        }
        Ok(totals)
    };
    let start = totals(&mut nodes)?;
    for tenant in (NODES * OWN..).take(SIGN_UPS) {
        for node in &mut nodes[..REPLICAS] {
            node.ask(&format!("add {tenant}"))?;
        }
        nodes[0].ask(&format!("report {tenant} {}", tenant + 1))?;
        thread::sleep(Duration::from_secs(1));
        assert!(nodes[REPLICAS - 1].ask(&format!("patterns {tenant}"))? > 0.0);
    }
    let end = totals(&mut nodes)?;

    let [bytes, time] = [0, 1].map(|part| (end[part] - start[part]) / SIGN_UPS as f64);
    Ok(vec![
        (
            "a sign-up on 12 nodes with 2,200 placed tenants each, MB",
            bytes / 1e6,
        ),
        (
            "the same on each replica, with a second of idling, ms",
            time,
        ),
    ])
}

fn drops() -> Result<Figures> {
    let cluster = Cluster::new(2)?;
    let [mut first, _second] = pair(&cluster, 2 * TENANTS)?;
    let time = first.time("drop 0 100")? / 100.0;
    Ok(vec![("one of 100 drops among 20,000 tenants, ms", time)])
}

/// Returns the command with the given store and arguments.
fn command(store: &Path, arguments: &[&str]) -> Command {
    let release = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/release/consilience");
    let mut command = Command::new(env::var_os("CONSILIENCE").unwrap_or(release.into()));
    command.arg("--store").arg(store).args(arguments);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn run(command: &mut Command) -> Result {
    match command.status()? {
        status if status.success() => Ok(()),
        status => Err(format!("{command:?} failed: {status}").into()),
    }
}

fn beside_the_command() -> Result<Figures> {
    let cluster = Cluster::new(0)?;
    let store = cluster.store(0);
    let mut node = cluster.start(0, None)?;
    let mut compact = |tenants: std::ops::Range<usize>| {
        node.ask(&format!("report {} {}", tenants.start, tenants.end))?;
        thread::sleep(SETTLE);
        node.count("cpu", |_| run(&mut command(&store, &["compact"])))
    };
    let (few, many) = (compact(0..TENANTS / 10)?, compact(TENANTS / 10..TENANTS)?);
    drop(node);

    let remote = cluster.folder.path().join("remote");
    fs::create_dir(&remote)?;
    run(command(&store, &["remote", "add", "--yes"]).arg(remote))?;
    let mut server = command(&store, &["serve", "--listen", "/ip4/127.0.0.1/tcp/0"]).spawn()?;
    thread::sleep(4 * SETTLE);
    let start = cpu_time_of(server.id());
    thread::sleep(IDLE_TIME);
    let idle = (cpu_time_of(server.id()) - start) / IDLE_TIME.as_millis() as f64;
    server.kill()?;
    server.wait()?;

    Ok(vec![
        (
            "`compact` beside a host with 1,000 tenants, s",
            few / 1000.0,
        ),
        ("the same with 10,000 tenants, s", many / 1000.0),
        (
            "an idle server with 10,000 tenants and a remote, % of a core",
            100.0 * idle,
        ),
    ])
}

fn git_push() -> Result<Figures> {
    let cluster = Cluster::new(0)?;
    cluster.start(0, None)?.ask("report 0 3000")?;
    let [remote, sent] = ["remote.git", "sent"].map(|name| cluster.folder.path().join(name));
    run(Command::new("git")
        .args(["init", "--quiet", "--bare"])
        .arg(&remote))?;

    // In place of ssh, this runs git's server here, and records what it receives.
    let ssh = format!(r#"f() {{ tee -a '{}' | sh -c "$2"; }}; f"#, sent.display());
    let run = |arguments: &[&str]| {
        let variables = [("GIT_SSH_COMMAND", &*ssh), ("GIT_SSH_VARIANT", "simple")];
        run(command(&cluster.store(0), arguments).envs(variables))
    };
    run(&[
        "remote",
        "add",
        "--yes",
        &format!("ssh://localhost{}", remote.display()),
    ])?;
    fs::write(&sent, "")?;
    run(&[
        "--space", "tenant-1", "observe", "note", "--text", "one more",
    ])?;
    run(&["sync"])?;

    let bytes = fs::metadata(sent)?.len() as f64;
    Ok(vec![(
        "one write among 3,000 tenants, KB pushed to git",
        bytes / 1e3,
    )])
}

fn old_erasures() -> Result<Figures> {
    const ERASED: usize = 400;
    let cluster = Cluster::new(2)?;
    let mut node = cluster.start(0, Some((ERASED..ERASED + PLACED_PER_NODE).collect()))?;
    let mut other = cluster.start(1, Some((0..ERASED).collect()))?;
    node.ask(&format!("report {ERASED} {}", ERASED + PLACED_PER_NODE))?;
    other.ask(&format!("report 0 {ERASED}"))?;

    let mut episodes = 0..;
    let mut load = |node: &mut Node| -> Result<f64> {
        thread::sleep(SETTLE);
        let start = Instant::now();
        let time = node.count("cpu", |node| {
            for episode in episodes.by_ref().take(200) {
                node.ask(&format!("cite {ERASED} {episode}"))?;
                thread::sleep(Duration::from_millis(100));
            }
            Ok(())
        })?;
        Ok(100.0 * time / start.elapsed().as_millis() as f64)
    };
    let before = load(&mut node)?;
    other.ask(&format!("erase 0 {ERASED} 50"))?;
    Ok(vec![
        ("ten writes a second, % of a core", before),
        (
            "the same after 400 erasures of other nodes' tenants",
            load(&mut node)?,
        ),
    ])
}

/// Copies at most 4.5 Mbit/s.
fn throttle(mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
    const BYTES_PER_SECOND: f64 = 4.5e6 / 8.0;
    let mut buffer = [0; 16 * 1024];
    loop {
        let length = from.read(&mut buffer)?;
        if length == 0 {
            return to.shutdown(std::net::Shutdown::Both);
        }
        to.write_all(&buffer[..length])?;
        thread::sleep(Duration::from_secs_f64(length as f64 / BYTES_PER_SECOND));
    }
}

fn import_on_a_slow_link() -> Result<Figures> {
    /// The number of a node that does not exist, whose port leads to the first node.
    const PROXY: usize = 2;
    let mut cluster = Cluster::new(1)?;
    let mut first = cluster.start(0, None)?;
    first.ask("report 0 2")?;

    let listener = TcpListener::bind(format!("127.0.0.1:{}", port(PROXY)))?;
    thread::spawn(move || -> io::Result<()> {
        let near = listener.accept()?.0;
        let far = TcpStream::connect(format!("127.0.0.1:{}", port(0)))?;
        thread::scope(|scope| {
            scope.spawn(|| throttle(&near, &far));
            throttle(&far, &near)
        })
    });
    cluster.peers = vec![PROXY];
    let mut second = cluster.start(1, None)?;
    second.ask("wait")?;

    // The import takes more than five minutes.
    first.ask("import 0 260000000")?;
    let start = Instant::now();
    let mut delay = |since: Duration, tenant: usize| -> Result<f64> {
        thread::sleep(since.saturating_sub(start.elapsed()));
        first.ask(&format!("import {tenant} 80000"))?;
        let mut patterns = || second.ask(&format!("patterns {tenant}"));
        let elapsed = seconds(|| {
            while patterns().is_ok_and(|count| count < 20.0) {
                thread::sleep(Duration::from_millis(100));
            }
        });
        if second.ask("patterns 0")? >= first.ask("patterns 0")? {
            return Err("the import has ended too early".into());
        }
        Ok(elapsed)
    };
    let (early, late) = (delay(SETTLE, 2)?, delay(Duration::from_secs(300), 3)?);
    Ok(vec![
        (
            "80 KB of a new tenant beside an import at 4.5 Mbit/s, elapsed s",
            early,
        ),
        ("the same after five minutes of the import, elapsed s", late),
    ])
}

/// Each tenant has 20 beliefs with 768 dimensions, 52 episodes and a quote, and is listed and
/// recalled once.
fn memory() -> Result<Figures> {
    let cluster = Cluster::new(0)?;
    let mut node = cluster.start(0, None)?;
    let sizes = |node: &mut Node| -> Result<_> {
        thread::sleep(SETTLE);
        Ok((node.ask("allocated")?, node.ask("memory")?))
    };

    node.ask(&format!("serve 0 {}", TENANTS / 10))?;
    let few = sizes(&mut node)?;
    node.ask(&format!("serve {} {TENANTS}", TENANTS / 10))?;
    let many = sizes(&mut node)?;

    Ok(vec![
        ("1,000 active tenants with embeddings, MB allocated", few.0),
        ("the same, MB resident", few.1),
        (
            "10,000 active tenants with embeddings, MB allocated",
            many.0,
        ),
        ("the same, MB resident", many.1),
    ])
}
