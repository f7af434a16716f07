//! Deprecated calls and types: what `compatible.rs` does not cover, and where they differ from
//! their replacements.
#![allow(deprecated)]

use consilience::{
    Conflict, Filter, Metadata, Observation, PatternId, Query, QueryBuilder, Space, Store,
};
use consilience_sim::Random;

use super::earlier_version::EarlierVersion;
use crate::search::{brute_force_nearest, change, vector};
use crate::support::pull;

#[test]
fn searches_return_the_hits_of_the_equivalent_query() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let [ada, ben] =
        [r#"{"user": "ada"}"#, r#"{"user": "ben"}"#].map(|json| Metadata::from_json(json).unwrap());
    for (text, vector, metadata) in [
        ("tea", [0.0, 1.0], &ada),
        ("green tea", [0.6, 0.8], &ben),
        ("a hot drink", [1.0, 0.0], &ben),
    ] {
        let note = Observation::new(text).text(text).vector(&vector);
        space.observe(note.metadata(metadata)).unwrap();
    }

    let pairs = |query: QueryBuilder<'_>| -> Vec<_> {
        let hits = query.limit(2).run().unwrap();
        assert_eq!(hits.len(), 2);
        hits.into_iter()
            .map(|hit| (hit.pattern, hit.score))
            .collect()
    };
    let vector = [1.0, 0.0];
    let text = space.query().text("tea");
    let hybrid = text.clone().vector(&vector);
    assert_eq!(space.search("tea", 2).unwrap(), pairs(text));
    assert_eq!(
        space.search_with("tea", &vector, 2).unwrap(),
        pairs(hybrid.clone())
    );

    assert_eq!(space.matching(&ben).unwrap(), ["a hot drink", "green tea"]);
    let filtered = hybrid.filter(Filter::fields(&ben));
    let query = Query {
        question: "tea",
        vector: &vector,
        metadata: Some(ben),
    };
    assert_eq!(space.find(&query, 2).unwrap(), pairs(filtered));
}

#[test]
#[ignore = "slow"]
fn similar_among_is_exact_after_any_change() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let mut random = Random::new(1);
    let is_even = |id: &str| id.ends_with(['0', '2', '4', '6', '8']);
    for _ in 0..120 {
        for _ in 0..8 {
            change(&space, &mut random);
        }

        let dimensions = random.pick(&[32, 48, 7]);
        let query = vector(&mut random, dimensions);
        let hits = space.similar_among(&query, 5, |id| is_even(id.as_str()));
        let hits = hits.unwrap();
        let ranked = brute_force_nearest(&space, &query, usize::MAX);
        let expected = ranked.iter().filter(|id| is_even(id)).take(5);
        assert!(
            hits.iter()
                .map(|(pattern, _)| pattern.id.as_str())
                .eq(expected)
        );
    }
}

#[test]
fn a_forgotten_pattern_is_listed_held_back_and_brought_back() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let tea = |episode| Observation::new("tea").episodes([episode]);
    space.observe(tea("1").text("Likes tea.")).unwrap();

    assert_eq!(space.forget(["tea", "missing"], "ada").unwrap(), 1);
    assert!(space.was_removed("tea").unwrap());
    assert_eq!(space.forgotten().unwrap()[0].by, "ada");

    let report = space.feed("engine").unwrap().report([tea("2")]);
    assert_eq!(report.unwrap().refused, []);
    assert_eq!(space.held_back().unwrap()[0].pattern, "tea");

    assert!(space.bring_back("tea").unwrap());
    assert_eq!(
        space.get("tea").unwrap().unwrap().text.unwrap(),
        "Likes tea."
    );
    assert_eq!(space.full_history("tea"), space.inspect().history("tea"));
}

#[test]
fn forget_removes_a_pattern_if_the_lock_holder_has_no_trash() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    store.space("s").unwrap().cite("p", ["e"]).unwrap();
    let earlier = EarlierVersion::start(directory.path(), &["Forget"]);
    let space = earlier.attach().space("s").unwrap();

    assert_eq!(space.forget(["p"], "ada").unwrap(), 1);
}

#[test]
#[ignore = "slow"]
fn forget_keeps_the_episodes_that_fit_in_a_tombstone() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let episodes = (0..65_536).map(|number| number.to_string());
    space.cite("large", episodes).unwrap();

    space.forget(["large"], "ada").unwrap();
    space.trash().restore("large").unwrap();
    let restored = space.get("large").unwrap().unwrap();
    assert!((65_400..65_536).contains(&restored.episodes.len()));
}

#[test]
fn conflicts_are_sorted_by_priority() {
    let [a, b] = [(); 2].map(|()| Store::in_memory().unwrap().space("s").unwrap());
    let observe = |space: &Space, id: &str, episodes: &[&str], embedding: &[f32]| {
        let observation = Observation::new(id)
            .episodes(episodes)
            .embedding(id, embedding);
        space.observe(observation).unwrap();
    };
    observe(&a, "tea", &["1", "2", "3", "4"], &[1.0, 0.0]);
    observe(&a, "coffee", &["1", "2", "3"], &[0.0, 1.0]);
    observe(&a, "green tea", &["1", "2", "3"], &[1.0, 0.1]);
    observe(&a, "milk", &["1", "5", "6"], &[-1.0, 0.0]);
    observe(&a, "queue", &["20"], &[1.0, -1.0]);
    observe(&b, "queue", &["21"], &[-1.0, 1.0]);
    pull(&a, &b);

    let conflicts = a.inspect().conflicts().unwrap();
    let id = |id: &str| PatternId::new(id).unwrap();
    let same = |a, b| Conflict::Episodes {
        patterns: [id(a), id(b)],
        shared: 3,
    };
    let expected = [
        Conflict::Descriptions(id("queue")),
        same("tea", "coffee"),
        same("coffee", "green tea"),
    ];
    assert_eq!(conflicts, expected);

    observe(&a, "queue", &["22"], &[1.0, 1.0]);
    assert_eq!(
        a.inspect().conflicts().unwrap().len(),
        2,
        "a new description resolves the conflict"
    );
}
