//! Checks that JSON output is backward compatible. Also used by the command-line tests.

use serde_json::Value;

/// Asserts that `actual` has all keys of `expected`, with the same values. Additional keys are
/// allowed, and `null` in `expected` matches any value.
pub fn assert_contains(actual: &Value, expected: &Value) {
    match (actual, expected) {
        (_, Value::Null) => {}
        (Value::Object(actual), Value::Object(expected)) => {
            for (key, expected) in expected {
                let value = actual
                    .get(key)
                    .unwrap_or_else(|| panic!("missing key \"{key}\" in {actual:?}"));
                assert_contains(value, expected);
            }
        }
        (Value::Array(actual), Value::Array(expected)) => {
            assert_eq!(
                actual.len(),
                expected.len(),
                "expected {expected:?}, got {actual:?}"
            );
            for (actual, expected) in actual.iter().zip(expected) {
                assert_contains(actual, expected);
            }
        }
        _ => assert_eq!(actual, expected),
    }
}
