//! Calls that must not make other writes wait in proportion to the store.

use consilience::writer::{SpaceReplica, Writer};
use consilience_crdt::model::{Change, PatternId};

use crate::log::{CountingLog, cite, space};
use crate::{allocated, assert_growth, exclusive};

fn store_with(patterns: usize) -> (CountingLog, Writer) {
    let log = CountingLog::default();
    let writer = log.open();
    writer.create_space(&space(0)).unwrap();
    let changes: Vec<_> = (0..patterns).map(|pattern| cite(pattern, 0)).collect();
    writer.write(&space(0), changes).unwrap();
    (log, writer)
}

#[test]
fn a_rejected_batch_costs_the_same_in_a_large_space() {
    let _guard = exclusive();
    assert_growth(300, 2, |patterns| {
        let (_log, writer) = store_with(patterns);
        // A lost pattern cannot be removed.
        let lost = PatternId::new("p1").unwrap();
        let removal = Change::Remove(lost.clone());
        let damage = move |replica: &mut SpaceReplica| replica.lose(replica.key(&lost));
        writer.run(&space(0), damage).unwrap();

        let batch = vec![cite(0, 1), cite(patterns, 0), (removal, 1)];
        allocated(|| drop(writer.write(&space(0), batch).unwrap_err()))
    });
}

#[test]
fn the_writer_thread_replays_nothing_for_a_check_of_the_index() {
    const RECORDS: usize = 1000;
    let _guard = exclusive();
    let (log, writer) = store_with(RECORDS);
    let counts = log.count(|| assert_eq!(writer.check_index().unwrap().mismatches, 0));
    // A check begins with a scan for damage, which takes one short job at a time.
    assert!(
        counts.reads_by_writer < RECORDS * 3 / 2,
        "{}",
        counts.reads_by_writer
    );
    assert!(counts.reads > 2 * RECORDS);
}
