//! In-memory storage that simulates crashes: the log survives, and the index reverts to an earlier
//! state.

use std::io;
use std::sync::Arc;

use consilience_crdt::model::{Actor, Content, Dot, Hash4, Key, Versions};
use consilience_crdt::replica::{
    Index, IndexChange, Loaded, Memory, Place, Position, Record, Rule, Storage, Stored,
};

use super::Random;

/// Storage for a simulated node.
pub trait Medium: Storage + Default + Clone {
    /// Simulates a crash and returns the storage as the next process finds it.
    #[must_use]
    fn crash(self, keep: Keep, random: &mut Random) -> Self;
    /// Makes all changes durable.
    fn commit(&mut self) -> io::Result<()>;
    /// Sets how many bytes can still be written, or removes the limit.
    fn set_free(&mut self, free: Option<usize>);
}

/// Fast in-memory storage. A crash preserves the log and rolls the index back.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    current: Memory,
    /// The index as of the last sync.
    synced: Index,
    /// The batches applied since the last sync.
    batches: Vec<Vec<IndexChange>>,
    generation: u32,
}

impl Disk {
    /// Creates empty storage for a space that may have been dropped before.
    pub fn with_generation(generation: u32) -> Self {
        Self {
            generation,
            ..Self::default()
        }
    }
}

/// How much of the index survives a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keep {
    /// The synced state, and this many of the batches after it.
    Batches(usize),
    /// The whole index is lost.
    Nothing,
}

impl Medium for Disk {
    fn crash(mut self, keep: Keep, _: &mut Random) -> Self {
        if let Keep::Batches(count) = keep {
            self.batches.truncate(count);
            for rows in self.batches.drain(..) {
                self.synced.apply(rows);
            }
            self.current.set_index(Some(self.synced));
        } else {
            self.current.set_index(None);
        }
        let synced = self.current.index().clone();
        Self {
            current: self.current,
            synced,
            batches: Vec::new(),
            generation: self.generation,
        }
    }

    fn commit(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn set_free(&mut self, _: Option<usize>) {}
}

impl Storage for Disk {
    fn append(&mut self, record: &Arc<Record>) -> io::Result<Position> {
        self.current.append(record)
    }

    fn generation(&self) -> u32 {
        self.generation
    }

    fn log_start(&self) -> Position {
        self.current.log_start()
    }

    fn log_end(&self) -> Position {
        self.current.log_end()
    }

    fn read(&self, at: Position) -> io::Result<(Arc<Record>, Position)> {
        self.current.read(at)
    }

    fn first_missing(&self, versions: &Versions) -> Position {
        self.current.first_missing(versions)
    }

    fn is_complete_for(&self, has: &dyn Fn(&Actor, u64) -> bool) -> bool {
        self.current.is_complete_for(has)
    }

    fn hash(&self, dot: &Dot) -> io::Result<Hash4> {
        self.current.hash(dot)
    }

    fn content(&self, place: Place) -> io::Result<Option<Content>> {
        self.current.content(place)
    }

    fn truncate(&mut self, until: Position) -> io::Result<()> {
        self.current.truncate(until)
    }

    fn load(&self) -> io::Result<Loaded> {
        self.current.load()
    }

    fn pattern(&self, key: &Key) -> io::Result<Option<Stored>> {
        self.current.pattern(key)
    }

    fn apply(&mut self, mut rows: Vec<IndexChange>) -> io::Result<()> {
        rows.retain(|row| match row {
            IndexChange::Position(_) => Rule::Position.holds(),
            // Always keep the first row of a merge, which identifies it.
            IndexChange::Merge(Some(merge)) => {
                Rule::Progress.holds() || merge.next == Key::default()
            }
            _ => true,
        });
        self.batches.push(rows.clone());
        self.current.apply(rows)
    }

    fn sync_index(&mut self) -> io::Result<()> {
        self.synced = self.current.index().clone();
        self.batches.clear();
        Ok(())
    }
}
