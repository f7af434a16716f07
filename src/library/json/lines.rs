//! Writes JSON lines that every reader splits alike, and that cannot control a terminal.
//!
//! JSON has such characters only inside strings, so the escaped text decodes to the same values.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, Write};

use serde::Serialize;

/// The size of the parts of a text that are checked for control characters at once.
const BLOCK_BYTES: usize = 256;

/// Writes a value and a newline in one call, with [`escape_controls`].
pub fn write_json_line(output: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_string(value)?;
    line.push('\n');
    output.write_all(escape_controls(&line).as_bytes())
}

/// Escapes the [control characters](is_control) as in a JSON string, except for newlines and tabs.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    let needs_escape = |letter: char| is_control(letter) && !matches!(letter, '\n' | '\t');
    let has_control = |(block, start): (&[u8], usize)| {
        let range = text.floor_char_boundary(start)..text.ceil_char_boundary(start + block.len());
        may_start_control(block) && text[range].contains(needs_escape)
    };
    let starts = (0..).step_by(BLOCK_BYTES);
    if !text
        .as_bytes()
        .chunks(BLOCK_BYTES)
        .zip(starts)
        .any(has_control)
    {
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

/// Whether one of the bytes can be the first of a control character other than the newline.
#[expect(
    clippy::needless_bitwise_bool,
    reason = "only a loop without branches is vectorized"
)]
fn may_start_control(bytes: &[u8]) -> bool {
    bytes.iter().fold(false, |any, &byte| {
        any | (byte < 0x20) & (byte != b'\n') | (byte == 0x7f) | (byte == 0xc2) | (byte == 0xe2)
    })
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
            let across_blocks = "a".repeat(BLOCK_BYTES - 1) + &text;
            assert_eq!(escape_controls(&across_blocks) == across_blocks, is_kept);
        }
    }
}
