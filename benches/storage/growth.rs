//! Measures how a store scales up to a million patterns with 384 dimensions. Run it with `cargo
//! bench -p benches --bench growth`. It needs 6 GB of disk space.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use benches::{directory_size, listen, median_seconds, random_vector};
use consilience::{Observation, Space, Store};
use fastrand::Rng;

const DIMENSIONS: usize = 384;
const BATCH: usize = 250;
/// The number of samples for each latency measurement.
const SAMPLES: usize = 300;
/// The number of reads before memory use is measured again.
const READS: usize = 100_000;
/// The environment variable that tells the child process which store to open.
const FOLDER: &str = "CONSILIENCE_GROWTH";

fn observation(random: &mut Rng, number: usize) -> Observation {
    let vector = random_vector(random, DIMENSIONS);
    let episodes = [
        format!("episode-{number}"),
        format!("episode-{}", number / 10),
    ];
    Observation::new(format!("pattern-{number}"))
        .episodes(episodes)
        .embedding("label", &vector)
}

/// Returns the resident set size of this process, in MB.
fn memory() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or(0) / 1000
}

fn open(folder: &Path) -> (Store, Space) {
    let store = Store::open(folder).expect("a writable folder");
    let space = store.space("s").expect("an open store");
    (store, space)
}

/// Returns the duration of an empty store's initial sync from `store` over loopback, in seconds.
fn first_sync(store: &Store) -> f64 {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (empty, _) = open(&folder.path().join("store"));
    for store in [store, &empty] {
        listen(store).expect("a free port");
    }
    let start = Instant::now();
    empty
        .cluster()
        .join(&store.cluster().invite(&[]).expect("a ticket"))
        .expect("a connection");
    empty
        .cluster()
        .wait(Duration::from_secs(3600))
        .expect("a connected peer");
    start.elapsed().as_secs_f64()
}

/// Opens a store in a child process and returns its output.
fn open_in_new_process(folder: &Path) -> String {
    let program = std::env::current_exe().expect("the path of this program");
    let output = Command::new(program)
        .env(FOLDER, folder)
        .output()
        .expect("another process");
    String::from_utf8(output.stdout).expect("a line of text")
}

/// Prints the time until a new process can read, the time until it can write and sync, and its
/// memory use.
fn print_opening(folder: &Path) {
    let start = Instant::now();
    let (_store, space) = open(folder);
    space.get("pattern-7").expect("a pattern");
    let first = start.elapsed().as_secs_f64() * 1e3;
    space.replication().root().expect("a tree");
    let all = start.elapsed().as_secs_f64();
    let opened = memory();

    let mut random = Rng::with_seed(2);
    let count = space.len().expect("an open store");
    for _ in 0..READS {
        space
            .get(format!("pattern-{}", random.usize(..count)))
            .expect("a pattern");
    }
    print!("{first:.0} ms | {all:.2} s | {opened} MB | {} MB", memory());
}

fn main() {
    if let Some(folder) = std::env::var_os(FOLDER) {
        return print_opening(Path::new(&folder));
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut random = Rng::with_seed(1);
    let (mut store, mut space) = open(folder.path());
    println!(
        "| patterns | written per second | one durable write | `get` | first `get` after opening \
         | full open | memory | after many reads | disk, per byte of embedding | initial sync |"
    );
    println!("|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|");

    let mut count = 0;
    for target in [10_000, 100_000, 1_000_000] {
        let mut busy = 0.0;
        let before = count;
        while count < target {
            let batch: Vec<_> = (count..count + BATCH)
                .map(|n| observation(&mut random, n))
                .collect();
            let start = Instant::now();
            space.observe_all(batch).expect("a write");
            busy += start.elapsed().as_secs_f64();
            count += BATCH;
        }
        let written = f64::from(u32::try_from(count - before).unwrap_or(0)) / busy;

        let write = 1e6
            * median_seconds(SAMPLES, |number| {
                space
                    .cite(
                        format!("pattern-{}", number * 31),
                        [format!("new-{target}")],
                    )
                    .expect("a write");
            });
        let get = 1e6
            * median_seconds(SAMPLES, |_| {
                let id = format!("pattern-{}", random.usize(..count));
                assert!(space.get(id).expect("a pattern").is_some());
            });

        drop((store, space));
        let opening = open_in_new_process(folder.path());
        (store, space) = open(folder.path());

        let payload = (count * DIMENSIONS * 4) as u64;
        let disk = directory_size(folder.path()) * 100 / payload;
        println!(
            "| {count} | {written:.0} | {write:.0} µs | {get:.1} µs | {opening} | {}.{:02} | {:.1} s |",
            disk / 100,
            disk % 100,
            first_sync(&store)
        );

        // Reopen the store to disconnect it.
        drop((store, space));
        (store, space) = open(folder.path());
    }
}
