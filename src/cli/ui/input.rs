//! Reads files and standard input, transparently decoding gzip and UTF-16.

mod cells;
mod detect;
mod episodes;
mod lists;
mod rows;
mod table;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use consilience_memory::support::files::display_name;
use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;

pub use self::detect::detect_observations;
pub use self::rows::BYTE_ORDER_MARK;
pub use self::table::into_json;
use super::output::progress;
use crate::failure::{Code, Context, Failure, Result, require};

/// Magic bytes of unsupported compression formats, with their descriptions for error messages.
const UNSUPPORTED_FORMATS: [(&[u8], &str); 4] = [
    (b"PK\x03\x04", "a ZIP archive"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd"),
    (b"\xfd7zXZ", "compressed with xz"),
    (b"BZh", "compressed with bzip2"),
];

/// Maximum number of bytes read from stdin. This is well above the text limit, so that the error
/// for an oversized text can report its length.
const STDIN_MAX: u64 = 16 * 1024 * 1024;

/// Checks that a path exists and is not a directory, before a command creates a store for it.
pub fn check(path: &Path) -> Result<()> {
    // Use only the metadata, because a pipe can be opened only once.
    let is_directory =
        path != Path::new("-") && path.metadata().context(display_name(path))?.is_dir();
    require(
        !is_directory,
        Code::Io,
        "expected a file, found a directory",
    )
    .context(display_name(path))
}

/// Opens a file, or stdin for `-`. Gzip is decompressed and UTF-16 is converted to UTF-8.
pub fn open(path: &Path) -> Result<Box<dyn BufRead>> {
    open_decoded(path).context(display_name(path))
}

/// Like [`open`], but errors do not name the file.
pub fn open_decoded(path: &Path) -> io::Result<Box<dyn BufRead>> {
    if path == Path::new("-") {
        return decode(Box::new(io::stdin()));
    }
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    decode(Box::new(
        progress(&display_name(path), Some(size)).wrap_read(file),
    ))
}

/// Reads up to `limit` bytes of a file as text, without a byte order mark.
pub fn read_text(path: &Path, limit: u64) -> Result<String> {
    let mut text = String::new();
    open(path)?
        .take(limit)
        .read_to_string(&mut text)
        .context(display_name(path))?;
    Ok(text.trim_start_matches('\u{feff}').into())
}

/// Reads text from stdin verbatim if it is UTF-8. Other input is decoded, because some Windows
/// programs write UTF-16.
pub fn read_stdin() -> Result<String> {
    let mut bytes = Vec::new();
    io::stdin()
        .take(STDIN_MAX)
        .read_to_end(&mut bytes)
        .context("stdin")?;
    if let Ok(text) = str::from_utf8(&bytes)
        && !text.contains('\0')
    {
        return Ok(text.into());
    }
    let input = decode(Box::new(Cursor::new(bytes)));
    input.and_then(io::read_to_string).context("stdin")
}

/// Parses the components of a vector. `name` identifies the source in error messages.
pub fn read_numbers(name: &str, text: &str) -> Result<Vec<f32>> {
    let invalid = |what: String| Failure::new(Code::Invalid, format!("{name}: {what}"));
    let separators = |c: char| c.is_whitespace() || ",[]".contains(c);
    let numbers = text.split(separators).filter(|number| !number.is_empty());
    let read = |word: &str| {
        word.parse()
            .map_err(|_| invalid(format!("\"{word}\" is not a number")))
    };
    let numbers: Vec<f32> = numbers.map(read).collect::<Result<_>>()?;
    if numbers.is_empty() {
        Err(invalid("expected at least one number".into()))
    } else {
        Ok(numbers)
    }
}

fn decode(input: Box<dyn Read>) -> io::Result<Box<dyn BufRead>> {
    let mut input = BufReader::new(input);
    let start = input.fill_buf()?;
    if start.starts_with(&[0x1f, 0x8b]) {
        return decode(Box::new(MultiGzDecoder::new(input)));
    }
    if let Some((_, what)) = UNSUPPORTED_FORMATS
        .iter()
        .find(|(magic, _)| start.starts_with(magic))
    {
        let mut what = format!("the input is {what}: decompress it first");
        if start.starts_with(b"PK") {
            what += ", or save a spreadsheet as CSV";
        }
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    // Without a byte order mark, the zero byte of the first character reveals the byte order.
    let encoding: &'static Encoding = match start {
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => UTF_16LE,
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => UTF_16BE,
        _ => return Ok(Box::new(input)),
    };
    let mut builder = DecodeReaderBytesBuilder::new();
    Ok(Box::new(BufReader::new(
        builder.encoding(Some(encoding)).build(input),
    )))
}
