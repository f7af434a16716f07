//! Timers, test data and nodes that the Rust benchmarks share.

use std::fs;
use std::path::Path;
use std::time::Instant;

use consilience::{Config, Error, Store};
use fastrand::Rng;

/// Returns how long `work` takes.
pub fn seconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

/// Returns the CPU time of this process in milliseconds, in steps of 10. Needs Linux.
pub fn cpu_time() -> f64 {
    cpu_time_of(std::process::id())
}

/// Like [`cpu_time`], for the process with this id.
pub fn cpu_time_of(process: u32) -> f64 {
    const TICK: f64 = 10.0;
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).expect("this runs on Linux");
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let fields: Vec<&str> = after_name.split(' ').collect();
    let ticks = |at: usize| fields[at].parse::<f64>().expect("a number");
    TICK * (ticks(12) + ticks(13))
}

/// Returns the median of at least one value.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Calls `work` with each number below `count`, and returns its median duration.
pub fn median_seconds(count: usize, mut work: impl FnMut(usize)) -> f64 {
    median((0..count).map(|number| seconds(|| work(number))).collect())
}

/// Generates a vector whose values are uniform between -1 and 1.
pub fn random_vector(random: &mut Rng, dimensions: usize) -> Vec<f32> {
    (0..dimensions).map(|_| 2.0 * random.f32() - 1.0).collect()
}

/// Generates a vector within `noise` of a random topic in each dimension, since real embeddings
/// are clustered.
pub fn clustered_vector(random: &mut Rng, topics: &[Vec<f32>], noise: f32) -> Vec<f32> {
    let topic = &topics[random.usize(..topics.len())];
    let pairs = topic.iter().zip(random_vector(random, topic.len()));
    pairs
        .map(|(value, offset)| value + noise * offset)
        .collect()
}

/// Returns the total size of the files under a directory, in bytes.
pub fn directory_size(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(data) if data.is_dir() => directory_size(&entry.path()),
            Ok(data) => data.len(),
            Err(_) => 0,
        })
        .sum()
}

/// Starts the store's node on a free port of the loopback interface.
pub fn listen(store: &Store) -> Result<(), Error> {
    store.cluster().connect(Config {
        listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
        ..Config::default()
    })?;
    Ok(())
}
