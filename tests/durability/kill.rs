//! Kills processes while they write, and checks that no acknowledged write is lost.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use consilience::{Damage, Observation, Space, Store};
use consilience_sim::Random;

use crate::support::{child, seeds, size, variable};

/// The variable that passes a child process the seed for its compactions.
const CHILD_SEED: &str = "CONSILIENCE_TEST_CHILD_SEED";
/// Approximate time to open a store and make a few writes, in microseconds.
const KILL_WINDOW_MICROS: u64 = 20_000;
/// Number of new patterns in a bulk write, enough for the index to buffer them.
const BULK_PATTERNS: usize = 150;
/// Number of bulk writes from one forced write-back to the next.
const WRITE_BACK_INTERVAL: usize = 3;

/// Returns the number of completed writes, which the pattern "count" records as episodes.
pub fn count(space: &Space) -> usize {
    space
        .get("count")
        .unwrap()
        .map_or(0, |count| count.episodes.len())
}

/// Increments the count, and writes a filler pattern in the same batch to grow the log.
pub fn write(space: &Space, number: usize, dimensions: usize) -> Result<(), consilience::Error> {
    let embedding = vec![1.5; dimensions];
    let filler = Observation::new(format!("filler-{}", number % 10)).episodes(["e"]);
    space.observe_all([
        Observation::new("count").episodes([number.to_string()]),
        filler.embedding(number.to_string(), &embedding),
    ])?;
    Ok(())
}

/// Writes until the process is killed. Prints the number of each write once it is durable.
fn write_forever(folder: &str) {
    println!("\nopening");
    let store = Store::open(folder).unwrap();
    let space = store.space("default").unwrap();
    let mut random = Random::new(variable(CHILD_SEED).unwrap());
    for number in count(&space)..usize::MAX {
        write(&space, number, 1_000 + number % 1_000).unwrap();
        println!("\ndurable {number}");
        if random.percent(1) {
            store.maintenance().compact().unwrap();
        }
    }
}

/// Like [`write_forever`], but the index buffers the updates and writes them back later.
fn write_batches_forever(folder: &str) {
    println!("\nopening");
    let store = Store::open(folder).unwrap();
    let space = store.space("default").unwrap();
    let writer = store.writer().unwrap();
    let index = || writer.reader().index();
    for number in space.len().unwrap() / BULK_PATTERNS..usize::MAX {
        let write_backs = index().write_backs();

        // Add patterns, and overwrite those of the previous batch.
        let patterns = number.saturating_sub(1) * BULK_PATTERNS..(number + 1) * BULK_PATTERNS;
        let observe = |id: usize| Observation::new(id.to_string()).text(number.to_string());
        space.observe_all(patterns.map(observe)).unwrap();
        println!("\ndurable {number}");

        if (number + 1).is_multiple_of(WRITE_BACK_INTERVAL) {
            // The row of a new space is buffered too.
            store.space(format!("space-{number}")).unwrap();
            index().drain().unwrap();
            if index().write_backs() > write_backs {
                println!("\nwritten back");
            }
        }
    }
}

#[test]
fn killed_processes_lose_no_acknowledged_write() {
    if let Some(folder) = child::input() {
        return write_forever(&folder);
    }

    for seed in seeds(1, 1) {
        kill_repeatedly(seed, size(8, 60), None, check);
    }
}

#[test]
fn killed_bulk_writers_leave_an_index_that_matches_the_log() {
    if let Some(folder) = child::input() {
        return write_batches_forever(&folder);
    }

    // The first process completes one write-back, and is killed around the second one.
    let first_writes = Some(2 * WRITE_BACK_INTERVAL);
    for seed in seeds(1, 1) {
        let write_backs = kill_repeatedly(seed, size(2, 15), first_writes, check_batches);
        assert!(write_backs > 0, "no process has written back its buffer");
    }
}

/// Runs the current test in child processes on one store, and kills each after a random number of
/// writes, or the first one after `first_writes`. Returns how many write-backs they reported.
///
/// After a kill, calls `check` with the store's directory, the number of acknowledged writes, and a
/// description of the round.
fn kill_repeatedly(
    seed: u64,
    kills: u64,
    mut first_writes: Option<usize>,
    check: fn(&Path, usize, &str),
) -> usize {
    let folder = tempfile::tempdir().unwrap();
    let mut random = Random::new(seed);
    let mut durable = 0;
    let mut write_backs = 0;
    for kill in 0..kills {
        let mut process = child::command(folder.path())
            .env(CHILD_SEED, random.clone().number().to_string())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();

        let output = BufReader::new(process.stdout.take().unwrap());
        let mut lines = output.lines().map_while(Result::ok);
        assert!(lines.any(|line| line == "opening"));
        let mut written = lines
            .inspect(|line| write_backs += usize::from(line == "written back"))
            .filter_map(|line| line.strip_prefix("durable ")?.parse().ok());

        // Kill every fourth process while it opens the store.
        let writes = if kill % 4 == 3 {
            0
        } else {
            1 + random.below(10)
        };
        let writes = first_writes.take().unwrap_or(writes);
        let mut next = || written.next().expect("the child writes until it is killed");
        let before = (0..writes).map(|_| next()).last();
        thread::sleep(Duration::from_micros(random.between(0, KILL_WINDOW_MICROS)));
        process.kill().unwrap();
        process.wait().unwrap();

        let last: Option<usize> = written.last().max(before);
        durable = durable.max(last.map_or(0, |last| last + 1));
        check(folder.path(), durable, &format!("after kill {kill}"));
    }
    assert!(durable > 0, "no process has written anything");
    println!("{durable} writes survived");
    write_backs
}

/// Asserts that all acknowledged bulk writes are whole, and that the index matches the log.
fn check_batches(folder: &Path, durable: usize, when: &str) {
    let store = Store::open(folder).unwrap();
    let patterns = store.space("default").unwrap().len().unwrap();
    assert!(patterns >= durable * BULK_PATTERNS, "{when}: {patterns}");
    assert_eq!(patterns % BULK_PATTERNS, 0, "{when}");
    let damage = store.maintenance().verify().unwrap();
    assert_eq!(damage, Damage::default(), "{when}");
}

/// Asserts that all acknowledged writes are present and that no batch is partially applied.
fn check(folder: &Path, durable: usize, when: &str) {
    let space = Store::open(folder).unwrap().space("default").unwrap();
    let recovered = count(&space);
    assert!(
        recovered >= durable,
        "{when}: {recovered} writes, but {durable} were durable"
    );

    for filler in 0..10 {
        let newest = (0..recovered).rev().find(|number| number % 10 == filler);
        let label = space
            .get(format!("filler-{filler}"))
            .unwrap()
            .and_then(|pattern| pattern.label);
        let label = label.map(|label| label.to_string());
        assert_eq!(
            label,
            newest.map(|number| number.to_string()),
            "{when}: a write was applied partially"
        );
    }
}
