//! With corrupt or missing files, the store reports what is lost and the rest remains usable.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use consilience::{ErrorKind, Observation, Space, Store};
use consilience_crdt::model::SpaceName;
use tempfile::TempDir;

use super::{dump, ids, load, rain};
use crate::support::files::log_files;

/// Counts the patterns of a listing, which must end with an error.
fn readable(space: &Space) -> usize {
    let mut listed: Vec<_> = space.iter().collect();
    assert_eq!(
        listed.pop().unwrap().unwrap_err().kind(),
        ErrorKind::Damaged
    );
    listed.into_iter().map(Result::unwrap).count()
}

/// Flips a bit of `text` in the log. A second call undoes that.
fn flip(store: &Path, text: &str) {
    let path = log_files(store).remove(0);
    let mut bytes = fs::read(&path).unwrap();
    let rest = &text.as_bytes()[1..];
    let at = bytes.windows(rest.len()).position(|each| each == rest);
    bytes[at.unwrap() - 1] ^= 1;
    // The file may be open.
    let mut file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all(&bytes).unwrap();
}

/// Returns an open store in which the text of the pattern `lost` is damaged, but was never read.
fn with_damaged_text() -> (TempDir, Space) {
    let folder = tempfile::tempdir().unwrap();
    let space = Store::open(&folder).unwrap().space("s").unwrap();
    for id in ["first", "lost", "last"] {
        let observation = Observation::new(id).episodes(["e1"]);
        space
            .observe(observation.text(format!("text of {id}")))
            .unwrap();
    }
    space.store().status().unwrap();
    flip(folder.path(), "text of lost");
    (folder, space)
}

fn lost_count(space: &Space) -> usize {
    let spaces = space.store().status().unwrap().spaces;
    spaces.iter().map(|space| space.lost).sum()
}

#[test]
fn any_read_marks_a_damaged_pattern_until_it_can_be_read_again() {
    let reads: [fn(&Space); 3] = [
        |space| assert_eq!(space.get("lost").unwrap_err().kind(), ErrorKind::Damaged),
        |space| assert_eq!(readable(space), 2),
        |space| drop(space.dump(&mut Vec::new()).unwrap_err()),
    ];
    for read in reads {
        let (folder, space) = with_damaged_text();
        assert_eq!(lost_count(&space), 0);
        read(&space);
        assert_eq!(lost_count(&space), 1);
        space.cite("lost", ["e2"]).unwrap();
        space.store().close();

        let space = Store::open(&folder).unwrap().space("s").unwrap();
        assert_eq!(lost_count(&space), 1);
        flip(folder.path(), "text of lost");
        assert_eq!(space.get("lost").unwrap().unwrap().episodes.len(), 2);
        assert!(space.store().maintenance().verify().unwrap().is_empty());
        assert_eq!(ids(&space).len(), 3);
    }
}

#[test]
fn no_listing_takes_a_damaged_pattern_for_absent() {
    type Listing = fn(&Space) -> Option<consilience::Error>;
    let listings: [Listing; 10] = [
        |space| space.snapshot().err(),
        |space| space.current_beliefs().err(),
        |space| space.query().run().err(),
        |space| space.query().text("text").run().err(),
        |space| space.query().citing("e1").run().err(),
        |space| space.query().text("text").ids().err(),
        |space| space.query().beliefs().err(),
        |space| space.inspect().belief_summaries().err(),
        |space| space.inspect().conflicts().err(),
        |space| space.inspect().groups(0.9).err(),
    ];
    for (number, listing) in listings.into_iter().enumerate() {
        let (_folder, space) = with_damaged_text();
        // The first read finds the damage, and the second may be answered from a cache.
        for _ in 0..2 {
            let kind = listing(&space).map(|error| error.kind());
            assert_eq!(kind, Some(ErrorKind::Damaged), "listing {number}");
        }
        // These read no text.
        space.inspect().ids().unwrap_err();
        space.inspect().embeddings(3).unwrap_err();
        space.query().citing("e1").ids().unwrap_err();
        space.query().vector(&[1.0]).run().unwrap_err();

        space.remove("lost").unwrap();
        assert_eq!(listing(&space), None, "listing {number}");
    }
}

#[test]
fn a_lost_pattern_can_be_written_again_removed_and_erased() {
    let changes: [fn(&Space); 5] = [
        |space| {
            space
                .observe(Observation::new("lost").text("text of lost"))
                .unwrap();
        },
        |space| assert!(space.remove("lost").unwrap()),
        |space| {
            assert_eq!(space.trash().put(["lost"], "ada").unwrap(), 1);
            let kept = space.trash().get("lost").unwrap().unwrap();
            assert_eq!(kept.pattern.episodes.len(), 1);
        },
        |space| drop(space.erase(["lost"], Duration::ZERO)),
        |space| {
            // With a trash, an erasure reads the other patterns too.
            space.trash().create().unwrap();
            drop(space.erase(["first", "lost"], Duration::ZERO));
        },
    ];
    for (change, count) in changes.into_iter().zip([3, 2, 2, 2, 1]) {
        let (_folder, space) = with_damaged_text();
        space.get("lost").unwrap_err();
        change(&space);
        assert_eq!((lost_count(&space), ids(&space).len()), (0, count));
    }
}

#[test]
fn a_store_that_has_lost_its_log_serves_no_beliefs_until_a_backup_or_an_acceptance() {
    for has_backup in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(&folder).unwrap();
        store.space("s").unwrap().observe(rain(1)).unwrap();
        let plain = dump(&store.space("other").unwrap());
        let mut backup = Vec::new();
        store.dump(&mut backup).unwrap();
        store.close();
        fs::remove_file(log_files(folder.path()).remove(0)).unwrap();
        fs::remove_dir_all(folder.path().join("index")).unwrap();

        let store = Store::open(&folder).unwrap();
        let space = store.space("s").unwrap();
        space.observe(rain(2)).unwrap();
        let lost = store.maintenance().repair().unwrap().lost;
        store.close();
        let store = Store::open(&folder).unwrap();
        let space = store.space("s").unwrap();
        store.load(&mut &plain[..], None).unwrap();
        assert!(space.inspect().belief_summaries().unwrap().is_empty());
        assert_eq!(space.get("rain-1").unwrap_err().kind(), ErrorKind::Damaged);

        if has_backup {
            store.load(&mut backup.as_slice(), None).unwrap();
        } else {
            store.maintenance().accept_loss(&lost[0].0).unwrap();
        }
        assert!(!space.inspect().belief_summaries().unwrap().is_empty());
        assert_eq!(space.get("rain-1").unwrap().is_some(), has_backup);
    }
}

#[test]
fn a_repair_writes_back_the_deleted_log_of_an_open_store() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(&folder).unwrap();
    let space = store.space("s").unwrap();
    space.observe(rain(1)).unwrap();
    fs::remove_file(log_files(folder.path()).remove(0)).unwrap();
    space.observe(rain(2)).unwrap_err();

    assert!(store.maintenance().repair().unwrap().is_empty());
    space.observe(rain(3)).unwrap();
    store.close();
    fs::remove_dir_all(folder.path().join("index")).unwrap();
    let space = Store::open(&folder).unwrap().space("s").unwrap();
    assert_eq!(ids(&space), ["rain-1", "rain-3"]);
}

#[test]
fn damage_is_reported_and_repaired() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let space = store.space("s").unwrap();
    for number in 0..50 {
        space.observe(rain(number)).unwrap();
    }
    assert!(store.maintenance().verify().unwrap().is_empty());
    drop((store, space));

    let path = folder.path().join("log/00000000000000000000.log");
    let mut bytes = fs::read(&path).unwrap();
    let offset = bytes
        .windows(7)
        .position(|bytes| bytes == b"rain-20")
        .unwrap();
    bytes[offset] ^= 1;
    fs::write(&path, bytes).unwrap();

    let store = Store::open(folder.path()).unwrap();
    assert_eq!(
        store
            .space("s")
            .unwrap()
            .inspect()
            .logged_history("rain-21")
            .unwrap()
            .len(),
        1
    );

    let damage = store.maintenance().verify().unwrap();
    let lost: Vec<String> = damage
        .lost
        .iter()
        .map(|(_, id)| format!("{}", id.as_ref().unwrap()))
        .collect();
    assert_eq!(
        (damage.records, lost.as_slice()),
        (1, ["rain-20".to_owned()].as_slice())
    );

    assert_eq!(store.maintenance().repair().unwrap(), damage);
    assert_eq!(store.maintenance().verify().unwrap().records, 0);
    let space = store.space("s").unwrap();
    let error = space.get("rain-20").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Damaged);
    assert_eq!(readable(&space), 49);

    store.maintenance().accept_loss(space.name()).unwrap();
    let rest = space.get("rain-20").unwrap().unwrap();
    assert_eq!(rest.embedding, None);
    assert!(!rest.episodes.is_empty() && rest.confidence.is_some());
    assert!(store.maintenance().repair().unwrap().is_empty());
}

/// Without an index, the store cannot tell which patterns it has lost, but it keeps working.
#[test]
fn a_store_with_a_damaged_log_and_without_an_index_can_be_used() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let origin = Store::in_memory().unwrap();
    for number in 0..50 {
        origin.space("s").unwrap().observe(rain(number)).unwrap();
    }
    let mut dump = Vec::new();
    origin.dump(&mut dump).unwrap();

    let store = Store::open(&path).unwrap();
    store.load(&mut dump.as_slice(), None).unwrap();
    store.space("s").unwrap().observe(rain(50)).unwrap();
    drop(store);

    let log = path.join("log/00000000000000000000.log");
    let mut bytes = fs::read(&log).unwrap();
    let offset = bytes
        .windows(7)
        .position(|bytes| bytes == b"rain-20")
        .unwrap();
    bytes[offset] ^= 1;
    fs::write(&log, bytes).unwrap();
    fs::remove_dir_all(path.join("index")).unwrap();

    let store = Store::open(&path).unwrap();
    let space = store.space("s").unwrap();
    space.observe(rain(51)).unwrap();
    assert_eq!(readable(&space), 51);

    let damage = store.maintenance().repair().unwrap();
    assert_eq!(
        (damage.records, damage.lost),
        (1, vec![(SpaceName::new("s").unwrap(), None)])
    );
    assert!(
        space
            .dump(&mut Vec::new())
            .unwrap_err()
            .to_string()
            .contains("accept the loss")
    );

    // A backup restores the pattern, but the store cannot tell whether anything else is missing.
    store.load(&mut dump.as_slice(), None).unwrap();
    assert_eq!(readable(&space), 52);
    assert_eq!(store.maintenance().verify().unwrap().lost.len(), 1);
    store.maintenance().accept_loss(space.name()).unwrap();
    assert!(store.maintenance().verify().unwrap().is_empty());
}

/// Corrupts the first record, which describes the space, or the last write, which is a whole
/// import. Without the index, nothing else shows that these writes were complete.
#[test]
fn one_damaged_record_costs_at_most_one_pattern() {
    for damaged in ["one", "rain-0"] {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        store
            .space("one")
            .unwrap()
            .observe_all((0..50).map(rain))
            .unwrap();
        drop(store);

        let log = folder.path().join("log/00000000000000000000.log");
        let mut bytes = fs::read(&log).unwrap();
        let offset = bytes
            .windows(damaged.len())
            .position(|window| window == damaged.as_bytes());
        bytes[offset.unwrap()] ^= 1;
        fs::write(&log, bytes).unwrap();
        fs::remove_dir_all(folder.path().join("index")).unwrap();

        let store = Store::open(folder.path()).unwrap();
        assert_eq!(store.maintenance().verify().unwrap().records, 1);
        assert!(store.space("one").unwrap().iter().flatten().count() >= 49);
        store.maintenance().repair().unwrap();
        drop(store);
        let store = Store::open(folder.path()).unwrap();
        assert!(store.space("one").unwrap().iter().flatten().count() >= 49);
    }
}

/// The first record of a log file can be an extent record.
#[test]
fn each_log_file_lists_all_spaces() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let long = |number: u16| {
        let embedding = vec![f32::from(number); 4_096];
        Observation::new(format!("{number}"))
            .episodes(["e"])
            .embedding("label", &embedding)
    };
    store
        .space("one")
        .unwrap()
        .observe_all((1..600).map(long))
        .unwrap();
    drop(store);

    let files = fs::read_dir(folder.path().join("log"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let files: BTreeSet<_> = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    assert_eq!(files.len(), 2);

    fs::remove_file(files.first().unwrap()).unwrap();
    fs::remove_dir_all(folder.path().join("index")).unwrap();
    assert_eq!(
        Store::open(folder.path()).unwrap().spaces().unwrap().len(),
        1
    );
}

#[test]
fn a_stray_copy_in_the_log_directory_is_ignored() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = folder.path().join("log/00000000000000000000.log");
    fs::copy(&log, folder.path().join("log/00000000000000000000.log~")).unwrap();
    store.space("s").unwrap().observe(rain(1)).unwrap();
    drop(store);
    let space = Store::open(folder.path())
        .unwrap()
        .existing_space("s")
        .unwrap();
    assert_eq!(space.len().unwrap(), 1);
}

#[test]
fn a_damaged_embedding_hides_only_its_own_pattern() {
    let folder = tempfile::tempdir().unwrap();
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    let vectors = [("a", [1.0, 0.5]), ("b", [0.9, 0.25]), ("c", [0.8, 0.125])];
    for (id, vector) in vectors {
        space
            .observe(Observation::new(id).episodes(["e"]).embedding(id, &vector))
            .unwrap();
    }
    let similar = |space: &Space| {
        let results = space
            .readable()
            .query()
            .vector(&[1.0, 0.0])
            .limit(10)
            .run()
            .unwrap()
            .into_iter();
        results
            .map(|hit| hit.pattern.id.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(similar(&space), ["c", "b", "a"]);

    let path = folder.path().join("log/00000000000000000000.log");
    let mut log = fs::read(&path).unwrap();
    let bytes = 0.25_f32.to_le_bytes();
    let offset = log.windows(4).position(|window| window == bytes).unwrap();
    log[offset] ^= 1;
    fs::write(&path, log).unwrap();

    // Check both before the damage is known and with a rebuilt search index.
    assert_eq!(readable(&space), 2);
    assert_eq!(similar(&space), ["c", "a"]);
    drop(space);
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    assert_eq!(similar(&space), ["c", "a"]);
    assert_eq!(space.get("b").unwrap_err().kind(), ErrorKind::Damaged);
}

#[test]
#[ignore = "slow"]
fn a_missing_log_file_is_detected_and_repaired() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Store::open(folder.path()).unwrap();
    let space = open().space("default").unwrap();
    for number in 0..200 {
        let text = format!("{number:03} ").repeat(15_000);
        space
            .observe(Observation::new(format!("rain-{number}")).text(text))
            .unwrap();
    }
    let backup = dump(&space);
    drop(space);

    fs::remove_file(folder.path().join("log/00000000000000000000.log")).unwrap();
    let store = open();
    let space = store.space("default").unwrap();
    assert_eq!(space.get("rain-1").unwrap_err().kind(), ErrorKind::Damaged);
    assert!(store.maintenance().verify().unwrap().lost.len() > 50);

    store.maintenance().repair().unwrap();
    assert!(load(&store, &backup) > 50);
    assert_eq!(store.maintenance().verify().unwrap().lost, []);
    assert_eq!(ids(&space).len(), 200);
}
