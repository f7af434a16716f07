//! Makes JSON from JavaScript programs acceptable to Rust's parsers.
//!
//! `JSON.stringify` writes the escape of an unpaired surrogate for an emoji that was cut in half.
//! RFC 8259, section 8.2, allows that, but a Rust string cannot hold it, so a parser refuses the
//! whole document.

use std::borrow::Cow;
use std::ops::RangeInclusive;

const HIGH_SURROGATES: RangeInclusive<u16> = 0xd800..=0xdbff;
const LOW_SURROGATES: RangeInclusive<u16> = 0xdc00..=0xdfff;
/// The escape of the replacement character. All escapes of this form have its length.
const REPLACEMENT: &[u8] = br"\ufffd";

/// Replaces the escape of each unpaired surrogate with that of U+FFFD. The length does not change.
pub fn well_formed(json: &[u8]) -> Cow<'_, [u8]> {
    let mut repaired = Cow::Borrowed(json);
    for index in unpaired_surrogates(json) {
        repaired.to_mut()[index..index + REPLACEMENT.len()].copy_from_slice(REPLACEMENT);
    }
    repaired
}

/// Returns the positions at which the escape of an unpaired surrogate starts, in ascending order.
pub fn unpaired_surrogates(json: &[u8]) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut index = 0;
    while index < json.len() {
        if json[index] != b'\\' {
            index += 1;
            continue;
        }

        let end = index + REPLACEMENT.len();
        let is_high = is_escape_of(json, index, &HIGH_SURROGATES);
        if is_high && is_escape_of(json, end, &LOW_SURROGATES) {
            index = end + REPLACEMENT.len();
            continue;
        }
        if is_high || is_escape_of(json, index, &LOW_SURROGATES) {
            positions.push(index);
        }
        // The escaped character may be another backslash.
        index += 2;
    }
    positions
}

/// Returns whether the escape of one of these UTF-16 code units starts at `index`.
fn is_escape_of(json: &[u8], index: usize, units: &RangeInclusive<u16>) -> bool {
    let escape = json.get(index..index + REPLACEMENT.len());
    let digits = escape.and_then(|escape| str::from_utf8(escape.strip_prefix(br"\u")?).ok());
    let unit = digits.and_then(|digits| u16::from_str_radix(digits, 16).ok());
    unit.is_some_and(|unit| units.contains(&unit))
}

#[cfg(test)]
mod tests {
    use super::well_formed;

    #[test]
    fn only_unpaired_surrogates_are_replaced() {
        for (json, expected) in [
            (r#""a\ud83d""#, "a\u{fffd}"),
            (r#""\uDE00a""#, "\u{fffd}a"),
            (r#""\ude00\ud83d""#, "\u{fffd}\u{fffd}"),
            (r#""\ud83d\ud83d\ude00\ude00""#, "\u{fffd}😀\u{fffd}"),
            (r#""\ud83d\u00e9\n""#, "\u{fffd}é\n"),
            (r#""\\ud83d \\\ud83d""#, "\\ud83d \\\u{fffd}"),
        ] {
            let text: String = serde_json::from_slice(&well_formed(json.as_bytes())).unwrap();
            assert_eq!(text, expected, "{json}");
        }
        for truncated in [r#""\"#, r#""\ud8"#] {
            assert_eq!(well_formed(truncated.as_bytes()), truncated.as_bytes());
        }
    }
}
