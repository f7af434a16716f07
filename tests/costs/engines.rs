//! Feeds and tombstones, with large beliefs and with many removed ones.

use std::ops::Range;

use consilience::testing::{pull, with_tombstones};
use consilience::{Feed, Observation, Space, Store};

use crate::{allocated, assert_growth, exclusive};

fn episodes(numbers: Range<usize>) -> impl Iterator<Item = String> {
    numbers.map(|number| format!("episode-{number}"))
}

fn feed_by_meaning() -> (Space, Feed) {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap().by_meaning().unwrap();
    (space, feed)
}

/// Reports patterns with the same meaning and five episodes each. Returns how many have changed.
fn report_rain(feed: &Feed, numbers: Range<usize>) -> usize {
    let rain = |number: usize| {
        Observation::new(format!("rain-{number}"))
            .episodes(episodes(5 * number..5 * number + 5))
            .vector(&[1.0, 0.0])
    };
    feed.report(numbers.map(rain)).unwrap().changed
}

#[test]
fn a_report_of_many_patterns_with_one_meaning_is_linear() {
    let _guard = exclusive();
    assert_growth(50, 15, |size| {
        let (_, feed) = feed_by_meaning();
        allocated(|| assert_eq!(report_rain(&feed, 0..size), 1))
    });
}

#[test]
fn a_report_against_a_large_tombstone_is_linear() {
    let _guard = exclusive();
    assert_growth(10, 15, |size| {
        let (space, feed) = feed_by_meaning();
        report_rain(&feed, 0..size);
        assert!(space.remove("rain-0").unwrap());

        // The belief returns with the first observation that breaks the tie.
        let cost = allocated(|| {
            assert_eq!(report_rain(&feed, 0..2 * size), 0);
            assert_eq!(report_rain(&feed, 0..3 * size), 1);
        });
        let returned = space.get(format!("rain-{}", 2 * size)).unwrap().unwrap();
        assert_eq!(returned.episodes.len(), 10 * size);
        cost
    });
}

#[test]
fn a_removal_does_not_decode_the_other_tombstones() {
    let _guard = exclusive();
    assert_growth(500, 2, |size| {
        let (space, _feed) = feed_by_meaning();
        let remove = |id: &str, size| {
            space.cite(id, episodes(0..size)).unwrap();
            assert!(space.remove(id).unwrap());
            assert!(space.current_beliefs().unwrap().is_empty());
        };
        remove("large", size);
        remove("first", 1);
        allocated(|| remove("second", 1))
    });
}

#[test]
fn a_manual_write_reads_neither_a_large_pattern_nor_its_tombstone() {
    let _guard = exclusive();
    assert_growth(300, 2, |size| {
        let space = Store::in_memory().unwrap().space("s").unwrap();
        space.cite("p", episodes(0..size)).unwrap();
        space.trash().put(["p"], "ada").unwrap();
        assert!(space.trash().restore("p").unwrap());

        let write = || {
            assert!(space.retract("p", ["episode-7"]).unwrap());
            space.cite("p", ["episode-7"]).unwrap();
        };
        let cost = (0..3).map(|_| allocated(write)).min().unwrap();

        // The tombstone still records a retraction.
        assert!(space.retract("p", ["episode-8"]).unwrap());
        let run = [Observation::new("p").episodes(episodes(7..9))];
        assert_eq!(
            space.feed("engine").unwrap().report(run).unwrap().refused,
            []
        );
        assert_eq!(space.get("p").unwrap().unwrap().episodes.len(), size - 1);
        cost
    });
}

#[test]
fn reporting_one_more_episode_by_id_does_not_read_the_pattern() {
    let _guard = exclusive();
    assert_growth(300, 2, |size| {
        let space = Store::in_memory().unwrap().space("s").unwrap();
        let feed = space.feed("engine").unwrap();
        let report = |numbers| {
            let run = [Observation::new("p").episodes(episodes(numbers))];
            feed.report(run).unwrap().changed
        };
        report(0..size);

        let add = |number| allocated(|| assert_eq!(report(number..number + 1), 1));
        let cost = (size..size + 3).map(add).min().unwrap();
        assert_eq!(report(7..8), 0);
        cost
    });
}

#[test]
#[ignore = "slow"]
fn a_report_does_not_read_the_earlier_patterns_of_a_belief() {
    let _guard = exclusive();
    assert_growth(1, 2, |parts| {
        let (_, feed) = feed_by_meaning();
        let start = parts * 16_384 / 5 + 1;
        report_rain(&feed, 0..start);
        report_rain(&feed, start..start + 1);
        let report = |run| allocated(|| assert_eq!(report_rain(&feed, run..run + 1), 1));
        (start + 1..start + 6).map(report).min().unwrap()
    });
}

#[test]
fn a_deletion_and_a_listing_do_not_read_a_large_belief_on_any_node() {
    const SIZE: usize = 10_000;
    let _guard = exclusive();
    let [(space, feed), (peer, _)] = [(); 2].map(|()| feed_by_meaning());
    let rain = Observation::new("rain").episodes(episodes(0..SIZE));
    assert_eq!(feed.report([rain.vector(&[1.0, 0.0])]).unwrap().changed, 1);

    let count = |space: &Space| {
        let beliefs = space.inspect().belief_summaries().unwrap();
        beliefs.get("rain").unwrap().episode_count
    };
    // Returns the cost on each node.
    let delete = |numbers: Range<usize>| {
        let left = SIZE - numbers.end;
        let here = allocated(|| {
            let maintenance = space.store().maintenance();
            assert!(
                maintenance
                    .retract_episodes("s", episodes(numbers))
                    .unwrap()
            );
            assert_eq!(count(&space), left);
        });
        for name in with_tombstones("s").unwrap() {
            pull(peer.store(), space.store(), &name, usize::MAX).unwrap();
        }
        [here, allocated(|| assert_eq!(count(&peer), left))]
    };
    delete(0..1_000);
    delete(1_000..1_001);

    let costs = delete(1_001..1_003);
    let read = allocated(|| drop(space.get("rain").unwrap()));
    assert!(
        costs.iter().all(|cost| *cost < read / 4),
        "{costs:?} bytes, a read {read}"
    );
}
