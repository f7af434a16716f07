//! Reads and writes the plaintext of a shared folder's files, so that a fuzzer gets past their
//! authentication.

use std::io::{self, Cursor, Read, Write};

use consilience::exchange::sealed::{Key, Opener, Sealer};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

/// Returns a file with this header line and body.
pub fn seal(cluster_key: &[u8; 32], plaintext: &[u8]) -> io::Result<Vec<u8>> {
    let mut file = Vec::new();
    let sealer = Sealer::new(&Key::new(cluster_key), &mut file)?;
    let mut output = GzEncoder::new(sealer, Compression::none());
    output.write_all(plaintext)?;
    output.finish()?.finish()?;
    Ok(file)
}

/// Returns the header line and body of a file, or `None` if the file is not readable with this key.
pub fn open(cluster_key: &[u8; 32], file: &[u8]) -> Option<Vec<u8>> {
    let opener = Opener::new(&Key::new(cluster_key), Cursor::new(file)).ok()?;
    let mut plaintext = Vec::new();
    GzDecoder::new(opener).read_to_end(&mut plaintext).ok()?;
    Some(plaintext)
}
