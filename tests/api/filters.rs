//! Tests the comparison rules, the JSON form and the limits of `Filter`.

use std::time::{Duration, UNIX_EPOCH};

use consilience::{ErrorKind, Filter, Metadata, Observation, Store};
use serde_json::json;

#[test]
fn json_filters_compare_by_type_and_value() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let metadata = json!({
        "n": 1, "big": 9_007_199_254_740_993_u64, "name": "ada", "tags": [1, 10, "x"], "none": null,
        "$price": 5, "nested": {"a": 1},
    });
    let observation = Observation::new("p").confidence(0.5).metadata(&metadata);
    let noon = UNIX_EPOCH + Duration::from_hours(12);
    space.observe(observation.at(noon)).unwrap();

    for (text, expected) in [
        ("{}", true),
        (r#"{"$or": []}"#, false),
        (r#"{"n": 1.0, "name": {"$eq": "ada"}}"#, true),
        (r#"{"n": "1"}"#, false),
        (r#"{"none": null}"#, true),
        (r#"{"missing": null}"#, false),
        (r#"{"n": {"$in": []}}"#, false),
        (r#"{"tags": {"$in": ["y", 10]}}"#, true),
        (r#"{"tags": {"$gt": 1, "$lt": 10}}"#, false),
        (r#"{"tags": {"$gt": 1, "$lte": 10}}"#, true),
        (r#"{"n": {"$gte": 0.5, "$in": [1, 2]}}"#, true),
        (r#"{"n": {"$gte": "0"}}"#, false),
        (r#"{"name": {"$gte": "a", "$lt": "b"}}"#, true),
        (r#"{"big": {"$gt": 9007199254740992}}"#, true),
        (
            r#"{"missing": {"$ne": 1, "$nin": [1], "$exists": false}}"#,
            true,
        ),
        (r#"{"missing": {"$not": {"$gt": 1}}}"#, true),
        (r#"{"tags": {"$ne": 10}}"#, false),
        (r#"{"$not": {"n": 1}}"#, false),
        (r#"{"none": {"$exists": true}}"#, true),
        (r#"{"$.nested.a": {"$gte": 1, "$eq": 1.0}}"#, true),
        (r#"{"nested.a": 1}"#, false),
        (r#"{"$$price": 5}"#, true),
        (
            r#"{"n": 1, "$fields": {"nested": {"a": 1}, "tags": [1, "x"]}}"#,
            true,
        ),
        (r#"{"n": 1, "$fields": {"n": 2}}"#, false),
        (
            r#"{"$observed": {"$gte": "1970-01-01T13:00:00+01:00"}}"#,
            true,
        ),
        (r#"{"$observed": {"$gt": "1970-01-01T12:00:00Z"}}"#, false),
    ] {
        let filter: Filter = text.parse().unwrap();
        let serialized = serde_json::to_string(&filter).unwrap();
        assert_eq!(serde_json::from_str::<Filter>(&serialized).unwrap(), filter);

        let query = space.query().filter(filter);
        assert_eq!(query.run().unwrap().len(), usize::from(expected), "{text}");
        assert_eq!(query.ids().unwrap().len(), usize::from(expected), "{text}");
    }
}

#[test]
fn an_f32_equals_the_same_f32_in_metadata() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let metadata = std::collections::BTreeMap::from([("x", 0.1_f32)]);
    let observation = Observation::new("p").metadata(&metadata);
    space.observe(observation).unwrap();

    let filter = Filter::equals("x", 0.1_f32).and(Filter::range("x", 0.1_f32..=0.1));
    assert_eq!(space.query().filter(filter).ids().unwrap(), ["p"]);
}

#[test]
fn malformed_json_filters_are_rejected_with_the_reason() {
    let nested = |depth| format!("{}{{}}{}", r#"{"$or":["#.repeat(depth), "]}".repeat(depth));
    for (text, reason) in [
        ("", "expected JSON"),
        ("[]", "expected a JSON object"),
        (r#"{"$nor": {}}"#, r#"unknown operator "$nor""#),
        (r#"{"$.a[0]": 1}"#, "must consist of keys"),
        (r#"{"a": {"$exists": 1}}"#, "true or false"),
        (r#"{"a": {"gte": 1}}"#, r#"unknown operator "gte""#),
        (r#"{"a": {}}"#, "no operator"),
        (r#"{"a": 1, "a": 2}"#, r#"duplicate key "a""#),
        (r#"{"$or": [{"a": {"$eq": 1, "$eq": 2}}]}"#, "duplicate key"),
        (r#"{"a": [1]}"#, "use $in"),
        (r#"{"a": {"$in": 1}}"#, "$in needs a list"),
        (r#"{"a": {"$in": [[1]]}}"#, "must be compared with"),
        (r#"{"a": {"$gt": 1, "$gte": 2}}"#, "only one lower"),
        (r#"{"a": {"$gt": 1, "$lt": "z"}}"#, "all strings"),
        (r#"{"$observed": {"$gt": "today"}}"#, "is not a time"),
        (r#"{"$fields": 1}"#, "not a JSON object"),
        (&nested(17), "levels deep"),
        (&nested(100_000), "recursion limit"),
        (&" ".repeat(3_000_000), "longer than"),
    ] {
        let error = text.parse::<Filter>().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[test]
fn a_query_with_an_invalid_or_oversized_filter_fails() {
    let leaf = || Filter::equals("a", 1);
    let nested = |depth| {
        (0..depth).fold(leaf(), |filter, level| match level % 2 {
            0 => filter.and(leaf()),
            _ => filter.or(leaf()),
        })
    };
    let chain = |length| (0..length).fold(leaf(), |filter, _| filter.or(leaf()));
    for valid in [nested(Filter::DEPTH_MAX), chain(1000)] {
        let text = serde_json::to_string(&valid).unwrap();
        assert_eq!(text.parse::<Filter>().unwrap(), valid);
    }

    let space = Store::in_memory().unwrap().space("s").unwrap();
    for (filter, reason) in [
        (nested(Filter::DEPTH_MAX + 1), "levels deep"),
        (nested(20_000), "levels deep"),
        (chain(20_000), "larger than"),
        (Filter::one_of("a", 0_u64..), "larger than"),
        (Filter::range("a", f64::NAN..), "finite numbers"),
        (Filter::range::<u8>("a", ..), "no bounds"),
        (leaf().or(Filter::equals("a", [1])), "must be compared with"),
    ] {
        assert!(serde_json::to_string(&filter).is_err());
        let error = space.query().text("x").filter(filter).run().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[test]
fn equality_conditions_may_together_exceed_the_size_of_metadata() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let value = "x".repeat(Metadata::MAX * 2 / 3);
    let observation = Observation::new("p").metadata(json!({ "a": value }));
    space.observe(observation).unwrap();
    space.cite("other", ["e"]).unwrap();

    let filter = Filter::equals("a", &value).and(Filter::equals("a", &value));
    assert_eq!(space.query().filter(filter).ids().unwrap(), ["p"]);
}
