//! Every field of every write path is either stored or reported as ignored.
//! `tests/cli/patterns/fields.rs` checks the same for the command line.

use std::time::{Duration, SystemTime};

use consilience::{Observation, Space, Store};
use serde_json::{Value, json};

use crate::support::log;

/// Returns every subset of `fields`.
fn combinations<T>(fields: &[T]) -> impl Iterator<Item = Vec<&T>> {
    (0..1 << fields.len()).map(move |chosen| {
        (0..)
            .zip(fields)
            .filter(|(bit, _)| chosen >> bit & 1 == 1)
            .map(|(_, field)| field)
            .collect()
    })
}

fn dump(space: &Space) -> String {
    let mut dump = Vec::new();
    space.dump(&mut dump).unwrap();
    String::from_utf8(dump).unwrap()
}

/// A field's name, a function that sets it, and the text expected in a dump.
type Field = (&'static str, fn(Observation) -> Observation, &'static str);

const FIELDS: [Field; 9] = [
    ("episodes", |new| new.episodes(["ep-7"]), r#""ep-7""#),
    ("text", |new| new.text("oat milk"), "oat milk"),
    ("label", |new| new.label("drinks"), r#""label":"drinks""#),
    ("embedding", |new| new.vector(&[0.625]), "[0.625]"),
    (
        "confidence",
        |new| new.confidence(0.375),
        r#""confidence":0.375"#,
    ),
    ("strength", |new| new.strength(0.125), r#""strength":0.125"#),
    (
        "metadata",
        |new| new.metadata(json!({ "user": "ada" })),
        r#"{\"user\":\"ada\"}"#,
    ),
    ("weight", |new| new.weight(77), r#""weight":77"#),
    (
        "at",
        |new| new.at(SystemTime::UNIX_EPOCH + Duration::from_secs(1)),
        "1970-01-01T00:00:01Z",
    ),
];

#[test]
#[ignore = "slow"]
fn every_field_of_an_observation_is_stored_or_logged() {
    let observe = |space: &Space, observation| space.observe(observation).unwrap();
    let report = |space: &Space, observation| {
        assert_eq!(
            space
                .feed("engine")
                .unwrap()
                .report([observation])
                .unwrap()
                .refused,
            []
        );
    };

    let by_meaning = |space: &Space, observation| report_by_meaning(space, vec![observation]);

    for write in [observe, report, by_meaning] as [fn(&Space, Observation); 3] {
        for fields in combinations(&FIELDS) {
            let space = Store::in_memory().unwrap().space("s").unwrap();
            let mut observation = Observation::new("p");
            for (_, set, _) in &fields {
                observation = set(observation);
            }

            let log = log(|| write(&space, observation));
            for (name, _, stored) in &fields {
                let names: Vec<&str> = fields.iter().map(|(name, ..)| *name).collect();
                let is_stored = dump(&space).contains(stored);
                assert!(
                    is_stored != log.contains(&format!("{name} (needs")),
                    "{name} of {names:?}: {log}"
                );
            }
        }
    }
}

fn report_by_meaning(space: &Space, observations: Vec<Observation>) {
    let feed = space.feed("engine").unwrap().by_meaning().unwrap();
    assert_eq!(feed.report(observations).unwrap().refused, []);
}

#[test]
fn later_fields_with_the_same_meaning_are_stored_or_logged() {
    let bare = Observation::new("p").vector(&[1.0]);
    let described = bare
        .clone()
        .label("first")
        .text("first")
        .metadata(json!({ "first": 1 }));
    let fields = FIELDS
        .iter()
        .filter(|(name, ..)| ["text", "label", "metadata"].contains(name));

    for (name, set, stored) in fields {
        for (first, in_one_report) in [
            (&bare, true),
            (&bare, false),
            (&described, true),
            (&described, false),
        ] {
            let space = Store::in_memory().unwrap().space("s").unwrap();
            let mut report = vec![first.clone(), set(Observation::new("q").vector(&[1.0]))];
            if !in_one_report {
                report_by_meaning(&space, vec![report.remove(0)]);
            }

            let log = log(|| report_by_meaning(&space, report));
            assert_eq!(dump(&space).contains(stored), *first == bare, "{name}");
            assert_eq!(
                log.contains(&format!("{name} (already")),
                *first != bare,
                "{name}"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn every_field_of_a_file_is_stored_or_reported() {
    let fields = [
        ("space", json!("kitchen"), r#""space":"kitchen""#),
        ("episodes", json!(["ep-7"]), r#""ep-7""#),
        ("text", json!("oat milk"), "oat milk"),
        ("label", json!("drinks"), r#""label":"drinks""#),
        ("embedding", json!([0.625]), "[0.625]"),
        ("confidence", json!(0.375), r#""confidence":0.375"#),
        ("strength", json!(0.125), r#""strength":0.125"#),
        ("last_consolidated", json!(1e9), "2001-09-09T01:46:40Z"),
        ("importance", json!(1), "importance"),
    ];
    for fields in combinations(&fields) {
        let mut observation = json!({ "pattern": "p" });
        for (name, value, _) in &fields {
            observation[name] = value.clone();
        }

        for file in [
            observation.to_string(),
            Value::from(vec![observation]).to_string(),
        ] {
            let store = Store::in_memory().unwrap();
            let loaded = match store.load_observations(&mut file.as_bytes(), None) {
                Ok(loaded) => loaded,
                Err(error) => {
                    assert!(
                        error.to_string().contains("missing field"),
                        "{file}: {error}"
                    );
                    continue;
                }
            };

            let mut dump = Vec::new();
            let unknown = format!("{:?}", loaded[0].unknown_fields);
            store.dump(&mut dump).unwrap();
            let dump = String::from_utf8(dump).unwrap();
            for (name, _, stored) in &fields {
                assert!(
                    dump.contains(stored) != unknown.contains(name),
                    "{name} of {file}"
                );
            }
        }
    }
}

#[test]
fn a_pattern_with_two_observations_counts_once() {
    let space = Store::in_memory().unwrap();
    let file =
        r#"{"pattern":"a","text":"1"} {"pattern":"b","text":"2"} {"pattern":"a","text":"3"}"#;
    let file = file.replace("} ", "}\n");
    for changed in [2, 1] {
        let loaded = space.load_observations(&mut file.as_bytes(), None).unwrap();
        assert_eq!((loaded[0].patterns, loaded[0].changed), (2, changed));
    }
}

#[test]
fn positive_and_negative_zero_are_equal_in_an_embedding() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space
        .observe(Observation::new("p").embedding("p", &[1.0, 0.0]))
        .unwrap();
    let versions = space.replication().versions();
    space
        .observe(Observation::new("p").embedding("p", &[1.0, -0.0]))
        .unwrap();
    assert_eq!(space.replication().versions(), versions);
}
