//! The text of a deleted pattern expires after 90 days, whether or not anyone lists deletions.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use consilience::tombstone::space_of;
use consilience::writer::milliseconds;
use consilience::{Metadata, Observation, Space, Store};

const EMBEDDING: [f32; 2] = [1.0, 0.5];

fn tombstones(store: &Store, space: &str) -> Space {
    store.space(space_of(&space.try_into().unwrap())).unwrap()
}

/// Adds a label, a text and metadata that all contain `secret-of-ID`.
fn with_secrets(observation: Observation, id: &str) -> Observation {
    let metadata = Metadata::from_json(&format!(r#"{{"note": "secret-of-{id}"}}"#)).unwrap();
    observation
        .label(format!("label secret-of-{id}"))
        .text(format!("text secret-of-{id}"))
        .metadata(&metadata)
        .confidence(0.5)
}

/// Writes a pattern, and then what `Space::forget` would have written `days` days ago.
fn forget_days_ago(store: &Store, space: &str, id: &str, days: u64, embedding: Option<&[f32]>) {
    let content = || {
        let observation = with_secrets(Observation::new(id), id);
        match embedding {
            Some(embedding) => observation.vector(embedding),
            None => observation,
        }
    };
    let tombstones = tombstones(store, space);
    let space = store.space(space).unwrap();
    space.observe(content().episodes(["1", "2"])).unwrap();
    space.remove(id).unwrap();

    let at = milliseconds(SystemTime::now() - Duration::from_secs(days * 24 * 3600));
    tombstones
        .observe(content().episodes([format!("\0kept-{at} Ben")]))
        .unwrap();
}

fn has_secret_on_disk(directory: &Path, id: &str) -> bool {
    let secret = format!("secret-of-{id}");
    fs::read_dir(directory).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return has_secret_on_disk(&path, id);
        }
        let bytes = fs::read(path).unwrap_or_default();
        bytes
            .windows(secret.len())
            .any(|window| window == secret.as_bytes())
    })
}

#[test]
fn compaction_deletes_expired_text_and_keeps_recent_text() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    forget_days_ago(&store, "s", "plain", 91, None);
    forget_days_ago(&store, "s", "embedded", 91, Some(&EMBEDDING));
    forget_days_ago(&store, ".local", "private", 91, None);
    forget_days_ago(&store, "s", "recent", 89, None);
    assert!(has_secret_on_disk(directory.path(), "plain"));

    store.maintenance().compact().unwrap();
    for id in ["plain", "embedded", "private"] {
        assert!(!has_secret_on_disk(directory.path(), id), "{id}");
    }

    let space = store.space("s").unwrap();
    assert!(space.trash().was_removed("plain").unwrap());
    assert!(space.trash().restore("recent").unwrap());
    assert_eq!(
        space.get("recent").unwrap().unwrap().text.unwrap(),
        "text secret-of-recent"
    );
}

#[test]
fn an_open_store_expires_text_automatically() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    forget_days_ago(&store, "s", "old", 99, None);
    forget_days_ago(&store, "s", "unconfirmed", 91, None);
    forget_days_ago(&store, "s", "recent", 89, None);
    store.close();
    // The last sweep was 8 days ago.
    let read_at = milliseconds(SystemTime::now() - Duration::from_hours(192));
    fs::write(directory.path().join("clock"), format!("0 {read_at}\n")).unwrap();

    let store = Store::open(directory.path()).unwrap();
    let tombstones = tombstones(&store, "s");
    let mut watch = tombstones.watch(Some(tombstones.cursor().unwrap()));
    while tombstones.get("old").unwrap().unwrap().text.is_some() {
        // The timeout only catches a hang.
        let change = watch.next_within(Duration::from_secs(180)).unwrap();
        assert!(change.is_some(), "no sweep has run");
    }

    let old = tombstones.get("old").unwrap().unwrap();
    assert_eq!(
        (old.label, old.metadata, old.confidence),
        (None, None, None)
    );
    for id in ["unconfirmed", "recent"] {
        assert!(tombstones.get(id).unwrap().unwrap().text.is_some());
    }
}

#[test]
fn expired_text_is_not_restored_before_a_sweep_has_run() {
    let store = Store::in_memory().unwrap();
    forget_days_ago(&store, "s", "old", 91, None);

    let space = store.space("s").unwrap();
    assert!(!space.trash().restore("old").unwrap());
    assert_eq!(space.get("old").unwrap(), None);
    assert_eq!(space.trash().list().unwrap(), []);
}

#[test]
fn a_suppressed_pattern_is_listed_and_restored_without_its_expired_text() {
    let store = Store::in_memory().unwrap();
    forget_days_ago(&store, "s", "old", 91, Some(&EMBEDDING));
    let space = store.space("s").unwrap();
    let report = Observation::new("old").episodes(["3"]).vector(&EMBEDDING);
    assert_eq!(
        space
            .feed("engine")
            .unwrap()
            .report([report])
            .unwrap()
            .changed,
        0
    );

    assert_eq!(space.trash().suppressed().unwrap()[0].label, None);
    assert!(space.trash().restore("old").unwrap());
    let restored = space.get("old").unwrap().unwrap();
    assert_eq!(restored.episodes.len(), 3);
    assert!(!format!("{restored:?}").contains("secret"), "{restored:?}");
}

#[test]
fn a_feed_still_suppresses_a_pattern_whose_text_has_expired() {
    let store = Store::in_memory().unwrap();
    let feed = store
        .space("s")
        .unwrap()
        .feed("engine")
        .unwrap()
        .by_meaning()
        .unwrap();
    forget_days_ago(&store, "s", "old", 91, Some(&EMBEDDING));
    store.maintenance().compact().unwrap();

    let report = Observation::new("other-id")
        .episodes(["1", "2"])
        .embedding("rain", &EMBEDDING);
    assert_eq!(feed.report([report]).unwrap().changed, 0);
    assert!(store.space("s").unwrap().is_empty().unwrap());
}

/// Two stores that have the tombstone of the pattern `old`, with expired text.
fn two_stores_with_expired_text() -> [Store; 2] {
    let here = Store::in_memory().unwrap();
    let there = Store::in_memory().unwrap();
    forget_days_ago(&here, "s", "old", 91, Some(&EMBEDDING));
    super::tombstones::sync(&here, &there);
    [here, there]
}

/// Dumps carry all changes, including those that compaction has dropped from the log.
fn expire_and_sync(here: &Store, there: &Store) {
    here.maintenance().compact().unwrap();
    super::tombstones::sync(here, there);
}

#[test]
fn expiry_replicates_and_is_written_once() {
    let [here, there] = two_stores_with_expired_text();
    expire_and_sync(&here, &there);
    assert_eq!(
        tombstones(&there, "s").get("old").unwrap().unwrap().text,
        None
    );

    let versions = tombstones(&there, "s").replication().versions().unwrap();
    there.maintenance().compact().unwrap();
    assert_eq!(
        tombstones(&there, "s").replication().versions().unwrap(),
        versions
    );
}

#[test]
fn expiry_keeps_a_concurrent_deletion_restorable() {
    let [here, there] = two_stores_with_expired_text();
    let space = there.space("s").unwrap();
    space
        .observe(Observation::new("old").episodes(["3"]).text("new text"))
        .unwrap();
    space.trash().put(["old"], "Anna").unwrap();
    expire_and_sync(&here, &there);

    let space = here.space("s").unwrap();
    assert!(space.trash().restore("old").unwrap());
    assert_eq!(space.get("old").unwrap().unwrap().text.unwrap(), "new text");
}

#[test]
fn expiry_does_not_recreate_a_concurrently_erased_tombstone() {
    let [here, there] = two_stores_with_expired_text();
    there
        .space("s")
        .unwrap()
        .erase(["old"], Duration::ZERO)
        .unwrap();
    expire_and_sync(&here, &there);
    assert_eq!(tombstones(&there, "s").get("old").unwrap(), None);
}

#[test]
fn expiry_and_erasure_cover_conflicting_texts() {
    let directory = tempfile::tempdir().unwrap();
    let here = Store::open(directory.path()).unwrap();
    let there = Store::in_memory().unwrap();
    for (store, name) in [(&here, "here"), (&there, "there")] {
        let fact = |id| Observation::new(id).text(format!("secret-of-{id} {name}"));
        store
            .space("s")
            .unwrap()
            .observe_all(["old", "erased"].map(fact))
            .unwrap();
    }
    super::tombstones::sync(&here, &there);
    let space = here.space("s").unwrap();
    space.trash().put(["old", "erased"], "Ben").unwrap();

    let tombstones = tombstones(&here, "s");
    let mut old = tombstones.get("old").unwrap().unwrap();
    assert_eq!(old.other_texts.len(), 1);
    old.episodes
        .retain(|marker| marker.as_str().ends_with("Ben"));
    tombstones.retract("old", old.episodes).unwrap();
    tombstones.cite("old", ["\0kept-1 Ben"]).unwrap();

    space.erase(["erased"], Duration::ZERO).unwrap();
    assert!(!has_secret_on_disk(directory.path(), "erased"));
    here.maintenance().compact().unwrap();
    assert!(!has_secret_on_disk(directory.path(), "old"));
}
