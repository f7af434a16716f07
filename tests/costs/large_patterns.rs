//! Patterns that have gained their episodes a few at a time.

use consilience::platform::environment::{self, Environment, Limit};
use consilience::storage::Checkpoint;
use consilience::writer::Writer;
use consilience::{Feed, Observation, Store};
use consilience_crdt::model::codec::digest;
use consilience_crdt::model::{Actor, Dot, Entries, Entry, EpisodeId, Versions};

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

/// Adds episodes with 32 random digits to one belief, through a feed by meaning.
fn grow(feed: &Feed, numbers: std::ops::Range<usize>) {
    let episodes = numbers.map(|number| digest(&number.to_le_bytes()).to_string());
    let belief = Observation::new("belief")
        .episodes(episodes)
        .vector(&[1.0, 2.0])
        .text("tea");
    assert_eq!(feed.report([belief]).unwrap().changed, 1);
}

#[test]
fn a_recall_after_a_report_costs_the_same_for_a_large_belief() {
    let _guard = exclusive();
    assert_growth(500, 2, |size| {
        let space = Store::in_memory().unwrap().space("default").unwrap();
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        let recall = || assert_eq!(space.query().text("tea").beliefs().unwrap().len(), 1);
        grow(&feed, 0..size);
        space.store().maintenance().compact().unwrap();
        recall();
        grow(&feed, size..size + 2);
        space.inspect().belief_summaries().unwrap();
        allocated(recall)
    });
}

#[cfg(feature = "net")]
#[test]
fn a_host_keeps_no_episodes_but_samples_also_after_a_health_check_and_a_failed_report() {
    const EPISODES: usize = 16_000;
    let _guard = exclusive();
    let disk = consilience::storage::TemporaryFiles::default();
    let store = consilience::testing::store_with_log(disk.clone()).unwrap();
    let episodes = || (0..EPISODES).map(|number| digest(&number.to_le_bytes()).to_string());
    for (id, vector) in [("a", [1.0, 0.0]), ("b", [0.0, 1.0])] {
        let belief = Observation::new(id).episodes(episodes()).vector(&vector);
        store.space("s").unwrap().observe(belief).unwrap();
    }
    // A failed write empties the writer's cache, which would offset what the host keeps.
    disk.set_free(Some(0));
    let write = Observation::new("a").episodes(["lost"]);
    store.space("s").unwrap().observe(write).unwrap_err();
    disk.set_free(None);
    let host = consilience::Host::new(store, &consilience::ConnectionSettings::default()).unwrap();

    let region = stats_alloc::Region::new(crate::ALLOCATOR);
    let tenant = host.tenant("s").unwrap();
    disk.set_free(Some(0));
    let run = [Observation::new("a").episodes(["new"]).vector(&[1.0, 0.0])];
    tenant.report(run, |_| None).unwrap_err();
    assert_eq!(tenant.beliefs()[0].episode_count, EPISODES + 1);
    drop(host.health());
    // This waits for the reading.
    drop(host);

    let kept = region.change().bytes_allocated - region.change().bytes_deallocated;
    assert!(kept <= 4 * 2 * EPISODES, "{kept} bytes");
}

#[test]
fn a_cold_listing_reads_as_much_with_100_times_the_episodes() {
    let _guard = exclusive();
    let cost = |size: usize| {
        // Two nodes give one meaning different ids, and half of their episodes are the same.
        let [store, peer] = [("a", 0), ("b", size / 2)].map(|(id, first)| {
            let store = Store::in_memory().unwrap();
            let feed = store.space("s").unwrap().feed("engine").unwrap();
            let episodes =
                (first..first + size).map(|each| digest(&each.to_le_bytes()).to_string());
            let belief = Observation::new(id).episodes(episodes).vector(&[1.0, 2.0]);
            let report = feed.by_meaning().unwrap().report([belief]);
            assert_eq!(report.unwrap().refused, []);
            store
        });
        let name = consilience::SpaceName::new("s").unwrap();
        consilience::testing::pull(&store, &peer, &name, usize::MAX).unwrap();
        // A snapshot has the embedding and all episodes in one record.
        store.maintenance().compact().unwrap();

        let summaries = || {
            store
                .space("s")
                .unwrap()
                .inspect()
                .belief_summaries()
                .unwrap()
        };
        // Reading a row or a record allocates a copy of it.
        let cost = allocated(|| drop(summaries()));
        assert_eq!(summaries().get("a").unwrap().episode_count, size + size / 2);
        cost
    };
    let [small, large] = [300, 30_000].map(cost);
    // The larger belief has twice the members, because both patterns are continued.
    assert!(large <= 3 * small, "{small} and {large} bytes");
}

#[test]
fn a_cold_listing_and_a_first_deletion_read_as_much_with_100_times_the_deletions() {
    let _guard = exclusive();
    let cost = |deleted: usize| {
        let store = Store::in_memory().unwrap();
        let space = store.space("s").unwrap();
        let episode = |number: usize| digest(&number.to_le_bytes()).to_string();
        let delete = |numbers: std::ops::Range<usize>| {
            let episodes = numbers.map(episode);
            assert!(store.maintenance().retract_episodes("s", episodes).unwrap());
        };
        let belief = Observation::new("belief").episodes((0..1_000).map(episode));
        delete(1_000..1_000 + deleted);
        space.observe(belief.vector(&[1.0, 2.0])).unwrap();

        let count = || {
            let summaries = space.inspect().belief_summaries().unwrap();
            summaries.get("belief").unwrap().episode_count
        };
        let listing = allocated(|| assert_eq!(count(), 1_000));
        let deletion = allocated(|| {
            delete(0..1);
            assert_eq!(count(), 999);
        });
        [listing, deletion]
    };
    let [few, many] = [300, 30_000].map(cost);
    let is_close = |(few, many): (usize, usize)| 2 * many <= 3 * few;
    assert!(
        std::iter::zip(few, many).all(is_close),
        "{few:?} and {many:?} bytes"
    );
}

#[test]
fn a_deletion_costs_the_same_among_many_small_patterns() {
    let _guard = exclusive();
    assert_growth(300, 2, |size| {
        let store = Store::in_memory().unwrap();
        let note = |number: usize| {
            let episode = format!("episode-{number}");
            Observation::new(number.to_string()).quote(episode, "words")
        };
        let space = store.space("s").unwrap();
        space.observe_all((0..size).map(note)).unwrap();
        let delete = |number: usize| {
            let episodes = [format!("episode-{number}")];
            assert!(store.maintenance().retract_episodes("s", episodes).unwrap());
            let text = space
                .get(number.to_string())
                .unwrap()
                .and_then(|note| note.text);
            assert_eq!(text, None);
        };
        delete(0);
        allocated(|| (1..10).for_each(delete))
    });
}

#[test]
fn closing_copies_the_index_unless_it_has_many_bytes_of_large_patterns() {
    struct SmallLimit;
    impl Environment for SmallLimit {
        fn limit(&self, limit: Limit) -> Option<usize> {
            (limit == Limit::CopiedIndex).then_some(200_000)
        }
    }

    let _guard = exclusive();
    environment::enter(std::sync::Arc::new(SmallLimit));
    let directory = tempfile::tempdir().unwrap();
    for (episodes, has_checkpoint) in [(1, true), (8_000, false)] {
        let store = Store::open(&directory).unwrap();
        let space = store.space("default").unwrap();
        space
            .observe_all((0..500).map(|id| Observation::new(id.to_string()).episodes(["e"])))
            .unwrap();
        grow(
            &space.feed("engine").unwrap().by_meaning().unwrap(),
            0..episodes,
        );
        assert_eq!(space.len(), Ok(501));
        store.close();
        assert_eq!(
            Checkpoint::open(&directory.path().join("index")).is_ok(),
            has_checkpoint
        );
    }
}
