//! Measures `Host`s with thousands of tenants. Needs Linux and git.
//!
//! ```text
//! cargo bench -p benches --bench cluster [-- FEW MANY | CONFIGURATION]
//! ```
//!
//! The first table compares three hosts with 1,000 and with 10,000 tenants. The second has the
//! configurations of `cluster/configurations.rs`, some of which run the command that `CONSILIENCE`
//! names, or else the release build.
//!
//! Each host is a process of its own, and they connect over the loopback interface. A tenant has
//! five beliefs without embeddings, except in `memory`.
//!
//! Times are CPU times of one host, unless they are called elapsed.
//! Traffic is the bytes that a host receives, without TCP headers.
#![allow(clippy::cast_precision_loss)]

#[path = "cluster/configurations.rs"]
mod configurations;
#[path = "cluster/host.rs"]
mod host;
#[path = "cluster/node.rs"]
mod node;

use std::error::Error;
use std::time::Duration;
use std::{env, thread};

use benches::seconds;

use self::node::Cluster;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;
/// The rows of a table.
type Figures = Vec<(&'static str, f64)>;

const HEALTH_CHECKS: usize = 1000;
const SUMMARIES: usize = 100;
const SIGN_UPS: usize = 10;
const IDLE_TIME: Duration = Duration::from_secs(20);
/// The time in which the hosts finish their background work.
const SETTLE: Duration = Duration::from_secs(8);

fn measure(tenants: usize) -> Result<Figures> {
    let cluster = Cluster::new(3)?;
    let mut first = cluster.start(0, None)?;
    let mut second = cluster.start(1, None)?;
    let mut third = cluster.start(2, None)?;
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
    figures.push((
        "`metrics_summary`, ms",
        first.time("summary")? / SUMMARIES as f64,
    ));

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
    let mut third = cluster.start(2, None)?;
    third.ask("wait")?;
    thread::sleep(SETTLE);
    let bytes = second.ask("received")? - start;
    figures.push(("traffic when a neighbor restarts, MB", bytes / 1e6));

    figures.push(("a backup, s", first.time("backup")? / 1000.0));
    let mut erasure = Ok(0.0);
    let elapsed = seconds(|| erasure = first.time("erase 0 1 1"));
    figures.push(("erasing one tenant, s", erasure? / 1000.0));
    figures.push(("the same until all hosts confirm, elapsed s", elapsed));
    Ok(figures)
}

fn compare(few: usize, many: usize) -> Result {
    println!("| tenants | {few} | {many} | ratio |");
    println!("|---|---:|---:|---:|");
    for ((label, few), (_, many)) in measure(few)?.into_iter().zip(measure(many)?) {
        println!("| {label} | {few:.3} | {many:.3} | {:.2} |", many / few);
    }
    Ok(())
}

/// Measures the configurations whose names start with `prefix`.
fn measure_configurations(prefix: &str) -> Result {
    println!("\n| configuration | consilience |");
    println!("|---|---:|");
    for (name, measure) in configurations::ALL {
        if name.starts_with(prefix) {
            for (label, figure) in measure()? {
                println!("| {label} | {figure:.3} |");
            }
        }
    }
    Ok(())
}

fn main() -> Result {
    let mut arguments: Vec<_> = env::args().skip(1).collect();
    arguments.retain(|word| word != "--bench");
    match &arguments[..] {
        [command, id, folder] if command == "serve" => host::serve(folder.as_ref(), id),
        [few, many] => compare(few.parse()?, many.parse()?),
        [configuration] => measure_configurations(configuration),
        _ => compare(1_000, 10_000).and_then(|()| measure_configurations("")),
    }
}
