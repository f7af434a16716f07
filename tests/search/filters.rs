//! A filtered query returns what filtering the results of an unfiltered one would.

use std::time::{Duration, UNIX_EPOCH};

use consilience::{Filter, Observation, Pattern, QueryBuilder, Space, Store};
use consilience_sim::Random;
use serde_json::{Value, json};

use crate::support::{cosine, seeds};

/// Two of these have the same key in the index.
const CONFIDENCES: [f64; 5] = [0.0, 0.3, 0.5, 0.501, 1.0];

/// Includes values that differ, but have the same key in the index.
fn scalar(random: &mut Random) -> Value {
    match random.below(5) {
        0 => json!((1 << 53) + random.between(0, 3) - 1),
        1 => json!(random.pick(&[-2.5, -1.0, -0.0, 0.0, 0.5, 1.0])),
        2 => json!("x".repeat(random.pick(&[0, 47, 48])) + random.pick(&["", "a", "é"])),
        _ => json!(random.below(4)),
    }
}

fn value(random: &mut Random, depth: usize) -> Value {
    match random.below(7) {
        0 if depth > 0 => (0..random.below(3))
            .map(|_| value(random, depth - 1))
            .collect(),
        1 | 2 if depth > 0 => object(random, depth - 1),
        3 => json!(random.pick(&[None, Some(true)])),
        _ => scalar(random),
    }
}

fn object(random: &mut Random, depth: usize) -> Value {
    (0..random.below(4))
        .map(|_| (random.pick(&["a", "b", "a.b"]), value(random, depth)))
        .collect()
}

fn filter(random: &mut Random, depth: usize) -> Value {
    let field = random.pick(&["a", "b", "a.b", "$.a", "$.a.b", "$.b.a.a"]);
    let comparison = random.pick(&["$gt", "$gte", "$lt", "$lte"]);
    match random.below(10) {
        0 if depth > 0 => json!({ "$not": filter(random, depth - 1) }),
        1 | 2 if depth > 0 => {
            let filters = [filter(random, depth - 1), filter(random, depth - 1)];
            json!({ random.pick(&["$and", "$or"]): filters })
        }
        3 => json!({ field: { "$exists": random.percent(50) } }),
        4 => json!({ field: { random.pick(&["$eq", "$ne"]): scalar(random) } }),
        5 => json!({ field: { random.pick(&["$in", "$nin"]): [scalar(random), null] } }),
        6 => {
            let year = random.pick(&[1969, 1970, 1970]);
            let time = format!("{year}-01-01T00:00:00.{:04}Z", 5 * random.below(12));
            json!({ "$observed": { comparison: time } })
        }
        7 => json!({ "$confidence": { comparison: random.pick(&CONFIDENCES) } }),
        _ => json!({ field: { comparison: scalar(random) } }),
    }
}

/// Writes patterns with few distinct texts and vectors, so that most results tie.
fn write(space: &Space, random: &mut Random, count: usize) {
    let observations = (0..count).map(|_| {
        Observation::new(format!("p{}", random.below(500)))
            .text(random.pick(&["tea", "green tea", "coffee"]))
            .vector(&[1.0, random.pick(&[-1.0, 0.0, 0.5])])
            .metadata(object(random, 3))
            .confidence(random.pick(&CONFIDENCES))
            .at(UNIX_EPOCH + Duration::from_millis(random.between(1, 5)))
    });
    space.observe_all(observations).unwrap();
}

fn patterns(query: &QueryBuilder) -> Vec<Pattern> {
    query
        .run()
        .unwrap()
        .into_iter()
        .map(|hit| hit.pattern)
        .collect()
}

#[test]
#[ignore = "slow"]
fn filtered_queries_equal_a_brute_force_search() {
    seeds(1, 1).for_each(check_random_filters);
}

fn check_random_filters(seed: u64) {
    let mut random = Random::new(seed);
    let directory = tempfile::tempdir().unwrap();
    // The later rounds have part of the index in its file, and stale documents.
    for (count, vector) in [(600, [1.0, 0.4]), (50, [0.0, 0.0]), (50, [0.1, -1.0])] {
        let space = Store::open(directory.path()).unwrap().space("s").unwrap();
        write(&space, &mut random, count);

        let all = patterns(&space.query());
        let similarity = |pattern: &Pattern| match vector {
            [0.0, 0.0] => 0.0,
            _ => cosine(pattern.embedding.as_ref().unwrap(), &vector),
        };
        let mut nearest = all.clone();
        nearest.sort_by(|a, b| similarity(b).total_cmp(&similarity(a)));
        let by_words = space.query().text("tea");
        let rankings = [
            (all, space.query()),
            (nearest, space.query().vector(&vector)),
            (patterns(&by_words), by_words),
        ];

        for _ in 0..60 {
            let json = filter(&mut random, 3).to_string();
            let filter: Filter = json.parse().unwrap();
            assert_eq!(json!(filter).to_string().parse(), Ok(filter.clone()));
            let limit = random.pick(&[3, 20, 1000]);
            for (ranking, query) in &rankings {
                let expected = ranking.iter().filter(|pattern| filter.matches(pattern));
                let expected: Vec<_> = expected
                    .take(limit)
                    .map(|pattern| pattern.id.clone())
                    .collect();
                let found = query.clone().filter(filter.clone()).limit(limit).ids();
                assert_eq!(found.unwrap(), expected, "{json}, CONSILIENCE_SEED={seed}");
            }
        }
    }
}
