//! Tests that each node's confidence survives an undo, a copied directory and a recovery.

use consilience::{Observation, Space, Store};

use super::load;
use super::restores::{backup, node};

fn assess(space: &Space, episode: &str, confidence: f64) {
    let tea = Observation::new("tea").episodes([episode]);
    space.observe(tea.confidence(confidence)).unwrap();
}

fn confidences(space: &Space) -> Vec<f64> {
    let tea = space.get("tea").unwrap().unwrap().contributions();
    let mut all: Vec<_> = tea.iter().filter_map(|each| each.confidence).collect();
    all.sort_by(f64::total_cmp);
    all
}

#[test]
fn an_undo_brings_back_the_confidence_of_each_node_and_an_engine_can_replace_its_own() {
    let [manual, automatic] = [node(), node()];
    let feed = automatic.feed("engine").unwrap();
    let report = |confidence| {
        let tea = Observation::new("tea").episodes(["ep-2"]);
        assert_eq!(
            feed.report([tea.confidence(confidence)]).unwrap().changed,
            1
        );
    };
    assess(&manual, "ep-1", 0.9);
    report(0.1);
    load(manual.store(), &backup(automatic.store()));
    let before = manual.get("tea").unwrap().unwrap().contributions();

    manual.trash().put(["tea"], "ada").unwrap();
    assert!(manual.trash().restore("tea").unwrap());
    assert_eq!(manual.get("tea").unwrap().unwrap().contributions(), before);

    load(automatic.store(), &backup(manual.store()));
    report(0.2);
    assert_eq!(confidences(&automatic), [0.2, 0.9]);
}

#[test]
fn a_recovered_store_replaces_its_confidences_and_two_of_them_separate() {
    let directory = tempfile::tempdir().unwrap();
    let open = |name: &str| Store::open(directory.path().join(name)).unwrap();
    let old = open("old").space("default").unwrap();
    assess(&old, "ep-1", 0.9);
    let saved = backup(old.store());

    let [first, second] = ["first", "second"].map(|name| {
        let store = open(name);
        let space = store.space("default").unwrap();
        store.restore(&mut &saved[..], None).unwrap();
        space
    });
    std::thread::sleep(std::time::Duration::from_millis(5));
    assess(&first, "ep-2", 0.1);
    assess(&second, "ep-3", 0.2);
    assert_eq!(confidences(&first), [0.1]);

    for (to, from) in [(&first, &second), (&second, &first)] {
        load(to.store(), &backup(from.store()));
        assert_eq!(confidences(to), [0.1, 0.2]);
    }
}

#[test]
fn a_store_with_writes_or_a_name_keeps_its_replica_id_in_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let old = Store::open(path("old")).unwrap().space("default").unwrap();
    assess(&old, "ep-1", 0.9);
    let saved = backup(old.store());

    let used = Store::open(path("used")).unwrap();
    used.space("other").unwrap().cite("rain", ["ep"]).unwrap();
    let named = Store::options().replica("server").open(path("named"));
    for store in [used, named.unwrap()] {
        let replica = store.status().unwrap().replica;
        store.restore(&mut &saved[..], None).unwrap();
        assert_eq!(store.status().unwrap().replica, replica);
    }
}
