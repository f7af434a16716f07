//! A call does what was asked, or fails.

use std::time::Duration;

use consilience::{ErrorKind, Filter, Observation, Space, Store};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

fn space() -> Space {
    Store::in_memory().unwrap().space("s").unwrap()
}

fn load(space: &Space, line: &Value) -> Result<(), consilience::Error> {
    let line = line.to_string();
    let store = space.store();
    store
        .load_observations(&mut line.as_bytes(), Some(space.name()))
        .map(drop)
}

#[test]
fn a_loaded_id_is_found_by_the_bytes_that_were_loaded() {
    let (composed, typed) = ("caf\u{e9}", "cafe\u{301}");
    let space = space();
    load(&space, &json!({ "id": typed, "text": "Opens at 9." })).unwrap();
    assert_eq!(space.get(typed).unwrap().unwrap().id, composed);

    space.cite(typed, ["1", "2"]).unwrap();
    let observation = Observation::new(typed).confidence(0.5);
    space.observe(observation).unwrap();
    assert_eq!(space.len().unwrap(), 1);
    assert!(space.retract(typed, ["1"]).unwrap() && space.withdraw(typed).unwrap());
    assert!(space.remove(typed).unwrap());
    space.erase([typed], TIMEOUT).unwrap();
    assert_eq!(space.inspect().history(composed).unwrap(), []);

    load(&space, &json!({ "id": typed, "text": "Opens at 10." })).unwrap();
    assert_eq!(space.trash().put([typed], "ada").unwrap(), 1);
    assert!(space.trash().get(typed).unwrap().is_some() && space.trash().restore(typed).unwrap());

    // The ids of a program keep their bytes.
    space.cite("u\u{308}", ["1"]).unwrap();
    assert_eq!(space.get("u\u{308}").unwrap().unwrap().id, "u\u{308}");
}

#[test]
fn a_confidence_on_another_scale_is_refused() {
    let space = space();
    let feed = space.feed("engine").unwrap();
    for number in [2.0, 80.0, -0.5] {
        let tea = Observation::new("tea").episodes(["1"]);
        for wrong in [tea.clone().confidence(number), tea.strength(number)] {
            let error = space.observe(wrong.clone()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
            assert_eq!(feed.report([wrong]).unwrap().refused.len(), 1);
        }
    }
    assert!(space.is_empty().unwrap());

    let rounded = Observation::new("tea").confidence(1.000_000_1);
    space.observe(rounded).unwrap();
}

#[test]
fn a_query_vector_needs_the_length_of_some_embedding() {
    let space = space();
    let query = |vector: &[f32]| space.query().vector(vector);
    assert_eq!(query(&[1.0]).run().unwrap(), []);

    let tea = Observation::new("tea").text("tea").vector(&[1.0, 0.0]);
    space.observe(tea).unwrap();
    for query in [query(&[1.0]), query(&[1.0]).text("tea")] {
        for error in [query.run().unwrap_err(), query.beliefs().unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains("have 2"), "{error}");
        }
    }
    let selecting_nothing = query(&[1.0, 0.0]).citing("none");
    assert_eq!(selecting_nothing.run().unwrap(), []);

    space.observe(Observation::new("a").vector(&[1.0])).unwrap();
    assert_eq!(query(&[1.0]).ids().unwrap(), ["a"]);
}

#[test]
fn an_erasure_fails_as_often_as_it_misses_and_succeeds_as_often_as_it_is_repeated() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let [notes, other] = ["notes", "other"].map(|name| store.space(name).unwrap());
    for id in ["key", "removed"] {
        notes.cite(id, ["1"]).unwrap();
    }
    notes.remove("removed").unwrap();

    for _repeated in 0..2 {
        for (space, id) in [(&notes, "kye"), (&other, "key")] {
            let error = space.erase([id], TIMEOUT).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NotFound);
            assert!(error.to_string().contains(id), "{error}");
        }
    }
    for _repeated in 0..2 {
        notes.erase(["key", "removed"], TIMEOUT).unwrap();
    }

    notes.cite("tea", ["ada"]).unwrap();
    let erase = |space, id| store.maintenance().erase_episodes(space, [id], TIMEOUT);
    for (space, id) in [("notes", "aad"), ("other", "ada")] {
        assert_eq!(erase(space, id).unwrap_err().kind(), ErrorKind::NotFound);
    }
    for _repeated in 0..2 {
        erase("notes", "ada").unwrap();
    }
}

#[test]
fn only_a_plain_dump_repeats_the_text_and_no_dump_has_a_raw_line_separator() {
    let text = "one\u{2028}two\u{2029}";
    let space = space();
    space.observe(Observation::new("a").text(text)).unwrap();
    let [mut plain, mut backup] = [Vec::new(), Vec::new()];
    space.dump(&mut plain).unwrap();
    space.store().dump(&mut backup).unwrap();

    let [plain, backup] = [plain, backup].map(|bytes| String::from_utf8(bytes).unwrap());
    for (dump, expected) in [(&plain, Some(&json!(text))), (&backup, None)] {
        assert!(!dump.contains(['\u{2028}', '\u{2029}']));
        let line: Value = serde_json::from_str(dump.lines().nth(1).unwrap()).unwrap();
        assert_eq!(line.get("text"), expected);
    }

    for (dump, edited) in [(plain.clone(), 0), (plain.replacen("one", "1", 1), 1)] {
        let store = Store::in_memory().unwrap();
        let loaded = &store.load(&mut dump.as_bytes(), None).unwrap()[0];
        assert_eq!(
            (loaded.edited.len(), loaded.unknown_fields.len()),
            (edited, 0)
        );
        let stored = store.space("s").unwrap().get("a").unwrap().unwrap();
        assert_eq!(stored.text.unwrap(), text);
    }
}

#[test]
fn a_filter_selects_by_the_mean_confidence() {
    let space = space();
    space.cite("none", ["1"]).unwrap();
    for (id, confidence) in [("a", 0.799), ("b", 0.8), ("c", 0.801)] {
        let observation = Observation::new(id).confidence(confidence);
        space.observe(observation).unwrap();
    }
    let select = |filter: Filter| space.query().filter(filter).ids().unwrap();
    let parse = |json: &str| json.parse::<Filter>();

    assert_eq!(select(Filter::confidence(0.8..)), ["b", "c"]);
    assert_eq!(select(!Filter::confidence(0.8..)), ["a", "none"]);
    let filter = parse(r#"{"$confidence": {"$gt": 0.799, "$lte": 0.8}}"#);
    assert_eq!(select(filter.unwrap()), ["b"]);
    space.withdraw("c").unwrap();
    assert_eq!(select(Filter::confidence(0.8..)), ["b"]);
    parse(r#"{"$confidence": {"$gt": 80}}"#).unwrap_err();
}
