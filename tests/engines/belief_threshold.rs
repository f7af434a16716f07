//! The belief threshold, on narrow embeddings in which unrelated patterns have a cosine near 0.85.

use std::collections::BTreeSet;

use consilience::{Beliefs, ErrorKind, Feed, Observation, Space, Store};
use consilience_crdt::model::Event;
use consilience_crdt::model::codec::{Sequence, encode};
use consilience_sim::Random;

use crate::support::{cosine, pull};

const DIMENSIONS: usize = 384;
const TOPICS: u64 = 40;
const SETTING: &str = "\0belief-threshold";

/// A random unit vector. Two of them are nearly orthogonal.
fn direction(seed: u64) -> Vec<f32> {
    let mut random = Random::new(seed);
    let mut value = || f32::from(u16::try_from(random.below(2001)).unwrap()) - 1000.0;
    let values: Vec<f32> = (0..DIMENSIONS).map(|_| value()).collect();
    let norm = values.iter().map(|value| value * value).sum::<f32>().sqrt();
    values.iter().map(|value| value / norm).collect()
}

/// The embedding of one wording of a topic. Wordings of the same topic have a cosine near 0.98.
fn embedding(topic: u64, wording: u64) -> Vec<f32> {
    let parts = [
        (0.85_f32, direction(1)),
        (0.13, direction(100 + topic)),
        (0.02, direction(1000 + 100 * wording + topic)),
    ];
    let sum = |at: usize| {
        parts
            .iter()
            .map(|(share, part)| share.sqrt() * part[at])
            .sum()
    };
    (0..DIMENSIONS).map(sum).collect()
}

/// One observation per topic, with ids and episodes that depend on the wording.
fn run(wording: u64) -> impl Iterator<Item = Observation> {
    (0..TOPICS).map(move |topic| {
        let id = format!("{topic}/{wording}");
        Observation::new(&id)
            .episodes([&id])
            .embedding(&id, &embedding(topic, wording))
    })
}

fn node() -> Space {
    Store::in_memory().unwrap().space("s").unwrap()
}

fn feed(space: &Space) -> Feed {
    space.feed("engine").unwrap().by_meaning().unwrap()
}

fn report(feed: &Feed, observations: impl IntoIterator<Item = Observation>) {
    assert_eq!(feed.report(observations).unwrap().refused, []);
}

fn tombstones(space: &Space) -> Space {
    space.trash().put([""; 0], "test").unwrap();
    space.replication().tombstones().unwrap().unwrap()
}

fn sync(a: &Space, b: &Space) {
    for (to, from) in [(a, b), (b, a)] {
        pull(to, from);
        pull(&tombstones(to), &tombstones(from));
    }
}

fn set(space: &Space, cosine: f64) {
    space.inspect().set_belief_threshold(cosine).unwrap();
}

#[track_caller]
fn assert_threshold(space: &Space, expected: f64) {
    let actual = space.inspect().belief_threshold().unwrap();
    assert_eq!(actual.to_string(), expected.to_string());
}

/// Returns the members of each belief.
fn beliefs(space: &Space) -> BTreeSet<BTreeSet<String>> {
    let beliefs = space.current_beliefs().unwrap();
    let members = beliefs.iter().map(|belief| &belief.members);
    members
        .map(|ids| ids.iter().map(ToString::to_string).collect())
        .collect()
}

/// Returns one belief per topic, with these wordings as its members.
fn by_topic(topics: std::ops::Range<u64>, wordings: &[u64]) -> BTreeSet<BTreeSet<String>> {
    let members = |topic| {
        wordings
            .iter()
            .map(|wording| format!("{topic}/{wording}"))
            .collect()
    };
    topics.map(members).collect()
}

#[test]
fn cached_beliefs_follow_local_and_remote_changes() {
    assert!((cosine(&embedding(0, 0), &embedding(1, 0)) - 0.85).abs() < 0.03);
    let [a, b] = [node(), node()];
    a.observe_all(run(0)).unwrap();
    b.observe_all(run(1)).unwrap();
    sync(&a, &b);
    let merged = beliefs(&a);
    assert!(merged.len() < 20, "{}", merged.len());
    assert_eq!(beliefs(&b), merged);

    set(&a, 0.95);
    assert_eq!(beliefs(&a), by_topic(0..TOPICS, &[0, 1]));
    assert_eq!(beliefs(&b), merged);
    sync(&a, &b);
    assert_eq!(beliefs(&b), beliefs(&a));

    b.observe_all(run(2)).unwrap();
    assert_eq!(beliefs(&b), by_topic(0..TOPICS, &[0, 1, 2]));
    b.remove_all((0..TOPICS).map(|topic| format!("{topic}/2")))
        .unwrap();
    set(&b, 0.85);
    sync(&a, &b);
    assert_eq!([beliefs(&a), beliefs(&b)], [merged.clone(), merged]);
}

#[test]
fn the_highest_concurrent_value_wins_until_a_write_replaces_it() {
    let [a, b] = [node(), node()];
    a.observe_all(run(0).chain(run(1))).unwrap();
    let assert_both = |expected| {
        sync(&a, &b);
        assert_threshold(&a, expected);
        assert_threshold(&b, expected);
        assert_eq!(beliefs(&a), beliefs(&b));
    };
    assert_both(0.85);

    set(&a, 0.95);
    set(&b, 0.6);
    assert_eq!(beliefs(&b).len(), 1);
    assert_both(0.95);

    // Repeating the current value is a write too.
    set(&a, 0.95);
    set(&b, 0.7);
    assert_both(0.95);

    set(&b, 0.7);
    assert_both(0.7);
    assert_eq!(
        tombstones(&a).get(SETTING).unwrap().unwrap().episodes.len(),
        1
    );
}

#[test]
fn a_partly_received_change_never_reads_as_the_default() {
    let [a, b] = [node(), node()];
    set(&a, 0.97);
    sync(&a, &b);
    set(&a, 0.93);

    let [from, to] = [&a, &b].map(tombstones);
    let events = from
        .replication()
        .events_since(&to.replication().versions().unwrap())
        .unwrap();
    let events: Vec<_> = Sequence::<Event>::new(&events).collect();
    assert_eq!(events.len(), 2);
    for (event, expected) in events.into_iter().zip([0.97, 0.93]) {
        to.replication().apply(&encode(&event.unwrap())).unwrap();
        assert_threshold(&b, expected);
    }
}

#[test]
fn feeds_keep_unrelated_patterns_apart_and_suppress_only_the_removed_one() {
    let [a, b] = [node(), node()];
    let [feed_a, feed_b] = [&a, &b].map(feed);
    set(&a, 0.95);
    report(&feed_a, run(0));
    assert!(a.remove("0/0").unwrap());

    // `b` writes the removed topic under another id before it learns of the removal.
    set(&b, 0.93);
    report(&feed_b, run(1));
    sync(&a, &b);
    for space in [&a, &b] {
        assert_eq!(beliefs(space), by_topic(1..TOPICS, &[0, 1]));
    }

    report(&feed_b, run(2));
    sync(&a, &b);
    for space in [&a, &b] {
        assert_eq!(beliefs(space), by_topic(1..TOPICS, &[0, 1]));
        assert_eq!(space.trash().suppressed().unwrap().len(), 1);
        let beliefs = space.current_beliefs().unwrap();
        assert!(
            beliefs
                .iter()
                .all(|belief| belief.pattern.episodes.len() == 3)
        );
    }
}

#[test]
fn raising_the_threshold_narrows_existing_tombstones() {
    let space = node();
    let feed = feed(&space);
    report(&feed, run(0).take(1));
    assert!(space.remove("0/0").unwrap());
    let is_close = |topic: &u64| cosine(&embedding(0, 0), &embedding(*topic, 0)) > 0.853;
    let topic = (1..TOPICS).find(is_close).unwrap();
    let unrelated = || run(0).nth(topic.try_into().unwrap());

    report(&feed, unrelated());
    assert!(beliefs(&space).is_empty());
    set(&space, 0.95);
    report(&feed, unrelated());
    assert_eq!(beliefs(&space), by_topic(topic..topic + 1, &[0]));
}

#[test]
fn a_low_threshold_never_removes_what_survived_a_removal() {
    for (at_removal, later) in [(0.95, 0.7), (0.85, 0.7), (0.7, 0.7)] {
        let space = node();
        let feed = feed(&space);
        set(&space, 0.95);
        report(&feed, run(0));
        set(&space, at_removal);
        assert!(space.remove("0/0").unwrap());

        set(&space, later);
        report(&feed, []);
        assert_eq!(space.len().unwrap(), 39, "{at_removal} {later}");
        assert_eq!(beliefs(&space).iter().flatten().count(), 39);
    }
}

#[test]
fn a_later_retraction_does_not_widen_an_earlier_one() {
    let space = node();
    let feed = feed(&space);
    let citing = |topic, wording, episodes: &[&str]| {
        let id = format!("{topic}/{wording}");
        let observation = Observation::new(&id).episodes(episodes);
        observation.embedding(&id, &embedding(topic, wording))
    };
    set(&space, 0.95);
    let engine_output = [
        citing(0, 0, &["a", "b", "c"]),
        citing(0, 1, &["a", "d"]),
        citing(1, 0, &["a", "e"]),
    ];
    report(&feed, engine_output);
    assert!(space.retract("0/0", ["a"]).unwrap());

    set(&space, 0.7);
    assert!(space.retract("0/0", ["b"]).unwrap());
    report(&feed, []);
    assert_eq!(space.get("1/0").unwrap().unwrap().episodes.len(), 2);
}

#[test]
fn a_tombstone_matches_its_pattern_at_the_highest_threshold() {
    // One dominant dimension makes the 8-bit steps of the others as coarse as they can be.
    let mut outlier = direction(7);
    outlier[0] = 10.0;
    for embedding in [embedding(0, 0), outlier] {
        let space = node();
        let feed = feed(&space);
        set(&space, *Beliefs::THRESHOLD_RANGE.end());
        let observation = |id| {
            Observation::new(id)
                .episodes(["1"])
                .embedding(id, &embedding)
        };
        report(&feed, [observation("old")]);
        assert!(space.remove("old").unwrap());
        report(&feed, [observation("new")]);
        assert!(space.is_empty().unwrap());
    }
}

#[test]
fn invalid_values_are_refused_locally_and_ignored_from_peers() {
    let [a, b] = [node(), node()];
    for invalid in [0.499, 0.991, 1.0, -0.9, f64::NAN, f64::INFINITY] {
        let error = a.inspect().set_belief_threshold(invalid).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
    assert!(a.replication().tombstones().unwrap().is_none());

    let markers = ["1 0", "NaN 0", "inf 0", "0 0", "high 0", ""];
    let markers = markers.map(|marker| format!("\0threshold-{marker}"));
    tombstones(&b).cite(SETTING, &markers).unwrap();
    sync(&a, &b);
    assert_threshold(&a, 0.85);

    set(&a, 0.5);
    tombstones(&b).cite(SETTING, ["\0threshold-2 1"]).unwrap();
    sync(&a, &b);
    assert_threshold(&b, 0.5);
}

#[test]
fn a_read_only_handle_reads_the_threshold_but_cannot_set_it() {
    let directory = tempfile::tempdir().unwrap();
    let owner = Store::open(directory.path()).unwrap();
    set(&owner.space("s").unwrap(), 0.9);

    let options = Store::options().shared().read_only();
    let space = options.open(directory.path()).unwrap().space("s").unwrap();
    let error = space.inspect().set_belief_threshold(0.95).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ReadOnly);
    assert_threshold(&space, 0.9);
}
