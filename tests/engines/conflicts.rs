//! Two separated nodes find conflicting patterns, with random embeddings and times. Afterwards,
//! both nodes and a third must list and recall every meaning.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use consilience::{Observation, Space, Store};
use fastrand::Rng;

use crate::support::{cosine, pull, seeds, tenant};

const MEANINGS: [&str; 2] = ["morning", "coffee"];

#[derive(Clone, Copy, Debug)]
enum Conflict {
    TwoMeanings,
    OverlappingEpisodes,
    FoundTwice,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Api {
    Tenant,
    /// Keeps the engine's ids, so it separates two meanings only at the next report.
    Feed,
}

fn vector(meaning: usize, random: &mut Rng) -> [f32; 4] {
    std::array::from_fn(|at| f32::from(at == meaning) + random.f32() / 20.0)
}

fn found(id: &str, meaning: usize, episodes: Range<u8>, random: &mut Rng) -> Observation {
    Observation::new(id)
        .episodes(episodes.map(|number| number.to_string()))
        .text(MEANINGS[meaning])
        .vector(&vector(meaning, random))
        .confidence(random.f64())
        .at(SystemTime::UNIX_EPOCH + Duration::from_secs(random.u64(1..4)))
}

fn exchange(nodes: &[Space; 3]) {
    for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
        pull(&nodes[to], &nodes[from]);
    }
}

fn check(api: Api, conflict: Conflict, second_id: &str, seed: u64) {
    let case = format!("{api:?}, {conflict:?}, id {second_id}, seed {seed}");
    let random = &mut Rng::with_seed(seed);
    let first = found("a", 0, 0..5, &mut random.clone());
    let (second, episode_counts) = match conflict {
        Conflict::TwoMeanings => (found(second_id, 1, 0..5, &mut random.fork()), vec![5, 5]),
        Conflict::OverlappingEpisodes => (found(second_id, 0, 3..8, &mut random.fork()), vec![8]),
        Conflict::FoundTwice => (found(second_id, 0, 0..5, random), vec![5]),
    };

    let nodes = [(); 3].map(|()| Store::in_memory().unwrap().space("s").unwrap());
    let tenants = nodes.each_ref().map(tenant);
    for round in 0..3 {
        for (node, run) in [[first.clone()], [second.clone()]].into_iter().enumerate() {
            let report = match api {
                Api::Tenant => tenants[node].report(run, |_| None),
                Api::Feed => nodes[node]
                    .feed("e")
                    .unwrap()
                    .by_meaning()
                    .unwrap()
                    .report(run),
            };
            assert_eq!(report.unwrap().refused, []);
        }
        let earlier_ids = [0, 1].map(|node| tenants[node].beliefs()[0].id().to_owned());
        exchange(&nodes);
        if api == Api::Feed && round == 0 {
            continue;
        }

        for tenant in &tenants {
            assert_eq!(tenant.beliefs().len(), episode_counts.len(), "{case}");
            assert!(earlier_ids.iter().all(|id| tenant.belief(id).is_some()));
            for (meaning, count) in episode_counts.iter().enumerate() {
                let cue = vector(meaning, random);
                let hits = tenant.recall_vector(&cue, 0.9, 10).unwrap();
                assert_eq!(hits.len(), 1, "{case}");

                let listed = tenant.belief(hits[0].belief.id()).unwrap();
                assert!(cosine(listed.embedding(), &cue) > 0.9, "{case}");
                assert_eq!(listed.text(), Some(MEANINGS[meaning]), "{case}");
                assert_eq!(listed.episode_count, *count, "{case}");
                let hits = tenant.recall_text(MEANINGS[meaning], 10).unwrap();
                assert!(
                    hits.iter().any(|hit| hit.belief.id() == listed.id()),
                    "{case}"
                );
            }
        }
    }
}

fn check_all(api: Api) {
    for seed in seeds(8, 200) {
        for second_id in ["a", "b"] {
            check(api, Conflict::TwoMeanings, second_id, seed);
            check(api, Conflict::OverlappingEpisodes, second_id, seed);
            check(api, Conflict::FoundTwice, second_id, seed);
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn tenants_show_every_meaning_after_a_sync() {
    check_all(Api::Tenant);
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn feeds_show_every_meaning_after_their_next_report() {
    check_all(Api::Feed);
}

#[test]
fn a_manual_embedding_does_not_hide_the_meaning_that_an_engine_reports() {
    for seed in seeds(8, 8) {
        let random = &mut Rng::with_seed(seed);
        let [manual, reported] = [0, 1].map(|meaning| found("a", meaning, 0..5, random));
        let [here, there] = [(); 2].map(|()| Store::in_memory().unwrap().space("s").unwrap());
        let feed = here.feed("engine").unwrap().by_meaning().unwrap();
        assert_eq!(feed.report([reported.clone()]).unwrap().changed, 1);
        there.observe(manual).unwrap();
        pull(&here, &there);

        assert_eq!(feed.report([reported]).unwrap().changed, 1);
        let beliefs = here.inspect().belief_summaries().unwrap();
        assert!(
            beliefs
                .iter()
                .map(|belief| belief.text().unwrap())
                .eq(MEANINGS)
        );
    }
}
