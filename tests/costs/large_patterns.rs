//! Patterns that have gained their episodes a few at a time.

use consilience::model::{Actor, Dot, Entries, Entry, EpisodeId, Versions};
use consilience::writer::Writer;
use consilience::{Observation, Store};

use crate::log::{CountingLog, cite, space};
use crate::{allocated, assert_growth, exclusive};

#[test]
fn collecting_the_episodes_of_a_pattern_is_linear() {
    let _guard = exclusive();
    assert_growth(100, 20, |size| {
        let entry = |counter| {
            let episodes = [EpisodeId::new(&format!("episode-{counter}")).unwrap()].into();
            let actor = Actor(1);
            (
                Dot { actor, counter },
                Entry {
                    episodes,
                    ..Entry::default()
                },
            )
        };
        let entries: Entries = (1..=size as u64).map(entry).collect();
        allocated(|| assert_eq!(entries.into_episodes().len(), size))
    });
}

#[test]
fn a_write_costs_the_same_in_a_large_pattern() {
    let _guard = exclusive();
    let observation = |name: &str, number: usize| {
        Observation::new("belief")
            .episodes((0..10).map(|index| format!("{name}-{number}-{index}")))
            .embedding("label", &[1.0, 2.0])
            .confidence(0.8)
    };
    assert_growth(30, 2, |runs| {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        let space = store.space("default").unwrap();
        space
            .observe_all((0..runs).map(|run| observation("old", run)))
            .unwrap();

        let cost = allocated(|| {
            for run in 0..30 {
                space.observe(observation("new", run)).unwrap();
                space.cite("belief", [format!("cited-{run}")]).unwrap();
                space.retract("belief", [format!("old-{run}-0")]).unwrap();
            }
        });
        assert_eq!(
            space.get("belief").unwrap().unwrap().episodes.len(),
            10 * runs + 300
        );
        cost
    });
}

#[test]
fn a_report_by_meaning_costs_the_same_for_a_large_belief() {
    let _guard = exclusive();
    for has_deletions in [false, true] {
        assert_growth(1_000, 2, |size| {
            let store = Store::in_memory().unwrap();
            let space = store.space("default").unwrap();
            let feed = space.feed("engine").unwrap().by_meaning().unwrap();
            let report = |numbers: std::ops::Range<usize>| {
                let observation = Observation::new("belief")
                    .episodes(numbers.map(|number| format!("episode-{number}")))
                    .embedding("label", &[1.0, 2.0])
                    .confidence(0.8);
                assert_eq!(feed.report([observation]).unwrap().changed, 1);
            };
            report(0..size);
            if has_deletions {
                let maintenance = store.maintenance();
                maintenance
                    .retract_episodes("default", ["episode-0"])
                    .unwrap();
            }

            report(size..size + 1);
            allocated(|| (size + 1..size + 20).for_each(|number| report(number..number + 1)))
        });
    }
}

fn with_events(log: &CountingLog, events: usize) -> Writer {
    let writer = log.open();
    writer.create_space(&space(0)).unwrap();
    let changes: Vec<_> = (0..events).map(|episode| cite(0, episode)).collect();
    writer.write(&space(0), changes).unwrap();
    writer
}

#[test]
fn replaying_sending_and_applying_the_events_of_a_pattern_is_linear() {
    let _guard = exclusive();
    assert_growth(60, 15, |events| {
        let log = CountingLog::default();
        let totals = with_events(&log, events).totals(&space(0)).unwrap();
        let peer = with_events(&CountingLog::default(), 0);
        allocated(|| {
            let replayed = log.open();
            let batch = replayed.run(&space(0), |replica| replica.events_since(&Versions::new()));
            peer.apply(&space(0), batch.unwrap().unwrap().into())
                .unwrap();
            assert_eq!(replayed.totals(&space(0)).unwrap(), totals);
            assert_eq!(peer.totals(&space(0)).unwrap(), totals);
        })
    });
}
