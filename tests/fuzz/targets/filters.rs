//! The fuzz target for the JSON of filters.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use consilience::{ErrorKind, Filter, Observation, Space, Store};
use serde_json::json;

/// Patterns with every kind of value, under names so short that mutations find them.
static SPACE: LazyLock<Space> = LazyLock::new(|| {
    let space = Store::in_memory().unwrap().space("space").unwrap();
    let fields = [
        json!({"a": 1, "b": "x", "$c": true}),
        json!({"a": 1.0, "b": ["x", "y", 2], "": null}),
        json!({"a": -0.0, "b": [], "a.b": "x"}),
        json!({"a": {"b": "x"}, "b": [{"a": 1}, {"a": [2, 3]}]}),
        json!({"a": u64::MAX, "b": [["x"]], "c": {}}),
        json!({"a": "1", "b": "", "c": 1e300}),
    ];
    for (number, fields) in (0..).zip(fields) {
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(number * 500_000_000);
        let pattern = Observation::new(number.to_string()).confidence(0.5);
        space.observe(pattern.metadata(fields).at(at)).unwrap();
    }
    space.cite("without fields", ["episode"]).unwrap();
    space
});

/// Treats the input as a filter. Unless it is refused, it must select the same patterns with the
/// index as in a scan, also after it was sent to another process.
pub fn filters(input: &[u8]) {
    let filter: Filter = match String::from_utf8_lossy(input).parse() {
        Ok(filter) => filter,
        Err(error) => return assert_eq!(error.kind(), ErrorKind::Invalid),
    };
    let sent: Filter = serde_json::to_string(&filter).unwrap().parse().unwrap();

    let mut expected = BTreeSet::new();
    for pattern in SPACE.iter().map(Result::unwrap) {
        assert_eq!(sent.matches(&pattern), filter.matches(&pattern));
        if filter.matches(&pattern) {
            expected.insert(pattern.id);
        }
    }
    let found = SPACE.query().filter(filter).limit(100).ids().unwrap();
    assert_eq!(BTreeSet::from_iter(found), expected);
}
