//! Measures the time to compute beliefs after opening a store, and to update them after a change.
//! Run it with `cargo bench -p benches --bench beliefs`.

use std::time::{Duration, Instant};

use benches::{clustered_vector, median, random_vector};
use consilience::{Observation, Space, Store};
use fastrand::Rng;

const DIMENSIONS: usize = 768;
/// The mean number of patterns per topic. Each topic forms one belief.
const PATTERNS_PER_TOPIC: usize = 20;
const CHANGES: usize = 41;

/// Generates a pattern on a random topic. Patterns on the same topic have a cosine similarity of
/// about 0.92.
fn pattern(id: &str, topics: &[Vec<f32>], random: &mut Rng) -> Observation {
    let values = clustered_vector(random, topics, 0.3);
    Observation::new(id).episodes([id]).embedding(id, &values)
}

/// Makes a change, and returns the milliseconds until the beliefs reflect it.
fn time_update(space: &Space, change: impl FnOnce(&Space)) -> f64 {
    change(space);
    let start = Instant::now();
    space.current_beliefs().expect("an open store");
    start.elapsed().as_secs_f64() * 1e3
}

fn main() {
    println!("| patterns | beliefs | after opening | a new pattern | more evidence | a removal |");
    println!("|---:|---:|---:|---:|---:|---:|");
    for count in [10_000, 100_000] {
        let folder = tempfile::tempdir().expect("a writable disk");
        let mut random = Rng::with_seed(1);
        let topics: Vec<Vec<f32>> = (0..count / PATTERNS_PER_TOPIC)
            .map(|_| random_vector(&mut random, DIMENSIONS))
            .collect();
        let open = || Store::open(folder.path()).and_then(|store| store.space("s"));
        let space = open().expect("a writable disk");
        let ids: Vec<String> = (0..count).map(|number| number.to_string()).collect();
        for ids in ids.chunks(1_000) {
            let observations = ids.iter().map(|id| pattern(id, &topics, &mut random));
            space.observe_all(observations).expect("a writable disk");
        }
        drop(space);

        // Wait as long as a previous process would have taken to exit.
        std::thread::sleep(Duration::from_secs(1));
        let start = Instant::now();
        let space = open().expect("a writable disk");
        let beliefs = space.current_beliefs().expect("an open store").len();
        let opening = start.elapsed().as_secs_f64();

        let mut times = [const { Vec::new() }; 3];
        for number in 0..CHANGES {
            let id = &ids[number * 7];
            let new = pattern(&format!("new {number}"), &topics, &mut random);
            times[0].push(time_update(&space, |space| {
                space.observe(new).expect("a writable disk");
            }));
            times[1].push(time_update(&space, |space| {
                space.cite(id, ["x"]).expect("a writable disk");
            }));
            times[2].push(time_update(&space, |space| {
                space.remove(id).expect("a writable disk");
            }));
        }

        let [new, evidence, removal] = times.map(median);
        println!(
            "| {count} | {beliefs} | {opening:.1} s | {new:.1} ms | {evidence:.1} ms | {removal:.1} ms |"
        );
    }
}
