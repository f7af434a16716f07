//! Checks beliefs and conflicts against reference implementations of their definitions.

use std::collections::{BTreeMap, BTreeSet};

use consilience::{Observation, Pattern, Space, Store};
use consilience_sim::Random;

use crate::support::{cosine, pull, two_nodes};

/// An upper bound on the rounding error of a cosine similarity.
const ROUNDING: f64 = 0.001;

/// Returns two spaces that learned from the same texts and then synced.
fn nodes() -> [Space; 2] {
    let nodes = two_nodes();
    pull(&nodes[0], &nodes[1]);
    pull(&nodes[1], &nodes[0]);
    nodes
}

#[test]
#[ignore = "slow"]
fn all_replicas_have_the_same_beliefs() {
    let [a, b] = nodes();
    assert_eq!(
        a.inspect().groups(0.9).unwrap(),
        b.inspect().groups(0.9).unwrap()
    );
    assert_eq!(
        a.inspect().conflicts().unwrap(),
        b.inspect().conflicts().unwrap()
    );
}

#[test]
#[ignore = "slow"]
fn each_pattern_is_in_the_most_similar_belief() {
    let [space, _] = nodes();
    let patterns = space.iter().map(|pattern| pattern.unwrap());
    let mut patterns: BTreeMap<String, Pattern> = patterns
        .map(|pattern| (pattern.id.to_string(), pattern))
        .collect();
    let beliefs = space.inspect().groups(0.9).unwrap();
    let embedding = |pattern: &Pattern| pattern.embedding.clone().unwrap();
    let is_before = |a: &Pattern, b: &Pattern| {
        (b.episodes.len(), a.id.as_str()) < (a.episodes.len(), b.id.as_str())
    };
    let leaders: Vec<Pattern> = beliefs
        .iter()
        .map(|belief| patterns[belief.members[0].as_str()].clone())
        .collect();

    let mut merged = 0;
    for (belief, leader) in beliefs.iter().zip(&leaders) {
        assert_eq!(
            (&belief.pattern.id, &belief.pattern.label),
            (&leader.id, &leader.label)
        );
        let mut episodes = BTreeSet::new();
        for member in &belief.members {
            let member = patterns
                .remove(member.as_str())
                .expect("a pattern must be in exactly one belief");
            let similarity = |leader| cosine(&embedding(&member), &embedding(leader));
            let others = leaders.iter().filter(|other| is_before(other, &member));
            let highest = others.map(similarity).fold(0.0, f64::max);
            if member.id == leader.id {
                assert!(
                    highest < 0.9 + ROUNDING,
                    "{} is similar to another belief",
                    member.id
                );
            } else {
                assert!(
                    similarity(leader) > f64::max(highest, 0.9) - ROUNDING,
                    "{}",
                    member.id
                );
            }
            episodes.extend(member.episodes);
        }
        assert_eq!(belief.pattern.episodes, episodes);
        merged += usize::from(belief.members.len() > 1);
    }
    assert!(
        patterns.is_empty() && merged > 0,
        "{} patterns, {merged} beliefs",
        patterns.len()
    );
}

#[test]
fn the_confidence_of_a_belief_is_weighted() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let observe = |id: &str, episodes: &[&str], confidence| {
        let observation = Observation::new(id)
            .episodes(episodes)
            .embedding(id, &[1.0, 0.5]);
        space.observe(observation.confidence(confidence)).unwrap();
    };
    observe("rain", &["1", "2", "3"], 0.5);
    observe("wet", &["9"], 1.0);
    space.cite("no embedding", ["7"]).unwrap();
    let beliefs = space.inspect().groups(0.99).unwrap();
    assert_eq!(beliefs.len(), 2);
    assert_eq!(beliefs[0].members, ["rain", "wet"]);
    let confidence = beliefs[0].pattern.confidence.unwrap();
    assert!(
        (confidence.max, confidence.mean) == (1.0, 0.625),
        "{confidence:?}"
    );
    assert!(space.inspect().groups(1.1).is_err() && space.inspect().groups(f64::NAN).is_err());
}

#[test]
fn equal_embeddings_form_one_belief() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    for id in ["a", "b"] {
        space
            .observe(
                Observation::new(id)
                    .episodes([id])
                    .embedding(id, &[0.1, 0.7, -0.2]),
            )
            .unwrap();
    }
    assert_eq!(space.inspect().groups(1.0).unwrap().len(), 1);
    assert_eq!(space.inspect().conflicts().unwrap(), []);
}

#[test]
fn an_episode_cited_by_many_patterns_is_not_a_conflict() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    for number in 0..60_u8 {
        let (x, y) = f32::from(number).sin_cos();
        let observation = Observation::new(format!("{number}")).episodes(["import"]);
        space
            .observe(observation.embedding("label", &[x, y]))
            .unwrap();
    }
    assert_eq!(space.inspect().conflicts().unwrap(), []);
}

/// Returns the index of each vector's leader, by brute-force comparison in fixed-point arithmetic.
fn leaders(vectors: &[Vec<f32>], similarity: f64) -> Vec<usize> {
    let rounded = |vector: &Vec<f32>| -> Vec<i64> {
        let square: f64 = vector.iter().map(|value| f64::from(*value).powi(2)).sum();
        let factor = if square > 0.0 {
            32_767.0 / square.sqrt()
        } else {
            0.0
        };
        #[allow(clippy::cast_possible_truncation)]
        let round = |value: &f32| (f64::from(*value) * factor).round_ties_even() as i64;
        vector.iter().map(round).collect()
    };

    let quantized: Vec<Vec<i64>> = vectors.iter().map(rounded).collect();
    #[allow(clippy::cast_possible_truncation)]
    let threshold = (similarity * 32_767.0 * 32_767.0) as i64;

    let mut leaders: Vec<usize> = Vec::new();
    for (row, vector) in quantized.iter().enumerate() {
        let mut best = threshold - 1;
        let mut leader = row;
        for other in (0..row).filter(|other| leaders[*other] == *other) {
            let product = quantized[other]
                .iter()
                .zip(vector)
                .map(|(a, b)| a * b)
                .sum();
            if product > best {
                best = product;
                leader = other;
            }
        }
        leaders.push(leader);
    }
    leaders
}

/// Uses vectors clustered around correlated topics, as most embedding models produce, and some with
/// one outlier value. There are enough vectors to exercise every stage of the comparison.
#[test]
#[ignore = "slow"]
fn beliefs_match_a_brute_force_clustering() {
    let mut random = Random::new(4);
    for (dimensions, count, spread) in [
        (1, 40, 1.0),
        (3, 300, 1.0),
        (69, 1_000, 0.5),
        (70, 2_100, 0.02),
        (70, 2_100, 0.3),
        (70, 2_100, 2.0),
        (130, 2_100, 0.5),
    ] {
        let mut vector = |spread: f32| -> Vec<f32> {
            let value = |number: usize| f32::from(i16::try_from(number).unwrap()) / 1_000.0 - 1.0;
            (0..dimensions)
                .map(|_| value(random.below(2_001)) * spread)
                .collect()
        };
        let add = |a: &[f32], b: Vec<f32>| a.iter().zip(b).map(|(a, b)| a + b).collect();
        let common = vector(1.0);
        let topics: Vec<Vec<f32>> = (0..count / 20).map(|_| add(&common, vector(1.0))).collect();
        let mut vectors: Vec<Vec<f32>> = (0..count)
            .map(|number| add(&topics[number % topics.len()], vector(spread)))
            .collect();
        for (number, vector) in vectors.iter_mut().enumerate().step_by(9) {
            vector[number % dimensions] += 20.0;
        }

        let space = Store::in_memory().unwrap().space("s").unwrap();
        let observe = |(number, vector): (usize, &Vec<f32>)| {
            let observation = Observation::new(format!("{number:05}")).episodes(["e"]);
            observation.embedding("label", vector)
        };
        space
            .observe_all(vectors.iter().enumerate().map(observe))
            .unwrap();

        for similarity in [0.5, 0.9, 0.97] {
            let mut expected = BTreeMap::<usize, Vec<String>>::new();
            for (number, leader) in leaders(&vectors, similarity).into_iter().enumerate() {
                expected
                    .entry(leader)
                    .or_default()
                    .push(format!("{number:05}"));
            }

            let beliefs = space.inspect().groups(similarity).unwrap();
            let actual: BTreeMap<usize, Vec<String>> = beliefs
                .iter()
                .map(|belief| {
                    belief
                        .members
                        .iter()
                        .map(ToString::to_string)
                        .collect::<Vec<_>>()
                })
                .map(|members| (members[0].parse().unwrap(), members))
                .collect();
            assert_eq!(
                actual, expected,
                "{dimensions} dimensions, {spread}, {similarity}"
            );
        }
    }
}
