//! Summaries of beliefs, the search for beliefs, and reports that repeat earlier ones.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use consilience::{Filter, Observation, QueryBuilder, Space, Store};
use consilience_sim::Random;

use crate::support::pull;

fn space() -> Space {
    Store::in_memory().unwrap().space("s").unwrap()
}

fn found(id: &str, episode: &str, vector: [f32; 2]) -> Observation {
    Observation::new(id)
        .episodes([episode])
        .vector(&vector)
        .confidence(0.5)
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_summary_agrees_with_its_belief_after_any_changes() {
    // Reading whole beliefs loads all episodes, so a replica does that.
    let [space, replica] = [space(), space()];
    space.observe(found("other", "e", [-1.0, 0.0])).unwrap();
    let unchanged = space.inspect().belief_summaries().unwrap();
    let mut random = Random::new(1);
    for _ in 0..200 {
        for _ in 0..=random.below(3) {
            let id = random.below(5).to_string();
            let episodes: Vec<_> = (0..random.pick(&[30, 30, 500]))
                .map(|_| random.below(400).to_string())
                .collect();
            match random.below(10) {
                0 => drop(space.remove(id).unwrap()),
                1 => space.observe(found(&id, "e", [0.0, 1.0])).unwrap(),
                2..5 => drop(space.retract(id, episodes).unwrap()),
                _ => space
                    .observe(found(&id, "e", [1.0, 0.0]).episodes(episodes))
                    .unwrap(),
            }
        }

        let summaries = space.inspect().belief_summaries().unwrap();
        pull(&replica, &space);
        let beliefs = replica.current_beliefs().unwrap();
        assert_eq!(summaries.len(), beliefs.len());
        for (summary, belief) in summaries.iter().zip(beliefs.iter()) {
            let whole = &belief.pattern;
            assert_eq!(summary.pattern.id, whole.id);
            assert_eq!(summary.pattern.confidence, whole.confidence);
            assert_eq!(summary.episode_count, whole.episodes.len());
            assert_eq!(summary.episodes().unwrap(), whole.episodes);
            assert_eq!(
                summary.pattern.episodes.len(),
                whole.episodes.len().min(100)
            );
            assert!(summary.pattern.episodes.is_subset(&whole.episodes));
        }

        let episode = random.below(400).to_string();
        let mut citing = (*replica.snapshot().unwrap()).clone();
        citing.retain(|_, pattern| pattern.episodes.contains(episode.as_str()));
        let query = space.query().citing(&episode);
        assert!(query.ids().unwrap().iter().eq(citing.keys()));
        assert_eq!(query.beliefs().unwrap().is_empty(), citing.is_empty());
        assert_eq!(query.vector(&[1.0, 1.0]).run().unwrap().len(), citing.len());

        let [before, after] = [&unchanged, &summaries].map(|all| all.get("other").unwrap());
        assert!(Arc::ptr_eq(before, after));
    }
}

#[test]
fn a_search_returns_each_visible_belief_once() {
    let [a, b] = [space(), space()];
    for (space, node) in [(&a, "a"), (&b, "b")] {
        let topics = [
            ("rain", [1.0, 0.0]),
            ("sun", [0.0, 1.0]),
            ("fog", [-1.0, 0.0]),
        ];
        let run = topics.map(|(topic, vector)| {
            let id = format!("{topic}-{node}");
            found(&id, &id, vector).quote(&id, format!("walks in the {topic}"))
        });
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        assert_eq!(feed.report(run).unwrap().changed, 3);
    }
    a.remove("fog-a").unwrap();
    pull(&a, &b);
    assert_eq!(a.query().text("walks").run().unwrap().len(), 5);

    let texts = |query: QueryBuilder<'_>| -> Vec<String> {
        let hits = query.beliefs().unwrap();
        hits.iter()
            .map(|hit| hit.belief.text().unwrap().into())
            .collect()
    };
    let both = ["walks in the rain", "walks in the sun"];
    assert_eq!(texts(a.query().text("walks rain").limit(2)), both);
    assert_eq!(texts(a.query().vector(&[1.0, 0.1])), both);
    assert_eq!(texts(a.query().text("rain").vector(&[1.0, 1.0])), both);
    assert_eq!(texts(a.query().citing("sun-b")), both[1..]);
    assert_eq!(texts(a.query().text("fog")), [] as [String; 0]);
    assert!(a.query().vector(&[f32::NAN, 0.0]).beliefs().is_err());
}

#[test]
fn a_belief_is_as_recent_as_its_latest_episode() {
    let space = space();
    let feed = space.feed("engine").unwrap().by_meaning().unwrap();
    let mut run = Vec::new();
    for day in 1..5 {
        let time = SystemTime::UNIX_EPOCH + day * Duration::from_hours(24);
        let id = day.to_string();
        run.push(
            found(&id, &id, [1.0, 0.0])
                .confidence(1.0 / f64::from(day))
                .at(time),
        );
        assert_eq!(feed.report(run.clone()).unwrap().changed, 1);
        assert_eq!(feed.report(run.clone()).unwrap().changed, 0);

        let belief = space.get("1").unwrap().unwrap();
        assert_eq!(belief.last_observed(), Some(time));
        assert_eq!(belief.confidence.unwrap().max.to_string(), "1");
    }
}

#[test]
fn a_repeated_report_is_matched_again_after_its_pattern_has_changed_meaning() {
    let space = space();
    let feed = space.feed("engine").unwrap().by_meaning().unwrap();
    let run = [found("a", "1", [1.0, 0.0]), found("b", "2", [1.0, 0.0])];
    for changed in [1, 0, 0] {
        assert_eq!(feed.report(run.clone()).unwrap().changed, changed);
    }
    space
        .observe(Observation::new("a").vector(&[0.0, 1.0]))
        .unwrap();
    assert_eq!(feed.report(run).unwrap().changed, 1);
    assert_eq!(space.current_beliefs().unwrap().len(), 2);
}

#[test]
fn a_search_follows_the_time_and_the_text_of_a_large_pattern() {
    let space = space();
    let feed = space.feed("engine").unwrap().by_meaning().unwrap();
    let day = |number: u32| SystemTime::UNIX_EPOCH + number * Duration::from_hours(24);
    for today in 1..5 {
        let episodes = (0..150 * today).map(|number| number.to_string());
        let report = found("p", "e", [1.0, 0.0])
            .episodes(episodes)
            .text("tea")
            .at(day(today));
        assert_eq!(feed.report([report]).unwrap().changed, 1);

        for (since, count) in [(today, 1), (today + 1, 0)] {
            let filter = Filter::observed(day(since)..);
            for (filter, count) in [(filter.clone(), count), (!filter, 1 - count)] {
                let query = space.query().filter(filter);
                assert_eq!(query.ids().unwrap().len(), count);
                assert_eq!(query.text("tea").beliefs().unwrap().len(), count);
            }
        }
    }

    space.observe(Observation::new("p").text("coffee")).unwrap();
    let count = |word| space.query().text(word).beliefs().unwrap().len();
    assert_eq!((count("tea"), count("coffee")), (0, 1));
}
