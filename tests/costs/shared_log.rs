//! Many spaces in one log, and its compaction.

use std::time::Duration;

use consilience::storage::Files;
use consilience::writer::Writer;
use consilience_crdt::model::{NewDescription, PatternId, Text, Versions, without_opinion};

use crate::log::{CountingLog, cite, space};
use crate::{assert_growth, exclusive};

/// A store in which `spaces` spaces have taken turns to write three patterns each.
fn tenants(spaces: usize) -> (CountingLog, Writer) {
    let log = CountingLog::default();
    let writer = log.open();
    for pattern in 0..3 {
        for name in (0..spaces).map(space) {
            writer.create_space(&name).unwrap();
            writer.write(&name, vec![cite(pattern, 0)]).unwrap();
        }
    }
    (log, writer)
}

#[test]
fn a_rewrite_copies_all_spaces_into_one_file_with_few_syncs() {
    let _guard = exclusive();
    assert_growth(6, 1, |spaces| {
        let (log, writer) = tenants(spaces);
        let before = writer.log_size().unwrap();
        let counts = log.count(|| writer.compact().unwrap());
        assert!(writer.log_size().unwrap() < 2 * before);
        assert_eq!(log.list().unwrap().len(), 1);
        counts.writes.len()
    });
}

#[test]
fn background_compaction_syncs_once_for_all_spaces() {
    let _guard = exclusive();
    assert_growth(6, 2, |spaces| {
        let (log, writer) = tenants(spaces);
        let overwrite = |number: usize| {
            let text = Some(Text::new(&format!("{number:08}").repeat(4000)).unwrap());
            let description = NewDescription {
                text,
                ..NewDescription::default()
            };
            (
                without_opinion(PatternId::new("p").unwrap(), [].into(), Some(description)),
                1,
            )
        };
        let counts = log.count(|| {
            for _ in 0..2 {
                writer
                    .write(&space(0), (0..280).map(overwrite).collect::<Vec<_>>())
                    .unwrap();
            }
            drop(writer);
        });
        assert!(
            !log.list().unwrap().contains_key(&0),
            "nothing was compacted"
        );
        assert_eq!(log.open().pattern_count(&space(spaces - 1)).unwrap(), 3);
        counts.writes.len()
    });
}

#[test]
fn the_steps_of_a_rewrite_do_not_grow_with_the_store() {
    let _guard = exclusive();
    assert_growth(500, 2, |patterns| {
        let (log, writer) = tenants(1);
        let changes: Vec<_> = (0..patterns).map(|pattern| cite(pattern, 0)).collect();
        writer.write(&space(0), changes).unwrap();
        let commits = writer.commits().unwrap();
        let counts = log.count(|| writer.compact().unwrap());
        // Other jobs run between commits.
        assert!(writer.commits().unwrap() - commits >= counts.writes.len() as u64);
        counts.writes.into_iter().max().unwrap()
    });
}

#[test]
fn a_replay_is_linear_in_the_spaces() {
    let _guard = exclusive();
    assert_growth(10, 15, |spaces| {
        let (log, writer) = tenants(spaces);
        drop(writer);
        let counts = log.count(|| assert_eq!(log.open().check_index().unwrap().mismatches, 0));
        counts.reads
    });
}

#[test]
fn a_replay_of_a_damaged_log_is_linear_in_the_spaces() {
    let _guard = exclusive();
    assert_growth(10, 15, |spaces| {
        let (log, writer) = tenants(spaces);
        drop(writer);
        log.write(log.list().unwrap()[&0] / 2, b"damage").unwrap();
        let counts = log.count(|| {
            let writer = log.open();
            writer.commits().unwrap();
            assert!(!writer.spaces_with_losses().is_empty(), "nothing is lost");
        });
        counts.reads
    });
}

#[test]
fn serving_and_watching_every_space_is_linear_in_the_spaces() {
    let _guard = exclusive();
    assert_growth(10, 15, |spaces| {
        let (log, writer) = tenants(spaces);
        let changes = |number, cursor| {
            writer
                .changes(&space(number), cursor, Duration::ZERO)
                .unwrap()
        };
        let cursors: Vec<_> = (0..spaces)
            .map(|number| changes(number, None).cursor)
            .collect();
        for name in (0..spaces).map(space) {
            writer.write(&name, vec![cite(0, 1)]).unwrap();
        }

        let counts = log.count(|| {
            for (number, cursor) in cursors.into_iter().enumerate() {
                assert_eq!(changes(number, Some(cursor)).patterns.unwrap().len(), 1);
                let events = writer.run(&space(number), |replica| {
                    replica.events_since(&Versions::new())
                });
                assert_ne!(events.unwrap().unwrap(), [] as [u8; 0]);
            }
        });
        counts.reads
    });
}
