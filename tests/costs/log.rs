//! A writer thread on a log that counts its reads and writes.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use consilience::storage::{Files, MemoryIndex, TemporaryFiles};
use consilience::writer::{Identity, IndexSource, Writer};
use consilience_crdt::model::{Change, EpisodeId, PatternId, SpaceName};

#[derive(Clone, Default)]
pub struct CountingLog {
    files: TemporaryFiles,
    counts: Arc<Mutex<Counts>>,
}

#[derive(Default)]
pub struct Counts {
    pub reads: usize,
    /// Those of the reads for which writes had to wait.
    pub reads_by_writer: usize,
    /// The size of each write, which ends with a file sync.
    pub writes: Vec<usize>,
}

impl CountingLog {
    /// Opens the log with an empty index, which replays it.
    pub fn open(&self) -> Writer {
        let index = IndexSource::Open(Arc::new(MemoryIndex::default()));
        Writer::open(Arc::new(self.clone()), index, Identity::new().unwrap(), 0).unwrap()
    }

    pub fn count(&self, work: impl FnOnce()) -> Counts {
        *self.counts.lock().unwrap() = Counts::default();
        work();
        std::mem::take(&mut self.counts.lock().unwrap())
    }
}

pub fn space(number: usize) -> SpaceName {
    SpaceName::new(&format!("tenant-{number}")).unwrap()
}

pub fn cite(pattern: usize, episode: usize) -> (Change, u64) {
    let pattern = PatternId::new(&format!("p{pattern}")).unwrap();
    let episode = EpisodeId::new(&format!("e{episode}")).unwrap();
    (Change::CiteMissing(pattern, [episode].into()), 1)
}

impl Files for CountingLog {
    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let is_writer = std::thread::current().name() == Some("consilience-writer");
        let mut counts = self.counts.lock().unwrap();
        counts.reads += 1;
        counts.reads_by_writer += usize::from(is_writer);
        self.files.read(at, buffer)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.counts.lock().unwrap().writes.push(bytes.len());
        self.files.write(at, bytes)
    }

    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        self.files.list()
    }

    fn create(&self, start: u64) -> io::Result<()> {
        self.files.create(start)
    }

    fn delete(&self, start: u64) -> io::Result<()> {
        self.files.delete(start)
    }

    fn cut(&self, at: u64) -> io::Result<()> {
        self.files.cut(at)
    }

    fn free(&self) -> io::Result<u64> {
        self.files.free()
    }
}
