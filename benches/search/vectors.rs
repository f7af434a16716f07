//! Compares vector search with a brute-force scan and an HNSW index in Rust, and measures the
//! memory of the index and a lookup by episode.
//!
//! Run it with `cargo bench -p benches --bench vectors`. `vectors.py` measures other indexes.

use std::time::Instant;

use benches::{clustered_vector, median_seconds, random_vector};
use consilience::{Observation, Space, Store};
use fastrand::Rng;
use instant_distance::{Builder, HnswMap, Point, Search};
use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

const DIMENSIONS: usize = 384;
const QUERIES: usize = 200;
const RESULTS: usize = 10;

/// A unit vector.
#[derive(Clone)]
struct Vector(Vec<f32>);

impl Point for Vector {
    fn distance(&self, other: &Self) -> f32 {
        1.0 - dot(&self.0, &other.0)
    }
}

/// Computes a dot product with eight accumulators, so that the compiler can vectorize it.
fn dot(a: &[f32], b: &[f32]) -> f32 {
    let mut sums = [0.0; 8];
    for (a, b) in a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0) {
        for ((sum, a), b) in sums.iter_mut().zip(a).zip(b) {
            *sum += a * b;
        }
    }
    sums.iter().sum()
}

fn vector(topics: &[Vec<f32>], numbers: &mut Rng) -> Vector {
    let values = clustered_vector(numbers, topics, 1.0);
    let length = dot(&values, &values).sqrt();
    Vector(values.into_iter().map(|value| value / length).collect())
}

fn store(vectors: &[Vector]) -> Space {
    let space = Store::in_memory()
        .and_then(|store| store.space("s"))
        .expect("enough memory");
    for (part, vectors) in vectors.chunks(1_000).enumerate() {
        let observations = vectors.iter().enumerate().map(|(at, vector)| {
            let number = part * 1_000 + at;
            let episodes = [number, number / 7, number / 13].map(|n| format!("episode-{n}"));
            let observation = Observation::new(format!("{number}")).episodes(episodes);
            observation.embedding("x", &vector.0)
        });
        space.observe_all(observations).expect("enough memory");
    }
    space
}

fn kilobytes() -> f64 {
    f64::from(MEMORY.current_usage_as_kb())
}

fn main() {
    println!("| patterns | search | index build | median | recall | memory per pattern |");
    println!("|---:|---|---:|---:|---:|---:|");
    for count in [10_000_u32, 100_000] {
        let mut numbers = Rng::with_seed(1);
        let topics: Vec<Vec<f32>> = (0..count / 50)
            .map(|_| random_vector(&mut numbers, DIMENSIONS))
            .collect();
        let vectors: Vec<Vector> = (0..count).map(|_| vector(&topics, &mut numbers)).collect();
        let queries: Vec<Vector> = (0..QUERIES)
            .map(|_| vector(&topics, &mut numbers))
            .collect();
        let space = store(&vectors);
        let row = |search: &str, build: f64, query: f64, hits: usize, memory: f64| {
            let query = query * 1e3;
            let recall = hits * 100 / (QUERIES * RESULTS);
            let per_pattern = memory / f64::from(count);
            println!(
                "| {count} | {search} | {build:.2} s | {query:.3} ms | {recall} % | {per_pattern:.2} KB |"
            );
        };

        let start = Instant::now();
        let before = kilobytes();
        space
            .query()
            .vector(&queries[0].0)
            .limit(RESULTS)
            .run()
            .expect("an open store");
        let first = start.elapsed().as_secs_f64();
        let memory = kilobytes() - before;

        let mut exact = vec![Vec::new(); QUERIES];
        let next = median_seconds(QUERIES, |n| {
            let found = space
                .query()
                .vector(&queries[n].0)
                .limit(RESULTS)
                .run()
                .expect("an open store");
            exact[n] = found
                .into_iter()
                .map(|hit| hit.pattern.id.to_string())
                .collect();
        });
        row("`similar`", first, next, QUERIES * RESULTS, memory);
        let citing = median_seconds(QUERIES, |n| {
            let query = space.query().citing(format!("episode-{n}"));
            query.ids().expect("an open store");
        });
        row("`citing`", first, citing, QUERIES * RESULTS, memory);

        let mut found = 0;
        let scan = median_seconds(QUERIES, |n| {
            let similarity = |(at, vector): (usize, &Vector)| (dot(&vector.0, &queries[n].0), at);
            let mut scores: Vec<_> = vectors.iter().enumerate().map(similarity).collect();
            scores.select_nth_unstable_by(RESULTS, |a, b| b.0.total_cmp(&a.0));
            let best = scores[..RESULTS].iter().map(|(_, at)| at.to_string());
            found += best.filter(|id| exact[n].contains(id)).count();
        });
        // 4 bytes for each dimension.
        let vectors_size = f64::from(count) * 384.0 * 4.0 / 1024.0;
        row("brute-force scan", 0.0, scan, found, vectors_size);

        drop(space);

        // Building the HNSW index takes many minutes for larger counts.
        if count > 10_000 {
            continue;
        }
        let start = Instant::now();
        let before = kilobytes();
        let mut found = 0;
        let ids = (0..count).map(|number| number.to_string()).collect();
        let map: HnswMap<Vector, String> = Builder::default().build(vectors, ids);
        let first = start.elapsed().as_secs_f64();
        let memory = kilobytes() - before;

        let mut search = Search::default();
        let next = median_seconds(QUERIES, |n| {
            let best = map.search(&queries[n], &mut search).take(RESULTS);
            found += best.filter(|item| exact[n].contains(item.value)).count();
        });
        row(
            "instant-distance (HNSW)",
            first,
            next,
            found,
            memory + vectors_size,
        );
    }
}
