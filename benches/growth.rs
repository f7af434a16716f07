//! Measures how a store scales up to a million patterns with 384 dimensions. Run it with `cargo
//! bench -p benches --bench growth`. It needs 6 GB of disk space.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use consilience::sim::Random;
use consilience::{Config, Observation, Space, Store};

const DIMENSIONS: usize = 384;
const BATCH: usize = 250;
/// The number of samples for each latency measurement.
const SAMPLES: usize = 300;
/// The number of reads before memory use is measured again.
const READS: usize = 100_000;
/// The environment variable that tells the child process which store to open.
const FOLDER: &str = "CONSILIENCE_GROWTH";

fn observation(random: &mut Random, number: usize) -> Observation {
    let value = |number: u64| f32::from(u16::try_from(number >> 48).unwrap_or(0)) / 32_768.0 - 1.0;
    let vector: Vec<f32> = (0..DIMENSIONS).map(|_| value(random.number())).collect();
    let episodes = [
        format!("episode-{number}"),
        format!("episode-{}", number / 10),
    ];
    Observation::new(format!("pattern-{number}"))
        .episodes(episodes)
        .embedding("label", &vector)
}

/// Returns the median duration of `run`, in microseconds.
fn median(mut run: impl FnMut(usize)) -> f64 {
    let time = |number| {
        let start = Instant::now();
        run(number);
        start.elapsed().as_secs_f64() * 1e6
    };
    let mut times: Vec<f64> = (0..SAMPLES).map(time).collect();
    times.sort_by(f64::total_cmp);
    times[SAMPLES / 2]
}

/// Returns the total size of the files under a directory, in bytes.
fn size(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let size = |path: &Path| {
        if path.is_dir() {
            size(path)
        } else {
            path.metadata().map_or(0, |metadata| metadata.len())
        }
    };
    entries.map(|entry| size(&entry.path())).sum()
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
        let listen = vec!["/ip4/127.0.0.1/tcp/0".into()];
        store
            .cluster()
            .connect(Config {
                listen,
                ..Config::default()
            })
            .expect("a free port");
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

    let mut random = Random::new(2);
    let count = space.len().expect("an open store");
    for _ in 0..READS {
        space
            .get(format!("pattern-{}", random.below(count)))
            .expect("a pattern");
    }
    print!("{first:.0} ms | {all:.2} s | {opened} MB | {} MB", memory());
}

fn main() {
    if let Some(folder) = std::env::var_os(FOLDER) {
        return print_opening(Path::new(&folder));
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut random = Random::new(1);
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

        let write = median(|number| {
            space
                .cite(
                    format!("pattern-{}", number * 31),
                    [format!("new-{target}")],
                )
                .expect("a write");
        });
        let get = median(|_| {
            let id = format!("pattern-{}", random.below(count));
            assert!(space.get(id).expect("a pattern").is_some());
        });

        drop((store, space));
        let opening = open_in_new_process(folder.path());
        (store, space) = open(folder.path());

        let payload = (count * DIMENSIONS * 4) as u64;
        let disk = size(folder.path()) * 100 / payload;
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
