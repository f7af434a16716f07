//! Scans of the log: for an erasure, for the history of a pattern, and for a watcher.

use std::sync::Arc;
use std::time::Duration;

use consilience::erasure::{ALL_PATTERNS, Cleanup, Erasure, ErasureIo, Review};
use consilience::storage::{MemoryIndex, TemporaryFiles};
use consilience::writer::{Identity, IndexSource, Writer};
use consilience::{Error, Observation, Store};
use consilience_crdt::model::codec::key;
use consilience_crdt::model::{
    Change, EpisodeId, Key, NewDescription, PatternId, SpaceName, Text, without_opinion,
};
use consilience_crdt::replica::{self, AnyReplica};

use crate::{allocated, assert_growth, exclusive};

/// A store that records what each job of an erasure allocates on the writer thread.
struct Measured<'a> {
    writer: &'a Writer,
    jobs: Vec<usize>,
}

impl ErasureIo for Measured<'_> {
    type Error = Error;

    fn now(&self) -> u64 {
        self.writer.now()
    }

    fn spaces(&self) -> Vec<SpaceName> {
        self.writer.spaces()
    }

    fn read<T: Send + 'static>(
        &mut self,
        space: &SpaceName,
        read: impl Fn(&AnyReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let mut result = Ok(None);
        let cost = allocated(|| result = ErasureIo::read(&mut self.writer, space, read));
        self.jobs.push(cost);
        result
    }

    fn write(&mut self, space: &SpaceName, changes: Vec<Change>) -> Result<(), Error> {
        ErasureIo::write(&mut self.writer, space, changes)
    }

    fn dropped_replicas(&mut self) -> Result<Vec<(SpaceName, u32)>, Error> {
        self.writer.dropped_replicas()
    }

    fn find_in_dropped_spaces(&mut self, requests: &[Erasure]) -> Result<Vec<Key>, Error> {
        self.writer.find_in_dropped_spaces(requests)
    }
}

/// Applies changes to the space `s`, and checks the cleanup that erasing `key` asks for. Returns
/// the cost of each job of the review.
fn review(changes: impl Iterator<Item = Change>, key: Key, expected: Cleanup) -> Vec<usize> {
    let files = Arc::new(TemporaryFiles::default());
    let index = IndexSource::Open(Arc::new(MemoryIndex::default()));
    let writer = Writer::open(files, index, Identity::new().unwrap(), 0).unwrap();
    let mut store = Measured {
        writer: &writer,
        jobs: Vec::new(),
    };
    store
        .write(&SpaceName::new("s").unwrap(), changes.collect())
        .unwrap();

    let review = Review::of_private(Erasure::new(vec![key]).unwrap());
    let clean_up = |_: &mut Measured, cleanup| {
        assert_eq!(cleanup, expected);
        Ok(())
    };
    review.carry_out(&mut store, clean_up).unwrap();
    store.jobs
}

fn id(number: usize) -> PatternId {
    PatternId::new(&format!("pattern-{number}")).unwrap()
}

#[test]
fn an_erasure_scans_the_whole_log_in_bounded_jobs() {
    let _guard = exclusive();
    assert_growth(10, 3, |size| {
        let description = NewDescription {
            text: Some(Text::new(&"x".repeat(Text::MAX)).unwrap()),
            ..NewDescription::default()
        };
        let write = |number| without_opinion(id(number), [].into(), Some(description.clone()));
        let changes = (0..=size).map(write).chain([Change::Remove(id(size))]);
        let jobs = review(changes, key("s", &id(size)), Cleanup::RewriteLog);
        jobs.into_iter().max().unwrap()
    });
}

#[test]
fn an_erasure_does_not_read_a_pattern_for_each_of_its_events() {
    let _guard = exclusive();
    assert_growth(20, 15, |size| {
        let cite = |number| {
            Change::CiteMissing(
                id(0),
                [EpisodeId::new(&format!("e{number}")).unwrap()].into(),
            )
        };
        let jobs = review((0..size).map(cite), ALL_PATTERNS, Cleanup::PurgeDerived);
        jobs.into_iter().sum()
    });
}

#[test]
fn the_history_of_a_pattern_is_linear_in_its_events() {
    let _guard = exclusive();
    assert_growth(200, 15, |size| {
        let space = Store::in_memory().unwrap().space("s").unwrap();
        let episodes: Vec<_> = (0..size).map(|number| format!("e{number}")).collect();
        space.cite("p", &episodes).unwrap();
        for episode in &episodes[..size / 20] {
            space.retract("p", [episode]).unwrap();
        }
        allocated(|| assert_eq!(space.inspect().history("p").unwrap().len(), size / 20 + 1))
    });
}

#[test]
fn a_watcher_reads_a_pattern_once_for_a_backlog_of_its_events() {
    let _guard = exclusive();
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let mut watch = space.watch(Some(space.cursor().unwrap()));
    let relabel = |number| Observation::new("p").label(format!("label {number}"));
    assert_eq!(space.observe_all((0..1100).map(relabel)).unwrap(), 1100);

    assert!(watch.next_within(Duration::ZERO).unwrap().is_some());
    assert_eq!(watch.next_within(Duration::ZERO).unwrap(), None);
}
