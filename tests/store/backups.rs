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

/// Tests of the marks with which a backup keeps withheld spaces from being replicated.
#[cfg(feature = "net")]
mod withheld {
    use std::fs;

    use consilience::{Config, Loaded, PlacementState, SpaceName, Store};

    use super::{back_up, dump, open};

    const MARK: &str = ",\"withheld\":true";

    fn connect(store: &Store) {
        let config = Config {
            listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
            ..Config::default()
        };
        store.cluster().connect(config).unwrap();
    }

    /// A store that has chosen `team` and `drafts` but not `diary`, and has paused `drafts`.
    fn limited(store: Store) -> Store {
        for name in [".local", "diary", "drafts", "team"] {
            let space = store.space(name).unwrap();
            space.cite("kept", ["ep-1"]).unwrap();
            space.cite("removed", ["ep-1"]).unwrap();
            space.trash().put(["removed"], "ada").unwrap();
        }
        connect(&store);
        let chosen = ["drafts", "team"].map(|name| SpaceName::new(name).unwrap());
        store.cluster().choose_spaces(Some(&chosen)).unwrap();
        store.cluster().pause_space("drafts").unwrap();
        store
    }

    fn backup_of(store: &Store) -> String {
        back_up(store, "", || ()).unwrap()
    }

    fn limited_backup() -> String {
        backup_of(&limited(Store::in_memory().unwrap()))
    }

    fn marked(backup: &str) -> Vec<&str> {
        let headers = backup.lines().filter(|line| line.contains(MARK));
        headers
            .map(|line| line.split('"').nth(5).unwrap())
            .collect()
    }

    fn reported(loaded: &[Loaded]) -> Vec<&str> {
        let paused = loaded.iter().filter(|loaded| loaded.has_paused);
        paused.map(|loaded| loaded.space.as_str()).collect()
    }

    fn paused(store: &Store) -> Vec<SpaceName> {
        Vec::from_iter(store.cluster().saved_spaces().unwrap().paused)
    }

    #[test]
    fn a_backup_marks_paused_and_excluded_spaces_and_a_plain_dump_does_not() {
        let directory = tempfile::tempdir().unwrap();
        limited(Store::open(&directory).unwrap()).close();
        let offline = Store::open(&directory).unwrap();

        for store in [offline, limited(Store::in_memory().unwrap())] {
            let backup = backup_of(&store);
            assert_eq!(marked(&backup), ["diary", "drafts"]);
            assert_eq!(backup_of(&open(&backup)), backup);

            let mut plain = Vec::new();
            store.space("diary").unwrap().dump(&mut plain).unwrap();
            assert!(plain.starts_with(b"{\"dump\":1,\"space\":\"diary\"}\n"));
        }
    }

    #[test]
    fn a_load_and_a_restore_pause_only_the_marked_spaces_that_have_no_events() {
        let backup = limited_backup();
        for load in [Store::load, Store::restore] {
            for (has_drafts, expected) in [(false, &["diary", "drafts"][..]), (true, &["diary"])] {
                let directory = tempfile::tempdir().unwrap();
                let store = Store::open(&directory).unwrap();
                let drafts = store.space("drafts").unwrap();
                if has_drafts {
                    drafts.cite("own", ["ep-1"]).unwrap();
                }

                let loaded = load(&store, &mut backup.as_bytes(), None).unwrap();
                assert_eq!(reported(&loaded), expected);
                assert_eq!(paused(&store), expected);
                assert!(loaded.iter().all(|each| each.unknown_fields.is_empty()));
                let diary = store.space("diary").unwrap();
                assert!(diary.get("kept").unwrap().is_some());
                assert_eq!(diary.trash().list().unwrap().len(), 1);
            }
        }
    }

    #[test]
    fn a_load_of_one_space_pauses_only_its_destination() {
        let directory = tempfile::tempdir().unwrap();
        let source = Store::open(directory.path().join("source")).unwrap();
        source.space("diary").unwrap().cite("a", ["ep-1"]).unwrap();
        source.cluster().choose_spaces(Some(&[])).unwrap();

        let store = Store::open(directory.path().join("store")).unwrap();
        let (single, several) = (backup_of(&source), limited_backup());
        for (backup, space) in [
            (&single, "renamed"),
            (&single, ".own"),
            (&several, "drafts"),
        ] {
            store.load(&mut backup.as_bytes(), Some(space)).unwrap();
        }
        assert_eq!(paused(&store), ["drafts", "renamed"]);
    }

    #[test]
    fn a_backup_without_marks_pauses_nothing() {
        let backup = limited_backup().replace(MARK, "");
        let store = Store::in_memory().unwrap();
        let loaded = store.load(&mut backup.as_bytes(), None).unwrap();
        assert_eq!((loaded.len(), reported(&loaded).len()), (4, 0));
    }

    #[test]
    fn an_in_memory_store_keeps_the_pauses_when_it_connects() {
        let backup = limited_backup();
        let store = Store::in_memory().unwrap();
        store.load(&mut backup.as_bytes(), None).unwrap();

        connect(&store);
        let mut placement = store.cluster().placement().unwrap();
        placement.retain(|each| each.state == PlacementState::Replicated);
        let replicated: Vec<_> = placement.into_iter().map(|each| each.space).collect();
        assert_eq!(replicated, ["team"]);
        let diary = open(&backup).space("diary").unwrap();
        assert_eq!(dump(&store.space("diary").unwrap()), dump(&diary));
    }

    #[test]
    fn a_store_whose_limits_are_unreadable_marks_every_space() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        limited(Store::open(path).unwrap()).close();
        for name in ["peers.json", "spaces.json"] {
            fs::write(path.join(name), "{").unwrap();
        }
        let backup = backup_of(&Store::open(path).unwrap());
        assert_eq!(marked(&backup), ["diary", "drafts", "team"]);
    }
}
