//! Imports that take several writes: what they store, and how much memory and I/O they need.
//!
//! This is a separate test binary because it measures the whole process. Its tests take turns.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use consilience::{Space, Store};
use consilience_memory::{Import, ImportLedger, Imported, Memory, text};
use itertools::Itertools;
use peak_alloc::PeakAlloc;
use serde_json::json;
use tempfile::TempDir;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// More lines than an import writes at once.
const LINES: usize = 2500;

/// A store next to a directory of notes.
struct Machine {
    store: Store,
    home: TempDir,
    _turn: MutexGuard<'static, ()>,
}

impl Machine {
    fn new() -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join("notes")).unwrap();
        Self {
            store: Store::open(home.path().join("store")).unwrap(),
            home,
            _turn: turn,
        }
    }

    fn write(&self, file: &str, content: &str) {
        fs::write(self.home.path().join("notes").join(file), content).unwrap();
    }

    fn space(&self) -> Space {
        self.store.space("default").unwrap()
    }

    fn import(&self) -> Imported {
        let notes = self.home.path().join("notes");
        let ledger = ImportLedger::open(&self.store, &self.home.path().join("store")).unwrap();
        let parsed = Import::read(&notes).unwrap();
        Memory::new(self.space())
            .import_tracked(&notes, &parsed, &ledger)
            .unwrap()
    }

    /// Returns the episodes of the pattern with this text, without their tags and times.
    fn sources(&self, wanted: &str) -> Vec<String> {
        let patterns = self.space().snapshot().unwrap();
        let pattern = patterns.values().find(|pattern| text(pattern) == wanted);
        let episodes = pattern.unwrap().episodes.iter();
        episodes
            .map(|episode| episode.as_str().split('-').next().unwrap().into())
            .collect()
    }
}

fn log(numbers: Range<usize>) -> String {
    let items = numbers.map(|number| format!("- item number {number} of the list"));
    format!("# Log\n{}\n", items.format("\n"))
}

#[test]
#[ignore = "slow"]
fn a_fact_that_repeats_in_a_later_write_is_added_once_and_cites_each_file_once() {
    let machine = Machine::new();
    machine.write("a.md", &format!("{}{}", log(0..LINES), log(0..1)));
    machine.write("b.md", &log(0..1));
    let imported = machine.import();
    assert_eq!((imported.entities, imported.observations), (1, LINES));
    for pattern in ["note", "item number 0 of the list"] {
        let sources = machine.sources(pattern);
        assert_eq!(sources, ["import of a.md", "import of b.md"]);
    }

    let root = machine.space().replication().root().unwrap();
    assert_eq!(machine.import().observations, 0);
    assert_eq!(machine.space().replication().root().unwrap(), root);
}

#[test]
#[ignore = "slow"]
fn a_large_file_of_a_server_is_exported_in_its_order_and_without_duplicates() {
    let machine = Machine::new();
    let facts = (0..LINES).map(|number| format!("fact {number}"));
    let facts = facts.collect_vec();
    let anna = json!({ "type": "entity", "name": "Anna", "entityType": "", "observations": facts });
    let knows = |from: &str, number: usize| {
        let to = format!("friend {number}");
        json!({ "type": "relation", "from": from, "to": to, "relationType": "knows" })
    };
    let relations = (0..LINES).map(|number| knows("Anna", number));
    let content = [anna].into_iter().chain(relations).join("\n");
    machine.write("memory.txt", &format!("{content}\n{}", knows("anna", 0)));
    assert_eq!(machine.import().relations, LINES);

    let exported = machine.home.path().join("exported");
    Memory::new(machine.space()).export(&exported).unwrap();
    let is_equal = fs::read_to_string(exported).unwrap() == content;
    assert!(is_equal, "the export differs from the input");
}

#[test]
#[ignore = "slow"]
fn a_first_import_needs_little_memory_for_each_line() {
    const COUNT: usize = 20_000;
    // Includes the index rows that the store buffers, which take most of it.
    const BYTES_PER_LINE: usize = 2000;

    let machine = Machine::new();
    machine.write("log.md", &log(0..COUNT));
    let before = ALLOCATOR.current_usage();
    ALLOCATOR.reset_peak_usage();
    assert_eq!(machine.import().observations, COUNT);
    let used = (ALLOCATOR.peak_usage() - before) / COUNT;
    assert!(used < BYTES_PER_LINE, "{used} bytes for each line");
}

/// Each commit takes at least one system call that writes.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow"]
fn changed_lines_share_their_commits() {
    let write_calls = || {
        let counters = fs::read_to_string("/proc/self/io").unwrap();
        let count = counters
            .lines()
            .find_map(|line| line.strip_prefix("syscw: "));
        count.unwrap().parse::<usize>().unwrap()
    };

    let machine = Machine::new();
    machine.write("log.md", &log(0..LINES));
    machine.import();
    machine.write("log.md", &log(LINES..2 * LINES));
    let before = write_calls();
    assert_eq!(machine.import().retracted.len(), LINES);
    let calls = write_calls() - before;
    assert!(calls < LINES, "{calls} writes for {LINES} lines");
    assert_eq!(machine.space().len().unwrap(), 1 + LINES);
}
