//! Every view shows all the values that nodes have written concurrently.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use consilience::{Observation, Pattern, Space, Store};
use fastrand::Rng;
use serde_json::{Value, json};

use crate::monitoring::{ANY_PORT, get};
use crate::seeds::seeds;
use crate::{Served, fails, json, ok, run};

/// Triples of a field, its value as JSON, and the replica that wrote it.
type Values = BTreeSet<(String, String, Option<String>)>;

fn space(store: &Path) -> Space {
    Store::open(store).unwrap().space("default").unwrap()
}

/// Sends events or whole patterns, as gossip and a Merkle repair do.
fn send(from: &Space, to: &Space, as_events: bool) {
    if as_events {
        let versions = to.replication().versions().unwrap();
        let events = from.replication().events_since(&versions).unwrap();
        to.replication().apply(&events).unwrap();
    } else {
        let mut dump = Vec::new();
        from.dump(&mut dump).unwrap();
        to.store().load(&mut dump.as_slice(), None).unwrap();
    }
}

/// Sets each field with this chance. There are few values, so that nodes also agree.
fn observation(random: &mut Rng, chance: f64) -> Observation {
    let mut new = Observation::new("p").episodes([random.u8(..).to_string()]);
    for field in 0..6 {
        let number = random.u8(1..5);
        let long = format!("{} <b>\"é\" {number}", "word ".repeat(20));
        new = match field {
            _ if random.f64() >= chance => new,
            0 => new.label(long),
            1 => new.text(long),
            2 => new.metadata(json!({ "note": long, "id": u64::MAX })),
            3 => new.vector(&[f32::from(number) - 1.5, 0.1, 0.2, 0.3, 0.4]),
            4 => new.confidence(f64::from(number) / 5.0),
            _ => new.strength(f64::from(number) / 8.0),
        };
    }
    new
}

/// Reads the values from the events in a line of a dump.
fn dumped(line: &Value) -> Values {
    let mut values = Values::new();
    for event in line["events"].as_array().unwrap() {
        let opinion = &event["opinion"];
        let description = &event["description"];
        let replica = description["replica"]
            .as_str()
            .or(opinion["replica"].as_str());
        let content =
            |map: &str, field: &str| &line[map][description[field].as_str().unwrap_or("")];
        let metadata = json(content("metadata", "metadata").as_str().unwrap_or("null"));
        for (field, value) in [
            ("label", &description["label"]),
            ("text", content("texts", "text")),
            ("embedding", content("embeddings", "embedding")),
            ("metadata", &metadata),
            ("confidence", &opinion["confidence"]),
            ("strength", &opinion["strength"]),
        ] {
            if !value.is_null() && (field != "strength" || *value != opinion["confidence"]) {
                values.insert((field.into(), value.to_string(), replica.map(Into::into)));
            }
        }
    }
    values
}

fn listed(values: &Value) -> Values {
    let triples = values.as_array().unwrap().iter().map(|each| {
        let field = each["field"].as_str().unwrap().into();
        (
            field,
            each["value"].to_string(),
            each["replica"].as_str().map(Into::into),
        )
    });
    triples.collect()
}

fn check_commands(store: &Path, other: &Path, expected: &Values) {
    let pattern = json(&ok(store, &["get", "p", "--json"]));
    assert_eq!(listed(&pattern["values"]), *expected);
    if pattern["conflict"] == true {
        assert_eq!(
            json(&ok(store, &["conflicts", "--json"]))["values"],
            pattern["values"]
        );
    }

    let diff = run(
        store,
        &[
            "diff",
            other.to_str().unwrap(),
            store.to_str().unwrap(),
            "--json",
        ],
    );
    let diff = json(str::from_utf8(&diff.stdout).unwrap());
    assert_eq!(listed(&diff["second_values"]), *expected);
    assert_eq!(diff["second_only_episodes"], pattern["episodes"]);

    let history = ok(store, &["history", "p", "--all", "--json"]);
    let past: Values = history
        .lines()
        .flat_map(|row| listed(&json(row)["values"]))
        .collect();
    for (field, value, replica) in expected {
        // The history can also infer an author.
        let mut writes = past
            .iter()
            .filter(|past| (&past.0, &past.1) == (field, value));
        assert!(
            writes.any(|past| replica.is_none() || past.2 == *replica),
            "{value}: {history}"
        );
    }
}

fn check_web_ui(served: &Served, expected: &Values) {
    let page = |list| json(&get(served, &format!("/{list}.json?space=default&pattern=p")).1);
    let rows = |list: &Value| list["shown"].as_array().unwrap().clone();
    let (pattern, history) = (rows(&page("patterns")).remove(0), rows(&page("history")));
    for (field, value, _) in expected {
        let value = json(value);
        let is_value = |shown: &Value| match shown.as_str() {
            Some(text) if !value.is_string() => json(text) == value,
            _ => *shown == value,
        };
        let (list, key) = match field.as_str() {
            "confidence" => (&pattern["confidence"]["nodes"], "value"),
            "metadata" => (&pattern["metadata_objects"], "text"),
            _ => (&pattern[format!("{field}s")], "text"),
        };
        assert!(
            rows(list).iter().any(|row| is_value(&row[key])),
            "{value}: {pattern}"
        );
        assert!(
            history.iter().any(|row| is_value(&row["values"][field])),
            "{value}"
        );
    }
}

#[test]
fn every_view_has_each_value_of_the_dump() {
    for seed in seeds(2, 30) {
        let random = &mut Rng::with_seed(seed);
        let folder = tempfile::tempdir().unwrap();
        let [store, other] = &["store", "other"].map(|name| folder.path().join(name));
        space(other).cite("p", ["elsewhere"]).unwrap();

        let peer = || Store::in_memory().unwrap().space("default").unwrap();
        let nodes = [space(store), peer(), peer()];
        for node in &nodes {
            node.observe(observation(random, 1.0)).unwrap();
            for _ in 0..random.u8(..3) {
                node.observe(observation(random, 0.4)).unwrap();
            }
        }
        for node in &nodes[1..] {
            send(node, &nodes[0], random.bool());
        }
        if random.bool() {
            nodes[0].store().maintenance().compact().unwrap();
        }
        let pattern = nodes[0].get("p").unwrap().unwrap();
        assert_eq!(
            serde_json::from_value::<Pattern>(json!(pattern)).unwrap(),
            pattern
        );
        drop(nodes);

        let expected = dumped(&json(ok(store, &["dump"]).lines().nth(1).unwrap()));
        assert!(expected.len() >= 11, "{expected:?}");
        check_commands(store, other, &expected);
        let served = Served::start(store, &ANY_PORT);
        check_commands(store, other, &expected);
        check_web_ui(&served, &expected);
    }
}

/// Returns a store with concurrent metadata, and its `backup` from before the losing write arrived.
fn invoice(folder: &Path) -> [PathBuf; 2] {
    let [store, other, backup] = ["store", "other", "backup"].map(|name| folder.join(name));
    ok(
        &store,
        &[
            "observe",
            "invoice",
            "1",
            "2",
            "--metadata",
            r#"{"status":"paid"}"#,
        ],
    );
    ok(
        &other,
        &["observe", "invoice", "--metadata", r#"{"team":"billing"}"#],
    );
    ok(&store, &["dump", "--output", backup.to_str().unwrap()]);
    send(&space(&other), &space(&store), true);
    [store, backup]
}

#[test]
#[cfg(target_os = "linux")]
fn people_see_concurrent_metadata_in_a_terminal_and_in_a_pipe() {
    use super::terminal::narrow;

    let folder = tempfile::tempdir().unwrap();
    let [store, _] = &invoice(folder.path());
    for command in [
        &["get", "invoice"][..],
        &["conflicts"],
        &["history", "invoice"],
    ] {
        for shown in [ok(store, command), narrow(store, &command.join(" "))] {
            assert!(
                shown.contains("paid") && shown.contains("billing"),
                "{shown}"
            );
            assert!(!shown.contains("older changes"), "{shown}");
        }
    }
    let diff = narrow(store, "diff backup store");
    assert!(
        diff.contains(r#"second      metadata {"team":"billing"} by "#),
        "{diff}"
    );
    assert!(!diff.contains("first"), "{diff}");
}

#[test]
fn overwriting_previews_a_value_that_the_pattern_hides() {
    let folder = tempfile::tempdir().unwrap();
    let [store, backup] = &invoice(folder.path());
    let with_conflict = &folder.path().join("conflict");
    ok(
        store,
        &["dump", "--output", with_conflict.to_str().unwrap()],
    );
    let overwrite = |file: &Path| {
        fails(
            store,
            0,
            &[
                "load",
                "--restore",
                "--overwrite",
                "--yes",
                file.to_str().unwrap(),
            ],
        )
    };

    assert_eq!(overwrite(with_conflict), "");
    assert!(overwrite(backup).contains("billing"));
    assert_eq!(ok(store, &["conflicts"]), "");

    ok(store, &["observe", "invoice", "--metadata", r#"{"a":1}"#]);
    assert!(overwrite(with_conflict).contains("2 concurrent values"));
    // Nothing is left to overwrite, but the store has only the value that the dump shows.
    let again = overwrite(with_conflict);
    assert_eq!(again.lines().count(), 1, "{again}");
    assert!(again.ends_with("not restored, which `diff` lists: 1\n"));
}

#[test]
fn the_values_leave_out_the_quote_of_a_deleted_episode() {
    let folder = tempfile::tempdir().unwrap();
    let [store, other] = &["store", "other"].map(|name| folder.path().join(name));
    for (node, episode, words) in [(store, "1", "public"), (other, "2", "secret")] {
        let quoted = Observation::new("p").label(episode).quote(episode, words);
        space(node).observe(quoted).unwrap();
    }
    send(&space(other), &space(store), true);
    Store::open(store)
        .unwrap()
        .maintenance()
        .retract_episodes("default", ["2"])
        .unwrap();

    for command in ["get", "history"] {
        let shown = ok(store, &[command, "p", "--json"]);
        assert!(
            shown.contains("public") && !shown.contains("secret"),
            "{shown}"
        );
    }
}

#[test]
fn a_belief_names_the_author_of_the_label_that_it_takes() {
    let [a, b] = [("a", "x"), ("b", "green tea")].map(|(id, label)| {
        let space = Store::in_memory().unwrap().space("default").unwrap();
        space
            .observe(Observation::new(id).embedding(label, &[1.0]).text("tea"))
            .unwrap();
        space
    });
    send(&b, &a, true);
    let beliefs = a.current_beliefs().unwrap();
    let values = beliefs.iter().next().unwrap().pattern.values();
    assert_eq!(values[0], b.get("b").unwrap().unwrap().values()[0]);
    assert_eq!(values.len(), 3);
}
