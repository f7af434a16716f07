//! Reads files and standard input, transparently decoding gzip and UTF-16.

mod cells;
mod detect;
mod episodes;
mod lists;
mod rows;
mod table;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use consilience_memory::support::files::display_name;
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;

pub use self::detect::detect_observations;
pub use self::table::into_json;
use super::output::progress;
use crate::failure::{Code, Context, Failure, Result, require};

/// The first bytes of a gzip file.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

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

/// Opens a file, or stdin for `-`. Gzip is decompressed, and the text is [decoded](decode).
pub fn open(path: &Path) -> Result<Box<dyn BufRead>> {
    open_decoded(path).context(display_name(path))
}

/// Like [`open`], but errors do not name the file.
pub fn open_decoded(path: &Path) -> io::Result<Box<dyn BufRead>> {
    if path == Path::new("-") {
        return decompress(Box::new(io::stdin()));
    }
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    decompress(Box::new(
        progress(&display_name(path), Some(size)).wrap_read(file),
    ))
}

/// Reads up to `limit` bytes of a file as text.
pub fn read_text(path: &Path, limit: u64) -> Result<String> {
    let mut text = String::new();
    open(path)?
        .take(limit)
        .read_to_string(&mut text)
        .context(display_name(path))?;
    Ok(text)
}

/// Reads the text on stdin.
pub fn read_stdin() -> Result<String> {
    io::read_to_string(decode(io::stdin()).take(STDIN_MAX)).context("stdin")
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

fn decompress(input: Box<dyn Read>) -> io::Result<Box<dyn BufRead>> {
    let mut input = BufReader::new(input);
    if input.fill_buf()?.starts_with(&GZIP_MAGIC) {
        return decompress(Box::new(MultiGzDecoder::new(input)));
    }
    Ok(Box::new(BufReader::new(decode(input))))
}

/// Drops a byte order mark, and converts UTF-16 that has one to UTF-8. Leaves other bytes alone.
fn decode(input: impl Read) -> impl Read {
    let mut builder = DecodeReaderBytesBuilder::new();
    builder.utf8_passthru(true).strip_bom(true).build(input)
}
