//! Writes JSON lines that every reader splits alike, and that cannot control a terminal.
//!
//! JSON has such characters only inside strings, so the escaped text decodes to the same values.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, Write};

use serde::Serialize;

/// Writes a value and a newline in one call, with [`escape_controls`].
pub fn write_json_line(output: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_string(value)?;
    line.push('\n');
    output.write_all(escape_controls(&line).as_bytes())
}

/// Escapes the [control characters](is_control) as in a JSON string, except for newlines and tabs.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    let needs_escape = |letter: char| is_control(letter) && !matches!(letter, '\n' | '\t');
    // Without an early exit, this loop over the possible first bytes is vectorized.
    let may_start = |byte| matches!(byte, ..0x20 | 0x7f | 0xc2 | 0xe2 if byte != b'\n');
    let is_suspect = text.bytes().fold(false, |any, byte| any | may_start(byte));
    if !is_suspect || !text.contains(needs_escape) {
        return text.into();
    }

    let mut escaped = String::new();
    for letter in text.chars() {
        if needs_escape(letter) {
            let _ = write!(escaped, "\\u{:04x}", u32::from(letter));
        } else {
            escaped.push(letter);
        }
    }
    escaped.into()
}

/// Whether a character is a control, changes the direction of text, or is one of the separators
/// U+2028 and U+2029, at which Node.js and Python end a line.
pub fn is_control(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_controls_are_escaped() {
        for letter in '\0'..='\u{3000}' {
            let text = letter.to_string();
            let is_kept = !is_control(letter) || "\n\t".contains(letter);
            assert_eq!(escape_controls(&text) == text, is_kept, "{letter:?}");
        }
    }
}
