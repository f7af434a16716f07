//! Tests what dumps and backups contain, and what loading them changes.

use std::fs;
use std::io::BufReader;

use consilience::storage::SpaceReplica;
use consilience::{ErrorKind, Observation, Store};
use consilience_crdt::model::SpaceName;
use consilience_sim::Random;

use super::{dump, load, rain};
use crate::support::pattern;

#[test]
fn one_space_of_a_backup_can_be_loaded() {
    let [store, target] = [(); 2].map(|()| Store::in_memory().unwrap());
    let mut backup = Vec::new();
    for (space, number) in [("a", 1), ("b", 2)] {
        store.space(space).unwrap().observe(rain(number)).unwrap();
    }
    store.dump(&mut backup).unwrap();

    let error = target
        .load(&mut backup.as_slice(), Some("c"))
        .unwrap_err()
        .to_string();
    assert_eq!(error, "no space \"c\" in the dump (it has: a, b)");
    target.load(&mut backup.as_slice(), Some("b")).unwrap();
    assert_eq!(
        target.spaces().unwrap(),
        ["b"].map(|name| SpaceName::new(name).unwrap())
    );
}

#[test]
fn a_load_compares_roots_even_after_a_large_pattern_has_changed() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.cite("small", ["1"]).unwrap();
    for episodes in [0..1000, 1000..1001] {
        space
            .cite("large", episodes.map(|n| n.to_string()))
            .unwrap();
    }
    let backup = dump(&space);

    // The pattern vanishes without an event, so only the roots differ.
    let damage = |replica: &mut SpaceReplica| {
        replica.lose(replica.key(&pattern("small")))?;
        replica.accept_loss()?;
        Ok(replica.is_root_suspended())
    };
    let writer = space.store().writer().unwrap();
    assert!(writer.run(&SpaceName::new("s").unwrap(), damage).unwrap());

    space.store().load(&mut backup.as_slice(), None).unwrap();
    assert!(space.get("small").unwrap().is_some());
}

#[test]
fn feed_state_is_not_loaded_into_another_space() {
    let store = Store::in_memory().unwrap();
    let feed = store.space("s").unwrap().feed("engine").unwrap();
    assert_eq!(feed.report([rain(1)]).unwrap().changed, 1);
    let mut backup = Vec::new();
    let target = Store::in_memory().unwrap();
    store.dump(&mut backup).unwrap();
    assert_eq!(
        target
            .load(&mut backup.as_slice(), Some("one"))
            .unwrap()
            .len(),
        1
    );
    let pattern = target.space("one").unwrap().get("rain-1").unwrap().unwrap();
    assert!(!pattern.is_conflict, "{pattern:?}");
}

#[test]
fn dumps_load_in_any_order_and_dump_to_the_same_bytes() {
    let [a, b, c, d] = [(); 4].map(|()| Store::in_memory().unwrap());
    let space = |store: &Store| store.space("s").unwrap();
    for number in 0..20 {
        space(&a).observe(rain(number)).unwrap();
        let other = rain(number + 10)
            .episodes(["other"])
            .embedding("sun", &[0.5, -0.5])
            .int8();
        space(&b).observe(other).unwrap();
    }

    let [first, second] = [&a, &b].map(|store| dump(&space(store)));
    assert_eq!(
        (load(&c, &first), load(&c, &second), load(&c, &first)),
        (20, 20, 0)
    );
    assert_eq!((load(&d, &second), load(&d, &first)), (20, 20));
    assert_eq!(dump(&space(&c)), dump(&space(&d)));
    assert_eq!(
        (
            space(&c).len().unwrap(),
            space(&c).replication().root().unwrap()
        ),
        (30, space(&d).replication().root().unwrap())
    );

    // Loading an old dump does not undo a removal.
    space(&c).remove("rain-3").unwrap();
    assert_eq!(load(&c, &first), 0);
    assert_eq!(space(&c).get("rain-3").unwrap(), None);
}

#[test]
fn additions_of_newer_dump_versions_are_ignored_and_reported() {
    let store = Store::in_memory().unwrap();
    store.space("s").unwrap().observe(rain(1)).unwrap();
    let text = String::from_utf8(dump(&store.space("s").unwrap())).unwrap();
    let later = text
        .replace("\"space\":\"s\"", "\"space\":\"s\",\"by\":1")
        .replace("\"events\"", "\"mood\":[1],\"events\"")
        .replace("\"root\"", "\"size\":2,\"root\"")
        .replace("{\"pattern\"", "{\"comment\":\"new\"}\n{\"pattern\"");

    let copy = Store::in_memory().unwrap();
    let loaded = copy.load(&mut later.as_bytes(), None).unwrap().remove(0);
    assert_eq!(loaded.changed, 1);
    let unknown: Vec<&str> = loaded.unknown_fields.iter().map(String::as_str).collect();
    assert_eq!(unknown, ["by", "comment", "mood", "size"]);
    assert_eq!(
        copy.space("s").unwrap().replication().root().unwrap(),
        store.space("s").unwrap().replication().root().unwrap()
    );

    // An unknown field inside an event cannot be ignored, so it is an error.
    let event = text.replace("\"events\":[{", "\"events\":[{\"more\":1,");
    assert!(copy.load(&mut event.as_bytes(), None).is_err());
}

#[test]
fn edited_fields_of_a_dump_are_reported() {
    let store = Store::in_memory().unwrap();
    store
        .space("s")
        .unwrap()
        .observe_all([rain(1), rain(2), rain(3)])
        .unwrap();
    let text = String::from_utf8(dump(&store.space("s").unwrap())).unwrap();
    let load = |text: &str| {
        let copy = Store::in_memory().unwrap();
        let edited = copy
            .load(&mut text.as_bytes(), None)
            .unwrap()
            .remove(0)
            .edited;
        edited
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<String>>()
    };

    assert_eq!(load(&text), [] as [String; 0]);
    let edited = text.replace(
        "\"episodes\":[\"ep-2\"],\"confidence\"",
        "\"episodes\":[],\"confidence\"",
    );
    assert_eq!(load(&edited), ["rain-2"]);
    for (field, to) in [
        ("\"label\":\"walks after rain\",\"te", "\"label\":null,\"te"),
        ("\"mean\":0.75", "\"mean\":0.5"),
    ] {
        assert_eq!(load(&text.replacen(field, to, 1)).len(), 1, "{field}");
    }
}

#[test]
fn a_damaged_dump_changes_nothing() {
    let store = Store::in_memory().unwrap();
    let space = store.space("s").unwrap();
    for number in 0..5 {
        space.observe(rain(number)).unwrap();
    }
    let dump = dump(&space);
    let target = Store::in_memory().unwrap();

    // A dump without its final newline is still complete, so cut before that.
    for length in (0..dump.len() - 1).step_by(7) {
        let error = target
            .load(&mut BufReader::new(&dump[..length]), None)
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "cut at {length}: {error}");
    }

    let dump = String::from_utf8(dump).unwrap();
    let name = dump
        .split("\"event\":\"")
        .nth(1)
        .unwrap()
        .split('"')
        .next()
        .unwrap();
    let other_hash = format!("{}00000001", &name[..name.len() - 8]);
    // The second edit changes the counter of the last event from 5 to 6.
    for (old, new, message) in [
        ("0.1,3.0", "0.1,3.5", "rain-3"),
        ("\":5}", "\":6}", "do not match their hash"),
        (name, &other_hash, "do not match their hash"),
    ] {
        let changed = dump.replace(old, new);
        let error = target
            .load(&mut BufReader::new(changed.as_bytes()), None)
            .unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
    assert_eq!(target.spaces().unwrap(), [] as [consilience::SpaceName; 0]);
}

#[test]
fn a_backup_of_a_store_restores_all_spaces() {
    let store = Store::in_memory().unwrap();
    let copy = Store::in_memory().unwrap();
    for name in ["one", "two"] {
        store.space(name).unwrap().observe(rain(1)).unwrap();
    }
    let mut backup = Vec::new();
    store.dump(&mut backup).unwrap();
    assert_eq!(copy.load(&mut &backup[..], None).unwrap().len(), 2);
    let roots =
        |store: &Store| ["one", "two"].map(|name| store.space(name).unwrap().replication().root());
    assert_eq!(roots(&copy), roots(&store));
}

/// `serde_json` parses `f64` with a small rounding error, unless a feature is enabled that slows
/// down parsing for the whole program.
#[test]
#[ignore = "slow"]
fn embeddings_round_trip_through_a_dump_bit_for_bit() {
    let mut random = Random::new(5);
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let mut number = || f32::from_bits(u32::try_from(random.number() >> 32).unwrap());
    for id in 0..100 {
        let vector: Vec<f32> = std::iter::repeat_with(&mut number)
            .filter(|n| n.is_finite())
            .take(4_096)
            .collect();
        space
            .observe(Observation::new(id.to_string()).embedding("label", &vector))
            .unwrap();
    }

    let loaded = Store::in_memory().unwrap();
    loaded.load(&mut &dump(&space)[..], None).unwrap();
    assert_eq!(
        loaded.space("s").unwrap().replication().root().unwrap(),
        space.replication().root().unwrap()
    );
}

#[test]
#[ignore = "slow"]
fn a_backup_restores_all_lost_patterns() {
    for restore in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let open = || Store::open(folder.path()).unwrap();
        let space = open().space("default").unwrap();
        space.observe_all((0..1500).map(rain)).unwrap();
        let backup = dump(&space);
        drop(space);

        for file in fs::read_dir(folder.path().join("log")).unwrap() {
            fs::remove_file(file.unwrap().path()).unwrap();
        }
        let store = open();
        store.maintenance().repair().unwrap();
        assert!(store.maintenance().verify().unwrap().lost.len() >= 1500);

        let input = &mut BufReader::new(backup.as_slice());
        let loaded = if restore {
            store.restore(input, None)
        } else {
            store.load(input, None)
        }
        .unwrap();
        assert_eq!((loaded[0].changed, loaded[0].removed), (1500, 0));
        assert_eq!(store.maintenance().verify().unwrap().lost, []);
        assert!(
            store
                .space("default")
                .unwrap()
                .get("rain-7")
                .unwrap()
                .is_some()
        );
    }
}
