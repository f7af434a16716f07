//! Tests backups that are cut short, or written while the store changes.

use std::io::{self, Write};
use std::time::Duration;

use consilience::{Error, ErrorKind, Observation, Store};

use super::{dump, ids, rain};

/// An output that runs a function when it gets the first line that contains `trigger`.
struct Paused<'a, F> {
    trigger: &'a str,
    run: Option<F>,
    text: String,
}

impl<F: FnOnce()> Write for Paused<'_, F> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.text.push_str(str::from_utf8(line).unwrap());
        if let Some(run) = self.run.take_if(|_| self.text.contains(self.trigger)) {
            run();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Backs up a store, and calls `run` at the first line that has `trigger`.
pub fn back_up(store: &Store, trigger: &str, run: impl FnOnce()) -> Result<String, Error> {
    let mut output = Paused {
        trigger,
        run: Some(run),
        text: String::new(),
    };
    store.dump(&mut output)?;
    assert!(output.run.is_none(), "no line has {trigger}");
    Ok(output.text)
}

fn with_tenants(store: Store) -> Store {
    for name in ["a", "b", "c"] {
        let feed = store.space(name).unwrap().feed("engine").unwrap();
        assert_eq!(feed.report([rain(1), rain(2)]).unwrap().changed, 2);
    }
    store
}

fn open(backup: &str) -> Store {
    Store::from_dump(&mut backup.as_bytes()).unwrap()
}

#[test]
fn a_backup_that_is_cut_at_any_byte_is_refused() {
    let store = Store::in_memory().unwrap();
    for name in ["a", "b", "ç"] {
        store.space(name).unwrap().cite("tea", ["ep-1"]).unwrap();
    }
    let backup = back_up(&store, "", || ()).unwrap();
    let backup = backup.trim_end().as_bytes();

    let copy = Store::in_memory().unwrap();
    for length in 1..backup.len() {
        let error = copy.load(&mut &backup[..length], None).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(
            error.to_string().contains("incomplete"),
            "{length}: {error}"
        );
    }
    assert_eq!(copy.spaces().unwrap(), [] as [consilience::SpaceName; 0]);
    assert_eq!(copy.load(&mut { backup }, None).unwrap().len(), 3);
}

#[test]
fn the_complete_lines_of_a_cut_backup_hold_whole_tenants() {
    let backup = back_up(&with_tenants(Store::in_memory().unwrap()), "", || ()).unwrap();
    let lines: Vec<&str> = backup.lines().collect();
    let per_tenant = lines.len() / 3;
    for count in per_tenant + 1..lines.len() {
        let cut = lines[..count].join("\n");
        let error = Store::from_dump(&mut cut.as_bytes())
            .err()
            .unwrap()
            .to_string();
        let complete = (count - 1) / per_tenant * per_tenant;
        assert!(
            error.contains(&format!("the first {complete} lines")),
            "{count}: {error}"
        );
    }

    let rescued = lines[..per_tenant].join("\n").replace(",\"more\":true", "");
    assert_eq!(open(&rescued).spaces().unwrap(), [".feed/a/engine", "a"]);
}

#[test]
fn a_backup_follows_changes_that_a_compaction_has_dropped_from_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let store = with_tenants(Store::open(&directory).unwrap());
    let space = store.space("a").unwrap();
    let backup = back_up(&store, "walks after rain", || {
        space.remove("rain-1").unwrap();
        space
            .observe(Observation::new("rain-2").text("edited"))
            .unwrap();
        space.observe(rain(3)).unwrap();
        store
            .maintenance()
            .erase_space("b", Duration::ZERO)
            .unwrap();
    });

    let copy = open(&backup.unwrap());
    assert_eq!(dump(&copy.space("a").unwrap()), dump(&space));
    assert!(copy.space("b").unwrap().is_empty().unwrap());
    assert_eq!(ids(&copy.space("c").unwrap()), ["rain-1", "rain-2"]);
}

#[cfg(feature = "net")]
#[test]
fn a_drop_fails_a_backup_only_during_the_turn_of_its_tenant() {
    let store = with_tenants(Store::in_memory().unwrap());
    let drop_space = |name| store.cluster().force_drop_space(name).unwrap();
    let backup = back_up(&store, "\"space\":\"a\"", || drop_space("b")).unwrap();
    assert_eq!(
        open(&backup).spaces().unwrap(),
        [".feed/a/engine", ".feed/c/engine", "a", "c"]
    );

    // The new replica is empty, and must not pass for the one with which the backup began.
    let replaced = back_up(&store, "\"space\":\"c\"", || {
        drop_space("c");
        store.cluster().add_space("c").unwrap();
        store.maintenance().compact().unwrap();
    });
    assert!(replaced.unwrap_err().to_string().contains("dropped"));
}
