//! Runs the same workload on consilience, iroh-docs and Automerge, and prints a comparison table.
//!
//! `cargo run --release --manifest-path benches/peers/Cargo.toml -- [WORKLOAD] [--runs N]`
//!
//! The workloads `large-set`, `cluster`, `tenants` and `slow-link` have modules of their own.
//!
//! The default is five runs. As root on Linux, the nodes run in their own network namespace with an
//! MTU of 1,500 bytes. All systems are linked into this program, and use the system's allocator.

mod automerge_node;
mod cluster;
mod consilience_node;
mod iroh_node;
mod large_set;
mod measure;
mod node;
mod pattern;
mod slow_link;
mod tenants;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use measure::PATTERNS;
use node::{BATCH, NODE, SYSTEMS};

/// The first argument of the measuring process once it runs in its own network namespace.
const ISOLATED: &str = "--isolated";
/// Sets up loopback without segmentation offload, so that the headers of all packets are counted.
const NETWORK: &str = "ip link set lo mtu 1500 gso_max_segs 1 up && exec \"$@\"";

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [NODE, system, folder] => node::serve(system, Path::new(folder)),
        ["large-set", ref rest @ ..] => large_set::compare(runs(rest)?),
        [ISOLATED, "slow-link", ref rest @ ..] => slow_link::compare(runs(rest)?),
        ["slow-link", ..] if !is_root()? => bail!("slow-link needs root, for a network namespace"),
        [ISOLATED, ref rest @ ..] => compare_networks(rest),
        ref rest => {
            if !is_root()? {
                eprintln!("not running as root: unrelated loopback traffic is counted too");
                return compare_networks(rest);
            }
            let program = std::env::current_exe()?;
            let mut command = Command::new("unshare");
            command
                .args(["--net", "sh", "-c", NETWORK, "sh"])
                .arg(program)
                .arg(ISOLATED);
            // Returns only if it fails.
            Err(command.args(rest).exec()).context("cannot run unshare")
        }
    }
}

fn compare_networks(arguments: &[&str]) -> Result<()> {
    match arguments {
        ["cluster", rest @ ..] => cluster::compare(runs(rest)?),
        ["tenants", rest @ ..] => tenants::compare(runs(rest)?),
        _ => compare(runs(arguments)?),
    }
}

fn runs(arguments: &[&str]) -> Result<usize> {
    let runs = match arguments {
        [] => 5,
        ["--runs", runs] => runs.parse().context("--runs must be a number")?,
        _ => bail!("usage: peers [large-set | cluster | tenants | slow-link] [--runs N]"),
    };
    ensure!(runs > 0, "--runs must be at least 1");
    Ok(runs)
}

fn is_root() -> Result<bool> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let user = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    Ok(user.and_then(|ids| ids.split_whitespace().nth(1)) == Some("0"))
}

fn compare(runs: usize) -> Result<()> {
    let systems = measure::repeat(&SYSTEMS, runs, measure::run)?;
    let mut speedups = [Vec::new(), Vec::new()];
    for ((ours, iroh), automerge) in systems[0].iter().zip(&systems[1]).zip(&systems[2]) {
        speedups[0].push(measure::speedups(ours, &[iroh]));
        speedups[1].push(measure::speedups(ours, &[iroh, automerge]));
    }
    println!("{PATTERNS} patterns, written in batches of {BATCH}; {runs} runs\n");
    measure::print_table(&SYSTEMS, &systems);
    println!("\nHow many times as fast consilience is, within each run\n");
    measure::print_table(&["as iroh-docs", "as the fastest peer"], &speedups);
    Ok(())
}
