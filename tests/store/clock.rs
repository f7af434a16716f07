//! A clock that is far ahead for a moment deletes no erasure request.

use consilience::Error;
use consilience::erasure::{self, Erasure, ErasureIo, RETENTION_SECS, Review};
use consilience::storage::{MemoryIndex, TemporaryFiles};
use consilience::writer::Writer;
use consilience_crdt::model::{Change, Key, SpaceName};
use consilience_crdt::replica::{self, AnyReplica};

use crate::support;

/// A store whose clock is three retention periods ahead.
struct Ahead<'a> {
    writer: &'a Writer,
    is_confirmed: bool,
}

impl ErasureIo for Ahead<'_> {
    type Error = Error;

    fn now(&self) -> u64 {
        self.writer.now() + 3 * RETENTION_SECS
    }

    fn confirmed_time(&self) -> u64 {
        if self.is_confirmed {
            return self.now();
        }
        self.writer.confirmed_time()
    }

    fn spaces(&self) -> Vec<SpaceName> {
        self.writer.spaces()
    }

    fn read<T: Send + 'static>(
        &mut self,
        space: &SpaceName,
        read: impl Fn(&AnyReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        ErasureIo::read(&mut self.writer, space, read)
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

#[test]
fn an_erasure_request_is_deleted_only_by_a_confirmed_time() {
    let writer = &support::writer(TemporaryFiles::default(), MemoryIndex::default());
    let request = Erasure::new(vec![Key::default()]).unwrap();
    erasure::add(&mut { writer }, &[request]).unwrap();

    for (is_confirmed, requests) in [(false, 1), (true, 0)] {
        let mut store = Ahead {
            writer,
            is_confirmed,
        };
        let review = Review::of_stored(&mut store).unwrap();
        review.carry_out(&mut store, |_, _| Ok(())).unwrap();
        assert_eq!(writer.pattern_count(&erasure::space()).unwrap(), requests);
    }
}
