//! Tests that no backup, repair or concurrent copy brings back what was erased.

use std::time::{Duration, SystemTime};

use consilience::testing::finish_erasures;
use consilience::{ErrorKind, Loaded, Observation, SharedKey, Space, Store, Versions};
use itertools::Itertools;
use tempfile::TempDir;

use super::load;
use super::restores::{backup, belief_ids, node};
use crate::support::files::paths_in;

fn on_disk() -> (TempDir, Space) {
    let directory = tempfile::tempdir().unwrap();
    let space = Store::open(&directory).unwrap().space("default").unwrap();
    (directory, space)
}

fn write(space: &Space, id: &str, text: &str) {
    space.observe(Observation::new(id).text(text)).unwrap();
}

fn text(space: &Space, id: &str) -> Option<String> {
    Some(space.find(id).unwrap()?.text?.to_string())
}

fn erase(space: &Space, id: &str) {
    space.erase([id], Duration::ZERO).unwrap();
}

fn restore(space: &Space, mut backup: &[u8]) -> Loaded {
    let mut loaded = space.store().restore(&mut backup, None).unwrap();
    loaded.retain(|loaded| loaded.space == *space.name());
    loaded.remove(0)
}

fn report(space: &Space, id: &str, episodes: &[&str], text: &str) {
    let found = Observation::new(id).episodes(episodes).text(text);
    let report = space.feed("engine").unwrap().report([found]).unwrap();
    assert_eq!(report.refused, []);
}

fn meet(first: &Space, second: &Space) {
    for (to, from) in [(first, second), (second, first)].repeat(2) {
        load(to.store(), &backup(from.store()));
        let requests = from.store().erasures().unwrap();
        to.store().add_erasures(requests).unwrap();
        finish_erasures(to.store()).unwrap();
    }
}

fn assert_gone(word: &str, directory: &TempDir, space: &Space) {
    finish_erasures(space.store()).unwrap();
    assert!(!String::from_utf8_lossy(&backup(space.store())).contains(word));
    assert_in_no_file(word, directory);
}

fn assert_in_no_file(word: &str, directory: &TempDir) {
    for path in paths_in(directory.path()) {
        let bytes = std::fs::read(directory.path().join(&path)).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&bytes).contains(word), "{path:?}");
    }
}

/// Returns a replica that has the marks of `space`, but none of its requests, as after 90 days.
fn without_requests(space: &Space) -> Space {
    let later = node();
    load(later.store(), &backup(space.store()));
    later
}

#[test]
fn a_restore_leaves_out_what_was_erased_unless_it_is_asked_for() {
    let space = node();
    for id in ["tea", "secret", "trashed"] {
        write(&space, id, id);
    }
    let saved = backup(space.store());
    space.trash().put(["trashed"], "ada").unwrap();
    space.remove("tea").unwrap();
    erase(&space, "secret");
    erase(&space, "trashed");

    for space in [without_requests(&space), space] {
        assert_eq!(restore(&space, &saved).erased, 2);
        assert_eq!(belief_ids(&space), ["tea"]);

        let store = space.store();
        let loaded = store.restore_including_erased(&mut &saved[..], None);
        assert_eq!(loaded.unwrap()[0].revived.len(), 2);
        assert_eq!(belief_ids(&space), ["secret", "tea", "trashed"]);
    }
}

#[test]
fn what_was_written_under_an_erased_id_is_restored() {
    let space = node();
    write(&space, "login", "old");
    erase(&space, "login");
    write(&space, "login", "new");
    let saved = backup(space.store());
    space.remove("login").unwrap();

    assert_eq!(restore(&space, &saved).erased, 0);
    assert_eq!(text(&space, "login").unwrap(), "new");
}

#[test]
fn a_pattern_that_a_restore_has_written_anew_stays_erased() {
    let [lost, space] = [node(), node()];
    write(&space, "tea", "tea");
    meet(&lost, &space);
    write(&lost, "unsent", "secret");
    let saved = backup(lost.store());

    restore(&space, &saved);
    erase(&space, "unsent");
    let space = without_requests(&space);
    assert_eq!(restore(&space, &saved).erased, 1);
    assert_eq!(belief_ids(&space), ["tea"]);
}

#[test]
fn another_name_takes_no_erased_pattern_or_trash() {
    for (is_trashed, is_reused) in itertools::iproduct!([false, true], [false, true]) {
        let (directory, space) = on_disk();
        write(&space, "tea", "tea");
        write(&space, "login", "swordfish");
        if is_trashed {
            space.trash().put(["login"], "ada").unwrap();
        }
        let saved = backup(space.store());
        erase(&space, "login");
        if is_reused {
            write(&space, "login", "in the safe");
        }

        let store = space.store();
        let error = store.load(&mut &saved[..], Some("copy")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        store.restore(&mut &saved[..], Some("copy")).unwrap();
        assert_eq!(belief_ids(&store.space("copy").unwrap()), ["tea"]);
        assert_gone("swordfish", &directory, &space);
    }
}

#[test]
fn an_erased_earlier_text_is_not_restored() {
    for is_trashed in [false, true] {
        let space = node();
        space.trash().create().unwrap();
        write(&space, "tea", "tea");
        write(&space, "login", "swordfish");
        let saved = backup(space.store());
        let corrected = Observation::new("login").episodes(["correction"]);
        space.observe(corrected.text("in the safe")).unwrap();
        let none: [&str; 0] = [];
        space.erase_with_history(none, Duration::ZERO).unwrap();
        if is_trashed {
            space.trash().put(["login", "tea"], "ada").unwrap();
        } else {
            space.remove_all(["login", "tea"]).unwrap();
        }

        // The first restore gives the text of "tea" another entry.
        for _ in 0..2 {
            assert_eq!(restore(&space, &saved).erased, 1);
            assert_eq!(belief_ids(&space), ["tea"]);
            space.remove("tea").unwrap();
        }
    }
}

#[test]
fn a_copy_in_the_trash_is_erased_although_its_pattern_was_cited_and_trashed_again() {
    let [erasing, trashing, citing] = [node(), node(), node()];
    write(&erasing, "login", "swordfish");
    meet(&erasing, &trashing);
    meet(&erasing, &citing);
    erase(&erasing, "login");
    trashing.trash().put(["login"], "ada").unwrap();
    citing.cite("login", ["ep-1"]).unwrap();
    meet(&trashing, &citing);
    trashing.trash().put(["login"], "ada").unwrap();

    meet(&erasing, &trashing);
    assert!(!String::from_utf8_lossy(&backup(trashing.store())).contains("swordfish"));
}

#[test]
fn a_trash_that_was_used_concurrently_with_the_first_erasure_stays_up_to_date() {
    let [erasing, other] = [node(), node()];
    write(&erasing, "secret", "secret");
    erase(&erasing, "secret");
    write(&other, "tea", "first");
    other.trash().put(["tea"], "ada").unwrap();
    meet(&erasing, &other);

    write(&other, "tea", "second");
    other.remove("tea").unwrap();
    assert_eq!(other.trash().list().unwrap(), []);
}

#[test]
fn an_erased_space_and_a_belief_that_was_removed_forever_are_not_restored() {
    let space = node();
    let store = space.store();
    let departed = store.space("departed").unwrap();
    report(&space, "religion", &["ep-1"], "religion");
    report(&departed, "debts", &["ep-2"], "debts");
    let saved = backup(store);
    space.trash().remove_forever(["religion"]).unwrap();
    let maintenance = store.maintenance();
    maintenance.erase_space("departed", Duration::ZERO).unwrap();

    assert_eq!(restore(&space, &saved).erased, 1);
    let named = store.restore(&mut &saved[..], Some("departed")).unwrap();
    assert!(named[0].is_erased_space);
    assert_eq!((space.len(), departed.len()), (Ok(0), Ok(0)));
    assert!(!String::from_utf8_lossy(&backup(store)).contains("debts"));

    store
        .restore_including_erased(&mut &saved[..], None)
        .unwrap();
    assert_eq!((space.len(), departed.len()), (Ok(1), Ok(1)));
}

#[test]
fn stores_that_have_both_erased_a_space_converge_through_backups() {
    let [first, second] = [node(), node()];
    write(&first, "old", "old");
    meet(&first, &second);
    for (space, id) in [(&first, "first"), (&second, "second")] {
        let maintenance = space.store().maintenance();
        maintenance.erase_space("default", Duration::ZERO).unwrap();
        write(space, id, id);
    }

    meet(&first, &second);
    for space in [&first, &second] {
        assert_eq!(belief_ids(space), ["first", "second"]);
    }
}

#[test]
fn an_erasure_does_not_make_later_removals_keep_anything() {
    let space = node();
    write(&space, "secret", "secret");
    erase(&space, "secret");
    space.cite("visit", ["clinic"]).unwrap();
    space.remove("visit").unwrap();
    assert!(!String::from_utf8_lossy(&backup(space.store())).contains("clinic"));

    space.trash().create().unwrap();
    space.cite("visit", ["clinic"]).unwrap();
    space.remove("visit").unwrap();
    assert!(space.trash().was_removed("visit").unwrap());
}

#[test]
fn a_feed_keeps_no_record_of_an_erased_pattern_and_does_not_report_it_again() {
    for episodes in [&["visit-to-the-clinic"][..], &[]] {
        let (directory, space) = on_disk();
        report(&space, "has-asthma", episodes, "text");
        let saved = backup(space.store());
        erase(&space, "has-asthma");
        report(&space, "has-asthma", episodes, "text");
        restore(&space, &saved);
        assert_gone("asthma", &directory, &space);
        assert_gone("clinic", &directory, &space);

        report(&space, "has-asthma", &["new"], "text");
        assert_eq!(belief_ids(&space), ["has-asthma"]);
    }
}

#[test]
fn an_erasure_reaches_a_concurrent_copy_in_the_trash_but_no_later_one() {
    for is_written_again in [false, true] {
        let nodes = [on_disk(), on_disk()];
        let [(_, desktop), (_, laptop)] = &nodes;
        write(desktop, "login", "swordfish");
        meet(desktop, laptop);
        laptop.trash().put(["login"], "ada").unwrap();
        erase(desktop, "login");
        if is_written_again {
            write(desktop, "login", "in the safe");
            desktop.trash().put(["login"], "ada").unwrap();
        }

        meet(desktop, laptop);
        for (directory, space) in &nodes {
            assert_gone("swordfish", directory, space);
            let kept = space.trash().get("login").unwrap();
            let kept = kept.map(|kept| kept.pattern.text.unwrap().to_string());
            assert_eq!(kept.as_deref(), is_written_again.then_some("in the safe"));
        }
    }
}

#[test]
fn a_store_that_closes_erases_the_copy_that_has_just_arrived() {
    let [(directory, desktop), (_other, laptop)] = [on_disk(), on_disk()];
    write(&desktop, "login", "swordfish");
    meet(&desktop, &laptop);
    laptop.trash().put(["login"], "ada").unwrap();
    erase(&desktop, "login");

    let events = laptop.replication().tombstones().unwrap().unwrap();
    let events = events
        .replication()
        .events_since(&Versions::default())
        .unwrap();
    let tombstones = desktop.replication().tombstones().unwrap().unwrap();
    tombstones.replication().apply(&events).unwrap();
    desktop.store().close();
    assert_in_no_file("swordfish", &directory);
}

#[test]
fn an_erasure_reaches_a_concurrent_report_but_no_manual_write_or_exempt_pattern() {
    let nodes = [on_disk(), on_disk()];
    let [(_, first), (_, second)] = &nodes;
    report(first, "shared", &["chat-1"], "keeps its episode");
    meet(first, second);
    for space in [first, second] {
        report(space, "health", &["chat-1"], "has asthma");
    }
    report(second, "renamed", &["chat-1"], "has asthma");
    report(second, "mixed", &["chat-1", "chat-2"], "likes tea");
    second.cite("manual", ["chat-1"]).unwrap();
    erase(first, "health");

    meet(first, second);
    for (directory, space) in &nodes {
        assert_gone("asthma", directory, space);
        let citing = space.query().citing("chat-1").ids().unwrap();
        assert_eq!(citing.iter().sorted().collect_vec(), ["manual", "shared"]);
        assert_eq!(text(space, "mixed").unwrap(), "likes tea");
    }
}

#[test]
fn an_erasure_reaches_a_concurrent_report_that_only_changes_the_text() {
    let nodes = [on_disk(), on_disk()];
    let [(_, first), (_, second)] = &nodes;
    report(second, "health", &["chat-1"], "coughs");
    meet(first, second);
    report(second, "health", &["chat-1"], "has asthma");
    erase(first, "health");

    meet(first, second);
    for (directory, space) in &nodes {
        assert_gone("asthma", directory, space);
    }
}

#[test]
fn a_store_that_has_erased_ids_or_its_whole_space_takes_nothing_from_an_unrelated_one() {
    for is_whole in [false, true] {
        let [erasing, other] = [node(), node()];
        for (space, id) in itertools::iproduct!([&erasing, &other], ["live", "trashed"]) {
            write(space, id, id);
        }
        other.trash().put(["trashed"], "ada").unwrap();
        let saved = backup(other.store());
        if is_whole {
            let maintenance = erasing.store().maintenance();
            maintenance.erase_space("default", Duration::ZERO).unwrap();
        } else {
            erasing.erase(["live", "trashed"], Duration::ZERO).unwrap();
        }

        load(erasing.store(), &saved);
        meet(&other, &erasing);
        for space in [&erasing, &other] {
            assert_eq!(text(space, "live").unwrap(), "live");
            assert!(space.trash().get("trashed").unwrap().is_some());
        }
        other.remove("live").unwrap();
        restore(&other, &saved);
        assert_eq!(text(&other, "live").unwrap(), "live");
    }
}

#[test]
fn an_erased_space_undoes_the_engines_of_related_stores_only() {
    #[derive(Clone, Copy, PartialEq, Debug)]
    enum Relation {
        None,
        JoinsLater,
        Cluster,
        HasSent,
        HasReceived,
    }
    use Relation::*;
    let learn = |space: &Space, id: &str| {
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        let found = Observation::new(id).episodes([id]).at(at);
        let report = space.feed("engine").unwrap().report([found]).unwrap();
        assert_eq!(report.refused, []);
    };

    for relation in [None, JoinsLater, Cluster, HasSent, HasReceived] {
        let [(_first, erasing), (_second, other)] = [on_disk(), on_disk()];
        let key = SharedKey::generate("team").unwrap();
        let join = |space: &Space| space.store().cluster().merge_shared_key(&key).unwrap();
        if matches!(relation, JoinsLater | Cluster) {
            join(&erasing);
        }
        learn(&erasing, "erased");
        match relation {
            Cluster => join(&other),
            HasReceived => drop(load(other.store(), &backup(erasing.store()))),
            _ => {}
        }
        learn(&other, "first");
        match relation {
            JoinsLater => join(&other),
            HasSent => drop(load(erasing.store(), &backup(other.store()))),
            _ => {}
        }
        learn(&other, "second");
        let maintenance = erasing.store().maintenance();
        maintenance.erase_space("default", Duration::ZERO).unwrap();

        meet(&other, &erasing);
        learn(&other, "third");
        meet(&other, &erasing);
        let is_related = !matches!(relation, None | JoinsLater);
        let expected = if is_related {
            &[][..]
        } else {
            &["first", "second", "third"]
        };
        for space in [&other, &erasing] {
            let ids = belief_ids(space).into_iter().sorted().collect_vec();
            assert_eq!(ids, expected, "{relation:?}");
        }

        // The stores are related from now on.
        maintenance.erase_space("default", Duration::ZERO).unwrap();
        meet(&other, &erasing);
        learn(&other, "fourth");
        assert!(belief_ids(&other).is_empty(), "{relation:?}");
    }
}

#[test]
fn a_repair_from_an_old_backup_leaves_out_what_a_mark_names() {
    let source = node();
    write(&source, "tea", "tea");
    write(&source, "login", "swordfish");
    let saved = backup(source.store());
    erase(&source, "login");

    // The store gets the marks again, but has never had the request.
    let (directory, space) = on_disk();
    load(space.store(), &backup(source.store()));
    space.store().close();
    damage(&directory, b"tea");
    let space = Store::open(&directory).unwrap().space("default").unwrap();
    assert_ne!(space.store().maintenance().repair().unwrap().lost, []);
    let tombstones = source.replication().tombstones().unwrap().unwrap();
    let mut marks = Vec::new();
    tombstones.dump(&mut marks).unwrap();
    space.store().load(&mut &marks[..], None).unwrap();

    load(space.store(), &saved);
    assert_eq!(text(&space, "tea").unwrap(), "tea");
    assert_eq!(text(&space, "login"), None);
}

/// Overwrites the first occurrence of `bytes` in the log, and deletes the index.
fn damage(directory: &TempDir, bytes: &[u8]) {
    std::fs::remove_dir_all(directory.path().join("index")).unwrap();
    let log = crate::support::files::log_files(directory.path()).remove(0);
    let mut content = std::fs::read(&log).unwrap();
    let at = content.windows(bytes.len()).position(|each| each == bytes);
    content[at.unwrap()] ^= 1;
    std::fs::write(log, content).unwrap();
}
