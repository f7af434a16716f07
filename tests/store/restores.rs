//! Tests what a restore brings back, who it names as the author, and who can change the result.

use consilience::storage::TemporaryFiles;
use consilience::testing::store_with_log;
use consilience::{Metadata, Observation, PatternId, Space, Store};
use consilience_crdt::model::codec::encode;
use consilience_crdt::model::{self, Change, NewDescription, ReplicaId};
use consilience_crdt::replica::{Memory, Replica};

use super::{dump, load};

pub fn node() -> Space {
    Store::in_memory().unwrap().space("default").unwrap()
}

fn replica(space: &Space) -> String {
    space.store().status().unwrap().replica
}

fn restore(space: &Space, mut backup: &[u8]) {
    assert_eq!(
        space.store().restore(&mut backup, None).unwrap()[0].changed,
        1
    );
}

#[test]
fn a_restore_attributes_no_episode_to_another_node() {
    // Each episode is named after its author. A citation records no author.
    let nodes = [node(), node(), node()];
    let observe = |space: &Space| {
        Observation::new("tea")
            .episodes([replica(space)])
            .confidence(0.5)
    };
    nodes[0].observe(observe(&nodes[0])).unwrap();
    nodes[0]
        .cite("tea", [replica(&nodes[0]) + " cited"])
        .unwrap();
    assert_eq!(
        nodes[1]
            .feed("engine")
            .unwrap()
            .report([observe(&nodes[1])])
            .unwrap()
            .changed,
        1
    );
    nodes[2].cite("tea", [replica(&nodes[2])]).unwrap();
    for other in &nodes[1..] {
        load(nodes[0].store(), &dump(other));
    }
    let backup = dump(&nodes[0]);
    nodes[0].remove("tea").unwrap();

    for space in [&nodes[0], &node()] {
        let earlier = space.inspect().history("tea").unwrap().len();
        restore(space, &backup);
        space.cite("tea", [replica(space) + " again"]).unwrap();

        let mut named = 0;
        for change in &space.inspect().history("tea").unwrap()[earlier..] {
            for (episode, author) in itertools::iproduct!(&change.episodes, &change.replica) {
                assert!(
                    episode.as_str().starts_with(author),
                    "{author} cites {episode}"
                );
                named += 1;
            }
        }
        assert!(named >= 3);
        assert_eq!(space.get("tea").unwrap().unwrap().episodes.len(), 5);
    }
}

#[test]
fn a_report_changes_a_restored_confidence_unless_that_was_manual() {
    for (is_by_meaning, is_restored_elsewhere, is_manual) in
        itertools::iproduct!([false, true], [false, true], [false, true])
    {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::options().replica("server").open(&directory).unwrap();
        let space = store.space("default").unwrap();
        let mut feed = space.feed("engine").unwrap();
        if is_by_meaning {
            feed = feed.by_meaning().unwrap();
        }
        let report = |confidence| {
            let tea = Observation::new("tea")
                .episodes(["ep-1"])
                .embedding("tea", &[1.0]);
            assert_eq!(
                feed.report([tea.confidence(confidence)]).unwrap().refused,
                []
            );
        };
        let confidence = || space.get("tea").unwrap().unwrap().contributions()[0].confidence;

        report(0.5);
        if is_manual {
            space
                .observe(Observation::new("tea").confidence(0.5))
                .unwrap();
        }
        let backup = dump(&space);
        space.remove("tea").unwrap();
        if is_restored_elsewhere {
            let other = node();
            load(other.store(), &dump(&space));
            restore(&other, &backup);
            load(&store, &dump(&other));
        } else {
            restore(&space, &backup);
        }
        assert_eq!(confidence(), Some(0.5));

        report(0.75);
        assert_eq!(confidence(), Some(if is_manual { 0.5 } else { 0.75 }));
    }
}

pub fn backup(store: &Store) -> Vec<u8> {
    let mut backup = Vec::new();
    store.dump(&mut backup).unwrap();
    backup
}

pub fn belief_ids(space: &Space) -> Vec<String> {
    let beliefs = space.current_beliefs().unwrap();
    let ids = beliefs.iter().map(|belief| belief.pattern.id.to_string());
    ids.collect()
}

fn report(space: &Space, id: &str, episodes: &[&str]) {
    let found = Observation::new(id).episodes(episodes).label(id);
    let report = space.feed("engine").unwrap().report([found]).unwrap();
    assert_eq!(report.refused, []);
}

#[test]
fn a_restore_on_a_new_node_undoes_the_removals_of_its_peers_only_if_it_is_repeated() {
    let old = node();
    report(&old, "reported", &["ep-1"]);
    for id in ["manual", "removed"] {
        old.cite(id, ["ep-2"]).unwrap();
    }
    let older = backup(old.store());
    old.remove("removed").unwrap();
    let newer = backup(old.store());
    old.remove_all(["reported", "manual"]).unwrap();

    let new = node();
    new.store().restore(&mut &newer[..], None).unwrap();
    load(new.store(), &older);
    assert_eq!(belief_ids(&new), ["manual", "reported"]);
    load(new.store(), &backup(old.store()));
    assert_eq!(new.len(), Ok(0));

    new.store().restore(&mut &newer[..], None).unwrap();
    for (to, from) in [(&new, &old), (&old, &new)] {
        load(to.store(), &backup(from.store()));
        report(to, "reported", &["ep-1"]);
        assert_eq!(belief_ids(to), ["manual", "reported"]);
    }
}

#[test]
fn a_late_restore_takes_the_deletions_of_the_backup_or_fails() {
    let old = node();
    report(&old, "tea", &["kept", "deleted"]);
    let maintenance = old.store().maintenance();
    maintenance
        .retract_episodes("default", ["deleted"])
        .unwrap();
    let saved = backup(old.store());

    let new = node();
    report(&new, "rain", &["rain-1"]);
    new.store().restore(&mut &saved[..], None).unwrap();
    report(&new, "tea", &["kept", "deleted"]);
    assert_eq!(new.get("tea").unwrap().unwrap().episodes.len(), 1);

    for (id, episode) in [("tea", "other"), ("snow", "deleted")] {
        let space = node();
        report(&space, id, &[episode]);
        let before = backup(space.store());
        let error = space.store().restore(&mut &saved[..], None).unwrap_err();
        assert!(error.to_string().contains("load the backup"), "{error}");
        assert_eq!(backup(space.store()), before);
    }
}

#[test]
fn foreign_tombstones_delete_nothing() {
    let source = node();
    report(&source, "tea", &["ep-1"]);
    source.remove("tea").unwrap();
    let maintenance = source.store().maintenance();
    maintenance.retract_episodes("default", ["ep-2"]).unwrap();
    source.cite("rain", ["ep-3"]).unwrap();
    let saved = backup(source.store());

    // The last destination shares actors with the source, but has another name.
    let renamed = source.store().space("renamed").unwrap();
    let store = renamed.store();
    store
        .load(&mut &dump(&source)[..], Some("renamed"))
        .unwrap();
    for (space, is_restore) in [(node(), false), (node(), true), (renamed, true)] {
        report(&space, "tea", &["ep-1", "ep-2"]);
        let store = if is_restore {
            Store::restore
        } else {
            Store::load
        };
        let loaded = store(space.store(), &mut &saved[..], Some(space.name())).unwrap();
        assert!(loaded[0].has_skipped_tombstones);
        assert_eq!(belief_ids(&space), ["rain", "tea"]);
        assert_eq!(space.get("tea").unwrap().unwrap().episodes.len(), 2);
    }
}

#[test]
fn a_belief_whose_episodes_are_all_deleted_is_not_restored() {
    let space = node();
    report(&space, "gone", &["ep-1"]);
    report(&space, "reduced", &["ep-1", "ep-2"]);
    let saved = backup(space.store());
    space.remove("reduced").unwrap();
    let maintenance = space.store().maintenance();
    maintenance.retract_episodes("default", ["ep-1"]).unwrap();

    space.store().restore(&mut &saved[..], None).unwrap();
    assert_eq!(belief_ids(&space), ["reduced"]);
}

#[test]
#[ignore = "slow"]
fn a_pattern_that_merges_have_grown_past_the_limit_is_restored() {
    let [space, other] = [node(), node()];
    for (node, first) in [(&space, 0), (&other, 33_000)] {
        let episodes = (first..first + 33_000).map(|number| number.to_string());
        node.cite("large", episodes).unwrap();
    }
    load(space.store(), &dump(&other));
    let saved = dump(&space);
    space.remove("large").unwrap();

    for space in [space, node()] {
        restore(&space, &saved);
        assert_eq!(space.get("large").unwrap().unwrap().episodes.len(), 66_000);
    }
}

#[test]
fn a_number_that_rounds_differently_as_a_double_is_restored() {
    let space = node();
    let vector = [7.038_531e-26, -7.038_531e-26, -0.0, f32::MIN_POSITIVE / 2.0];
    space
        .observe(Observation::new("p").vector(&vector))
        .unwrap();
    let new = node();
    restore(&new, &dump(&space));
    assert_eq!(new.get("p").unwrap().unwrap().embedding.unwrap(), vector);
}

#[test]
fn the_backup_of_a_store_without_spaces_loads_and_creates_none() {
    let saved = backup(&Store::in_memory().unwrap());
    let store = Store::in_memory().unwrap();
    assert_eq!(store.load(&mut &saved[..], None), Ok(vec![]));
    assert_eq!(store.restore(&mut &saved[..], None), Ok(vec![]));
    store.load(&mut &saved[..], Some("named")).unwrap_err();
    assert_eq!(store.spaces().unwrap(), [] as [consilience::SpaceName; 0]);
}

#[test]
fn a_dump_without_tombstones_does_not_take_those_of_the_next_backup() {
    let [own, other] = [node(), node()];
    own.cite("tea", ["ep-1"]).unwrap();
    other.cite("rain", ["ep-2"]).unwrap();
    let maintenance = other.store().maintenance();
    maintenance.retract_episodes("default", ["ep-1"]).unwrap();

    let joined = [backup(own.store()), backup(other.store())].concat();
    own.store().restore(&mut &joined[..], None).unwrap_err();
    own.store()
        .restore(&mut &joined[..], Some("default"))
        .unwrap();
    assert_eq!(belief_ids(&own), ["rain", "tea"]);
}

#[test]
fn a_repeated_restore_finishes_one_that_a_full_disk_has_interrupted() {
    let old = node();
    let notes = (0..20).map(|id| Observation::new(id.to_string()).text("x".repeat(1000)));
    old.observe_all(notes).unwrap();
    let saved = backup(old.store());

    let files = TemporaryFiles::default();
    let new = store_with_log(files.clone()).unwrap();
    files.set_free(Some(10_000));
    new.restore(&mut &saved[..], None).unwrap_err();
    files.set_free(None);
    new.restore(&mut &saved[..], None).unwrap();
    assert_eq!(backup(&new), saved);
}

#[test]
fn a_backup_loads_however_its_writer_has_printed_numbers() {
    for text in [
        r#"{"price":19.90}"#,
        r#"{"nanoseconds":1.7936064e18}"#,
        r#"{"huge":1e400}"#,
    ] {
        let metadata = Metadata::from_stored(text).unwrap();
        let written = model::Observation {
            pattern: PatternId::new("order").unwrap(),
            episodes: [].into(),
            description: Some(NewDescription {
                metadata: Some(metadata.clone()),
                ..NewDescription::default()
            }),
            opinion: None,
            weight: None,
            at: None,
        };
        let random = Box::new(|| 1);
        let mut server = Replica::open("default", ReplicaId(1), Memory::default(), random).unwrap();
        let events = server.write(&Change::Observe(written), 0).unwrap();
        let [space, copy] = [node(), node()];
        space.replication().apply(&encode(&events[0])).unwrap();

        load(copy.store(), &backup(space.store()));
        assert_eq!(copy.get("order").unwrap().unwrap().metadata, Some(metadata));
    }
}
