//! Tests that every kind of access rebuilds an index whose data is corrupt.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use consilience::error::Result;
use consilience::storage::{Batch, Index, MemoryIndex, TemporaryFiles, Visit};
use consilience::writer::Writer;
use consilience_crdt::model::{Change, Key, SpaceName};

use crate::support::{episodes, observe, pattern, writer};

/// The first byte of the key of a pattern's row.
const PATTERN_ROWS: u8 = 2;

/// An index whose reads fail as sled's do after a power cut, until it is cleared.
struct CorruptIndex {
    rows: MemoryIndex,
    is_corrupt: Arc<AtomicBool>,
}

impl CorruptIndex {
    fn check(&self) -> io::Result<()> {
        if self.is_corrupt.load(Ordering::SeqCst) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "Read corrupted data",
            ));
        }
        Ok(())
    }
}

impl Index for CorruptIndex {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.check().and_then(|()| self.rows.get(key))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        self.check()
            .and_then(|()| self.rows.scan(prefix, from, visit))
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        self.rows.apply(batch)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        self.is_corrupt.store(false, Ordering::SeqCst);
        self.rows.clear()
    }
}

#[test]
fn every_access_rebuilds_a_corrupt_index() {
    type Access = fn(&Writer, &SpaceName) -> Result<usize>;
    let accesses: [(&str, Access); 8] = [
        ("get", |writer, space| {
            Ok(writer.get(space, &pattern("p"))?.iter().len())
        }),
        ("page", |writer, space| {
            Ok(writer.page(space, Key::default())?.0.len())
        }),
        ("ids", |writer, space| Ok(writer.all_ids(space)?.len())),
        ("dump", |writer, space| {
            Ok(writer.states(space, Key::default())?.0.len())
        }),
        ("embeddings", |writer, space| {
            Ok(writer.embeddings(space, 2)?.ids.len())
        }),
        ("history", |writer, space| {
            Ok(writer.history(space, &pattern("p"), true)?.len())
        }),
        ("citation", |writer, space| {
            let patterns = vec![pattern("p")];
            Ok(writer
                .cited_by_each(space, patterns, &episodes(&["e"]))?
                .len())
        }),
        // The write that meets the damage is rolled back.
        ("write", |writer, space| {
            let write = || writer.write(space, vec![(observe("p", &["f"], "p", &[1.0, 0.0]), 0)]);
            write().or_else(|_| write())
        }),
    ];

    let space = SpaceName::new("s").unwrap();
    for (name, access) in accesses {
        let is_corrupt = Arc::new(AtomicBool::new(false));
        let index = CorruptIndex {
            rows: MemoryIndex::default(),
            is_corrupt: is_corrupt.clone(),
        };
        let writer = writer(TemporaryFiles::default(), index);
        writer.create_space(&space).unwrap();
        let change = observe("p", &["e"], "p", &[1.0, 0.0]);
        writer.write(&space, vec![(change, 0)]).unwrap();

        is_corrupt.store(true, Ordering::SeqCst);
        assert_eq!(access(&writer, &space), Ok(1), "{name}");
        assert!(!is_corrupt.load(Ordering::SeqCst), "{name}");
    }
}

#[test]
fn a_compaction_that_misses_a_row_rebuilds_the_index_and_loses_nothing() {
    let index = MemoryIndex::default();
    let writer = writer(TemporaryFiles::default(), index.clone());
    let space = SpaceName::new("space").unwrap();
    writer.create_space(&space).unwrap();
    let change = Change::CiteMissing(pattern("tea"), episodes(&["one"]));
    writer.write(&space, vec![(change, 1)]).unwrap();

    let mut deletions = Batch::new();
    let mut visit = |key: &[u8], _: &[u8]| Ok(deletions.insert(key.into(), None).is_none());
    index.scan(&[PATTERN_ROWS], &[], &mut visit).unwrap();
    assert_eq!(deletions.len(), 1);
    index.apply(&deletions).unwrap();

    writer.rewrite().unwrap();
    assert!(writer.verify().unwrap().is_empty());
    let (ids, _) = writer.ids(&space, Key::default()).unwrap();
    assert_eq!(ids, [pattern("tea")]);
}
