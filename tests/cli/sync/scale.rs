//! Scaling test with many `serve` processes on one machine.

use std::fs;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use consilience::Store;

use crate::{Served, json, ok, until};

/// Time allowed for the nodes to find their neighbors and learn about each other.
const SETTLE_TIME: Duration = Duration::from_mins(2);
const MEASUREMENT_TIME: Duration = Duration::from_mins(1);
const FILES_MAX: usize = 60;

/// The resource usage of one idle process.
#[derive(Debug)]
struct IdleUsage {
    /// Bytes sent and received per second.
    bytes: f64,
    /// CPU usage, in percent of one core.
    processor: f64,
    files: usize,
}

/// The CPU time used by the processes, in ticks of 10 ms.
fn cpu_ticks(served: &[Served]) -> u64 {
    let work = |served: &Served| {
        let stat = fs::read_to_string(format!("/proc/{}/stat", served.process.id())).unwrap();
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap()
            .split_whitespace()
            .collect();
        fields[11..13]
            .iter()
            .map(|ticks| ticks.parse::<u64>().unwrap())
            .sum::<u64>()
    };
    served.iter().map(work).sum()
}

/// The total number of bytes sent and received by these nodes.
fn traffic(stores: &[Store]) -> u64 {
    let peers = stores
        .iter()
        .flat_map(|store| store.cluster().peers().unwrap());
    peers
        .map(|peer| peer.traffic.sent + peer.traffic.received)
        .sum()
}

fn measure(nodes: u32) -> IdleUsage {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("cluster.key");
    let mut served = Vec::<Served>::new();
    let key = key.to_str().unwrap();
    let store = |number: u32| folder.path().join(number.to_string());
    for number in 0..nodes {
        let mut args = vec!["--cluster-key", key];
        if let Some(first) = served.first() {
            args.extend(["--peer", first.address()]);
        }
        served.push(Served::start(&store(number), &args));
    }
    let stores: Vec<Store> = (0..nodes)
        .map(|n| Store::options().attached().open(store(n)).unwrap())
        .collect();
    sleep(SETTLE_TIME);
    let start = Instant::now();
    let bytes = traffic(&stores);
    let before = cpu_ticks(&served);
    sleep(MEASUREMENT_TIME);
    let seconds = start.elapsed().as_secs_f64() * f64::from(nodes);
    let after = cpu_ticks(&served);
    let bytes = f64::from(u32::try_from(traffic(&stores) - bytes).unwrap()) / seconds;
    let processor = f64::from(u32::try_from(after - before).unwrap()) / seconds;
    let files = |served: &Served| {
        fs::read_dir(format!("/proc/{}/fd", served.process.id()))
            .unwrap()
            .count()
    };
    let idle = IdleUsage {
        bytes,
        processor,
        files: served.iter().map(files).max().unwrap(),
    };
    println!("{nodes} processes: {idle:.2?}");

    let start = Instant::now();
    ok(&store(nodes / 2), &["cite", "news", "episode"]);
    let has = |store: &Store| {
        store
            .existing_space("default")
            .is_ok_and(|space| space.get("news").unwrap().is_some())
    };
    scope(|scope| {
        for part in stores.chunks(stores.len().div_ceil(4)) {
            scope.spawn(|| {
                part.iter()
                    .for_each(|store| until("the write arrives", || has(store)));
            });
        }
    });
    let arrived = start.elapsed();
    println!("one write reaches all nodes in {arrived:.2?}");
    assert!(arrived < Duration::from_secs(5));
    let start = Instant::now();
    ok(&store(0), &["wait"]);
    println!("`wait` takes {:.2?}", start.elapsed());
    let peers = json(&format!(
        "[{}]",
        ok(&store(0), &["peers", "--json"])
            .trim()
            .replace('\n', ",")
    ));
    assert_eq!(
        peers.as_array().unwrap().len(),
        nodes as usize - 1,
        "all other nodes are known"
    );
    idle
}

/// Takes more than 10 minutes, and needs an otherwise idle machine.
#[test]
#[ignore = "needs an idle machine"]
fn a_node_among_150_costs_no_more_than_one_among_10() {
    let all = [10, 40, 150].map(measure);
    for (what, values) in [
        ("bytes", all.each_ref().map(|idle| idle.bytes)),
        ("processor", all.each_ref().map(|idle| idle.processor)),
    ] {
        let ratio = values.iter().copied().fold(0.0, f64::max)
            / values.iter().copied().fold(f64::MAX, f64::min);
        println!("{what}: {ratio:.2} times");
        assert!(ratio <= 1.5, "{what}: {values:?}");
    }
    assert!(all.iter().all(|idle| idle.files <= FILES_MAX));
}
