//! Measures three `Host`s with 1,000 and with 10,000 tenants. Needs Linux.
//!
//! ```text
//! cargo bench -p benches --bench cluster [-- FEW MANY]
//! ```
//!
//! Each host is a process of its own, and they connect over the loopback interface. A tenant has
//! five beliefs without embeddings, which the first host reports and all of them list. CPU times
//! are those of one host. Traffic is the bytes that the second one receives, without TCP headers.
#![allow(clippy::cast_precision_loss)]

use std::error::Error;
use std::io::{BufRead, BufReader, BufWriter, Write, stdin};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;
use std::{env, fs, thread};

use benches::{cpu_time, seconds};
use consilience::{ConnectionSettings, Host, Observation};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const BELIEFS: usize = 5;
const REPORTING_THREADS: usize = 16;
const HEALTH_CHECKS: usize = 1000;
const SIGN_UPS: usize = 10;
const IDLE_TIME: Duration = Duration::from_secs(20);
/// The time in which the hosts finish their background work.
const SETTLE: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_secs(600);

fn address(number: usize) -> String {
    format!("/ip4/127.0.0.1/tcp/{}", 47_481 + number)
}

fn name(tenant: usize) -> String {
    format!("tenant-{tenant}")
}

fn report(host: &Host, tenants: Range<usize>) {
    let report_one = |tenant| {
        let belief = |number| {
            Observation::new(format!("belief-{number}"))
                .episodes([format!("episode-{tenant}-{number}")])
                .confidence(0.5)
        };
        let tenant = host.tenant(name(tenant)).expect("the name is valid");
        let report = tenant.report((0..BELIEFS).map(belief), |_| None);
        assert_eq!(report.expect("the disk works").changed, BELIEFS);
    };
    thread::scope(|scope| {
        for first in 0..REPORTING_THREADS {
            let share = tenants.clone().skip(first).step_by(REPORTING_THREADS);
            scope.spawn(move || {
                for tenant in share {
                    report_one(tenant);
                }
            });
        }
    });
}

/// Runs one command of the parent process, and returns its result.
fn execute(host: &Host, folder: &Path, words: &[&str]) -> Result<f64> {
    let cluster = host.store().cluster();
    match words {
        ["cpu"] => return Ok(cpu_time()),
        ["received"] => {
            let peers = cluster.peers()?;
            return Ok(peers.iter().map(|peer| peer.traffic.received as f64).sum());
        }
        ["memory"] => {
            let status = fs::read_to_string("/proc/self/status")?;
            let mut words = status
                .split_whitespace()
                .skip_while(|word| *word != "VmRSS:");
            return Ok(words.nth(1).ok_or("no VmRSS")?.parse::<f64>()? * 1024.0 / 1e6);
        }
        ["report", first, end] => report(host, first.parse()?..end.parse()?),
        ["wait"] => cluster.wait(TIMEOUT)?,
        ["list", count] => {
            for tenant in 0..count.parse()? {
                assert_eq!(host.tenant(name(tenant))?.beliefs().len(), BELIEFS);
            }
        }
        ["health"] => {
            for _ in 0..HEALTH_CHECKS {
                host.health()?;
            }
        }
        ["metrics"] => drop(host.metrics()?),
        ["backup"] => {
            let mut file = BufWriter::new(fs::File::create(folder.join("backup"))?);
            host.store().dump(&mut file)?;
            file.flush()?;
        }
        ["erase"] => {
            let nodes = host.store().maintenance().erase_space(name(0), TIMEOUT)?;
            assert!(nodes.iter().all(|node| node.is_done));
        }
        _ => return Err("unknown command".into()),
    }
    Ok(0.0)
}

fn serve(folder: &Path, number: usize) -> Result {
    let mut settings = ConnectionSettings::default();
    settings.key_file = Some(folder.join("key"));
    settings.listen = vec![address(number)];
    settings.peers = (0..3).map(address).collect();
    let id = format!("node-{number}");
    let host = Host::open(folder.join(&id), &id, &settings)?;
    for line in stdin().lines() {
        println!(
            "{}",
            execute(&host, folder, &line?.split(' ').collect::<Vec<_>>())?
        );
    }
    host.close();
    Ok(())
}

/// The process of a host.
struct Node(Child, BufReader<ChildStdout>);

impl Node {
    fn start(folder: &Path, number: usize) -> Result<Self> {
        let mut child = Command::new(env::current_exe()?)
            .args(["serve", &number.to_string()])
            .arg(folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("no output")?);
        Ok(Self(child, output))
    }

    fn ask(&mut self, command: &str) -> Result<f64> {
        writeln!(self.0.stdin.as_mut().ok_or("no input")?, "{command}")?;
        let mut line = String::new();
        self.1.read_line(&mut line)?;
        Ok(line.trim().parse()?)
    }

    /// Returns the CPU time of a command, in milliseconds.
    fn time(&mut self, command: &str) -> Result<f64> {
        let start = self.ask("cpu")?;
        self.ask(command)?;
        Ok(self.ask("cpu")? - start)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // This closes its input first, which ends the process.
        drop(self.0.wait());
    }
}

fn measure(tenants: usize) -> Result<Vec<(&'static str, f64)>> {
    let folder = tempfile::tempdir()?;
    let folder = folder.path();
    fs::write(folder.join("key"), "5".repeat(64))?;
    let mut first = Node::start(folder, 0)?;
    let mut second = Node::start(folder, 1)?;
    let mut third = Node::start(folder, 2)?;
    let mut figures = Vec::new();

    first.ask("wait")?;
    first.ask(&format!("report 0 {tenants}"))?;
    first.ask("wait")?;
    for node in [&mut first, &mut second, &mut third] {
        node.ask(&format!("list {tenants}"))?;
    }
    thread::sleep(SETTLE);
    figures.push(("creating all tenants, s", first.ask("cpu")? / 1000.0));
    figures.push(("the same on a peer, s", second.ask("cpu")? / 1000.0));
    figures.push(("memory, MB", first.ask("memory")?));

    let start = first.ask("cpu")?;
    thread::sleep(IDLE_TIME);
    let idle = (first.ask("cpu")? - start) / IDLE_TIME.as_millis() as f64;
    figures.push(("an idle host, % of a core", 100.0 * idle));
    figures.push(("`health`, ms", first.time("health")? / HEALTH_CHECKS as f64));
    figures.push(("`metrics`, ms", first.time("metrics")?));

    let start = second.ask("received")?;
    for tenant in tenants..tenants + SIGN_UPS {
        first.ask(&format!("report {tenant} {}", tenant + 1))?;
        thread::sleep(Duration::from_secs(1));
    }
    thread::sleep(SETTLE);
    let bytes = (second.ask("received")? - start) / SIGN_UPS as f64;
    figures.push(("traffic for a new tenant, KB", bytes / 1e3));

    drop(third);
    let start = second.ask("received")?;
    let mut third = Node::start(folder, 2)?;
    third.ask("wait")?;
    thread::sleep(SETTLE);
    let bytes = second.ask("received")? - start;
    figures.push(("traffic when a neighbor restarts, MB", bytes / 1e6));

    figures.push(("a backup, s", first.time("backup")? / 1000.0));
    let mut erasure = Ok(0.0);
    let elapsed = seconds(|| erasure = first.time("erase"));
    figures.push(("erasing one tenant, s", erasure? / 1000.0));
    figures.push(("the same until all hosts confirm, elapsed s", elapsed));
    Ok(figures)
}

fn main() -> Result {
    let mut arguments: Vec<_> = env::args().skip(1).collect();
    arguments.retain(|word| word != "--bench");
    let (few, many) = match &arguments[..] {
        [command, number, folder] if command == "serve" => {
            return serve(folder.as_ref(), number.parse()?);
        }
        [few, many] => (few.parse()?, many.parse()?),
        _ => (1_000, 10_000),
    };

    println!("| tenants | {few} | {many} | ratio |");
    println!("|---|---:|---:|---:|");
    for ((label, few), (_, many)) in measure(few)?.into_iter().zip(measure(many)?) {
        println!("| {label} | {few:.3} | {many:.3} | {:.2} |", many / few);
    }
    Ok(())
}
