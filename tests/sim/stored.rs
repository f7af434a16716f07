//! The production storage layer over in-memory files, with torn writes and full disks.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use consilience::storage::{Disk, SpaceStorage, TemporaryFiles};
use consilience_crdt::model::{
    Actor, Content, Digest, Dot, EpisodeId, Event, Hash4, Key, Size, SpaceName, Versions,
};
use consilience_crdt::replica::{
    Excerpt, InPlace, IndexChange, Leaf, Loaded, Place, Places, Position, Record, Storage,
    Stored as StoredPattern,
};

use super::disk::{Keep, Medium};
use super::{CrashingIndex, Random};

/// The approximate number of index rows that one batch changes.
const ROWS_PER_BATCH: usize = 4;

/// A [`Medium`] that runs the real log and index code of [`consilience::storage`].
pub struct Stored {
    files: TemporaryFiles,
    index: CrashingIndex,
    disk: Arc<Mutex<Disk>>,
    space: SpaceStorage,
}

impl Stored {
    fn open(files: TemporaryFiles, index: CrashingIndex) -> Self {
        let disk = Disk::open(Arc::new(files.clone()), Arc::new(index.clone()));
        let disk = Arc::new(Mutex::new(disk.expect("these files can be opened")));
        let name = SpaceName::new("space").expect("a short name");
        let space = SpaceStorage::open(disk.clone(), &name).expect("a store with this space");
        Self {
            files,
            index,
            disk,
            space,
        }
    }
}

impl Default for Stored {
    fn default() -> Self {
        Self::open(TemporaryFiles::default(), CrashingIndex::default())
    }
}

impl Medium for Stored {
    fn crash(self, keep: Keep, random: &mut Random) -> Self {
        let Self {
            files,
            index,
            disk,
            space,
        } = self;
        drop(space);
        let disk = Arc::into_inner(disk).and_then(|disk| disk.into_inner().ok());
        let buffer = disk
            .expect("this is the last handle of the disk")
            .into_buffer();
        // Simulate a torn write: only a prefix of the buffer reaches the disk.
        files.tear(&buffer[..random.below(buffer.len() + 1)]);
        files.set_free(None);
        let index = match keep {
            Keep::Batches(count) => {
                index.after_crash(ROWS_PER_BATCH * count + random.below(ROWS_PER_BATCH))
            }
            Keep::Nothing => CrashingIndex::default(),
        };
        Self::open(files, index)
    }

    fn commit(&mut self) -> io::Result<()> {
        self.disk.lock().expect("mutex is not poisoned").commit()
    }

    fn set_free(&mut self, free: Option<usize>) {
        self.files.set_free(free);
    }
}

impl Clone for Stored {
    fn clone(&self) -> Self {
        Self::open(self.files.copy(), self.index.copy())
    }
}

impl Storage for Stored {
    fn append(&mut self, record: &Arc<Record>) -> io::Result<Position> {
        self.space.append(record)
    }

    fn log_start(&self) -> Position {
        self.space.log_start()
    }

    fn log_end(&self) -> Position {
        self.space.log_end()
    }

    fn read(&self, at: Position) -> io::Result<(Arc<Record>, Position)> {
        self.space.read(at)
    }

    fn visit_events(
        &self,
        range: &mut Range<Position>,
        visit: &mut dyn FnMut(&Dot, &[u8]) -> bool,
    ) -> io::Result<()> {
        self.space.visit_events(range, visit)
    }

    fn first_missing(&self, versions: &Versions) -> Position {
        self.space.first_missing(versions)
    }

    fn is_complete_for(&self, has: &dyn Fn(&Actor, u64) -> bool) -> bool {
        self.space.is_complete_for(has)
    }

    fn hash(&self, dot: &Dot) -> io::Result<Hash4> {
        let hash = self.space.hash(dot)?;
        if dot.counter > 0 {
            let indexed = self.space.indexed_hash(dot)?;
            assert_eq!(hash, indexed, "the hash of {dot:?} in memory is stale");
        }
        Ok(hash)
    }

    fn content(&self, place: Place) -> io::Result<Option<Content>> {
        self.space.content(place)
    }

    fn truncate(&mut self, until: Position) -> io::Result<()> {
        self.space.truncate(until)
    }

    fn start_file(&mut self) -> io::Result<()> {
        self.space.start_file()
    }

    fn load(&self) -> io::Result<Loaded> {
        self.space.load()
    }

    fn pattern(&self, key: &Key) -> io::Result<Option<StoredPattern>> {
        self.space.pattern(key)
    }

    fn excerpt(&self, key: &Key, sought: &BTreeSet<EpisodeId>) -> io::Result<Option<Excerpt>> {
        self.space.excerpt(key, sought)
    }

    fn leaf(&self, key: &Key) -> io::Result<Option<Leaf>> {
        self.space.leaf(key)
    }

    fn digest(&self, key: &Key) -> io::Result<(Digest, Size)> {
        self.space.digest(key)
    }

    fn apply_in_place(
        &mut self,
        key: &Key,
        event: &Event,
        contents: &Places,
    ) -> io::Result<InPlace> {
        self.space.apply_in_place(key, event, contents)
    }

    fn apply(&mut self, changes: Vec<IndexChange>) -> io::Result<()> {
        self.space.apply(changes)
    }

    fn sync_index(&mut self) -> io::Result<()> {
        self.space.sync_index()
    }
}
