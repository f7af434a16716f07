//! Long-running commands build the search index before the first search.

use std::fs;
use std::path::Path;

use consilience::{Observation, Store};

use crate::{Served, ok, until};

fn write_notes(store: &Store) {
    let note = |number| {
        Observation::new(format!("p{number}"))
            .episodes(["e"])
            .text(format!("ferry number {number}"))
    };
    let space = store.space("default").unwrap();
    space.observe_all((0..6000).map(note)).unwrap();
}

fn has_search_index(store: &Path) -> bool {
    let files = fs::read_dir(store.join("index")).unwrap();
    let mut names = files.map(|file| file.unwrap().file_name());
    names.any(|name| name.to_str().unwrap().starts_with("search-"))
}

#[test]
#[ignore = "slow"]
fn serve_indexes_patterns_that_arrive_after_it_starts() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let _served = Served::start(&path, &[]);
    let store = Store::options().attached().open(&path).unwrap();
    write_notes(&store);

    until("the index is saved", || has_search_index(&path));
    let space = store.space("default").unwrap();
    until("the build ends", || {
        space.inspect().indexing_progress().unwrap().is_none()
    });
    assert!(ok(&path, &["search", "4711"]).contains("p4711"));
}

#[test]
#[ignore = "slow"]
fn background_indexing_continues_after_a_takeover() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let served = Served::start(&path, &[]);
    let store = Store::options().shared().open(&path).unwrap();
    store.maintenance().index_in_background().unwrap();

    served.kill();
    write_notes(&store);
    until("the index is saved", || has_search_index(&path));
}
