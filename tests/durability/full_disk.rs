//! Fills and frees a real disk under a store that is in use. Needs root to mount a tmpfs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use consilience::{Error, ErrorKind, ErrorReason, Observation, Space, Store};
use consilience_sim::Random;

use crate::support::mount::Mount;
use crate::support::seeds;

/// How often a history opens the store, and how many steps it takes each time.
const LIVES: usize = 3;
const STEPS: usize = 40;
/// A history that takes longer has a call that does not return.
const HANG: Duration = Duration::from_secs(240);
const SPACE: &str = "default";

/// A small mounted file system.
struct Tmpfs {
    // Declared first, so that it is unmounted before its directory is deleted.
    _mount: Mount,
    directory: tempfile::TempDir,
}

impl Tmpfs {
    fn mount() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            _mount: Mount::small_disk(directory.path(), "48m"),
            directory,
        }
    }

    fn store(&self) -> PathBuf {
        self.directory.path().join("store")
    }

    fn filler(&self) -> PathBuf {
        self.directory.path().join("filler")
    }
}

/// Grows `filler` until its disk has only `free_bytes` left.
fn fill(filler: &Path, free_bytes: u64) {
    let mut options = File::options();
    let mut file = options.create(true).append(true).open(filler).unwrap();
    let zeros = vec![0; 1 << 20];
    while file.write_all(&zeros).is_ok() {}
    let length = file.metadata().unwrap().len();
    file.set_len(length.saturating_sub(free_bytes)).unwrap();
}

/// Returns the result of a call that may only fail for lack of space.
#[track_caller]
fn unless_full<T>(result: Result<T, Error>) -> Option<T> {
    if let Err(error) = &result {
        let is_full = error.reason() == Some(ErrorReason::DiskFull);
        assert!(is_full && !error.to_string().contains("damage"), "{error}");
    }
    result.ok()
}

/// Sends `to` what it is missing, as events or else as a dump.
fn sync(to: &Store, from: &Store) -> Result<(), Error> {
    let [target, source] = [to, from].map(|store| store.space(SPACE).unwrap());
    loop {
        let versions = target.replication().versions().unwrap();
        match source.replication().events_since(&versions) {
            Ok(events) if events.is_empty() => return Ok(()),
            Ok(events) => target.replication().apply(&events)?,
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
                return load(to, &source);
            }
        }
    }
}

fn load(to: &Store, from: &Space) -> Result<(), Error> {
    let mut dump = Vec::new();
    from.dump(&mut dump).unwrap();
    to.load(&mut dump.as_slice(), None).map(drop)
}

/// One random history, with the writes that were acknowledged in it.
struct History {
    random: Random,
    filler: PathBuf,
    peer: Store,
    /// The episodes of each pattern that was written locally.
    expected: BTreeMap<String, BTreeSet<String>>,
    /// The number of patterns that the peer has written, and how many are known to have arrived.
    peer_writes: usize,
    received: usize,
    refused: usize,
}

impl History {
    fn episodes(&mut self, count: usize) -> Vec<String> {
        let episode = |_| format!("{:0100x}", self.random.number());
        (0..count).map(episode).collect()
    }

    /// Writes `patterns` in one batch, each with `episodes` new episodes.
    fn write(&mut self, space: &Space, patterns: Vec<String>, episodes: usize, words: usize) {
        let has_metadata = self.random.percent(3);
        let mut batch = Vec::new();
        let mut observations = Vec::new();
        for id in patterns {
            let episodes = self.episodes(episodes);
            let text = format!("{}{}", "rain ".repeat(words), self.random.number());
            let vector = [1.0, self.random.pick(&[0.1, 0.5, 0.9])];
            let observation = Observation::new(&id).episodes(&episodes).text(text);
            let observation = observation.embedding("label", &vector);
            observations.push(if has_metadata {
                observation.metadata(BTreeMap::from([("line", 4)]))
            } else {
                observation
            });
            batch.push((id, episodes));
        }

        if unless_full(space.observe_all(observations)).is_none() {
            self.refused += 1;
            return;
        }
        for (id, episodes) in batch {
            self.expected.entry(id).or_default().extend(episodes);
        }
    }

    fn use_store(&mut self, store: &Store, space: &Space) {
        let large = format!("large-{}", self.random.below(8));
        let small = self.random.below(600);
        match self.random.below(20) {
            0..=2 => self.write(space, vec![format!("small-{small}")], 1, 1),
            3..=6 => self.write(space, vec![large], 1, 1),
            7..=10 => self.write(space, vec![large], 300, 1),
            11 => self.write(space, vec![format!("small-{small}")], 1, 10_000),
            12 => {
                let ids = (small..small + 100).map(|number| format!("small-{number}"));
                self.write(space, ids.collect(), 1, 1);
            }
            13 => {
                if unless_full(space.remove(&large)).is_some() {
                    self.expected.remove(&large);
                }
            }
            14 | 15 => {
                let id = format!("peer-{}", self.peer_writes);
                let count = self.random.pick(&[1, 300]);
                let peer_space = self.peer.space(SPACE).unwrap();
                peer_space.cite(id, self.episodes(count)).unwrap();
                self.peer_writes += 1;
                let synced = if self.random.percent(50) {
                    sync(store, &self.peer)
                } else {
                    load(store, &peer_space)
                };
                if unless_full(synced).is_some() {
                    self.received = self.peer_writes;
                }
            }
            16 => sync(&self.peer, store).unwrap(),
            17 if self.random.percent(40) => drop(unless_full(store.maintenance().compact())),
            17 => assert!(store.maintenance().verify().unwrap().is_empty()),
            _ => self.check(space),
        }
    }

    fn step(&mut self, store: &Store, space: &Space) {
        let filler = self.filler.clone();
        let free_bytes = self.random.pick(&[0, 0, 8_000, 100_000, 600_000]);
        match self.random.below(20) {
            0 | 1 => fill(&filler, free_bytes),
            2 => thread::scope(|scope| {
                // The disk fills up in the middle of a call.
                let filling = scope.spawn(|| fill(&filler, free_bytes));
                for _ in 0..3 {
                    self.use_store(store, space);
                }
                filling.join().unwrap();
            }),
            3 => drop(fs::remove_file(filler)),
            _ => self.use_store(store, space),
        }
    }

    /// Compares reads and searches with the acknowledged writes.
    fn check(&self, space: &Space) {
        let mut actual = BTreeMap::new();
        for pattern in space.iter().map(Result::unwrap) {
            let episodes = pattern.episodes.iter().map(ToString::to_string);
            actual.insert(pattern.id.to_string(), episodes.collect::<BTreeSet<_>>());
        }
        for number in 0..self.peer_writes {
            let has_arrived = actual.remove(&format!("peer-{number}")).is_some();
            assert!(has_arrived || number >= self.received, "peer-{number}");
        }
        assert!(actual == self.expected, "the patterns differ");

        for query in [space.query().text("rain"), space.query().vector(&[1.0; 2])] {
            assert_eq!(query.limit(1000).ids().unwrap().len(), actual.len());
        }
    }

    /// Takes random steps while another thread reads.
    fn live(&mut self, store: &Store) {
        let space = store.space(SPACE).unwrap();
        let (running, finished) = channel::<()>();
        let read = move |space: &Space| {
            while finished.try_recv() == Err(TryRecvError::Empty) {
                store.status().unwrap();
                space.get("large-0").unwrap();
                space.query().text("rain").limit(1).run().unwrap();
                thread::sleep(Duration::from_millis(10));
            }
        };

        thread::scope(|scope| {
            let _running = running;
            let space = &space;
            scope.spawn(move || read(space));
            (0..STEPS).for_each(|_| self.step(store, space));
        });
    }
}

/// Runs one history, and returns how many of its writes were refused.
fn run(seed: u64, directory: &Path, filler: PathBuf) -> usize {
    let mut history = History {
        random: Random::new(seed),
        filler,
        peer: Store::in_memory().unwrap(),
        expected: BTreeMap::new(),
        peer_writes: 0,
        received: 0,
        refused: 0,
    };

    for life in 1..=LIVES {
        let store = Store::open(directory).unwrap();
        history.live(&store);
        if life == LIVES {
            // The same process recovers.
            drop(fs::remove_file(&history.filler));
            let (space, refused) = (store.space(SPACE).unwrap(), history.refused);
            history.write(&space, vec!["last".into()], 300, 1);
            assert_eq!(history.refused, refused);
            assert_eq!(store.status().unwrap().write_failure, None);
            sync(&store, &history.peer).unwrap();
            sync(&history.peer, &store).unwrap();
        }
        store.close();
    }

    let store = Store::open(directory).unwrap();
    let [space, peer_space] = [&store, &history.peer].map(|store| store.space(SPACE).unwrap());
    history.check(&space);
    assert_eq!(space.replication().root(), peer_space.replication().root());
    assert!(store.maintenance().verify().unwrap().is_empty());
    history.refused
}

#[test]
#[ignore = "needs root"]
fn every_call_returns_and_no_acknowledged_write_is_lost() {
    for seed in seeds(2, 2) {
        let disk = Tmpfs::mount();
        let (directory, filler) = (disk.store(), disk.filler());
        let (sender, outcome) = channel();
        thread::spawn(move || sender.send(run(seed, &directory, filler)));
        match outcome.recv_timeout(HANG) {
            Ok(refused) => println!("seed {seed}: {refused} writes were refused"),
            Err(RecvTimeoutError::Timeout) => panic!("a call hangs with CONSILIENCE_SEED={seed}"),
            Err(RecvTimeoutError::Disconnected) => panic!("failed with CONSILIENCE_SEED={seed}"),
        }
    }
}

#[test]
#[ignore = "needs root"]
fn the_index_returns_to_disk_once_there_is_space() {
    let disk = Tmpfs::mount();
    let open = || Store::open(disk.store()).unwrap().space(SPACE).unwrap();
    open().cite("the-ferry", ["e"]).unwrap();
    let index = disk.store().join("index");
    fs::remove_dir_all(&index).unwrap();
    fill(&disk.filler(), 0);

    let is_on_disk = || {
        let generations = fs::read_dir(&index).into_iter().flatten().flatten();
        let mut files = generations.flat_map(|entry| fs::read(entry.path().join("db")));
        files.any(|bytes| bytes.windows(9).any(|part| part == b"the-ferry"))
    };
    let space = open();
    assert_eq!(space.len().unwrap(), 1);
    assert!(!is_on_disk());

    fs::remove_file(disk.filler()).unwrap();
    let deadline = Instant::now() + HANG;
    while !is_on_disk() {
        assert!(Instant::now() < deadline, "the index stays in memory");
        thread::sleep(Duration::from_millis(50));
    }

    space.cite("the-bus", ["e"]).unwrap();
    assert!(space.get("the-bus").unwrap().is_some());
    drop(space);
    let store = Store::open(disk.store()).unwrap();
    assert_eq!(store.space(SPACE).unwrap().len().unwrap(), 2);
    assert!(store.maintenance().verify().unwrap().is_empty());
}

/// Raising the format writes another file before the log, and fails every job of the same commit.
#[test]
#[ignore = "needs root"]
fn a_format_that_cannot_be_raised_is_reported_as_a_full_disk() {
    let disk = Tmpfs::mount();
    let store = Store::open(disk.store()).unwrap();
    store.space(SPACE).unwrap().cite("ferry", ["e"]).unwrap();
    store.close();

    // A copied sample would be upgraded when it is opened.
    let path = disk.store().join("FORMAT");
    let format = fs::read_to_string(&path).unwrap();
    let (fields, _) = format.split_once("check ").unwrap();
    let fields = fields.replace("format 5", "format 4");
    let check = &blake3::hash(fields.as_bytes()).to_hex()[..8];
    fs::write(&path, format!("{fields}check {check}\n").repeat(2)).unwrap();

    let store = Store::open(disk.store()).unwrap();
    let space = store.space(SPACE).unwrap();
    fill(&disk.filler(), 0);

    let observation = Observation::new("ferry").text("leaves at nine");
    assert!(unless_full(space.observe(observation.clone())).is_none());
    let failure = store.status().unwrap().write_failure;
    assert!(failure.is_some_and(|failure| failure.contains("disk format 5")));

    fs::remove_file(disk.filler()).unwrap();
    space.observe(observation).unwrap();
    let format = fs::read_to_string(path).unwrap();
    assert!(format.contains("\nformat 5\n"));
}

#[test]
#[ignore = "needs root"]
fn an_erasure_without_space_for_a_second_index_keeps_the_caches_of_other_spaces() {
    let disk = Tmpfs::mount();
    let store = Store::open(disk.store()).unwrap();
    let [erased, other] = ["erased", "other"].map(|name| store.space(name).unwrap());
    let cache = |space: &Space| space.inspect().cache_directory().unwrap();
    for space in [&erased, &other] {
        space.cite("ferry", ["e"]).unwrap();
        fs::create_dir(cache(space)).unwrap();
    }

    fill(&disk.filler(), 1_000_000);
    erased.erase(["ferry"], Duration::ZERO).unwrap();
    assert!(!cache(&erased).exists() && cache(&other).exists());
    assert!(other.get("ferry").unwrap().is_some());
}
