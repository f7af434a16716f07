//! Measures full-text search on synthetic text with skewed word frequencies. Run it with `cargo
//! bench -p benches --bench words`.

use std::time::Instant;

use consilience::sim::Random;
use consilience::{Observation, Store};

const WORDS: usize = 30_000;
/// The number of words in each text.
const LENGTH: usize = 25;
const QUERIES: usize = 200;
const RESULTS: usize = 10;

/// Draws a word from a vocabulary in which a few words are very frequent, as in natural language.
fn word(random: &mut Random) -> String {
    let rank = WORDS / (1 + random.below(WORDS));
    let rank = rank + random.below(rank);
    let letters = [
        "ka", "lo", "mi", "ter", "sun", "vei", "ar", "do", "pe", "ling",
    ];
    let syllable = |at: u32| letters[rank / 10_usize.pow(at) % 10];
    (0..3 + u32::from(rank > 1_000)).map(syllable).collect()
}

fn text(random: &mut Random, length: usize) -> String {
    (0..length)
        .map(|_| word(random))
        .collect::<Vec<_>>()
        .join(" ")
}

fn main() {
    println!("| patterns | index build | median | slowest of {QUERIES} |");
    println!("|---:|---:|---:|---:|");
    for count in [10_000_usize, 100_000] {
        let space = Store::in_memory()
            .and_then(|store| store.space("s"))
            .expect("enough memory");
        let mut random = Random::new(1);
        for part in 0..count / 1_000 {
            let notes = (0..1_000).map(|at| {
                Observation::new(format!("note-{part}-{at}")).text(text(&mut random, LENGTH))
            });
            space.observe_all(notes).expect("enough memory");
        }

        let search = |words: &str| {
            let start = Instant::now();
            let results = space
                .query()
                .text(words)
                .limit(RESULTS)
                .run()
                .expect("an open store");
            assert!(results.len() <= RESULTS);
            start.elapsed().as_secs_f64() * 1e3
        };
        let first = search("ka");
        let mut times: Vec<f64> = (0..QUERIES)
            .map(|_| search(&text(&mut random, 3)))
            .collect();
        times.sort_by(f64::total_cmp);
        let median = times[QUERIES / 2];
        let longest = times[QUERIES - 1];
        println!(
            "| {count} | {:.1} s | {median:.1} ms | {longest:.1} ms |",
            first / 1e3
        );
    }
}
