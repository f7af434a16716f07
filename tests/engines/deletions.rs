//! Deleted episodes and erased tenants stay deleted.

mod merges;
mod model;
mod stored;

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use consilience::storage::SpaceReplica;
use consilience::{Observation, Space, Store};
use consilience_crdt::model::SpaceName;

use crate::store::drops::contains;
use crate::support::pattern;

fn space() -> Space {
    Store::in_memory().unwrap().space("s").unwrap()
}

fn rain(episodes: &[&str]) -> Observation {
    let observation = Observation::new("rain").episodes(episodes);
    let words = format!("words of {}", episodes[0]);
    observation
        .quote(episodes[0], words)
        .vector(&[1.0, 0.0])
        .confidence(0.5)
}

fn report(space: &Space, observations: &[Observation]) -> consilience::Report {
    let feed = space.feed("engine").unwrap().by_meaning().unwrap();
    feed.report(observations.to_vec()).unwrap()
}

fn delete(space: &Space, episode: &str) {
    let maintenance = space.store().maintenance();
    assert!(maintenance.retract_episodes("s", [episode]).unwrap());
}

fn text(space: &Space) -> Option<String> {
    let beliefs = space.inspect().belief_summaries().unwrap();
    beliefs.get("rain").unwrap().text().map(Into::into)
}

#[test]
fn a_quote_disappears_with_its_episode_and_the_next_report_supplies_another() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let space = store.space("s").unwrap();
    let run = [rain(&["first"]), rain(&["second"]), rain(&["third"])];
    assert_eq!(report(&space, &run).changed, 1);
    assert_eq!(text(&space).unwrap(), "words of first");

    delete(&space, "first");
    assert_eq!(text(&space), None);
    assert_eq!(space.query().text("first").run().unwrap(), []);
    assert_eq!(report(&space, &run).changed, 1);
    assert_eq!(text(&space).unwrap(), "words of second");

    space.retract("rain", ["second"]).unwrap();
    assert!(space.query().text("second").beliefs().unwrap().is_empty());
    assert_eq!(report(&space, &run).changed, 1);
    assert_eq!(text(&space).unwrap(), "words of third");

    assert!(contains(folder.path(), "words of first"));
    store.maintenance().compact().unwrap();
    assert!(!contains(folder.path(), "words of first"));
    space.erase(["rain"], Duration::ZERO).unwrap();
    assert!(!contains(folder.path(), "words of"));
}

#[test]
fn a_belief_goes_when_two_nodes_delete_its_last_episodes_concurrently() {
    let [a, b] = [space(), space()];
    let without_episodes = Observation::new("idea").vector(&[0.0, 1.0]);
    assert_eq!(
        report(&a, &[rain(&["1", "2"]), without_episodes]).changed,
        2
    );
    a.observe(Observation::new("note").episodes(["1"]).text("mine"))
        .unwrap();
    model::send(&a, &b);

    delete(&a, "1");
    delete(&b, "2");
    model::send(&a, &b);
    assert_eq!(b.len().unwrap(), 2);
    assert_eq!(b.query().ids().unwrap(), ["idea", "note"]);
}

#[test]
fn deleting_old_evidence_does_not_bring_a_removed_belief_back() {
    let space = space();
    assert_eq!(report(&space, &[rain(&["1", "2"])]).changed, 1);
    space.remove("rain").unwrap();
    delete(&space, "1");
    delete(&space, "2");
    assert_eq!(report(&space, &[rain(&["3", "4"])]).changed, 0);

    assert!(space.trash().restore("rain").unwrap());
    let restored = space.get("rain").unwrap().unwrap().episodes;
    assert_eq!(Vec::from_iter(restored), ["3", "4"]);
}

#[test]
fn a_deletion_from_a_dropped_space_fails() {
    let space = space();
    let store = space.store();
    store.cluster().force_drop_space("s").unwrap();
    let error = store
        .maintenance()
        .retract_episodes("s", ["1"])
        .unwrap_err();
    assert_eq!(error.reason(), Some(consilience::ErrorReason::SpaceDropped));
}

#[test]
fn an_erasure_from_the_future_blocks_only_what_came_before_its_arrival() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Store::open(folder.path()).unwrap().space("s").unwrap();
    let old = rain(&["1", "2"]).at(SystemTime::now());

    let space = open();
    assert_eq!(report(&space, &[]).changed, 0);
    let tombstones = space.replication().tombstones().unwrap().unwrap();
    tombstones
        .cite("\0erased-", ["\0cleared-99999999999999"])
        .unwrap();
    assert!(space.is_empty().unwrap());
    space.store().close();

    sleep(Duration::from_millis(2));
    let new = rain(&["3"]).at(SystemTime::now());
    let report = report(&open(), &[old, new]);
    assert_eq!((report.before_erasure, report.changed), (2, 1));
}

/// Returns a space with the belief `rain`, which has a continuation, and the belief's episodes.
fn continued_belief() -> (Space, Vec<String>) {
    let space = space();
    let episodes: Vec<_> = (0..16_400).map(|number| number.to_string()).collect();
    let found = |count: usize| {
        let observation = Observation::new("rain").episodes(&episodes[..count]);
        observation.text("wet").vector(&[1.0, 0.0])
    };
    for count in [1, episodes.len()] {
        assert_eq!(report(&space, &[found(count)]).refused, []);
    }
    assert_eq!(space.len().unwrap(), 2);
    (space, episodes)
}

#[test]
fn a_belief_keeps_its_description_while_a_continuation_is_lost() {
    let (space, _) = continued_belief();
    let ids = space.query().ids().unwrap();
    let continuation = ids.into_iter().find(|id| id != "rain").unwrap();
    let first = space.get("rain").unwrap().unwrap().episodes;
    let name = SpaceName::new("s").unwrap();
    let writer = space.store().writer().unwrap();
    let lose = move |replica: &mut SpaceReplica| replica.lose(replica.key(&continuation));
    writer.run(&name, lose).unwrap();

    let maintenance = space.store().maintenance();
    maintenance.retract_episodes("s", first).unwrap();
    let stored = writer.get(&name, &pattern("rain")).unwrap();
    assert!(stored.unwrap().embedding.is_some());
}

#[test]
fn an_emptied_belief_is_only_hidden_while_a_damaged_log_may_have_lost_its_continuation() {
    let (space, _) = continued_belief();
    let ids = space.query().ids().unwrap();
    let continuation = ids.into_iter().find(|id| id != "rain").unwrap();
    let first = space.get("rain").unwrap().unwrap().episodes;
    let name = SpaceName::new("s").unwrap();
    let writer = space.store().writer().unwrap();
    let damage = move |replica: &mut SpaceReplica| {
        replica.lose(replica.key(&continuation))?;
        replica.flag_lost_entries()
    };
    assert!(writer.run(&name, damage).unwrap());

    let maintenance = space.store().maintenance();
    maintenance.retract_episodes("s", first).unwrap();
    assert_eq!(space.find("rain").unwrap(), None);
    let stored = || writer.get(&name, &pattern("rain")).unwrap();
    assert!(stored().unwrap().embedding.is_some());

    maintenance.accept_loss("s").unwrap();
    assert!(space.is_empty().unwrap() && stored().is_none());
}

#[test]
fn a_belief_keeps_its_description_while_a_continuation_has_episodes() {
    let (space, episodes) = continued_belief();
    let maintenance = space.store().maintenance();
    let first = space.get("rain").unwrap().unwrap().episodes;
    maintenance.retract_episodes("s", first).unwrap();
    assert_eq!(text(&space).unwrap(), "wet");
    maintenance.retract_episodes("s", &episodes).unwrap();
    assert!(space.is_empty().unwrap());
}

#[test]
fn a_compaction_removes_the_deleted_ids_of_a_large_belief() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let space = store.space("s").unwrap();
    let kept: Vec<_> = (0..2_000).map(|number| format!("e{number}")).collect();
    let kept: Vec<_> = kept.iter().map(String::as_str).collect();
    assert_eq!(report(&space, &[rain(&kept)]).changed, 1);
    assert_eq!(
        report(&space, &[rain(&["unmistakable-episode"])]).changed,
        1
    );
    delete(&space, "unmistakable-episode");
    assert!(contains(folder.path(), "unmistakable-episode"));

    store.maintenance().compact().unwrap();
    assert!(!contains(folder.path(), "unmistakable-episode"));
    assert_eq!(space.get("rain").unwrap().unwrap().episodes.len(), 2_000);
}

#[test]
fn quotes_that_have_missed_an_erasure_leave_the_files() {
    let folder = tempfile::tempdir().unwrap();
    let late = Store::open(folder.path()).unwrap().space("s").unwrap();
    let eraser = space();
    assert_eq!(report(&eraser, &[rain(&["2"])]).changed, 1);
    model::send(&eraser, &late);
    assert_eq!(report(&late, &[rain(&["1"])]).changed, 1);

    let maintenance = eraser.store().maintenance();
    maintenance.erase_space("s", Duration::ZERO).unwrap();
    model::send(&eraser, &late);
    assert!(late.is_empty().unwrap());
    late.store().close();
    assert!(!contains(folder.path(), "words of"));
}

#[test]
fn a_quote_goes_although_its_pattern_no_longer_cites_the_episode() {
    let space = space();
    delete(&space, "first");
    for size in [1, 300] {
        let episodes: Vec<_> = (0..size).map(|each| format!("{size}-{each}")).collect();
        let note = Observation::new("note").episodes(&episodes);
        space.observe(note.quote("quoted", "private")).unwrap();
        let quoted = format!("quoted-{size}");
        let note = Observation::new("note").quote(&quoted, "private");
        space.observe(note).unwrap();
        space.retract("note", [&quoted]).unwrap();

        delete(&space, &quoted);
        let mut dump = Vec::new();
        space.dump(&mut dump).unwrap();
        assert!(!String::from_utf8(dump).unwrap().contains(&quoted));
    }
}

#[test]
fn the_history_and_a_later_write_show_no_deleted_episode() {
    let space = space();
    delete(&space, "secret");
    space.observe(rain(&["secret", "public"])).unwrap();
    let reads = format!(
        "{:?} {:?} {:?}",
        space.get("rain").unwrap(),
        space.query().text("words").run().unwrap(),
        space.inspect().history("rain").unwrap(),
    );
    assert!(
        reads.contains("public") && !reads.contains("secret"),
        "{reads}"
    );
}

#[test]
fn a_node_that_catches_up_in_batches_keeps_the_embedding_of_a_belief_whose_founders_are_deleted() {
    let [origin, late] = [space(), space()];
    assert_eq!(report(&origin, &[rain(&["1"])]).changed, 1);
    let nothing = late.replication().versions().unwrap();
    let first_batch = origin.replication().events_since(&nothing).unwrap();
    assert_eq!(report(&origin, &[rain(&["2"])]).changed, 1);
    delete(&origin, "1");

    late.trash().create().unwrap();
    let tombstones = |space: &Space| space.replication().tombstones().unwrap().unwrap();
    crate::support::pull(&tombstones(&late), &tombstones(&origin));
    late.replication().apply(&first_batch).unwrap();
    model::send(&origin, &late);
    assert!(late.get("rain").unwrap().unwrap().embedding.is_some());
}

#[test]
fn a_feed_by_id_updates_the_confidence_of_a_large_pattern_that_has_lost_an_episode() {
    let space = space();
    let feed = space.feed("engine").unwrap();
    let episodes = (0..2_000).map(|number| number.to_string());
    let rain = Observation::new("rain").episodes(episodes).confidence(0.25);
    assert_eq!(feed.report([rain]).unwrap().changed, 1);
    delete(&space, "0");

    let rain = Observation::new("rain").confidence(0.75);
    assert_eq!(feed.report([rain]).unwrap().changed, 1);
}
