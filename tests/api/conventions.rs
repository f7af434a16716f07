//! The public types implement the standard traits.

use std::fmt::Debug;
use std::hash::Hash;

use consilience::{
    Change, Cursor, Error, ErrorKind, Feed, Hit, Metadata, Monitor, Observation, Patterns, PeerId,
    Space, Store, Ticket, Watch, WatchStream,
};

/// This only has to compile.
const _: fn() = || {
    fn shared<T: Debug + Send + Sync + Unpin + 'static>() {}
    fn key<T: Eq + Hash>() {}

    shared::<(Store, Space, Feed, Monitor, Patterns, Watch, WatchStream)>();
    shared::<(Observation, Hit, Change, Error)>();
    #[cfg(feature = "net")]
    shared::<(consilience::Host, consilience::Tenant)>();
    key::<(Cursor, ErrorKind, Metadata, PeerId, Ticket)>();
};

#[test]
fn debug_names_a_handle_even_after_it_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().join("memories")).unwrap();
    let feed = store.space("notes").unwrap().feed("engine").unwrap();
    let open = format!("{feed:?}");
    assert!(
        open.contains("notes") && open.contains("memories"),
        "{open}"
    );

    store.close();
    assert_eq!(format!("{feed:?}"), open);
}

#[test]
fn debug_takes_no_lock_of_a_feed() {
    let feed = Store::in_memory()
        .unwrap()
        .space("s")
        .unwrap()
        .feed("engine")
        .unwrap();
    // The feed reads a report while it holds its lock.
    let report = std::iter::once_with(|| Observation::new("p").text(format!("{feed:?}")));
    assert_eq!(feed.report(report).unwrap().changed, 1);
}

#[test]
fn beliefs_can_be_iterated_by_reference() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.cite("tea", ["e"]).unwrap();
    let beliefs = space.current_beliefs().unwrap();
    let summaries = space.inspect().belief_summaries().unwrap();

    let pairs: Vec<_> = std::iter::zip(&*beliefs, &*summaries).collect();
    assert_eq!((pairs.len(), pairs[0].1.id()), (1, "tea"));
}
