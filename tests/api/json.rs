//! The serialized forms of observations and results.

use std::time::{Duration, SystemTime};

use consilience::{Change, Observation, Pattern, Store};
use serde::Deserialize;
use serde_json::{Value, json};

fn time(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

fn parse(json: &Value) -> Result<Observation, String> {
    serde_json::from_str(&json.to_string()).map_err(|error| error.to_string())
}

/// Has every field of the plain form.
fn tea() -> Observation {
    Observation::new("tea")
        .episodes(["ep-1", "2"])
        .embedding("likes tea", &[0.1, -2.0])
        .text("Green.")
        .metadata(json!({ "user": "ada" }))
        .confidence(0.8)
        .strength(0.5)
        .at(time(1_793_491_200))
}

#[test]
fn an_observation_deserializes_the_fields_of_a_file() {
    let mut json = json!({
        "pattern": "tea", "episodes": ["ep-1", 2], "label": "likes tea", "embedding": [0.1, -2],
        "text": "Green.", "metadata": { "user": "ada" }, "confidence": 0.8, "strength": 0.5,
    });
    for time in [
        json!("2026-11-01T01:00:00+01:00"),
        json!(1_793_491_200),
        json!(1.793_491_2e12),
    ] {
        json["last_consolidated"] = time;
        assert_eq!(parse(&json), Ok(tea()));
    }

    let [loaded, observed] = [(); 2].map(|()| Store::in_memory().unwrap());
    loaded
        .load_observations(&mut json.to_string().as_bytes(), None)
        .unwrap();
    observed.space("default").unwrap().observe(tea()).unwrap();
    let [loaded, observed] = [loaded, observed].map(|store| {
        let pattern = store.space("default").unwrap().get("tea").unwrap();
        serde_json::to_value(Change::Updated(pattern.unwrap())).unwrap()
    });
    assert_eq!(loaded, observed);

    let json = json!({ "id": 7, "source_episodes": ["e"], "label": null, "metadata": null });
    assert_eq!(parse(&json), Ok(Observation::new("7").episodes(["e"])));
}

#[test]
fn a_plain_observation_with_a_wrong_field_is_refused() {
    for (field, value, expected) in [
        ("space", json!("other"), "field `space` is not allowed"),
        ("confidense", json!(1), "unknown field `confidense`"),
        ("weight", json!(1), "unknown field `weight`"),
        ("at", json!("2026-11-01T00:00:00Z"), "unknown field `at`"),
        ("id", json!("q"), "only one of `pattern` and `id`"),
        ("pattern", Value::Null, "missing field `pattern`"),
        ("metadata", json!("{}"), "field `metadata`: invalid type"),
        ("episodes", json!([1.5]), "a string or an integer"),
        ("confidence", json!("high"), "expected f64"),
        ("last_consolidated", json!("today"), "not a date"),
        ("last_consolidated", json!(true), "a timestamp or a number"),
    ] {
        let mut json = json!({ "pattern": "p" });
        json[field] = value;
        let error = parse(&json).unwrap_err();
        assert!(error.contains(expected), "{field}: {error}");
    }
}

#[test]
fn a_flattened_observation_loses_no_field() {
    #[derive(Deserialize, Debug)]
    struct Request {
        space: String,
        #[serde(flatten)]
        observation: Observation,
    }

    let mut json = json!({ "space": "s", "id": "p", "source_episodes": ["e"] });
    let request = Request::deserialize(&json).unwrap();
    assert_eq!(request.space, "s");
    assert_eq!(request.observation, Observation::new("p").episodes(["e"]));

    json["confidense"] = json!(1);
    let error = Request::deserialize(&json).unwrap_err();
    assert!(error.to_string().contains("unknown field `confidense`"));
}

#[test]
fn an_observation_keeps_its_own_form() {
    /// Serde buffers the content of such an enum, and presents it as human-readable.
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Buffered {
        Observation(Observation),
    }

    let full = tea().int8().weight(3).episode_times([("2", time(5))]);
    let mut expected = json!({
        "pattern": "tea", "episodes": ["ep-1", "2"], "label": "likes tea", "text": "Green.",
        "metadata": "{\"user\":\"ada\"}", "embedding": [0.1, -2.0], "is_int8": true,
        "confidence": 0.8, "strength": 0.5, "weight": 3,
        "at": { "secs_since_epoch": 1_793_491_200, "nanos_since_epoch": 0 },
        "episode_times": [["2", { "secs_since_epoch": 5, "nanos_since_epoch": 0 }]],
    });
    let text = serde_json::to_string(&full).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), expected);
    expected["space"] = json!("ignored, like any unknown field");
    assert_eq!(parse(&expected), Ok(full.clone()));

    let sequence = json!([
        "p",
        ["e"],
        null,
        null,
        null,
        null,
        false,
        0.5,
        null,
        null,
        null
    ]);
    let short = Observation::new("p").episodes(["e"]).confidence(0.5);
    assert_eq!(parse(&sequence), Ok(short.clone()));

    for observation in [full, short] {
        assert_eq!(parse(&json!(observation)), Ok(observation.clone()));
        for bytes in [
            rmp_serde::to_vec(&observation),
            rmp_serde::to_vec_named(&observation),
        ] {
            let bytes = bytes.unwrap();
            let Buffered::Observation(buffered) = rmp_serde::from_slice(&bytes).unwrap();
            assert_eq!(buffered, observation);
            assert_eq!(
                rmp_serde::from_slice::<Observation>(&bytes).unwrap(),
                observation
            );
        }
    }

    let plain = rmp_serde::to_vec_named(&json!({ "pattern": "p", "episodes": [] })).unwrap();
    let error = rmp_serde::from_slice::<Observation>(&plain).unwrap_err();
    assert!(error.to_string().contains("is_int8"), "{error}");
}

#[test]
fn hits_and_changes_serialize_no_internal_field() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.observe(tea().vector(&[0.5, 0.0])).unwrap();
    let plain = json!({
        "id": "tea", "episodes": ["2", "ep-1"], "label": "likes tea", "embedding": [0.5, 0.0],
        "confidence": { "max": 0.8, "mean": 0.8 }, "strength": { "max": 0.5, "mean": 0.5 },
        "text": "Green.", "other_texts": [], "metadata": { "user": "ada" }, "is_conflict": false,
        "last_observed": "2026-11-01T00:00:00Z",
    });

    let hits = space.query().vector(&[1.0, 0.0]).run().unwrap();
    assert_eq!(json!(hits), json!([{ "pattern": plain, "score": 1.0 }]));

    let pattern = hits[0].pattern.clone();
    let removed = Change::Removed(pattern.id.clone());
    let changes = [Change::Reset, Change::Updated(pattern.clone()), removed];
    let expected = json!([
        { "change": "reset" },
        { "change": "updated", "pattern": plain },
        { "change": "removed", "id": "tea" },
    ]);
    assert_eq!(json!(changes), expected);

    assert!(json!(pattern)["sources"].is_object());
    assert_eq!(
        serde_json::from_value::<Pattern>(json!(pattern)).unwrap(),
        pattern
    );
}
