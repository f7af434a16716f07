//! Compares the store with sled, `SQLite` and redb on the same rows, with durable writes. Run it
//! with `cargo bench -p benches --bench databases`.
//!
//! Each pattern has 24 episodes and 800 dimensions.

use std::fs::File;
use std::hint::black_box;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use benches::{directory_size, random_vector, seconds};
use consilience::{Observation, Space, Store};
use fastrand::Rng;
use redb::{ReadableDatabase, ReadableTable, TableDefinition};
use rusqlite::Connection;
use serde_bytes::ByteBuf;

const PATTERNS: usize = 20_000;
const BATCH: usize = 256;
const SINGLE: usize = 500;
const WRITERS: usize = 64;
/// The number of writes per writer thread.
const WRITES_PER_THREAD: usize = 50;
const EPISODES: usize = 24;
/// 3,200 bytes.
const DIMENSIONS: usize = 800;
/// Enough bytes for an encoded row.
const ROW_CAPACITY: usize = 4096;

fn id(number: usize) -> String {
    format!("pattern-{number:05}")
}

fn episodes(number: usize) -> Vec<String> {
    (0..EPISODES)
        .map(|at| format!("episode-{:06}", number * 7 + at))
        .collect()
}

fn embedding(number: usize, round: usize) -> Vec<f32> {
    let mut random = Rng::with_seed((number + round * PATTERNS) as u64);
    random_vector(&mut random, DIMENSIONS)
}

fn observation(number: usize, round: usize) -> Observation {
    Observation::new(id(number))
        .episodes(episodes(number))
        .embedding("what it is about", &embedding(number, round))
        .confidence(0.75)
}

/// The row that an application would store in a plain database for the same pattern.
type Row = (Vec<String>, String, f64, ByteBuf);

fn row(number: usize, round: usize) -> Vec<u8> {
    let values = embedding(number, round)
        .iter()
        .flat_map(|v| v.to_le_bytes())
        .collect::<Vec<_>>();
    let row: Row = (
        episodes(number),
        "what it is about".into(),
        0.75,
        ByteBuf::from(values),
    );

    let mut bytes = Vec::with_capacity(ROW_CAPACITY);
    rmp_serde::encode::write(&mut bytes, &row).expect("enough memory");
    bytes
}

fn decode(bytes: &[u8]) {
    let row: Row = rmp_serde::from_slice(bytes).expect("an intact row");
    black_box(row);
}

/// The total seconds for each workload, and the 99th percentile read latency under concurrent
/// writes.
#[derive(Default)]
struct Times {
    load: f64,
    single: f64,
    writers: f64,
    get: f64,
    get_p99: f64,
}

/// Runs `write` on many threads while another calls `get`. Returns the total time and the 99th
/// percentile latency of `get`, in seconds.
fn concurrent_writes(write: impl Fn(usize) + Sync, get: impl Fn(usize) + Sync) -> (f64, f64) {
    let is_done = AtomicBool::new(false);
    let mut times = Vec::new();
    let mut total = 0.0;
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut times = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                times.push(seconds(|| get(times.len() * 7_919 % PATTERNS)));
            }
            times
        });
        total = seconds(|| {
            thread::scope(|scope| {
                for writer in 0..WRITERS {
                    let write = &write;
                    scope.spawn(move || {
                        for index in 0..WRITES_PER_THREAD {
                            write(writer * WRITES_PER_THREAD + index);
                        }
                    });
                }
            });
        });
        is_done.store(true, Ordering::Relaxed);
        times = reader.join().expect("no panic");
    });
    times.sort_by(f64::total_cmp);
    (total, times[times.len() * 99 / 100])
}

/// A database under test.
trait Database: Sync {
    /// Writes these patterns in one durable batch.
    fn write(&self, numbers: Range<usize>, round: usize);
    /// Reads and decodes a pattern.
    fn get(&self, number: usize);

    fn measure(&self) -> Times {
        let load = seconds(|| {
            for start in (0..PATTERNS).step_by(BATCH) {
                self.write(start..PATTERNS.min(start + BATCH), 0);
            }
        });
        let write = |number, round| self.write(number..number + 1, round);
        let single = seconds(|| {
            for number in 0..SINGLE {
                write(number, 1);
            }
        });
        let (writers, get_p99) =
            concurrent_writes(|number| write(number, 2), |number| self.get(number));
        let get = seconds(|| {
            for number in 0..PATTERNS {
                self.get(number * 7_919 % PATTERNS);
            }
        });
        Times {
            load,
            single,
            writers,
            get,
            get_p99,
        }
    }
}

impl Database for Space {
    fn write(&self, numbers: Range<usize>, round: usize) {
        let observations = numbers.map(|number| observation(number, round));
        self.observe_all(observations).expect("enough space");
    }

    fn get(&self, number: usize) {
        assert!(
            Space::get(self, id(number))
                .expect("an intact store")
                .is_some()
        );
    }
}

struct Sled {
    db: sled::Db,
    file: PathBuf,
}

impl Sled {
    fn new(folder: &Path) -> Self {
        let db = sled::Config::new()
            .path(folder)
            .open()
            .expect("an empty folder");
        Self {
            db,
            file: folder.join("db"),
        }
    }
}

impl Database for Sled {
    fn write(&self, numbers: Range<usize>, round: usize) {
        let mut batch = sled::Batch::default();
        for number in numbers {
            batch.insert(id(number).as_str(), row(number, round));
        }
        self.db.apply_batch(batch).expect("enough space");
        self.db.flush().expect("enough space");
        // On Linux, sled's flush does not wait for the disk.
        File::open(&self.file)
            .and_then(|file| file.sync_data())
            .expect("sled's data file");
    }

    fn get(&self, number: usize) {
        let row = self
            .db
            .get(id(number))
            .expect("an intact database")
            .expect("a stored row");
        decode(&row);
    }
}

/// A write connection and a read connection, each used by one thread at a time.
struct Sqlite([Mutex<Connection>; 2]);

impl Sqlite {
    fn new(folder: &Path) -> Self {
        let connect = || {
            let connection = Connection::open(folder.join("db")).expect("a writable folder");
            let settings = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
                CREATE TABLE IF NOT EXISTS patterns (id TEXT PRIMARY KEY, content BLOB) WITHOUT ROWID;";
            connection
                .execute_batch(settings)
                .expect("valid statements");
            Mutex::new(connection)
        };
        Self([connect(), connect()])
    }
}

impl Database for Sqlite {
    fn write(&self, numbers: Range<usize>, round: usize) {
        let mut connection = self.0[0].lock().unwrap_or_else(PoisonError::into_inner);
        let transaction = connection.transaction().expect("no other writer");
        for number in numbers {
            let insert = "INSERT OR REPLACE INTO patterns VALUES (?, ?)";
            let mut insert = transaction
                .prepare_cached(insert)
                .expect("a valid statement");
            insert
                .execute((id(number), row(number, round)))
                .expect("enough space");
        }
        transaction.commit().expect("enough space");
    }

    fn get(&self, number: usize) {
        let connection = self.0[1].lock().unwrap_or_else(PoisonError::into_inner);
        let select = "SELECT content FROM patterns WHERE id = ?";
        let mut select = connection
            .prepare_cached(select)
            .expect("a valid statement");
        let row: Vec<u8> = select
            .query_one([id(number)], |row| row.get(0))
            .expect("a stored row");
        decode(&row);
    }
}

const TABLE: TableDefinition<&str, &[u8]> = TableDefinition::new("patterns");

impl Database for redb::Database {
    fn write(&self, numbers: Range<usize>, round: usize) {
        let transaction = self.begin_write().expect("an intact database");
        {
            let mut table = transaction.open_table(TABLE).expect("an intact database");
            for number in numbers {
                let row = row(number, round);
                table
                    .insert(id(number).as_str(), row.as_slice())
                    .expect("enough space");
            }
        }
        transaction.commit().expect("enough space");
    }

    fn get(&self, number: usize) {
        let transaction = self.begin_read().expect("an intact database");
        let table = transaction.open_table(TABLE).expect("an intact database");
        let row = table
            .get(id(number).as_str())
            .expect("an intact database")
            .expect("a stored row");
        decode(row.value());
    }
}

/// A workload's name, its number of operations, and an accessor for its time.
type Workload = (&'static str, usize, fn(&Times) -> f64);

fn main() {
    let folders = [(); 4].map(|()| tempfile::tempdir().expect("a writable disk"));
    let [own, sled, sqlite, redb] = folders.each_ref().map(tempfile::TempDir::path);
    let store = Store::open(own).expect("an empty folder");
    let times = [
        store.space("default").expect("a new space").measure(),
        Sled::new(sled).measure(),
        Sqlite::new(sqlite).measure(),
        redb::Database::create(redb.join("db"))
            .expect("an empty folder")
            .measure(),
    ];

    let workloads: [Workload; 5] = [
        ("write, batches of 256", PATTERNS, |times| times.load),
        ("single durable write", SINGLE, |times| times.single),
        (
            "durable write, 64 threads",
            WRITERS * WRITES_PER_THREAD,
            |times| times.writers,
        ),
        ("get, decoded", PATTERNS, |times| times.get),
        ("get while 64 threads write, 99th percentile", 1, |times| {
            times.get_p99
        }),
    ];
    println!("| µs per pattern | consilience | sled | SQLite | redb |");
    println!("|---|---:|---:|---:|---:|");
    for (name, count, read) in workloads {
        print!("| {name}");
        for times in &times {
            print!(
                " | {:.1}",
                read(times) * 1e6 / f64::from(u32::try_from(count).unwrap_or(1))
            );
        }
        println!(" |");
    }

    let payload = (PATTERNS * (4 * DIMENSIONS + EPISODES * 14)) as u64;
    let sizes = [own, sled, sqlite, redb].map(|folder| directory_size(folder) * 100 / payload);
    println!("\ndisk, % of the payload, in the same order: {sizes:?}");
}
